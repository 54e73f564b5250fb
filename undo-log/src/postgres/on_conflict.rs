//! Inserts that may skip a row, and the query for the existing rows that made them do so. RETURNING shows neither.

use super::{
    analyze::{Tokens, sent},
    fragment::{Filled, Fragment, Values},
    layout::{equals, quote, target},
    lexer::tokens,
};
use crate::{
    table::{ColumnKind, Key, Table},
    token::{Kind, LISTED, Token},
};
use std::{collections::BTreeMap, ops::Range};

/// An INSERT with `ON CONFLICT DO NOTHING` or `DO UPDATE … WHERE`.
#[derive(Debug)]
pub struct SkippingInsert {
    /// The table as written.
    pub table: String,
    /// The statement's row count if it skips nothing.
    pub full_count: Option<u64>,
    /// It locks the rows that it conflicts with.
    pub locks: bool,
    /// Empty if it has no column list.
    columns: Vec<String>,
    /// The proposed rows, with those of their values that are constant. Empty if a query computes them.
    rows: Vec<Vec<Option<Fragment>>>,
    /// The one row holds the arguments of `SELECT * FROM unnest(…)`.
    unnests: bool,
    arbiter: Arbiter,
}

/// The conflict target.
#[derive(Debug)]
enum Arbiter {
    AnyKey,
    Constraint(String),
    Columns(Vec<String>),
    /// An expression, a collation or a predicate.
    Other,
}

/// The inserts of a statement that may skip rows, also within WITH.
pub fn skipping_inserts(sql: &str, standard: bool) -> Vec<SkippingInsert> {
    let all = tokens(sql.as_bytes(), standard).unwrap_or_default();
    let words = Tokens { sql: sql.as_bytes(), tokens: &all };
    let starts = (0..all.len()).filter(|at| words.is(*at, "INSERT") && words.is(at + 1, "INTO"));
    starts.filter_map(|at| words.skipping_insert(sql, at)).collect()
}

impl Tokens<'_> {
    fn skipping_insert(&self, sql: &str, start: usize) -> Option<SkippingInsert> {
        let from = |at: usize| self.top_level(at..self.tokens.len());
        let action = from(start)
            .find(|at| self.is(*at, "DO") && (self.is(at + 1, "NOTHING") || self.is(at + 1, "UPDATE")))?;
        let on = self
            .top_level(start..action)
            .filter(|at| self.is(*at, "ON") && self.is(at + 1, "CONFLICT"))
            .last()?;
        let locks = self.is(action + 1, "UPDATE");
        if locks && !from(action).any(|at| self.is(at, "WHERE")) {
            return None;
        }
        let mut at = start + 2;
        while self.is_punct(at + 1, b'.') {
            at += 2;
        }
        let table = sql[self.tokens[start + 2].start..self.tokens.get(at)?.end].to_owned();
        at += if self.is(at + 1, "AS") { 3 } else { 1 };
        let list = self
            .enclosed(at)
            .and_then(|inside| Some((self.column_list(at..inside.end + 1)?, inside.end + 1)));
        let (columns, mut at) = list.unwrap_or((Vec::new(), at));
        if self.is(at, "OVERRIDING") && self.is(at + 1, "SYSTEM") {
            at += 3;
        }
        let unnests = self.is(at, "SELECT")
            && self.is_punct(at + 1, b'*')
            && self.is(at + 2, "FROM")
            && self.is(at + 3, "UNNEST");
        let rows = match unnests {
            true => self.proposed_rows(sql, at + 4..on).filter(|rows| rows.len() == 1),
            false => self.is(at, "VALUES").then(|| self.proposed_rows(sql, at + 1..on)).flatten(),
        };
        let arbiter = match () {
            () if on + 2 == action => Arbiter::AnyKey,
            () if self.is(on + 2, "ON") => self.name(on + 4).map_or(Arbiter::Other, Arbiter::Constraint),
            () => self.column_list(on + 2..action).map_or(Arbiter::Other, Arbiter::Columns),
        };
        let full_count = rows.as_ref().filter(|_| start == 0 && !unnests).map(|rows| rows.len() as u64);
        Some(SkippingInsert {
            table,
            full_count,
            locks,
            columns,
            rows: rows.unwrap_or_default(),
            unnests,
            arbiter,
        })
    }

    pub(super) fn column_list(&self, range: Range<usize>) -> Option<Vec<String>> {
        self.tuple(range)?.iter().map(|name| self.name(name.start).filter(|_| name.len() == 1)).collect()
    }

    fn proposed_rows(&self, sql: &str, range: Range<usize>) -> Option<Vec<Vec<Option<Fragment>>>> {
        // The first use of a parameter decides its type, and so how the client encodes it.
        let mut first_use = BTreeMap::new();
        for token in self.tokens[..range.end].iter().filter(|token| token.kind == Kind::Param) {
            first_use.entry(token.text(self.sql)).or_insert(token.start);
        }
        let is_first =
            |token: &Token| token.kind != Kind::Param || first_use[token.text(self.sql)] == token.start;
        // The lexer abridges longer lists.
        let constant = |value: Range<usize>| {
            let tokens = &self.tokens[value.clone()];
            let is_constant = value.len() < LISTED && self.is_constant(value) && tokens.iter().all(is_first);
            if is_constant { Fragment::of(sql, tokens) } else { None }
        };
        let rows =
            Some(self.separated(range, |at| self.is_punct(at, b','))).filter(|rows| rows.len() <= LISTED)?;
        rows.into_iter().map(|row| Some(self.tuple(row)?.into_iter().map(constant).collect())).collect()
    }
}

