//! The reservations of a session's local transaction: its places in the leader's queue for keys.
//!
//! A statement that waited for a global lock while it held the row lock would block the holder's undo. So it first reserves the
//! keys that it is expected to lock, and waits for them without their row locks. Afterwards the keys that it did lock take their
//! place.
//!
//! Only a key that another session may want is awaited at the leader. The *view*, which is the proxy's copy of the global locks,
//! tells which those are. That wait outlasts an election. In a longer outage the statement runs anyway. That is safe, because the
//! branch's registration, or the lock check of a local write, still finds a conflict afterwards.
//!
//! * A *ticket* identifies one reservation. To *hold* a reservation is to take it without waiting.
//! * A table is *closed* while DDL waits for it, so that new transactions stay out (`closure`). Its *fence key* stands for the
//!   whole table. A transaction that has been let in has *entered* it.
//! * A *counter* is a declared column that several global transactions may add to at once. `Locks` has three sets of keys:
//!   exclusive, shared, and those of counter updates, which are compatible with each other.

use super::{
    closure::{BRIEF_CLOSURE, Closure, OPTIONAL_WAIT, Users},
    deadlock::DeadlockMonitor,
    locks::Locks,
};
use crate::server_wait::BRIEF_WAIT;
use atone_protocol::{
    LockKey, Refusal, Xid, dyn_future, failpoint,
    reservations::{MAX_WAIT, Reserve, Ticket},
};
use atone_proxy_coordinator_client::{
    CallError, Client,
    client::{Call, DatabaseView, Reserving},
};
use atone_proxy_database::{Backend, DeclaredCounters};
use futures_util::future::BoxFuture;
use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

/// The most keys that a statement reserves, and the most that a local transaction keeps.
pub const MAX_KEYS: usize = 10_000;
/// A wait ends when the coordinator has been unreachable for this many seconds, which outlasts an election.
const OUTAGE_SECONDS: u32 = 4;

/// One session's reservations. Dropping them releases them.
///
/// They come in three sets. `reserve` adds a statement's keys to `expected`. When the statement has finished, `keep` releases
/// those, and puts the keys that it has really locked into `kept`, which lasts until the row locks are freed (`release`).
/// `entered` is separate, and lasts until the local transaction ends (`leave_tables`).
pub struct Reservations {
    coordinator: Client,
    view: DatabaseView,
    monitor: Arc<DeadlockMonitor>,
    backend: Arc<Backend>,
    resource: Arc<str>,
    /// The columns that are declared as counters.
    counters: DeclaredCounters,
    /// The database's id of the session's connection.
    session: u64,
    /// The reservations of statements that have not finished.
    expected: Reserved,
    /// The reservations of statements that have finished.
    kept: Reserved,
    /// The fence keys of the closed tables that the local transaction uses.
    entered: Reserved,
    /// The reservations that the next request replaces.
    superseded: Vec<Ticket>,
    /// The tables that are closed for a running statement with too many keys.
    closure: Option<Closure>,
    /// The running statement takes the first rows in some order, as the workers of a queue do with `ORDER BY id LIMIT 1`.
    takes_first_rows: bool,
    /// The next request replaces one for other rows, and goes ahead of the requests that have not waited yet. Otherwise a worker
    /// whose first row was taken could be last in the queue of each next row. See [`Reserve::keeps_turn`].
    keeps_turn: bool,
}

/// Some requests, and all their keys.
#[derive(Default)]
struct Reserved {
    tickets: Vec<Ticket>,
    locks: Locks,
}

impl Reserved {
    fn is_empty(&self) -> bool {
        self.tickets.is_empty() && self.locks.is_empty()
    }
}

/// The state of a request.
pub enum Progress {
    /// The statement may run. `waited`: others had its keys first.
    Granted {
        waited: bool,
    },
    Refused(Box<Refusal>),
    Queued(Box<Queued>),
}

impl Progress {
    fn of(answer: Result<bool, CallError>) -> Self {
        match outcome(answer) {
            Ok(waited) => Self::Granted { waited },
            Err(refusal) => Self::Refused(refusal),
        }
    }
}

/// A request that waits.
pub struct Queued {
    request: Reserve,
    /// The leader's answer: whether others had the keys first.
    answer: BoxFuture<'static, Result<bool, CallError>>,
    coordinator: Client,
    monitor: Arc<DeadlockMonitor>,
}

