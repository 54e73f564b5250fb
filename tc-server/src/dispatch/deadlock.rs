//! Deadlock detection: cycles in the wait-for graph, searched for whenever a new wait adds an edge.
//!
//! A request in the lock queue waits for transactions. A statement in a database waits for connections, which
//! the proxies report. Such a connection may itself wait here, for the transaction whose statement waits
//! there. If no member of a cycle waits here, a statement is interrupted in its database
//! (`database_deadlock`).

use super::errands::Errands;
use super::proxies::SessionId;
use super::turn::{Connection, Held, Turn, Want, Who, conflict, with_circle};
use super::waiters::Waiters;
use atone_protocol::{Refusal, Stuck, Xid};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Maximum row-lock waits that are tracked.
const MAX_STUCK: usize = 4096;
/// Maximum blocking connections tracked per statement.
const MAX_BLOCKERS: usize = 64;

/// The edges of the wait-for graph that are not in the lock queue.
#[derive(Debug, Default)]
pub(super) struct Graph {
    /// Statements that wait for row locks in their databases.
    stuck: BTreeMap<Connection, InDatabase>,
    /// The same, by global transaction.
    stuck_by: BTreeMap<Xid, BTreeSet<Connection>>,
    /// The connections they wait for, with the number of waiters.
    awaited: BTreeMap<Connection, usize>,
    /// Local transactions that wait for a global lock while holding row locks.
    locals: BTreeMap<Connection, (Want, Arc<Turn>)>,
    /// The connections of requests in the lock queue.
    queued: BTreeMap<Connection, Xid>,
    /// Reads whose results are held back, and locking reads that wait.
    readers: BTreeMap<Who, BTreeMap<u64, Reading>>,
    /// State and outbox for queries to proxies.
    pub errands: Errands,
}

/// A waiting read and the transactions it waits for.
#[derive(Debug)]
pub(super) struct Reading {
    pub behind: BTreeSet<Xid>,
    /// The refusal it gets as a deadlock victim. The cycle is added then.
    pub refusal: Refusal,
    pub turn: Arc<Turn>,
    /// A locking read ranks like a write when the victim is chosen. A plain read is the first choice.
    pub locks: bool,
}

#[derive(Debug)]
struct InDatabase {
    xid: Option<Xid>,
    by: Vec<Connection>,
    told_by: SessionId,
    /// The statement is being interrupted.
    yields: bool,
}

impl Graph {
    pub fn somebody_is_stuck(&self) -> bool {
        !self.stuck.is_empty()
    }

    /// Records that a connection's branch is queued for a global lock.
    pub fn waits(&mut self, connection: Connection, xid: Xid) {
        self.remove(&connection);
        self.queued.insert(connection, xid);
    }

    pub fn waits_no_more(&mut self, connection: &Connection) {
        self.queued.remove(connection);
    }

    /// Records that a local transaction outside any global one waits for a key.
    pub fn local_waits(&mut self, connection: Connection, want: Want, turn: Arc<Turn>) {
        self.remove(&connection);
        self.locals.insert(connection, (want, turn));
    }

    pub fn local_waits_no_more(&mut self, connection: &Connection) {
        self.locals.remove(connection);
    }

    /// A connection that waits here has its row locks, so earlier reports about it are stale.
    pub(super) fn waits_here(&self, connection: &Connection) -> bool {
        self.queued.contains_key(connection) || self.locals.contains_key(connection)
    }

    /// Records a waiting read.
    pub fn reader_waits(&mut self, who: Who, id: u64, reading: Reading) {
        self.readers.entry(who).or_default().insert(id, reading);
    }

    pub fn reader_waits_no_more(&mut self, who: &Who, id: u64) {
        if let Some(readings) = self.readers.get_mut(who) {
            readings.remove(&id);
            if readings.is_empty() {
                self.readers.remove(who);
            }
        }
    }

    /// Fails the waiting locking reads of a transaction that has been decided.
    pub fn fail_lockers(&mut self, xid: Xid, own: &Refusal) {
        let readings = self.readers.get(&Who::Global(xid)).into_iter().flat_map(BTreeMap::values);
        readings.filter(|reading| reading.locks).for_each(|reading| reading.turn.fail(own.clone()));
    }

