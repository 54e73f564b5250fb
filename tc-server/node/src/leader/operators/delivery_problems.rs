//! What operators must know about delivery: calls that keep failing, backlogs, and messages that were given up.
//!
//! A *target* is an HTTP service or a broker. The leader itself calls targets for TCC branches and saga steps. Messages wait in
//! each database's *outbox* table, which the proxies measure and report.

use crate::leader::Leader;
use atone_protocol::targets::Backlog;
use atone_tc_server_management::api::DeliveryProblem;
use std::collections::{BTreeMap, BTreeSet};

/// A target has a backlog once a message has been ready for this long.
const BACKLOG_AGE_MS: u64 = 30_000;
/// The most problems of outboxes that are listed.
const MAX_LISTED: usize = 50;

/// The kind, target and database of each problem that has been written to the process's log.
pub(in crate::leader) type Logged = BTreeSet<(String, String, Option<String>)>;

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
        self.node.read(|state| self.failing_calls.by_target(state))
    }

    /// Logs the problems that have begun or ended since the last call.
    pub(in crate::leader) fn log_delivery_problems(&self, logged: &mut Logged) {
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
