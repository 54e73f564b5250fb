//! Compares the [health](super::health) of the proxies that serve the same databases.
//!
//! An unhealthy proxy is *passed over* while a healthier one serves the same database: it gets no undo or other task. It also
//! loses its *lease*, which lets it answer lock checks from its own copy of the locks. Each commit waits for all proxies with a
//! lease, so one slow proxy would delay every commit. A proxy's *stream* is its connection to the leader.

use super::health::{Fitness, Health, MAX_RECOVERY, Symptom};
use super::{Proxies, Session, SessionId};
use atone_protocol::messages::ToProxy;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The health of the proxies whose streams have just ended, by name. A frozen proxy loses its stream again and again, and must
/// not count as healthy each time it reconnects.
#[derive(Default)]
pub(super) struct Departed(BTreeMap<String, Health>);

impl Departed {
    pub(crate) fn add(&mut self, proxy: String, health: Health) {
        self.0.insert(proxy, health);
    }

    /// The health with which a new stream starts.
    pub(crate) fn take(&mut self, proxy: &str) -> Health {
        self.0.remove(proxy).map_or_else(|| Health::new(Instant::now()), Health::reconnected)
    }
}

/// A proxy that is passed over, with the reason.
pub(in crate::leader) struct Unhealthy<'a> {
    pub proxy: &'a str,
    /// The database, if the cause concerns only one.
    pub resource: Option<&'a str>,
    pub cause: Symptom,
}

impl Session {
    fn shares_a_database_with(&self, other: &Self) -> bool {
        self.resources.keys().any(|name| other.resources.contains_key(name))
    }
}

impl Proxies {
    /// Judges each proxy, and sends its next ping.
    pub(crate) fn check_health(&mut self, now: Instant) {
        self.departed.0.retain(|_, health| now - health.judged_at() < MAX_RECOVERY);
        let delays =
            Vec::from_iter(self.sessions.values().map(|session| (session, session.health.delay(now))));

        // A proxy's group has the delays of the pings of all proxies that share a database with it, including its own.
        let groups = Vec::from_iter(self.sessions.values().map(|session| {
            let group = delays.iter().filter(|(other, _)| session.shares_a_database_with(other));
            Vec::from_iter(group.map(|(_, delay)| *delay))
        }));
        for (session, group) in self.sessions.values_mut().zip(groups) {
            // A proxy without peers is not judged, because no other could take over its work.
            if group.len() < 2 {
                if let Some(number) = session.health.ping_alone(now) {
                    let _ = session.outbox.try_send(ToProxy::Ping(number));
                }
                continue;
            }
            // The proxy is judged against the `usual` delay of its group. That is the lower median, so at least half of the
            // proxies count as fast.
            let mut known = Vec::from_iter(group.into_iter().flatten());
            known.sort_unstable();
            let usual = known.get(known.len().saturating_sub(1) / 2).copied();
            session.health.judge(usual, now);
            // A ping that finds no room counts as unanswered.
            let _ = session.outbox.try_send(ToProxy::Ping(session.health.ping(now)));
        }
    }

    /// Whether a healthier proxy serves this database's primary. A smaller `Fitness` is a healthier one.
    fn is_outranked(&self, session: &Session, resource: &str) -> bool {
        let own = session.health.fitness(resource);
        own != Fitness::Healthy
            && self.sessions.iter().any(|(id, other)| {
                other.resources.contains_key(resource)
                    && self.is_at_primary(*id, resource)
                    && other.health.fitness(resource) < own
            })
    }

    /// Whether a proxy may have a lease. One lease covers all its databases.
    ///
    /// If its stream is healthy, it delays no commit, and it keeps the lease unless it is passed over in every database. If its stream is
    /// unhealthy, being passed over in one database is enough to lose the lease.
    pub(crate) fn may_lease(&self, id: SessionId) -> bool {
        let Some(session) = self.sessions.get(&id) else { return false };
        let mut is_preferred = session.resources.keys().map(|name| !self.is_outranked(session, name));
        if session.health.of_stream() == Fitness::Healthy {
            is_preferred.any(|one| one)
        } else {
            is_preferred.all(|one| one)
        }
    }

    /// The unhealthy proxies, and those that were silent when their streams ended a moment ago.
    pub(crate) fn unhealthy(&self) -> Vec<Unhealthy<'_>> {
        let mut all = Vec::new();
        for session in self.sessions.values() {
            // If no proxy reaches a database, the fault is not theirs.
            let causes = session
                .health
                .causes()
                .filter(|(resource, _)| resource.is_none_or(|name| self.is_outranked(session, name)));
            all.extend(causes.map(|(resource, cause)| Unhealthy { proxy: &session.name, resource, cause }));
        }
        for (proxy, health) in &self.departed.0 {
            if health.of_stream() == Fitness::Unusable
                && self.sessions.values().all(|session| session.name != *proxy)
            {
                all.push(Unhealthy { proxy, resource: None, cause: Symptom::Silent });
            }
        }
        all
    }
}
