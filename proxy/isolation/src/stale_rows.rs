//! The rows for which a read has returned the before image, and so has *hidden* an undecided change. A later write of the same
//! client must not save those old values over that change.
//!
//! For example, a payment has set an order to `paid`, and is undecided. A second request loads the order as `open`, edits its note,
//! and saves all columns. If the payment has committed by then, that save would reopen the order. So it fails with a retryable error.
//!
//! A row is remembered for the connection that has read it, and for that read's global transaction on this proxy.
//!
//! `TableUses` has a statement's tables, each with its condition, its columns and a `Role`. A table has the role `Read` if the
//! statement reads it without a lock, and `Saved` if the statement may store values there that its client has read earlier. An
//! `Effect` is one row's before and after image, and a `Shape` is its table's definition in the undo record. `Constants` converts
//! the values in a statement's condition to the form that images have, so that the two can be compared.

use crate::{
    proof::{Condition, Match},
    restricted::Constants,
    table_uses::{Role, TableUses, UsedTable},
};
use atone_protocol::Xid;
use atone_undo_log::record::{Effect, Shape, UndoRecord};
use dashmap::DashMap;
use quick_cache::DefaultHashBuilder;
use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

/// How long a row is remembered.
const MEMORY: Duration = Duration::from_secs(60);
/// The most changes that are remembered for one connection or transaction.
const MAX_CHANGES: usize = 4_096;

/// Who reads or writes.
#[derive(Debug, Clone, Copy)]
pub struct Reader {
    /// The database's id of the connection.
    pub connection: u64,
    pub xid: Option<Xid>,
}

/// For whom a row is remembered.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Owner {
    Connection(u64),
    Transaction(Xid),
}

impl Reader {
    fn owners(self) -> impl Iterator<Item = Owner> {
        [Owner::Connection(self.connection)].into_iter().chain(self.xid.map(Owner::Transaction))
    }
}

/// A change that a read has not seen.
#[derive(Clone)]
pub(crate) struct StaleRow {
    writer: Xid,
    record: Arc<UndoRecord>,
    /// The index into the record's rows.
    index: usize,
    /// The index into the record's `changes` of the first change of that row, which has its before image. `None` if the row came
    /// into being by an UPDATE of another row's key.
    first_change: Option<usize>,
    read_at: Instant,
}

impl StaleRow {
    /// The change of the row with this `index` among the rows of the writer's undo record.
    pub(crate) fn new(writer: Xid, record: Arc<UndoRecord>, index: usize) -> Self {
        // `rows` has each key once, with its after image, and `changes` has the steps in order. After `UPDATE t SET id = 2 WHERE
        // id = 1`, the change belongs to row 1, and its `moved_to` is row 2. Row 2 did not exist before, so it has no before
        // image.
        let first_change = record
            .changes
            .iter()
            .position(|change| change.row as usize == index || change.moved_to == Some(index as u32));
        let first_change = first_change.filter(|at| record.changes[*at].row as usize == index);
        Self { writer, record, index, first_change, read_at: Instant::now() }
    }

    /// The row's table, and its images before and after the branch. Nothing in this file reads `is_counter_update`.
    fn change(&self) -> (&Shape, Effect<'_>) {
        let row = &self.record.rows[self.index];
        let before = self.first_change.and_then(|at| self.record.changes[at].before.as_ref());
        (&self.record.tables[row.table as usize], Effect { row, before, is_counter_update: false })
    }

    /// Whether this use of a table concerns the change. It must be the row's table, and it must read or save a changed column.
    /// Its condition must also possibly match the row, before or after the change.
    fn is_used_by(&self, used: &UsedTable, condition: &Condition<'_>) -> bool {
        let (shape, effect) = self.change();
        if !used.rows.entry.is(shape) || !effect.changes(shape, used.columns.as_deref()) {
            return false;
        }
        let mut images = effect.before.into_iter().chain(&effect.row.after);
        images.any(|image| condition.matches(shape, image) != Match::No)
    }

