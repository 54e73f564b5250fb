//! Speculative reads on MySQL and MariaDB. [`atone_proxy_txn::isolation::speculative`] explains the mechanism.
//!
//! `steps` has what the session does around each statement, and `guards` the waits of the statements that ask for protection.
//! Both examine statements through `reader`.

mod guards;
mod reader;
mod steps;

pub use guards::await_children;
pub use steps::{after_statement, before_commit, before_statement, before_write};
