//! The calls for saga steps and TCC branches that keep failing.
//!
//! Such work has no undo record, and is done by HTTP services, the *targets*. A *saga* is a sequence of calls, each with another
//! that compensates it. In *TCC* (try, confirm, cancel), a service reserves something, and is told after the decision to confirm
//! or cancel that. The leader makes these calls, and repeats one that fails. This list lets the health pages show a target that
//! is down. A `Step` names one call of a transaction.

use atone_protocol::{Xid, targets::Failure};
use atone_tc_server_management::api::DeliveryProblem;
use atone_tc_server_raft::state::{State, Step};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::time::Instant;

/// A call keeps failing from this many failed attempts on.
const FAILING_ATTEMPTS: u32 = 5;

struct FailingCall {
    target: String,
    error: String,
    since: Instant,
}

/// The failing calls, for the health pages. Code that needs both this mutex and the replicated state locks the state first.
#[derive(Default)]
pub(super) struct FailingCalls(Mutex<BTreeMap<(Xid, Step), FailingCall>>);

/// Removes its call from the [`FailingCalls`] when it is dropped.
pub(super) struct TrackedCall<'a> {
    calls: &'a FailingCalls,
    key: (Xid, Step),
    since: Instant,
}

impl FailingCalls {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Xid, Step), FailingCall>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One problem for each target, with the number of its failing calls and the details of the oldest transaction. That one
    /// comes first, because xids sort by their begin time.
    pub(crate) fn by_target(&self, state: &State) -> Vec<DeliveryProblem> {
        let mut targets = BTreeMap::new();
        for ((xid, step), FailingCall { target, error, since }) in self.lock().iter() {
            // A call stays in the list during the pause between its attempts, even if it was resolved meanwhile. So only a call
            // that its transaction still needs counts.
            if state.transaction(*xid).is_some_and(|tx| tx.steps().contains(step)) {
                let first = || DeliveryProblem {
                    kind: "failing_calls".to_owned(),
                    target: target.clone(),
                    age_ms: since.elapsed().as_millis() as u64,
                    xid: Some(xid.to_string()),
                    error: Some(error.clone()),
                    ..DeliveryProblem::default()
                };
                targets.entry(target.clone()).or_insert_with(first).count += 1;
            }
        }
        targets.into_values().collect()
    }

    /// Begins to track a call, for as long as the result is kept.
    pub(crate) fn track(&self, key: (Xid, Step)) -> TrackedCall<'_> {
        TrackedCall { calls: self, key, since: Instant::now() }
    }
}

impl TrackedCall<'_> {
    /// Notes a failed attempt. The call is listed once it has failed often enough, but not while the failure only says "in
    /// progress" or "busy".
    pub(crate) fn record(&self, target: &str, failure: &Failure, attempts: u32) {
        if attempts >= FAILING_ATTEMPTS && failure.is_attempt() {
            self.calls.lock().insert(
                self.key,
                FailingCall { target: target.to_owned(), error: failure.why.clone(), since: self.since },
            );
        } else {
            self.calls.lock().remove(&self.key);
        }
    }
}

impl Drop for TrackedCall<'_> {
    fn drop(&mut self) {
        self.calls.lock().remove(&self.key);
    }
}