    /// Whether a read with these columns has seen all of the change. `None` stands for all columns.
    fn is_covered_by(&self, columns: Option<&[String]>) -> bool {
        let (shape, effect) = self.change();
        let names = shape.columns.iter().map(|column| &column.name);
        let unread =
            Vec::from_iter(names.filter(|name| columns.is_some_and(|read| !read.contains(name))).cloned());

        // Any read of the row shows an insert or a delete. An update is covered if it has changed no unread column.
        effect.before.is_none() || effect.row.after.is_none() || !effect.changes(shape, Some(&unread))
    }
}

/// The stale rows of one database's readers. Each statement looks here, so the hash function is a fast one.
#[derive(Default)]
pub struct StaleRows(DashMap<Owner, VecDeque<StaleRow>, DefaultHashBuilder>);

impl StaleRows {
    /// Adds the changes that a read has hidden. Beyond `MAX_CHANGES`, the oldest are dropped.
    pub(crate) fn remember(&self, reader: Reader, rows: Vec<StaleRow>) {
        if rows.is_empty() {
            return;
        }
        for owner in reader.owners() {
            let mut known = self.0.entry(owner).or_default();
            known.extend(rows.iter().cloned());
            let excess = known.len().saturating_sub(MAX_CHANGES);
            known.drain(..excess);
        }
    }

    /// Whether a write of this reader needs [`Self::overwritten_by`].
    pub fn has_any(&self, reader: Reader) -> bool {
        reader.owners().any(|owner| self.0.contains_key(&owner))
    }

    /// The transactions whose hidden changes a write may overwrite. Without its `uses`, it may save any row.
    pub fn overwritten_by(
        &self,
        reader: Reader,
        uses: Option<&TableUses>,
        constants: &dyn Constants,
    ) -> BTreeSet<Xid> {
        let saved = uses.map(|uses| conditions(uses, Role::Saved, constants));
        let may_save = |row: &&StaleRow| match &saved {
            Some(saved) => saved.iter().any(|(used, condition)| row.is_used_by(used, condition)),
            None => true,
        };
        let mut writers = BTreeSet::new();
        for owner in reader.owners() {
            if let Some(rows) = self.0.get(&owner) {
                writers.extend(rows.iter().filter(may_save).map(|row| row.writer));
            }
        }
        writers
    }

    /// Forgets the changes that a new read covers. That read has returned committed data, so its values replace those that
    /// earlier reads have given for the same rows.
    pub fn forget_read(&self, reader: Reader, uses: &TableUses, constants: &dyn Constants) {
        if self.has_any(reader) {
            let read = conditions(uses, Role::Read, constants);
            self.forget(reader, |row| {
                read.iter().any(|(used, condition)| {
                    row.is_used_by(used, condition) && row.is_covered_by(used.columns.as_deref())
                })
            });
        }
    }

    /// Forgets the changes of transactions that have rolled back, or that have already made a write fail once. A write fails only
    /// once for each, because the client may have taken the value of its next write from another source than the stale read.
    pub fn forget_writers(&self, reader: Reader, writers: &[Xid]) {
        self.forget(reader, |row| writers.contains(&row.writer));
    }

    fn forget(&self, reader: Reader, is_over: impl Fn(&StaleRow) -> bool) {
        for owner in reader.owners() {
            self.0.remove_if_mut(&owner, |_, rows| {
                rows.retain(|row| !is_over(row));
                rows.is_empty()
            });
        }
    }

    /// Forgets the rows that were read long ago.
    pub(crate) fn prune(&self) {
        self.0.retain(|_, rows| {
            rows.retain(|row| row.read_at.elapsed() < MEMORY);
            !rows.is_empty()
        });
    }
}

/// The statement's uses of tables in this role, each with its condition. The condition gets no list of columns (`None`), because
/// `is_used_by` compares the columns itself.
fn conditions<'u>(
    uses: &'u TableUses,
    role: Role,
    constants: &dyn Constants,
) -> Vec<(&'u UsedTable, Condition<'u>)> {
    uses.with_role(role).map(|used| (used, Condition::new(&used.rows, None, constants))).collect()
}
