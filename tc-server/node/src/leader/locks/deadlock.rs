//! Deadlock detection: cycles in the wait-for graph, searched for whenever a new wait adds an edge.
//!
//! A request in the lock queue waits for transactions. A statement in a database waits for connections, which
//! the proxies report. Such a connection may itself wait here, for the transaction whose statement waits
//! there. If no member of a cycle waits here, a statement is interrupted in its database
//! (`database_deadlock`).
//!
//! "Here" means at the leader. A node of the graph is a `Party`: a global transaction, or a session outside any.
//!
//! The edges come from five places:
//!
//! * The lock queue (`Waiters`), in which the Registers of branches wait.
//! * The reservations, which are places in the queue that sessions take before their row locks.
//! * The lock checks of local transactions, and the reads that wait for a decision. Both are in `Graph`.
//! * The *yielding* waits, such as that of a commit for the transactions whose undecided rows it has read. In a cycle they give
//!   way without an error.
//! * The row-lock waits inside databases.
//!
//! A cycle is a list of parties in which each waits for the next, and the last for the first. `Held` gives read access to the
//! global locks. Its `others(want, None)` lists the holders that conflict with the request of a local transaction.
//!
//! A `Connection` is a database's name with the id of one connection there. A `SessionId` is no database session: it names a
//! proxy's stream to the leader. A `Wakeup` belongs to one waiting request, and either makes it try again or fails it.

use super::yielding::YieldingWaits;
use super::{
    database_deadlock::ProxyQueries,
    wait::{Actor, Connection, Held, LockRequest, Party, Wait, WaitKind, Wakeup, conflict, with_cycle},
    waiters::Waiters,
};
use crate::leader::proxies::SessionId;
use atone_protocol::{Refusal, RowLockWait, Xid};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum row-lock waits that are tracked.
const MAX_ROW_LOCK_WAITS: usize = 4096;
/// Maximum blocking connections tracked per statement.
const MAX_BLOCKERS: usize = 64;

/// The edges of the wait-for graph that are not in the lock queue.
#[derive(Debug, Default)]
pub(in crate::leader) struct Graph {
    /// Statements that wait for row locks in their databases.
    row_waits: BTreeMap<Connection, RowWait>,
    /// The connections in `row_waits`, by global transaction.
    row_waits_by_xid: BTreeMap<Xid, BTreeSet<Connection>>,
    /// The connections that the statements in `row_waits` wait for, each with its number of waiters.
    awaited: BTreeMap<Connection, usize>,
    /// Local transactions that wait for a global lock while holding row locks.
    locals: BTreeMap<Connection, (LockRequest, Arc<Wakeup>)>,
    /// The connections of requests in the lock queue.
    queued: BTreeMap<Connection, Xid>,
    /// Reads whose results are held back, and locking reads that wait, by party and then by the read's id.
    readers: BTreeMap<Party, BTreeMap<u64, WaitingRead>>,
    /// The waits that end without an error if they would close a cycle.
    pub yielding: YieldingWaits,
    /// The global transaction of each blocking connection, as far as the proxies have told it, and the requests that are still to
    /// be sent to them.
    pub queries: ProxyQueries,
}

/// A waiting read and the transactions it waits for.
#[derive(Debug)]
pub(in crate::leader) struct WaitingRead {
    /// The writers that it waits for.
    pub behind: BTreeSet<Xid>,
    /// The refusal it gets as a deadlock victim. The cycle is added then.
    pub refusal: Refusal,
    pub wakeup: Arc<Wakeup>,
    /// A locking read ranks like a write when the victim is chosen. A plain read is the first choice.
    pub locks: bool,
}

/// A statement that waits for row locks in its database, as a proxy has reported it.
#[derive(Debug)]
struct RowWait {
    xid: Option<Xid>,
    /// The connections that block it.
    by: Vec<Connection>,
    /// The proxy that has reported it.
    reporter: SessionId,
    /// When it was first reported.
    since: Instant,
    /// The statement is being interrupted.
    interrupting: bool,
}

impl Graph {
    pub(crate) fn has_row_lock_waits(&self) -> bool {
        !self.row_waits.is_empty()
    }

    /// Records that a connection's branch is queued for a global lock. Any report of its wait in the database is stale, and is
    /// dropped.
    pub(crate) fn waits(&mut self, connection: Connection, xid: Xid) {
        self.remove(&connection);
        self.queued.insert(connection, xid);
    }

    pub(crate) fn stop_waiting(&mut self, connection: &Connection) {
        self.queued.remove(connection);
    }

