//! MySQL: rows that a locking read has locked and read whole. A write of such a row needs no query for its before image.

use crate::{Branch, Change};
use atone_undo_log::{mysql::capture::is_named_by, table::Captured};
use std::collections::VecDeque;

const MAX_KEPT: usize = 64;

/// The latest of those rows, each with its table's index and the number of changes that preceded it.
#[derive(Debug, Default)]
pub(crate) struct LockedImages(VecDeque<(usize, usize, Captured)>);

impl Branch {
    /// Keeps the image of a row that the transaction has just locked exclusively.
    pub fn keep_image(&mut self, table: usize, row: Captured) {
        let images = &mut self.locked_images.0;
        images.truncate(MAX_KEPT - 1);
        images.push_front((table, self.changes.len(), row));
    }

    /// Takes the image of the row with these key literals, unless the transaction may have changed it since.
    pub fn take_image(&mut self, table: usize, key: &[String]) -> Option<Captured> {
        let description = self.description(table).filter(|_| self.xa.is_none())?;
        let is_wanted =
            |(of, _, row): &(usize, usize, Captured)| *of == table && is_named_by(description, &row.row, key);
        let at = self.locked_images.0.iter().position(is_wanted)?;
        let (_, since, row) = self.locked_images.0.remove(at)?;
        let changes_it = |change: &Change| match change {
            Change::Updated(of, old) | Change::Deleted(of, old) | Change::Moved(of, old, _) => {
                old.key.bytes == row.key.bytes && self.tables[*of].name == self.tables[table].name
            }
            Change::Inserted(..) | Change::Resolved(..) | Change::Locked { .. } | Change::Left { .. } => {
                false
            }
        };
        (!self.changes.get(since..)?.iter().any(changes_it)).then_some(row)
    }
}
