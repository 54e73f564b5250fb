//! The queue of reservations, in order of arrival. It does no I/O.
//!
//! A *reservation* is a session's place in this queue for the keys that its next statement will lock. The session waits here
//! before it takes the row locks in its database, where it would block the holder's undo. A granted reservation lasts until the
//! proxy releases it. It only avoids errors: safety comes from the global locks. A *ticket* is the proxy's id of a reservation.
//!
//! A reservation waits for conflicting reservations, and for other transactions' global locks. A transaction that rolls back
//! keeps its global locks until its undo has finished. A *local* transaction here is one outside any global transaction. Two of
//! those never conflict here: their database orders them. Only a global lock makes a reservation fail. If it has waited too long
//! for other reservations, or waits for them in a cycle, it *overtakes* them. Its statement then runs, and meets their row locks
//! in the database.
//!
//! A *resource* is one database. A *fence key* stands for a whole table, or for the whole resource if its table is `FENCE`. DDL
//! reserves the fence keys of its tables, or that of the whole resource, which *closes* them. It waits for the global transactions
//! that hold or have reserved keys there, and other global transactions that request those fence keys wait for it. It waits
//! neither for local transactions nor for other DDL: those leave no undo record that it could break, and the database's own table
//! locks order them. DDL is *additive* if older undo records
//! still apply after it, as with a new column. Such DDL requests its keys as shared, and does not wait for global locks.
//!
//! DDL uses two reservations for that. The first is granted at once, and keeps the tables closed while it lasts. With the second
//! it waits for the present users of those tables. So DDL that is granted may still be waiting for a transaction.
//!
//! A closed table is not locked yet. To *raise a fence* is to take a shared global lock on the fence key, which keeps other
//! transactions from locking rows there. A *migration* is a PostgreSQL transaction with several DDL statements, which keeps the
//! fences of the earlier ones. A *parent* is a row that a foreign key of the statement's rows refers to.
//!
//! `Held` gives read access to the global locks: `held.others(want, xid)` lists the holders that conflict with a request by
//! `xid`. A `Party` is a node of the wait-for graph: a global transaction, or a session outside any. In a `cycle`, each party
//! waits for the next, and the last for the first.

use super::wait::{Connection, Held, LockRequest, Party, Wakeup, conflict, with_cycle};
use crate::leader::proxies::SessionId;
use atone_protocol::reservations::Ticket;
use atone_protocol::{FENCE, LockKey, Refusal, TxStatus, Xid};
use atone_tc_server_raft::state::Lock;
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::sync::Arc;

/// The most keys with reservations. Further requests are not recorded.
const MAX_KEYS: usize = 1_000_000;

/// The order of arrival.
pub(in crate::leader) type Position = u64;

/// How far a reservation has come, and whom it still waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The reservation waits for global locks and for all conflicting reservations ahead of it.
    Waiting,
    /// The reservation waits only for global locks and granted reservations, and then precedes earlier ones.
    First,
    /// The reservation waits only for global locks.
    Overtaking,
    /// The session has the keys, and may run its statement.
    Granted,
}

#[derive(Debug)]
pub(in crate::leader) struct Reservation {
    /// The leader's id of its connection to the session's proxy. Despite the type's name, it identifies no client session.
    pub stream: SessionId,
    /// Its global transaction. `None` for a local transaction and for DDL.
    pub xid: Option<Xid>,
    /// The session's database connection: the resource, and the database's id of the connection.
    pub connection: Connection,
    /// The keys that it reserves, each as shared or exclusive.
    pub wants: Vec<LockRequest>,
    /// Those of `wants` that only the database will lock, to check foreign keys. They are the keys of parent rows.
    parents: BTreeSet<Lock>,
    /// For DDL: the greatest xid that was unfinished when the DDL arrived. The DDL waits for prepared XA branches only up to this
    /// xid. Later transactions have waited for the DDL, or use other tables.
    pub newest_before: Option<Xid>,
    /// Wakes or fails the request that waits for this reservation.
    pub wakeup: Arc<Wakeup>,
    stage: Stage,
}

