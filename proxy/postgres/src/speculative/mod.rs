//! Speculative reads on PostgreSQL. [`atone_proxy_txn::isolation::speculative`] explains the mechanism.
//!
//! `steps` has what the session does around each statement, and `guards` the waits of the statements that ask for protection.
//! Both examine statements through `reader`.

mod guards;
mod reader;
mod steps;

pub use guards::{advisory_locks, await_advisory_locks};
pub use steps::{before_commit, before_statement, logs_reads, needs_interception, report_reads};
