//! Which server is the primary of each database: what the proxy's probes have found, and the leader's verdicts on that.
//!
//! After a failover, an address may lead to another server, and the proxies may disagree. So each proxy *probes* its databases
//! regularly, and reports the server that it finds. The leader's *verdict* gives that server's *standing*: it is the primary, it
//! is refused, or that is undecided. While it is undecided, the leader starts a numbered *round*, in which the proxies probe
//! again. See `atone_protocol::primaries`.
//!
//! A *resource* is a database under its configured name. The proxy *checks* it once a second. A check is either a probe, which
//! logs in anew, or a query on a pooled connection. `probe_begins`, `probe_answered` and `probe_refused` concern both kinds. The
//! *maintainer* is the proxy that the leader has chosen for a database's background work.

use super::Client;
use atone_protocol::primaries::{Evidence, Maintainer, Progress, Standing, Verdict};
use atone_protocol::{Resource, messages::FromProxy};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The *hello*, which is the first message of a stream to the leader, names a primary only if it was probed this recently. An
/// older one may have been replaced.
const MAX_AGE: Duration = Duration::from_secs(3);
/// Minimum interval between reports of an unchanged primary.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A database counts as unreached once its probes have had no answer for this long.
const UNREACHED_AFTER: Duration = Duration::from_secs(1);
/// The most servers in a *history*, the list of those that this proxy has found at a database's address.
const MAX_HISTORY: usize = 16;

/// What is known of one database that this proxy serves.
struct Served {
    /// The database's name, its address and the identity of its server, as of the last probe.
    resource: Resource,
    probed_at: Instant,
    reported_at: Instant,
    /// When the first probe since the last successful one began.
    unanswered_since: Option<Instant>,
    /// The last round that the leader has started.
    round: u64,
    verdict: Option<Verdict>,
    /// The newest time that the primary is known to have in `atone.progress`, or 0. Proxies keep advancing the time in that
    /// table. A server that shows an older one has been restored, or has lost commits in a failover.
    progress: u64,
    /// Whether this proxy, another one or none is the maintainer.
    maintainer: Maintainer,
}

impl Served {
    /// Makes the current primary the last entry in the list of servers that this proxy has seen.
    fn extend_history(&mut self) {
        let Resource { primary, evidence: Evidence { history, .. }, .. } = &mut self.resource;
        history.retain(|server| server != primary);
        history.push(primary.clone());
        history.drain(..history.len().saturating_sub(MAX_HISTORY));
    }
}

#[derive(Default)]
pub(super) struct Primaries {
    /// By resource name.
    served: Mutex<BTreeMap<String, Served>>,
    /// Signalled when a verdict or a maintainer arrives.
    judged: Notify,
}

impl Primaries {
    pub(super) fn new(resources: &[Resource]) -> Self {
        let primaries = Self::default();
        primaries.serve(resources);
        primaries
    }

    /// Replaces all resources with these, which were just probed. A database keeps its history at a new address.
    pub(super) fn serve(&self, resources: &[Resource]) {
        let now = Instant::now();
        let mut all = self.served();
        let mut before = std::mem::take(&mut *all);
        for mut resource in resources.iter().cloned() {
            // The *lineage* is a database's random identity, which its replicas and backups inherit. With another lineage, the
            // name means another database.
            let same = before.remove(&resource.name).filter(|old| old.resource.lineage == resource.lineage);
            resource.evidence.history = same.map(|old| old.resource.evidence.history).unwrap_or_default();
            let mut served = Served {
                resource,
                probed_at: now,
                reported_at: now,
                unanswered_since: None,
                round: 0,
                verdict: None,
                progress: 0,
                maintainer: Maintainer::Unassigned,
            };
            served.extend_history();
            all.insert(served.resource.name.clone(), served);
        }
    }

