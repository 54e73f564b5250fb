//! What operators must know about delivery: calls that keep failing, backlogs, and messages that were given up.

use super::Leader;
use crate::api::DeliveryProblem;
use crate::state::Step;
use atone_protocol::Xid;
use atone_protocol::targets::{Backlog, Failure};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::time::Instant;

/// A call keeps failing from this many failed attempts on.
const FAILING_ATTEMPTS: u32 = 5;
/// A target has a backlog once a message has been ready for this long.
const BACKLOG_AGE_MS: u64 = 30_000;
/// The most problems of outboxes that are listed.
const MAX_LISTED: usize = 50;

struct FailingCall {
    target: String,
    error: String,
    since: Instant,
}

/// The calls for saga steps and TCC branches that keep failing.
#[derive(Default)]
pub(super) struct FailingCalls(Mutex<BTreeMap<(Xid, Step), FailingCall>>);

/// Removes its call from the [`FailingCalls`] when it is dropped.
pub(super) struct TrackedCall<'a> {
    calls: &'a FailingCalls,
    key: (Xid, Step),
    since: Instant,
}

/// The kind, target and database of each problem that is in the log.
pub(super) type Logged = BTreeSet<(String, String, Option<String>)>;

impl FailingCalls {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Xid, Step), FailingCall>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn track(&self, key: (Xid, Step)) -> TrackedCall<'_> {
        TrackedCall { calls: self, key, since: Instant::now() }
    }
}

impl TrackedCall<'_> {
    pub fn record(&self, target: &str, failure: &Failure, attempts: u32) {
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

impl Leader {
    /// All current problems.
    pub fn delivery_problems(&self) -> Vec<DeliveryProblem> {
        let mut problems = self.failing_targets();
        let memory = self.memory();
        let served = memory.proxies.sessions.values().flat_map(|session| &session.resources);
        let mut measured: Vec<_> =
            served.filter_map(|(name, served)| Some((name, served.outbox.as_ref()?))).collect();
        // Several proxies may serve one database. The latest measurement counts.
        measured.sort_by_key(|(_, (at, _))| *at);
        let latest = BTreeMap::from_iter(measured).into_iter();
        problems.extend(
            latest
                .flat_map(|(name, (_, backlogs))| {
                    backlogs.iter().filter_map(|backlog| outbox_problem(name, backlog))
                })
                .take(MAX_LISTED),
        );
        problems
    }

    /// One problem for each target with calls that keep failing. It describes the oldest transaction.
    pub fn failing_targets(&self) -> Vec<DeliveryProblem> {
        let mut targets = BTreeMap::new();
        self.node.read(|state| {
            for ((xid, step), FailingCall { target, error, since }) in self.failing_calls.lock().iter() {
                // A call that was resolved during its pause is still tracked.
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
        });
        targets.into_values().collect()
    }

    /// Logs the problems that have begun or ended since the last call.
    pub(super) fn log_delivery_problems(&self, logged: &mut Logged) {
        let mut before = std::mem::take(logged);
        for DeliveryProblem { kind, target, resource, count, xid, error, .. } in self.delivery_problems() {
            let key = (kind.clone(), target.clone(), resource.clone());
            if !before.remove(&key) {
                tracing::warn!(
                    kind,
                    to = target,
                    resource,
                    count,
                    xid,
                    error,
                    "delivery problem; see atone health"
                );
            }
            logged.insert(key);
        }
        for (kind, target, resource) in before {
            tracing::info!(kind, to = target, resource, "delivery problem is no longer reported");
        }
    }
}

fn outbox_problem(resource: &str, backlog: &Backlog) -> Option<DeliveryProblem> {
    let kind = match backlog.state.as_str() {
        "ready" if backlog.age_ms >= BACKLOG_AGE_MS => "backlog",
        "gave_up" => "gave_up",
        _ => return None,
    };
    Some(DeliveryProblem {
        kind: kind.to_owned(),
        target: backlog.target.clone(),
        resource: Some(resource.to_owned()),
        count: backlog.messages,
        age_ms: backlog.age_ms,
        ..DeliveryProblem::default()
    })
}
