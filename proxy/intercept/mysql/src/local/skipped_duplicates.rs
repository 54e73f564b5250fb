//! The write-set entries for a statement that may have skipped a duplicate in an index on an expression.
//!
//! For example, `INSERT IGNORE` skips the address `Cy` because an undecided row has `cy`, and the index is on `lower(mail)`. If that
//! row is undone, the insert should have taken place. In an index on columns, the statement leaves a lock on the existing entry,
//! which `super::touched` finds by a query. No query is sure to reach the entry of an index on an expression, so the index's
//! values are checked for global locks instead.
//!
//! A `WriteEntry` tells the check before a local commit which global locks to look for: exact keys, or whatever the statement has
//! touched in some tables. `reach` has the tables that the statement may write. `Table::derived` has a table's keys on
//! expressions and generated columns, and `Locked::WithRow` marks the unique indexes among them.

use crate::transaction::{Trace, WriteEntry};
use atone_protocol::LockKey;
use atone_proxy_database::{Entry, MySql, Reach};
use atone_proxy_isolation::{key_set::KeySet, locks::Locks};
use atone_sql::table::Locked;

/// Whether the key is a value of one of this table's unique indexes on an expression or a generated column.
pub(crate) fn is_computed_value(entry: &Entry, key: &LockKey) -> bool {
    let Ok(table) = &entry.table else { return false };
    key.table() == entry.name
        && table.derived.iter().any(|index| index.locked == Locked::WithRow && index.name == key.index())
}

/// The entries for a statement that may write the tables of `reach`, and has `reserved` these keys.
///
/// If the statement has reserved its values for such an index, exactly those are checked. Otherwise every undecided value of the
/// index counts as touched (`Trace::AnyComputedValue`).
pub(crate) async fn entries_for_skipped(mysql: &MySql, reach: &Reach, reserved: &Locks) -> Vec<WriteEntry> {
    let Reach::Tables(tables) = reach else {
        return vec![WriteEntry::Unknown(Reach::Everything, Trace::AnyComputedValue)];
    };
    let mut entries = Vec::new();
    for name in &tables.written {
        // If the table had undecided rows, the proxy has computed and reserved the statement's values before it ran. If the
        // table's definition cannot be read, none count as known.
        let mut computed = KeySet::default();
        if let Some((schema, table)) = name.split_once('.')
            && let Ok(Some(entry)) = mysql.table(schema, table).await
        {
            if entry.table.as_ref().is_ok_and(|table| table.derived.is_empty()) {
                continue;
            }
            computed.extend(reserved.exclusive.iter().filter(|key| is_computed_value(&entry, key)).cloned());
        }
        entries.push(if computed.is_empty() {
            WriteEntry::Unknown(Reach::only([name.clone()].into()), Trace::AnyComputedValue)
        } else {
            // The keys are checked as shared ones, because a skipped row only relies on its duplicate. The caller adds another
            // entry for the rows that the statement has written.
            WriteEntry::Keys(Locks { shared: computed, ..Locks::default() })
        });
    }
    entries
}
