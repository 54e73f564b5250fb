//! The lock queue: first in, first out, and woken on release instead of polling. It does no I/O.
//!
//! A waiter keeps its position until it gets its keys, fails or leaves. A later request for one of those keys
//! waits behind it, unless its transaction already holds the key or both requests are shared.
//!
//! Its requests are *Registers*, with which branches take their global locks. Those branches hold their row locks already. A
//! waiter's id is its position.
//!
//! `Waiters` also owns the two other parts of the graph of who waits for whom, in which a cycle is a deadlock. `Reservations` is
//! the queue in which sessions wait before they take their row locks, and `Graph` has all other waits. So cycles are broken here,
//! while `deadlock.rs` finds them. A `Party` of a cycle is a global transaction, or a session outside any.
//!
//! `Held` gives read access to the global locks. A `Wakeup` wakes or fails one waiter. It grants nothing: a woken waiter proposes
//! its Register to the Raft log again, and then leaves.

use super::{
    deadlock::Graph,
    reservations::Reservations,
    wait::{Connection, Held, LockRequest, Party, Wakeup, conflict, with_cycle},
};
use atone_protocol::{LockKey, Refusal, TxStatus, Xid};
use atone_tc_server_raft::state::Lock;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum waiters. A further request gets its conflict at once.
pub(in crate::leader) const MAX_WAITERS: usize = 4096;

#[derive(Debug)]
pub(in crate::leader) struct Waiter {
    pub xid: Xid,
    pub wants: Vec<LockRequest>,
    /// The database connection that waits, if it is known. Other sessions may wait for its row locks.
    connection: Option<Connection>,
    wakeup: Arc<Wakeup>,
}

/// The lock queue.
#[derive(Debug, Default)]
pub(in crate::leader) struct Waiters {
    /// The position that the next waiter gets.
    next: u64,
    pub by_id: BTreeMap<u64, Waiter>,
    /// Queue positions in order of arrival, each with whether the request is shared.
    by_lock: BTreeMap<Lock, BTreeMap<u64, bool>>,
    /// The positions of each transaction's waiters.
    pub by_xid: BTreeMap<Xid, BTreeSet<u64>>,
    /// The sessions that have no row locks on their keys yet.
    pub reservations: Reservations,
    /// The waits outside both queues.
    pub graph: Graph,
}

/// A position in the queue.
#[derive(Debug, Clone)]
pub(in crate::leader) struct QueuePosition {
    pub id: u64,
    pub wakeup: Arc<Wakeup>,
}

impl Waiters {
    pub(crate) fn len(&self) -> usize {
        self.by_id.len() + self.reservations.len()
    }

    /// The number of waiters for a key.
    pub(crate) fn waiting_for(&self, resource: &str, key: &LockKey) -> usize {
        if self.len() == 0 {
            return 0;
        }
        let lock = Lock { resource: resource.into(), key: key.clone() };
        self.by_lock.get(&lock).map_or(0, BTreeMap::len) + self.reservations.waiting_for(&lock)
    }

    /// What keeps `xid` from these locks now: another holder, or a waiter ahead of position `before`. A request that is not
    /// queued yet passes `u64::MAX`. `None` if nothing does.
    pub(crate) fn obstacle(
        &self,
        xid: Xid,
        wants: &[LockRequest],
        before: u64,
        held: Held<'_>,
    ) -> Option<Refusal> {
        wants.iter().find_map(|want| {
            let holder = held.others(want, Some(xid)).into_iter().next();
            let (who, status) = match holder {
                Some(other) => other,
                // A transaction that already holds the key does not queue for it.
                None if held.holds(&want.lock, xid) => return None,
                None => (self.older(want, xid, before)?, TxStatus::Active),
            };
            Some(conflict(&want.lock, who, status))
        })
    }

    /// Whether another transaction is already queued for a key that `xid` does not hold.
    pub(crate) fn must_queue(&self, xid: Xid, wants: &[LockRequest], held: Held<'_>) -> bool {
        let behind =
            |want: &LockRequest| self.older(want, xid, u64::MAX).is_some() && !held.holds(&want.lock, xid);
        !self.by_lock.is_empty() && wants.iter().any(behind)
    }

