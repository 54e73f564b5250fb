//! Names the proxy that does the work which concerns a whole database, while global transactions use it.
//!
//! That proxy is the database's *maintainer*. It runs the frequent probes of the primary and the sweeps of the undo table, so
//! that the others need not. Without a maintainer, each proxy does what its own use of the database needs.
//!
//! Proxies stand in for each other only if they have the same tenant and the same address for the database. Another address may
//! lead to another server, and another tenant's transactions cannot be looked up.

use super::health::Fitness;
use super::{Proxies, SessionId};
use atone_protocol::{messages::ToProxy, primaries::Maintainer};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A database keeps its maintainer for this long after it was last in use.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// A proxy's claim to maintain a database. The least wins: the healthiest, then the present maintainer, then the oldest stream.
/// The `bool` is false for the present maintainer, so that it sorts first.
type Rank = (Fitness, bool, SessionId);

impl Proxies {
    /// Notes that a database has a new branch, or still has an unfinished one.
    pub(crate) fn note_use(&mut self, resource: &str, now: Instant) {
        if let Some(database) = self.databases.get_mut(resource) {
            database.used_at = Some(now);
        }
    }

    /// Chooses the maintainers, and tells each proxy of a change. Call it after each check of their health.
    pub(crate) fn assign_maintainers(&mut self, now: Instant) {
        // Group the proxies that could stand in for each other: by resource, tenant and address.
        let mut groups: BTreeMap<(&str, &str, &str), Vec<Rank>> = BTreeMap::new();
        for (id, session) in &self.sessions {
            for (name, served) in &session.resources {
                let Some(database) = self.databases.get(name) else { continue };
                let is_used = database.used_at.is_some_and(|at| now - at < KEPT_FOR);

                // `views` has one entry for each proxy of the database. A sole proxy is not named as the maintainer, because it
                // knows by itself whether the database is in use. `admits` says that this proxy is at the primary.
                if is_used && database.views.len() > 1 && database.admits(*id) {
                    let rank = (session.health.fitness(name), served.maintainer != Maintainer::This, *id);
                    groups.entry((name, &session.tenant, &served.address)).or_default().push(rank);
                }
            }
        }

        // Choose one in each group, unless none can work.
        let mut chosen: BTreeMap<SessionId, BTreeMap<String, Maintainer>> = BTreeMap::new();
        for ((name, ..), ranks) in groups {
            let best = ranks.iter().min().filter(|(fitness, ..)| *fitness != Fitness::Unusable);
            let Some(&(.., best)) = best else { continue };
            for (.., id) in ranks {
                let maintainer = if id == best { Maintainer::This } else { Maintainer::Other(best.0) };
                chosen.entry(id).or_default().insert(name.to_owned(), maintainer);
            }
        }

        // Send the changes. If a proxy's queue is full, its change is sent after the next check.
        for (id, session) in &mut self.sessions {
            for (name, served) in &mut session.resources {
                let maintainer = chosen.get(id).and_then(|all| all.get(name)).copied().unwrap_or_default();
                if maintainer != served.maintainer
                    && session.outbox.try_send(ToProxy::Maintainer(name.clone(), maintainer)).is_ok()
                {
                    served.maintainer = maintainer;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ProxyIdentity;
    use super::*;
    use atone_protocol::{Lineage, Resource, messages::Pong};
    use atone_tc_server_raft::state::Topology;
    use tokio::sync::mpsc;

    /// Proxies of one database, and what each was told last.
    #[derive(Default)]
    struct Fleet {
        proxies: Proxies,
        inboxes: Vec<(mpsc::Receiver<ToProxy>, Maintainer)>,
    }

    impl Fleet {
        fn join(&mut self, tenant: &str, address: &str) {
            let (outbox, inbox) = mpsc::channel(64);
            let name = format!("proxy-{}", self.inboxes.len());
            let resource = Resource {
                name: "orders".into(),
                primary: "server".into(),
                lineage: Lineage::new(7),
                address: address.into(),
                ..Resource::default()
            };
            let identity = ProxyIdentity { name, tenant: tenant.into(), version: atone_protocol::VERSION };
            self.proxies.connect(identity, vec![resource], outbox, &Topology::default(), 0).unwrap();
            self.inboxes.push((inbox, Maintainer::Unassigned));
        }

        /// One check of their health, in which the proxies with the numbers `cut_off` do not reach the database.
        fn check(&mut self, now: Instant, cut_off: &[u64]) -> Vec<Maintainer> {
            for (id, session) in &mut self.proxies.sessions {
                let unreached = Vec::from_iter(cut_off.contains(&id.0).then(|| "orders".to_owned()));
                session.health.pong(Pong { number: u64::MAX, unreached }, now);
            }
            self.proxies.check_health(now);
            self.proxies.assign_maintainers(now);
            for (inbox, last) in &mut self.inboxes {
                while let Ok(message) = inbox.try_recv() {
                    if let ToProxy::Maintainer(_, maintainer) = message {
                        *last = maintainer;
                    }
                }
            }
            self.inboxes.iter().map(|(_, last)| *last).collect()
        }
    }

    use Maintainer::{Other, This, Unassigned};

    #[test]
    fn a_healthy_proxy_takes_over_and_keeps_the_work_while_the_database_is_used() {
        let (mut fleet, start) = (Fleet::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        (0..3).for_each(|_| fleet.join("", "db"));
        assert_eq!(fleet.check(at(0), &[]), [Unassigned; 3]);
        fleet.proxies.note_use("orders", at(0));
        assert_eq!(fleet.check(at(0), &[]), [This, Other(0), Other(0)]);
        assert_eq!(fleet.check(at(1), &[0]), [Other(1), This, Other(1)]);
        assert_eq!(fleet.check(at(9), &[]), [Other(1), This, Other(1)], "the first has recovered");
        assert_eq!(fleet.check(at(10), &[]), [Unassigned; 3]);
        fleet.proxies.note_use("orders", at(11));
        assert_eq!(fleet.check(at(11), &[0, 1, 2]), [Unassigned; 3]);
    }

    #[test]
    fn only_proxies_of_one_tenant_and_address_stand_in_for_each_other() {
        let (mut fleet, now) = (Fleet::default(), Instant::now());
        for (tenant, address) in [("", "db"), ("", "other"), ("shop", "db"), ("", "db")] {
            fleet.join(tenant, address);
        }
        fleet.proxies.note_use("orders", now);
        assert_eq!(fleet.check(now, &[]), [This, This, This, Other(0)]);
        fleet.proxies.disconnect(SessionId(0));
        assert_eq!(fleet.check(now, &[])[3], This);
    }
}
