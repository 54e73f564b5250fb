//! Confirms that the rows which were read by the keys of an INSERT are that INSERT's own.
//!
//! A key that the server has converted, or a generated one, may have been guessed wrongly. The guess may then find a row that another
//! writer has committed, and the undo would delete that row.

use crate::transaction::Branch;
use atone_proxy_branch::{Change, CommitError};
use atone_proxy_database::MySql;
use atone_sql::table::Captured;
use std::collections::{BTreeMap, HashMap};

/// Fails if a row that the branch takes for inserted has existed before its INSERT. The caller must have read the images of all
/// inserted rows, which turns each `Change::Inserted` into a `Change::Resolved`.
pub(crate) async fn confirm_new_rows(mysql: &MySql, branch: &Branch) -> Result<(), CommitError> {
    // Where the branch has written a key before, its own changes say whether the row existed. `exists` follows them in order.
    // `unseen` collects, by table, the inserted rows whose keys the branch has not written before.
    let mut exists = HashMap::new();
    let mut unseen = BTreeMap::<usize, Vec<&Captured>>::new();

    // The error for `inserted` rows of which `old` have existed before. It reports only the others as found.
    let not_found = |table: usize, inserted: usize, old: usize| {
        CommitError::NotFound(branch.tables[table].name.clone(), inserted, inserted - old)
    };
    for change in &branch.changes {
        let table = change.table();
        match change {
            Change::Updated(_, row) => exists.extend([((table, &row.key.bytes), true)]),
            Change::Deleted(_, row) => exists.extend([((table, &row.key.bytes), false)]),
            Change::Moved(_, from, to) => {
                exists.extend([((table, &from.key.bytes), false), ((table, &to.key.bytes), true)]);
            }
            // Rows without a key were checked against the server's count when they were inserted, and need no confirmation.
            Change::Resolved(..) if branch.description(table).is_some_and(|table| table.is_keyless()) => {}
            // These are inserted rows that have been read. An earlier DELETE of the branch may have freed their keys.
            Change::Resolved(_, rows) => {
                for row in rows {
                    match exists.insert((table, &row.key.bytes), true) {
                        None => unseen.entry(table).or_default().push(row),
                        Some(false) => {}
                        Some(true) => return Err(not_found(table, rows.len(), 1)),
                    }
                }
            }
            Change::Inserted(..) | Change::Returned { .. } | Change::Locked { .. } => {}
        }
    }

    // The session has locked the rows in `unseen`, so nobody else can have committed them since. One that is in the committed
    // data was therefore there before the INSERT.
    for (at, rows) in unseen {
        let table = branch.description(at).ok_or(CommitError::Malformed("an unknown table"))?;
        let old = mysql.committed_rows(table, &rows).await.map_err(CommitError::Backend)?;
        if !old.is_empty() {
            return Err(not_found(at, rows.len(), old.len().min(rows.len())));
        }
    }
    Ok(())
}