    fn served(&self) -> MutexGuard<'_, BTreeMap<String, Served>> {
        self.served.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a probe's result. Returns whether to report it, which is when it has changed or the last report is old.
    fn seen(&self, now: Instant, probed: &Resource) -> bool {
        let mut all = self.served();
        // After a reload, the old address is probed until its sessions have ended.
        let current = |served: &&mut Served| served.resource.address == probed.address;
        let Some(served) = all.get_mut(&probed.name).filter(current) else { return false };
        let Resource { primary, evidence: Evidence { unusable, round, .. }, .. } = &mut served.resource;

        // A probe finds three things: the identity of the server, whether that is unusable, and the round in which the probe
        // began.
        let found = (probed.primary.clone(), probed.evidence.unusable, probed.evidence.round);
        let report =
            found != (primary.clone(), *unusable, *round) || now - served.reported_at >= REPORT_INTERVAL;

        // The server was read-only or failed the proxy's checks, and is usable again. A refusal from that time no longer holds.
        if *unusable && !found.1 {
            served.verdict.take_if(|verdict| matches!(verdict.standing, Standing::Refused(_)));
        }
        (*primary, *unusable, *round) = found;
        served.extend_history();
        served.probed_at = now;
        if report {
            served.reported_at = now;
        }
        report
    }

    /// All resources for a hello, each with its primary if that was probed recently.
    pub(super) fn now(&self, now: Instant) -> Vec<Resource> {
        let describe = |served: &Served| match now - served.probed_at < MAX_AGE {
            true => served.resource.clone(),
            false => Resource { primary: String::new(), ..served.resource.clone() },
        };
        self.served().values().map(describe).collect()
    }

    /// The resources whose databases do not answer this proxy. The leader gets them with each pong, and prefers other proxies for
    /// them.
    pub(super) fn unreached(&self) -> Vec<String> {
        let is_unreached =
            |served: &Served| served.unanswered_since.is_some_and(|at| at.elapsed() >= UNREACHED_AFTER);
        self.served()
            .iter()
            .filter(|(_, served)| is_unreached(served))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Whether a verdict repeats the last one, with a newer time in `atone.progress`. Those arrive all the time under traffic.
    /// Any other verdict may mean a failover, and ends the proxy's lease on its copy of the global locks.
    pub(super) fn only_advances_progress(&self, verdict: &Verdict) -> bool {
        let all = self.served();
        let last = all.get(&verdict.resource).and_then(|served| served.verdict.as_ref());
        last.is_some_and(|last| {
            last.progress < verdict.progress
                && *verdict == Verdict { progress: verdict.progress, ..last.clone() }
        })
    }

    pub(super) fn set_maintainer(&self, resource: &str, maintainer: Maintainer) {
        if let Some(served) = self.served().get_mut(resource) {
            served.maintainer = maintainer;
        }
        self.judged.notify_waiters();
    }

    /// The stream has ended, so nobody would tell this proxy of a maintainer's failure.
    pub(super) fn forget_maintainers(&self) {
        self.served().values_mut().for_each(|served| served.maintainer = Maintainer::Unassigned);
    }

    /// Stores the leader's verdict on a database's server, and wakes those who wait for one.
    pub(super) fn judge(&self, verdict: Verdict) {
        if let Some(served) = self.served().get_mut(&verdict.resource) {
            if let Standing::Undecided(round) = verdict.standing {
                served.round = round;
            }
            served.progress = match verdict.standing {
                Standing::Primary => served.progress.max(verdict.progress),
                // The known time is dropped, because the server that the leader accepts next may have an older one.
                Standing::Undecided(_) | Standing::Refused(_) => 0,
            };
            served.verdict = Some(verdict);
        }
        self.judged.notify_waiters();
    }
}

impl Client {
    /// Reports the server that a probe has just found. The coordinator handles the report before any later
    /// call. While disconnected, it is kept for the next hello.
    pub fn report_primary(&self, probed: Resource) {
        if self.shared.primaries.seen(Instant::now(), &probed) && self.connected() {
            // Only the hello carries the address.
            let report = FromProxy::Primary(Resource { address: String::new(), ..probed });
            // Dropped when the queue is full: the next probe follows soon.
            self.send_or_drop(report);
        }
    }

    /// A check of the database at this address begins. Unless [`Self::probe_answered`] follows soon, the leader prefers other proxies.
    pub fn probe_begins(&self, resource: &str, address: &str) {
        // After a reload, the old address is probed until its sessions have ended.
        if let Some(served) = self.shared.primaries.served().get_mut(resource)
            && served.resource.address == address
        {
            served.unanswered_since.get_or_insert_with(Instant::now);
        }
    }

    /// The check that began with `probe_begins` has succeeded.
    pub fn probe_answered(&self, resource: &str) {
        if let Some(served) = self.shared.primaries.served().get_mut(resource) {
            served.unanswered_since = None;
        }
    }

