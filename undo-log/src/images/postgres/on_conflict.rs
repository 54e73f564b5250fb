//! Inserts that may skip a row, and the query for the existing rows that made them do so. RETURNING shows neither.
//!
//! A skipped insert relies on the existing row. If an undecided branch has written that row, an undo may remove it, so the proxy
//! must find it and check its global lock.
//!
//! A *proposed* row is one that the INSERT tries to add. In the SQL here, `v` is a proposed row and `t` an existing one. For
//! `INSERT INTO users (email) VALUES ('a') ON CONFLICT (email) DO NOTHING`, the query finds the `t` with `t.email = v.email`.
//!
//! `TableKeys` has what the catalog says about the table's keys. A `Derived` is a partial index or one on expressions. It refers
//! to each expression and predicate by a generated name (`is_index_value`), and `IndexValues` has the SQL for those names.
//!
//! An `Outline` is a statement's parsed structure. Each query or write in it is a `Block`.

use super::{
    index_values::{is_index_value, sent},
    layout::{equals, target},
    proposed::{Evaluated, ProposedRows, Source, TableKeys, listed_rows},
};
use atone_sql::postgres::{Filled, Values, quote};
use atone_sql::{
    outline::{Block, Outline, Unknown},
    table::{ColumnKind, Derived, Key},
    token::Cursor,
};
use std::collections::BTreeSet;

/// An INSERT with `ON CONFLICT DO NOTHING` or `DO UPDATE … WHERE`.
#[derive(Debug)]
pub struct SkippingInsert {
    /// The table as written.
    pub table: String,
    /// The statement's row count if it skips nothing. `None` unless the INSERT lists its rows after VALUES and is the whole
    /// statement.
    pub full_count: Option<u64>,
    /// It locks the rows that it conflicts with, as DO UPDATE does and DO NOTHING does not.
    pub locks: bool,
    /// The proposed rows, if its text lists them.
    pub rows: Option<ProposedRows>,
    arbiter: Arbiter,
}

