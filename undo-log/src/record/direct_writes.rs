//! The undo of a row that someone has changed directly since, without the proxy.
//!
//! Such a *direct write* takes no global lock, so it may change a row whose branch is undecided. The row then differs from its
//! after image, which would block the undo. If the two changes do not conflict, the undo can keep the direct write and take back
//! only the branch's part.

use super::{UndoRecord, decimal::without_change};
use atone_sql::table::{Datum, Row};
use std::collections::BTreeSet;

/// The columns of one table that a direct write may have changed although the branch has changed them too. They are indexes into
/// the record's columns of that table.
#[derive(Debug, Clone, Default)]
pub struct SharedColumns {
    /// The server sets them in every update, so they keep their current values.
    pub automatic: BTreeSet<usize>,
    /// The undo subtracts what the branch has added to them.
    pub quantities: BTreeSet<usize>,
}

impl UndoRecord {
    /// Rewrites the images as if the direct writes had come before the branch, so that an ordinary undo keeps them. For example, the
    /// branch has changed `(n, price)` from `(50, 10)` to `(49, 10)`, and the row is now `(49, 11)`. Its before image becomes
    /// `(50, 11)`.
    ///
    /// That is done only for a row that the branch has updated in place, and only if each column that differs is one that the branch
    /// has left alone, or is `shared`. Any other row keeps its images, and so blocks the undo. `current` are the rows now, and `shared`
    /// has one element for each table.
    pub fn keep_direct_writes(&mut self, current: &[Option<Row>], shared: &[SharedColumns]) {
        // List the changes of each row, and the rows that a change of the key has left or arrived at.
        let mut changes_of = vec![Vec::new(); self.rows.len()];
        let mut moved = BTreeSet::new();
        for (at, change) in self.changes.iter().enumerate() {
            changes_of[change.row as usize].push(at);
            moved.extend(change.moved_to.iter().flat_map(|to| [change.row as usize, *to as usize]));
        }

        // Put the values to keep into each before image of the row, and make its current state the after image.
        for (row, (changes, now)) in changes_of.iter().zip(current).enumerate() {
            if moved.contains(&row) {
                continue;
            }
            let Some(now) = now else { continue };
            let Some(values) = self.values_to_keep(row, changes, now, shared) else { continue };
            for change in changes {
                let Some(before) = &mut self.changes[*change].before else { continue };
                for (column, value) in &values {
                    before.0[*column].clone_from(value);
                }
            }
            self.rows[row].after = Some(now.clone());
        }
    }

    /// The values that the undo should leave in the directly changed columns of a row, each with its column. `None` if there is
    /// no such column, or if one conflicts. `changes` are the indexes of the row's changes, and `now` is its current image.
    fn values_to_keep(
        &self,
        row: usize,
        changes: &[usize],
        now: &Row,
        shared: &[SharedColumns],
    ) -> Option<Vec<(usize, Option<Datum>)>> {
        let entry = &self.rows[row];

        // The row must differ from its after image and have a key, and the branch must have neither deleted nor inserted it.
        let after = entry.after.as_ref()?;
        if after == now || entry.key.is_empty() {
            return None;
        }
        let befores: Vec<&Row> =
            changes.iter().map(|change| self.changes[*change].before.as_ref()).collect::<Option<_>>()?;
        // A row that is as before the branch needs no undo.
        let first = *befores.first()?;
        if first == now {
            return None;
        }

        let shape = &self.tables[entry.table as usize];
        let shared = &shared[entry.table as usize];
        let mut values = Vec::new();
        for column in (0..now.0.len()).filter(|column| now.0[*column] != after.0[*column]) {
            let is_untouched = befores.iter().all(|before| before.0[column] == after.0[column]);
            let value = if is_untouched || shared.automatic.contains(&column) {
                now.0[column].clone()
            } else if shared.quantities.contains(&column) {
                // A quantity becomes `now - (new - old)`. A NULL in any of the three is a conflict.
                let old = first.0[column].as_deref()?;
                let new = after.0[column].as_deref()?;
                let now = now.0[column].as_deref()?;
                Some(Datum::from(without_change(&shape.columns[column].kind, [Some(now), Some(old)], new)?))
            } else {
                return None;
            };
            values.push((column, value));
        }
        Some(values)
    }
}
