//! Finds the rows whose foreign keys do not hold, because they were written with foreign key checks off.
//!
//! A row without its parent is an *orphan*, and a new row that such rows already reference is an *adopter*. The server's foreign
//! key checks would refuse the undo of a write to either. So phase one finds them, and the undo record lists them.

use super::{MySql, Visibility};
use crate::{BackendError, Entry, Parent, Reference};
use atone_protocol::dyn_future;
use atone_sql::{
    mysql::sql::identifier,
    table::{Row, Table},
};
use atone_undo_log::images::mysql::MySqlColumn;
use atone_undo_log::images::mysql::probe::has_values;
use std::collections::BTreeMap;

/// The rows that one query looks for.
const TESTS_PER_QUERY: usize = 200;

/// The query for the parent that a row references. None if it references none.
pub(super) fn parent_query(table: &Table, parent: &Parent, row: &Row) -> Option<String> {
    matching(
        table,
        row,
        &parent.table,
        parent.columns.iter().map(|(own, referenced)| (own, referenced)).collect(),
    )
}

/// The query for the rows of `table` that have the same values as `row` in the columns that the foreign key `reference` points
/// to.
pub(super) fn same_value_query(table: &Table, reference: &Reference, row: &Row) -> Option<String> {
    let name = (table.schema.clone(), table.name.clone());
    matching(table, row, &name, reference.columns.iter().map(|(_, own)| (own, own)).collect())
}

/// The query for the rows of another table that have this row's values. Each of the `pairs` has a column of `table`, and the
/// other table's column that must equal it. `None` if one of the values is NULL.
fn matching(
    table: &Table,
    row: &Row,
    (other_schema, other_name): &(String, String),
    pairs: Vec<(&String, &String)>,
) -> Option<String> {
    let literal = |(own, _): &(&String, &String)| {
        let at = table.column(own)?;
        table.columns[at].kind.literal(row.0[at].as_deref()?)
    };
    let value: Vec<String> = pairs.iter().map(literal).collect::<Option<_>>()?;
    let columns: Vec<&str> = pairs.iter().map(|(_, theirs)| theirs.as_str()).collect();
    Some(format!(
        "SELECT 1 FROM {}.{} WHERE {}",
        identifier(other_schema),
        identifier(other_name),
        has_values(&columns, &[value])
    ))
}

impl MySql {
    /// The indexes of those rows that reference a parent which does not exist in the committed data.
    pub async fn orphans(&self, rows: &[(&Entry, &Row)]) -> Result<Vec<usize>, BackendError> {
        let mut children: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (at, (entry, row)) in rows.iter().enumerate() {
            // `suppressible_foreign_keys` is set only if the undo can turn off the server's checks, and make them itself.
            let (Ok(table), Some(keys)) = (&entry.table, &entry.suppressible_foreign_keys) else { continue };
            for query in keys.parents.iter().filter_map(|parent| parent_query(table, parent, row)) {
                children.entry(format!("NOT EXISTS ({query})")).or_default().push(at);
            }
        }
        self.passing(children).await
    }

    /// Records that a table was written with foreign key checks off. It and its parents may then lack referenced rows.
    pub fn note_unchecked_write(&self, entry: &Entry) {
        for name in entry.parents.iter().chain([&entry.name]) {
            self.unchecked_parents.insert(name.clone());
        }
    }

    /// Whether a new row of this table is likely enough to have children for a query to be worth its cost. That is so after
    /// `note_unchecked_write`.
    pub fn may_adopt(&self, entry: &Entry) -> bool {
        self.unchecked_parents.contains(&entry.name)
    }

    /// The indexes of those new rows that the committed data already references.
    pub async fn adopters(&self, rows: &[(&Entry, &Row)]) -> Result<Vec<usize>, BackendError> {
        let mut parents: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (at, (entry, row)) in rows.iter().enumerate() {
            let (Ok(table), Some(keys)) = (&entry.table, &entry.suppressible_foreign_keys) else { continue };
            let children = |key: &Reference| {
                matching(
                    table,
                    row,
                    &key.child,
                    key.columns.iter().map(|(child, own)| (own, child)).collect(),
                )
            };
            for query in keys.children.iter().filter_map(children) {
                parents.entry(format!("EXISTS ({query})")).or_default().push(at);
            }
        }
        self.passing(parents).await
    }

    /// Evaluates SQL conditions on the committed data. Each comes with the indexes of the rows that it concerns. Returns those
    /// row indexes for the conditions that hold.
    #[dyn_future]
    async fn passing(&self, conditions: BTreeMap<String, Vec<usize>>) -> Result<Vec<usize>, BackendError> {
        let tests: Vec<&str> = conditions.keys().map(String::as_str).collect();
        let queries: Vec<String> =
            tests.chunks(TESTS_PER_QUERY).map(|tests| format!("SELECT {}", tests.join(", "))).collect();
        let found = self.read_rows(Visibility::Committed, &queries).await?.into_iter().flatten().flatten();
        let passed = found.zip(conditions.into_values()).filter(|(found, _)| found.as_deref() == Some(b"1"));
        Ok(passed.flat_map(|(_, rows)| rows).collect())
    }
}
