//! The deadlock monitor: finds deadlocks that span databases.
//!
//! It reports to the coordinator which statements of global transactions wait for row locks, and for which
//! connections. The coordinator finds cycles that no single database can see, and this module interrupts the
//! victim that it picks.
//!
//! The database is queried only when a cycle through it is possible:
//!
//! * A statement of a global transaction has run for long, so it may be waiting for a row lock.
//! * A session waits in the coordinator's queue behind a local transaction or an undo. Their statements are not tracked
//!   here, so the coordinator asks for all waits in the database.
//!
//! In the second case, the coordinator asks only once a local transaction, DDL or an undo has been in a session's way for over
//! 100 ms. Sessions that wait in that queue behind a global transaction cause no query, however long they wait.
//!
//! A session is *bound* while it works for a global transaction. A *reservation* is its place in the coordinator's queue for a
//! global lock. A statement's *gate* (`interrupt`) makes sure that an interrupt hits no other statement.
//!
//! The database knows only connections, so the coordinator also asks for *bindings*: the global transaction of a connection that
//! blocks others. An XA branch stays prepared in the database until the decision. It keeps its row locks, but has no connection.
//! A made-up number stands for it in the place of a connection id.

use super::cancels::Cancels;
use super::interrupt::{InterruptGate, InterruptOutcome};
use atone_protocol::{Bound, DeadlockRequest, Interrupt, RowLockWait, Xid, dyn_future};
use atone_proxy_coordinator_client::{Client, DeadlockRequests};
use atone_proxy_database::{Backend, BackendError, RETRY_PAUSE};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
};

/// A statement that runs this long may be waiting for a lock.
const WAIT_THRESHOLD: Duration = Duration::from_millis(40);
/// A statement that runs this long, and waits for no connection, may be waiting for a prepared XA branch.
const PREPARED_THRESHOLD: Duration = Duration::from_millis(400);
/// Polling backs off to this interval while the same statements keep running.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(160);
/// The least pause after a query, as a multiple of its duration.
const PAUSE_PER_QUERY_TIME: u32 = 20;
/// A wait is reported again after this time, because a new leader does not know of it.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request for all waits is followed. The coordinator repeats it every 200 ms while it needs them.
const WATCH_ALL_FOR: Duration = Duration::from_millis(600);
/// Timeout of the query for lock waits.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of an interrupt. The session cannot finish its statement meanwhile.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The limit on concurrent interrupts. The coordinator repeats requests that are dropped.
const MAX_INTERRUPTS: usize = 16;

/// Tracks the running statements of one database.
pub struct DeadlockMonitor {
    /// The database's name.
    resource: String,
    coordinator: Client,
    state: Mutex<State>,
    /// Wakes `watch` when there may be something to watch.
    begun: Notify,
    /// The clients' own requests to end a statement. They come from the coordinator in the same way as its interrupts.
    pub cancels: Cancels,
}

#[derive(Default)]
struct State {
    /// By connection id.
    running: BTreeMap<u64, Statement>,
    /// Waits reported to the coordinator, whose end must be reported too.
    reported: BTreeMap<u64, Report>,
    /// Sessions bound to a global transaction.
    bound: BTreeMap<u64, BoundSession>,
    /// The transactions whose prepared branches were last reported as blockers, by the number that stands for them.
    prepared: BTreeMap<u64, Xid>,
    /// The number of sessions that have long been waiting for a reservation.
    queued: usize,
    /// When the coordinator last asked for all waits, on behalf of one of those sessions.
    asked_for_all: Option<Instant>,
    /// The number of the latest `Registration`.
    registrations: u64,
    /// While the database is queried for waits: the connections that have changed their transaction meanwhile.
    reused: Option<BTreeSet<u64>>,
}

struct Statement {
    xid: Xid,
    /// `None` while the statement waits in the proxy instead of the database.
    since: Option<Instant>,
    gate: Arc<InterruptGate>,
}

/// A statement that has been in the database for `WAIT_THRESHOLD` or longer.
#[derive(Clone, Copy)]
struct LongStatement {
    xid: Xid,
    since: Instant,
}

/// The long statements, by connection id.
type LongStatements = BTreeMap<u64, LongStatement>;

