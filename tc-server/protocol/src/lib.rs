//! The protocol between Atone's proxy and coordinator: ids, lock keys, statuses, refusals, messages and the
//! client.
//!
//! Row images are deliberately absent: the coordinator never sees them. For operators, it forwards formatted
//! rows ([`Inspection`]) without storing them, and keeps statements without their literals ([`activity`]).

pub mod activity;
pub mod address;
pub mod client;
pub mod convert;
pub mod coverage;
pub mod dependencies;
pub mod enlistment;
pub mod failed_writes;
pub mod failpoint;
pub mod feed;
mod ids;
mod inspection;
mod lock_key;
pub mod log;
pub mod messages;
pub mod metrics;
pub mod open_branches;
pub mod owners;
pub mod planted;
pub mod primaries;
pub mod reservations;
pub mod socket;
mod status;
pub mod targets;
pub mod tls;
pub mod undecided;
pub mod view;
pub mod wall_clock;
mod when_woken;

pub use atone_dyn_future::dyn_future;
pub use client::{CallError, Client, ClientOptions, DeadlockRequests, Tasks};
pub use ids::{BranchId, Lineage, ParseIdError, UndoKey, Xid, XidPrefix};
pub use inspection::{InspectedColumn, InspectedRow, Inspection};
pub use lock_key::{EXISTENCE, FENCE, LockKey, is_fence};
pub use messages::{
    Bound, CancelledSession, Check, CheckRead, DeadlockRequest, Interrupt, Register, Resource, RowLockWait,
    Task, TaskId, TaskKind, TaskOutcome, UndoMark,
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
pub const VERSION: u32 = 15;

/// The first protocol version whose proxies are told which of them maintains a database.
pub const MAINTAINERS: u32 = 15;

/// The first version in which the events of the feed come packed.
pub const PACKED_EVENTS: u32 = 15;

/// The first protocol version whose proxies read undo record 10, and evaluate a table's expressions in the writer's time zone.
pub const UNDO_ENVIRONMENT: u32 = 15;

/// The first protocol version whose proxies read undo record 9, and compare the columns that triggers set after an undo.
pub const CHECKED_UNDO: u32 = 14;

/// The first protocol version whose proxies get the XA branches of their tenant in the [`feed`].
pub const FED_XA: u32 = 14;

/// The first protocol version whose proxies answer pings.
pub const PINGS: u32 = 14;

/// The first protocol version whose proxies subscribe to the [`feed`].
pub const FEED: u32 = 13;

/// The first protocol version whose proxies report failed writes, coverage, and the end of each local commit.
pub const WRITE_REPORTS: u32 = 12;

/// The first protocol version whose proxies report open branches and take verdicts on their servers.
pub const VERDICTS: u32 = 11;

/// The first protocol version whose proxies sign and verify undo records.
pub const SIGNED_UNDO: u32 = 10;

/// The first protocol version whose proxies answer requests for their sessions and messages.
pub const SESSION_REQUESTS: u32 = 10;

/// The oldest protocol version that coordinators accept. It covers the previous release, so that coordinators
/// can be upgraded before proxies.
pub const OLDEST: u32 = 8;

/// A coordinator's memory for older finished transactions, unless its configuration gives another.
pub const DEFAULT_RETENTION_MIB: u32 = 128;