/// The conflict target, which stands between ON CONFLICT and DO, and says which unique indexes count.
#[derive(Debug)]
enum Arbiter {
    /// There is none, so every unique key counts.
    AnyKey,
    /// `ON CONSTRAINT` with this name.
    Constraint(String),
    /// A list such as `(a, lower(b))`, with the name of each column. `None` stands for an expression.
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

/// The inserts of a statement that may skip rows, also within WITH. It fails if the statement's structure is not understood.
pub fn skipping_inserts_of<'o>(outline: &'o Outline<'_>) -> Result<Vec<SkippingInsert>, &'o Unknown> {
    Ok(outline.blocks()?.iter().filter_map(|block| skipping_insert(outline, block)).collect())
}

/// Reads a block that is an INSERT with DO NOTHING, or with a DO UPDATE that has a WHERE. `None` for any other.
fn skipping_insert(outline: &Outline<'_>, block: &Block) -> Option<SkippingInsert> {
    let insert = block.insert.as_ref()?;
    let conflict =
        insert.on_conflict.as_ref().filter(|conflict| !conflict.updates || conflict.is_conditional)?;

    // The proposed rows are known only if the text lists them. Only constants and parameters among their values are used.
    let rows = outline.inserted_columns(insert).zip(listed_rows(outline, insert, Evaluated::Constants));

    // The statement's row count is this INSERT's only if nothing, such as a WITH clause, comes before it.
    let full_count = match &rows {
        Some((_, Source::Values(rows))) if block.span.start == 0 => Some(rows.len() as u64),
        Some(_) | None => None,
    };
    let rows = rows.map(|(columns, source)| ProposedRows { columns, source });
    let table = outline.part(&insert.table).text().to_owned();
    let arbiter = arbiter(outline.part(&conflict.target));
    Some(SkippingInsert { table, full_count, locks: conflict.updates, rows, arbiter })
}

/// Reads the tokens between ON CONFLICT and DO.
fn arbiter(target: Cursor<'_>) -> Arbiter {
    if target.is_empty() {
        Arbiter::AnyKey
    } else if target.is(0, "ON") {
        // The tokens are `ON CONSTRAINT name`.
        target.name(2).map_or(Arbiter::Other, Arbiter::Constraint)
    } else if let Some(parts) = target.inside(0) {
        Arbiter::Parts(parts.items().iter().map(|part| part.name(0).filter(|_| part.len() == 1)).collect())
    } else {
        Arbiter::Other
    }
}

impl SkippingInsert {
    /// The query for the existing rows that conflict with the proposed `rows`. It has two columns:
    ///
    /// * The existing row in binary format, or NULL if a proposed row conflicts with none.
    /// * That row's version (`xmin`). After an undo in the table, the caller repeats the query, and an unchanged version proves
    ///   that the row has stayed. The version is NULL, and proves nothing, if the level is above READ COMMITTED and the row has
    ///   an `xmax`. Another transaction may then have changed or deleted the row, and the snapshot may be too old to show that.
    ///
    /// `given` has this statement's values for the markers of its template. The result is the query's text, with the client's
    /// parameters that it uses. It is `None` if the statement gives the values of none of the keys on which it may conflict.
    ///
    /// A key whose values are not given is not tested. A row that conflicts only on such a key gets the NULL, and the caller then
    /// checks the whole table instead.
    pub fn conflict_query(
        &self,
        rows: &ProposedRows,
        keys: &TableKeys<'_>,
        given: Values<'_>,
    ) -> Option<Filled> {
        // Build the proposed rows as the subquery `v`, and a test for each unique index that the conflict target may mean. A test
        // is usable only if `v` has the real values (`known`) of all its columns.
        let mut params = Vec::new();
        let relation = rows.relation(keys, &keys.columns(), given, &mut params)?;
        let table = keys.table;
        let conflicts = table
            .unique_keys()
            .filter_map(|key| self.plain_conflict(keys, key))
            .chain(keys.derived().filter_map(|index| self.derived_conflict(keys, index)))
            .filter(|conflict| conflict.columns.iter().all(|column| relation.known.contains(column)));
        let conditions = Vec::from_iter(conflicts.map(|conflict| conflict.condition));
        if conditions.is_empty() {
            return None;
        }
        // Within the subquery, an index expression's unqualified columns are those of `t`. OFFSET keeps it a subquery, in which
        // the values of `v` are constants that an index can look up. `sent("t", None)` is the SQL for the whole row `t` in binary
        // format, written in hexadecimal.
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

    /// The test for a key on stored columns. `None` if the conflict target rules it out.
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

    /// The test for a partial index, or one on expressions. `None` if the conflict target rules it out, or it cannot be
    /// evaluated.
    fn derived_conflict(&self, keys: &TableKeys<'_>, index: &Derived) -> Option<Conflict> {
        let values = keys.index_values;
        let names =
            index.parts.iter().map(|part| Some(part.value.as_str()).filter(|name| !is_index_value(name)));
        // `exact_indexes` are those whose parts are exactly what the index compares.
        if !keys.exact_indexes.contains(&index.name)
            || !self.may_conflict_in(&index.name, &Vec::from_iter(names))
        {
            return None;
        }
        // The *inputs* are the columns that the table's index expressions and predicates use. Any of them may use all inputs, so
        // `v` must have them all.
        let mut columns =
            values.input_names().map(|name| keys.column_named(name)).collect::<Option<Vec<_>>>()?;
        let mut conditions = Vec::new();

        // In a partial index, both rows must meet the predicate. The existing row gets each expression exactly as the index has
        // it, so that the server can use that index.
        if let Some(predicate) = &index.condition {
            let existing = values.as_indexed(predicate)?;
            let proposed = values.of_row(predicate, "v")?;
            conditions.push(format!("({existing}) AND {proposed}"));
        }

        // Both rows must then be equal in each part, which is an expression or a stored column.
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
