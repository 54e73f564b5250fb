//! One database as client sessions see it.

use crate::{
    backend::{Backend, Reach},
    isolation::{
        deadlock::DeadlockMonitor, fence::FenceSite, hot_rows::HotRowQueues, lock_check::LockCheck,
        read_committed::UndoMarks,
    },
    net::Packets,
    phase_two::RollbackSignals,
};
use atone_protocol::{Client, Xid};
use std::{sync::Arc, time::Duration};

/// A database as sessions use it.
pub struct Resource {
    /// The proxy's own side of it.
    pub backend: Arc<Backend>,
    /// The coordinator.
    pub coordinator: Client,

    /// Who is bound to which transaction.
    pub rollback_signals: Arc<RollbackSignals>,

    /// Rows that a local transaction may change.
    pub max_rows: usize,
    /// Writes outside global transactions are checked against their locks.
    pub checks_writes: bool,
    /// How long a COMMIT queues for global locks.
    pub lock_wait: Duration,
    /// Known before reads that must be committed.
    pub marks: UndoMarks,
    /// What runs inside global transactions.
    pub monitor: Arc<DeadlockMonitor>,
    /// Global transactions that want the same rows.
    pub hot_rows: Arc<HotRowQueues>,
}

impl Resource {
    /// Lock checks for the session on `connection`, in the global transaction `xid` if any.
    pub fn lock_check<'a>(
        &'a self,
        xid: Option<Xid>,
        connection: u64,
        client: &'a mut Packets,
    ) -> LockCheck<'a> {
        LockCheck {
            coordinator: &self.coordinator,
            resource: self.backend.name(),
            marks: &self.marks,
            xid,
            connection,
            client,
        }
    }

    /// Where a fence around `reach` would stand, for the session on `connection`.
    pub fn fence_site(&self, reach: Reach, connection: u64) -> FenceSite {
        FenceSite {
            backend: self.backend.clone(),
            coordinator: self.coordinator.clone(),
            monitor: self.monitor.clone(),
            reach,
            session: connection,
        }
    }

    /// Fetches an undo mark if none is known, or none fresh enough for a local transaction that `begins`.
    pub async fn refresh_mark(&self, begins: bool) {
        self.marks.prepare(&self.coordinator, self.backend.name(), begins).await;
    }
}