    /// The nearest conflicting waiter of another transaction ahead of position `before`.
    fn older(&self, want: &LockRequest, xid: Xid, before: u64) -> Option<Xid> {
        let places = self.by_lock.get(&want.lock)?.range(..before).rev();
        let conflicting = places.filter(|(_, shared)| !(want.shared && **shared));
        conflicting.map(|(id, _)| self.by_id[id].xid).find(|other| *other != xid)
    }

    /// Joins the queue. `holds_locks` says whether the transaction has global locks already. Fails at once if the queue is full
    /// or a holder is already decided. If the wait closes a cycle and `xid` is the victim, its wakeup carries the refusal.
    pub(crate) fn join(
        &mut self,
        xid: Xid,
        holds_locks: bool,
        wants: Vec<LockRequest>,
        connection: Option<Connection>,
        held: Held<'_>,
    ) -> Result<QueuePosition, Box<Refusal>> {
        // A holder that is not active is rolling back. Its undo may need the caller's row locks, so the caller must not wait.
        let doomed = |want: &LockRequest| {
            let mut others = held.others(want, Some(xid)).into_iter();
            let (who, status) = others.find(|(_, status)| *status != TxStatus::Active)?;
            Some(conflict(&want.lock, who, status))
        };
        if let Some(refusal) = wants.iter().find_map(doomed) {
            return Err(Box::new(refusal));
        }
        if self.by_id.len() >= MAX_WAITERS {
            let full =
                || Refusal::Invalid(format!("the lock queue is full ({MAX_WAITERS} waiters); try again"));
            let refusal = self.obstacle(xid, &wants, u64::MAX, held).unwrap_or_else(full);
            return Err(Box::new(refusal));
        }
        let id = self.next;
        self.next += 1;
        for want in &wants {
            let shared = self.by_lock.entry(want.lock.clone()).or_default().entry(id).or_insert(want.shared);

            // A key that is requested twice is shared only if both requests are.
            *shared &= want.shared;
        }
        if let Some(connection) = &connection {
            self.graph.waits(connection.clone(), xid);
        }
        let wakeup = Arc::new(Wakeup::default());
        self.by_id.insert(id, Waiter { xid, wants, connection, wakeup: Arc::clone(&wakeup) });
        self.by_xid.entry(xid).or_default().insert(id);

        // A transaction that holds nothing and is last in every queue cannot be in a cycle, unless another session waits for its row
        // locks in a database.
        let only_wait = self.by_xid.get(&xid).is_some_and(|places| places.len() == 1);
        if holds_locks || !only_wait || self.graph.has_row_lock_waits() {
            self.break_cycles_of(&Party::Global(xid), held);
        }

        // Wake it at once if nothing is in its way any more. If it became a deadlock victim above, it has left the queue, and its
        // wakeup already carries the refusal.
        if self.by_id.get(&id).is_some_and(|w| self.obstacle(xid, &w.wants, id, held).is_none()) {
            wakeup.wake();
        }
        Ok(QueuePosition { id, wakeup })
    }

    /// Called when `xid` got keys without queueing. An upgrade from shared to exclusive can add edges to the
    /// graph, and its own queued requests no longer need to wait for these keys.
    pub(crate) fn granted(&mut self, xid: Xid, held: Held<'_>) {
        if self.by_xid.contains_key(&xid) || self.graph.has_row_lock_waits() {
            self.break_cycles_of(&Party::Global(xid), held);
            self.wake_own(xid, held);
        }
    }

    /// Wakes those waiters of `xid` that have no obstacle any more.
    fn wake_own(&self, xid: Xid, held: Held<'_>) {
        for id in self.by_xid.get(&xid).into_iter().flatten() {
            let waiter = &self.by_id[id];
            if self.obstacle(xid, &waiter.wants, *id, held).is_none() {
                waiter.wakeup.wake();
            }
        }
    }

