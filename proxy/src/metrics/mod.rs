//! Prometheus metrics of the proxy.

pub mod database;
pub mod sessions;