struct Report {
    waiting: Waiting,
    /// When to repeat the report.
    due: Instant,
}

struct BoundSession {
    xid: Xid,
    /// The `Registration` that has made this entry. An older one of the same connection must not remove it.
    number: u64,
    /// The binding was reported to the coordinator, so its end must be reported too.
    reported: bool,
}

/// A waiting connection: its global transaction if known, and the connections that block it.
#[derive(Clone, PartialEq)]
struct Waiting {
    xid: Option<Xid>,
    by: Vec<u64>,
}

/// Marks a statement as running until it is dropped.
pub struct Running<'a> {
    all: &'a DeadlockMonitor,
    connection: u64,
}

/// Marks a session as waiting for a reservation until it is dropped.
pub struct Queued<'a> {
    all: &'a DeadlockMonitor,
    connection: u64,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.all.state().queued -= 1;
        self.all.set_paused(self.connection, false);
    }
}

/// Marks a session as bound until it is dropped.
pub struct Registration {
    all: Arc<DeadlockMonitor>,
    connection: u64,
    number: u64,
}

impl DeadlockMonitor {
    pub fn new(resource: &str, coordinator: Client) -> Self {
        Self {
            resource: resource.to_owned(),
            coordinator,
            state: Mutex::default(),
            begun: Notify::new(),
            cancels: Cancels::default(),
        }
    }

    /// Registers a bound session, whose row locks now count as held by `xid`.
    pub fn enter(self: &Arc<Self>, connection: u64, xid: Xid) -> Registration {
        let mut state = self.state();
        state.registrations += 1;
        let number = state.registrations;
        state.bound.insert(connection, BoundSession { xid, number, reported: false });
        self.retract_waits_for(&mut state, connection);
        Registration { all: self.clone(), connection, number }
    }

    /// The connection's local transaction has freed its row locks.
    pub(crate) fn freed(&self, connection: u64) {
        self.retract_waits_for(&mut self.state(), connection);
    }

    /// Takes back the reported waits for a connection whose transaction has changed, as when a pool passes it on. Those waits are
    /// stale, and would show a cycle that does not exist. The next query finds the ones that still hold.
    fn retract_waits_for(&self, state: &mut State, connection: u64) {
        if let Some(reused) = &mut state.reused {
            reused.insert(connection);
        }
        for (waiter, Report { waiting, .. }) in &mut state.reported {
            if waiting.by.contains(&connection) {
                waiting.by.retain(|blocker| *blocker != connection);
                self.send_wait(*waiter, waiting.xid, waiting.by.clone());
            }
        }
    }

    /// Whether any session is in a global transaction.
    pub fn has_bound_sessions(&self) -> bool {
        !self.state().bound.is_empty()
    }