    /// The server has refused the login of a check. The database counts as unreached at once, because no answer will come.
    pub fn probe_refused(&self, resource: &str) {
        if let Some(served) = self.shared.primaries.served().get_mut(resource)
            && let Some(since) = &mut served.unanswered_since
        {
            *since = since.checked_sub(UNREACHED_AFTER).unwrap_or(*since);
        }
    }

    /// Which proxy maintains the database at this address.
    pub fn maintainer(&self, resource: &str, address: &str) -> Maintainer {
        let all = self.shared.primaries.served();
        let served = all.get(resource).filter(|served| served.resource.address == address);
        served.map_or(Maintainer::Unassigned, |served| served.maintainer)
    }

    /// Waits for a change of the maintainer that [calls for a probe](Maintainer::calls_for_probe).
    pub async fn next_maintainer(&self, resource: &str, address: &str, last: Maintainer) {
        loop {
            let judged = self.shared.primaries.judged.notified();
            if self.maintainer(resource, address).calls_for_probe(last) {
                return;
            }
            judged.await;
        }
    }

    /// The round of a probe that begins now.
    pub fn probe_round(&self, resource: &str) -> u64 {
        self.shared.primaries.served().get(resource).map_or(0, |served| served.round)
    }

    /// Waits until the leader starts another round than this one.
    pub async fn next_probe_round(&self, resource: &str, last: u64) {
        loop {
            let judged = self.shared.primaries.judged.notified();
            if self.probe_round(resource) != last {
                return;
            }
            judged.await;
        }
    }

    /// Reports which branches a server still has, so that the leader can find lost commits. If the report is dropped, the next
    /// probe repeats it.
    pub fn report_contents(&self, contents: atone_protocol::primaries::Contents) {
        self.send_or_drop(FromProxy::Contents(contents));
    }

    /// The newest time that this proxy or the leader knows the database to have in `atone.progress`, or 0.
    pub fn known_progress(&self, resource: &str) -> u64 {
        self.shared.primaries.served().get(resource).map_or(0, |served| served.progress)
    }

    /// Reports a time that the proxy has written to `atone.progress`, or that the server has lost from there. If the report is
    /// dropped, the next one makes up for it.
    pub fn report_progress(&self, report: Progress) {
        if let Some(served) = self.shared.primaries.served().get_mut(&report.resource)
            && served
                .verdict
                .as_ref()
                .is_some_and(|last| last.standing == Standing::Primary && last.server == report.server)
        {
            served.progress = served.progress.max(report.time);
        }
        if self.connected() {
            self.send_or_drop(FromProxy::Progress(report));
        }
    }

    /// Whether the database has lost commits, and no operator has acknowledged that.
    pub fn has_lost_commits(&self, resource: &str) -> bool {
        let all = self.shared.primaries.served();
        all.get(resource)
            .and_then(|served| served.verdict.as_ref())
            .is_some_and(|verdict| verdict.lost_commits)
    }

    /// The leader's verdict on the server that the last probe found, if there is one yet.
    pub fn standing(&self, resource: &str) -> Option<Standing> {
        let all = self.shared.primaries.served();
        let served = all.get(resource)?;
        let verdict = served.verdict.as_ref().filter(|verdict| verdict.server == served.resource.primary)?;
        Some(verdict.standing.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hello_names_no_primary_of_long_ago() {
        let resource = |primary: &str, history: &[&str]| Resource {
            name: "orders".into(),
            primary: primary.into(),
            lineage: atone_protocol::Lineage::new(7),
            address: "db1:3306".into(),
            settings: Default::default(),
            evidence: Evidence {
                history: history.iter().map(ToString::to_string).collect(),
                ..Evidence::default()
            },
        };
        let primaries = Primaries::new(&[resource("p1", &[])]);
        let start = Instant::now();
        assert_eq!(primaries.now(start), [resource("p1", &["p1"])]);
        assert!(!primaries.seen(start, &resource("p1", &[])), "just reported");
        assert!(primaries.seen(start, &resource("p2", &[])));
        let later = start + REPORT_INTERVAL;
        assert!(primaries.seen(later, &resource("p2", &[])));
        assert_eq!(primaries.now(later), [resource("p2", &["p1", "p2"])]);
        assert_eq!(primaries.now(later + MAX_AGE), [resource("", &["p1", "p2"])]);
    }
}
