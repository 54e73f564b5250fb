//! Phase two: deletes undo records after a commit, or restores rows after a rollback. It is idempotent, and
//! any proxy that serves the database can run it on its service connections.

mod batched;
mod copies;
mod environment;
mod forget;
mod guard;
mod in_flight;
mod inspect;
mod maintenance;
pub mod orphans;
mod restore;
mod rollback_signal;
mod rows;
mod runner;
mod signature;
mod steps;
mod sweep;
#[cfg(test)]
mod tests;
mod triggers;
pub mod xa;

pub use forget::await_deletions;
pub use guard::{Probe, resolve};
pub use rollback_signal::{RollbackSignals, Subscription};
pub use runner::{Backends, Runner};
pub use signature::{Signer, SigningKey};

use std::time::Duration;

/// A database operation that takes longer is abandoned and retried.
pub(crate) const LIMIT: Duration = Duration::from_secs(600);