    /// Records that a local transaction outside any global one waits for a key.
    pub(crate) fn local_waits(&mut self, connection: Connection, want: LockRequest, wakeup: Arc<Wakeup>) {
        self.remove(&connection);
        self.locals.insert(connection, (want, wakeup));
    }

    pub(crate) fn local_stop_waiting(&mut self, connection: &Connection) {
        self.locals.remove(connection);
    }

    /// Whether the connection waits at the leader. It then runs no statement in its database, so earlier reports about it are
    /// stale.
    pub(in crate::leader) fn waits_for_global_lock(&self, connection: &Connection) -> bool {
        self.queued.contains_key(connection) || self.locals.contains_key(connection)
    }

    /// Records a waiting read.
    pub(crate) fn reader_waits(&mut self, who: Party, id: u64, reading: WaitingRead) {
        self.readers.entry(who).or_default().insert(id, reading);
    }

    pub(crate) fn reader_stop_waiting(&mut self, who: &Party, id: u64) {
        if let Some(readings) = self.readers.get_mut(who) {
            readings.remove(&id);
            if readings.is_empty() {
                self.readers.remove(who);
            }
        }
    }

    /// Fails the waiting locking reads of a transaction that has been decided, with the refusal `own`.
    pub(crate) fn fail_lockers(&mut self, xid: Xid, own: &Refusal) {
        let readings = self.readers.get(&Party::Global(xid)).into_iter().flat_map(BTreeMap::values);
        readings.filter(|reading| reading.locks).for_each(|reading| reading.wakeup.fail(own.clone()));
    }

    /// Whether `who` has a waiting read that takes no locks. It may have other waits too.
    fn has_plain_read(&self, who: &Party) -> bool {
        self.readers.get(who).is_some_and(|readings| readings.values().any(|reading| !reading.locks))
    }

    /// Fails the waiting reads of a deadlock victim. Returns whether there were any.
    pub(crate) fn fail_readers(&mut self, who: &Party, cycle: &[Party]) -> bool {
        let Some(readings) = self.readers.remove(who) else { return false };
        for WaitingRead { refusal, wakeup, .. } in readings.into_values() {
            wakeup.fail(with_cycle(refusal, cycle));
        }
        true
    }

    /// Records a proxy's report of a row-lock wait. If the statement waits, returns the node from which to
    /// search for a cycle.
    pub(crate) fn report_row_wait(&mut self, reporter: SessionId, report: RowLockWait) -> Option<Party> {
        let connection = Connection::new(&*report.resource, report.session)?;
        // Another proxy may see the same wait without knowing its transaction. Its report must not replace one that names the
        // transaction.
        let known = self.row_waits.get(&connection);
        if known
            .is_some_and(|known| known.reporter != reporter && known.xid.is_some() && report.xid.is_none())
        {
            return None;
        }
        let since = known.map_or_else(Instant::now, |known| known.since);
        let by = report.by.iter().take(MAX_BLOCKERS);
        let by: Vec<_> = by.filter_map(|number| Connection::new(&*report.resource, *number)).collect();
        self.remove(&connection);

        // A report without blockers says that the wait has ended. A wait beyond the limit is not tracked.
        if by.is_empty() || self.row_waits.len() >= MAX_ROW_LOCK_WAITS {
            self.forget_bound();
            return None;
        }
        self.insert(
            connection.clone(),
            RowWait { xid: report.xid, by, reporter, since, interrupting: false },
        );
        self.forget_bound();

        // Ask the proxies which global transactions the blocking connections belong to.
        self.query_bindings();
        Some(self.owner(&connection))
    }

    fn insert(&mut self, connection: Connection, wait: RowWait) {
        for other in &wait.by {
            *self.awaited.entry(other.clone()).or_default() += 1;
        }
        if let Some(xid) = wait.xid {
            self.row_waits_by_xid.entry(xid).or_default().insert(connection.clone());
        }
        self.row_waits.insert(connection, wait);
    }

    fn remove(&mut self, connection: &Connection) {
        let Some(wait) = self.row_waits.remove(connection) else { return };
        for other in &wait.by {
            if let Some(count) = self.awaited.get_mut(other) {
                *count -= 1;
                if *count == 0 {
                    self.awaited.remove(other);
                }
            }
        }
        if let Some((xid, all)) = wait.xid.and_then(|xid| Some((xid, self.row_waits_by_xid.get_mut(&xid)?))) {
            all.remove(connection);
            if all.is_empty() {
                self.row_waits_by_xid.remove(&xid);
            }
        }
    }

