//! Computes the net change of rows whose keys were updated, when RETURNING gave their old values.
//!
//! For example, an update of the key from 1 to 2 and another from 2 to 3 become one move from 1 to 3.
//!
//! The branch has one `Change::Returned` for each row that a statement has returned: `row` has its values, `old` those before the
//! statement, and `gone` says that it was deleted. `collapse` follows these to get each row's first state (`before`) and last
//! state (`now`). `net` then pairs each last state with a first one, by the rows' keys and values.

use crate::transaction::Branch;
use atone_proxy_branch::{AfterImages, Change};
use atone_sql::table::{Captured, Datum};
use atone_undo_log::images::postgres::search::{Net, net};
use std::collections::BTreeMap;

/// Replaces the returned rows of the table `name` with their net changes. It adds the rows' last states to `after`. Returns
/// false, and changes nothing, unless every old value is known.
pub(crate) fn collapse(branch: &mut Branch, name: &str, after: &mut AfterImages) -> bool {
    // The table's index in `branch.tables`, once one of its rows has been met.
    let mut at = None;
    // The first state of each row that existed before the branch.
    let mut before: Vec<Captured> = Vec::new();
    // The latest state of each row, by its key.
    let mut now: BTreeMap<Datum, Captured> = BTreeMap::new();
    // The rows of `current_statement`, which have not taken their keys in `now` yet.
    let mut arriving: Vec<Captured> = Vec::new();
    let mut current_statement = 0;

    // Follow each row through the statements.
    for change in &branch.changes {
        let Change::Returned { table, row, gone, old, statement, .. } = change else { continue };
        if branch.tables[*table].name != name {
            continue;
        }

        // Give up if a row's old values are unknown, or if the branch has two descriptions of the table.
        if !(*gone || old.is_known()) || at.is_some_and(|at| at != *table) {
            return false;
        }
        // A deleted row is returned with its old values.
        let old = if *gone { Some(row) } else { old.row() };
        at = Some(*table);

        // All rows of one statement leave their old keys before any takes its new key. `SET id = id + 1` may move row 1 to key 2
        // and row 2 to key 3, and the second must not be mistaken for the first.
        if *statement != current_statement {
            now.extend(arriving.drain(..).map(|row| (row.key.bytes.clone(), row)));
            current_statement = *statement;
        }

        // The row leaves its old key. An inserted row has none.
        if let Some(old) = old {
            let was_written_earlier = now.remove(&old.key.bytes).is_some();
            if !was_written_earlier {
                before.push(old.clone());
            }
        }
        if !gone {
            arriving.push(row.clone());
        }
    }
    now.extend(arriving.drain(..).map(|row| (row.key.bytes.clone(), row)));

    // Replace the returned rows with the difference between the first and the last state.
    let Some(at) = at else { return true };
    let Some(table) = branch.description(at).cloned() else { return false };
    let tables = branch.tables.clone();
    branch
        .changes
        .retain(|change| !matches!(change, Change::Returned { table, .. } if tables[*table].name == name));
    let made: Vec<Captured> = now.into_values().collect();

    // `net` takes the created rows, the old rows at their keys, and the removed rows. Every row in `before` has been updated or
    // deleted, so that list serves as both of the last two.
    //
    // In the example, `before` has key 1 and `made` has key 3. `net` pairs them as a move if they share a value that foreign keys
    // may reference, or else if all their non-key columns are equal. Any GENERATED ALWAYS identity value must be equal too.
    // Otherwise it gives a deletion of key 1 and an insert of key 3, whose undo restores the same row.
    record(branch, at, net(&table, &made, before.clone(), before));
    after.extend(made.into_iter().map(|row| ((at, row.key.bytes.clone()), row)));
    true
}

/// Adds net changes to the branch.
///
/// `at` is the table's index. `New` is an inserted row, which the branch calls `Resolved` because its values are known. `Was` and
/// `Gone` are the before images of an updated and of a deleted row. `Moved` has both images of a row whose key has changed.
pub(crate) fn record(branch: &mut Branch, at: usize, net: Vec<Net>) {
    branch.changes.extend(net.into_iter().map(|change| match change {
        Net::New(row) => Change::Resolved(at, vec![row]),
        Net::Was(row) => Change::Updated(at, row),
        Net::Gone(row) => Change::Deleted(at, row),
        Net::Moved(from, to) => Change::Moved(at, from, to),
    }));
}
