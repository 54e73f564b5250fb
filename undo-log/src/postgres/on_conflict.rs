//! Inserts that may skip a row, and the query for the existing rows that made them do so. RETURNING shows neither.

use super::{
    analyze::{Tokens, sent},
    fragment::{Filled, Values},
    index_values::is_index_value,
    layout::{equals, quote, target},
    lexer::tokens,
    proposed::{Evaluated, ProposedRows, Source, TableKeys},
};
use crate::table::{ColumnKind, Derived, Key};
use std::{collections::BTreeSet, ops::Range};

/// An INSERT with `ON CONFLICT DO NOTHING` or `DO UPDATE … WHERE`.
#[derive(Debug)]
pub struct SkippingInsert {
    /// The table as written.
    pub table: String,
    /// The statement's row count if it skips nothing.
    pub full_count: Option<u64>,
    /// It locks the rows that it conflicts with.
    pub locks: bool,
    /// The proposed rows, if its text lists them.
    pub rows: Option<ProposedRows>,
    arbiter: Arbiter,
}

/// The conflict target.
#[derive(Debug)]
enum Arbiter {
    AnyKey,
    Constraint(String),
    /// The parts of an index. `None` stands for an expression.
    Parts(Vec<Option<String>>),
    /// It is not understood.
    Other,
}

/// The test whether a row of the table conflicts with a proposed row in one unique index.
struct Conflict {
    /// A condition on the table `t` and the proposed row `v`.
    condition: String,
    /// The stored columns of `v` that it uses.
    columns: Vec<usize>,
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
        let (columns, at) = list.unwrap_or((Vec::new(), at));
        let rows = self
            .listed_rows(sql, at..on, Evaluated::Constants)
            .map(|source| ProposedRows { columns, source });
        let full_count = match &rows {
            Some(ProposedRows { source: Source::Values(rows), .. }) if start == 0 => Some(rows.len() as u64),
            Some(_) | None => None,
        };
        Some(SkippingInsert { table, full_count, locks, rows, arbiter: self.arbiter(on + 2..action) })
    }

    /// Reads the tokens between ON CONFLICT and DO.
    fn arbiter(&self, range: Range<usize>) -> Arbiter {
        if range.is_empty() {
            return Arbiter::AnyKey;
        }
        if self.is(range.start, "ON") {
            return self.name(range.start + 2).map_or(Arbiter::Other, Arbiter::Constraint);
        }
        let Some(parts) = self.enclosed(range.start).and_then(|list| self.tuple(range.start..list.end + 1))
        else {
            return Arbiter::Other;
        };
        Arbiter::Parts(
            parts.into_iter().map(|part| self.name(part.start).filter(|_| part.len() == 1)).collect(),
        )
    }

    pub(super) fn column_list(&self, range: Range<usize>) -> Option<Vec<String>> {
        self.tuple(range)?.iter().map(|name| self.name(name.start).filter(|_| name.len() == 1)).collect()
    }
}

impl SkippingInsert {
    /// The query for the rows that have a key value of one of the proposed `rows`. Its columns are the existing row in binary format
    /// and that row's version. The row is NULL if there is none. The version is NULL if the snapshot may be too old to show a change.
    ///
    /// `None` if the statement does not give the values of a key on which it may conflict.
    pub fn conflict_query(
        &self,
        rows: &ProposedRows,
        keys: &TableKeys<'_>,
        given: Values<'_>,
    ) -> Option<Filled> {
        let mut params = Vec::new();
        let relation = rows.relation(keys, &keys.columns(), given, &mut params)?;
        let table = keys.table;
        let plain = Some(&table.key).filter(|_| !table.is_keyless()).into_iter().chain(&table.uniques);
        let conflicts = plain
            .filter_map(|key| self.plain_conflict(keys, key))
            .chain(keys.derived().filter_map(|index| self.derived_conflict(keys, index)))
            .filter(|conflict| conflict.columns.iter().all(|column| relation.known.contains(column)));
        let conditions = Vec::from_iter(conflicts.map(|conflict| conflict.condition));
        if conditions.is_empty() {
            return None;
        }
        // Within the subquery, an index expression's unqualified columns are those of `t`. OFFSET keeps it a subquery, in which the
        // values of `v` are constants that an index can look up.
        let sql = format!(
            "SELECT found.* FROM {} LEFT JOIN LATERAL (SELECT {}, CASE WHEN t.xmax = '0' \
             OR pg_catalog.current_setting('transaction_isolation') = 'read committed' THEN t.xmin END \
             FROM {} t WHERE {} OFFSET 0) found ON true",
            relation.sql,
            sent("t", None),
            target(table),
            conditions.join(" OR "),
        );
        Some(Filled { sql, params })
    }

    /// Whether the conflict target may mean the index with this name and these parts. `None` stands for an expression.
    fn may_conflict_in(&self, name: &str, parts: &[Option<&str>]) -> bool {
        match &self.arbiter {
            Arbiter::AnyKey => true,
            Arbiter::Constraint(named) => named == name,
            Arbiter::Parts(named) => {
                let named = BTreeSet::from_iter(named.iter().map(Option::as_deref));
                named == BTreeSet::from_iter(parts.iter().copied())
            }
            Arbiter::Other => false,
        }
    }

    fn plain_conflict(&self, keys: &TableKeys<'_>, key: &Key) -> Option<Conflict> {
        let columns = Vec::from_iter(key.parts.iter().map(|part| part.column));
        let names =
            Vec::from_iter(columns.iter().map(|column| Some(keys.table.columns[*column].name.as_str())));
        if !self.may_conflict_in(&key.name, &names) {
            return None;
        }
        let condition = Vec::from_iter(columns.iter().map(|column| same_column(keys, *column))).join(" AND ");
        Some(Conflict { condition, columns })
    }

    fn derived_conflict(&self, keys: &TableKeys<'_>, index: &Derived) -> Option<Conflict> {
        let values = keys.index_values;
        let names =
            index.parts.iter().map(|part| Some(part.value.as_str()).filter(|name| !is_index_value(name)));
        if !keys.exact_indexes.contains(&index.name)
            || !self.may_conflict_in(&index.name, &Vec::from_iter(names))
        {
            return None;
        }
        // Every expression and predicate may use all inputs.
        let mut columns =
            values.input_names().map(|name| keys.column_named(name)).collect::<Option<Vec<_>>>()?;
        let mut conditions = Vec::new();
        if let Some(predicate) = &index.condition {
            conditions.push(format!(
                "({}) AND {}",
                values.as_indexed(predicate)?,
                values.of_row(predicate, "v")?
            ));
        }
        for part in &index.parts {
            if is_index_value(&part.value) {
                let Some(ColumnKind::Postgres(kind)) = &part.kind else { return None };
                let (existing, proposed) =
                    (values.as_indexed(&part.value)?, values.of_row(&part.value, "v")?);
                conditions.push(format!("({existing}) {} {proposed}", equals(kind)));
            } else {
                let column = keys.column_named(&part.value)?;
                columns.push(column);
                conditions.push(same_column(keys, column));
            }
        }
        Some(Conflict { condition: conditions.join(" AND "), columns })
    }
}

/// The condition that `t` and `v` have the same value in a column.
fn same_column(keys: &TableKeys<'_>, column: usize) -> String {
    let name = quote(&keys.table.columns[column].name);
    format!("t.{name} {} v.{name}", equals(keys.type_of(column)))
}