    /// The connections that block others and are not reported as waiting themselves.
    pub(in crate::leader) fn awaited(&self) -> impl Iterator<Item = &Connection> {
        self.awaited.keys().filter(|connection| !self.row_waits.contains_key(connection))
    }

    /// Whether any statement is reported to wait for this connection.
    pub(in crate::leader) fn is_awaited(&self, connection: &Connection) -> bool {
        self.awaited.contains_key(connection)
    }

    /// Forgets to which global transaction a connection is bound, once that connection blocks no statement any more.
    fn forget_bound(&mut self) {
        let awaited = &self.awaited;
        self.queries.keep(|connection| awaited.contains_key(connection));
    }

    /// Marks a statement as being interrupted. It leaves the graph until it is reported again.
    pub(in crate::leader) fn interrupting(&mut self, connection: &Connection) {
        if let Some(wait) = self.row_waits.get_mut(connection) {
            wait.interrupting = true;
        }
    }

    /// A transaction's statements that wait in their databases, each with the proxy that reported it.
    pub(in crate::leader) fn row_waits_of(&self, xid: Xid) -> impl Iterator<Item = (&Connection, SessionId)> {
        let own = self.row_waits_by_xid.get(&xid).into_iter().flatten();
        let own = own.filter_map(|connection| Some((connection, self.row_waits.get(connection)?)));
        own.filter(|(connection, wait)| self.is_current(connection, wait)).map(|(c, wait)| (c, wait.reporter))
    }

    /// The connections that this one waits for in its database, if any.
    pub(in crate::leader) fn database_blockers(&self, connection: &Connection) -> Option<&[Connection]> {
        let wait = self.row_waits.get(connection).filter(|wait| self.is_current(connection, wait));
        wait.map(|wait| wait.by.as_slice())
    }

    /// Whether the report of a wait is still valid, as far as the leader knows. It is not if the statement is being interrupted,
    /// or if its connection has since come to wait at the leader.
    fn is_current(&self, connection: &Connection, wait: &RowWait) -> bool {
        !wait.interrupting && !self.waits_for_global_lock(connection)
    }

    /// The statements that wait in their databases, for operators.
    pub(in crate::leader) fn row_lock_waits(&self) -> Vec<Wait> {
        let actor = |connection: &Connection| {
            let xid = if let Party::Global(xid) = self.owner(connection) { Some(xid) } else { None };
            Actor {
                xid,
                // A blocker's number may stand for prepared XA branches, which have no connection to show.
                connection: Some(connection.number).filter(|number| RowLockWait::is_connection(*number)),
            }
        };
        let current = self.row_waits.iter().filter(|(connection, wait)| self.is_current(connection, wait));
        let describe = |(connection, wait): (&Connection, &RowWait)| Wait {
            kind: WaitKind::RowLock,
            resource: connection.resource.to_string(),
            waiter: actor(connection),
            lock: None,
            waited: wait.since.elapsed(),
            blockers: wait.by.iter().map(actor).collect(),
        };
        current.map(describe).collect()
    }

    /// Drops the reports of a disconnected proxy.
    pub(crate) fn forget(&mut self, reporter: SessionId) {
        let reported = self.row_waits.iter().filter(|(_, wait)| wait.reporter == reporter);
        for connection in reported.map(|(connection, _)| connection.clone()).collect::<Vec<_>>() {
            self.remove(&connection);
        }
        self.queries.forget(reporter);
    }

    /// The party that a connection belongs to: its global transaction if any report names one, and otherwise the connection
    /// itself.
    pub(in crate::leader) fn owner(&self, connection: &Connection) -> Party {
        let reported = self.row_waits.get(connection).and_then(|wait| wait.xid);
        let queued = || self.queued.get(connection).copied();
        match reported.or_else(queued).or_else(|| self.queries.bound(connection)) {
            Some(xid) => Party::Global(xid),
            None => Party::Local(connection.clone()),
        }
    }

    /// Fails the lock check of a local transaction that is the victim. Returns whether the connection was waiting in a check.
    pub(crate) fn fail_local(&mut self, connection: &Connection, cycle: &[Party], held: Held<'_>) -> bool {
        let Some((want, wakeup)) = self.locals.remove(connection) else { return false };
        match held.others(&want, None).into_iter().next() {
            Some((holder, status)) => wakeup.fail(with_cycle(conflict(&want.lock, holder, status), cycle)),
            // The key has been released meanwhile.
            None => wakeup.wake(),
        }
        true
    }
}