impl Reservations {
    pub fn new(
        coordinator: Client,
        monitor: Arc<DeadlockMonitor>,
        backend: &Arc<Backend>,
        session: u64,
    ) -> Self {
        Self {
            view: coordinator.view(backend.name()),
            coordinator,
            monitor,
            backend: Arc::clone(backend),
            resource: backend.name().into(),
            counters: backend.counters().clone(),
            session,
            expected: Reserved::default(),
            kept: Reserved::default(),
            entered: Reserved::default(),
            superseded: Vec::new(),
            closure: None,
            takes_first_rows: false,
            keeps_turn: false,
        }
    }

    /// Whether it is worth finding a statement's keys. It is always true, unless a test has turned reservations off.
    pub fn are_possible(&self) -> bool {
        failpoint::fail("proxy.reserve").is_ok()
    }

    /// Builds a request with a new ticket, for at most `MAX_KEYS` exclusive and as many shared keys.
    fn request(&self, xid: Option<Xid>, locks: Locks) -> Reserve {
        let [mut keys, mut shared] = locks.into_keys(&self.counters);
        keys.truncate(MAX_KEYS);
        shared.truncate(MAX_KEYS);
        Reserve {
            ticket: self.coordinator.ticket(),
            xid,
            resource: self.resource.clone(),
            session: self.session,
            keys,
            shared,
            parents: Vec::new(),
            keeps_turn: false,
            wait: MAX_WAIT,
        }
    }

    /// Requests the keys that are not reserved yet, and waits up to `BRIEF_WAIT`. If that is not enough, the result is `Queued`,
    /// and the caller goes on with `Queued::wait`. `parents` are the rows that only the database will lock, to check foreign
    /// keys. They delay the request, but never fail it.
    pub async fn reserve(&mut self, xid: Option<Xid>, locks: Locks, parents: &[LockKey]) -> Progress {
        let progress = self.request_new(xid, locks, parents).await;
        self.coordinator.release(std::mem::take(&mut self.superseded));
        progress
    }

    /// Makes the next request for these keys wait for their global locks, even if they are reserved already. A reservation is
    /// only a place in a queue, and another transaction's cascade or trigger may have changed the row in spite of it.
    pub fn request_again(&mut self, locks: &Locks) {
        self.kept.locks.subtract(locks);
        self.expected.locks.subtract(locks);
    }

    /// Notes that the running statement has a limit. The workers of a queue all choose the same first rows at once, so such keys
    /// count as contended. See [`DatabaseView::reserve_first_rows`].
    pub(crate) fn expect_first_rows(&mut self) {
        self.takes_first_rows = true;
    }

    /// The number of requests so far. A caller notes it before a statement's requests, and can later replace them with
    /// [`Self::supersede`].
    pub fn position(&self) -> usize {
        self.expected.tickets.len()
    }

    /// Prepares a request for the keys `new`, in place of the requests since `position`, which were for the keys `old`. The
    /// caller then sends it with `reserve`.
    ///
    /// If both have keys in common, the old requests last until the new one has been sent and briefly awaited, so that no waiter
    /// gets in between. Otherwise they are released at once.
    pub(crate) fn supersede(&mut self, position: usize, old: &Locks, new: &Locks) {
        self.keeps_turn = !old.is_empty();
        let mut no_longer_wanted = old.clone();
        no_longer_wanted.subtract(new);
        self.expected.locks.subtract(old);
        let position = position.min(self.position());
        self.superseded.extend(self.expected.tickets.drain(position..));

        // If none of the old keys is still wanted, there is no place in the queue to protect.
        if no_longer_wanted == *old {
            self.coordinator.release(std::mem::take(&mut self.superseded));
        }
    }

