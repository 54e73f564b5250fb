//! [`Read`]: a logged read, with the window of its snapshot and its reply.

use super::reader::SnapshotRule;
use atone_protocol::{
    Xid,
    client::ReadEnd,
    dependencies::Strength,
    view::{Moment, Window},
};
use atone_proxy_io::net::Recorded;
use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicBool, Ordering},
};

/// What counts of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    /// Only the rows that it loads.
    Loads,
    /// Also its searches in the tables on whose columns it has a condition. A report over a whole table would otherwise depend on
    /// every transaction.
    RestrictedTables,
    /// All its searches, because the application has asked for protection.
    AllTables,
}

/// The snapshot of a transaction.
pub(super) struct Snapshot {
    /// A moment before the first statement that may have taken it.
    pub since: Moment,
    pub first_read_end: ReadEnd,
}

/// A copy of a reply, or of its start.
#[derive(Clone)]
pub(super) struct KeptReply {
    bytes: Arc<[u8]>,
    is_whole: bool,
}

impl KeptReply {
    pub(crate) fn of(reply: Recorded<'_>, limit: usize) -> Self {
        let bytes = reply.bytes();
        Self {
            bytes: bytes[..bytes.len().min(limit)].into(),
            is_whole: reply.is_whole() && bytes.len() <= limit,
        }
    }

    pub(crate) fn recorded(&self) -> Recorded<'_> {
        if self.is_whole { Recorded::Whole(&self.bytes) } else { Recorded::Start(&self.bytes) }
    }
}

/// A read that may have seen undecided rows.
pub(super) struct Read<S> {
    pub statement: S,
    /// The read's global transaction, whose own changes it may see.
    pub xid: Option<Xid>,
    pub since: Moment,
    pub end: ReadEnd,
    /// Set if it may have used its transaction's snapshot.
    pub snapshot: Option<Snapshot>,
    pub coverage: Coverage,
    /// The strength of the dependencies that its loads make.
    pub loads: Strength,
    /// `None` for the rows that a write reads.
    reply: Mutex<Option<KeptReply>>,
    is_settled: AtomicBool,
}

impl<S> Read<S> {
    /// A read of all its tables, without a snapshot of its transaction.
    pub(crate) fn new(
        statement: S,
        xid: Option<Xid>,
        since: Moment,
        end: ReadEnd,
        reply: Option<KeptReply>,
    ) -> Self {
        Self {
            statement,
            xid,
            since,
            end,
            snapshot: None,
            coverage: Coverage::AllTables,
            loads: Strength::Yielding,
            reply: Mutex::new(reply),
            is_settled: AtomicBool::new(false),
        }
    }

    /// When its snapshot was taken.
    pub(crate) fn window(&self, rule: SnapshotRule) -> Window {
        let until = self.end.moment();
        match (&self.snapshot, rule) {
            (None, _) | (_, SnapshotRule::PerStatement) => Window { since: self.since, until },
            (Some(snapshot), SnapshotRule::OfFirstRead) => {
                Window { since: snapshot.since, until: snapshot.first_read_end.moment().min(until) }
            }
            (Some(snapshot), SnapshotRule::Unknown) => Window { since: snapshot.since, until },
        }
    }

    pub(crate) fn reply(&self) -> Option<KeptReply> {
        self.reply.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Keeps only the start of the reply. Every row that meets the read's condition then counts as returned.
    pub(crate) fn cut_reply(&self, limit: usize) {
        if let Some(reply) = &mut *self.reply.lock().unwrap_or_else(PoisonError::into_inner) {
            *reply = KeptReply::of(reply.recorded(), limit);
        }
    }

    /// No later transaction depends on this read: it has met no undecided row, or the client has had its error.
    pub(crate) fn settle(&self) {
        self.is_settled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.is_settled.load(Ordering::Relaxed)
    }
}
