//! The MySQL and MariaDB part of a `Branch`, which the other files reach as `branch.specific`.
//!
//! Most of it is what the capture of a write has assumed, and what the commit must therefore confirm. The commit also checks that
//! no DDL has changed the branch's tables since their definitions were read.

use atone_proxy_branch::{AfterImages, DialectBranch};
use atone_sql::table::Captured;
use atone_undo_log::record::UndoRecord;
use std::{
    collections::{BTreeSet, VecDeque},
    num::NonZeroU64,
    sync::Arc,
    time::Instant,
};

/// The write set of an open local transaction in a global one.
pub(crate) type Branch = atone_proxy_branch::Branch<MySqlBranch>;

#[derive(Debug, Default)]
pub(crate) struct MySqlBranch {
    /// The tables, as indexes into `Branch::tables`, with a write whose capture has relied on the cached list of columns. An
    /// example is an INSERT that names no columns. The commit must fail if that list was outdated.
    pub assumed_columns: BTreeSet<usize>,
    /// The time zone for the undo record. The commit fills this in.
    pub time_zone: Option<String>,
    /// The session's time zones at its writes. The commit needs them if a table has an expression that depends on the time zone.
    pub write_zones: Vec<Arc<str>>,
    /// The values of `auto_increment_increment` from which the generated keys of the branch's INSERTs were computed. If the
    /// server has another value when the rows are read, `has_unproven_keys` is set.
    pub steps: BTreeSet<u64>,
    /// The keys by which an INSERT's rows are read may be those of other rows, so the commit must confirm that the rows are new.
    pub has_unproven_keys: bool,
    pub last_statement: LastStatement,
    /// The latest rows that locking reads have read whole. Each has its table's index in the branch, the number of the branch's
    /// changes at the time of the read, and its image.
    pub(super) locked_images: VecDeque<(usize, usize, Captured)>,
}

/// What the last statement has left, which can save the commit its queries. A further write drops it.
#[derive(Debug, Default)]
pub(crate) struct LastStatement {
    /// Since when the transaction has held the metadata locks of all its tables, if that is known.
    pub locked: Option<Instant>,
    /// The server's count of opened tables at that time, if it is known. It is the cheapest test that no DDL has run.
    pub opened: Option<NonZeroU64>,
    /// All after images, if they were read with that statement.
    pub after: Option<AfterImages>,
}

impl DialectBranch for MySqlBranch {
    /// A further statement is about to write or lock a table, so what the last one has left is outdated.
    fn table_used(&mut self) {
        self.last_statement = LastStatement::default();
    }

    /// The latest changes have been rolled back, so the images that were read meanwhile may be outdated.
    fn changes_dropped(&mut self) {
        self.locked_images.clear();
    }

    fn complete_record(&mut self, record: &mut UndoRecord) {
        record.time_zone = self.time_zone.take();
    }
}
