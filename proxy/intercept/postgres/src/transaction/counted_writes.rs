//! What is known of a PostgreSQL transaction's writes only by their number.
//!
//! The server's row counters say how many rows of a table have changed, but not which.

use std::collections::BTreeSet;

/// A number of row versions in one table. An INSERT creates one, a DELETE removes one, and an UPDATE does both.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RowVersions {
    pub created: u64,
    pub removed: u64,
}

impl RowVersions {
    /// Stands for an unknown number. It is more than any search for the changed rows can find.
    pub(crate) const UNKNOWN: Self = Self { created: u64::MAX, removed: u64::MAX };
}

impl std::ops::AddAssign for RowVersions {
    fn add_assign(&mut self, more: Self) {
        self.created = self.created.saturating_add(more.created);
        self.removed = self.removed.saturating_add(more.removed);
    }
}

/// What a local transaction has done to large objects. An undo can only delete the objects that it has created, so any other
/// change is refused (`super::large_objects`). A *page* is one row of `pg_largeobject`, which holds a piece of an object.
#[derive(Debug, Default)]
pub(crate) struct LargeObjectWrites {
    /// How many it has created at most.
    pub created: u64,
    /// How many pages its SQL statements have added.
    pub counted_pages: u64,
    /// The objects that FunctionCall messages have opened for writing.
    pub opened_for_writing: BTreeSet<u32>,
    /// A FunctionCall message has written an open object.
    pub has_written_open_object: bool,
    /// SQL has overwritten a page, which may belong to a new object.
    pub has_overwritten_page: bool,
    /// The transaction has deleted an object or a page, or has overwritten a page before it created any object.
    pub has_other_change: bool,
}

impl LargeObjectWrites {
    /// Whether the transaction has changed any large object. Opening one for writing is no change. `has_overwritten_page` needs
    /// no test, because it is set only together with a new object or with `has_other_change`.
    pub(crate) fn any(&self) -> bool {
        self.created > 0 || self.counted_pages > 0 || self.has_written_open_object || self.has_other_change
    }
}