    /// Whether `who` has a waiting read that takes no locks.
    fn only_reads(&self, who: &Who) -> bool {
        self.readers.get(who).is_some_and(|readings| readings.values().any(|reading| !reading.locks))
    }

    /// Fails the waiting reads of a deadlock victim. Returns whether there were any.
    pub fn fail_readers(&mut self, who: &Who, circle: &[Who]) -> bool {
        let Some(readings) = self.readers.remove(who) else { return false };
        for Reading { refusal, turn, .. } in readings.into_values() {
            turn.fail(with_circle(refusal, circle));
        }
        true
    }

    /// Records a proxy's report of a row-lock wait. If the statement waits, returns the node from which to
    /// search for a cycle.
    pub fn tell(&mut self, told_by: SessionId, stuck: Stuck) -> Option<Who> {
        let connection = Connection::new(&stuck.resource, stuck.session)?;
        // Another proxy may see the same wait without knowing its transaction.
        let known = self.stuck.get(&connection);
        if known.is_some_and(|known| known.told_by != told_by && known.xid.is_some() && stuck.xid.is_none()) {
            return None;
        }
        let by = stuck.by.iter().take(MAX_BLOCKERS);
        let by: Vec<_> = by.filter_map(|number| Connection::new(&stuck.resource, *number)).collect();
        self.remove(&connection);
        if by.is_empty() || self.stuck.len() >= MAX_STUCK {
            self.forget_bound();
            return None;
        }
        self.insert(connection.clone(), InDatabase { xid: stuck.xid, by, told_by, yields: false });
        self.forget_bound();
        self.ask_whose();
        Some(self.owner(&connection))
    }

    fn insert(&mut self, connection: Connection, stuck: InDatabase) {
        for other in &stuck.by {
            *self.awaited.entry(other.clone()).or_default() += 1;
        }
        if let Some(xid) = stuck.xid {
            self.stuck_by.entry(xid).or_default().insert(connection.clone());
        }
        self.stuck.insert(connection, stuck);
    }

    fn remove(&mut self, connection: &Connection) {
        let Some(stuck) = self.stuck.remove(connection) else { return };
        for other in &stuck.by {
            if let Some(count) = self.awaited.get_mut(other) {
                *count -= 1;
                if *count == 0 {
                    self.awaited.remove(other);
                }
            }
        }
        if let Some((xid, all)) = stuck.xid.and_then(|xid| Some((xid, self.stuck_by.get_mut(&xid)?))) {
            all.remove(connection);
            if all.is_empty() {
                self.stuck_by.remove(&xid);
            }
        }
    }

    /// The connections that block others and are not reported as waiting themselves.
    pub(super) fn awaited(&self) -> impl Iterator<Item = &Connection> {
        self.awaited.keys().filter(|connection| !self.stuck.contains_key(connection))
    }

    /// Whether any statement is reported to wait for this connection.
    pub(super) fn is_awaited(&self, connection: &Connection) -> bool {
        self.awaited.contains_key(connection)
    }

    fn forget_bound(&mut self) {
        let awaited = &self.awaited;
        self.errands.keep(|connection| awaited.contains_key(connection));
    }

    /// Marks a statement as being interrupted. It leaves the graph until it is reported again.
    pub(super) fn yields(&mut self, connection: &Connection) {
        if let Some(stuck) = self.stuck.get_mut(connection) {
            stuck.yields = true;
        }
    }

    /// A transaction's statements that wait in their databases, each with the proxy that reported it.
    pub(super) fn stuck_of(&self, xid: Xid) -> impl Iterator<Item = (&Connection, SessionId)> {
        let own = self.stuck_by.get(&xid).into_iter().flatten();
        let own = own.filter_map(|connection| Some((connection, self.stuck.get(connection)?)));
        own.filter(|(connection, stuck)| self.counts(connection, stuck)).map(|(c, stuck)| (c, stuck.told_by))
    }

    /// The connections that this one waits for in its database, if any.
    pub(super) fn waits_there(&self, connection: &Connection) -> Option<&[Connection]> {
        let stuck = self.stuck.get(connection).filter(|stuck| self.counts(connection, stuck));
        stuck.map(|stuck| stuck.by.as_slice())
    }

    /// Whether the report is still valid, as far as the leader knows.
    fn counts(&self, connection: &Connection, stuck: &InDatabase) -> bool {
        !stuck.yields && !self.waits_here(connection)
    }