    /// Registers a statement, which may be interrupted while its gate is open.
    pub fn begin(&self, connection: u64, xid: Xid, gate: Arc<InterruptGate>) -> Running<'_> {
        let mut state = self.state();
        state.running.insert(connection, Statement { xid, since: Some(Instant::now()), gate });
        self.begun.notify_one();
        if let Some(session) = state.bound.get_mut(&connection)
            && std::mem::take(&mut session.reported)
        {
            // A binding is reported only for an idle connection, because a statement may end the local transaction and free its
            // row locks. So take it back. If this statement has to wait, the report of that wait names its xid again.
            self.send_binding(connection, None);
        }
        Running { all: self, connection }
    }

    /// Pauses or resumes monitoring while a statement waits for something other than the database.
    pub fn set_paused(&self, connection: u64, paused: bool) {
        let mut state = self.state();
        let Some(statement) = state.running.get_mut(&connection) else { return };
        statement.since = (!paused).then(Instant::now);
        if paused && state.reported.remove(&connection).is_some() {
            self.send_wait(connection, None, Vec::new());
        }
        if !paused {
            self.begun.notify_one();
        }
    }

    /// Registers a wait for a reservation.
    pub(crate) fn queued(&self, connection: u64) -> Queued<'_> {
        self.set_paused(connection, true);
        self.state().queued += 1;
        // The coordinator may have asked for all waits already.
        self.begun.notify_one();
        Queued { all: self, connection }
    }

    /// Reports all waits in the database for a while, and not only those that lead on from global transactions.
    fn watch_all(&self) {
        self.state().asked_for_all = Some(Instant::now());
        self.begun.notify_one();
    }

    /// Runs forever. The database is queried only while some statement runs long.
    #[dyn_future]
    pub async fn watch(self: Arc<Self>, backend: Arc<Backend>) {
        // The connections that had long statements at the previous query.
        let mut previous_connections = BTreeSet::new();

        // `pause` is the wait between two queries beyond `WAIT_THRESHOLD`.
        let mut pause = Duration::ZERO;
        loop {
            if self.state().is_idle() {
                self.begun.notified().await;
            }
            // Jitter: MariaDB refreshes its lock tables only after a pause in queries, and other proxies may
            // poll at the same rate.
            tokio::time::sleep(WAIT_THRESHOLD + pause.mul_f64(rand::random_range(1.0..1.5))).await;
            let long = self.state().long();
            let watches_all = self.state().watches_all();
            if long.is_empty() && !watches_all {
                pause = Duration::ZERO;
                self.report_waits(&long, BTreeMap::new());
                continue;
            }

            // Query the lock waits, and report them.
            let begun = Instant::now();
            self.state().reused = Some(BTreeSet::new());
            let waits = tokio::time::timeout(QUERY_TIMEOUT, self.waits(&backend)).await;
            let reused = self.state().reused.take().unwrap_or_default();

            // A slow query runs less often. With a queue on one row, its result grows with the square of the queue's length.
            let least_pause =
                (begun.elapsed() * PAUSE_PER_QUERY_TIME).min(MAX_POLL_INTERVAL - WAIT_THRESHOLD);
            match waits.unwrap_or_else(|_| Err(BackendError::Timeout(self.resource.clone()))) {
                Ok(mut waits) => {
                    // A wait for a connection that has changed its transaction during the query may be stale.
                    waits.retain(|(_, blocker)| !reused.contains(blocker));
                    self.report_waits(&long, reachable(&long, &waits, watches_all));
                }
                Err(error) => {
                    tracing::debug!(resource = self.resource, %error, "cannot query row lock waits");
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            }

            // Back off while the same statements keep running.
            let connections = long.keys().copied().collect::<BTreeSet<_>>();
            pause = if connections == previous_connections {
                (pause * 2).clamp(WAIT_THRESHOLD, MAX_POLL_INTERVAL - WAIT_THRESHOLD)
            } else {
                Duration::ZERO
            };
            pause = pause.max(least_pause);
            previous_connections = connections;
        }
    }

    /// The pairs of a waiting connection and its blocker. A blocker is a connection id, or the made-up number that stands for the
    /// prepared XA branches of one global transaction.
    async fn waits(&self, backend: &Backend) -> Result<Vec<(u64, u64)>, BackendError> {
        let mut waits = backend.row_lock_waits().await?;
        let mut prepared = BTreeMap::new();
        let long = self.state().long();
        for (connection, LongStatement { xid, since }) in long {
            // Only a statement that has run very long, and waits for no connection, is suspected of waiting for a
            // prepared branch.
            let is_explained =
                |(waiter, by): &(u64, u64)| *waiter == connection && RowLockWait::is_connection(*by);
            if since.elapsed() < PREPARED_THRESHOLD || waits.iter().any(is_explained) {
                continue;
            }
            // The service account needs the right to list prepared transactions only where XA is used, so an error is ignored. A
            // cycle that then stays hidden ends by a timeout.
            let Ok(holders) = backend.prepared_holders(connection, xid, since).await else { break };
            for holder in holders {
                let number = RowLockWait::prepared_branches_of(holder);
                waits.push((connection, number));
                prepared.insert(number, holder);
            }
        }
        self.state().prepared = prepared;
        Ok(waits)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports new waits and those due again. Statements that ended during the query are left out.
    fn report_waits(&self, long: &LongStatements, mut waits: BTreeMap<u64, Waiting>) {
        let mut state = self.state();

        // A long statement's wait counts only if the same statement still runs. Other connections are not tracked here, so their
        // waits stay.
        waits.retain(|connection, _| {
            let Some(queried) = long.get(connection) else { return true };
            let running = state.running.get(connection);
            running.is_some_and(|running| running.xid == queried.xid && running.since == Some(queried.since))
        });

        // Report the end of each wait that is gone, and then each wait that is new, changed or due.
        let ended = state.reported.keys().filter(|connection| !waits.contains_key(connection));
        ended.for_each(|connection| self.send_wait(*connection, None, Vec::new()));
        let now = Instant::now();
        let mut reported = BTreeMap::new();
        for (connection, waiting) in waits {
            let report = match state.reported.remove(&connection) {
                Some(earlier) if earlier.waiting == waiting && earlier.due > now => earlier,
                _ => {
                    self.send_wait(connection, waiting.xid, waiting.by.clone());
                    Report { waiting, due: now + REPORT_INTERVAL }
                }
            };
            reported.insert(connection, report);
        }
        state.reported = reported;
    }

    /// Reports that a connection waits for those in `by`. An empty list reports the end of its wait.
    fn send_wait(&self, session: u64, xid: Option<Xid>, by: Vec<u64>) {
        self.coordinator.report_row_wait(RowLockWait { resource: self.resource.clone(), session, xid, by });
    }

    /// Reports a connection's global transaction. `None` takes an earlier report back.
    fn send_binding(&self, session: u64, xid: Option<Xid>) {
        self.coordinator.report_binding(Bound { resource: self.resource.clone(), session, xid });
    }

    /// Reports the global transactions of these blocking connections, if they are idle. An idle one keeps its row locks while its
    /// global transaction may be waiting in another database, which is how a cycle spans databases. A connection with a running
    /// statement is skipped: its waits are reported anyway, and it may end its local transaction.
    fn report_bindings(&self, connections: &[u64]) {
        let mut state = self.state();
        for connection in connections {
            if let Some(xid) = state.prepared.get(connection) {
                self.send_binding(*connection, Some(*xid));
            }
            let is_idle = !state.running.contains_key(connection);
            if is_idle && let Some(session) = state.bound.get_mut(connection) {
                session.reported = true;
                self.send_binding(*connection, Some(session.xid));
            }
        }
    }

    /// Interrupts the victim, if the same statement is still running and still waits as the coordinator believes. The request's
    /// `chain` has the victim's connection, the one that it waits for, and so on. Its `cycle` describes the deadlock for
    /// messages.
    async fn interrupt_if_waiting(&self, reported: Interrupt, backend: &Backend) {
        let Interrupt { xid, chain, cycle, .. } = reported;
        let Some(connection) = chain.first().copied() else { return };
        let gate = match self.state().running.get(&connection) {
            Some(statement) if statement.xid == xid => statement.gate.clone(),
            _ => return,
        };
        let still_waits = async || match self.waits(backend).await {
            Ok(waits) => chain.windows(2).all(|pair| waits.contains(&(pair[0], pair[1]))),
            Err(error) => {
                tracing::debug!(resource = self.resource, %error, "cannot query row lock waits");
                false
            }
        };
        let shown = cycle.join(" waits for ");
        let outcome =
            tokio::time::timeout(INTERRUPT_TIMEOUT, gate.interrupt_if_waiting(cycle, still_waits)).await;
        match outcome.unwrap_or_else(|_| InterruptOutcome::Failed("the database timed out".into())) {
            InterruptOutcome::Interrupted => {
                tracing::info!(resource = self.resource, %xid, connection, cycle = shown, "interrupted a deadlock victim");
            }
            InterruptOutcome::AlreadyDone => {}
            InterruptOutcome::NotWaiting => {
                // If it waits for other connections now, report that at once.
                if let Some(reported) = self.state().reported.get_mut(&connection) {
                    reported.due = Instant::now();
                }
            }
            InterruptOutcome::Failed(why) => {
                tracing::warn!(resource = self.resource, %xid, connection, cycle = shown, "cannot interrupt a deadlock victim: {why}");
            }
        }
    }
}

/// The deadlock monitor of each database, by name.
pub type MonitoredDatabases = BTreeMap<String, (Arc<DeadlockMonitor>, Arc<Backend>)>;

/// Handles the coordinator's deadlock requests until the connection ends.
#[dyn_future]
pub async fn serve_requests(
    requests: &mut DeadlockRequests,
    databases: &watch::Receiver<MonitoredDatabases>,
) {
    let mut interruptions = JoinSet::new();
    while let Some(request) = requests.next().await {
        while interruptions.try_join_next().is_some() {}
        match request {
            DeadlockRequest::QueryBindings { resource, sessions } => {
                if let Some((monitor, _)) = databases.borrow().get(&resource) {
                    monitor.report_bindings(&sessions);
                }
            }
            DeadlockRequest::WatchRowWaits { resource } => {
                if let Some((monitor, _)) = databases.borrow().get(&resource) {
                    monitor.watch_all();
                }
            }
            DeadlockRequest::Cancel(cancelled) => {
                if let Some((monitor, _)) = databases.borrow().get(&cancelled.resource) {
                    monitor.cancels.cancel(cancelled.session);
                }
            }
            DeadlockRequest::Interrupt(reported) => {
                // Look up the database's monitor and backend. The interrupt queries the database, so it gets a task of its own.
                let database = databases.borrow().get(&reported.resource).cloned();
                if let Some((monitor, backend)) = database
                    && interruptions.len() < MAX_INTERRUPTS
                {
                    let interrupt = async move { monitor.interrupt_if_waiting(reported, &backend).await };
                    interruptions.spawn(atone_proxy_io::tasks::contain("deadlock interrupt", interrupt));
                }
            }
        }
    }
}

impl State {
    /// Whether there is nothing to watch: no statement is in the database, no reported wait is open, and nobody needs all waits.
    fn is_idle(&self) -> bool {
        self.running.values().all(|statement| statement.since.is_none())
            && self.reported.is_empty()
            && !self.watches_all()
    }

    /// Whether the coordinator has lately asked for all waits, and a session of this proxy is still queued.
    fn watches_all(&self) -> bool {
        self.queued > 0 && self.asked_for_all.is_some_and(|at| at.elapsed() < WATCH_ALL_FOR)
    }

    fn long(&self) -> LongStatements {
        let mut long = LongStatements::new();
        for (connection, statement) in &self.running {
            if let Some(since) = statement.since
                && since.elapsed() >= WAIT_THRESHOLD
            {
                long.insert(*connection, LongStatement { xid: statement.xid, since });
            }
        }
        long
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut state = self.all.state();
        state.running.remove(&self.connection);
        if state.reported.remove(&self.connection).is_some() {
            self.all.send_wait(self.connection, None, Vec::new());
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut state = self.all.state();
        let Some(session) = state.bound.get(&self.connection) else { return };
        if session.number == self.number {
            if session.reported {
                self.all.send_binding(self.connection, None);
            }
            state.bound.remove(&self.connection);
            self.all.retract_waits_for(&mut state, self.connection);
        }
    }
}

/// The part of the wait-for graph that is reachable from the long-running statements, or the `whole` graph.
fn reachable(long: &LongStatements, waits: &[(u64, u64)], whole: bool) -> BTreeMap<u64, Waiting> {
    let mut graph: BTreeMap<u64, Waiting> = BTreeMap::new();
    let mut to_visit: Vec<u64> = long.keys().copied().collect();
    if whole {
        to_visit.extend(waits.iter().map(|(waiter, _)| waiter));
    }
    while let Some(connection) = to_visit.pop() {
        let by: Vec<u64> =
            waits.iter().filter(|(waiter, _)| *waiter == connection).map(|(_, by)| *by).collect();
        if by.is_empty() || graph.contains_key(&connection) {
            continue;
        }
        to_visit.extend(&by);
        let xid = long.get(&connection).map(|statement| statement.xid);
        graph.insert(connection, Waiting { xid, by });
    }
    graph
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_waits_reachable_from_global_transactions_are_reported() {
        let long = BTreeMap::from([(1, LongStatement { xid: Xid::from_u128(7), since: Instant::now() })]);
        let reported = reachable(&long, &[(1, 2), (1, 3), (3, 4), (4, 1), (8, 9)], false);
        assert_eq!(reported.keys().copied().collect::<Vec<_>>(), [1, 3, 4]);
        assert_eq!((reported[&1].xid, reported[&1].by.as_slice()), (Some(Xid::from_u128(7)), &[2, 3][..]));
        assert_eq!((reported[&3].xid, reported[&3].by.as_slice()), (None, &[4][..]));
    }
}
