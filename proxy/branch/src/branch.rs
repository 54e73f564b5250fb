//! The write set of a local transaction: its changes in order, and its savepoints.
//!
//! A session fills a `Branch` while its statements run. At the local commit, phase one derives the global locks (`crate::locks`)
//! and the undo record (`crate::undo_record`) from it.
//!
//! A row is identified by its table's index in `Branch::tables` and its *canonical key*. That is a form of the row key in which
//! values that the server treats as equal have the same bytes.
//!
//! A `Captured` is a row as it was read: its image, its canonical key, and its unique and foreign-key values. An `Entry` is the
//! catalog's description of a table. A *counter update* only adds to a declared counter column: see `crate::counter_updates`. An
//! *XA branch* has no undo record, because the database keeps it prepared until the decision. An *unlisted* write has changed
//! rows that are not among the branch's changes.

use atone_protocol::{BranchId, LockKey};
use atone_proxy_database::Entry;
use atone_proxy_io::memory::{Charge, Exhausted, for_images};
use atone_proxy_isolation::lock_check::LockRequest;
use atone_sql::table::{Canonical, Captured, Datum, Table};
use atone_undo_log::record::UndoRecord;
use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

/// A new branch has room for this many changes. They are large, so moving them to a longer list is costly.
const USUAL_CHANGES: usize = 16;

/// The size limit for a branch's before images, and separately for its after images.
pub const BRANCH_BYTES: usize = 256 << 20;

/// What only one dialect knows of a branch. Each protocol's crate defines its own.
pub trait DialectBranch: Default + Send + Sync {
    /// A statement is about to write or lock a table.
    fn table_used(&mut self) {}

    /// The latest changes have been rolled back. The server may have released table locks too.
    fn changes_dropped(&mut self);

    /// Moves what the undo needs into its record.
    fn complete_record(&mut self, record: &mut UndoRecord);

    /// Whether rows were written that are not among the branch's changes.
    fn has_unlisted_writes(&self) -> bool {
        false
    }

    /// Whether the commit has work to do even if no row was written.
    fn has_other_effects(&self) -> bool {
        false
    }

    /// The tables in which the branch's changes may not tell all that has happened to a row.
    fn uncertain_tables(&self) -> impl Iterator<Item = &String> {
        std::iter::empty()
    }

    /// The tables that the server has reported as written, even if they have no changes in the branch.
    fn written_tables(&self) -> impl Iterator<Item = &String> {
        std::iter::empty()
    }

    /// The tables that the rows of unlisted writes may reference.
    fn referred_tables(&self) -> impl Iterator<Item = &String> {
        std::iter::empty()
    }

    /// The shared global locks that belong to no row. On PostgreSQL they stand for advisory locks.
    fn shared_locks(&self) -> impl Iterator<Item = &LockKey> {
        std::iter::empty()
    }
}

/// The write set of an open local transaction.
#[derive(Debug)]
pub struct Branch<D> {
    /// Identifies this attempt. A retry gets a new id.
    pub id: BranchId,
    /// The tables written. A [`Change`] refers to its table by index.
    pub tables: Vec<Arc<Entry>>,
    /// Every change, in order.
    pub changes: Vec<Change>,
    /// The size of the captured rows.
    pub bytes: usize,
    /// Foreign-key or referenced columns may have been updated. Only the images show whether they changed.
    pub may_change_references: bool,
    /// The rows whose foreign keys were broken before the branch, so that the undo must not insist on them. Such a row referenced
    /// a missing parent, or is that parent, which the branch has added. They are listed by table index and canonical key.
    pub orphans: BTreeSet<(usize, Datum)>,
    /// Set once the branch has writes that are not captured. It cannot be undone then, and must be prepared as an XA branch. The
    /// value has the tables that those writes may have changed.
    pub xa: Option<LockRequest>,
    /// What an XA branch has written without capture.
    pub written_rows: crate::WrittenRows,
    /// What the undo needs of the session. The commit fills this in.
    pub environment: atone_undo_log::record::Environment,
    /// What only the session's dialect knows.
    pub specific: D,
    /// The indexes of the changes that counter updates made.
    pub(crate) counter_changes: BTreeSet<usize>,
    /// The rows that got only counter updates, by table index and canonical key.
    pub(crate) counter_rows: BTreeSet<(usize, Datum)>,
    /// MySQL: the UPDATEs and DELETEs whose rows were captured before they ran. The commit compares each with the server's count
    /// of changed rows, to prove that it has changed no others (`crate::changed_rows`).
    pub(crate) counted: Vec<CountedWrite>,
    /// The savepoints, oldest first.
    savepoints: Vec<Savepoint>,
    /// The share of the proxy's memory budget that the images occupy.
    memory: Charge,
}

