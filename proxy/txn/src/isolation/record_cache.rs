//! The decoded undo records of one database, with which statements compare their conditions.
//!
//! A statement asks only for the records of branches that the view of the global locks has: the undecided ones, and those that have
//! ended lately. So a record is dropped when the view forgets its branch. A decoded record of 100,000 narrow rows takes about 45 MiB.

use atone_protocol::{BranchId, Xid};
use atone_undo_log::record::UndoRecord;
use quick_cache::{OptionsBuilder, Weighter, sync::Cache};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The approximate size of the values in all cached records.
const CACHE_BYTES: u64 = 64 << 20;
/// The size of the largest record that is cached.
const MAX_RECORD_BYTES: u64 = CACHE_BYTES / 8 * 7;
const EXPECTED_RECORDS: usize = 1_000;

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

pub(super) struct RecordCache {
    /// A record never changes, so an entry stays valid until it is evicted.
    records: Cache<BranchId, Arc<UndoRecord>, RecordSize>,
    /// The branches whose records are too large for `records`. They are not read again for each statement.
    oversized: Cache<BranchId, ()>,
    /// The branches in `records`, in the order in which [`Self::prune`] looks at them.
    queue: Mutex<VecDeque<(Xid, BranchId)>>,
}

impl RecordCache {
    pub fn new() -> Self {
        // A record must fit into its shard.
        let options = OptionsBuilder::new()
            .shards(1)
            .estimated_items_capacity(EXPECTED_RECORDS)
            .weight_capacity(CACHE_BYTES)
            .build()
            .expect("both capacities are set");
        Self {
            records: Cache::with_options(options, RecordSize, Default::default(), Default::default()),
            oversized: Cache::new(EXPECTED_RECORDS),
            queue: Mutex::default(),
        }
    }

    fn queue(&self) -> MutexGuard<'_, VecDeque<(Xid, BranchId)>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The record of a branch, if it was read earlier. The branch may have finished since.
    pub fn get(&self, branch: BranchId) -> Option<Arc<UndoRecord>> {
        self.records.get(&branch)
    }

    pub fn is_oversized(&self, branch: BranchId) -> bool {
        self.oversized.contains_key(&branch)
    }

    pub fn insert(&self, xid: Xid, branch: BranchId, record: Arc<UndoRecord>) {
        self.records.insert(branch, record);
        self.queue().push_back((xid, branch));
    }

    /// Adds a record that was read from the database, or notes that it is too large to be read again.
    pub fn insert_stored(&self, xid: Xid, branch: BranchId, record: Arc<UndoRecord>) {
        if RecordSize.weight(&branch, &record) > MAX_RECORD_BYTES {
            self.oversized.insert(branch, ());
        } else {
            self.insert(xid, branch, record);
        }
    }

    /// Looks at up to `limit` records, each in its turn, and drops those that are no longer needed.
    pub fn prune(&self, limit: usize, is_needed: impl Fn(Xid, BranchId) -> bool) {
        let count = self.queue().len().min(limit);
        for _ in 0..count {
            // The queue is not locked while a record is freed, which takes long for a large one.
            let Some((xid, branch)) = self.queue().pop_front() else { break };
            if !is_needed(xid, branch) {
                self.records.remove(&branch);
            } else if self.records.contains_key(&branch) {
                self.queue().push_back((xid, branch));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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

            // A record that stays must not keep the later ones from their turn.
            cache.prune(2, |_, branch| branch == branches[0]);
            assert_eq!(cached(), [true, false, true]);
            cache.prune(1, |_, branch| branch == branches[0]);
            assert_eq!(cached(), [true, false, false]);

            cache.prune(usize::MAX, |_, _| false);
            assert_eq!(Arc::strong_count(&record), 1);
            assert!(cache.queue().is_empty());
        }
    }
}
