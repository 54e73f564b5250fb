//! The plain reads of strict transactions that have failed because of Atone, and have not been sent again.
//!
//! The coordinator records such a read as a failed write, by its shape. A write proves its repetition by locking the same row. A read
//! locks nothing, so the proxy remembers its values. If they are forgotten, or the repetition goes through another proxy, the failure
//! stays and the transaction rolls back.
//!
//! A *strict* transaction cannot commit after Atone has failed one of its statements, until that statement is repeated. A *shape*
//! is a statement without its values. See `crate::write_log`.

use atone_protocol::{
    Xid,
    failed_writes::{MAX_WRITES, WriteId},
};
use quick_cache::unsync::Cache;
use std::{
    collections::BTreeSet,
    hash::{BuildHasher, Hash, RandomState},
    sync::{Mutex, PoisonError},
};

const CAPACITY: usize = 4_096;

/// The failed reads of all sessions of one database.
pub struct FailedReads {
    /// The hashes of their values, by transaction and shape.
    values: Mutex<Cache<(Xid, WriteId), BTreeSet<u64>>>,
    hasher: RandomState,
}

impl Default for FailedReads {
    fn default() -> Self {
        Self { values: Mutex::new(Cache::new(CAPACITY)), hasher: RandomState::new() }
    }
}

impl FailedReads {
    /// Remembers that a read of this shape has failed with these values.
    pub(crate) fn add(&self, xid: Xid, shape: WriteId, values: impl Hash) {
        let mut all = self.values.lock().unwrap_or_else(PoisonError::into_inner);
        let mut failed = all.remove(&(xid, shape)).map(|(_, failed)| failed).unwrap_or_default();
        // Beyond the limit, one entry that no repetition removes stands for the rest.
        failed.insert(if failed.len() < MAX_WRITES { self.hasher.hash_one(values) } else { 0 });
        all.insert((xid, shape), failed);
    }

    /// Removes the failure with these values, because the read has been sent again. Returns whether there was one, and it was the
    /// last of its shape.
    pub(crate) fn repeat<V: Hash>(&self, xid: Xid, shape: WriteId, values: impl FnOnce() -> V) -> bool {
        let mut all = self.values.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(mut failed) = all.get_mut(&(xid, shape)) else { return false };
        failed.remove(&self.hasher.hash_one(values())) && failed.is_empty()
    }
}
