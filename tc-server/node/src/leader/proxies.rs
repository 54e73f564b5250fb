//! The connected proxies, the primaries they report, and the branches they report as locally committed.
//!
//! A *session* here is one proxy's stream, not a client's connection. A *task* is one step of phase two. A *resource* is a
//! database, known by its configured name. Its *lineage* is the id that it keeps across failovers. A *tenant* is a group of
//! databases whose transactions are kept apart from those of other groups.
//!
//! A database's `Succession` decides which of its servers is the primary. It starts a new numbered *round* whenever another
//! server may have taken over.
//!
//! A proxy is *at the primary* if its address for a database leads to that server, and only then gets the database's tasks. A
//! *verdict* tells it whether that is so. `Fitness` orders the proxies from healthy to unusable, so the lesser value is the
//! healthier.

pub(super) mod health;
mod maintainers;
pub(super) mod progress;
pub(super) mod ranking;
pub(super) mod succession;

use atone_protocol::messages::ToProxy;
use atone_protocol::primaries::{Maintainer, Verdict};
use atone_protocol::resolutions;
use atone_protocol::targets::Backlog;
use atone_protocol::{BranchId, Lineage, Resource, TaskId, TaskKind, Xid};
use atone_tc_server_raft::state::{Branch, Topology, Transaction};
use health::{Fitness, Health};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use succession::Succession;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum outstanding tasks per proxy, besides deletions. Below the capacity of the client's task queue.
const MAX_TASKS: usize = 256;
/// Maximum outstanding deletions of undo records per proxy. A proxy collects these tasks (`Forget`) into batches. They have their
/// own limit, so that they keep no undo waiting.
const MAX_DELETIONS: usize = 8_192;

/// Identifies a proxy's stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub(super) u64);

pub(super) struct Session {
    pub name: String,
    /// The tenant of this stream.
    pub tenant: Arc<str>,
    /// The proxy's protocol version.
    pub version: u32,
    /// Keyed by resource name.
    pub resources: BTreeMap<String, Served>,
    /// The queue of messages to the proxy.
    pub outbox: mpsc::Sender<ToProxy>,
    pub outstanding: Outstanding,
    pub health: Health,
}

/// The tasks that a proxy has been sent and has not reported.
#[derive(Default)]
pub(super) struct Outstanding {
    deletions: BTreeSet<TaskId>,
    others: BTreeSet<TaskId>,
}

impl Outstanding {
    pub(crate) fn insert(&mut self, task: TaskId, kind: TaskKind) {
        let tasks = if kind == TaskKind::Forget { &mut self.deletions } else { &mut self.others };
        tasks.insert(task);
    }

