//! Client sessions in the MySQL protocol, for MySQL and MariaDB.
//!
//! Each client has its own connection to the server. Outside a global transaction, commands and replies are relayed as bytes, and
//! writes are checked for global locks. In a global transaction, every statement is a read, is refused, or is *protected*: a
//! global rollback takes its changes back.
//!
//! # Floors
//!
//! The modules are layered in *floors*, listed here from the top. A module imports only from the floors below its own.
//!
//! 1. `frontend`: accepts a client, and starts its session.
//! 2. `session`: the loop, which finds a command's plan and route, and the driver, which runs it as often as necessary.
//! 3. `write`, `handshake`: one run of a write in either scope; authentication.
//! 4. `global`, `local`: the stages in a global transaction, and outside one.
//! 5. `isolation`: what both need for locking reads, SKIP LOCKED and further runs.
//! 6. `reserve`, `capture`: the wait for a statement's keys; its run, and the rows that it has changed.
//! 7. `transaction`: what the open local transaction has written, read and reserved.
//! 8. `reach`, `replica`, `service_reads`: what a statement may touch through views and routines; the calls that a replica serves; reads with a client's condition.
//! 9. `sql_prepare`: the statements that the SQL command PREPARE has defined.
//! 10. `statement`: a command with its plan and values, and its route.
//! 11. `link`: both sockets and the protocol state.
//! 12. `shared`: what the sessions of a database share.
//! 13. `plan`: all that follows from a statement's template, the session's settings and the catalog.
//! 14. `settings`, `error`: the session variables that change what a statement means; error codes.

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod capture;
mod error;
mod frontend;
mod global;
mod handshake;
mod isolation;
mod link;
mod local;
mod plan;
mod reach;
mod replica;
mod reserve;
mod service_reads;
mod session;
mod settings;
mod shared;
mod sql_prepare;
mod statement;
mod transaction;
mod write;

pub use frontend::refuse;
pub use shared::Frontend;
