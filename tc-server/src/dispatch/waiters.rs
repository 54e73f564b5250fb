//! The lock queue: first in, first out, and woken on release instead of polling. Pure.
//!
//! A waiter keeps its position until it gets its keys, fails or leaves. A later request for one of those keys
//! waits behind it, unless its transaction already holds the key or both requests are shared.

use super::deadlock::Graph;
use super::turn::{Connection, Held, Turn, Want, Who, conflict, with_circle};
use crate::state::Lock;
use atone_protocol::{LockKey, Refusal, TxStatus, Xid};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum waiters. A further request gets its conflict at once.
pub(super) const MAX_WAITERS: usize = 4096;

#[derive(Debug)]
pub(super) struct Waiter {
    pub xid: Xid,
    pub wants: Vec<Want>,
    connection: Option<Connection>,
    turn: Arc<Turn>,
}

/// The lock queue.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    next: u64,
    pub by_id: BTreeMap<u64, Waiter>,
    /// Queue positions in order of arrival, each with whether the request is shared.
    by_lock: BTreeMap<Lock, BTreeMap<u64, bool>>,
    pub by_xid: BTreeMap<Xid, BTreeSet<u64>>,
    /// The waits outside this queue.
    pub graph: Graph,
}

/// A position in the queue.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub id: u64,
    pub turn: Arc<Turn>,
}

impl Waiters {
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The number of waiters for a key.
    pub fn waiting_for(&self, resource: &str, key: &LockKey) -> usize {
        if self.by_lock.is_empty() {
            return 0;
        }
        self.by_lock.get(&Lock { resource: resource.to_owned(), key: key.clone() }).map_or(0, BTreeMap::len)
    }

    /// What keeps `xid` from these locks now: another holder, or a waiter ahead of position `before`.
    pub fn obstacle(&self, xid: Xid, wants: &[Want], before: u64, held: Held<'_>) -> Option<Refusal> {
        wants.iter().find_map(|want| {
            let holder = held.others(want, Some(xid)).into_iter().next();
            let (who, status) = match holder {
                Some(other) => other,
                None if held.holds(&want.lock, xid) => return None,
                None => (self.older(want, xid, before)?, TxStatus::Active),
            };
            Some(conflict(&want.lock, who, status))
        })
    }

    /// Whether another transaction is already queued for a key that `xid` does not hold.
    pub fn must_queue(&self, xid: Xid, wants: &[Want], held: Held<'_>) -> bool {
        let behind = |want: &Want| self.older(want, xid, u64::MAX).is_some() && !held.holds(&want.lock, xid);
        !self.by_lock.is_empty() && wants.iter().any(behind)
    }

    /// The nearest conflicting waiter of another transaction ahead of position `before`.
    fn older(&self, want: &Want, xid: Xid, before: u64) -> Option<Xid> {
        let places = self.by_lock.get(&want.lock)?.range(..before).rev();
        let against = places.filter(|(_, shared)| !(want.shared && **shared));
        against.map(|(id, _)| self.by_id[id].xid).find(|other| *other != xid)
    }

    /// Joins the queue. Fails at once if the queue is full or a holder is already decided. If the wait closes
    /// a cycle and `xid` is the victim, its wakeup carries the refusal.
    pub fn join(
        &mut self,
        xid: Xid,
        holds_locks: bool,
        wants: Vec<Want>,
        connection: Option<Connection>,
        held: Held<'_>,
    ) -> Result<Place, Box<Refusal>> {
        let doomed = |want: &Want| {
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
            *shared &= want.shared;
        }
        if let Some(connection) = &connection {
            self.graph.waits(connection.clone(), xid);
        }
        let turn = Arc::new(Turn::default());
        self.by_id.insert(id, Waiter { xid, wants, connection, turn: Arc::clone(&turn) });
        self.by_xid.entry(xid).or_default().insert(id);
        // A transaction that holds nothing and is last in every queue cannot be in a cycle.
        let alone = self.by_xid.get(&xid).is_some_and(|places| places.len() == 1);
        if holds_locks || !alone || self.graph.somebody_is_stuck() {
            self.break_circles_of(&Who::Global(xid), held);
        }
        // If it became a deadlock victim above, its wakeup already carries the refusal.
        if self.by_id.get(&id).is_some_and(|w| self.obstacle(xid, &w.wants, id, held).is_none()) {
            turn.call();
        }
        Ok(Place { id, turn })
    }

    /// Called when `xid` got keys without queueing. An upgrade from shared to exclusive can add edges to the
    /// graph, and its own queued requests no longer need to wait for these keys.
    pub fn granted(&mut self, xid: Xid, held: Held<'_>) {
        if self.by_xid.contains_key(&xid) || self.graph.somebody_is_stuck() {
            self.break_circles_of(&Who::Global(xid), held);
            self.call_own(xid, held);
        }
    }

