//! The invariant checker. It sees all databases and coordinators, and checks at every local commit, after every applied
//! log entry, and at the end. The simulated components never act on its data.
//!
//! It checks atomicity, that decisions are final, that no write overwrites undecided data, that no undo blocks, that
//! undo restores exactly, that undecided writes hold their locks, that checked reads see only committed data, that
//! replies to clients are true, that a guard stops its branch, that undo records match the writes, that replicas agree,
//! that no strict transaction commits without a failed write, that no write commits after a load of uncommitted data, and that all
//! work finishes.
//! The checks of TCC branches, sagas and messages are in `targets`.

use crate::begins::Begins;
use crate::coordinators::Coordinators;
use crate::database::{Branch, Database, Image, Undo, Value, Writer, brief, table};
use crate::environment::Env;
use crate::open_branches::Awaited;
use atone_protocol::{LockKey, Xid};
use atone_tc_server::state::{BranchStatus, Decision, Kind, State, Transaction};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// A state is hashed only after it has been stable for this long, because a hash costs as much as a snapshot.
const REST: Duration = Duration::from_millis(20);

/// The lock key of a row.
pub(crate) fn key(row: usize) -> LockKey {
    LockKey::new(&table(row), "PRIMARY", &[row as u8], &row.to_string())
}

#[derive(Default)]
struct Memory {
    /// The decisions, as first seen on any node.
    decided: BTreeMap<Xid, bool>,
    /// A client has requested their commit.
    commit_requested: BTreeSet<Xid>,
    /// Their outcome was reported to a coordinator.
    reported: BTreeSet<Branch>,
    /// Clients were told that these are locally committed, or rely on their writes.
    acknowledged: BTreeMap<Branch, Vec<(usize, usize)>>,
    /// Clients were told that these are not, and never will be.
    failed: BTreeSet<Branch>,
    /// The databases in which a strict transaction's last write has failed.
    unrepeated: BTreeSet<(Xid, usize)>,
    /// The row that each transaction has loaded.
    loads: BTreeMap<Xid, Value>,
    /// A guard was committed for these branches.
    guarded: BTreeSet<Branch>,
    /// The XA branches that were prepared.
    prepared: BTreeSet<Branch>,
    /// The state hash after each log entry.
    hashes: BTreeMap<u64, u32>,
    /// For each node: its last seen log index, since when, and whether its state was compared there.
    places: BTreeMap<usize, (u64, Option<Instant>, bool)>,
    furthest: u64,
    /// The length of each row's committed prefix of writers.
    committed_prefix: BTreeMap<(usize, usize), usize>,
}

/// The invariant checker.
pub(crate) struct Checker {
    pub begins: Begins,
    pub awaited: Awaited,
    env: Arc<Env>,
    coordinators: Arc<Coordinators>,
    databases: OnceLock<Vec<Weak<Database>>>,
    memory: Mutex<Memory>,
}

fn decision(tx: &Transaction) -> Option<bool> {
    tx.decision.as_ref().map(|decision| matches!(decision, Decision::Commit))
}

impl Checker {
    pub(crate) fn new(env: &Arc<Env>, coordinators: &Arc<Coordinators>) -> Arc<Self> {
        let (env, coordinators) = (Arc::clone(env), Arc::clone(coordinators));
        Arc::new(Self {
            begins: Begins::new(&env),
            awaited: Awaited::default(),
            env,
            coordinators,
            databases: OnceLock::new(),
            memory: Mutex::default(),
        })
    }

    /// Sets the databases to check.
    pub(crate) fn watch(&self, databases: &[Arc<Database>]) {
        let _ = self.databases.set(databases.iter().map(Arc::downgrade).collect());
    }

    fn databases(&self) -> impl Iterator<Item = Arc<Database>> + '_ {
        self.databases.get().into_iter().flatten().filter_map(Weak::upgrade)
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The decision, if any node has applied one.
    pub(crate) fn decided(&self, xid: Xid) -> Option<bool> {
        if let Some(known) = self.memory().decided.get(&xid) {
            return Some(*known);
        }
        let look = |state: &State| state.transaction(xid).and_then(decision);
        self.coordinators.all().find_map(|(_, node)| node.cluster.node()?.read(look))
    }

