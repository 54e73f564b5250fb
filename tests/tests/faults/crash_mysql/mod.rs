//! kill -9 of the proxy and the coordinator at each step of a global transaction, and of the databases at any time.
//!
//! Afterwards each transaction is in both databases or in neither, as the coordinator decided. Every reply to a client
//! is still true, no lock or undo row remains, and the money is conserved.

mod bank;
mod blocked_rollbacks;
mod databases;
mod failpoints;
mod random;