    fn call_own(&self, xid: Xid, held: Held<'_>) {
        for id in self.by_xid.get(&xid).into_iter().flatten() {
            let waiter = &self.by_id[id];
            if self.obstacle(xid, &waiter.wants, *id, held).is_none() {
                waiter.turn.call();
            }
        }
    }

    /// Leaves the queue, and wakes the waiters that were only waiting behind it.
    pub fn leave(&mut self, id: u64, held: Held<'_>) {
        let Some(waiter) = self.by_id.remove(&id) else { return };
        if let Some(places) = self.by_xid.get_mut(&waiter.xid) {
            places.remove(&id);
            if places.is_empty() {
                self.by_xid.remove(&waiter.xid);
            }
        }
        if let Some(connection) = &waiter.connection {
            self.graph.waits_no_more(connection);
        }
        for want in &waiter.wants {
            if let Some(places) = self.by_lock.get_mut(&want.lock) {
                places.remove(&id);
                if places.is_empty() {
                    self.by_lock.remove(&want.lock);
                }
            }
        }
        self.call_next(waiter.wants.iter().map(|want| &want.lock), held);
        self.break_circles(id, &waiter, held);
    }

    /// Leaving adds edges: the next waiter is now behind another one, or behind the leaver as a holder.
    fn break_circles(&mut self, left: u64, waiter: &Waiter, held: Held<'_>) {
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
                self.break_circles_of(&Who::Global(suspect), held);
            }
        }
    }

    /// Fails victims until no cycle passes through `who`.
    pub fn break_circles_of(&mut self, who: &Who, held: Held<'_>) {
        while let Some((victim, circle)) = self.yielding(who, held) {
            if self.graph.fail_readers(&victim, &circle) {
                continue;
            }
            match victim {
                Who::Global(xid) if self.is_kept_waiting(xid, held) => self.yield_all_of(xid, &circle, held),
                Who::Global(xid) => {
                    if !self.graph.interrupt(xid, &circle) {
                        return;
                    }
                }
                Who::Local(connection) => self.graph.fail_local(&connection, &circle, held),
            }
        }
    }

    /// Wakes the next waiters for these keys, unless something else blocks them. Each waiter is examined
    /// once, however many of the keys it wants.
    pub fn call_next<'l>(&self, locks: impl IntoIterator<Item = &'l Lock>, held: Held<'_>) {
        let mut next = BTreeSet::new();
        for lock in locks {
            // Behind the first exclusive request, only its own transaction and current holders may proceed.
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
                waiter.turn.call();
            }
        }
    }

    /// Fails the waiters of `xid`, which is decided or rollback-only, with `own`.
    pub fn decided(&mut self, xid: Xid, own: &Refusal) {
        for id in self.by_xid.get(&xid).into_iter().flatten() {
            self.by_id[id].turn.fail(own.clone());
        }
        self.graph.fail_lockers(xid, own);
    }

    /// Fails the waiters for locks of `xid`, which is rolling back, so that their row locks do not delay the
    /// undo.
    pub fn rolls_back(&self, xid: Xid, holds: &[Want]) {
        for Want { lock, shared } in holds {
            for (id, shares) in self.by_lock.get(lock).into_iter().flatten() {
                let waiter = &self.by_id[id];
                if waiter.xid != xid && !(*shared && *shares) {
                    waiter.turn.fail(conflict(lock, xid, TxStatus::RollingBack));
                }
            }
        }
    }

    fn yield_all_of(&mut self, xid: Xid, circle: &[Who], held: Held<'_>) {
        for id in self.by_xid.get(&xid).cloned().unwrap_or_default() {
            // An earlier removal may have removed this one too. One that was woken is about to get its keys.
            let Some(waiter) = self.by_id.get(&id) else { continue };
            if let Some(obstacle) = self.obstacle(xid, &waiter.wants, id, held) {
                waiter.turn.fail(with_circle(obstacle, circle));
                self.leave(id, held);
            }
        }
    }

    /// Whether `xid` is blocked in the queue, as opposed to woken and about to get its keys.
    pub(super) fn is_kept_waiting(&self, xid: Xid, held: Held<'_>) -> bool {
        let mut places = self.by_xid.get(&xid).into_iter().flatten().map(|id| (id, &self.by_id[id]));
        places.any(|(id, waiter)| self.obstacle(xid, &waiter.wants, *id, held).is_some())
    }

    /// The transactions that `xid` waits for in the queue: holders and the nearest waiters ahead.
    pub(super) fn queued_behind(&self, xid: Xid, held: Held<'_>) -> BTreeSet<Xid> {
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
    fn all_older(&self, want: &Want, xid: Xid, before: u64) -> Vec<Xid> {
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