/// What a reservation waits for.
#[derive(Debug, Clone, Copy)]
pub(in crate::leader) enum Blocker<'a> {
    /// A global lock of this transaction.
    Lock(Xid, TxStatus),
    /// A global lock on a parent row, or a prepared branch that may be in the way of DDL. It can be overtaken.
    Passable(Xid, TxStatus),
    /// A conflicting reservation that has been granted. For DDL, also one that still waits for a key in its tables.
    Granted(&'a Reservation),
    /// A conflicting reservation that still waits, and has its turn earlier.
    Waiting(&'a Reservation),
}

/// The reservations of one key, each with whether it is shared.
#[derive(Debug, Default)]
struct Queue {
    granted: BTreeMap<Position, bool>,
    waiting: BTreeMap<Position, bool>,
}

/// All reservations. `all` owns them, and `by_ticket`, `by_lock`, `by_party`, `waiting` and `ddl` are indexes into it, which
/// `insert`, `grant` and `remove` keep in step. `ddl_changes` and `changes` collect news for the proxies until they are taken.
#[derive(Debug, Default)]
pub(in crate::leader) struct Reservations {
    next: Position,
    all: BTreeMap<Position, Reservation>,
    by_ticket: BTreeMap<(SessionId, Ticket), Position>,
    by_lock: BTreeMap<Lock, Queue>,
    by_party: BTreeSet<(Party, Position)>,
    /// The reservations that are not granted yet.
    waiting: BTreeSet<(Party, Position)>,
    /// The granted reservations of DDL.
    ddl: BTreeSet<Position>,
    /// The resources in which `ddl` has changed since the proxies were last told.
    ddl_changes: BTreeSet<String>,
    /// The reservations that have begun or ended since the last `take_changes`. The leader tells the other proxies of them.
    changes: Vec<Changed>,
}

/// A reservation that has begun or ended.
#[derive(Debug)]
pub(in crate::leader) struct Changed {
    pub position: Position,
    pub stream: SessionId,
    pub resource: Arc<str>,
}

impl Reservation {
    pub(crate) fn new(
        stream: SessionId,
        xid: Option<Xid>,
        connection: Connection,
        wants: Vec<LockRequest>,
    ) -> Self {
        Self {
            stream,
            xid,
            connection,
            wants,
            parents: BTreeSet::new(),
            newest_before: None,
            wakeup: Arc::default(),
            stage: Stage::Waiting,
        }
    }

    /// Adds the key of a parent row. It is requested as shared, unless another transaction has a conflicting global lock on it.
    /// Those who wait for that lock must go on one at a time: if all got the shared row lock at once, they would deadlock when
    /// they then update the row.
    pub(crate) fn add_parent(&mut self, mut want: LockRequest, held: Held<'_>) {
        want.shared = held.others(&want, self.xid).is_empty();
        self.parents.insert(want.lock.clone());
        self.wants.push(want);
    }

    /// Lets this reservation pass the others that wait, unless they have that right too. It is for a statement that has already
    /// waited for rows which another then took. That statement could otherwise be last in the queue of each next row.
    pub(crate) fn go_first(&mut self) {
        self.stage = Stage::First;
    }

    /// Whether it is the reservation of DDL, which has no xid and requests fence keys.
    pub(crate) fn is_ddl(&self) -> bool {
        self.xid.is_none() && self.wants.first().is_some_and(|want| want.lock.key.is_fence())
    }

    pub(crate) fn party(&self) -> Party {
        self.xid.map_or_else(|| Party::Local(self.connection.clone()), Party::Global)
    }

    fn change(&self, position: Position) -> Changed {
        Changed { position, stream: self.stream, resource: Arc::clone(&self.connection.resource) }
    }

    /// The holders of a conflicting global lock on one of its keys.
    fn lock_holders<'a>(&self, want: &LockRequest, held: Held<'_>) -> Vec<Blocker<'a>> {
        let holders = held.others(want, self.xid).into_iter();
        if !self.parents.contains(&want.lock) {
            return holders.map(|(xid, status)| Blocker::Lock(xid, status)).collect();
        }

        // The holder of a parent row is not awaited by a reservation that overtakes, or if its rollback is blocked.
        if self.stage == Stage::Overtaking {
            return Vec::new();
        }
        let awaited = holders.filter(|(_, status)| *status != TxStatus::Blocked);
        awaited.map(|(xid, status)| Blocker::Passable(xid, status)).collect()
    }

    /// Whether both belong to one global transaction, or to one connection.
    fn has_same_owner(&self, other: &Self) -> bool {
        let is_same_transaction = self.xid.is_some() && self.xid == other.xid;
        is_same_transaction || self.connection == other.connection
    }
}

