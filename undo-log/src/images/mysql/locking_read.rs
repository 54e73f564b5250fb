//! The two queries that replace a locking read: one for the keys of its rows, and the read restricted to
//! those rows.
//!
//! The first query locks the rows, so that the proxy can check their global locks. The client gets only the result of the second.
//!
//! For example, `SELECT * FROM job WHERE state = 'new' LIMIT 1 FOR UPDATE` first selects only the key, say 7. The second query is
//! then `SELECT * FROM job WHERE (job.id IN (7)) … FOR UPDATE`, which cannot return a row that was not checked.
//!
//! `Locking` is the read's analysis, with the byte ranges of its clauses. These of its fields drive the code here:
//!
//! * `single`: the read has one table.
//! * `outer`: it has an outer join, so a result row may lack the row of a table.
//! * `by_matches`: it is a join whose rows can be found again only by the keys of all tables together.
//! * `skips`: it has SKIP LOCKED.
//! * `nested`: the analysis describes a derived table within a larger read, which may lock further tables.
//!
//! `ALL_ROWS` is a LIMIT that overrides the session's `sql_select_limit`. A `Captured` is a row image with its lock keys.
//! `image_of` gives the expressions that read a table's columns exactly, and the collation weights of its key strings. A key
//! value is *damaged* if its bytes make no valid literal.

use super::{
    Literal, key,
    query::image_of,
    query_parts::{ALL_ROWS, splice_at},
    whole_row::rows_condition,
};
use atone_sql::{
    mysql::{analyze::Locking, sql::identifier},
    table::{Captured, Row, Table},
};
use std::{fmt::Write as _, ops::Range};

/// A locking read.
pub struct LockingRead<'a> {
    /// Its text.
    pub sql: &'a str,
    /// Its analysis.
    pub locking: &'a Locking,
    /// The SQL that replaces each of its parameters: a literal, or a numbered marker that each run fills in.
    pub params: &'a [Literal],
    /// The locked tables with only their key columns, in the order of [`Locking::tables`].
    pub tables: Vec<&'a Table>,
}

/// Replaces a byte range of the read's text.
struct Edit {
    range: Range<usize>,
    replacement: String,
}

/// The number of columns that a table takes in [`LockingRead::keys`]: its own, and the collation weights.
pub fn widths_of_keys(table: &Table) -> usize {
    table.columns.len() + key::weight_count(table)
}

/// The text that adds the image of each row to the select list of a read of this one table. It goes before FROM, and adds
/// [`widths_of_keys`] columns.
///
/// It takes the place of the two queries for a read that names one row by its key. The client's own read then also returns what
/// the proxy needs, which removes those columns from the reply.
pub fn added_columns(table: &Table) -> String {
    let mut columns = String::new();
    // Short aliases keep the column definitions small, and ORDER BY from taking them for the table's columns.
    for (at, expression) in
        image_of(table, &|column| identifier(&table.columns[column].name)).iter().enumerate()
    {
        let _ = write!(columns, ", {expression} AS `atone {at}`");
    }
    columns + " "
}

