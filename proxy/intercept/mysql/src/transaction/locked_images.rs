//! Rows that a locking read has locked and read whole. A write of such a row needs no query for its before image.
//!
//! For example, an ORM sends `SELECT … WHERE id = 7 FOR UPDATE` and then `UPDATE … WHERE id = 7`. No other session can change the
//! row in between. `table` below is the table's index in the branch.

use super::branch::Branch;
use atone_proxy_branch::Change;
use atone_sql::table::Captured;
use atone_undo_log::images::mysql::is_named_by;

/// The most images that a branch keeps. The oldest is dropped first.
const MAX_KEPT: usize = 64;

/// Keeps the image of a row that the transaction has just locked exclusively.
pub(crate) fn keep_image(branch: &mut Branch, table: usize, row: Captured) {
    let images = &mut branch.specific.locked_images;
    images.truncate(MAX_KEPT - 1);

    // The middle value is the number of the branch's changes so far. `take_image` examines only the later ones.
    images.push_front((table, branch.changes.len(), row));
}

/// Takes the image of the row with these key literals, unless the transaction may have changed it since. An XA branch gets none,
/// because it has uncaptured writes, which `changes` does not show.
pub(crate) fn take_image(branch: &mut Branch, table: usize, key: &[String]) -> Option<Captured> {
    let description = branch.description(table).filter(|_| branch.xa.is_none())?;
    let is_wanted =
        |(of, _, row): &(usize, usize, Captured)| *of == table && is_named_by(description, &row.row, key);
    let at = branch.specific.locked_images.iter().position(is_wanted)?;
    let (_, since, row) = branch.specific.locked_images.remove(at)?;

    // Only the changes that the branch has recorded since the read can have made the image stale.
    let changes_it = |change: &Change| match change {
        Change::Updated(of, old) | Change::Deleted(of, old) | Change::Moved(of, old, _) => {
            old.key.bytes == row.key.bytes && branch.tables[*of].name == branch.tables[table].name
        }
        Change::Inserted(..) | Change::Resolved(..) | Change::Locked { .. } | Change::Returned { .. } => {
            false
        }
    };
    (!branch.changes.get(since..)?.iter().any(changes_it)).then_some(row)
}