impl SkippingInsert {
    /// The query for the rows that have a key value of a proposed row. Its columns are the existing row in binary format and that
    /// row's version. The row is NULL if there is none. The version is NULL if the snapshot may be too old to show a change.
    ///
    /// `None` if the statement does not give the values of a key on which it may conflict.
    pub fn conflict_query(&self, given: Values<'_>, table: &Table) -> Option<Filled> {
        let keys: Vec<&Key> = self.arbiters(table, given).collect();
        let mut columns: Vec<usize> =
            keys.iter().flat_map(|key| &key.parts).map(|part| part.column).collect();
        columns.sort_unstable();
        columns.dedup();
        if columns.is_empty() || self.rows.is_empty() {
            return None;
        }
        let kind = |column: usize| match &table.columns[column].kind {
            // Without its length, a cast to this type would keep one bit.
            ColumnKind::Postgres(kind) if kind == "pg_catalog.bit" => "pg_catalog.varbit",
            ColumnKind::Postgres(kind) => kind.as_str(),
            _ => "pg_catalog.bytea",
        };
        let (mut params, mut rows) = (Vec::new(), Vec::new());
        for row in &self.rows {
            let function = if self.unnests { "pg_catalog.unnest" } else { "" };
            let values = columns.iter().map(|column| {
                let value = self.value(row, table, *column)?.fill(given, &mut params)?;
                Some(format!("{function}({value})::{}", kind(*column)))
            });
            rows.push(values.collect::<Option<Vec<_>>>()?.join(", "));
        }
        let source = if self.unnests {
            format!("SELECT {}", rows[0])
        } else {
            format!("VALUES ({})", rows.join("), ("))
        };
        let names: Vec<String> = columns.iter().map(|column| format!("c{column}")).collect();
        let same = |column: usize| {
            format!("t.{} {} v.c{column}", quote(&table.columns[column].name), equals(kind(column)))
        };
        let matches = keys
            .iter()
            .map(|key| key.parts.iter().map(|part| same(part.column)).collect::<Vec<_>>().join(" AND "));
        let sql = format!(
            "SELECT {}, CASE WHEN t.xmax = '0' OR pg_catalog.current_setting('transaction_isolation') = 'read committed' \
             THEN t.xmin END FROM ({source}) v({}) LEFT JOIN {} t ON {}",
            sent("t", None),
            names.join(", "),
            target(table),
            matches.collect::<Vec<_>>().join(" OR "),
        );
        Some(Filled { sql, params })
    }

    /// The keys in the conflict target for which every proposed row gives its values.
    fn arbiters<'t>(&self, table: &'t Table, given: Values<'_>) -> impl Iterator<Item = &'t Key> {
        let keys = Some(&table.key).filter(|_| !table.is_keyless()).into_iter().chain(&table.uniques);
        keys.filter(move |key| {
            let mut columns = key.parts.iter().map(|part| part.column);
            let named = match &self.arbiter {
                Arbiter::AnyKey => true,
                Arbiter::Constraint(name) => key.name == *name,
                Arbiter::Columns(names) => {
                    names.len() == key.parts.len()
                        && columns.clone().all(|column| names.contains(&table.columns[column].name))
                }
                Arbiter::Other => false,
            };
            let is_usable = |value: &Fragment| !value.repeats_parameter(given);
            named
                && columns.all(|column| {
                    self.rows.iter().all(|row| self.value(row, table, column).is_some_and(is_usable))
                })
        })
    }

    fn value<'r>(&self, row: &'r [Option<Fragment>], table: &Table, column: usize) -> Option<&'r Fragment> {
        let names = if self.columns.is_empty() { &table.insert_order } else { &self.columns };
        row.get(names.iter().position(|name| *name == table.columns[column].name)?)?.as_ref()
    }
}
