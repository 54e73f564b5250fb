//! The connected proxies, the primaries they report, and the branches they report as locally committed.

use crate::state::{Branch, Transaction};
use atone_protocol::messages::ToProxy;
use atone_protocol::{BranchId, Lineage, Resource, SIGNED_UNDO, TaskId, Xid};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Longer than a silent stream survives, so a message from a frozen proxy is never older than this.
const MAX_REPORT_AGE: Duration = Duration::from_secs(15);
/// Maximum outstanding tasks per proxy. Below the capacity of the client's task queue.
pub(super) const OUTSTANDING: usize = 256;

/// Identifies a proxy's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub(super) u64);

pub(super) struct Session {
    pub name: String,
    /// The tenant of this stream.
    pub tenant: Arc<str>,
    /// Its protocol version.
    pub version: u32,
    /// Keyed by resource name.
    pub resources: BTreeMap<String, Served>,
    pub outbox: mpsc::Sender<ToProxy>,
    pub outstanding: BTreeSet<TaskId>,
}

/// A database that a proxy serves.
#[derive(Debug, Clone)]
pub(super) struct Served {
    /// The identity of the database.
    pub lineage: Option<Lineage>,
    /// Its address, for messages.
    pub address: String,
    /// The primary that this proxy reported last.
    primary_seen: String,
}

/// The database and tenant of a branch, which determine the proxies that may run its tasks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskTarget {
    /// The resource's name.
    pub resource: String,
    /// The identity of the database, if known.
    pub lineage: Option<Lineage>,
    /// The transaction's tenant. Task reports are trusted, so another tenant's proxy must not get the task.
    pub tenant: String,
    /// The undo record is signed, or the branch is not AT. An older proxy can handle neither.
    pub signed: bool,
}

impl TaskTarget {
    /// The target for a branch of this transaction.
    pub fn of(tx: &Transaction, branch: &Branch) -> Self {
        let (resource, tenant) = (branch.resource.clone(), tx.tenant.clone());
        Self {
            resource,
            lineage: branch.lineage,
            tenant,
            signed: branch.undo_key.is_some() || branch.kind != crate::state::Kind::At,
        }
    }
}

impl Session {
    /// Whether it serves the branch's database for the same tenant. Any proxy may finish a transaction
    /// without a tenant.
    fn serves(&self, target: &TaskTarget) -> bool {
        let served = self.resources.get(&target.resource);
        served.is_some_and(|served| target.lineage.is_none() || served.lineage == target.lineage)
            && (target.tenant.is_empty() || *self.tenant == *target.tenant)
            && (!target.signed || self.version >= SIGNED_UNDO)
    }
}

#[derive(Default)]
pub(super) struct Proxies {
    next: u64,
    pub sessions: BTreeMap<SessionId, Session>,
    /// The last reported primary of each resource, and since when. Kept after its proxies disconnect.
    primaries: BTreeMap<String, (String, Instant)>,
    /// Branches reported as locally committed, with their resource. Always valid for the resource's current
    /// primary.
    branch_reports: BTreeMap<(Xid, BranchId), String>,
}

impl Proxies {
    /// Adds a proxy. Fails, with advice for the operator, if a connected proxy serves a different database
    /// under the same name.
    pub fn connect(
        &mut self,
        (name, tenant, version): (String, Arc<str>, u32),
        resources: Vec<Resource>,
        outbox: mpsc::Sender<ToProxy>,
    ) -> Result<SessionId, String> {
        if let Some(why) = resources.iter().find_map(|resource| self.name_conflict(&name, &tenant, resource))
        {
            return Err(why);
        }
        let id = SessionId(self.next);
        self.next += 1;
        let mut served = BTreeMap::new();
        for Resource { name, primary, lineage, address } in resources {
            self.set_primary(&name, &primary);
            served.insert(name, Served { lineage, address, primary_seen: primary });
        }
        let outstanding = BTreeSet::new();
        self.sessions.insert(id, Session { name, tenant, version, resources: served, outbox, outstanding });
        Ok(id)
    }

