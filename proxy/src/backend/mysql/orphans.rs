//! Rows whose parent is missing, because they were written with foreign key checks off.

use super::{MySql, Visibility};
use crate::backend::{BackendError, Entry, Parent};
use atone_undo_log::{
    mysql::{capture::probe::has_values, sql::identifier},
    table::{Row, Table},
};
use std::collections::BTreeMap;

/// The parents that one query looks for.
const PARENTS_PER_QUERY: usize = 200;

/// The query for the parent that a row references. None if it references none.
pub(super) fn parent_query(table: &Table, parent: &Parent, row: &Row) -> Option<String> {
    let literal = |(own, _): &(String, String)| {
        let at = table.column(own)?;
        table.columns[at].kind.literal(row.0[at].as_deref()?)
    };
    let value: Vec<String> = parent.columns.iter().map(literal).collect::<Option<_>>()?;
    let columns: Vec<&str> = parent.columns.iter().map(|(_, referenced)| referenced.as_str()).collect();
    let (schema, name) = (identifier(&parent.table.0), identifier(&parent.table.1));
    Some(format!("SELECT 1 FROM {schema}.{name} WHERE {}", has_values(&columns, &[value])))
}

impl MySql {
    /// The indexes of those rows that reference a parent which does not exist in the committed data.
    pub async fn orphans(&self, rows: &[(&Entry, &Row)]) -> Result<Vec<usize>, BackendError> {
        let mut children: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (at, (entry, row)) in rows.iter().enumerate() {
            let (Ok(table), Some(keys)) = (&entry.table, &entry.quiet) else { continue };
            for query in keys.parents.iter().filter_map(|parent| parent_query(table, parent, row)) {
                children.entry(format!("EXISTS ({query})")).or_default().push(at);
            }
        }
        let tests: Vec<&str> = children.keys().map(String::as_str).collect();
        let queries: Vec<String> =
            tests.chunks(PARENTS_PER_QUERY).map(|tests| format!("SELECT {}", tests.join(", "))).collect();
        let found = self.read_rows(Visibility::Committed, &queries).await?.into_iter().flatten().flatten();
        let missing = found.zip(children.into_values()).filter(|(found, _)| found.as_deref() == Some(b"0"));
        Ok(missing.flat_map(|(_, rows)| rows).collect())
    }
}
