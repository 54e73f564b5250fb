//! Atone's coordinator: global transactions, branches and global locks behind a durable Raft log.
//!
//! `state` is the truth and is pure; `raft` makes its entries durable and ordered on all nodes; `dispatch` is the leader's memory,
//! which drives decided branches to their end; `cluster` says which node this is and whether it leads; `service` (gRPC) and `admin` (HTTP) let proxies and people ask. SQL and
//! row images are deliberately unknown here.

mod admin;
mod audit;
pub mod cli;
mod clock;
mod cluster;
mod config;
mod dispatch;
pub mod doctor;
mod door;
mod drain;
mod metrics;
mod outside;
pub mod raft;
mod security;
mod server;
mod service;
pub mod state;
mod tokens;

/// What a simulation of a whole cluster is made of (`tests/simulation`). It may change with any release.
#[doc(hidden)]
pub mod parts {
    pub use crate::clock::Clock;
    pub use crate::cluster::{Cluster, Place};
    pub use crate::dispatch::{Caller, SessionId};
    pub use crate::drain::{Drain, Spawner, drain};
    pub use crate::outside::Outside;
    pub use crate::raft::{Disk, Peers, Writer};
}

pub use config::{Config, ConfigError};
pub use security::Unguarded;
pub use server::{Running, StartError, start};
