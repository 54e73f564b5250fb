//! A cache of one database's decoded undo records. A statement compares its condition with a record's images, to prove that an
//! undecided branch cannot affect it.
//!
//! A statement asks only for the records of branches that the *view*, the proxy's copy of the global locks, has: the undecided
//! ones, and those that have ended lately. So a record is dropped when the view forgets its branch.
//!
//! The view forgets an ended branch only as new ones arrive, so it may remember one for ever. But a decoded record of 100,000
//! narrow rows takes about 45 MiB. So a record of many rows is also dropped a minute after its branch's end. That is safe: a
//! statement that lacks the record must assume that it has read any row of the branch.

use atone_protocol::{BranchId, Xid};
use atone_proxy_io::memory::{self, BUDGET};
use atone_undo_log::record::UndoRecord;
use quick_cache::{OptionsBuilder, Weighter, sync::Cache};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Weak,
};
use tokio::sync::OwnedMutexGuard;

/// The cache may take the memory budget divided by this.
const BUDGET_DIVISOR: usize = 2;

/// The least capacity of the cache, however small the budget is. The cache still shrinks if others need the room.
const MIN_CACHE_BYTES: u64 = 64 << 20;
/// A record that was read from the database is cached only up to this size.
const MAX_RECORD_BYTES: u64 = MIN_CACHE_BYTES / 8 * 7;
const EXPECTED_RECORDS: usize = 1_000;
/// A record with more rows than this is *large*, and is dropped `LARGE_RETENTION` after its branch's end.
const LARGE_ROWS: usize = 10_000;
/// How long a large record outlasts its branch.
const LARGE_RETENTION: Duration = Duration::from_secs(60);

/// After a new record that is large or has more than this many bytes, all caches of the proxy are shrunk to fit the budget.
const LARGE_BYTES: u64 = 1 << 20;

fn capacity() -> u64 {
    MIN_CACHE_BYTES.max((BUDGET.limit() / BUDGET_DIVISOR) as u64)
}

/// What the view knows of a branch.
#[derive(Clone, Copy)]
pub(crate) enum InView {
    Undecided,
    /// A running statement may still ask what it had changed.
    Ended,
    Forgotten,
}

/// A branch whose record is cached.
struct Cached {
    xid: Xid,
    branch: BranchId,
    is_large: bool,
    /// For a large record, when its branch was first seen to have ended.
    ended_at: Option<Instant>,
}

#[derive(Clone)]
struct RecordSize;

impl Weighter<BranchId, Arc<UndoRecord>> for RecordSize {
    fn weight(&self, _: &BranchId, record: &Arc<UndoRecord>) -> u64 {
        /// The memory of a value, besides its bytes.
        const OVERHEAD: usize = 40;
        let before = record.changes.iter().filter_map(|change| change.before.as_ref());
        let rows = before.chain(record.rows.iter().filter_map(|row| row.after.as_ref()));
        let columns: usize = record.tables.iter().map(|table| table.columns.len()).sum();
        (rows.map(|row| row.size() + row.0.len() * OVERHEAD).sum::<usize>() + (2 * columns + 4) * OVERHEAD)
            as u64
    }
}

pub(crate) struct RecordCache {
    /// A record never changes, so an entry stays valid until it is evicted.
    records: Cache<BranchId, Arc<UndoRecord>, RecordSize>,
    /// The branches whose records are too large for `records`. They are not read again for each statement.
    oversized: Cache<BranchId, ()>,
    /// The branches in `records`, in the order in which [`Self::prune`] looks at them.
    queue: Mutex<VecDeque<Cached>>,
    /// A lock for each branch whose record a session is reading from the database.
    loading: Mutex<BTreeMap<BranchId, Weak<tokio::sync::Mutex<()>>>>,
}

impl memory::Cache for RecordCache {
    fn bytes(&self) -> usize {
        self.records.weight() as usize
    }

    fn shrink_to(&self, bytes: usize) {
        // Lowering the capacity evicts records. It is restored at once, so that the cache can grow again.
        self.records.set_capacity(bytes as u64);
        self.records.set_capacity(capacity());
    }
}

impl RecordCache {
    /// An empty cache, which counts towards the memory budget.
    pub(crate) fn new() -> Arc<Self> {
        // The library divides the capacity among shards, and a record must fit into its own. With one shard, a large record can
        // use nearly all of it.
        let options = OptionsBuilder::new()
            .shards(1)
            .estimated_items_capacity(EXPECTED_RECORDS)
            .weight_capacity(capacity())
            .build()
            .expect("both capacities are set");
        let cache = Arc::new(Self {
            records: Cache::with_options(options, RecordSize, Default::default(), Default::default()),
            oversized: Cache::new(EXPECTED_RECORDS),
            queue: Mutex::default(),
            loading: Mutex::default(),
        });
        BUDGET.add_cache(Arc::<Self>::downgrade(&cache));
        cache
    }

    fn queue(&self) -> MutexGuard<'_, VecDeque<Cached>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The record of a branch, if it was read earlier. The branch may have finished since.
    pub(crate) fn get(&self, branch: BranchId) -> Option<Arc<UndoRecord>> {
        self.records.get(&branch)
    }