    /// A client requests the commit. From now on, a failover must not lose the transaction's branches.
    pub(crate) fn requests_commit(&self, xid: Xid) {
        self.memory().commit_requested.insert(xid);
    }

    /// A proxy reports the outcome of a branch.
    pub(crate) fn reports(&self, branch: Branch) {
        self.memory().reported.insert(branch);
    }

    /// A client is told that its branch is committed, or relies on its writes while it is open.
    pub(crate) fn branch_committed(&self, branch: Branch, rows: Vec<(usize, usize)>) {
        self.memory().acknowledged.insert(branch, rows);
    }

    /// A branch whose writes were acknowledged has rolled back before any commit. Its transaction may commit without it.
    pub(crate) fn withdrawn(&self, branch: Branch) {
        self.memory().acknowledged.remove(&branch);
    }

    /// A client is told that its branch has failed.
    pub(crate) fn failed(&self, branch: Branch) {
        self.memory().failed.insert(branch);
        let by = Writer::Branch(branch.0, branch.1);
        if self
            .databases()
            .any(|database| database.inspect(|rows, _| rows.iter().any(|row| row.contains(&by))))
        {
            self.env.violate(|| format!("{by} was reported as failed, and is committed"));
        }
    }

    /// A client has the outcome of a write. Unless it `has_failed`, it may have repeated an earlier one.
    pub(crate) fn write_ended(&self, xid: Xid, database: usize, has_failed: bool) {
        match has_failed && xid.is_strict() {
            true => self.memory().unrepeated.insert((xid, database)),
            false => self.memory().unrepeated.remove(&(xid, database)),
        };
    }

    /// Checks a committed undo row. A branch's record must match the changes in `rows`.
    pub(crate) fn recorded(&self, branch: Branch, undo: &Undo, rows: &[Image]) {
        let by = Writer::Branch(branch.0, branch.1);
        let mut memory = self.memory();
        match undo {
            Undo::Guard(_) => drop(memory.guarded.insert(branch)),
            Undo::Undone => {}
            Undo::Normal(images) => {
                if memory.guarded.contains(&branch) {
                    self.env.violate(|| format!("{by} commits after its guard"));
                }
                if memory.failed.contains(&branch) {
                    self.env.violate(|| format!("{by} commits after it was reported as failed"));
                }
                if images != rows {
                    self.env.violate(|| format!("{by} records {images:?} and does {rows:?}"));
                }
            }
        }
    }

    /// An XA branch is prepared. It must commit after its transaction, and not before.
    pub(crate) fn prepared(&self, branch: Branch) {
        self.memory().prepared.insert(branch);
    }

    /// Whether no decision or report depends on the branch yet.
    pub(crate) fn may_be_lost(&self, branch: Branch) -> bool {
        let memory = self.memory();
        !memory.commit_requested.contains(&branch.0) && !memory.reported.contains(&branch)
    }

    /// Checks a committed write. It must not follow its transaction's commit, or overwrite undecided data unless both
    /// are counter updates.
    pub(crate) fn written(
        &self,
        database: &str,
        row: usize,
        (before, after): (&Value, &Value),
        of: Option<Branch>,
    ) {
        let is_counter_update = |writer: Writer| self.env.mix.is_counter_update(writer, row);
        let shares = of
            .map(|(xid, branch)| Writer::Branch(xid, branch))
            .or(after.last().copied())
            .is_some_and(is_counter_update);
        for by in before.iter().filter(|by| !(shares && is_counter_update(**by))) {
            if let Writer::Branch(xid, _) = by
                && of.is_none_or(|(own, _)| own != *xid)
                && self.decided(*xid) != Some(true)
            {
                self.env.violate(|| {
                    format!("row {row} of {database} is written over {by}, which is not committed")
                });
            }
        }
        let Some((xid, branch)) = of else { return };
        let adds = after.last() == Some(&Writer::Branch(xid, branch)) && after.len() > before.len();
        let is_xa = self.memory().prepared.contains(&(xid, branch));
        if adds && (self.decided(xid) == Some(true)) != is_xa {
            let (by, when) = (
                Writer::Branch(xid, branch),
                if is_xa { "without its transaction" } else { "after its transaction did" },
            );
            self.env.violate(|| format!("{by} commits in {database} {when}"));
        }
        if !adds && after.len() + 1 != before.len() {
            self.env.violate(|| format!("row {row} of {database} becomes {after:?} from {before:?}"));
        }
    }

