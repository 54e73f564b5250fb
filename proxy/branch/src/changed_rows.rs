//! Proves that an UPDATE or DELETE has changed no rows but the captured ones.
//!
//! The server says how many rows a statement has changed. The captured rows were locked, so only that statement can have changed
//! them. If it has changed 3 rows, and 3 captured rows differ from their before images, it has changed no others. The counts of
//! matched rows would not prove that. For example, a query may capture the row of 10:00:03 while the write rounds its parameters
//! and changes that of 10:00:04. Both have matched one row, but the captured one is as it was.

use crate::{
    branch::{AfterImages, Branch, Change, DialectBranch},
    commit_error::CommitError,
};

/// Fails if a statement has changed a row that the branch does not have.
pub(crate) fn confirm(branch: &Branch<impl DialectBranch>, after: &AfterImages) -> Result<(), CommitError> {
    if branch.counted.is_empty() {
        return Ok(());
    }

    // `branch.counted` has the statements to confirm, each with the range of its changes and the server's count. `results` has
    // each change's row as that change has left it, or `None` if the row is gone.
    let results = branch.results_of_changes(after);

    // Whether the change at this index has really altered its row: an update has left other values, or a deleted row is gone.
    let differs = |at: &usize| match (&branch.changes[*at], results[*at]) {
        (Change::Updated(_, old) | Change::Moved(_, old, _), Some(new)) => old.row != new.row,
        (Change::Deleted(..), None) => true,
        _ => false,
    };
    for write in &branch.counted {
        if (write.changes.clone().filter(differs).count() as u64) < write.changed_rows {
            let table = branch.changes[write.changes.start].table();
            return Err(CommitError::OtherRows(branch.tables[table].name.clone()));
        }
    }
    Ok(())
}
