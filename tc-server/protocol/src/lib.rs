//! The protocol between Atone's proxy and coordinator: ids, lock keys, statuses, refusals and messages.
//!
//! Row images are deliberately absent: the coordinator never sees them. For operators, it forwards formatted
//! rows ([`Inspection`]) without storing them, and keeps statements without their literals ([`activity`]).

pub mod activity;
pub mod address;
pub mod config_error;
pub mod convert;
pub mod coverage;
pub mod dependencies;
pub mod embedded;
pub mod enlistment;
pub mod failed_writes;
pub mod failpoint;
pub mod feed;
mod ids;
mod inspection;
mod lock_key;
pub mod log;
pub mod log_position;
pub mod messages;
pub mod metrics;
pub mod open_branches;
pub mod owners;
pub mod planted;
pub mod primaries;
pub mod reservations;
pub mod resolutions;
pub mod socket;
mod status;
pub mod targets;
pub mod tls;
pub mod undecided;
pub mod wall_clock;
mod when_woken;

pub use atone_dyn_future::dyn_future;
pub use ids::{BranchId, Lineage, ParseIdError, UndoKey, Xid, XidPrefix};
pub use inspection::{InspectedColumn, InspectedRow, Inspection};
pub use lock_key::{EXISTENCE, FENCE, LockKey, is_fence};
pub use messages::{
    Bound, CancelledSession, Check, CheckRead, DeadlockRequest, Interrupt, Register, Resource, RowLockWait,
    Task, TaskId, TaskKind, TaskOutcome,
};
pub use status::{Refusal, TxStatus};
pub use when_woken::WhenWoken;

/// The generated wire messages.
#[allow(missing_docs, clippy::all)]
pub mod wire {
    tonic::include_proto!("atone.v1");
}

/// The gRPC metadata key under which a follower returns the leader's address.
pub const LEADER: &str = "atone-leader";

/// The gRPC metadata key under which the leader returns its cluster id and log position when a stream opens.
pub const LOG: &str = "atone-log";

/// The gRPC metadata key under which the leader returns the number of the tenant's blocked rollbacks when a stream
/// opens.
pub const BLOCKED: &str = "atone-blocked";

/// The gRPC metadata key under which the leader returns the cluster's time when a stream opens.
pub const CLOCK: &str = "atone-clock";

/// The protocol version, which a proxy sends in its hello.
pub const VERSION: u32 = 16;

/// The oldest protocol version that coordinators accept. It covers the previous release, so that coordinators
/// can be upgraded before proxies.
pub const OLDEST: u32 = 15;

/// A coordinator's memory for older finished transactions, unless its configuration gives another.
pub const DEFAULT_RETENTION_MIB: u32 = 128;
