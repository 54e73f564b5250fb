//! The plain reads of strict transactions that have failed because of Atone, and have not been sent again.
//!
//! A *strict* transaction cannot commit after Atone has failed one of its statements, until that statement is repeated. The
//! coordinator records a failed read by its *exact id*, a hash of its text and values (`crate::write_log`).
//!
//! To report every read to the coordinator would cost too much. So the proxy remembers which reads have failed, and reports only
//! their repetitions. If it has forgotten a failure, or the repetition goes through another proxy, the failure stays and the
//! transaction rolls back.

use atone_protocol::{Xid, failed_writes::WriteId};
use quick_cache::unsync::Cache;
use std::sync::{Mutex, MutexGuard, PoisonError};

const CAPACITY: usize = 4_096;

/// The failed reads of all sessions of one database, each with its transaction and its exact id.
pub struct FailedReads(Mutex<Cache<(Xid, WriteId), ()>>);

impl Default for FailedReads {
    fn default() -> Self {
        Self(Mutex::new(Cache::new(CAPACITY)))
    }
}

impl FailedReads {
    pub(crate) fn add(&self, xid: Xid, exact_id: WriteId) {
        self.reads().insert((xid, exact_id), ());
    }

    /// Forgets a failure, because the read has been sent again. Returns whether there was one.
    pub(crate) fn remove(&self, xid: Xid, exact_id: WriteId) -> bool {
        self.reads().remove(&(xid, exact_id)).is_some()
    }

    fn reads(&self) -> MutexGuard<'_, Cache<(Xid, WriteId), ()>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