    /// Waits until no other session reads the records of these branches, and keeps the others from it. They then find each record in
    /// the cache, so that all share one copy.
    pub(crate) async fn begin_loading(&self, branches: BTreeSet<BranchId>) -> Vec<OwnedMutexGuard<()>> {
        let locks = {
            let mut loading = self.loading.lock().unwrap_or_else(PoisonError::into_inner);
            loading.retain(|_, lock| lock.strong_count() > 0);
            Vec::from_iter(branches.into_iter().map(|branch| {
                let lock = loading.get(&branch).and_then(Weak::upgrade).unwrap_or_default();
                loading.insert(branch, Arc::downgrade(&lock));
                lock
            }))
        };
        // All sessions take them in the same order.
        let mut guards = Vec::new();
        for lock in locks {
            guards.push(lock.lock_owned().await);
        }
        guards
    }

    pub(crate) fn is_oversized(&self, branch: BranchId) -> bool {
        self.oversized.contains_key(&branch)
    }

    /// Adds a record without a check of its size, as for a branch that this proxy has committed itself. A record that was read
    /// from the database goes through `insert_stored`.
    pub(crate) fn insert(&self, xid: Xid, branch: BranchId, record: Arc<UndoRecord>) {
        let is_large = record.rows.len().max(record.changes.len()) > LARGE_ROWS;
        let needs_room = is_large || RecordSize.weight(&branch, &record) > LARGE_BYTES;
        self.records.insert(branch, record);
        if needs_room {
            BUDGET.shrink_caches();
        }
        self.queue().push_back(Cached { xid, branch, is_large, ended_at: None });
    }

    /// Adds a record that was read from the database, or marks it as `oversized` if it is too large for the cache.
    pub(crate) fn insert_stored(&self, xid: Xid, branch: BranchId, record: Arc<UndoRecord>) {
        if RecordSize.weight(&branch, &record) > MAX_RECORD_BYTES {
            self.oversized.insert(branch, ());
        } else {
            self.insert(xid, branch, record);
        }
    }

    /// Looks at up to `limit` records from the front of the queue, and drops those that are no longer needed. The others go to
    /// its back, unless the cache has evicted them.
    pub(crate) fn prune(&self, limit: usize, now: Instant, in_view: impl Fn(Xid, BranchId) -> InView) {
        let count = self.queue().len().min(limit);
        for _ in 0..count {
            // The queue is not locked while a record is freed, which takes long for a large one.
            let Some(mut cached) = self.queue().pop_front() else { break };
            let is_needed = match in_view(cached.xid, cached.branch) {
                InView::Ended if cached.is_large => {
                    now < *cached.ended_at.get_or_insert(now) + LARGE_RETENTION
                }
                InView::Undecided | InView::Ended => true,
                InView::Forgotten => false,
            };
            if !is_needed {
                self.records.remove(&cached.branch);
            } else if self.records.contains_key(&cached.branch) {
                self.queue().push_back(cached);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_undo_log::record::Change;

    #[test]
    fn only_a_large_record_expires_and_only_after_its_branch_has_ended() {
        let cache = RecordCache::new();
        let branches = [1, 2].map(BranchId::new);
        for (branch, rows) in branches.into_iter().zip([LARGE_ROWS, LARGE_ROWS + 1]) {
            let changes = vec![Change { row: 0, before: None, moved_to: None }; rows];
            cache.insert(
                Xid::from_u128(1),
                branch,
                Arc::new(UndoRecord { changes, ..UndoRecord::default() }),
            );
        }
        let start = Instant::now();
        let cached_at = |seconds, in_view| {
            cache.prune(usize::MAX, start + Duration::from_secs(seconds), |_, _| in_view);
            branches.map(|branch| cache.get(branch).is_some())
        };

        assert_eq!(cached_at(0, InView::Undecided), [true, true]);
        assert_eq!(cached_at(100, InView::Undecided), [true, true]);
        assert_eq!(cached_at(200, InView::Ended), [true, true]);
        assert_eq!(cached_at(259, InView::Ended), [true, true]);
        assert_eq!(cached_at(260, InView::Ended), [true, false]);
    }

    #[test]
    fn a_record_is_kept_while_it_is_needed_and_then_freed() {
        for insert in [RecordCache::insert, RecordCache::insert_stored] {
            let cache = RecordCache::new();
            let record = Arc::new(UndoRecord::default());
            let branches = [1, 2, 3].map(BranchId::new);
            for branch in branches {
                insert(&cache, Xid::from_u128(1), branch, record.clone());
            }
            let cached = || branches.map(|branch| cache.get(branch).is_some());
            let has_only_first =
                |_, branch| if branch == branches[0] { InView::Ended } else { InView::Forgotten };
            let now = Instant::now();

            // A record that stays must not keep the later ones from their turn.
            cache.prune(2, now, has_only_first);
            assert_eq!(cached(), [true, false, true]);
            cache.prune(1, now, has_only_first);
            assert_eq!(cached(), [true, false, false]);

            cache.prune(usize::MAX, now, |_, _| InView::Forgotten);
            assert_eq!(Arc::strong_count(&record), 1);
            assert!(cache.queue().is_empty());
        }
    }
}