/// How readily a member of a cycle is failed. The greatest rank is the victim's. An xid begins with its time, so among global
/// transactions of one kind that is the youngest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum VictimRank {
    WaitsInDatabase(Xid),
    WaitsAtLeader(Xid),
    Local,
    PlainRead,
}

impl Waiters {
    /// The edges that start at `who`, from all kinds of waits.
    fn waits_for(&self, who: &Party, held: Held<'_>) -> BTreeSet<Party> {
        let graph = &self.graph;
        let mut found = BTreeSet::new();
        let in_database = |connection: &Connection| {
            let by = graph.database_blockers(connection).unwrap_or_default();
            by.iter().map(|other| graph.owner(other)).collect::<Vec<_>>()
        };
        match who {
            Party::Global(xid) => {
                // `queued_behind` gives the holders of the keys that its Registers want, and the waiters ahead of them.
                found.extend(self.queued_behind(*xid, held).into_iter().map(Party::Global));
                graph.row_waits_of(*xid).for_each(|(connection, _)| found.extend(in_database(connection)));
            }
            Party::Local(connection) => {
                if let Some((want, _)) = graph.locals.get(connection) {
                    let others = held.others(want, None);
                    found.extend(others.into_iter().map(|(other, _)| Party::Global(other)));
                }
                found.extend(in_database(connection));
            }
        }
        let readings = graph.readers.get(who).into_iter().flat_map(BTreeMap::values);
        found.extend(readings.flat_map(|reading| &reading.behind).map(|xid| Party::Global(*xid)));
        found.extend(graph.yielding.awaited_by(who).map(Party::Global));
        found.extend(self.reservations.waits_for(who, held));

        // A party's wait for itself is no edge.
        found.remove(who);
        found
    }

    /// A shortest cycle through `who`, starting there. Shortest, so that the victim is never a mere
    /// bystander.
    pub(in crate::leader) fn cycle(&self, who: &Party, held: Held<'_>) -> Option<Vec<Party>> {
        // Search breadth first. `reached` maps each party to the one that waits for it.
        let mut reached: BTreeMap<Party, Party> = BTreeMap::new();
        let mut next = VecDeque::from([who.clone()]);
        while let Some(at) = next.pop_front() {
            for behind in self.waits_for(&at, held) {
                if behind == *who {
                    let before = |last: &Party| reached.get(last).cloned();
                    let mut cycle: Vec<Party> = std::iter::successors(Some(at), before).collect();
                    cycle.reverse();
                    return Some(cycle);
                }
                if !reached.contains_key(&behind) {
                    reached.insert(behind.clone(), at.clone());
                    next.push_back(behind);
                }
            }
        }
        None
    }

    /// Chooses the victim of a cycle, and returns the cycle starting at the victim.
    ///
    /// The order of preference is a plain read, a local transaction, then the youngest global transaction. A
    /// statement that waits in a database is chosen only if nothing waits here, because it must be
    /// interrupted.
    pub(in crate::leader) fn choose_victim(
        &self,
        mut cycle: Vec<Party>,
        held: Held<'_>,
    ) -> Option<(Party, Vec<Party>)> {
        let reserves = |who: &Party| self.reservations.waits_for(who, held).next().is_some();

        // A party without a rank has no wait that can be failed.
        let rank = |who: &Party| {
            if self.graph.has_plain_read(who) {
                return Some(VictimRank::PlainRead);
            }
            match who {
                // A session outside any global transaction can be failed only in a lock check or a reservation.
                Party::Local(connection) if self.graph.locals.contains_key(connection) || reserves(who) => {
                    Some(VictimRank::Local)
                }
                Party::Local(_) => None,
                // It waits in a locking read, in the lock queue (`is_blocked`) or for a reservation.
                Party::Global(xid)
                    if self.graph.readers.contains_key(who)
                        || self.is_blocked(*xid, held)
                        || reserves(who) =>
                {
                    Some(VictimRank::WaitsAtLeader(*xid))
                }
                Party::Global(xid) => {
                    self.graph.row_waits_of(*xid).next().map(|_| VictimRank::WaitsInDatabase(*xid))
                }
            }
        };
        let ranked = cycle.iter().enumerate().filter_map(|(at, who)| Some((at, rank(who)?)));
        let (at, _) = ranked.max_by_key(|(_, rank)| *rank)?;
        cycle.rotate_left(at);
        Some((cycle[0].clone(), cycle))
    }
}
