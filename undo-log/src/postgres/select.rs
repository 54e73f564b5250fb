//! The outline of one SELECT: its select list, the items of its FROM, and its locking clause. Positions are token
//! indexes.

use super::analyze::Tokens;
use crate::token::Token;
use std::ops::Range;

/// Keywords between two tables of FROM.
const JOINS: [&str; 8] = ["JOIN", "INNER", "LEFT", "RIGHT", "FULL", "CROSS", "NATURAL", "OUTER"];
/// Keywords that end the FROM clause.
const ENDS: [&str; 9] = ["WHERE", "ORDER", "LIMIT", "OFFSET", "FETCH", "FOR", "GROUP", "HAVING", "WINDOW"];
/// Other keywords that cannot be an alias.
const NO_ALIAS: [&str; 4] = ["ON", "USING", "TABLESAMPLE", "LATERAL"];

pub(super) struct Select {
    pub from: usize,
    pub items: Vec<Item>,
    pub clause: Option<Clause>,
}

/// A table or derived table in FROM.
#[derive(PartialEq)]
pub(super) struct Item {
    /// A table's name.
    pub name: Range<usize>,
    /// A derived table's query, without its parentheses.
    pub query: Option<Range<usize>>,
    /// The name or alias that qualifies its columns.
    pub reference: usize,
}

/// FOR UPDATE or a weaker mode.
pub(super) struct Clause {
    pub at: usize,
    /// The items that it locks.
    pub locks: Vec<usize>,
    pub exclusive: bool,
    pub weak: bool,
    pub skips: bool,
    pub waits: bool,
}

