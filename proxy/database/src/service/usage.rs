//! Whether global transactions use a database. Only then does its primary need a probe every second, which
//! costs a new connection each time.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

/// A database counts as used for this long. It covers the time from a session's check of the primary until that session has
/// joined its global transaction. It also spares steady traffic the probe that follows a pause.
const USED_FOR: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct Usage(Mutex<State>);

#[derive(Default)]
struct State {
    /// When the last use was noted.
    used: Option<Instant>,
    /// A probe was skipped, so the known primary may be out of date.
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