    pub(crate) fn remove(&mut self, task: TaskId) {
        if !self.deletions.remove(&task) {
            self.others.remove(&task);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = TaskId> {
        self.deletions.iter().chain(&self.others).copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.deletions.len() + self.others.len()
    }

    fn has_room_for(&self, kind: TaskKind) -> bool {
        if kind == TaskKind::Forget {
            self.deletions.len() < MAX_DELETIONS
        } else {
            self.others.len() < MAX_TASKS
        }
    }
}

/// A database that a proxy serves.
#[derive(Debug, Clone)]
pub(super) struct Served {
    /// The identity of the database.
    pub lineage: Option<Lineage>,
    /// The database's address, for error messages.
    pub address: String,
    /// The proxy's settings in which all proxies of the database should agree. See [`Resource::settings`].
    pub settings: BTreeMap<String, String>,
    /// What the proxy was last told about its server: whether that is the primary.
    verdict: Option<Verdict>,
    /// What the proxy was last told about who does the database's background work.
    maintainer: Maintainer,
    /// When the proxy last measured the database's table of undelivered messages, and what it found. This is unrelated to
    /// `Session::outbox`.
    pub outbox: Option<(Instant, Vec<Backlog>)>,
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
    /// The branch has a signed undo record, so its tasks must carry the key that verifies it.
    pub signed: bool,
}

impl TaskTarget {
    /// The target for a branch of this transaction.
    pub fn of(tx: &Transaction, branch: &Branch) -> Self {
        let resource = branch.resource.clone();
        let tenant = tx.tenant.clone();
        Self { resource, lineage: branch.lineage, tenant, signed: branch.undo_key.is_some() }
    }
}

impl Session {
    /// Whether the proxy serves the branch's database for the same tenant. Any proxy may finish a transaction
    /// without a tenant.
    fn serves(&self, target: &TaskTarget) -> bool {
        let served = self.resources.get(&target.resource);
        served.is_some_and(|served| target.lineage.is_none() || served.lineage == target.lineage)
            && (target.tenant.is_empty() || *self.tenant == *target.tenant)
    }
}

#[derive(Default)]
pub(super) struct Proxies {
    /// The id of the next stream.
    next: u64,
    pub sessions: BTreeMap<SessionId, Session>,
    /// The health of proxies that have disconnected, which they get back when they return.
    departed: ranking::Departed,
    /// By resource name. Kept after its proxies disconnect.
    pub databases: BTreeMap<String, Succession>,
    /// The branches that were reported as locally committed, each with its database's round. Before a global commit, the leader
    /// has a proxy check any branch that lacks such a report. A later round voids the reports even if the same server stays: it
    /// may have been rebuilt from another in between.
    branch_reports: BTreeMap<(Xid, BranchId), u64>,
    /// The branches that have been registered and whose local commit is not reported yet, each with the stream of its proxy.
    in_phase_one: BTreeMap<(Xid, BranchId), SessionId>,
    /// The streams that have registered the branches of unfinished transactions.
    registrants: BTreeMap<Xid, BTreeMap<BranchId, SessionId>>,
}

/// Which of the healthiest proxies should get a task. The preference counts more than their load.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Preference {
    None,
    /// The proxy that has registered the branch. It has the definitions of the branch's tables.
    Registrant(SessionId),
    /// Any proxy but this one, which had the task before. Retries rotate through the proxies, because a client on any one of them
    /// may be blocking the task.
    After(SessionId),
}

/// Who has opened a stream.
pub(crate) struct ProxyIdentity {
    pub name: String,
    pub tenant: Arc<str>,
    /// The proxy's protocol version.
    pub version: u32,
}

impl Proxies {
    /// The address of a database, if a connected proxy serves it.
    pub(crate) fn address_of(&self, resource: &str) -> Option<&str> {
        let served = self.sessions.values().find_map(|session| session.resources.get(resource))?;
        Some(&served.address)
    }

    /// Adds a proxy. Fails, with advice for the operator, if a connected proxy serves a different database
    /// under the same name.
    ///
    /// `topology` has the primaries that the Raft log records, and `run` is the random id of this period of leadership.
    pub(crate) fn connect(
        &mut self,
        ProxyIdentity { name, tenant, version }: ProxyIdentity,
        resources: Vec<Resource>,
        outbox: mpsc::Sender<ToProxy>,
        topology: &Topology,
        run: u64,
    ) -> Result<SessionId, String> {
        if let Some(why) = resources.iter().find_map(|resource| self.name_conflict(&name, &tenant, resource))
        {
            return Err(why);
        }
        let id = SessionId(self.next);
        self.next += 1;
        let mut served = BTreeMap::new();
        for resource in resources {
            let name = resource.name.clone();
            let lineage = resource.lineage;
            let address = resource.address.clone();
            let settings = resource.settings.clone();

            // What is known under this name is kept only if it is the same database. The last argument of a new `Succession` is
            // its first round number. It lies far from those of other leaders and earlier streams, so that an old report is not
            // taken for one of the present round.
            let known = self.databases.remove(&name).filter(|known| known.lineage == lineage);
            let mut database = known.unwrap_or_else(|| {
                let logged = topology.primaries.get(&(name.clone(), lineage)).cloned();
                Succession::new(&resource, logged.unwrap_or_default(), run.wrapping_add(id.0 << 32))
            });
            database.connect(id, resource);
            self.databases.insert(name.clone(), database);
            let maintainer = Maintainer::Unassigned;
            served
                .insert(name, Served { lineage, address, settings, verdict: None, maintainer, outbox: None });
        }
        let outstanding = Outstanding::default();
        let health = self.departed.take(&name);
        self.sessions
            .insert(id, Session { name, tenant, version, resources: served, outbox, outstanding, health });
        Ok(id)
    }