impl Tokens<'_> {
    /// Whether a locking clause starts here.
    pub(super) fn is_locking_clause(&self, at: usize) -> bool {
        self.is(at, "FOR")
            && (self.is(at + 1, "UPDATE")
                || self.is(at + 1, "SHARE")
                || self.is(at + 1, "NO") && self.is(at + 2, "KEY")
                || self.is(at + 1, "KEY") && self.is(at + 2, "SHARE"))
    }

    /// `None` unless it is one SELECT from tables and derived tables.
    pub(super) fn select(&self) -> Option<Select> {
        let depths = self.depths();
        let top = |is: &dyn Fn(usize) -> bool| (1..self.tokens.len()).find(|at| depths[*at] == 0 && is(*at));
        let combines = |at| ["UNION", "INTERSECT", "EXCEPT", "INTO"].iter().any(|word| self.is(at, word));
        if !self.is(0, "SELECT") || top(&combines).is_some() {
            return None;
        }
        let from = top(&|at| self.is(at, "FROM") && !self.is(at - 1, "DISTINCT"))?;
        let clause = top(&|at| self.is_locking_clause(at));
        let items = self.items(from + 1, clause.unwrap_or(self.tokens.len()), &depths)?;
        let clause = match clause {
            Some(at) => Some(self.clause(at, &items)?),
            None => None,
        };
        Some(Select { from, items, clause })
    }

    /// The columns of its select list.
    pub(super) fn select_list(&self, select: &Select) -> Vec<Range<usize>> {
        let (depths, first) = (self.depths(), 1 + usize::from(self.is(1, "ALL")));
        let commas = (first..select.from).filter(|at| depths[*at] == 0 && self.is_punct(*at, b','));
        let mut start = first;
        commas.chain([select.from]).map(|end| std::mem::replace(&mut start, end + 1)..end).collect()
    }

    /// Whether it may merge rows, so that it cannot return further columns. Any call may be an aggregate.
    pub(super) fn may_group(&self, select: &Select) -> bool {
        let depths = self.depths();
        let top = |at: usize, word: &str| depths[at] == 0 && self.is(at, word);
        let order =
            (select.from..self.tokens.len()).find(|at| top(*at, "ORDER")).unwrap_or(self.tokens.len());
        (1..self.tokens.len()).any(|at| {
            ["DISTINCT", "GROUP", "HAVING"].iter().any(|word| top(at, word))
                || !(select.from..order).contains(&at) && self.is_punct(at, b'(')
        })
    }

    fn clause(&self, clause: usize, items: &[Item]) -> Option<Clause> {
        let mut at = clause + 1;
        let (exclusive, weak) = (self.is(at, "UPDATE") || self.is(at, "NO"), self.is(at, "KEY"));
        while ["NO", "KEY", "UPDATE", "SHARE"].iter().any(|word| self.is(at, word)) {
            at += 1;
        }
        let mut locks = Vec::new();
        while self.is(at, "OF") && locks.is_empty() || self.is_punct(at, b',') && !locks.is_empty() {
            let name = self.name(at + 1)?;
            locks.push(items.iter().position(|item| self.name(item.reference).as_ref() == Some(&name))?);
            at += 2;
        }
        if locks.is_empty() {
            locks.extend(0..items.len());
        }
        let skips = self.is(at, "SKIP") && self.is(at + 1, "LOCKED");
        let waits = !skips && !self.is(at, "NOWAIT");
        at += 2 * usize::from(skips) + usize::from(!skips && !waits);
        // LIMIT may follow the locking clause.
        let ends =
            at >= self.tokens.len() || ["LIMIT", "OFFSET", "FETCH"].iter().any(|word| self.is(at, word));
        ends.then_some(Clause { at: clause, locks, exclusive, weak, skips, waits })
    }

    /// The parenthesis depth before each token.
    fn depths(&self) -> Vec<i32> {
        let mut depth = 0;
        let step = |token: &Token| {
            let before = depth;
            match token.text(self.sql) {
                b"(" | b"[" => depth += 1,
                b")" | b"]" => depth -= 1,
                _ => {}
            }
            before
        };
        self.tokens.iter().map(step).collect()
    }

    pub(super) fn is_any(&self, at: usize, words: &[&str]) -> bool {
        words.iter().any(|word| self.is(at, word))
    }

    /// Whether a name is here, and not a keyword of FROM.
    fn is_name(&self, at: usize) -> bool {
        self.name(at).is_some() && ![&JOINS[..], &ENDS, &NO_ALIAS].iter().any(|words| self.is_any(at, words))
    }

    /// The item that starts here, and the position after it.
    fn item(&self, mut at: usize, depths: &[i32]) -> Option<(Item, usize)> {
        at += usize::from(self.is(at, "ONLY"));
        let (start, mut query) = (at, None);
        if self.is_punct(at, b'(') && self.is(at + 1, "SELECT") {
            let close =
                (at + 1..self.tokens.len()).find(|at| depths[*at] == 1 && self.is_punct(*at, b')'))?;
            (query, at) = (Some(at + 1..close), close + 1);
        } else {
            while self.is_name(at) && self.is_punct(at + 1, b'.') {
                at += 2;
            }
            at = self.is_name(at).then_some(at + 1)?;
        }
        let (name, mut reference) = (start..at, query.is_none().then_some(at - 1));
        at += usize::from(self.is_punct(at, b'*'));
        if self.is(at, "AS") || self.is_name(at) {
            at += usize::from(self.is(at, "AS"));
            (reference, at) = (self.name(at).map(|_| at), at + 1);
        }
        let plain = !self.is_punct(at, b'(') && !self.is(at, "TABLESAMPLE");
        plain.then_some((Item { name, query, reference: reference? }, at))
    }

    /// The items between FROM and `end`.
    fn items(&self, mut at: usize, end: usize, depths: &[i32]) -> Option<Vec<Item>> {
        let mut items = Vec::new();
        loop {
            let item;
            (item, at) = self.item(at, depths)?;
            items.push(item);
            // A join's condition.
            if self.is_any(at, &["ON", "USING"]) {
                let ends =
                    |at: usize| self.is_punct(at, b',') || self.is_any(at, &JOINS) || self.is_any(at, &ENDS);
                at = (at..end).find(|at| depths[*at] == 0 && ends(*at)).unwrap_or(end);
            }
            if at >= end || self.is_any(at, &ENDS) {
                return Some(items);
            }
            let joins = (at..end).take_while(|at| self.is_any(*at, &JOINS)).count();
            at += if self.is_punct(at, b',') { 1 } else { Some(joins).filter(|joins| *joins > 0)? };
        }
    }
}
