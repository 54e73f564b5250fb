//! A database model: rows with locks, the undo table with its unique key, sessions that outlive their clients, lost
//! commit replies, and failover to a standby.
//!
//! A row's value is the list of its writers that were not undone. A dirty write, a lost write or a partial transaction
//! is therefore visible in the value.

mod connection;
mod outbox;
mod prepared;

pub(crate) use connection::Connection;
pub(crate) use outbox::{Due, Published};

use crate::checker::Checker;
use crate::environment::{Env, Place};
use atone_protocol::{BranchId, Xid};
use outbox::Outbox;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

/// The rows of each database's first table. There are few, to cause conflicts.
pub(crate) const HOT_ROWS: usize = 8;
/// Rows per database. Each of the others is a table of its own, so that tables are enlisted throughout a run.
pub(crate) const ROWS: usize = HOT_ROWS + 12;
/// How long a statement waits for a row lock.
const ROW_LOCK_WAIT: Duration = Duration::from_millis(1_500);
/// How long a guard insert waits before it kills the blocking session.
const ZOMBIE_AFTER: Duration = Duration::from_secs(2);

/// The table of a row.
pub(crate) fn table(row: usize) -> String {
    if row < HOT_ROWS { "t".to_owned() } else { format!("t{row}") }
}

/// A branch of a transaction.
pub(crate) type Branch = (Xid, BranchId);

/// The writer of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Writer {
    /// A branch.
    Branch(Xid, BranchId),
    /// A local transaction.
    Local(u64),
}

impl fmt::Display for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Branch(xid, branch) => write!(f, "{} of {}", short(branch), brief(*xid)),
            Self::Local(number) => write!(f, "local {number}"),
        }
    }
}

/// The end of an xid, for the trace.
pub(crate) fn brief(xid: Xid) -> String {
    xid.to_string()[20..].to_owned()
}

fn short(branch: &BranchId) -> String {
    branch.to_string()[12..].to_owned()
}

/// The value of a row.
pub(crate) type Value = Vec<Writer>;

/// The before and after image of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Image {
    pub row: usize,
    pub before: Value,
    pub after: Value,
}

/// A row of the undo table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Undo {
    /// The branch is committed locally, with these images.
    Normal(Vec<Image>),
    /// The branch can never commit. Holds the next session id at the time of the insert.
    Guard(u64),
    /// It was undone.
    Undone,
}

/// Why a command failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    /// The connection is lost, and the outcome is unknown.
    Lost,
    /// A lock wait timed out, or the key already exists. Nothing was done.
    No,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lock {
    Row(usize),
    Undo(Branch),
}

/// An open local transaction.
#[derive(Default)]
struct Session {
    rows: BTreeMap<usize, Value>,
    undo: BTreeMap<Branch, Option<Undo>>,
    /// Its messages by id, and whether each waits for a decision.
    messages: Vec<(Xid, Published, bool)>,
}

/// The previous values of what a commit changed, so that a failover can lose the commit.
#[derive(Default)]
struct Commit {
    rows: Vec<(usize, Value)>,
    undo: Vec<(Branch, Option<Undo>)>,
    messages: Vec<Xid>,
    /// It prepares its branch, and changes nothing yet.
    prepares: bool,
    /// Its branch, if it belongs to exactly one.
    of: Option<Branch>,
}

struct State {
    /// Identifies the primary. It increases with each start.
    epoch: u64,
    up: bool,
    rows: Vec<Value>,
    undo: BTreeMap<Branch, Undo>,
    outbox: Outbox,
    sessions: BTreeMap<u64, Session>,
    /// The sessions that are prepared.
    prepared: BTreeMap<Branch, u64>,
    next: u64,
    locks: BTreeMap<Lock, u64>,
    commits: Vec<Commit>,
}

impl State {
    /// A prepared session stays.
    fn end(&mut self, session: u64) {
        if !self.prepared.values().any(|prepared| *prepared == session) {
            self.sessions.remove(&session);
            self.locks.retain(|_, holder| *holder != session);
        }
    }
}

/// A database.
pub(crate) struct Database {
    pub number: usize,
    env: Arc<Env>,
    checker: Arc<Checker>,
    state: Mutex<State>,
    /// A lock was freed, or a session ended.
    freed: Notify,
    /// `atone.enlisted`.
    enlisted: Mutex<std::collections::BTreeSet<String>>,
}

