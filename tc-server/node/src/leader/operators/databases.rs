//! Tells operators which databases the cluster should serve, whether it does, and whether their proxies have the same settings.
//!
//! A database is expected from the first report of its primary until an operator retires it. The log has the primary's addresses, so a
//! new leader expects it too.
//!
//! In this file, a database's `views` are the connected proxies' reports of the server that their address for it leads to. They
//! are unrelated to the views of the global locks. A `Session` is the connection of one proxy to the leader.

use crate::leader::Leader;
use crate::leader::proxies::{Proxies, Session};
use atone_tc_server_management::api::{self, Problem};
use atone_tc_server_raft::state::{Entry, Primary, State, TopologyChange};
use std::collections::{BTreeMap, BTreeSet};

/// The expected databases and their primaries, by name.
fn expected<'a>(state: &'a State, proxies: &'a Proxies) -> BTreeMap<&'a str, &'a Primary> {
    // A retired database keeps its logged primary, but without addresses. `announced` are the databases in the leader's memory,
    // which come last and so override the log.
    let logged = state.topology().primaries.iter().map(|((name, _), primary)| (name.as_str(), primary));
    let announced = proxies
        .databases
        .iter()
        .filter(|(_, database)| !database.views.is_empty() || !database.primary.addresses.is_empty());
    let announced = announced.map(|(name, database)| (name.as_str(), &database.primary));
    logged.filter(|(_, primary)| !primary.addresses.is_empty()).chain(announced).collect()
}

/// The connected proxies whose address for the database leads to its primary.
fn at_primary<'a>(proxies: &'a Proxies, name: &'a str) -> impl Iterator<Item = &'a Session> {
    let ids = proxies.databases.get(name).into_iter().flat_map(|database| database.views.keys());
    ids.filter(|id| proxies.is_at_primary(**id, name)).filter_map(|id| proxies.sessions.get(id))
}

/// Why no application can use the database. `None` if one can.
fn outage(proxies: &Proxies, name: &str) -> Option<String> {
    let obstacle =
        |proxy: &Session| Some(format!("proxy {}: {}", proxy.name, proxy.health.obstacle(name)?.describe()));

    // A proxy has an *obstacle* if it does not answer the leader's pings, or reports that it cannot reach the database. One proxy
    // at the primary without an obstacle is enough, and ends this with `None`.
    let obstacles: Vec<String> = at_primary(proxies, name).map(obstacle).collect::<Option<_>>()?;
    let has_proxy = proxies.databases.get(name).is_some_and(|database| !database.views.is_empty());
    Some(if !obstacles.is_empty() {
        format!("no proxy reaches '{name}' ({})", obstacles.join("; "))
    } else if has_proxy {
        format!("no proxy of '{name}' is at its primary")
    } else {
        format!("no proxy serves '{name}'. If that is intended, run: atone retire {name}")
    })
}

/// One message for each safety setting in which the proxies of a database differ. The *safety settings* are those in which they
/// should all agree. Each proxy sends them when it connects.
fn differences(proxies: &Proxies, name: &str) -> Vec<String> {
    // For each setting, this has each value with the names of the proxies that use it.
    let mut by_key = BTreeMap::<&str, BTreeMap<&str, BTreeSet<&str>>>::new();
    for proxy in at_primary(proxies, name) {
        for (key, value) in proxy.resources.get(name).into_iter().flat_map(|served| &served.settings) {
            by_key.entry(key).or_default().entry(value).or_default().insert(&proxy.name);
        }
    }
    let describe = |(key, values): (&str, BTreeMap<&str, BTreeSet<&str>>)| {
        let groups = values
            .into_iter()
            .map(|(value, names)| format!("{value} on {}", Vec::from_iter(names).join(", ")));
        format!("the proxies of '{name}' differ in {key}: {}", Vec::from_iter(groups).join("; "))
    };
    by_key.into_iter().filter(|(_, values)| values.len() > 1).map(describe).collect()
}

impl Leader {
    /// The expected databases.
    pub fn databases(&self) -> Vec<api::Database> {
        self.with(|state, memory| {
            let proxies = &memory.proxies;
            let describe = |(name, primary): (&str, &Primary)| {
                // A *loss* lists the commits that the database lacks after a failover or restore. It is *open* until an operator
                // acknowledges it.
                let losses = state.open_losses().filter(|(_, loss)| loss.resource == name);

                // A database is *settled* if its primary is decided and logged, and no restore is being checked.
                let condition = if outage(proxies, name).is_some() {
                    "unserved"
                } else if proxies.databases.get(name).is_some_and(|database| database.is_settled()) {
                    "served"
                } else {
                    "checking"
                };
                api::Database {
                    resource: name.to_owned(),
                    state: condition.to_owned(),
                    primary: primary.server.clone(),
                    addresses: primary.addresses.clone(),
                    proxies: at_primary(proxies, name).map(|proxy| proxy.name.clone()).collect(),
                    open_losses: losses.map(|(number, _)| number).collect(),
                }
            };
            expected(state, proxies).into_iter().map(describe).collect()
        })
    }

    /// A problem for each expected database that no application can use.
    pub fn unserved_databases(&self) -> Vec<Problem> {
        self.database_problems("unserved", |proxies, name| Vec::from_iter(outage(proxies, name)))
    }

    /// A problem for each safety setting in which the proxies of a database differ.
    pub fn differing_settings(&self) -> Vec<Problem> {
        self.database_problems("settings_differ", differences)
    }

    fn database_problems(&self, kind: &str, messages: fn(&Proxies, &str) -> Vec<String>) -> Vec<Problem> {
        self.with(|state, memory| {
            let problems = expected(state, &memory.proxies).into_keys().flat_map(|name| {
                messages(&memory.proxies, name).into_iter().map(|message| Problem {
                    kind: kind.to_owned(),
                    resource: Some(name.to_owned()),
                    message,
                    ..Problem::default()
                })
            });
            problems.collect()
        })
    }

    /// Stops expecting a database that has no proxy. It is expected again once a proxy serves it.
    pub async fn retire(&self, resource: &str) -> Result<(), String> {
        // Retiring is refused while a proxy serves the database, or an unfinished transaction has a branch there.
        let entries = self.with(|state, memory| {
            if !expected(state, &memory.proxies).contains_key(resource) {
                return Err(format!("there is no database '{resource}'"));
            }
            let mut sessions = memory.proxies.sessions.values();
            if let Some(proxy) = sessions.find(|proxy| proxy.resources.contains_key(resource)) {
                return Err(format!("proxy {} still serves '{resource}'", proxy.name));
            }
            let open = state.active().chain(state.unfinished());
            let mut open =
                open.filter(|(_, tx)| tx.branches.iter().any(|(_, branch)| branch.resource == resource));
            if let Some((xid, _)) = open.next() {
                return Err(format!("{xid} is not finished on '{resource}'; see: atone tx show {xid}"));
            }

            // The log keeps the primary's identity, and loses only its addresses. So a replica or a restored backup cannot take
            // its place later.
            memory.proxies.databases.remove(resource);
            let logged = state.topology().primaries.iter().filter(|((name, _), _)| name == resource);
            let changes = logged.map(|((name, lineage), primary)| {
                TopologyChange::Primary(
                    name.clone(),
                    *lineage,
                    Primary { addresses: Vec::new(), ..primary.clone() },
                )
            });
            Ok(Vec::from_iter(changes.map(Entry::Topology)))
        })?;
        let logged = self.proposer.propose_all(entries).await;
        logged.map(drop).map_err(|_| "the leader has changed; try again".to_owned())
    }
}
