//! The lock checks that wait at the leader. This module does no I/O.
//!
//! A *check* asks whether any other transaction holds a global lock on some keys. It comes from a writer or a locking read that
//! takes no global lock itself. Its session already holds the keys' row locks in the database.
//!
//! A check blocks nobody here, so it needs no queue. It waits for one key at a time, and is woken when the key is released or its
//! holder starts to roll back. A check of several keys is also woken by any other rollback, because that undo may need the
//! caller's row locks. Those row locks are also why checks appear in the wait-for graph.
//!
//! `Held` gives read access to the global locks, and a `Wakeup` wakes or fails one waiter.

use super::{
    wait::{Held, LockRequest, Wakeup, conflict},
    waiters::MAX_WAITERS,
};
use atone_protocol::{LockKey, Refusal, TxStatus, Xid};
use atone_tc_server_raft::state::Lock;
use std::collections::BTreeMap;
use std::sync::Arc;

/// All waiting checks.
#[derive(Debug, Default)]
pub(in crate::leader) struct Checks {
    /// The id of the next check.
    next: u64,
    /// The checks by the key that they wait for, and then by id.
    by_lock: BTreeMap<Lock, BTreeMap<u64, Arc<Wakeup>>>,
    /// The checks that cover more than the key they wait for.
    of_more: BTreeMap<u64, Arc<Wakeup>>,
    count: usize,
}

/// A check that waits for a key.
#[derive(Debug)]
pub(in crate::leader) struct Waiting {
    pub want: LockRequest,
    pub id: u64,
    pub wakeup: Arc<Wakeup>,
}

impl Checks {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// The number of checks waiting for a key.
    pub(crate) fn waiting_for(&self, resource: &str, key: &LockKey) -> usize {
        if self.by_lock.is_empty() {
            return 0;
        }
        self.by_lock.get(&Lock { resource: resource.into(), key: key.clone() }).map_or(0, BTreeMap::len)
    }

    /// Waits for a key held by a transaction other than `xid`. Fails at once if the holder is rolling back,
    /// because its undo may need the caller's row locks. `more`: the check covers other keys too.
    pub(crate) fn join(
        &mut self,
        want: LockRequest,
        xid: Option<Xid>,
        more: bool,
        held: Held<'_>,
    ) -> Result<Waiting, Box<Refusal>> {
        let wakeup = Arc::new(Wakeup::default());
        let others = held.others(&want, xid);

        // The check also fails with its conflict if there is no room for another waiter.
        let doomed =
            others.iter().find(|(_, status)| *status != TxStatus::Active || self.count >= MAX_WAITERS);
        if let Some((who, status)) = doomed {
            return Err(Box::new(conflict(&want.lock, *who, *status)));
        }

        // The key has been released meanwhile, so the caller tries again at once.
        if others.is_empty() {
            wakeup.wake();
        }
        let id = self.next;
        self.next += 1;
        self.count += 1;
        if more {
            self.of_more.insert(id, Arc::clone(&wakeup));
        }
        self.by_lock.entry(want.lock.clone()).or_default().insert(id, Arc::clone(&wakeup));
        Ok(Waiting { want, id, wakeup })
    }

    /// Removes a check that `join` has added, once its wait has ended.
    pub(crate) fn leave(&mut self, waiting: &Waiting) {
        self.of_more.remove(&waiting.id);
        let Some(wakeups) = self.by_lock.get_mut(&waiting.want.lock) else { return };
        self.count -= usize::from(wakeups.remove(&waiting.id).is_some());
        if wakeups.is_empty() {
            self.by_lock.remove(&waiting.want.lock);
        }
    }

    /// Wakes the checks that wait for a released key.
    pub(crate) fn freed(&self, lock: &Lock) {
        self.by_lock.get(lock).into_iter().flat_map(BTreeMap::values).for_each(|wakeup| wakeup.wake());
    }

    /// Fails the checks that wait for these locks, whose holder `xid` is rolling back. Every check of several keys is woken,
    /// because one of its other keys may be among them.
    pub(crate) fn rolls_back(&self, xid: Xid, holds: &[LockRequest]) {
        for LockRequest { lock, .. } in holds {
            for wakeup in self.by_lock.get(lock).into_iter().flat_map(BTreeMap::values) {
                wakeup.fail(conflict(lock, xid, TxStatus::RollingBack));
            }
        }
        self.of_more.values().for_each(|wakeup| wakeup.wake());
    }
}
