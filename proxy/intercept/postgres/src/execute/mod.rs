//! Runs the statements that get no extra result columns.
//!
//! `unchanged` runs queries and has the row counters watch them. `command` runs those that change the state of the session or of its
//! transaction, and follows their effects. The other modules make a simple Query behave as on a direct connection, although the
//! proxy runs its statements one by one in the extended protocol.

mod block;
mod command;
mod multi_statement;
mod rules;
mod session_objects;
mod syntax;
mod unchanged;

pub(crate) use command::run_command;
pub(crate) use multi_statement::{MultiStatement, Step, finish_prepare};
pub(crate) use rules::write_with_rules;
pub(crate) use syntax::check_syntax;
pub(crate) use unchanged::{refuse_statement, run_watched};