    /// Detects two databases under one name. By their primaries alone, they would look like one database
    /// failing over.
    fn name_conflict(&self, proxy: &str, tenant: &str, new: &Resource) -> Option<String> {
        let lineage = new.lineage?;
        let name = &new.name;
        let address = &new.address;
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

    /// Sends each proxy the verdicts that it lacks. Returns whether any has changed. `has_lost_commits` tells, by resource name,
    /// whether a database has lost commits that no operator has acknowledged.
    pub(crate) fn send_verdicts(&mut self, has_lost_commits: impl Fn(&str) -> bool) -> bool {
        let mut changed = false;
        for (id, session) in &mut self.sessions {
            for (name, served) in &mut session.resources {
                let Some(database) = self.databases.get(name) else { continue };

                // The *view* is what this proxy has reported about the server that its address leads to. Its `standing` says
                // whether that server is the primary, is refused, or is still being decided on.
                let Some(view) = database.views.get(id) else { continue };
                let verdict = Verdict {
                    resource: name.clone(),
                    server: view.server.clone(),
                    standing: database.standing(view),
                    lost_commits: has_lost_commits(name),
                    progress: database.progress.newest(),
                };
                if served.verdict.as_ref() != Some(&verdict)
                    && session.outbox.try_send(ToProxy::Verdict(verdict.clone())).is_ok()
                {
                    // Proxies regularly write a time into the table `atone.progress`, so an older time there reveals a restore
                    // from a backup. `progress` is the newest one known. No request waits for it, so a verdict that differs only
                    // in that does not count as changed.
                    let previous =
                        served.verdict.take().map(|old| Verdict { progress: verdict.progress, ..old });
                    changed |= previous.as_ref() != Some(&verdict);
                    served.verdict = Some(verdict);
                }
            }
        }
        changed
    }

    /// Removes a proxy, and returns its tasks.
    pub(crate) fn disconnect(&mut self, id: SessionId) -> Option<Outstanding> {
        self.databases.values_mut().for_each(|database| drop(database.views.remove(&id)));
        self.in_phase_one.retain(|_, stream| *stream != id);
        let session = self.sessions.remove(&id)?;
        self.departed.add(session.name, session.health);
        Some(session.outstanding)
    }

    /// Whether a proxy is at this resource's primary. It is also true while the proxy has reported no server for it.
    pub(crate) fn is_at_primary(&self, id: SessionId, resource: &str) -> bool {
        self.databases.get(resource).is_none_or(|database| database.admits(id))
    }

    /// Whether this is the current primary. False until this leader has had a report for the resource.
    pub(crate) fn is_primary(&self, resource: &str, primary: &str) -> bool {
        self.databases.get(resource).is_some_and(|database| database.is_primary(primary))
    }

    /// Records that a branch is locally committed on `primary`.
    pub(crate) fn record_commit(&mut self, xid: Xid, branch: BranchId, resource: &str, primary: &str) {
        if let Some(database) = self.databases.get(resource).filter(|database| database.is_primary(primary)) {
            self.branch_reports.insert((xid, branch), database.round);
        }
    }

    /// Whether the branch is known to be locally committed on the current primary.
    pub(crate) fn is_committed(&self, xid: Xid, branch: BranchId, resource: &str) -> bool {
        let report = self.branch_reports.get(&(xid, branch));
        self.databases.get(resource).is_some_and(|database| report == Some(&database.round))
    }

    /// Notes that the proxy on this stream registers a branch. `end_phase_one` follows when the proxy reports its local commit.
    pub(crate) fn begin_phase_one(&mut self, stream: SessionId, branch: (Xid, BranchId)) {
        if self.sessions.contains_key(&stream) {
            self.in_phase_one.insert(branch, stream);
        }
    }

    /// The branches that are between their registration and the report of their local commit.
    pub(crate) fn in_phase_one(&self) -> impl Iterator<Item = (Xid, BranchId)> {
        self.in_phase_one.keys().copied()
    }

    /// The proxy has reported the local commit of this branch.
    pub(crate) fn end_phase_one(&mut self, branch: (Xid, BranchId)) {
        self.in_phase_one.remove(&branch);
    }

    /// Whether a connected proxy is about to commit this branch locally, and to report that.
    pub(crate) fn is_in_phase_one(&self, branch: (Xid, BranchId)) -> bool {
        self.in_phase_one.contains_key(&branch)
    }

    /// Drops the branch reports of a decided transaction.
    pub(crate) fn drop_branch_reports(&mut self, xid: Xid) {
        let first = (xid, BranchId::new(0));
        let last = (xid, BranchId::new(u64::MAX));
        let all = self.branch_reports.range(first..=last).map(|(key, _)| *key);
        let gone: Vec<_> = all.chain(self.in_phase_one.range(first..=last).map(|(key, _)| *key)).collect();
        for key in gone {
            self.branch_reports.remove(&key);
            self.in_phase_one.remove(&key);
        }
    }

    /// This stream has registered a branch of an undecided transaction.
    pub(crate) fn record_registrant(&mut self, stream: SessionId, xid: Xid, branch: BranchId) {
        // With a single proxy there is no choice to make.
        if self.sessions.len() > 1 {
            self.registrants.entry(xid).or_default().insert(branch, stream);
        }
    }

    /// A transaction needs no more tasks.
    pub(crate) fn forget_registrants(&mut self, xid: Xid) {
        self.registrants.remove(&xid);
    }

    /// Which proxy should make the first attempt at a branch's task.
    pub(crate) fn first_choice(&self, (xid, branch): (Xid, BranchId)) -> Preference {
        let registrant = self.registrants.get(&xid).and_then(|branches| branches.get(&branch));
        registrant.map_or(Preference::None, |stream| Preference::Registrant(*stream))
    }

    /// The healthiest of the proxies that can run a task.
    fn candidates(&self, target: &TaskTarget) -> impl Iterator<Item = (&SessionId, &Session)> {
        let able = self
            .sessions
            .iter()
            .filter(|(id, session)| session.serves(target) && self.is_at_primary(**id, &target.resource));
        let best = able.clone().map(|(_, session)| session.health.fitness(&target.resource)).min();
        able.filter(move |(_, session)| Some(session.health.fitness(&target.resource)) == best)
    }

    /// Whether a task that this proxy runs should go to another one: this one is slow or unusable, and a healthier one can run
    /// it.
    pub(crate) fn should_give_up(&self, id: SessionId, target: &TaskTarget) -> bool {
        let fitness = |session: &Session| session.health.fitness(&target.resource);
        let Some(own) = self.sessions.get(&id).map(fitness) else { return false };
        own >= Fitness::Slow && self.candidates(target).any(|(_, other)| fitness(other) < own)
    }

    /// Chooses the proxy for a task among the healthiest: the preferred one, or else the least busy.
    pub(crate) fn choose(
        &self,
        target: &TaskTarget,
        kind: TaskKind,
        preference: Preference,
    ) -> Option<SessionId> {
        // No task is sent while its outcome would not count. That is so until the primary is decided and logged, and while the
        // leader checks whether the database was restored from a backup (`progress`).
        if self.databases.get(&target.resource).is_some_and(|database| !database.is_settled()) {
            return None;
        }
        self.candidates(target)
            .filter(|(_, session)| session.outstanding.has_room_for(kind) && !session.outbox.is_closed())
            // Older proxies do not know `Operate`, the task for an operator's resolutions.
            .filter(|(_, session)| kind != TaskKind::Operate || session.version >= resolutions::SINCE_VERSION)
            .min_by_key(|(id, session)| {
                // The least key wins, and `false` comes before `true`. Among equally busy proxies, a retry goes to the next id
                // after `last`, and wraps around.
                let load = session.outstanding.len();
                match preference {
                    Preference::None => (false, load, false),
                    Preference::Registrant(registrant) => (**id != registrant, load, false),
                    Preference::After(last) => (**id == last, load, **id < last),
                }
            })
            .map(|(id, _)| *id)
    }

    /// Whether a connected proxy serves the branch's database, for its tenant, and is at the primary.
    pub(crate) fn reach(&self, target: &TaskTarget) -> bool {
        self.sessions
            .iter()
            .any(|(id, session)| session.serves(target) && self.is_at_primary(*id, &target.resource))
    }

    /// Why no proxy can run a task for this target, with advice for the operator. `None` if one can.
    pub(crate) fn unreached(&self, target: &TaskTarget) -> Option<String> {
        if self.reach(target) {
            return None;
        }
        let TaskTarget { resource, lineage, tenant, .. } = target;

        // Find the cause. The proxies may be at another server than the primary, be of another tenant, be missing, or serve
        // another database under this name.
        if let Some((id, _)) = self.sessions.iter().find(|(_, session)| session.serves(target)) {
            let database = self.databases.get(resource)?;
            return Some(format!(
                "no proxy reaches the primary: {}",
                database.refusal(database.views.get(id)?)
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
        let address = &served.address;
        let now = served.lineage.map_or_else(String::new, |l| l.to_string());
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