impl Database {
    pub(crate) fn enlisted(&self) -> MutexGuard<'_, std::collections::BTreeSet<String>> {
        self.enlisted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn new(env: &Arc<Env>, checker: &Arc<Checker>, number: usize) -> Arc<Self> {
        let state = State {
            epoch: 1,
            up: true,
            rows: vec![Value::new(); ROWS],
            undo: BTreeMap::new(),
            outbox: Outbox::default(),
            sessions: BTreeMap::new(),
            prepared: BTreeMap::new(),
            next: 1,
            locks: BTreeMap::new(),
            commits: Vec::new(),
        };
        let (env, checker) = (Arc::clone(env), Arc::clone(checker));
        Arc::new(Self {
            number,
            env,
            checker,
            state: Mutex::new(state),
            freed: Notify::new(),
            enlisted: Mutex::default(),
        })
    }

    /// The resource's name.
    pub(crate) fn name(&self) -> String {
        format!("db{}", self.number)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current primary, or `None` while the database is down.
    pub(crate) fn epoch(&self) -> Option<u64> {
        let state = self.state();
        state.up.then_some(state.epoch)
    }

    /// Inspects the committed data.
    pub(crate) fn inspect<T>(&self, read: impl FnOnce(&[Value], &BTreeMap<Branch, Undo>) -> T) -> T {
        let state = self.state();
        read(&state.rows, &state.undo)
    }

    /// The number of open local transactions.
    pub(crate) fn open(&self) -> usize {
        self.state().sessions.len()
    }

    /// Sends a command and waits for the reply. A sent command runs even if its sender dies.
    async fn request<T: Send + 'static>(
        self: &Arc<Self>,
        proxy: usize,
        epoch: Option<u64>,
        command: impl Future<Output = Result<T, Refused>> + Send + 'static,
    ) -> Result<T, Refused> {
        let (here, there) = (Place::Proxy(proxy), Place::Database(self.number));
        let (reply, answer) = oneshot::channel();
        let me = Arc::clone(self);
        tokio::spawn(async move {
            if !me.env.travel(here, there).await || epoch.is_some_and(|epoch| me.epoch() != Some(epoch)) {
                return;
            }
            let answer = command.await;
            // Replies can be lost too.
            let lost = !me.env.faults_stopped() && me.env.random(0..150) == 0;
            if me.env.travel(there, here).await && !lost {
                let _ = reply.send(answer);
            }
        });
        answer.await.unwrap_or(Err(Refused::Lost))
    }

    /// Connects, and begins a local transaction.
    pub(crate) async fn begin(self: &Arc<Self>, proxy: usize) -> Result<Connection, Refused> {
        let me = Arc::clone(self);
        // If the reply is lost, the dropped connection ends the session.
        let begun = self.request(proxy, None, async move {
            let (session, epoch) = {
                let mut state = me.state();
                if !state.up {
                    return Err(Refused::Lost);
                }
                let session = state.next;
                state.next += 1;
                state.sessions.insert(session, Session::default());
                (session, state.epoch)
            };
            Ok(Connection { database: me, proxy, session, epoch, ended: false })
        });
        begun.await
    }

    async fn lock(&self, session: u64, lock: Lock, timeout: Duration) -> Result<(), Refused> {
        let deadline = Instant::now() + timeout;
        loop {
            let mut freed = pin!(self.freed.notified());
            freed.as_mut().enable();
            {
                let mut state = self.state();
                if !state.sessions.contains_key(&session) {
                    return Err(Refused::Lost);
                }
                match state.locks.get(&lock) {
                    None => {
                        state.locks.insert(lock, session);
                        return Ok(());
                    }
                    Some(holder) if *holder == session => return Ok(()),
                    Some(_) => {}
                }
            }
            if timeout_at(deadline, freed).await.is_err() {
                return Err(Refused::No);
            }
        }
    }

    /// Ends a session and discards its uncommitted changes.
    fn end(&self, session: u64) {
        self.state().end(session);
        self.freed.notify_waiters();
    }

    /// The undo row that a session sees while it holds the key's lock.
    fn record(&self, session: u64, branch: Branch) -> Result<Option<Undo>, Refused> {
        let state = self.state();
        let own = state.sessions.get(&session).ok_or(Refused::Lost)?;
        Ok(own.undo.get(&branch).cloned().unwrap_or_else(|| state.undo.get(&branch).cloned()))
    }

    fn set_record(&self, session: u64, branch: Branch, undo: Option<Undo>) -> Result<(), Refused> {
        let mut state = self.state();
        let own = state.sessions.get_mut(&session).ok_or(Refused::Lost)?;
        own.undo.insert(branch, undo);
        Ok(())
    }

