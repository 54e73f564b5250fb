//! After the decision: delete undo records, or write the rows back. Any proxy that reaches the database can do it,
//! on its own connections, any number of times.

mod forget;
mod guard;
mod look;
mod restore;
mod rollback_signal;
mod runner;
mod steps;
mod sweep;
#[cfg(test)]
mod tests;
mod under_way;
mod upkeep;

pub use guard::{Probe, resolve};
pub use rollback_signal::{RollbackSignals, Subscription};
pub use runner::{Backends, Runner};

use crate::backend::Backend;
use std::time::Duration;

/// Whatever is asked of a database for longer is given up, and done again.
pub(crate) const LIMIT: Duration = Duration::from_secs(600);

/// None: meanwhile another server has taken the place of the one where it was begun, which may never answer.
async fn on_this_primary<T>(backend: &Backend, doing: impl Future<Output = T>) -> Option<T> {
    let begun_on = backend.sight().primary;
    let replaced = async {
        while backend.sight().primary == begun_on {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        done = doing => Some(done),
        () = replaced => None,
    }
}
