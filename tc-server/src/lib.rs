//! Atone's coordinator: global transactions, branches and global locks behind a durable Raft log.
//!
//! From the bottom up:
//!
//! * `state` is the replicated state, a pure function of the log.
//! * `raft` orders the log and makes it durable on all nodes.
//! * `leader` is the leader's memory: the lock queue, deadlock detection and phase-two scheduling.
//! * `targets` calls the services and brokers of TCC branches, sagas and messages for it.
//! * `cluster` runs this node, and creates a leader whenever it is elected.
//! * `service` (gRPC, for proxies), `seata` (for Seata's clients) and `admin` (HTTP, for operators) handle requests.
//!
//! The coordinator never sees row images.

mod admin;
mod api;
mod audit;
pub mod cli;
mod clock;
mod cluster;
mod config;
pub mod doctor;
mod drain;
mod leader;
mod listener;
mod metrics;
pub mod raft;
mod seata;
mod security;
mod server;
mod service;
pub mod state;
mod targets;
mod tokens;
mod traces;

/// Internals for the cluster simulation (`tests/simulation`) and the API tests. Not a stable API.
#[doc(hidden)]
pub mod parts {
    pub use crate::admin::openapi_document;
    pub use crate::clock::Clock;
    pub use crate::cluster::{Addresses, Cluster};
    pub use crate::drain::{Drain, Spawner, drain};
    pub use crate::leader::{Delivery, LeaderRef, Saga, SessionId};
    pub use crate::raft::Environment;
    pub use crate::raft::{Disk, Peers, Writer};
    pub use crate::targets::{Call, Failure, Receipt, Target, Targets, Transport};
}

pub use config::{Config, ConfigError, Otlp, SeataConfig, TargetConfig};
pub use security::SecurityError;
pub use server::{Running, StartError, start};
pub use tokens::OperatorToken;
