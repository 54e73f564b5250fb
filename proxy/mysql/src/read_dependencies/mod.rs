//! The dependencies of plain reads on MySQL and MariaDB. [`atone_proxy_txn::read_dependencies`] explains the mechanism.
//!
//! `steps` decides which of the shared steps each statement needs. They use the session through `reader`.

mod reader;
mod returned;
mod steps;

pub(crate) use steps::{
    after_statement, await_children, before_commit, before_parts, before_statement, before_write,
};
