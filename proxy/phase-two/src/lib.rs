//! Phase two: deletes undo records after a commit, or restores rows after a rollback. It is idempotent, and
//! any proxy that serves the database can run it on its service connections.
//!
//! Start at `runner`, which takes the coordinator's tasks. It calls `restore` for an undo, `forget` to delete undo records, and
//! `xa` for a prepared XA branch. `maintenance` has the background tasks.
//!
//! [`outbox`] delivers the messages that applications have published in the table `atone.outbox`, once their transactions have
//! committed.

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]
// The compiler follows nested futures to prove that they are `Send`.
#![recursion_limit = "256"]

mod batched;
mod copies;
mod environment;
mod forget;
mod guard;
mod in_flight;
mod inspect;
mod maintenance;
mod order;
pub mod orphans;
pub mod outbox;
mod remedy;
mod resolutions;
mod restore;
mod retry_reason;
mod rollback_signal;
mod rows;
mod runner;
#[cfg(test)]
#[path = "../../database/src/postgres/scratch.rs"]
mod scratch;
mod steps;
mod stepwise;
mod stop;
mod sweep;
#[cfg(test)]
mod tests;
mod triggers;
pub mod xa;

pub use forget::await_deletions;
pub use guard::{Probe, resolve};
pub use rollback_signal::{RollbackSignals, Subscription};
pub use runner::{Backends, Runner};

use std::time::Duration;

/// A database operation that takes longer is abandoned and retried.
pub(crate) const LIMIT: Duration = Duration::from_secs(600);
