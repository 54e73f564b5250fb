//! The tables for which DDL is queued or running, as the leader has last announced them.
//!
//! Such a table is *closed*: a global transaction that does not use it yet waits before its first statement on it, so that the
//! DDL gets its turn. It is *opened* again when the leader no longer lists it, or when the stream to the leader ends.

use super::Client;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// The closed tables of one resource. While there are none, reading takes no lock.
#[derive(Default)]
pub struct ClosedTables {
    /// Each closed table, and when this proxy learned of it.
    since: Mutex<BTreeMap<String, Instant>>,
    /// Whether `since` has an entry.
    any: AtomicBool,
    /// A table has been opened since `if_reopened` last reacted.
    reopened: AtomicBool,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ClosedTables {
    /// Whether no table is closed.
    pub fn is_empty(&self) -> bool {
        !self.any.load(Ordering::Acquire)
    }

    /// Each table, and when this proxy learned of it.
    pub fn list(&self) -> BTreeMap<String, Instant> {
        if self.is_empty() { BTreeMap::new() } else { locked(&self.since).clone() }
    }

    /// Runs `react` if a table has been opened since it last ran. Concurrent callers wait for it. The proxy clears its catalog
    /// cache in this way, since the DDL may have changed the table.
    pub fn if_reopened(&self, react: impl FnOnce()) {
        let is_due = || self.reopened.load(Ordering::Acquire);

        // The mutex only makes callers take turns here. The second test is for a caller whose predecessor has reacted already.
        if let Some(_turn) = is_due().then(|| locked(&self.since))
            && is_due()
        {
            react();
            self.reopened.store(false, Ordering::Release);
        }
    }

    /// Replaces the closed tables. One that stays closed keeps its time.
    pub(super) fn set(&self, tables: Vec<String>) {
        let mut since = locked(&self.since);
        let mut before = std::mem::take(&mut *since);
        since.extend(
            tables.into_iter().map(|table| before.remove_entry(&table).unwrap_or((table, Instant::now()))),
        );
        self.reopened.fetch_or(!before.is_empty(), Ordering::AcqRel);
        self.any.store(!since.is_empty(), Ordering::Release);
    }
}

/// The closed tables of all resources, by the resource's name.
#[derive(Default)]
pub(super) struct Registry(Mutex<BTreeMap<String, Arc<ClosedTables>>>);

impl Registry {
    pub(crate) fn of(&self, resource: &str) -> Arc<ClosedTables> {
        Arc::clone(locked(&self.0).entry(resource.to_owned()).or_default())
    }

    /// Opens all tables. The stream has ended, so no notice from the leader would open them.
    pub(crate) fn clear(&self) {
        locked(&self.0).values().for_each(|closed| closed.set(Vec::new()));
    }
}

impl Client {
    /// A view of a resource's closed tables that stays current.
    pub fn closed_tables(&self, resource: &str) -> Arc<ClosedTables> {
        self.shared.closed_tables.of(resource)
    }
}
