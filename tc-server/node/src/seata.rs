//! Serves Seata's Java clients.
//!
//! Seata's protocol has no redirect. So every node accepts clients and relays their requests to the leader, and the leader
//! relays phase two to a node that has a suitable client.

mod clients;
mod codec;
mod connection;
#[cfg(test)]
mod fuzz;
mod listener;
mod names;
mod relay;
mod requests;

pub use listener::accept;
pub use relay::Seata;