    /// Leaves the queue, and wakes the waiters that were only waiting behind it.
    pub(crate) fn leave(&mut self, id: u64, held: Held<'_>) {
        let Some(waiter) = self.by_id.remove(&id) else { return };
        if let Some(places) = self.by_xid.get_mut(&waiter.xid) {
            places.remove(&id);
            if places.is_empty() {
                self.by_xid.remove(&waiter.xid);
            }
        }
        if let Some(connection) = &waiter.connection {
            self.graph.stop_waiting(connection);
        }
        for want in &waiter.wants {
            if let Some(places) = self.by_lock.get_mut(&want.lock) {
                places.remove(&id);
                if places.is_empty() {
                    self.by_lock.remove(&want.lock);
                }
            }
        }
        self.wake_next(waiter.wants.iter().map(|want| &want.lock), held);
        self.break_cycles(id, &waiter, held);
    }

    /// Looks for the cycles that the departure of `waiter` from position `left` has closed. Leaving adds edges: the next waiter
    /// is then behind another one, or behind the leaver as a holder.
    fn break_cycles(&mut self, left: u64, waiter: &Waiter, held: Held<'_>) {
        // A new cycle passes through the leaver's transaction, or through a waiter that was directly behind it. For each key
        // those are the waiters up to and including the next exclusive one.
        let mut suspects = BTreeSet::from([waiter.xid]);
        for want in &waiter.wants {
            let Some(places) = self.by_lock.get(&want.lock) else { continue };
            for (id, shared) in places.range(left..) {
                let xid = self.by_id[id].xid;
                if xid != waiter.xid {
                    suspects.insert(xid);
                    // The waiters behind this one keep their edges.
                    if !shared {
                        break;
                    }
                }
            }
        }
        for suspect in suspects {
            if self.by_xid.contains_key(&suspect) {
                self.break_cycles_of(&Party::Global(suspect), held);
            }
        }
    }

    /// Fails victims until no cycle passes through `who`.
    pub(crate) fn break_cycles_of(&mut self, who: &Party, held: Held<'_>) {
        while let Some(cycle) = self.cycle(who, held) {
            // No victim is needed if the cycle has a *yielding* wait, which gives way: its edge in the cycle is removed. An
            // example is the wait of a commit for the writers whose rows it has read.
            if self.graph.yielding.give_way(&cycle) {
                continue;
            }

            // From here the cycle begins at the victim.
            let Some((victim, cycle)) = self.choose_victim(cycle, held) else { return };

            // A transaction may wait at a table that a migration has closed, while the migration's next DDL waits for that
            // transaction. `spare_migration` breaks such a cycle by failing a reservation. In any other cycle, a member that
            // waits only because of a reservation may overtake it, which breaks the cycle without an error.
            if self.reservations.spare_migration(&cycle, held) || self.reservations.overtake(&cycle, held) {
                continue;
            }
            if !self.fail_victim(&victim, &cycle, held) {
                return;
            }
            let waits = Vec::from_iter(cycle.iter().chain(cycle.first()).map(Party::to_string));
            tracing::info!("deadlock: {}; the victim is {victim}", waits.join(" waits for "));
        }
    }

    /// Fails the wait by which `victim` takes part in a cycle. Returns false if it has none that can fail.
    fn fail_victim(&mut self, victim: &Party, cycle: &[Party], held: Held<'_>) -> bool {
        // The victim may wait for a reservation, in a read, in this queue or in a database. They are tried in that order.
        if self.reservations.fail_victim(cycle, held) || self.graph.fail_readers(victim, cycle) {
            return true;
        }
        match victim {
            Party::Global(xid) if self.is_blocked(*xid, held) => {
                self.fail_all_of(*xid, cycle, held);
                true
            }
            // It waits only in a database, so its proxy must interrupt the statement.
            Party::Global(xid) => self.graph.interrupt(*xid, cycle),
            Party::Local(connection) => self.graph.fail_local(connection, cycle, held),
        }
    }