/// A savepoint, with the size that the branch had when it was set.
#[derive(Debug)]
struct Savepoint {
    name: String,
    /// The number of changes before the savepoint.
    changes: usize,
    /// The `Branch::bytes` of those changes.
    bytes: usize,
}

/// An UPDATE or DELETE, with the number of rows that the server says it has changed.
#[derive(Debug)]
pub(crate) struct CountedWrite {
    /// The indexes of its changes.
    pub changes: std::ops::Range<usize>,
    pub changed_rows: u64,
}

/// One change of the branch. The `usize` of each variant is the index of its table in `Branch::tables`.
///
/// A table without a key has only `Deleted` and `Resolved`, for each copy that was removed or added.
#[derive(Debug, Clone)]
pub enum Change {
    /// An updated row, with its before image.
    Updated(usize, Captured),
    /// A deleted row, with its before image.
    Deleted(usize, Captured),
    /// A row whose key changed, with its images under the old and the new key.
    Moved(usize, Captured, Captured),
    /// Inserted rows that have not been read yet. Each is given by the SQL literals of its key.
    Inserted(usize, Vec<Vec<String>>),
    /// Inserted rows that have been read. `Branch::resolve` turns an `Inserted` change into this.
    Resolved(usize, Vec<Captured>),
    /// A row locked by a locking read.
    Locked {
        table: usize,
        key: Canonical,
        /// A shared lock (FOR SHARE).
        shared: bool,
    },
    /// PostgreSQL: a row as RETURNING gave it. Its before image is read at commit.
    Returned {
        table: usize,
        row: Captured,
        /// The row was deleted.
        gone: bool,
        /// The statement may have inserted the row.
        new: bool,
        /// The row before the statement. It is unknown for a deleted row, because `row` has its old values.
        old: Before<Captured>,
        /// The row's foreign-key or referenced values may have changed.
        linked: bool,
        /// Groups the rows of one statement.
        statement: usize,
    },
}

/// What is known of a row as it was before a statement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Before<R> {
    /// The server has not returned it. PostgreSQL does so only from release 18.
    #[default]
    Unknown,
    /// The statement has inserted the row.
    Absent,
    /// The row existed, with these values.
    Row(R),
}

impl<R> Before<R> {
    pub fn is_known(&self) -> bool {
        !matches!(self, Self::Unknown)
    }

    /// The old row, if it existed and is known.
    pub fn row(&self) -> Option<&R> {
        match self {
            Self::Row(row) => Some(row),
            Self::Unknown | Self::Absent => None,
        }
    }

    /// Like [`Self::row`], and leaves it unknown.
    pub fn take_row(&mut self) -> Option<R> {
        match std::mem::take(self) {
            Self::Row(row) => Some(row),
            Self::Unknown | Self::Absent => None,
        }
    }

    /// Converts the old row. `None` if there is one, and it cannot be converted.
    pub fn convert<T>(&self, convert: impl FnOnce(&R) -> Option<T>) -> Option<Before<T>> {
        match self {
            Self::Unknown => Some(Before::Unknown),
            Self::Absent => Some(Before::Absent),
            Self::Row(row) => convert(row).map(Before::Row),
        }
    }
}

impl Change {
    /// The row as it was before this change, if it existed and has been read.
    pub fn before_image(&self) -> Option<&Captured> {
        match self {
            Self::Updated(_, row) | Self::Deleted(_, row) | Self::Moved(_, row, _) => Some(row),
            Self::Inserted(..) | Self::Resolved(..) | Self::Locked { .. } | Self::Returned { .. } => None,
        }
    }

    /// The index of its table.
    pub fn table(&self) -> usize {
        let (Self::Updated(table, _)
        | Self::Deleted(table, _)
        | Self::Moved(table, ..)
        | Self::Inserted(table, _)
        | Self::Resolved(table, _)
        | Self::Locked { table, .. }
        | Self::Returned { table, .. }) = self;
        *table
    }
}

impl<D: DialectBranch> Branch<D> {
    pub fn new(id: BranchId) -> Self {
        Self {
            id,
            tables: Vec::new(),
            changes: Vec::with_capacity(USUAL_CHANGES),
            bytes: 0,
            may_change_references: false,
            orphans: BTreeSet::new(),
            xa: None,
            written_rows: Default::default(),
            environment: Default::default(),
            specific: D::default(),
            counter_changes: BTreeSet::new(),
            counter_rows: BTreeSet::new(),
            counted: Vec::new(),
            savepoints: Vec::new(),
            memory: Charge::default(),
        }
    }