    /// Sends one request for those keys that the local transaction has not reserved yet.
    async fn request_new(&mut self, xid: Option<Xid>, mut locks: Locks, parents: &[LockKey]) -> Progress {
        let keeps_turn = std::mem::take(&mut self.keeps_turn);
        let mut parents =
            Locks { shared: parents.iter().take(MAX_KEYS).cloned().collect(), ..Locks::default() };
        parents.subtract(&locks);
        for wanted in [&mut locks, &mut parents] {
            wanted.subtract(&self.kept.locks);
            wanted.subtract(&self.entered.locks);
            wanted.subtract(&self.expected.locks);
        }

        // Keys beyond the limit get no reservation, and the check after the statement decides.
        let is_nothing_new = locks.is_empty() && parents.is_empty();
        if is_nothing_new || self.expected.locks.len() >= MAX_KEYS {
            return Progress::Granted { waited: false };
        }
        self.expected.locks.extend(&locks);
        self.expected.locks.extend(&parents);
        let request = Reserve { parents: parents.shared.into_vec(), keeps_turn, ..self.request(xid, locks) };
        self.expected.tickets.push(request.ticket);

        // The view decides whether another session may want the keys. Only then does the statement wait at the leader. After an
        // election, other proxies may be locking keys at a leader that this one has not reached yet, so the view cannot tell.
        let awaits_leader = self.view.may_lag_behind_peers() && Box::pin(self.needs_leader(&request)).await;
        let reserving = if awaits_leader {
            self.view.reserve_at_new_leader(request)
        } else if self.takes_first_rows {
            self.view.reserve_first_rows(request)
        } else {
            self.view.reserve(request)
        };
        match reserving {
            Reserving::Contended(request) => Box::pin(self.queue(request)).await,
            // The view shows no other session that wants the keys, so the reservation was taken without a wait.
            Reserving::Held => Progress::Granted { waited: false },
        }
    }

    /// Whether the requesting transaction cannot commit without a leader. That holds for a branch, and for a local write to an
    /// *enlisted* table, which may have global locks. Other writes must not stall during an election.
    async fn needs_leader(&self, request: &Reserve) -> bool {
        if request.xid.is_some() {
            return true;
        }
        // If the list cannot be read, any table may be in it.
        let Ok(enlisted) = self.backend.enlisted_tables().await else { return true };
        request.keys.iter().chain(&request.shared).any(|key| enlisted.contains(key.table()))
    }

    /// Takes a place in the leader's queue, and waits briefly.
    async fn queue(&self, request: Reserve) -> Progress {
        let mut answer = match self.coordinator.start_reserve(request.clone()) {
            Call::Answered(answer) => return Progress::of(answer),
            Call::Waiting(answer) => answer,
        };

        // The statement waits at the leader and not for a row lock, so the deadlock monitor need not query the database for it.
        self.monitor.set_paused(self.session, true);
        let brief = tokio::time::timeout(BRIEF_WAIT, &mut answer).await;
        self.monitor.set_paused(self.session, false);
        match brief {
            Ok(answer) => {
                failpoint::reach("proxy.after_queue").await;
                Progress::of(answer)
            }
            Err(_) => Progress::Queued(Box::new(Queued {
                request,
                answer,
                coordinator: self.coordinator.clone(),
                monitor: self.monitor.clone(),
            })),
        }
    }

    /// For a local write with too many keys to reserve, such as a backfill. It would meet undecided rows while it has their row locks,
    /// and fail if one is undone. So the tables' holders get time to finish, and new ones wait briefly for the statement.
    #[dyn_future]
    pub async fn close_tables(&mut self, tables: BTreeSet<&str>) {
        let closure = Closure::new(&self.coordinator, &self.resource, self.session, tables.iter().copied());

        // Wait for all present users of the tables, but run the statement even if some remain. The tables open again when it has
        // finished (`keep`), or after `BRIEF_CLOSURE`.
        if let Err(error) = closure.drain(tables, Users::All, OPTIONAL_WAIT).await {
            tracing::debug!(%error, "a large write runs while rows have global locks");
        }
        closure.reopen_in(BRIEF_CLOSURE);
        self.closure = Some(closure);
    }

    /// Whether one of these keys is in a table with declared counters.
    pub fn may_be_counter(&self, locks: &Locks) -> bool {
        locks.exclusive.iter().any(|key| self.counters.covers(key.table()))
    }

    /// Whether the local transaction has reserved this key for a counter update.
    pub(crate) fn has_counter(&self, key: &LockKey) -> bool {
        self.kept.locks.counter.contains(key) || self.expected.locks.counter.contains(key)
    }

    /// The keys that were reserved for the running statements.
    pub fn expected(&self) -> &Locks {
        &self.expected.locks
    }

