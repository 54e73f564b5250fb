//! The feed: the leader tells each proxy of every change to the global locks of its databases. The events travel on the proxy's
//! *stream*, its one connection to the leader.
//!
//! A proxy applies the events to its *lock view*, its copy of those locks, and answers lock checks from memory. That is safe only
//! while the view is *current*: it has every branch whose *Register*, the request for its global locks, has been answered. A
//! proxy knows that in one of two ways.
//!
//! * **It asks.** The leader confirms its leadership, and answers with the number of the stream's newest event.
//! * **It holds a lease.** The leader then answers another proxy's Register only after this proxy has acknowledged the event,
//!   or after the lease has run out. This is the cache protocol of Chubby.
//!
//! Events describe only applied log entries. On each stream they precede the answers that the leader gives later. So a proxy has
//! its own branch in its view when its Register returns, and has seen a lock's release when its wait for that lock ends.

use crate::undecided::{TableColumns, UndecidedBranch};
use crate::{BranchId, LockKey, TxStatus, Xid};
use std::sync::Arc;
use std::time::Duration;

/// How long a lease lasts after its request was sent. The death of its holder pauses the other proxies' commits for this long.
pub const LEASE: Duration = Duration::from_millis(1_500);

/// Takes the events of one stream, in order. It must not block, or call the leader. It returns false if the stream has ended.
pub type Sink = Box<dyn FnMut(Event) -> bool + Send>;

/// Names one stream of one proxy process. A lease belongs to a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct Subscription {
    /// A random id of the process.
    pub proxy: u64,
    /// Counts the process's streams. A proxy opens a stream only after it has given up the leases of its earlier ones.
    pub stream: u64,
}

/// A place in one stream's feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The id that the leader has given to the stream's feed.
    pub feed: u64,
    /// The number of an event.
    pub number: u64,
}

/// One message of the feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// It counts from 1 on each stream.
    pub number: u64,
    /// What has happened.
    pub kind: EventKind,
}

/// What an [`Event`] says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventKind {
    /// The feed with this id begins. A snapshot follows, with the present locks and *reservations*, which are statements' places
    /// in the queues for them.
    Started(u64),
    /// The snapshot is complete.
    Synced,
    /// Whether another proxy serves one of this proxy's databases. If so, this proxy must send the leader the reservations that
    /// it has granted by itself.
    Peers(bool),
    /// A Register waits until this proxy acknowledges this event.
    AckRequest,
    /// Something has changed in the database with this resource name.
    Changed(Arc<str>, Change),
}

/// A change in one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A branch has got its locks. Until it is [`Self::Reported`], it counts as having changed all columns.
    Registered(UndecidedBranch),
    /// A branch has said which columns it has changed.
    Reported((Xid, BranchId), Vec<TableColumns>),
    /// The transaction of a branch is rolling back, or its rollback is blocked.
    Status((Xid, BranchId), TxStatus),
    /// A branch holds no locks any more.
    Released((Xid, BranchId), Outcome),
    /// A session of another proxy has reserved keys, or waits for them.
    Reserved(Reservation),
    /// The reservation with this id has ended.
    Unreserved(u64),
    /// Part of the snapshot: how many branches had released their locks by then.
    Counted(Releases),
    /// An XA branch is about to be prepared. The bytes describe its writes, and are empty if those are not known. The database
    /// hides those writes until the decision, so a proxy fails a statement of the same global transaction that may miss them.
    XaRegistered((Xid, BranchId), Vec<u8>),
    /// A transaction with XA branches is decided, so the proxies drop the descriptions of its writes.
    XaDecided(Xid),
}

/// Counts the branches of one database that have released their locks. The counts are replicated, so those of different leaders can
/// be compared. They show a proxy whether anything has happened between the end of one stream and the snapshot of the next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Releases {
    /// The branches that have released their locks for any reason.
    pub all: u64,
    /// The branches among them that were undone.
    pub undone: u64,
}

impl Releases {
    /// Counts one more.
    pub fn count(&mut self, outcome: Outcome) {
        self.all += 1;
        self.undone += u64::from(outcome == Outcome::Undone);
    }
}

/// Why a branch has released its locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Its changes stay.
    Committed,
    /// Its changes were taken back.
    Undone,
    /// It never committed locally, so nobody has seen its changes.
    Failed,
}

/// The keys that a session of another proxy wants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    /// The leader's id for it.
    pub id: u64,
    /// The session's global transaction, if any.
    pub xid: Option<Xid>,
    /// The keys to write.
    pub keys: Vec<LockKey>,
    /// The keys to share.
    pub shared: Vec<LockKey>,
}

/// A request about the stream's feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FeedRequest {
    /// Asks for the position of the newest event. Once a view has that event, it is current for the resource with this name.
    Position(String),
    /// Takes or renews the stream's lease. The answer is like that to [`Self::Position`], or a refusal.
    Lease,
    /// Ends the stream's lease for good, because the proxy is about to stop.
    ReturnLease,
}
