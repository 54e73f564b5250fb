//! Client sessions in the MySQL protocol, for MySQL and MariaDB.
//!
//! Each client has its own connection to the server. Outside a global transaction, commands and replies are relayed as
//! bytes, and writes are checked for global locks. In one, every statement is a read, is protected, or is refused.
//!
//! # Floors
//!
//! A module imports only from the floors below its own.
//!
//! 1. `frontend`: accepts a client, and starts its session.
//! 2. `session`: the loop, which classifies a command, routes it and calls one stage.
//! 3. `write`, `handshake`: the path of a write in either scope; authentication.
//! 4. `global`, `local`: the stages in a global transaction, and outside one.
//! 5. `isolation`: what both need for locking reads, SKIP LOCKED and second runs.
//! 6. `reserve`, `capture`: the wait for a statement's keys; its run, and the rows that it has changed.
//! 7. `transaction`: what the open local transaction has written, read and reserved.
//! 8. `plan`: what a statement will write, by its text and the catalog.
//! 9. `statement`: classification and the route. It is pure.
//! 10. `link`: both sockets and the protocol state.
//! 11. `shared`, `error`: what the sessions of a database share; error codes.

mod capture;
mod error;
mod frontend;
mod global;
mod handshake;
mod isolation;
mod link;
mod local;
mod plan;
mod reserve;
mod session;
mod shared;
mod statement;
mod transaction;
mod write;

pub use frontend::refuse;
pub use shared::Frontend;
