//! Runs the statements that get no extra result columns.
//!
//! `unchanged` runs queries and has the row counters watch them. `command` runs those that change the state of the session or of its
//! transaction, and follows their effects. `stand_in` keeps tagged statements prepared.
//! The other modules make a simple Query behave as on a direct connection, although the
//! proxy runs its statements one by one in the extended protocol.

mod block;
mod command;
mod multi_statement;
mod rules;
mod session_objects;
pub mod stand_in;
mod syntax;
mod unchanged;

pub use command::run_command;
pub use multi_statement::{MultiStatement, Step, finish_prepare};
pub use rules::write_with_rules;
pub use syntax::check_syntax;
pub use unchanged::{refuse_statement, run_watched};
