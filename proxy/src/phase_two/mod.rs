//! Phase two: deletes undo records after a commit, or restores rows after a rollback. It is idempotent, and
//! any proxy that serves the database can run it on its service connections.

mod batched;
mod copies;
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
pub mod xa;

pub use forget::await_deletions;
pub use guard::{Probe, resolve};
pub use rollback_signal::{RollbackSignals, Subscription};
pub use runner::{Backends, Runner};
pub use signature::{Signer, SigningKey};

use crate::backend::Backend;
use std::time::Duration;

/// A database operation that takes longer is abandoned and retried.
pub(crate) const LIMIT: Duration = Duration::from_secs(600);

/// Runs `doing`, or returns None if the primary changes first. The old server may never reply.
async fn on_this_primary<T>(backend: &Backend, doing: impl Future<Output = T>) -> Option<T> {
    let begun_on = backend.primary_info().primary;
    let replaced = async {
        while backend.primary_info().primary == begun_on {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        done = doing => Some(done),
        () = replaced => None,
    }
}
