//! Raft: openraft on Atone's own segmented log, hidden behind [`Node`] and [`Proposer`].
//!
//! openraft 0.9 needs one fsync per proposal, so a batcher combines all waiting entries into one command.
//! This module does not interpret entries (`state`) or act as the leader (`leader`, `cluster`).

mod acknowledged;
mod batcher;
mod directory;
mod elections;
mod environment;
mod frame;
mod heartbeats;
mod identity;
mod log_store;
mod machine;
mod members;
mod message;
mod node;
mod peers;
mod read_barrier;
mod rebuild;
mod recover;
mod segments;
mod snapshot;
mod startup;
mod writer;

pub use acknowledged::Acknowledged;
pub use batcher::{ProposeError, Proposer};
pub use directory::{Directory, DirectoryError};
pub use environment::Environment;
pub use heartbeats::BUSY_LIMIT;
pub use identity::{ClusterId, Identity};
pub use members::{ChangeError, Member, Role};
pub use message::{
    ApiRequest, ApiResponse, Description, PeerMessage, PeerReply, PeerRequest, decode, encode, is_heartbeat,
};
pub use node::{Node, NodeError, Options};
pub use peers::{MAX_PEER_MESSAGE, PeerError, Peers};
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
use serde::{Deserialize, Serialize};
use std::io::Cursor;

/// The replies to a command's entries, in order. Empty for Raft's own entries.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Applied(pub Vec<(Reply, Effects)>);

openraft::declare_raft_types!(
    /// The openraft type configuration.
    pub TypeConfig:
        D = Command,
        R = Applied,
);

/// One record of the log on disk. Votes and entries share the log, in the order they were written.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Record {
    /// The latest vote.
    Vote(openraft::Vote<u64>),
    /// An entry at the end of the log.
    Append(openraft::Entry<TypeConfig>),
    /// Removes the entries from this index on, which a new leader has overwritten.
    Truncate(u64),
    /// Entries up to this one are in the snapshot.
    Purged(openraft::LogId<u64>),
}