impl Blocker<'_> {
    pub(crate) fn party(&self) -> Party {
        match self {
            Self::Lock(xid, _) | Self::Passable(xid, _) => Party::Global(*xid),
            Self::Granted(other) | Self::Waiting(other) => other.party(),
        }
    }

    /// How hard it is to get past. Overtaking a waiter is harmless, and a global lock cannot be overtaken.
    pub(crate) fn strength(&self) -> u8 {
        match self {
            Self::Waiting(_) => 0,
            Self::Granted(_) | Self::Passable(..) => 1,
            Self::Lock(..) => 2,
        }
    }
}

impl Reservations {
    /// The number that wait.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// The number of reservations that wait for this key.
    pub(crate) fn waiting_for(&self, lock: &Lock) -> usize {
        self.by_lock.get(lock).map_or(0, |queue| queue.waiting.len())
    }

    /// Whether this party has more than one reservation, granted or not.
    pub(crate) fn has_several(&self, who: &Party) -> bool {
        self.by_party.range((who.clone(), 0)..=(who.clone(), Position::MAX)).nth(1).is_some()
    }

    pub(crate) fn get(&self, position: Position) -> Option<&Reservation> {
        self.all.get(&position)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Position, &Reservation)> {
        self.all.iter().map(|(position, reservation)| (*position, reservation))
    }

    pub(crate) fn take_changes(&mut self) -> Vec<Changed> {
        std::mem::take(&mut self.changes)
    }

    /// Whether no key of a new reservation is reserved, or locked by another transaction. It then has no blockers.
    pub(crate) fn is_uncontended(&self, reservation: &Reservation, held: Held<'_>) -> bool {
        let is_free = |want: &LockRequest| {
            !self.by_lock.contains_key(&want.lock) && held.others(want, reservation.xid).is_empty()
        };
        !reservation.is_ddl() && reservation.wants.iter().all(is_free)
    }

    /// Queues a reservation, unless it is queued already. `None` if there is no room.
    pub(crate) fn join(&mut self, ticket: (SessionId, Ticket), reservation: Reservation) -> Option<Position> {
        if let Some(known) = self.by_ticket.get(&ticket) {
            return Some(*known);
        }
        self.insert(ticket, reservation)
    }

    /// Grants a reservation that need not wait, if there is room. One that is queued already keeps its position.
    pub(crate) fn join_granted(&mut self, ticket: (SessionId, Ticket), reservation: Reservation) {
        match self.by_ticket.get(&ticket) {
            Some(known) => self.grant(*known),
            None => {
                self.insert(ticket, Reservation { stage: Stage::Granted, ..reservation });
            }
        }
    }

    fn insert(&mut self, ticket: (SessionId, Ticket), reservation: Reservation) -> Option<Position> {
        if self.by_lock.len() + reservation.wants.len() > MAX_KEYS {
            return None;
        }
        self.next += 1;
        let position = self.next;
        let is_granted = reservation.stage == Stage::Granted;
        for want in &reservation.wants {
            let queue = self.by_lock.entry(want.lock.clone()).or_default();
            let places = if is_granted { &mut queue.granted } else { &mut queue.waiting };

            // A key that is requested twice is shared only if both requests are.
            *places.entry(position).or_insert(true) &= want.shared;
        }
        if !is_granted {
            self.waiting.insert((reservation.party(), position));
        } else if reservation.is_ddl() {
            self.ddl.insert(position);
            self.ddl_changes.insert(reservation.connection.resource.to_string());
        }
        self.by_party.insert((reservation.party(), position));
        self.by_ticket.insert(ticket, position);
        self.changes.push(reservation.change(position));
        self.all.insert(position, reservation);
        Some(position)
    }

    pub(crate) fn grant(&mut self, position: Position) {
        let Some(reservation) = self.all.get_mut(&position) else { return };
        reservation.stage = Stage::Granted;
        if reservation.is_ddl() {
            self.ddl.insert(position);
            self.ddl_changes.insert(reservation.connection.resource.to_string());
        }
        self.waiting.remove(&(reservation.party(), position));
        for want in &reservation.wants {
            if let Some(queue) = self.by_lock.get_mut(&want.lock) {
                queue.granted.extend(queue.waiting.remove_entry(&position));
            }
        }
    }

