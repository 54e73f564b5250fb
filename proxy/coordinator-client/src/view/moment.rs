//! The view's clock, by which a proxy tells which branches a read may have seen.
//!
//! The *view* is the proxy's copy of the global locks. It is *current* at a moment if it has every lock that has been granted by
//! then.

use atone_protocol::Xid;

/// A point in the order in which one proxy has learned of registrations and undos. It is a count, not a time. It stays valid when
/// the proxy opens a new stream to the coordinator. The default precedes everything, so it is safe for a statement whose start is
/// not known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(pub(crate) u64);

impl Moment {
    /// Later than all that has happened.
    pub const FUTURE: Self = Self(u64::MAX);

    /// Advances the clock, and returns the new moment.
    pub(super) fn tick(&mut self) -> Self {
        self.0 += 1;
        *self
    }
}

/// Two moments between which a read has taken its snapshot. The read can have seen a branch that was registered by `until`, and
/// was not undone by `since`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// A moment before the snapshot. The view need not have been current then.
    pub since: Moment,
    /// A moment after the snapshot, at which the view was current.
    pub until: Moment,
    /// The global transaction in which the snapshot was taken. After its commit, its branches still count as the reader's own.
    pub taken_in: Option<Xid>,
    /// Set if the snapshot is *kept* for further statements, as at REPEATABLE READ. Those may read any table, so it must have all
    /// of a transaction's branches, and not only those in the tables of one statement. The value is a moment like `until`.
    pub kept_until: Option<Moment>,
}

impl Window {
    /// The window of a snapshot that was taken after this moment, and at any time until now.
    pub fn since(since: Moment) -> Self {
        Self { since, until: Moment::FUTURE, taken_in: None, kept_until: None }
    }
}