    /// Takes the memory for this many further rows and bytes of images from the budget, until the branch ends.
    pub fn make_room(&mut self, rows: usize, bytes: usize) -> Result<(), Exhausted> {
        self.memory.raise_to(for_images(self.changes.len() + rows, self.bytes + bytes))
    }

    /// Whether no change is known.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
            && !self.specific.has_unlisted_writes()
            && !self.specific.has_other_effects()
            && self.xa.is_none()
    }

    /// A written table whose own expressions may give other results in another session.
    pub fn session_dependent_table(&self) -> Option<&Entry> {
        let is_written = |at| {
            self.changes.iter().any(|change| change.table() == at && !matches!(change, Change::Locked { .. }))
        };
        let mut tables = self.tables.iter().enumerate();
        tables.find(|(at, entry)| entry.depends_on_session() && is_written(*at)).map(|(_, entry)| &**entry)
    }

    /// Whether the branch has done more than lock rows.
    pub fn has_writes(&self) -> bool {
        self.changes.iter().any(|change| !matches!(change, Change::Locked { .. }))
            || self.specific.has_unlisted_writes()
            || self.xa.is_some()
    }

    /// The index of a table, which is added if it is new. A table whose definition has changed meanwhile gets a second index.
    pub fn table(&mut self, entry: &Arc<Entry>) -> usize {
        self.specific.table_used();
        let is_same = |other: &Arc<Entry>| {
            Arc::ptr_eq(other, entry) || (other.name == entry.name && other.table == entry.table)
        };
        if let Some(index) = self.tables.iter().position(is_same) {
            return index;
        }
        self.tables.push(entry.clone());
        self.tables.len() - 1
    }

    /// Gives the table at the index `old` its current definition. The caller has converted its images to that definition already.
    ///
    /// A later statement may have added the current definition under another index. The changes then move to that index, so that
    /// each row has only one identity.
    pub fn redefine(&mut self, old: usize, entry: Arc<Entry>) {
        let is_same = |other: &Arc<Entry>| other.name == entry.name && other.table == entry.table;
        let new = (0..self.tables.len()).find(|at| *at != old && is_same(&self.tables[*at])).unwrap_or(old);
        self.tables[old] = entry;
        let moved = |table: usize| if table == old { new } else { table };
        for change in &mut self.changes {
            let (Change::Updated(table, _)
            | Change::Deleted(table, _)
            | Change::Moved(table, ..)
            | Change::Inserted(table, _)
            | Change::Resolved(table, _)
            | Change::Locked { table, .. }
            | Change::Returned { table, .. }) = change;
            *table = moved(*table);
        }
        for rows in [&mut self.orphans, &mut self.counter_rows] {
            *rows = std::mem::take(rows).into_iter().map(|(table, key)| (moved(table), key)).collect();
        }
    }

    /// The columns and keys of the table at this index. `None` if its rows cannot be captured.
    pub fn description(&self, table: usize) -> Option<&Table> {
        self.tables.get(table)?.table.as_ref().ok()
    }

    /// Drops the changes to some tables, so that they are neither locked nor undone. The indexes of the other changes shift, so
    /// savepoints become invalid, and so does `counter_changes`. `find_counter_rows`, which reads that, must have run already.
    pub fn exclude(&mut self, excluded: impl Fn(&str) -> bool) {
        let stays = |change: &Change| !excluded(&self.tables[change.table()].name);
        let dropped = Vec::from_iter((0..self.changes.len()).filter(|at| !stays(&self.changes[*at])));
        if dropped.is_empty() {
            return;
        }

        // `counted` refers to changes by index. Drop the statements that lose their changes, and shift each of the others by the
        // number of dropped changes before it.
        self.counted.retain(|write| dropped.binary_search(&write.changes.start).is_err());
        for CountedWrite { changes, .. } in &mut self.counted {
            let earlier = dropped.partition_point(|at| *at < changes.start);
            *changes = changes.start - earlier..changes.end - earlier;
        }
        self.changes.retain(stays);
    }

    /// The number of row changes. A row counts each time it is changed or locked, and a moved row counts twice.
    pub fn rows(&self) -> usize {
        let count = |c: &Change| match c {
            Change::Updated(..) | Change::Deleted(..) | Change::Returned { .. } | Change::Locked { .. } => 1,
            Change::Moved(..) => 2,
            Change::Inserted(_, keys) => keys.len(),
            Change::Resolved(_, rows) => rows.len(),
        };
        self.changes.iter().map(count).sum()
    }

    /// The row that each change has produced, with one element for each element of `changes`. The element is `None` if no row has
    /// that key afterwards, and for a change that is not `Updated`, `Deleted` or `Moved`.
    ///
    /// For example, two updates take `n` from 1 to 2 to 3. The result of the first is the before image of the second (2). The
    /// result of the second is the after image (3).
    pub fn results_of_changes<'b>(&'b self, after: &'b AfterImages) -> Vec<Option<&'b Captured>> {
        // Walk back through the changes. The result of one is the next before image of its row, or else its after image. `later`
        // has that next before image for each row. It is `None` if the next change creates the row.
        let mut later = HashMap::<_, _, foldhash::fast::RandomState>::default();
        let mut results = vec![None; self.changes.len()];
        for (change, result) in self.changes.iter().zip(&mut results).rev() {
            let table = change.table();
            match change {
                Change::Updated(_, row) | Change::Deleted(_, row) => {
                    let next = later.insert((table, &row.key.bytes), Some(row));
                    *result = next.unwrap_or_else(|| after.get(&(table, row.key.bytes.clone())));
                }
                Change::Moved(_, from, to) => {
                    *result = Some(to);
                    later.insert((table, &to.key.bytes), None);
                    later.insert((table, &from.key.bytes), Some(from));
                }
                Change::Resolved(_, rows) => {
                    later.extend(rows.iter().map(|row| ((table, &row.key.bytes), None)))
                }
                Change::Inserted(..) | Change::Returned { .. } | Change::Locked { .. } => {}
            }
        }
        results
    }

    /// Adds the before images of updated or deleted rows.
    pub fn captured(&mut self, table: usize, rows: Vec<Captured>, deleted: bool) {
        self.bytes += rows.iter().map(|r| r.row.size()).sum::<usize>();
        let change = if deleted { Change::Deleted } else { Change::Updated };
        self.changes.extend(rows.into_iter().map(|row| change(table, row)));
    }

    /// The server has changed this many rows in the statement whose changes begin at the index `first`.
    pub fn note_changed_rows(&mut self, first: usize, changed_rows: u64) {
        if changed_rows > 0 {
            self.counted.push(CountedWrite { changes: first..self.changes.len(), changed_rows });
        }
    }

    /// Adds inserted rows by their key literals, with their images if these were read.
    pub fn inserted(&mut self, table: usize, keys: Vec<Vec<String>>, read: Option<Vec<Captured>>) {
        self.changes.push(Change::Inserted(table, keys));
        if let Some(rows) = read {
            self.resolve(self.changes.len() - 1, rows);
        }
    }

    /// Adds rows whose keys were updated, in an order in which each new key was free.
    pub fn moved(&mut self, table: usize, pairs: Vec<(Captured, Captured)>) {
        for (from, to) in pairs {
            self.bytes += from.row.size() + to.row.size();
            let keeps_key = from.key.bytes == to.key.bytes;
            self.changes.push(if keeps_key {
                Change::Updated(table, from)
            } else {
                Change::Moved(table, from, to)
            });
        }
    }

    /// For each row of this table that was written and read: its key, and whether it exists now.
    pub fn existence(&self, name: &str) -> HashMap<&[u8], bool> {
        let mut exists = HashMap::new();
        for change in self.changes.iter().filter(|change| self.tables[change.table()].name == name) {
            match change {
                Change::Updated(_, row) => exists.extend([(&*row.key.bytes, true)]),
                Change::Deleted(_, row) => exists.extend([(&*row.key.bytes, false)]),
                Change::Moved(_, from, to) => {
                    exists.extend([(&*from.key.bytes, false), (&*to.key.bytes, true)])
                }
                Change::Resolved(_, rows) => exists.extend(rows.iter().map(|row| (&*row.key.bytes, true))),
                Change::Inserted(..) | Change::Returned { .. } | Change::Locked { .. } => {}
            }
        }
        exists
    }

    /// The before images whose foreign keys the undo will write, each with its table index. Those are the rows that referenced a
    /// parent before the branch, and that it has deleted or given other parents.
    pub fn relinked_rows<'b>(&'b self, after: &AfterImages) -> Vec<(usize, &'b Captured)> {
        // Only the first image of a row counts. A row that the branch has inserted is marked as seen, because the undo deletes
        // it.
        let mut seen = BTreeSet::new();
        let mut rows = Vec::new();
        for change in &self.changes {
            match change {
                Change::Updated(table, row) | Change::Deleted(table, row) | Change::Moved(table, row, _) => {
                    let parents = &row.references.parents;
                    if parents.is_empty() || !seen.insert((*table, &row.key.bytes)) {
                        continue;
                    }
                    let now = after.get(&(*table, row.key.bytes.clone()));
                    if now.is_none_or(|now| now.references.parents != *parents) {
                        rows.push((*table, row));
                    }
                }
                Change::Resolved(table, new) if self.description(*table).is_some_and(|t| !t.is_keyless()) => {
                    seen.extend(new.iter().map(|row| (*table, &row.key.bytes)));
                }
                Change::Resolved(..)
                | Change::Inserted(..)
                | Change::Returned { .. }
                | Change::Locked { .. } => {}
            }
        }
        rows
    }

    /// The inserts that have not been read yet, in this table or else in all: change index, table index and key literals.
    pub fn unread(&self, table: Option<usize>) -> impl Iterator<Item = (usize, usize, &[Vec<String>])> {
        self.changes.iter().enumerate().filter_map(move |(at, change)| match change {
            Change::Inserted(t, keys) if table.is_none_or(|wanted| wanted == *t) => Some((at, *t, &keys[..])),
            Change::Inserted(..)
            | Change::Updated(..)
            | Change::Deleted(..)
            | Change::Moved(..)
            | Change::Returned { .. }
            | Change::Locked { .. }
            | Change::Resolved(..) => None,
        })
    }

    /// Stores the images of the rows that the `Inserted` change at the index `at` has inserted. They are sorted into the order of
    /// the statement's key literals, because the undo reverses the order of the changes. It then deletes a row before an earlier
    /// one that it may reference. A row whose key is not spelled like any literal goes last.
    pub fn resolve(&mut self, at: usize, mut rows: Vec<Captured>) {
        let Some(Change::Inserted(table, keys)) = self.changes.get(at) else { return };
        let table = *table;
        if rows.len() > 1
            && let Some(description) = self.description(table)
        {
            let given =
                keys.iter().map(|key| key.iter().map(|part| part.trim_matches('\'').into()).collect());
            let places: HashMap<Vec<Datum>, usize> = given.zip(0..).collect();
            rows.sort_by_cached_key(|row| {
                places.get(&description.key_of(&row.row)).copied().unwrap_or(usize::MAX)
            });
        }
        self.changes[at] = Change::Resolved(table, rows);
    }

    /// Keeps only the first changes. The server may have released table locks too.
    pub fn truncate(&mut self, changes: usize) {
        self.changes.truncate(changes);
        self.counter_changes.retain(|at| *at < changes);
        self.counted.retain(|write| write.changes.end <= changes);
        self.specific.changes_dropped();
    }

    /// PostgreSQL's SAVEPOINT: a later one with the same name hides this one until it is released.
    pub fn savepoint_nested(&mut self, name: String) {
        self.savepoints.push(Savepoint { name, changes: self.changes.len(), bytes: self.bytes });
    }

    /// ROLLBACK TO the latest savepoint with this name.
    pub fn rollback_to(&mut self, name: &str) {
        // The savepoint itself stays. An unknown one predates the first write, so everything is undone.
        let position = self.savepoints.iter().rposition(|savepoint| savepoint.name == name);
        self.savepoints.truncate(position.map_or(0, |at| at + 1));
        let (changes, bytes) = match self.savepoints.last() {
            Some(savepoint) => (savepoint.changes, savepoint.bytes),
            None => (0, 0),
        };
        self.truncate(changes);
        self.bytes = bytes;
        self.memory.lower_to(for_images(changes, bytes));
    }

    /// RELEASE of the latest savepoint with this name, and of all later ones.
    pub fn release_nested(&mut self, name: &str) {
        match self.savepoints.iter().rposition(|savepoint| savepoint.name == name) {
            Some(at) => self.savepoints.truncate(at),
            // The savepoint predates the first write, so all known ones are later.
            None => self.savepoints.clear(),
        }
    }

    /// MySQL's SAVEPOINT: it replaces an earlier one with the same name.
    pub fn savepoint(&mut self, name: String) {
        self.savepoints.retain(|savepoint| savepoint.name != name);
        self.savepoints.push(Savepoint { name, changes: self.changes.len(), bytes: self.bytes });
    }

    /// MySQL's RELEASE SAVEPOINT, which also releases all later savepoints. An unknown name predates the first write. The later
    /// savepoints then stay listed, which does no harm, because the server rejects a rollback to them.
    pub fn release(&mut self, name: &str) {
        if let Some(at) = self.savepoints.iter().position(|savepoint| savepoint.name == name) {
            self.savepoints.truncate(at);
        }
    }
}

/// After images by table index and canonical key. Deleted rows are absent.
pub type AfterImages = HashMap<(usize, Datum), Captured, foldhash::fast::RandomState>;
