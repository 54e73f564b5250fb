//! The dependencies of plain reads on PostgreSQL. [`atone_proxy_txn::read_dependencies`] explains the mechanism.
//!
//! `steps` has what the session does around each statement, and `guards` the waits of the statements that ask for protection.
//! The shared steps use the session through `reader`.

mod guards;
mod reader;
mod returned;
mod steps;

pub(crate) use guards::{advisory_locks, await_advisory_locks};
pub(crate) use steps::{
    before_commit, before_statement, logs_reads, needs_interception, reading, report_reads,
};
