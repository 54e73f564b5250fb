//! When a cached table expires, one session reads it again and the others wait for its result.

use std::{
    hash::{BuildHasher, Hash, RandomState},
    time::Duration,
};
use tokio::sync::{Mutex, MutexGuard};

/// The number of locks. The hash of a table chooses one, so different tables may share a lock.
const LOCKS: usize = 64;
/// After this wait a session reads the table itself, so that a stuck query delays the others only briefly.
const PATIENCE: Duration = Duration::from_secs(1);

pub(crate) struct LoadTurns {
    locks: [Mutex<()>; LOCKS],
    hasher: RandomState,
}

impl Default for LoadTurns {
    fn default() -> Self {
        Self { locks: std::array::from_fn(|_| Mutex::new(())), hasher: RandomState::new() }
    }
}

impl LoadTurns {
    /// Waits until no other session is loading this table. Look into the cache again afterwards. `None` means that the wait has
    /// timed out, and the caller goes on without the lock.
    pub(crate) async fn take(&self, table: impl Hash) -> Option<MutexGuard<'_, ()>> {
        let lock = &self.locks[self.hasher.hash_one(table) as usize % LOCKS];
        tokio::time::timeout(PATIENCE, lock.lock()).await.ok()
    }
}