    /// Detects two databases under one name. By their primaries alone, they would look like one database
    /// failing over.
    fn name_conflict(&self, proxy: &str, tenant: &str, new: &Resource) -> Option<String> {
        let (lineage, name, address) = (new.lineage?, &new.name, &new.address);
        let other = self.sessions.values().find_map(|session| {
            let served = session.resources.get(name)?;
            let differs = served.lineage.is_some_and(|other| other != lineage);
            differs.then_some((session, served))
        });
        let (other, Served { lineage: known, address: place, .. }) = other?;
        if *other.tenant != *tenant {
            return Some(format!(
                "resource name '{name}' is in use by another tenant: choose another database.name, and \
                 run in the database: UPDATE atone.resource SET name = '<the new name>'"
            ));
        }
        let other = &other.name;
        let known = known.map_or_else(String::new, |known| known.to_string());
        Some(format!(
            "duplicate resource name '{name}': proxy {proxy} serves it at {address} (lineage {lineage}), \
             but proxy {other} serves a different database under this name at {place} (lineage {known}). \
             Rename one of them: change database.name in its proxies, and run in it: UPDATE \
             atone.resource SET name = '<the new name>'. If the new database replaces the old one, or its \
             atone.lineage was recreated, stop proxy {other} first"
        ))
    }

    /// Handles a reported primary. Only a change in the proxy's own view counts at once. A repeated report
    /// may come from a frozen proxy and predate a failover that other proxies have reported.
    pub fn report_primary(&mut self, id: SessionId, resource: &str, primary: &str) {
        let session = self.sessions.get_mut(&id);
        let Some(served) = session.and_then(|session| session.resources.get_mut(resource)) else { return };
        let changed = served.primary_seen != primary;
        primary.clone_into(&mut served.primary_seen);
        let expired = |(_, since): &(String, Instant)| since.elapsed() > MAX_REPORT_AGE;
        if changed || self.primaries.get(resource).is_none_or(expired) {
            self.set_primary(resource, primary);
        }
    }

    /// Sets a resource's primary. A change drops its branch reports for good, even if the old primary
    /// returns: it may have been rebuilt from the one in between. An empty name, from a proxy without a
    /// recent probe, is ignored.
    fn set_primary(&mut self, resource: &str, primary: &str) {
        let known = self.primaries.get(resource).map(|(known, _)| known.as_str());
        if !primary.is_empty() && known != Some(primary) {
            if let Some(old) = known {
                tracing::warn!(
                    resource,
                    old,
                    new = primary,
                    "the primary has changed; its undecided branches will be checked again"
                );
            }
            self.primaries.insert(resource.to_owned(), (primary.to_owned(), Instant::now()));
            self.branch_reports.retain(|_, place| place != resource);
        }
    }

    /// Whether this is the current primary. False until this leader has had a report for the resource.
    pub fn is_primary(&self, resource: &str, primary: &str) -> bool {
        self.primaries.get(resource).is_some_and(|(now, _)| now == primary)
    }

    /// Records that a branch is locally committed on `primary`.
    pub fn record_commit(&mut self, xid: Xid, branch: BranchId, resource: &str, primary: &str) {
        if self.is_primary(resource, primary) {
            self.branch_reports.insert((xid, branch), resource.to_owned());
        }
    }

    /// Whether the branch is known to be locally committed on the current primary.
    pub fn is_committed(&self, xid: Xid, branch: BranchId, resource: &str) -> bool {
        self.branch_reports.get(&(xid, branch)).is_some_and(|place| place == resource)
    }

    /// Drops the branch reports of a decided transaction.
    pub fn drop_branch_reports(&mut self, xid: Xid) {
        let first = (xid, BranchId::new(0));
        let last = (xid, BranchId::new(u64::MAX));
        let gone: Vec<_> = self.branch_reports.range(first..=last).map(|(key, _)| *key).collect();
        for key in gone {
            self.branch_reports.remove(&key);
        }
    }