    /// Drops the reports of a disconnected proxy.
    pub fn forget(&mut self, told_by: SessionId) {
        let told = self.stuck.iter().filter(|(_, stuck)| stuck.told_by == told_by);
        for connection in told.map(|(connection, _)| connection.clone()).collect::<Vec<_>>() {
            self.remove(&connection);
        }
        self.errands.forget(told_by);
    }

    pub(super) fn owner(&self, connection: &Connection) -> Who {
        let told = self.stuck.get(connection).and_then(|stuck| stuck.xid);
        let queued = || self.queued.get(connection).copied();
        match told.or_else(queued).or_else(|| self.errands.bound(connection)) {
            Some(xid) => Who::Global(xid),
            None => Who::Local(connection.clone()),
        }
    }

    pub fn fail_local(&mut self, connection: &Connection, circle: &[Who], held: Held<'_>) {
        let Some((want, turn)) = self.locals.remove(connection) else { return };
        match held.others(&want, None).into_iter().next() {
            Some((holder, status)) => turn.fail(with_circle(conflict(&want.lock, holder, status), circle)),
            // The key has been released meanwhile.
            None => turn.call(),
        }
    }
}

impl Waiters {
    fn waits_for(&self, who: &Who, held: Held<'_>) -> BTreeSet<Who> {
        let graph = &self.graph;
        let mut found = BTreeSet::new();
        let in_database = |connection: &Connection| {
            let by = graph.waits_there(connection).unwrap_or_default();
            by.iter().map(|other| graph.owner(other)).collect::<Vec<_>>()
        };
        match who {
            Who::Global(xid) => {
                found.extend(self.queued_behind(*xid, held).into_iter().map(Who::Global));
                graph.stuck_of(*xid).for_each(|(connection, _)| found.extend(in_database(connection)));
            }
            Who::Local(connection) => {
                if let Some((want, _)) = graph.locals.get(connection) {
                    let others = held.others(want, None);
                    found.extend(others.into_iter().map(|(other, _)| Who::Global(other)));
                }
                found.extend(in_database(connection));
            }
        }
        let readings = graph.readers.get(who).into_iter().flat_map(BTreeMap::values);
        found.extend(readings.flat_map(|reading| &reading.behind).map(|xid| Who::Global(*xid)));
        found.remove(who);
        found
    }

    /// A shortest cycle through `who`, starting there. Shortest, so that the victim is never a mere
    /// bystander.
    fn circle(&self, who: &Who, held: Held<'_>) -> Option<Vec<Who>> {
        let mut reached: BTreeMap<Who, Who> = BTreeMap::new();
        let mut next = VecDeque::from([who.clone()]);
        while let Some(at) = next.pop_front() {
            for behind in self.waits_for(&at, held) {
                if behind == *who {
                    let before = |last: &Who| reached.get(last).cloned();
                    let mut circle: Vec<Who> = std::iter::successors(Some(at), before).collect();
                    circle.reverse();
                    return Some(circle);
                }
                if !reached.contains_key(&behind) {
                    reached.insert(behind.clone(), at.clone());
                    next.push_back(behind);
                }
            }
        }
        None
    }

    /// Chooses the victim of a cycle through `who`, and returns the cycle starting at the victim.
    ///
    /// The order of preference is a plain read, a local transaction, then the youngest global transaction. A
    /// statement that waits in a database is chosen only if nothing waits here, because it must be
    /// interrupted.
    pub(super) fn yielding(&self, who: &Who, held: Held<'_>) -> Option<(Who, Vec<Who>)> {
        let mut circle = self.circle(who, held)?;
        let rank = |who: &Who| match who {
            _ if self.graph.only_reads(who) => Some((3, None)),
            Who::Local(connection) => self.graph.locals.contains_key(connection).then_some((2, None)),
            Who::Global(xid) if self.graph.readers.contains_key(who) || self.is_kept_waiting(*xid, held) => {
                Some((1, Some(*xid)))
            }
            Who::Global(xid) => self.graph.stuck_of(*xid).next().map(|_| (0, Some(*xid))),
        };
        let (at, _) = circle
            .iter()
            .enumerate()
            .filter_map(|(at, who)| Some((at, rank(who)?)))
            .max_by(|a, b| a.1.cmp(&b.1))?;
        circle.rotate_left(at);
        Some((circle[0].clone(), circle))
    }
}
