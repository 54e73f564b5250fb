//! A derived table whose rows a read locks. It gets extra columns that identify those rows, so a `*` over it must be
//! spelled out.

use super::{
    analyze::Tokens,
    select::{Item, Select},
};
use crate::token::Kind;
use std::ops::Range;

/// The extra column that holds a whole row, for a derived table that selects `*`.
const WHOLE_ROW: &str = "\"atone all\"";

/// How a read with such a table is rewritten. Positions are byte offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Derived {
    pub alias: Range<usize>,
    /// Where its own FROM begins.
    pub from: usize,
    /// How many of the locked tables are in it. They come first.
    pub tables: usize,
    /// Replacements, which keep the client's columns as they were.
    pub edits: Vec<(Range<usize>, String)>,
}

impl Tokens<'_> {
    /// `None` if extra columns in `item` could show in the result.
    pub(super) fn derived(
        &self,
        outer: &Select,
        item: &Item,
        (inner, select): (&Self, &Select),
    ) -> Option<Derived> {
        let (body, alias) = (item.query.clone()?, self.tokens[item.reference].span());
        let from = inner.tokens[select.from].start;
        let (mut edits, mut stars) = (Vec::new(), Vec::new());
        for column in self.select_list(outer) {
            let bare = column.len() == 1 && self.is_punct(column.start, b'*');
            if !(bare || self.is_star(&column) && self.name(column.start) == self.name(item.reference)) {
                continue;
            }
            if bare && (1..self.tokens.len()).any(|at| self.is(at, "USING") || self.is(at, "NATURAL")) {
                return None;
            }
            let (own, whole_row) = inner.columns(select, &self.text(item.reference))?;
            let of = |other: &Item| {
                if other == item { own.clone() } else { format!("{}.*", self.text(other.reference)) }
            };
            let list =
                if bare { outer.items.iter().map(of).collect::<Vec<_>>().join(", ") } else { own.clone() };
            edits.push((
                self.tokens[column.start].start..self.tokens[column.end - 1].end,
                format!(" {list} "),
            ));
            edits.extend(whole_row.filter(|_| stars.is_empty()).map(|column| (from..from, column)));
            stars.push(column.start);
        }
        let end = outer.clause.as_ref().map_or(self.tokens.len(), |clause| clause.at);
        let whole = |at: usize| {
            let names_it = self.name(at).is_some() && self.name(at) == self.name(item.reference);
            let declares = at == item.reference || self.is(at - 1, "AS") || self.is_punct(at - 1, b'.');
            let column = self.is_punct(at + 1, b'.') && !self.is_punct(at + 2, b'*');
            names_it && !declares && !column && !body.contains(&at) && !stars.contains(&at)
        };
        (select.from > 1 && !(1..end).any(whole)).then_some(Derived { alias, from, tables: 0, edits })
    }

    /// Its columns as a select list over `alias`, and the extra column that this list needs.
    fn columns(&self, select: &Select, alias: &str) -> Option<(String, Option<String>)> {
        let list = self.select_list(select);
        if let ([only], [table, ..]) = (list.as_slice(), select.items.as_slice()) {
            let bare = only.len() == 1 && self.is_punct(only.start, b'*') && select.items.len() == 1;
            if bare || self.is_star(only) {
                let row = self.text(if bare { table.reference } else { only.start });
                return Some((
                    format!("({alias}.{WHOLE_ROW}).*"),
                    Some(format!(", COALESCE({row}.*) AS {WHOLE_ROW} ")),
                ));
            }
        }
        let mut names = Vec::new();
        for column in &list {
            let last = column.end.checked_sub(1).filter(|_| !column.is_empty())?;
            let path = column.clone().all(|at| match (at - column.start) % 2 {
                0 => matches!(self.tokens[at].kind, Kind::Word | Kind::Quoted),
                _ => self.is_punct(at, b'.'),
            });
            let constant = ["TRUE", "FALSE", "NULL"].iter().any(|word| self.is(last, word));
            let name = self.name(last).filter(|_| self.is(last - 1, "AS") || path && !constant)?;
            if names.iter().any(|(known, _)| *known == name) {
                return None;
            }
            names.push((name, format!("{alias}.{}", self.text(last))));
        }
        Some((names.into_iter().map(|(_, column)| column).collect::<Vec<_>>().join(", "), None))
    }

    /// Whether these tokens are `name.*`.
    fn is_star(&self, column: &Range<usize>) -> bool {
        column.len() == 3 && self.is_punct(column.start + 1, b'.') && self.is_punct(column.start + 2, b'*')
    }

    fn text(&self, at: usize) -> String {
        String::from_utf8_lossy(self.tokens[at].text(self.sql)).into_owned()
    }
}
