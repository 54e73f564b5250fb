//! The contract between proxy and coordinator: ids, lock keys, status, refusals, messages and the client.
//!
//! The proxy and the coordinator both speak these types; neither imports the other. Rows, images and SQL are
//! deliberately not here: the coordinator never sees them, but for the words a proxy tells a person who looks ([`Looked`]).

pub mod client;
pub mod convert;
pub mod failpoint;
mod ids;
mod lock_key;
pub mod log;
mod looked;

pub mod messages;
pub mod metrics;
pub mod planted;
pub mod socket;
mod status;
pub mod tls;

pub use client::{CallError, Client, ClientOptions, Errands, Tasks};
pub use ids::{BranchId, Lineage, ParseIdError, Xid};
pub use lock_key::{EXISTENCE, FENCE, LockKey, is_fence};
pub use looked::{Looked, LookedColumn, LookedRow};
pub use messages::{
    Bound, Check, CheckRead, Errand, Register, Resource, Stuck, Task, TaskId, TaskKind, TaskOutcome,
    UndoMark, Yield,
};
pub use status::{Refusal, TxStatus};

/// The generated wire messages.
#[allow(missing_docs, clippy::all)]
pub mod wire {
    tonic::include_proto!("atone.v1");
}

/// A coordinator that does not lead says under this name, beside its refusal, who does.
pub const LEADER: &str = "atone-leader";

/// The leader says under this name which cluster it is of and how much of its log it had applied when the stream began.
pub const LOG: &str = "atone-log";

/// The version of this contract, which a proxy names first.
pub const VERSION: u32 = 9;

/// The oldest version that coordinators still speak: that of the release before, so that they can be upgraded first, one by one, and
/// then the proxies. There was none before the first.
pub const OLDEST: u32 = 8;
