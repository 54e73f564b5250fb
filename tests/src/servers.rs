//! Private servers for one test process: databases, coordinators and proxies.
//!
//! Each server listens on free loopback ports and keeps its files in a temporary directory. It is killed when its handle
//! is dropped or when this process exits. A leased database returns to the pool instead.

pub mod atone;
pub mod binaries;
pub mod certificates;
pub mod database;
pub mod forwarder;
mod logs;
mod mysql;
pub mod nacos;
pub mod network;
pub mod patroni;
pub mod pgbouncer;
mod pool;
pub mod ports;
pub mod postgres;
pub mod process;
mod reaper;
pub mod round_trips;
pub mod target;
pub mod temp_dir;

pub use atone::{Coordinator, Proxy};
pub use database::{Database, Durability, Kind, Release};
pub use forwarder::Forwarder;
pub use round_trips::RoundTripCounter;