    /// Checks an outcome that a client received.
    pub(crate) fn answered(&self, xid: Xid, committed: bool) {
        let decided = self.decided(xid);
        if decided != Some(committed) {
            self.env.violate(|| {
                format!("{} was reported as committed: {committed}; it is {decided:?}", brief(xid))
            });
        }
    }

    /// A transaction has loaded this row. The promise about loads leaves out counter updates.
    pub(crate) fn loaded(&self, xid: Xid, row: usize, mut value: Value) {
        value.retain(|by| !self.env.mix.is_counter_update(*by, row));
        self.memory().loads.insert(xid, value);
    }

    /// Checks that a read returned only committed data.
    pub(crate) fn read(&self, what: &str, value: &Value) {
        for by in value {
            if let Writer::Branch(xid, _) = by
                && self.decided(*xid) != Some(true)
            {
                self.env.violate(|| format!("{what} returns {by}, which is not committed"));
            }
        }
    }

    /// Runs all checks if a coordinator has applied a new entry.
    pub(crate) fn check_if_changed(&self) {
        let news = self.coordinators.all().any(|(number, there)| {
            let place = self.memory().places.get(&number).map(|(place, ..)| *place);
            there.cluster.node().is_some_and(|node| place != Some(node.applied()))
        });
        if news {
            self.check();
        }
    }

    /// Runs all checks.
    pub(crate) fn check(&self) {
        let running =
            self.coordinators.all().filter_map(|(number, there)| Some((number, there.cluster.node()?)));
        let nodes: Vec<_> = running.collect();
        for (number, node) in &nodes {
            let fresh = node.read(|state| self.compare(*number, node.applied(), state));
            for (xid, branches) in fresh {
                self.all_are_committed(xid, &branches);
            }
        }
        // A lagging node does not have all locks.
        let furthest = self.memory().furthest;
        if let Some((_, node)) = nodes.iter().find(|(_, node)| node.applied() == furthest) {
            node.read(|state| self.all_are_locked(state));
        }
    }

    /// Checks that decisions are final and that equal logs give equal states. Returns the newly committed transactions.
    fn compare(&self, node: usize, applied: u64, state: &State) -> Vec<(Xid, Vec<Branch>)> {
        let mut memory = self.memory();
        memory.furthest = memory.furthest.max(applied);
        let mut fresh = Vec::new();
        let (place, since, compared) = memory.places.get(&node).copied().unwrap_or_default();
        if (place, compared) == (applied, true) {
            return fresh;
        }
        for (xid, tx) in state.transactions() {
            let Some(committed) = decision(tx) else { continue };
            match memory.decided.insert(xid, committed) {
                None if committed => {
                    let real = tx.branches.iter().filter(|(_, b)| {
                        b.status != BranchStatus::Failed && matches!(b.kind, Kind::At | Kind::Xa)
                    });
                    fresh.push((xid, real.map(|(id, _)| (xid, *id)).collect()));
                }
                Some(before) if before != committed => {
                    self.env.violate(|| format!("the decision about {} has changed", brief(xid)));
                }
                None | Some(_) => {}
            }
        }
        let since = since.filter(|_| place == applied).unwrap_or_else(Instant::now);
        let rests = since.elapsed() >= REST;
        memory.places.insert(node, (applied, Some(since), rests));
        if !rests {
            return fresh;
        }
        let hash = state.hash();
        let known = *memory.hashes.entry(applied).or_insert(hash);
        if known != hash {
            self.env.violate(|| format!("node {} has a different state after entry {applied}", node + 1));
        }
        fresh
    }