    pub(crate) fn release(&mut self, ticket: (SessionId, Ticket), held: Held<'_>) {
        if let Some(position) = self.by_ticket.remove(&ticket) {
            self.remove(position, held);
        }
    }

    /// Releases the reservations of a proxy whose stream has ended.
    pub(crate) fn disconnect(&mut self, proxy: SessionId, held: Held<'_>) {
        let own = self.by_ticket.range((proxy, Ticket(0))..=(proxy, Ticket(u64::MAX)));
        for ticket in own.map(|(ticket, _)| *ticket).collect::<Vec<_>>() {
            self.release(ticket, held);
        }
    }

    pub(crate) fn remove(&mut self, position: Position, held: Held<'_>) {
        let Some(reservation) = self.all.remove(&position) else { return };
        self.changes.push(reservation.change(position));
        if self.ddl.remove(&position) {
            self.ddl_changes.insert(reservation.connection.resource.to_string());
        }
        self.by_party.remove(&(reservation.party(), position));
        self.waiting.remove(&(reservation.party(), position));
        let mut has_waiters = false;
        for want in &reservation.wants {
            let Entry::Occupied(mut entry) = self.by_lock.entry(want.lock.clone()) else { continue };
            let queue = entry.get_mut();
            queue.granted.remove(&position);
            queue.waiting.remove(&position);
            has_waiters |= !queue.waiting.is_empty();
            if queue.granted.is_empty() && queue.waiting.is_empty() {
                entry.remove();
            }
        }
        if has_waiters {
            self.wake_next(reservation.wants.iter().map(|want| &want.lock), held);
        }
    }

