//! Handles the requests that reserve and release keys.
//!
//! A *reservation* is a session's place in the queue for the keys that its next statement will lock (`locks::reservations`). It
//! is kept only in the leader's memory. At its deadline it is granted although other reservations are in its way, but it fails if
//! a global lock is. The grant is safe, because reservations only avoid errors: the statement then meets the others' row locks in
//! the database.
//!
//! A *resource* is a database. DDL reserves a *fence key*, which stands for a whole table, for each of its tables. A key whose
//! table is `FENCE` stands for the whole resource. A `Party` is a node of the wait-for graph: a global transaction, or a session
//! outside any. A *parent* is a row that a foreign key of the statement's rows refers to.
//!
//! A reservation has two ids. Its proxy names it by a `Ticket`, and the leader by its `Position`, which is the order of arrival.
//! A *stream* is one proxy's connection to the leader.
//!
//! # Waiting for an undo
//!
//! A session may wait here for an undo while that undo waits in the database for the session's row locks. The wait-for graph does
//! not show this cycle, because it does not know which connection runs an undo. It only knows that the session is *awaited*: some
//! statement waits for its row locks. So an awaited session stops waiting for an undo, in a way that depends on what it wants:
//!
//! | the session waits for | what happens | where |
//! |---|---|---|
//! | a row that is being undone | It is refused after `UNDO_GRACE`, and its rollback frees the undo. | `Attempt::refusal` |
//! | other reservations, which wait for an undo | It passes them after `UNDO_GRACE`. | `Attempt::overtake_stalled_queue` |
//! | a parent that is being undone | It stops waiting for its parents at once. | `Leader::resolve_cycles` |

use super::wants;
use crate::leader::{
    Leader,
    locks::{
        reservations::{Position, Reservation},
        wait::{Connection, LockRequest, Party, WaitKind, Wakeup},
    },
    memory::Memory,
    observations::Place,
    proxies::SessionId,
};
use atone_protocol::enlistment::enlisted_name;
use atone_protocol::messages::Answer;
use atone_protocol::reservations::{MAX_WAIT, Reserve, Ticket};
use atone_protocol::{FENCE, Refusal, TxStatus, Xid};
use atone_tc_server_raft::state::{EnlistedTable, State};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often a waiter checks for the events that do not wake it. Those are a holder's rollback that becomes blocked, the decision
/// of its own transaction, and a deadlock that has formed after it began to wait.
const REVIEW_INTERVAL: Duration = Duration::from_millis(200);
/// The same interval for DDL. It is shorter, because DDL waits for whole tables and nothing wakes it.
const DDL_REVIEW_INTERVAL: Duration = Duration::from_millis(20);
/// DDL on a table in use waits at least this long. That gives the transactions which have only read the table, or are inserting
/// into it, time to become known to the leader.
const DDL_SETTLE: Duration = Duration::from_millis(200);
/// A table is in use if it got a lock within this many milliseconds.
const IN_USE_MS: u64 = 2_000;
/// After this time, an unfinished undo is assumed to need the waiter's row locks, if any session is blocked by them.
const UNDO_GRACE: Duration = Duration::from_secs(1);

/// The database is searched for row-lock waits only when the same local transaction or undo has been in a reservation's way
/// for this long. Most end sooner, and then cost the database no query.
const WATCH_AFTER: Duration = Duration::from_millis(100);

/// Marks a connection as waiting at the leader until it is dropped.
struct WaitGuard<'a> {
    leader: &'a Leader,
    connection: Connection,
    since: Instant,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.leader.node.metrics.lock_waits.observe(self.since.elapsed());
        self.leader.memory().waiters.graph.stop_waiting(&self.connection);
    }
}

/// A reservation that must wait.
struct Queued {
    xid: Option<Xid>,
    party: Party,
    connection: Connection,
    /// The first of its keys for which something is in its way.
    want: LockRequest,
    wakeup: Arc<Wakeup>,
}

impl Queued {
    /// `None` if nothing is in the way of the reservation at this position, or it has ended.
    fn at(position: Position, state: &State, memory: &Memory) -> Option<Self> {
        let reservations = &memory.waiters.reservations;
        let own = reservations.get(position)?;
        let (want, _blocker) = reservations.blockers(position, state).next()?;
        Some(Self {
            xid: own.xid,
            party: own.party(),
            connection: own.connection.clone(),
            want: want.clone(),
            wakeup: own.wakeup.clone(),
        })
    }
}