    fn all_are_committed(&self, xid: Xid, branches: &[Branch]) {
        self.env.log(|| format!("{} is committed, {} branches", brief(xid), branches.len()));
        if self.memory().unrepeated.iter().any(|(failed, _)| *failed == xid) {
            self.env.violate(|| format!("{} is committed without a failed write", brief(xid)));
        }
        let loaded = self.memory().loads.remove(&xid);
        if let Some(value) = loaded.filter(|_| !branches.is_empty()) {
            self.read(&format!("a load of the committed {}", brief(xid)), &value);
        }
        for (xid, branch) in branches {
            let by = Writer::Branch(*xid, *branch);
            let there = |db: Arc<Database>| {
                db.prepared_now().contains(&(*xid, *branch))
                    || db.inspect(|rows, _| rows.iter().any(|row| row.contains(&by)))
            };
            if !self.databases().any(there) {
                self.env.violate(|| format!("{} is committed without {by}", brief(*xid)));
            }
        }
    }

    fn all_are_locked(&self, state: &State) {
        let mut memory = self.memory();
        for database in self.databases() {
            let name = database.name();
            database.inspect(|rows, _| {
                for (row, value) in rows.iter().enumerate() {
                    // A committed prefix needs no second check.
                    let committed_prefix = memory.committed_prefix.entry((database.number, row)).or_default();
                    let is_committed = |by: &&Writer| match by {
                        Writer::Branch(xid, _) => state.transaction(*xid).and_then(decision) == Some(true),
                        Writer::Local(_) => true,
                    };
                    *committed_prefix += value[*committed_prefix..].iter().take_while(is_committed).count();
                    for by in &value[*committed_prefix..] {
                        let Writer::Branch(xid, _) = by else { continue };
                        let open = state.transaction(*xid).is_none_or(|tx| decision(tx) != Some(true));
                        let hold = state.locks().hold(&name, &key(row));
                        if open && !hold.is_some_and(|hold| hold.is_by(*xid)) {
                            self.env.violate(|| {
                                format!("row {row} of {name} has {by}, and {} does not hold it", brief(*xid))
                            });
                        }
                    }
                }
            });
        }
    }

    /// Describes some unfinished work, or returns `None` if all is done.
    pub(crate) fn unfinished(&self) -> Option<String> {
        let Some((_, leader)) = self.coordinators.leaders().next() else {
            return Some("there is no leader".to_owned());
        };
        let open = leader.node().read(|state| {
            let mut open = state.active().chain(state.unfinished()).map(|(xid, tx)| (xid, tx.status()));
            open.next().map(|(xid, status)| format!("{} is {status:?}", brief(xid)))
        });
        let locked = || leader.node().read(|s| (!s.locks().is_empty()).then(|| "a lock is held".to_owned()));
        let left = || {
            self.databases().find_map(|database| {
                let left =
                    database.inspect(|_, undo| undo.iter().next().map(|(key, undo)| (*key, undo.clone())));
                let left =
                    left.map(|((xid, branch), undo)| format!("{}: {undo:?}", Writer::Branch(xid, branch)));
                let left = left
                    .or_else(|| (database.open() > 0).then(|| "a session is open or prepared".to_owned()));
                let left = left.or_else(|| database.has_messages().then(|| "a message is left".to_owned()));
                left.map(|what| format!("{}: {what}", database.name()))
            })
        };
        open.or_else(locked).or_else(left)
    }

    /// The final check: each row holds exactly the committed writes. Returns the numbers of commits, rollbacks and
    /// prepared branches.
    pub(crate) fn final_check(&self) -> (usize, usize, usize) {
        self.check();
        let memory = self.memory();
        let mut found: BTreeMap<Writer, Vec<(usize, usize)>> = BTreeMap::new();
        for database in self.databases() {
            database.inspect(|rows, _| {
                for (row, value) in rows.iter().enumerate() {
                    value.iter().for_each(|by| found.entry(*by).or_default().push((database.number, row)));
                }
            });
        }
        for by in found.keys() {
            if let Writer::Branch(xid, _) = by
                && memory.decided.get(xid) != Some(&true)
            {
                self.env.violate(|| format!("{by} is still there, and was not committed"));
            }
        }
        for ((xid, branch), rows) in &memory.acknowledged {
            let (by, committed) = (Writer::Branch(*xid, *branch), memory.decided.get(xid) == Some(&true));
            if committed && found.get(&by) != Some(rows) {
                self.env.violate(|| format!("{by} was committed, and wrote {rows:?}: {:?}", found.get(&by)));
            }
        }
        let committed = memory.decided.values().filter(|committed| **committed).count();
        (committed, memory.decided.len() - committed, memory.prepared.len())
    }
}
