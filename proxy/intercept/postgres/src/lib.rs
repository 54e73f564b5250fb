//! Client sessions in the PostgreSQL protocol.
//!
//! Messages are relayed as bytes in both directions until one needs the proxy: a control statement, a write, or anything in a
//! global transaction. Those are intercepted and handled one by one. In a global transaction, a statement either only reads, or
//! runs so that its writes can be rolled back, or is refused. The server's row counters prove that a read has not written.
//!
//! A *stage* is a function that does one step of a statement. It borrows the session's `Link` and `Transaction`, queues messages
//! on the link, and returns what later stages need. The queue runs in one round trip when the client waits for replies, or
//! earlier if a stage needs a result.
//!
//! # Floors
//!
//! A module imports only from the floors below its own.
//!
//! 1. `frontend`: accepts clients, and holds what their sessions share.
//! 2. `session`: the loop. It routes each statement and calls the stages in order.
//! 3. `handshake`, `binding`, `capture`, `execute`, `isolation`, `ddl`: the stages that start a session, or admit and queue a statement.
//! 4. `reserve`, `commit`, `stand_in`: the waits for global locks before a statement; the commit after the last one; tagged statements that stay prepared.
//! 5. `round_trip`: sends the queue, and runs the proxy's own queries in the client's transaction.
//! 6. `results`, `planted`: adds what a round trip has returned to the write set; the bug that the tests plant.
//! 7. `transaction`: what the local transaction has written, reserved and resolved.
//! 8. `link`: both sockets and the protocol state, which includes the prepared statements and portals.
//! 9. `statement`, `catalog`, `error`: plans and routing, which are pure; the service account's catalog; SQLSTATEs.

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod binding;
mod capture;
mod catalog;
mod commit;
mod ddl;
mod error;
mod execute;
mod frontend;
mod handshake;
mod isolation;
mod link;
mod planted;
mod reserve;
mod results;
mod round_trip;
mod session;
mod stand_in;
mod statement;
mod transaction;

pub use frontend::Frontend;
pub use handshake::{Request, refuse_unserved as refuse};