    /// Wakes the waiters for these keys that nothing blocks any longer.
    pub(crate) fn wake_next<'l>(&self, locks: impl IntoIterator<Item = &'l Lock>, held: Held<'_>) {
        if self.waiting.is_empty() {
            return;
        }
        let queues = locks.into_iter().filter_map(|lock| self.by_lock.get(lock));
        for position in queues.flat_map(|queue| queue.waiting.keys()).collect::<BTreeSet<_>>() {
            if self.blockers(*position, held).next().is_none() {
                self.all[position].wakeup.wake();
            }
        }
    }

    /// What is in a reservation's way, by key.
    pub(crate) fn blockers<'a>(
        &'a self,
        position: Position,
        held: Held<'a>,
    ) -> impl Iterator<Item = (&'a LockRequest, Blocker<'a>)> {
        let own = self.all.get(&position).filter(|own| own.stage != Stage::Granted);
        own.into_iter().flat_map(move |own| {
            own.wants.iter().flat_map(move |want| {
                self.blockers_of(position, want, held).into_iter().map(move |blocker| (want, blocker))
            })
        })
    }

    /// What is in the way of one key of the reservation at `position`. Its `Stage` decides how many of the steps below apply.
    fn blockers_of(&self, position: Position, want: &LockRequest, held: Held<'_>) -> Vec<Blocker<'_>> {
        let own = &self.all[&position];
        let queue = &self.by_lock[&want.lock];

        // First the holders of the global lock.
        let mut found =
            if own.is_ddl() { self.users_of(own, want, held) } else { own.lock_holders(want, held) };
        if own.stage == Stage::Overtaking {
            return found;
        }

        // Then the reservations that have been granted. Two conflict unless both are shared or have the same owner. The
        // comparison of the xids also exempts any two parties without one, which are local transactions and DDL.
        let conflicting = |(other, shared): (&Position, &bool)| {
            let other = &self.all[other];
            let are_both_shared = want.shared && *shared;
            if own.xid == other.xid || own.has_same_owner(other) || are_both_shared {
                return None;
            }
            Some((other, *shared))
        };

        // A transaction passes all reservations of a key that it holds already. It also passes DDL that waits for it to finish.
        let holds_key = own.xid.is_some_and(|xid| held.holds(&want.lock, xid));
        if holds_key || (want.lock.key.is_fence() && self.is_awaited_by_ddl(own, queue, held)) {
            return found;
        }
        found.extend(queue.granted.iter().filter_map(conflicting).map(|(other, _)| Blocker::Granted(other)));

        // A reservation passes those that wait if it has priority, or if its owner has been granted this key before.
        if own.stage == Stage::First || queue.granted.keys().any(|other| own.has_same_owner(&self.all[other]))
        {
            return found;
        }

        // Then the reservations that are ahead in the queue.
        for (other, shared) in queue.waiting.range(..position).rev().filter_map(conflicting) {
            found.push(Blocker::Waiting(other));

            // Stop at an exclusive reservation of a global transaction, because it waits for all earlier ones itself. That does
            // not hold for a local one, which does not wait for other local ones.
            if !shared && other.xid.is_some() {
                break;
            }
        }

        // Last, the reservations behind it that have priority and could be granted now. They would lose the key if this one were
        // granted first, so they matter only if nothing else blocks it. The recursion ends at once, because for a reservation with
        // priority this function returns above.
        if found.is_empty() {
            let is_next = |(other, _): &(&Position, &bool)| {
                self.all[other].stage == Stage::First && self.blockers(**other, held).next().is_none()
            };
            let later = queue.waiting.range(position..).filter(is_next).filter_map(conflicting);
            found.extend(later.map(|(other, _)| Blocker::Waiting(other)));
        }
        found
    }

    /// The global transactions that DDL waits for in the table or resource of one of its fence keys.
    ///
    /// Additive DDL, whose key is shared, ignores the global locks. DDL that overtakes waits for nothing else.
    fn users_of(&self, ddl: &Reservation, fence: &LockRequest, held: Held<'_>) -> Vec<Blocker<'_>> {
        let holders = if fence.shared { Vec::new() } else { held.holders_in(&fence.lock) };
        let mut users =
            Vec::from_iter(holders.into_iter().map(|(xid, status, _)| Blocker::Lock(xid, status)));
        if ddl.stage == Stage::Overtaking {
            return users;
        }

        // Add the transactions with reservations there, and those with prepared XA branches, whose tables are not known. Only
        // global ones count, since only they can leave an undo record.
        let is_whole = fence.lock.key.table() == FENCE;
        let first_table = if is_whole { "" } else { fence.lock.key.table() };

        // Locks sort by resource and then by table, so the range begins at the least key of the table or resource.
        let first =
            Lock { resource: fence.lock.resource.clone(), key: LockKey::new(first_table, "", &[], "") };
        let within = self.by_lock.range(&first..).take_while(|(lock, _)| {
            lock.resource == first.resource && (is_whole || lock.key.table() == first.key.table())
        });

        // A reservation that waits at a fence key waits for the DDL, and is not in its way.
        let positions = within.flat_map(|(lock, queue)| {
            queue.granted.keys().chain(queue.waiting.keys().filter(|_| !lock.key.is_fence()))
        });
        let reserved = positions.collect::<BTreeSet<_>>().into_iter().map(|position| &self.all[position]);
        users.extend(reserved.filter(|other| other.xid.is_some()).map(Blocker::Granted));
        let prepared =
            held.prepared_in(&first.resource).into_iter().filter(|(xid, _)| Some(*xid) <= ddl.newest_before);
        users.extend(prepared.map(|(xid, status)| Blocker::Passable(xid, status)));
        users
    }

    /// Whether DDL that has closed a fence key's table waits for this reservation's transaction to finish. That transaction must
    /// then pass the DDL, or each would wait for the other.
    fn is_awaited_by_ddl(&self, own: &Reservation, queue: &Queue, held: Held<'_>) -> bool {
        if own.xid.is_none() {
            return false;
        }
        let granted_ddl = queue.granted.keys().filter(|position| self.ddl.contains(position));
        granted_ddl.map(|position| &self.all[position]).any(|ddl| {
            let mut users = ddl.wants.iter().flat_map(|fence| self.users_of(ddl, fence, held));
            users.any(|user| user.party() == own.party())
        })
    }

    /// Each resource whose DDL has changed since the last call, with its closed tables.
    pub(crate) fn take_ddl_changes(&mut self) -> Vec<(String, Vec<String>)> {
        let changed = std::mem::take(&mut self.ddl_changes);
        let locks = || self.ddl.iter().flat_map(|position| &self.all[position].wants).map(|want| &want.lock);
        let closed = |resource: String| {
            let tables: BTreeSet<_> = locks()
                .filter(|lock| *lock.resource == resource)
                .map(|lock| lock.key.table().to_owned())
                .collect();
            (resource, tables.into_iter().collect())
        };
        changed.into_iter().map(closed).collect()
    }

    /// A party in this reservation's way that may wait in the database without the leader knowing.
    ///
    /// Proxies report the row-lock waits of global transactions' statements by themselves. That leaves out local
    /// transactions, undos, and the DDL or procedure behind a fence. A waiting reservation is none of these: the leader
    /// knows what it waits for.
    pub(crate) fn unwatched_blocker(&self, position: Position, held: Held<'_>) -> Option<Party> {
        let is_unwatched = |(want, blocker): &(&LockRequest, Blocker<'_>)| match blocker {
            Blocker::Granted(other) => other.xid.is_none(),
            Blocker::Lock(_, status) | Blocker::Passable(_, status) => {
                *status != TxStatus::Active || want.lock.key.is_fence()
            }
            Blocker::Waiting(_) => false,
        };
        self.blockers(position, held).find(is_unwatched).map(|(_, blocker)| blocker.party())
    }

    /// The refusal that names the first global lock in this reservation's way. Only holders whose status satisfies `is_meant`
    /// count. For DDL it names one of the holder's keys in place of the fence key. `None` if there is no such lock.
    pub(crate) fn lock_conflict(
        &self,
        position: Position,
        held: Held<'_>,
        is_meant: impl Fn(TxStatus) -> bool,
    ) -> Option<Refusal> {
        self.blockers(position, held).find_map(|(want, blocker)| {
            let Blocker::Lock(holder, status) = blocker else { return None };
            if !is_meant(status) {
                return None;
            }
            let rows = if self.all[&position].is_ddl() { held.holders_in(&want.lock) } else { Vec::new() };
            let row = rows.iter().find(|(xid, ..)| *xid == holder);
            Some(conflict(row.map_or(&want.lock, |(_, _, lock)| lock), holder, status))
        })
    }

    /// The blockers of all waiting reservations of `who`, each with the position of the reservation that it blocks.
    fn waits_of<'a>(
        &'a self,
        who: &Party,
        held: Held<'a>,
    ) -> impl Iterator<Item = (Position, Blocker<'a>)> + use<'a> {
        let own = self.waiting.range((who.clone(), 0)..=(who.clone(), Position::MAX));
        own.flat_map(move |(_, position)| {
            self.blockers(*position, held).map(|(_, blocker)| (*position, blocker))
        })
    }

    /// The edges of the wait-for graph that start at `who`.
    pub(crate) fn waits_for<'a>(
        &'a self,
        who: &Party,
        held: Held<'a>,
    ) -> impl Iterator<Item = Party> + use<'a> {
        self.waits_of(who, held).map(|(_, blocker)| blocker.party())
    }

    /// The strongest reason for which `who` waits here for `whom`.
    fn edge<'a>(&'a self, who: &Party, whom: &Party, held: Held<'a>) -> Option<(Position, Blocker<'a>)> {
        self.waits_of(who, held)
            .filter(|(_, blocker)| blocker.party() == *whom)
            .max_by_key(|(_, blocker)| blocker.strength())
    }

    /// Breaks a cycle without an error, if one of its members waits for the next only because of a reservation or a passable
    /// lock. The weakest such edge is removed, by giving its reservation the stage that passes it. Returns whether there was one.
    pub(crate) fn overtake(&mut self, cycle: &[Party], held: Held<'_>) -> bool {
        let edges = cycle
            .iter()
            .zip(cycle.iter().cycle().skip(1))
            .filter_map(|(who, whom)| self.edge(who, whom, held));
        let (position, stage) = match edges.min_by_key(|(_, blocker)| blocker.strength()) {
            Some((position, Blocker::Waiting(_))) => (position, Stage::First),
            Some((position, Blocker::Granted(_) | Blocker::Passable(..))) => (position, Stage::Overtaking),
            Some((_, Blocker::Lock(..))) | None => return false,
        };
        if let Some(reservation) = self.all.get_mut(&position) {
            reservation.stage = stage;
            reservation.wakeup.wake();
        }
        true
    }

    /// Breaks a cycle in which a transaction waits at the fence of a migration, and the migration's next statement waits for it.
    /// Returns whether the cycle is of that kind.
    ///
    /// For example, a migration has altered the table `a` and still fences it. A transaction that has written `b` waits at that
    /// fence, and the migration's `ALTER TABLE b` waits for the transaction. Overtaking would only move that wait into the
    /// database. So the transaction's reservation fails. The exception is a statement that has reserved the fence key of the
    /// whole resource. It only waits for the transactions there to finish, and can go on without that, so its own reservation
    /// fails instead.
    pub(crate) fn spare_migration(&mut self, cycle: &[Party], held: Held<'_>) -> bool {
        let member = |at: usize| &cycle[at % cycle.len()];

        // Look for three members in a row: one waits at a fence, whose migration waits for the third.
        let victim = (0..cycle.len()).find_map(|at| {
            let (migration, _) = self.edge(member(at + 1), member(at + 2), held)?;
            if !self.all[&migration].is_ddl() {
                return None;
            }
            let (waiter, _) = self.edge(member(at), member(at + 1), held)?;
            let mut fences = self.all[&waiter].wants.iter().filter(|want| want.lock.key.is_fence());
            let refusal = fences.find_map(|fence| {
                // A raised fence is a shared global lock, so only an exclusive request shows its holder.
                let exclusive = LockRequest { shared: false, ..fence.clone() };
                let (holder, status) = held.others(&exclusive, None).pop()?;
                Some(conflict(&fence.lock, holder, status))
            })?;

            // The DDL's wait is optional if it wants the key of the whole resource.
            let is_optional = self.all[&migration].wants[0].lock.key.table() == FENCE;
            let victim = if is_optional { migration } else { waiter };
            Some((victim, refusal))
        });
        let Some((position, refusal)) = victim else { return false };
        self.all[&position].wakeup.fail(with_cycle(refusal, cycle));
        self.remove(position, held);
        true
    }

    /// Whether the reservation queues behind a party that waits for an undo, directly or behind further reservations.
    pub(crate) fn queues_behind_undo(&self, position: Position, held: Held<'_>) -> bool {
        let is_reservation =
            |blocker: &Blocker<'_>| matches!(blocker, Blocker::Granted(_) | Blocker::Waiting(_));
        let ahead = self.blockers(position, held).map(|(_, blocker)| blocker).filter(is_reservation);
        let mut unvisited = Vec::from_iter(ahead.map(|blocker| blocker.party()));
        let mut visited = BTreeSet::new();
        while let Some(party) = unvisited.pop() {
            if !visited.insert(party.clone()) {
                continue;
            }
            for (_, blocker) in self.waits_of(&party, held) {
                if let Blocker::Lock(_, TxStatus::RollingBack) = blocker {
                    return true;
                } else if is_reservation(&blocker) {
                    unvisited.push(blocker.party());
                }
            }
        }
        false
    }

    /// Lets a waiting reservation pass all other reservations. It still waits for global locks.
    pub(crate) fn pass_all(&mut self, position: Position) {
        if let Some(reservation) = self.all.get_mut(&position) {
            reservation.stage = Stage::Overtaking;
        }
    }

    /// Stops waiting for parent rows if one is being undone. That undo may need the session's other row locks.
    pub(crate) fn overtake_undo_of_parent(&mut self, position: Position, held: Held<'_>) {
        if self
            .blockers(position, held)
            .any(|(_, blocker)| matches!(blocker, Blocker::Passable(_, TxStatus::RollingBack)))
        {
            self.pass_all(position);
        }
    }

    /// Fails the reservation with which the first member of a cycle waits for the second. Returns whether there is one.
    ///
    /// The member that waits for the victim goes first in its queue. Those ahead of it probably take their locks in the
    /// victim's order, and each would form the same cycle again.
    pub(crate) fn fail_victim(&mut self, cycle: &[Party], held: Held<'_>) -> bool {
        let [victim, next, ..] = cycle else { return false };
        let Some((position, _)) = self.edge(victim, next, held) else { return false };
        let Some(refusal) = self.lock_conflict(position, held, |_| true) else { return false };
        let survivor =
            cycle.last().and_then(|last| self.edge(last, victim, held)).map(|(survivor, _)| survivor);
        if let Some(survivor) = survivor.and_then(|at| self.all.get_mut(&at))
            && survivor.stage == Stage::Waiting
        {
            survivor.stage = Stage::First;
        }
        self.all[&position].wakeup.fail(with_cycle(refusal, cycle));
        self.remove(position, held);
        true
    }
}