/// One request for a queued reservation.
struct Attempt {
    /// The stream of the session's proxy.
    stream: SessionId,
    position: Position,
    deadline: Instant,
    /// It could not be granted at once.
    waited: bool,
    /// The conflict with a holder that is rolling back, and since when.
    undo: Option<(Refusal, Instant)>,
    /// Since when it has queued behind other reservations that wait for an undo.
    behind_undo: Option<Instant>,
    /// A blocker whose waits in the database are not reported, and since when.
    unwatched: Option<(Party, Instant)>,
}

impl Attempt {
    /// Grants or refuses the reservation. `None`: it must go on waiting.
    fn decide(&mut self, state: &State, memory: &mut Memory) -> Option<Answer> {
        self.overtake_stalled_queue(state, memory);
        let is_free = memory.waiters.reservations.blockers(self.position, state).next().is_none();
        if let Some(refusal) = self.refusal(state, memory, is_free) {
            memory.waiters.reservations.remove(self.position, state);
            return Some(Answer::Refused(refusal));
        }
        if is_free || Instant::now() >= self.deadline {
            memory.waiters.reservations.grant(self.position);
            return Some(Answer::Reserved { waited: self.waited });
        }
        self.waited = true;
        self.watch_blocker(state, memory);
        None
    }

    /// Passes the reservations ahead if they wait for a slow undo, while some statement waits for this session's row locks.
    /// That statement may be the undo. This session would then wait for those reservations, they for the undo, and the undo for
    /// this session.
    fn overtake_stalled_queue(&mut self, state: &State, memory: &mut Memory) {
        let reservations = &mut memory.waiters.reservations;
        let Some(own) = reservations.get(self.position) else { return };
        let is_awaited = memory.waiters.graph.is_awaited(&own.connection);

        // `is_awaited` says that a proxy has reported a statement as waiting for this session's row locks. For an undo, that
        // report comes and goes with its attempts. So the timer `behind_undo`, once started, keeps running without a current
        // report.
        let is_suspect = !own.is_ddl() && (is_awaited || self.behind_undo.is_some());
        if !is_suspect || !reservations.queues_behind_undo(self.position, state) {
            self.behind_undo = None;
        } else if self.behind_undo.get_or_insert_with(Instant::now).elapsed() >= UNDO_GRACE && is_awaited {
            reservations.pass_all(self.position);
        }
    }

    /// Has the proxy look for row-lock waits, if a cycle through its database is possible and would otherwise go unnoticed.
    /// Proxies report the waits of global transactions by themselves, but not those of a local transaction, an undo or DDL.
    fn watch_blocker(&mut self, state: &State, memory: &mut Memory) {
        let reservations = &memory.waiters.reservations;
        let Some(blocker) = reservations.unwatched_blocker(self.position, state) else {
            self.unwatched = None;
            return;
        };
        let since = match &self.unwatched {
            Some((known, since)) if *known == blocker => *since,
            Some(_) | None => Instant::now(),
        };
        self.unwatched = Some((blocker, since));
        if since.elapsed() >= WATCH_AFTER
            && let Some(own) = reservations.get(self.position)
        {
            memory.waiters.graph.queries.watch_row_waits(self.stream, &own.connection.resource);
        }
    }

    /// Why the reservation fails now, if it does: its own transaction cannot commit, it blocks the holder's undo, the holder's
    /// rollback is blocked, or its time is up behind a global lock. `is_free` says that nothing is in its way.
    fn refusal(&mut self, state: &State, memory: &Memory, is_free: bool) -> Option<Refusal> {
        let reservations = &memory.waiters.reservations;
        let own = reservations.get(self.position)?;
        if let Some(refusal) = own_rollback(state, own.xid) {
            return Some(refusal);
        }
        if is_free {
            return None;
        }

        // `rollback_only` is set once a branch has failed. The transaction cannot commit then, so a wait would be in vain.
        if let Some(reason) = own.xid.and_then(|xid| state.transaction(xid)?.rollback_only.clone()) {
            return Some(Refusal::RollbackOnly { reason });
        }

        // Time how long the same undo has been in the way. If it is slow while some statement waits for this session's row locks,
        // that statement may be the undo.
        let undo = reservations.lock_conflict(self.position, state, |status| status == TxStatus::RollingBack);
        self.undo = undo.map(|undo| {
            self.undo.take().filter(|(known, _)| *known == undo).unwrap_or((undo, Instant::now()))
        });
        if let Some((conflict, since)) = &self.undo
            && since.elapsed() >= UNDO_GRACE
            && memory.waiters.graph.is_awaited(&own.connection)
        {
            return Some(conflict.clone());
        }

        // A blocked rollback fails the reservation at once. Any other global lock does so at the deadline.
        let is_late = Instant::now() >= self.deadline;
        reservations.lock_conflict(self.position, state, |status| is_late || status == TxStatus::Blocked)
    }
}

