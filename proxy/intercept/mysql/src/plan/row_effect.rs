//! What a write may do to a row, and how foreign keys pass that on to its children.

use atone_proxy_database::{Entry, Reference};
use atone_sql::table::{Key, Table};
use std::collections::BTreeSet;

/// What may happen to a row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct RowEffect {
    /// The row may be deleted.
    pub(crate) deletes: bool,
    /// The columns that may change, in lower case.
    pub(crate) columns: BTreeSet<String>,
}

impl RowEffect {
    /// Whether this stored column may change.
    pub(crate) fn changes(&self, table: &Table, column: usize) -> bool {
        self.columns.contains(&table.columns[column].name.to_lowercase())
    }

    /// Whether a value of this key may change.
    pub(crate) fn assigns(&self, table: &Table, key: &Key) -> bool {
        key.parts.iter().any(|part| self.changes(table, part.column))
    }

    /// The foreign keys that would pass this effect on, each with the effect on its children. `entry` describes the row's table.
    ///
    /// ON DELETE CASCADE deletes the children. ON DELETE SET NULL changes their referencing columns, and so does an ON UPDATE
    /// action if a referenced column may change. Each pair in `key.columns` is the child's column and this table's.
    pub(crate) fn cascades<'e>(&'e self, entry: &'e Entry) -> impl Iterator<Item = (&'e Reference, Self)> {
        entry.cascades.iter().filter_map(|key| {
            let deleted = self.deletes && key.on_delete;
            let updated = key.on_update
                && key.columns.iter().any(|(_, own)| self.columns.contains(&own.to_lowercase()));
            if !deleted && !updated {
                return None;
            }
            let changes_child = updated || (deleted && key.sets_null);
            let columns = if changes_child {
                key.columns.iter().map(|(child, _)| child.to_lowercase()).collect()
            } else {
                BTreeSet::new()
            };
            Some((key, Self { deletes: deleted && !key.sets_null, columns }))
        })
    }
}
