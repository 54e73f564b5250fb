//! Whether global transactions have used a database lately.
//!
//! A *probe* finds out which server is the database's primary, and costs a new connection each time. Only a database in use needs
//! one every second (`super::upkeep`).

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// A database counts as used for this long after `note_use`. That covers the time from a session's check of the primary until
/// that session has joined its global transaction. It also bridges short gaps in the traffic. After a longer gap, probes have
/// been skipped, and the next session must wait for one.
const USED_FOR: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct Usage(Mutex<State>);

#[derive(Default)]
struct State {
    /// When the last use was noted.
    used: Option<Instant>,
    /// A probe was skipped, so the known primary may be out of date. It must be probed again before a session relies on it.
    stale: bool,
}

impl Usage {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note_use(&self) {
        self.state().used = Some(Instant::now());
    }

    pub(crate) fn is_used(&self) -> bool {
        self.state().used.is_some_and(|at| at.elapsed() < USED_FOR)
    }

    pub(crate) fn set_stale(&self, stale: bool) {
        self.state().stale = stale;
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.state().stale
    }
}
