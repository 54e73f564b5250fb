//! One database as client sessions see it.

use crate::FailedReads;
use atone_protocol::{Xid, dyn_future};
use atone_proxy_config::WriteRules;
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{Backend, Reach};
use atone_proxy_io::net::Packets;
use atone_proxy_isolation::server_wait::{ServerWait, Waiter};
use atone_proxy_isolation::{
    ddl_queue::DdlWatch, deadlock::DeadlockMonitor, enlistment::Enlistment, fence::FenceSite,
    lock_check::LockCheck, reservations::Reservations, starvation::Turn, undecided::UndecidedRows,
};
use atone_proxy_phase_two::RollbackSignals;
use std::{sync::Arc, time::Duration};

/// What all sessions of one database share, whatever their protocol.
pub struct Resource {
    /// The service account's access to the database.
    pub backend: Arc<Backend>,
    pub coordinator: Client,

    /// Tells sessions that this proxy is undoing a branch of their global transaction.
    pub rollback_signals: Arc<RollbackSignals>,

    /// The most rows that one branch may change.
    pub max_rows: usize,
    /// Writes outside global transactions are checked for global locks.
    pub checks_writes: bool,
    pub rules: WriteRules,
    /// The default wait for global locks.
    pub lock_wait: Duration,
    /// The rows that undecided global transactions have changed in this database.
    pub undecided: UndecidedRows,
    /// The tables that global transactions use. Only local writes to those need a lock check.
    pub enlistment: Arc<Enlistment>,
    /// The reads without a locking clause that Atone has failed in *strict* global transactions. Such a transaction cannot commit
    /// until the application has repeated each statement that Atone has failed.
    pub failed_reads: FailedReads,
    /// The tables for which DDL is queued or running.
    pub ddl: DdlWatch,
    /// Finds out whom a slow statement waits for in the database, so that deadlocks through global locks are detected.
    pub monitor: Arc<DeadlockMonitor>,
}

impl Resource {
    /// Lock checks for the session on `connection`, in the global transaction `xid` if any. A wait watches `client` and `server`,
    /// so that it ends with them. `turn` counts the session's failed runs, to keep its statement from starving.
    pub fn lock_check<'a>(
        &'a self,
        xid: Option<Xid>,
        connection: u64,
        client: &'a mut Packets,
        server: &'a mut dyn ServerWait,
        turn: &'a mut Turn,
    ) -> LockCheck<'a> {
        LockCheck {
            coordinator: &self.coordinator,
            undecided: &self.undecided,
            xid,
            connection,
            waiter: Waiter { backend: &self.backend, client, server },
            turn,
        }
    }

    /// The reservations of the session on `connection`. A reservation is a place in the queue for a global lock.
    pub fn reservations(&self, connection: u64) -> Reservations {
        Reservations::new(self.coordinator.clone(), self.monitor.clone(), &self.backend, connection)
    }

    /// What the session on `connection` needs to raise a fence, a lock that keeps global transactions out of whole tables.
    /// `reach` names the tables that the fenced statement may write.
    pub fn fence_site(&self, reach: Reach, connection: u64) -> FenceSite {
        FenceSite {
            backend: self.backend.clone(),
            coordinator: self.coordinator.clone(),
            monitor: self.monitor.clone(),
            reach,
            session: connection,
        }
    }

    /// Adds a table to the *enlisted* ones, which are those that can have global locks. Call it before a global transaction locks
    /// rows in the table.
    pub async fn enlist(&self, table: &str) {
        self.enlistment.enlist(&self.coordinator, self.backend.name(), table).await;
    }

    /// Caches the undo records of the undecided branches that statements may ask for, and drops the others, forever. See
    /// [`UndecidedRows::maintain_records`].
    #[dyn_future]
    pub async fn keep_records(self: Arc<Self>) {
        self.undecided.maintain_records().await;
    }

    /// Whether statements are checked for missing the writes of their own global transaction. A prepared XA branch is invisible
    /// until the decision, even to that transaction's later statements.
    pub(crate) fn checks_own_writes(&self) -> bool {
        self.backend.mode().may_prepare() && self.rules.checks_own_writes && !self.backend.is_read_only()
    }

    /// Holds a lease on the set of enlisted tables whenever there are local writes, forever. With the lease, a local write to any
    /// other table needs no lock check.
    #[dyn_future]
    pub async fn keep_lease(self: Arc<Self>) {
        if !self.backend.is_read_only() {
            self.enlistment.keep_lease(&self.coordinator, self.backend.name()).await;
        }
    }
}