impl LockingRead<'_> {
    /// The query for the keys of the locked rows, one per result row, and in the same order if there is a LIMIT. It excludes the
    /// rows in `passed`, which are the undecided rows that a read with SKIP LOCKED must pass over. `passed` is empty, or has one
    /// list per table. None if a key value is damaged.
    pub fn keys(&self, passed: &[Vec<&Captured>]) -> Option<String> {
        let keys_of = |tables: Range<usize>| -> Vec<String> {
            tables.flat_map(|at| image_of(self.tables[at], &|column| self.column(at, column))).collect()
        };
        // Aliases keep ORDER BY from confusing the columns of different tables.
        let list = keys_of(0..self.inner_tables()).into_iter().enumerate();
        let list: Vec<String> = list.map(|(at, key)| format!("{key} AS `atone {at}`")).collect();
        // If the read around a derived table locks further tables, the query keeps the whole statement, without the outer ORDER
        // BY. It has the form `SELECT <all keys> FROM (SELECT <own columns>, <inner keys> FROM …) a …`.
        // `passed` does not apply here, because a read with SKIP LOCKED is never analysed as `nested`.
        if let Some(nested) = self.locking.nested.as_ref().filter(|nested| nested.tables < self.tables.len())
        {
            // The derived table passes its keys out as extra columns.
            let inner = (0..list.len()).map(|at| format!("{}.`atone {at}`", &self.sql[nested.alias.clone()]));
            let all: Vec<String> = inner.chain(keys_of(nested.tables..self.tables.len())).collect();
            return Some(format!(
                "SELECT {} {}, {} {} {}",
                all.join(", "),
                self.part(nested.from..self.locking.from),
                list.join(", "),
                self.part(self.locking.from..nested.order.start),
                self.part(nested.order.end..self.sql.len())
            ));
        }

        // Exclude the passed rows: in the ON of a left-joined table, and otherwise in WHERE.
        let mut edits = Vec::new();
        let mut conditions = Vec::from_iter(self.filter());
        for (at, rows) in passed.iter().enumerate().filter(|(_, rows)| !rows.is_empty()) {
            // With NOT IN the server might choose another index, and lock every row that it scans.
            let others = format!("({}) IS NOT TRUE", self.one_of(at, rows.iter().copied())?);
            match &self.locking.tables[at].on {
                Some(on) => edits.push(self.extend_on_clause(on, &others)),
                None => conditions.push(others),
            }
        }
        // The order matters only if a LIMIT chooses rows by it.
        let mut clauses = Vec::new();
        match &self.locking.limit {
            Some(limit) => {
                clauses.extend(self.locking.order.as_ref().map(|order| self.order_by_columns(order)));
                clauses.push(self.part(limit.clone()));
            }
            None => clauses.push(ALL_ROWS.to_owned()),
        }
        let from_onward = self.text(self.locking.from, edits, &conditions, &clauses);
        Some(format!("SELECT {} {from_onward}", list.join(", ")))
    }

    /// The number of tables, without those that only the read around a derived table locks.
    fn inner_tables(&self) -> usize {
        self.locking.nested.as_ref().map_or(self.tables.len(), |nested| nested.tables)
    }

    /// The ORDER BY clause with columns in place of positions, because the key query has another select list. For
    /// `SELECT a, b … ORDER BY 2`, it is `ORDER BY b`.
    fn order_by_columns(&self, order: &Range<usize>) -> String {
        let mut text = String::new();
        let mut at = order.start;
        for (position, column) in &self.locking.positions {
            text.extend([&self.part(at..position.start), &self.sql[column.clone()]]);
            at = position.end;
        }
        text + &self.part(at..order.end)
    }

    /// The read, restricted to the locked rows. `found` has one item for each result row of the key query. That item has the row
    /// of each table, or `None` where an outer join has found none. Returns `None` if a key value is damaged.
    ///
    /// If the keys determine the result, they replace the condition. Other joins keep their WHERE and LIMIT,
    /// which decide which rows belong together.
    pub fn on_rows(&self, found: &[Vec<Option<&Captured>>]) -> Option<String> {
        let locking = self.locking;
        let keys_suffice = locking.single || locking.by_matches;
        let mut edits = Vec::new();
        let mut conditions = if keys_suffice { Vec::new() } else { Vec::from_iter(self.filter()) };

        // Restrict each table to its locked rows. `one_of` is the condition that the table's row is one of those.
        for (at, locked) in locking.tables.iter().enumerate().take(self.inner_tables()) {
            let one_of = self.one_of(at, found.iter().filter_map(|row| row[at]))?;
            // With the index of the client's hint, the server would scan and lock all rows. So a single table gets a hint for its
            // key, and a table of a join gets none.
            if !locked.hint.is_empty() && !self.tables[at].is_keyless() {
                let by_key = format!(" FORCE INDEX ({})", identifier(&self.tables[at].key.name));
                let replacement = if locking.single { by_key } else { String::new() };
                edits.push(Edit { range: locked.hint.clone(), replacement });
            }
            match locked.on.as_ref().filter(|_| locking.skips) {
                // A skipped row of a LEFT JOIN yielded NULLs, and must do so again.
                Some(on) => edits.push(self.extend_on_clause(on, &one_of)),
                // In an outer join, a result row may also have no row of this table.
                None if locking.outer => conditions.push(format!("{one_of} OR {}", self.has_no_row(at)?)),
                None => conditions.push(one_of),
            }
        }

        // The keys of each table alone would also allow combinations that were not locked, so list the combinations.
        if locking.by_matches && !found.is_empty() {
            let matches: Option<Vec<_>> = found.iter().map(|row| self.consists_of(row)).collect();
            conditions.push(matches?.join(" OR "));
        }

        // Keep the order. If the keys suffice, they have replaced the LIMIT too. `ALL_ROWS` then takes its place, since the
        // client's LIMIT would have overridden `sql_select_limit`.
        // That setting limits only the outermost SELECT, so a derived table needs no replacement.
        let mut clauses = Vec::from_iter(locking.order.clone().map(|order| self.part(order)));
        if let Some(limit) = &locking.limit {
            if !keys_suffice {
                clauses.push(self.part(limit.clone()));
            } else if locking.nested.is_none() {
                clauses.push(ALL_ROWS.to_owned());
            }
        }
        let mut text = self.text(0, edits, &conditions, &clauses);

        // For a derived table, append the rest of the outer read.
        if let Some(nested) = &locking.nested {
            text += &self.part(nested.inner.end..self.sql.len());
        }
        Some(text)
    }

    /// The read's SQL from the offset `start` on, with these conditions as its WHERE. The `edits` are in its FROM. `clauses`
    /// stand between the WHERE and the locking clause. Each clause begins on a new line, so that a `--` comment at the end of a
    /// copied part cannot swallow it.
    fn text(&self, start: usize, mut edits: Vec<Edit>, conditions: &[String], clauses: &[String]) -> String {
        edits.sort_by_key(|edit| edit.range.start);
        // `FOR UPDATE OF t, t` names a table twice, which gives the same edit twice.
        edits.dedup_by_key(|edit| edit.range.start);
        let mut text = String::new();
        let mut at = start;
        for Edit { range, replacement } in edits {
            let _ = write!(text, "{}{replacement} ", self.part(at..range.start));
            at = range.end;
        }
        text.push_str(&self.part(at..self.locking.condition));
        if !conditions.is_empty() {
            let _ = write!(text, "\nWHERE ({})", conditions.join(") AND ("));
        }
        for clause in clauses {
            let _ = write!(text, "\n{clause}");
        }
        let _ = write!(text, "\n{}", &self.sql[self.locking.clause.clone()]);
        text
    }

    /// The edit that adds a condition to the ON clause with this range.
    fn extend_on_clause(&self, on: &Range<usize>, more: &str) -> Edit {
        Edit { range: on.clone(), replacement: format!(" ({}) AND ({more})", self.part(on.clone())) }
    }

    /// A part of the read's text, with literals for its parameters.
    fn part(&self, range: Range<usize>) -> String {
        splice_at(self.sql, range, &self.locking.params, self.params)
    }

    /// The read's WHERE condition.
    fn filter(&self) -> Option<String> {
        self.locking.filter.clone().map(|filter| self.part(filter))
    }

    /// The `name.` that qualifies the columns of the table with this index.
    fn qualifier(&self, at: usize) -> String {
        format!("{}.", &self.sql[self.locking.tables[at].reference.clone()])
    }

    fn column(&self, at: usize, column: usize) -> String {
        self.qualifier(at) + &identifier(&self.tables[at].columns[column].name)
    }

    /// The condition that a table's row is one of these.
    fn one_of<'r>(&self, at: usize, rows: impl Iterator<Item = &'r Captured>) -> Option<String> {
        rows_condition(self.tables[at], &self.qualifier(at), rows.map(|row| &row.row))
    }

    /// The condition that an outer join has found no row of this table. It uses `<=> NULL`, because IS NULL would also match a
    /// zero date and, with sql_auto_is_null, the last inserted row.
    fn has_no_row(&self, at: usize) -> Option<String> {
        let table = self.tables[at];
        match table.key.parts.first() {
            Some(part) => Some(format!("{} <=> NULL", self.column(at, part.column))),
            None => rows_condition(table, &self.qualifier(at), [&Row(vec![None; table.columns.len()])]),
        }
    }

    /// The condition that a result row consists of these rows.
    fn consists_of(&self, rows: &[Option<&Captured>]) -> Option<String> {
        let each = rows.iter().enumerate().map(|(at, row)| match row {
            Some(row) => self.one_of(at, std::iter::once(*row)),
            None => self.has_no_row(at),
        });
        Some(format!("({})", each.collect::<Option<Vec<_>>>()?.join(" AND ")))
    }
}