    /// The only point at which the committed data changes.
    fn commit(&self, session: u64, of: Option<Branch>) -> Result<(), Refused> {
        {
            let mut state = self.state();
            let Session { rows, undo, messages } = state.sessions.remove(&session).ok_or(Refused::Lost)?;
            for (row, after) in &rows {
                self.checker.written(&self.name(), *row, (&state.rows[*row], after), of);
            }
            let does = |(row, after): (&usize, &Value)| Image {
                row: *row,
                before: state.rows[*row].clone(),
                after: after.clone(),
            };
            let does: Vec<Image> = rows.iter().map(does).collect();
            for (branch, undo) in undo.iter().filter_map(|(branch, undo)| Some((*branch, undo.as_ref()?))) {
                self.checker.recorded(branch, undo, &does);
            }
            let mut commit = Commit { of, ..Commit::default() };
            for (id, message, waiting) in messages {
                state.outbox.commit(id, message, waiting);
                commit.messages.push(id);
            }
            for (row, after) in rows {
                commit.rows.push((row, std::mem::replace(&mut state.rows[row], after)));
            }
            for (branch, undo) in undo {
                let before = match undo {
                    Some(undo) => state.undo.insert(branch, undo),
                    None => state.undo.remove(&branch),
                };
                commit.undo.push((branch, before));
            }
            if !commit.rows.is_empty() || !commit.undo.is_empty() {
                state.commits.push(commit);
            }
        }
        self.end(session);
        self.checker.check();
        Ok(())
    }

    /// Crashes, and loses all changes that are neither committed nor prepared.
    pub(crate) fn die(&self) {
        self.env.log(|| format!("{} dies", self.name()));
        let mut state = self.state();
        state.up = false;
        let sessions: Vec<u64> = state.sessions.keys().copied().collect();
        sessions.into_iter().for_each(|session| state.end(session));
        drop(state);
        self.freed.notify_waiters();
    }

    /// Starts again. Proxies see it as a new primary.
    pub(crate) fn start(&self) {
        let mut state = self.state();
        if std::mem::replace(&mut state.up, true) {
            return;
        }
        state.epoch += 1;
        let epoch = state.epoch;
        drop(state);
        self.env.log(|| format!("{} starts as primary {epoch}", self.name()));
    }

    /// Promotes a standby that lacks the last commits. It loses only commits that no decision can depend on yet,
    /// because Atone cannot repair a loss after a decision.
    pub(crate) fn fail_over(&self) {
        let most = self.env.random(1..4);
        let mut state = self.state();
        if state.up {
            return;
        }
        for _ in 0..most {
            let losable = |commit: &mut Commit| commit.of.is_some_and(|of| self.checker.may_be_lost(of));
            let Some(lost @ Commit { of: Some(branch), .. }) = state.commits.pop_if(losable) else { break };
            if lost.prepares
                && let Some(session) = state.prepared.remove(&branch)
            {
                state.end(session);
            }
            for (row, before) in lost.rows {
                state.rows[row] = before;
            }
            lost.messages.into_iter().for_each(|id| state.outbox.lose(id));
            for (key, before) in lost.undo {
                match before {
                    Some(undo) => drop(state.undo.insert(key, undo)),
                    None => drop(state.undo.remove(&key)),
                }
            }
            self.env
                .log(|| format!("{} fails over without {}", self.name(), Writer::Branch(branch.0, branch.1)));
        }
        drop(state);
        self.start();
    }

    /// Removes the undone records of finished transactions, and their guards if no older session is open.
    pub(crate) async fn sweep(
        self: &Arc<Self>,
        proxy: usize,
        finished: BTreeSet<Xid>,
        early: bool,
    ) -> Result<(), Refused> {
        let me = Arc::clone(self);
        let sweep = async move {
            let mut state = me.state();
            if !state.up {
                return Err(Refused::Lost);
            }
            let oldest = state.sessions.keys().next().copied().unwrap_or(u64::MAX);
            let keep = |(xid, _): &Branch, undo: &mut Undo| match undo {
                _ if !finished.contains(xid) => true,
                Undo::Normal(_) => true,
                Undo::Guard(since) => !early && oldest < *since,
                Undo::Undone => false,
            };
            state.undo.retain(keep);
            Ok(())
        };
        self.request(proxy, None, sweep).await
    }

    /// Deletes the records of committed branches.
    pub(crate) async fn forget(self: &Arc<Self>, proxy: usize, branch: Branch) -> Result<u64, Refused> {
        let me = Arc::clone(self);
        let forget = async move {
            let mut state = me.state();
            if !state.up {
                return Err(Refused::Lost);
            }
            state.undo.remove(&branch);
            Ok(state.epoch)
        };
        self.request(proxy, None, forget).await
    }
}
