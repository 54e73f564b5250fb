//! What enters and leaves the proxy: its sockets, protocol codecs and metrics. Nothing here knows a transaction's rules.

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]

pub mod activity;
pub mod boxed;
pub mod ids;
pub mod memory;
pub mod metrics;
pub mod net;
pub mod plan_cache;
pub mod tasks;
pub mod wire;
pub mod write_counts;
