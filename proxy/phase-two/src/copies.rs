//! The rows of a table without a key, which are compared by counting equal ones.
//!
//! Such a row's *canonical key* is made from all its values, so equal rows (*copies*) have the same one. An undo cannot tell the
//! copies apart. It only needs their number to be right before and after its steps.

use atone_proxy_database::{BackendError, Entry, Tx};
use atone_sql::table::{Datum, Row};
use atone_undo_log::{record::UndoRecord, reverse::Step};
use std::collections::BTreeMap;

/// How many copies a table has of each row in a record, by canonical key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Copies(BTreeMap<Datum, i64>);

impl Copies {
    /// Locks and counts the record's rows of its table `at`. None if a value in the record is damaged.
    pub(crate) async fn count(
        tx: &mut Tx,
        record: &UndoRecord,
        (at, entry): (usize, &Entry),
    ) -> Result<Option<Self>, BackendError> {
        // A row that the branch has added has only an after image, and one that it has removed only a before image (`first`).
        let own = record.rows.iter().zip(record.first_images()).filter(|(row, _)| row.table as usize == at);
        let rows: BTreeMap<&Datum, &Row> =
            own.filter_map(|(row, first)| Some((&row.canonical, row.after.as_ref().or(first)?))).collect();
        let Some(found) = tx.copies(entry, &Vec::from_iter(rows.values().copied())).await? else {
            return Ok(None);
        };
        let mut counts: BTreeMap<Datum, i64> = rows.into_keys().map(|key| (key.clone(), 0)).collect();
        for row in found {
            counts.entry(row.key.bytes).and_modify(|count| *count += 1);
        }
        Ok(Some(Self(counts)))
    }

    /// Fills in `current`, the present state of each of the record's rows, for its table `at`. Each row that the branch has added
    /// counts as present and uses up one counted copy. Once those run out, the further ones count as missing. A row that the
    /// branch has removed is left as it is, since any equal row in the table counts as another copy.
    pub(crate) fn assign(mut self, record: &UndoRecord, at: usize, current: &mut [Option<Row>]) {
        for (row, current) in record.rows.iter().zip(current).filter(|(row, _)| row.table as usize == at) {
            if let (Some(after), Some(count @ 1..)) = (&row.after, self.0.get_mut(&row.canonical)) {
                *count -= 1;
                *current = Some(after.clone());
            }
        }
    }

    /// The counts that the table `at` must have after these steps of an undo. An insert adds a copy, and a delete removes one.
    pub(crate) fn after(mut self, record: &UndoRecord, at: usize, steps: &[Step<'_>]) -> Self {
        for step in steps {
            // Only a change of a key gives a step two rows, so here it has one.
            let row = &record.rows[step.rows[0]];
            if let Some(count) = self.0.get_mut(&row.canonical).filter(|_| row.table as usize == at) {
                *count += i64::from(step.to.is_some()) - i64::from(step.from.is_some());
            }
        }
        self
    }
}
