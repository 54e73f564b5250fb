//! Atone's coordinator: global transactions, branches and global locks behind a durable Raft log.
//!
//! From the bottom up:
//!
//! * The crate `atone-tc-server-raft` has the replicated [`state`], and the [`raft`] log behind it.
//! * The crate `atone-tc-server-targets` calls the services and brokers of TCC branches, sagas and messages.
//! * `leader` is the leader's memory: the lock queue, deadlock detection and phase-two scheduling.
//! * `cluster` runs this node, and creates a leader whenever it is elected.
//! * `service` (gRPC, for proxies), `seata` (for Seata's clients) and `admin` (HTTP, for operators) handle requests.
//!
//! The coordinator never sees row images.

mod admin;
mod api;
mod audit;
pub mod cli;
mod cluster;
mod config;
pub mod doctor;
mod drain;
mod leader;
mod listener;
mod program;
mod seata;
mod security;
mod server;
mod service;
mod tokens;
mod traces;

/// Internals for the cluster simulation (`tests/simulation`) and the API tests. Not a stable API.
#[doc(hidden)]
pub mod parts {
    pub use crate::admin::openapi_document;
    pub use crate::cluster::{Addresses, Cluster};
    pub use crate::drain::{Drain, Spawner, drain};
    pub use crate::leader::{Delivery, LeaderRef, Saga, SessionId};
    pub use atone_tc_server_raft::clock::Clock;
    pub use atone_tc_server_raft::raft::Environment;
    pub use atone_tc_server_raft::raft::{Disk, Peers, Writer};
    pub use atone_tc_server_targets::{Call, Failure, Receipt, Target, Targets, Transport};
}

pub use atone_tc_server_raft::{raft, state};
pub use atone_tc_server_targets::TargetConfig;
pub use config::{Config, ConfigError, Otlp, SeataConfig};
pub use program::main;
pub use security::SecurityError;
pub use server::{Running, StartError, start};
pub use tokens::OperatorToken;