    /// Wakes the next waiters for these keys, unless something else blocks them. Each waiter is examined
    /// once, however many of the keys it wants.
    pub(crate) fn wake_next<'l>(&self, locks: impl IntoIterator<Item = &'l Lock>, held: Held<'_>) {
        let mut next = BTreeSet::new();
        for lock in locks {
            // `first` is the transaction of the first exclusive request. Behind that request, only this transaction and the key's
            // current holders may proceed.
            let mut first = None;
            for (id, shared) in self.by_lock.get(lock).into_iter().flatten() {
                let waiter = &self.by_id[id];
                if first.is_none_or(|first| first == waiter.xid) || held.holds(lock, waiter.xid) {
                    next.insert(*id);
                }
                if !shared {
                    first.get_or_insert(waiter.xid);
                }
            }
        }
        for id in next {
            let waiter = &self.by_id[&id];
            if self.obstacle(waiter.xid, &waiter.wants, id, held).is_none() {
                waiter.wakeup.wake();
            }
        }
    }

    /// Fails the waiters of `xid`, and its waiting locking reads, with the refusal `own`. The transaction is decided, or can no
    /// longer commit.
    pub(crate) fn decided(&mut self, xid: Xid, own: &Refusal) {
        for id in self.by_xid.get(&xid).into_iter().flatten() {
            self.by_id[id].wakeup.fail(own.clone());
        }
        self.graph.fail_lockers(xid, own);
    }

    /// Fails the waiters for locks of `xid`, which is rolling back, so that their row locks do not delay the
    /// undo.
    pub(crate) fn rolls_back(&self, xid: Xid, holds: &[LockRequest]) {
        for LockRequest { lock, shared } in holds {
            for (id, shares) in self.by_lock.get(lock).into_iter().flatten() {
                let waiter = &self.by_id[id];
                if waiter.xid != xid && !(*shared && *shares) {
                    waiter.wakeup.fail(conflict(lock, xid, TxStatus::RollingBack));
                }
            }
        }
    }

    /// Fails each blocked request of a deadlock victim.
    fn fail_all_of(&mut self, xid: Xid, cycle: &[Party], held: Held<'_>) {
        for id in self.by_xid.get(&xid).cloned().unwrap_or_default() {
            // An earlier removal may have removed this one too. One that was woken is about to get its keys.
            let Some(waiter) = self.by_id.get(&id) else { continue };
            if let Some(obstacle) = self.obstacle(xid, &waiter.wants, id, held) {
                waiter.wakeup.fail(with_cycle(obstacle, cycle));
                self.leave(id, held);
            }
        }
    }

    /// Whether `xid` is blocked in the queue, as opposed to woken and about to get its keys.
    pub(in crate::leader) fn is_blocked(&self, xid: Xid, held: Held<'_>) -> bool {
        let mut places = self.by_xid.get(&xid).into_iter().flatten().map(|id| (id, &self.by_id[id]));
        places.any(|(id, waiter)| self.obstacle(xid, &waiter.wants, *id, held).is_some())
    }

    /// The transactions that `xid` waits for in the queue: holders and the nearest waiters ahead.
    pub(in crate::leader) fn queued_behind(&self, xid: Xid, held: Held<'_>) -> BTreeSet<Xid> {
        let mut found = BTreeSet::new();
        for id in self.by_xid.get(&xid).into_iter().flatten() {
            for want in &self.by_id[id].wants {
                found.extend(held.others(want, Some(xid)).into_iter().map(|(who, _)| who));
                if !held.holds(&want.lock, xid) {
                    found.extend(self.all_older(want, xid, *id));
                }
            }
        }
        found
    }

    /// The conflicting waiters ahead of position `before`, up to the nearest exclusive one, which waits for
    /// the rest itself.
    fn all_older(&self, want: &LockRequest, xid: Xid, before: u64) -> Vec<Xid> {
        let mut found = Vec::new();
        let places = self.by_lock.get(&want.lock).into_iter().flat_map(|p| p.range(..before).rev());
        for (id, shared) in places {
            let other = self.by_id[id].xid;
            if other != xid && !(want.shared && *shared) {
                found.push(other);
                if !shared {
                    break;
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests;
