//! Prometheus metrics of the proxy.

pub mod database;
pub mod gateway;
pub mod sessions;
