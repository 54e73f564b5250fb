//! Atone's coordinator: global transactions, branches and global locks behind a durable Raft log.
//!
//! From the bottom up:
//!
//! * The crate `atone-tc-server-raft` has the replicated [`state`], and the [`raft`] log behind it.
//! * The crate `atone-tc-server-targets` calls the services and brokers of TCC branches, sagas and messages.
//! * The crate `atone-tc-server-brokers` has the brokers' clients.
//! * The crate `atone-tc-server-management` has the configuration, and the types of the HTTP API.
//! * The crate `atone-tc-server-node` has the leader, and serves proxies and Seata's clients.
//! * The crate `atone-tc-server-cli` is the `atone` command.
//! * This crate starts a node, and serves operators over HTTP.
//!
//! The coordinator never sees row images.

mod admin;
mod configured_targets;
pub mod doctor;
mod nacos;
mod program;
mod server;
mod traces;

/// Internals for the cluster simulation (`tests/simulation`) and the API tests. Not a stable API.
#[doc(hidden)]
pub mod parts {
    pub use crate::admin::openapi_document;
    pub use atone_tc_server_node::cluster::{Addresses, Cluster};
    pub use atone_tc_server_node::drain::{Drain, Spawner, drain};
    pub use atone_tc_server_node::leader::{Delivery, LeaderRef, Saga, SessionId, SharedEvent};
    pub use atone_tc_server_raft::clock::Clock;
    pub use atone_tc_server_raft::raft::Environment;
    pub use atone_tc_server_raft::raft::{Disk, Peers, Replies, Transport as PeerTransport, Writer};
    pub use atone_tc_server_targets::{Call, Failure, Receipt, Target, Targets, Transport};
}

pub use atone_tc_server_cli as cli;
pub use atone_tc_server_management::config::{Config, ConfigError, NacosConfig, Otlp, SeataConfig};
pub use atone_tc_server_management::security::SecurityError;
pub use atone_tc_server_management::tokens::OperatorToken;
pub use atone_tc_server_raft::{raft, state};
pub use atone_tc_server_targets::TargetConfig;
pub use program::main;
pub use server::{Running, StartError, start};