/// The reservation for a request. `None`: it is not recorded, and need not wait.
fn reservation_for(
    state: &State,
    memory: &Memory,
    stream: SessionId,
    reserve: &Reserve,
) -> Option<Reservation> {
    // The sessions of a server that is not the database's primary must not hold up those of the primary.
    if !memory.proxies.is_at_primary(stream, &reserve.resource) {
        return None;
    }

    // A session whose connection id is unknown (0) gets no reservation.
    let connection = Connection::new(Arc::clone(&reserve.resource), reserve.session)?;
    let wanted = wants(Arc::clone(&reserve.resource), &reserve.keys, &reserve.shared).collect();
    let mut reservation = Reservation::new(stream, reserve.xid, connection, wanted);
    for parent in wants(Arc::clone(&reserve.resource), &[], &reserve.parents) {
        reservation.add_parent(parent, state);
    }

    // With `keeps_turn`, the statement takes the first rows in some order, and has already waited for rows that another then
    // took. Without priority it could be last in the queue of each next row.
    if reserve.keeps_turn {
        reservation.go_first();
    }

    // DDL waits for the prepared XA branches of the transactions that exist by now, and not for those of later ones. A later
    // transaction has waited for the DDL, or uses other tables. Xids sort by age, so the greatest one marks the boundary.
    if reservation.is_ddl() {
        reservation.newest_before = state.active().chain(state.unfinished()).map(|(xid, _)| xid).max();
    }
    Some(reservation)
}

/// The refusal for a reservation whose own transaction is rolling back.
fn own_rollback(state: &State, xid: Option<Xid>) -> Option<Refusal> {
    let (status, reason) = state.status(xid?)?;
    (!matches!(status, TxStatus::Active | TxStatus::Committed))
        .then_some(Refusal::Finished { status, reason })
}

impl Leader {
    /// Grants a reservation if nothing is in its way. Otherwise returns its position, for [`Self::await_reservation`]. Call it
    /// for a proxy's requests in the order in which they have arrived.
    pub(in crate::leader) fn queue_unless_free(
        &self,
        stream: SessionId,
        reserve: &Reserve,
    ) -> Option<Position> {
        self.with(|state, memory| {
            let reservation = reservation_for(state, memory, stream, reserve)?;
            let reservations = &mut memory.waiters.reservations;
            let ticket = (stream, reserve.ticket);
            // DDL and a transaction that is rolling back get their answer in `await_reservation`.
            let is_ordinary = !reservation.is_ddl() && own_rollback(state, reserve.xid).is_none();
            if is_ordinary && reservations.is_uncontended(&reservation, state) {
                reservations.join_granted(ticket, reservation);
                return None;
            }
            // Others use the keys too, but perhaps only share them. If the queue is full, `join` gives `None`, and the statement
            // runs without a reservation.
            let position = reservations.join(ticket, reservation)?;
            let must_wait = !is_ordinary || reservations.blockers(position, state).next().is_some();
            if must_wait {
                return Some(position);
            }
            reservations.grant(position);
            None
        })
    }

    /// Records a reservation as granted, without a wait. Its proxy has already let the statement run.
    pub fn hold(&self, stream: SessionId, reserve: &Reserve) {
        self.with(|state, memory| {
            if let Some(reservation) = reservation_for(state, memory, stream, reserve) {
                memory.waiters.reservations.join_granted((stream, reserve.ticket), reservation);
                memory.announce_ddl();
            }
        });
    }