    /// Statements have finished and the local transaction goes on. It keeps the keys that they have `locked`.
    pub fn keep(&mut self, xid: Option<Xid>, mut locked: Locks) {
        self.closure = None;
        self.takes_first_rows = false;
        if locked.is_empty() && self.expected.is_empty() && self.superseded.is_empty() {
            return;
        }
        self.coordinator.release(std::mem::take(&mut self.superseded));
        let mut expected = std::mem::take(&mut self.expected);
        locked.subtract(&self.kept.locks);
        if !locked.is_empty() && self.kept.locks.len() < MAX_KEYS && self.are_possible() {
            self.kept.locks.extend(&locked);

            // If the statements have locked exactly what they expected, their tickets stay. `note_granted` records that these
            // wait in no queue any more, so that after an election they are sent to the new leader as holds. If the keys differ,
            // one new hold replaces the tickets.
            if locked == expected.locks {
                self.coordinator.note_granted(&expected.tickets);
                self.kept.tickets.append(&mut expected.tickets);
                return;
            }
            let request = self.request(xid, locked);
            self.kept.tickets.push(request.ticket);
            self.view.hold(request);
        }
        self.coordinator.release(expected.tickets);
    }

    /// Like [`Self::keep`], but `locked` has all keys that the local transaction still holds. Any others are released.
    pub fn keep_only(&mut self, xid: Option<Xid>, locked: Locks) {
        let former = std::mem::take(&mut self.kept);
        self.keep(xid, locked);
        self.coordinator.release(former.tickets);
    }

    /// Lets the local transaction go on in the closed tables with these fence keys. Their DDL waits until [`Self::leave_tables`].
    pub fn enter_tables(&mut self, xid: Xid, mut keys: Locks) {
        self.expected.locks.subtract(&keys);
        keys.subtract(&self.entered.locks);
        if !keys.is_empty() {
            self.entered.locks.extend(&keys);
            let request = self.request(Some(xid), keys);
            self.entered.tickets.push(request.ticket);
            self.coordinator.hold(request);
        }
    }

    /// Whether `enter_tables` has let the local transaction into this table. The `false` selects the fence of a table that is
    /// written, and not only referenced by a foreign key.
    pub fn has_entered(&self, table: &str) -> bool {
        self.entered.locks.shared.contains(&LockKey::fence(table, false))
    }

    /// Releases the entered tables, because the session is outside any local transaction.
    pub fn leave_tables(&mut self) {
        self.coordinator.release(std::mem::take(&mut self.entered).tickets);
    }

    /// Releases all reservations of rows, because the local transaction holds no row locks any more.
    pub fn release(&mut self) {
        self.monitor.freed(self.session);
        self.keep_only(None, Locks::default());
    }
}

impl Drop for Reservations {
    fn drop(&mut self) {
        self.release();
        self.leave_tables();
    }
}

impl Queued {
    /// Waits until `limit` after the statement has `begun`. `Ok` means that the statement may run, and says whether the keys were
    /// granted after others had them. It is false if the wait was given up, and the check after the statement then decides.
    pub async fn wait(self: Box<Self>, begun: Instant, limit: Duration) -> Result<bool, Box<Refusal>> {
        let Self { request, answer, coordinator, monitor } = *self;

        // The session does not wait. It keeps its reservation, and runs.
        if limit.is_zero() {
            coordinator.hold(request);
            return Ok(false);
        }
        let _queued = monitor.queued(request.session);
        tokio::select! {
            answer = tokio::time::timeout_at((begun + limit).into(), answer) => {
                if let Ok(answer) = answer {
                    failpoint::reach("proxy.after_queue").await;
                    return outcome(answer);
                }
            }
            () = outage(&coordinator) => {}
        }

        // The wait is over without an answer. Ask once more without waiting, so that a global lock is reported as a conflict.
        if !coordinator.connected() {
            return Ok(false);
        }
        outcome(coordinator.reserve(Reserve { wait: Duration::ZERO, ..request }).await)
    }
}

/// Turns the leader's answer into whether the request has waited, or a refusal that ends the statement. Other failures are left
/// to the branch's registration or to the lock check.
fn outcome(answer: Result<bool, CallError>) -> Result<bool, Box<Refusal>> {
    match answer {
        Ok(waited) => Ok(waited),
        Err(CallError::Refused(
            refusal @ (Refusal::Conflict { .. } | Refusal::Finished { .. } | Refusal::RollbackOnly { .. }),
        )) => Err(Box::new(refusal)),
        Err(CallError::Refused(_) | CallError::Unavailable(_)) => Ok(false),
    }
}

/// Completes once the coordinator has been unreachable for `OUTAGE_SECONDS`.
async fn outage(coordinator: &Client) {
    let mut seconds = 0;
    while seconds < OUTAGE_SECONDS {
        tokio::time::sleep(Duration::from_secs(1)).await;
        seconds = if coordinator.connected() { 0 } else { seconds + 1 };
    }
}
