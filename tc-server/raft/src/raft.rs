//! Raft: openraft on Atone's own segmented log, hidden behind [`Node`] and [`Proposer`].
//!
//! A batcher combines all waiting entries into one *command*, which is one entry of the Raft log. The leader flushes it to its
//! disk at the same time as its followers. The module `state` interprets the entries, and `leader` and `cluster` of the node's
//! crate act on them.

mod acknowledged;
mod batcher;
mod directory;
mod elections;
mod environment;
mod frame;
mod heartbeats;
mod identity;
mod inbound;
mod log_store;
mod machine;
mod members;
mod message;
mod network;
mod node;
mod peers;
mod rebuild;
mod recover;
mod replication;
mod segments;
mod snapshot;
mod snapshot_transfer;
mod startup;
#[cfg(test)]
mod storage_suite;
mod writer;

pub use acknowledged::Acknowledged;
pub use batcher::{ProposeError, Proposer};
pub use directory::{Directory, DirectoryError};
pub use environment::Environment;
pub use heartbeats::BUSY_LIMIT;
pub use identity::{ClusterId, Identity};
pub use members::{ChangeError, Member, Role};
pub use message::{
    ApiRequest, ApiResponse, AppendReply, AppendRequest, Description, PeerMessage, PeerReply, PeerRequest,
    decode, encode, is_heartbeat,
};
pub use node::{Node, NodeError, Options};
pub use peers::{MAX_PEER_MESSAGE, PeerError, Peers, Replies, Transport};
pub use rebuild::{Rebuild, predecessors};
#[doc(hidden)]
pub use recover::{LogError, Recovered};
#[doc(hidden)]
pub use segments::Segments;
#[doc(hidden)]
pub use snapshot::{Image, SnapshotError};
pub use startup::LoadedNode;
pub use writer::{Disk, Threads, Writer};

use crate::state::{Command, Effects, Reply};
use openraft::type_config::alias;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The reply and the effects of each entry of a command, in order. Empty for Raft's own entries.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Applied(pub Vec<(Reply, Effects)>);

openraft::declare_raft_types!(
    /// The openraft type configuration.
    pub TypeConfig:
        D = Command,
        R = Applied,
);

/// The term, leader and index of a log entry.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// A term, the node that was voted for, and whether that node has won.
pub type Vote = alias::VoteOf<TypeConfig>;
type LogEntry = alias::EntryOf<TypeConfig>;
type Membership = alias::StoredMembershipOf<TypeConfig>;
type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// A snapshot, with the bytes of its file.
type Snapshot = alias::SnapshotOf<TypeConfig, Vec<u8>>;
type Raft = openraft::Raft<TypeConfig, machine::Machine>;

/// The id of the entry that the node `leader` has written at `index` in `term`.
pub fn log_id(term: u64, leader: u64, index: u64) -> LogId {
    LogId::new(Vote::new(term, leader).leader_id, index)
}

/// For openraft's log messages, which must not show keys or payloads.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} entries", self.entries.len())
    }
}

/// One record of the log on disk. Votes and entries share the log, in the order they were written.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Record {
    /// The latest vote.
    Vote(Vote),
    /// An entry at the end of the log.
    Append(LogEntry),
    /// Removes the entries from this index on, which a new leader has overwritten.
    Truncate(u64),
    /// Entries up to this one are in the snapshot.
    Purged(LogId),
}