    /// Ends these reservations of a proxy. DDL closes its tables to new global transactions, so the proxies are told if that
    /// reopens a table.
    pub fn release(&self, stream: SessionId, tickets: &[Ticket]) {
        self.with(|state, memory| {
            for ticket in tickets {
                memory.waiters.reservations.release((stream, *ticket), state);
            }
            memory.announce_ddl();
        });
    }

    /// Whether a table of this DDL has had a global lock just now. `None` if the reservation is not for DDL.
    fn ddl_tables_in_use(&self, position: Position) -> Option<bool> {
        self.with(|state, memory| {
            let own = memory.waiters.reservations.get(position).filter(|own| own.is_ddl())?;
            let set = state.enlistments().get(&*own.connection.resource);
            let is_in_use = |table: &EnlistedTable| table.used_at() + IN_USE_MS > self.now();
            Some(set.is_some_and(|set| {
                own.wants.iter().any(|want| match want.lock.key.table() {
                    FENCE => set.tables.values().any(is_in_use),
                    table => set.tables.get(&enlisted_name(table)).is_some_and(is_in_use),
                })
            }))
        })
    }

    /// Waits until a queued reservation is granted or refused.
    pub(in crate::leader) async fn await_reservation(
        &self,
        stream: SessionId,
        position: Position,
        wait: Duration,
    ) -> Answer {
        let since = Instant::now();
        let mut attempt = Attempt {
            stream,
            position,
            deadline: since + wait.min(MAX_WAIT),
            waited: false,
            undo: None,
            behind_undo: None,
            unwatched: None,
        };
        let ddl = self.ddl_tables_in_use(position);
        if ddl == Some(true) {
            tokio::time::sleep(DDL_SETTLE.min(wait)).await;
        }
        let interval = if ddl.is_some() { DDL_REVIEW_INTERVAL } else { REVIEW_INTERVAL };

        // Try once. `decide` gives no answer only while something is in the way, so `Queued::at` then finds the reservation.
        let first_try = self.with(|state, memory| match attempt.decide(state, memory) {
            Some(answer) => Err(answer),
            None => Queued::at(position, state, memory).ok_or(Answer::Reserved { waited: false }),
        });
        let Queued { xid, party, connection, want, wakeup } = match first_try {
            Ok(queued) => queued,
            Err(answer) => return answer,
        };

        // Show the wait to operators, and enter it in the wait-for graph.
        // A session outside any global transaction takes no global lock, so operators see its wait as a check.
        let kind = if xid.is_some() { WaitKind::Lock } else { WaitKind::Check };
        let _shown = self.show_wait(kind, xid, Some(&connection), want, Some(Place::Reservation(position)));
        if let Some(xid) = xid {
            self.memory().waiters.graph.waits(connection.clone(), xid);
        }

        // Look for deadlocks, and try again at each wakeup or interval.
        let guard = WaitGuard { leader: self, connection, since };
        loop {
            self.resolve_cycles(position, xid, &party, &guard.connection);

            // A wakeup that has a refusal ends the wait at once.
            let review = attempt.deadline.min(Instant::now() + interval);
            if let Ok(Some(refusal)) = tokio::time::timeout_at(review, wakeup.woken()).await {
                return Answer::Refused(refusal);
            }
            if let Some(answer) = self.with(|state, memory| attempt.decide(state, memory)) {
                return answer;
            }
        }
    }

    /// Ends the cycles of waits that may run through the reservation at `position`, which belongs to `party` and its `connection`.
    fn resolve_cycles(&self, position: Position, xid: Option<Xid>, party: &Party, connection: &Connection) {
        self.with(|state, memory| {
            let is_awaited = memory.waiters.graph.is_awaited(connection);
            if is_awaited {
                // The statement that waits for this session may be the undo of one of the reservation's parents.
                memory.waiters.reservations.overtake_undo_of_parent(position, state);
            }

            // Every cycle has a member that holds something: a global lock, a row lock that another waits for, or a second
            // reservation. Only such a waiter searches. Most waiters for a hot row hold nothing.
            let has_branches =
                xid.and_then(|xid| state.transaction(xid)).is_some_and(|tx| !tx.branches.is_empty());
            if has_branches || is_awaited || memory.waiters.reservations.has_several(party) {
                memory.waiters.break_cycles_of(party, state);
            }
        });
    }
}
