//! What the leader records for operators: current waits, hot rows and recent rates. No decision depends on it.
//!
//! A *wait* is a request that waits for a global lock. A row is *hot* if its key has had many or long waits lately.

use super::{
    locks::{
        reservations::Position,
        wait::{Actor, LockRequest, WaitKind},
    },
    origins::{Origins, PastWait},
};
use atone_tc_server_raft::state::{Lock, Millis, Totals};
use std::collections::{BTreeMap, VecDeque};

/// One sample is taken each second, so this is five minutes.
const MAX_SAMPLES: usize = 300;
/// Waits are counted in two periods of this length: the current one and the one before.
const HOT_PERIOD_MS: u64 = 30_000;
/// The most keys that are counted in a period.
const MAX_HOT_ROWS: usize = 2_000;

/// The waits for one key in the last 30 to 60 seconds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Contention {
    pub waits: u64,
    pub waited_ms: u64,
}

/// The cluster's counts at one time.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    pub at: Millis,
    /// The counters since the cluster began, such as of commits and rollbacks.
    pub totals: Totals,
    /// The undecided global transactions.
    pub active: usize,
    pub locks: usize,
    /// The requests that wait for a global lock.
    pub waiters: usize,
    /// The lock waits that have ended under this leader.
    pub waits: u64,
}

/// Where a waiter is queued. The leader has one queue for the requests that take or check locks, and another for reservations.
#[derive(Clone, Copy)]
pub(super) enum Place {
    /// The waiter's id in the queue for locks.
    LockQueue(u64),
    /// The reservation's number in the order of arrival.
    Reservation(Position),
}

/// A wait that has not ended.
pub(super) struct CurrentWait {
    pub kind: WaitKind,
    /// The session that waits.
    pub waiter: Actor,
    /// The first key that was in its way.
    pub want: LockRequest,
    /// Where the request is queued. All its keys can be looked up there.
    pub position: Option<Place>,
    pub since: Millis,
}

#[derive(Default)]
pub(super) struct Observations {
    /// What operators see of recent transactions, including their past waits.
    pub origins: Origins,
    /// The id of the last wait.
    next: u64,
    waits: BTreeMap<u64, CurrentWait>,
    ended_waits: u64,
    /// The waits for each key in the current period, and in the one before.
    hot: [BTreeMap<Lock, Contention>; 2],
    /// The start of the current period.
    hot_since: Millis,
    samples: VecDeque<Sample>,
}

impl Observations {
    /// Adds a sample, and drops the oldest if there are too many. It also starts the next period of `hot` when that is due.
    pub(crate) fn add_sample(&mut self, sample: Sample) {
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
        if self.hot_since + HOT_PERIOD_MS <= sample.at {
            self.hot = [BTreeMap::new(), std::mem::take(&mut self.hot[0])];
            self.hot_since = sample.at;
        }
    }

    pub(crate) fn samples(&self) -> Vec<Sample> {
        self.samples.iter().copied().collect()
    }

    /// Returns the id for [`Self::end_wait`].
    pub(crate) fn begin_wait(&mut self, wait: CurrentWait) -> u64 {
        self.next += 1;
        self.waits.insert(self.next, wait);
        self.next
    }

    /// Ends a wait, and adds it to its transaction's history and to its key's counts.
    pub(crate) fn end_wait(&mut self, id: u64, now: Millis) {
        let Some(CurrentWait { waiter, want: LockRequest { lock, .. }, since, .. }) = self.waits.remove(&id)
        else {
            return;
        };
        self.ended_waits += 1;
        if let Some(xid) = waiter.xid {
            let resource = lock.resource.to_string();
            let table = lock.key.table().to_owned();
            let key = lock.key.shown().to_owned();
            self.origins.add_wait(xid, PastWait { resource, table, key, started_at: since, ended_at: now });
        }
        let hot = &mut self.hot[0];
        if hot.len() < MAX_HOT_ROWS || hot.contains_key(&lock) {
            let contention = hot.entry(lock).or_default();
            contention.waits += 1;
            contention.waited_ms += now.saturating_sub(since);
        }
    }

    pub(crate) fn waits(&self) -> impl Iterator<Item = &CurrentWait> {
        self.waits.values()
    }

    pub(crate) fn ended_waits(&self) -> u64 {
        self.ended_waits
    }

    /// The keys with the longest recent waits, including those that are still open.
    pub(crate) fn hot_rows(&self, limit: usize, now: Millis) -> Vec<(Lock, Contention)> {
        let [mut all, before] = self.hot.clone();
        let open = self.waits().map(|wait| {
            (wait.want.lock.clone(), Contention { waits: 1, waited_ms: now.saturating_sub(wait.since) })
        });
        for (lock, Contention { waits, waited_ms }) in before.into_iter().chain(open) {
            let sum = all.entry(lock).or_default();
            sum.waits += waits;
            sum.waited_ms += waited_ms;
        }
        let mut all: Vec<_> = all.into_iter().collect();
        all.sort_by_key(|(_, contention)| std::cmp::Reverse((contention.waited_ms, contention.waits)));
        all.truncate(limit);
        all
    }
}