    /// Chooses the proxy for a task: the least busy one, avoiding `last`, which had it before. Retries rotate
    /// through the proxies, because a session on any one of them may be blocking the task.
    pub fn choose(&self, target: &TaskTarget, last: Option<SessionId>) -> Option<SessionId> {
        self.sessions
            .iter()
            .filter(|(_, session)| session.serves(target))
            .filter(|(_, session)| session.outstanding.len() < OUTSTANDING && !session.outbox.is_closed())
            .min_by_key(|(id, session)| {
                (Some(**id) == last, session.outstanding.len(), last.is_some_and(|last| **id < last))
            })
            .map(|(id, _)| *id)
    }

    /// Whether a connected proxy serves the branch's database.
    pub fn reach(&self, target: &TaskTarget) -> bool {
        self.sessions.values().any(|session| session.serves(target))
    }

    /// Why no proxy serves it, with advice for the operator.
    pub fn unreached(&self, target: &TaskTarget) -> Option<String> {
        if self.reach(target) {
            return None;
        }
        let TaskTarget { resource, lineage, tenant, signed } = target;
        if *signed && self.reach(&TaskTarget { signed: false, ..target.clone() }) {
            return Some(format!(
                "it is not AT or its undo record is signed, and only older proxies serve '{resource}': upgrade one"
            ));
        }
        let of_tenant =
            |session: &Session| session.resources.contains_key(resource) && *session.tenant == **tenant;
        if !tenant.is_empty() && !self.sessions.values().any(of_tenant) {
            return Some(format!("no proxy of tenant '{tenant}' is connected for this database"));
        }
        let named = self.sessions.values().find_map(|s| Some((&s.name, s.resources.get(resource)?)));
        let (Some((proxy, served)), Some(lineage)) = (named, lineage) else {
            return Some("no proxy is connected for this database".to_owned());
        };
        let (address, now) = (&served.address, served.lineage.map_or_else(String::new, |l| l.to_string()));
        Some(format!(
            "the branch ran on another database named '{resource}' (lineage {lineage}) than the one that \
             proxy {proxy} serves at {address} (lineage {now}). If the original still exists: wait until \
             no transaction is open at {address}, rename that database (database.name and UPDATE \
             atone.resource SET name = …), and connect a proxy to the original as '{resource}'. If \
             {address} is the original, restored from an older backup: run UPDATE atone.lineage SET \
             lineage = '{lineage}' there and restart its proxies. If the original is permanently lost: \
             atone tx resolve --gone"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One of two proxies freezes during a failover, and its earlier report is read afterwards.
    #[tokio::test(start_paused = true)]
    async fn a_stale_report_does_not_restore_a_former_primary() {
        let mut proxies = Proxies::default();
        let (outbox, _tasks) = mpsc::channel(1);
        let mut connect = |name: &str| {
            let (primary, lineage, address) = ("first".to_owned(), None, String::new());
            let resource = Resource { name: "db".to_owned(), primary, lineage, address };
            proxies
                .connect((name.to_owned(), "".into(), SIGNED_UNDO), vec![resource], outbox.clone())
                .unwrap()
        };
        let (hangs, other) = (connect("hangs"), connect("other"));
        let (xid, branch) = (Xid::from_u128(1), BranchId::new(1));
        proxies.report_primary(other, "db", "second");
        proxies.report_primary(hangs, "db", "first");
        proxies.record_commit(xid, branch, "db", "first");
        assert!(!proxies.is_committed(xid, branch, "db") && proxies.is_primary("db", "second"));
        // A proxy that has seen the second primary can report that the first is back.
        proxies.report_primary(other, "db", "first");
        assert!(proxies.is_primary("db", "first"));
        proxies.report_primary(hangs, "db", "third");
        // That report was wrong, and its proxy never corrects it.
        proxies.report_primary(other, "db", "first");
        assert!(proxies.is_primary("db", "third"));
        tokio::time::advance(MAX_REPORT_AGE + Duration::from_millis(1)).await;
        proxies.report_primary(other, "db", "first");
        assert!(proxies.is_primary("db", "first"));
    }
}
