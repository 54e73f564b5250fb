//! Phase one of an XA branch, and waits for the row locks of prepared branches.
//!
//! An XA branch is not committed with an undo record. The database keeps it prepared until the decision. It takes no global
//! locks, because it keeps its row locks that long. The steps must keep this order:
//!
//! 1. Check that no other transaction has a global lock on its rows.
//! 2. Register the branch, and wait until the coordinator has applied that.
//! 3. Insert a row into the undo table, and prepare the local transaction.
//! 4. Report the branch to the coordinator.
//!
//! Step 1 is needed because the undo of another transaction's undecided change would have to wait for the prepared row locks, and
//! would then find its row changed. Step 2 precedes the prepare so that the coordinator knows every prepared branch, and finishes
//! it even if the proxy crashes.
//!
//! A write is *captured* if the proxy records images of its rows. A branch becomes an XA branch when it has a write that is not,
//! and may have captured writes from before that. `self.local` is the client's local transaction, and `branch.specific` is what
//! only its dialect knows of the branch. A `Failure` says whether the coordinator may have registered the branch.

use crate::DialectBranch;
use crate::locks::locks_of;
use crate::{
    Branch, ClientError, CommitError, CommitOutcome, ErrorKind, Local, PhaseOne, UndoRows, phase_one::Failure,
};
use atone_protocol::{Xid, failpoint, targets::TargetRequest};
use atone_proxy_database::{Backend, Blocker};
use atone_proxy_isolation::{interrupt::InterruptGate, lock_check::LockRequest};
use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

/// How often a running statement is checked for a wait.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl CommitError {
    /// Whether the writes cannot be captured, although the local transaction is still usable. An XA branch needs no images, so it
    /// can go on after such an error.
    pub(crate) fn is_uncapturable(&self) -> bool {
        matches!(
            self,
            Self::NotFound(..)
                | Self::TooLarge
                | Self::Unsearchable(..)
                | Self::Unrestorable(..)
                | Self::Backend(atone_proxy_database::BackendError::OwnerCode(..))
        )
    }
}

impl<L: Local> PhaseOne<'_, L> {
    /// Registers and prepares the branch. `by_key` is false if reading the images of its captured writes has failed. Their tables
    /// are then checked as a whole.
    pub(crate) async fn prepare_xa(
        &mut self,
        mut branch: Branch<L::Specific>,
        by_key: bool,
    ) -> Result<CommitOutcome, CommitError> {
        let xid = self.xid;
        let id = branch.id;
        // Transactions that only add to a counter can usually share its row. An XA branch cannot, because its row locks last
        // until the decision and would hold up the others' undo. So all its rows are checked as exclusive ones.
        branch.counter_rows.clear();
        if let Err(failure) = self.register_xa(&mut branch, by_key).await {
            return Err(self.roll_back(id, failure).await);
        }
        let prepare = Some(self.backend.xa_name(xid, id));

        // The undo record is one empty part. It only competes with the guard row of a rollback, so that a prepare after that
        // rollback fails.
        self.end(UndoRows { xid, branch: id, parts: vec![&[]], prepare }).await
    }

    /// Checks the global locks, and registers the branch. The check comes first, so that a lock conflict leaves the global
    /// transaction usable.
    async fn register_xa(&mut self, branch: &mut Branch<L::Specific>, by_key: bool) -> Result<(), Failure> {
        // The service account must be able to commit or roll back the transaction once it is prepared.
        self.local.check_finishable().await.map_err(Failure::unregistered)?;
        let xid = self.xid;
        let resource = self.backend.name();

        // Describe the writes for later statements of the same global transaction, which cannot see them while the branch is
        // prepared. Tables with captured writes count as wholly written.
        let mut written = std::mem::take(&mut branch.written_rows);
        let captured = branch.tables.iter().map(|entry| &entry.name);
        captured.chain(branch.specific.written_tables()).for_each(|table| written.add_table(table));

        // Check the global locks. The coordinator is asked unless the proxy's copy of the locks is under a lease and shows them
        // to be free. With `wait_unless_brief`, a client's cancel request ends that wait, except in its first moments.
        let check = self.wanted(branch, by_key).await.map_err(Failure::unregistered)?.into_request(
            self.backend,
            Some(xid),
            self.session,
            self.lock_wait,
        );
        if self.undecided.view().read_leased(|view| view.is_free(&check)) != Some(true) {
            let checked = self.local.waiter().wait_unless_brief(self.coordinator.check(check)).await;
            let answer = checked.map_err(Failure::unregistered)?;
            answer.map_err(|error| Failure::unregistered(CommitError::Call(Box::new(error))))?;
        }

        // Register the branch.
        failpoint::reach("proxy.before_register").await;
        let begun = Instant::now();

        // The lineage is the database's identity, which only its replicas and backups share.
        let lineage = Some(self.backend.lineage());
        let request = TargetRequest::Xa {
            xid,
            branch: branch.id,
            resource: resource.to_owned(),
            lineage,
            session: self.session,
            writes: written.encode(),
        };
        let answer = self.coordinator.add_branch(request).await;
        self.backend.metrics().register.observe(begun.elapsed());
        answer.map_err(Failure::of_request)?;
        failpoint::reach("proxy.after_register").await;
        Ok(())
    }

    /// What must be free of global locks: captured rows by key if possible, and all others by table.
    async fn wanted(
        &mut self,
        branch: &mut Branch<L::Specific>,
        by_key: bool,
    ) -> Result<LockRequest, CommitError> {
        // `branch.xa` has the tables that the uncaptured writes may have changed. The captured rows are added to that.
        let mut wanted = branch.xa.take().unwrap_or_default();
        if by_key && self.local.keys_are_known(branch) {
            return Ok(LockRequest { locks: locks_of(branch, None), ..wanted });
        }
        if by_key {
            match self.local.images(branch).await {
                Ok(after) => return Ok(LockRequest { locks: locks_of(branch, Some(&after)), ..wanted }),
                // Uncaptured writes may have changed the captured rows, so that the images do not fit together.
                Err(CommitError::Malformed(_)) => {}
                Err(error) if error.is_uncapturable() => {}
                Err(error) => return Err(error),
            }
        }

        // The keys are not known, so whole tables are checked. `referred` has the parent tables that the written rows may
        // reference by foreign keys.
        branch.tables.iter().for_each(|entry| wanted.tables.whole(entry));
        wanted.tables.written.extend(branch.specific.written_tables().cloned());
        wanted.tables.referred.extend(branch.specific.referred_tables().cloned());
        Ok(wanted)
    }
}

/// Ends a statement that waits for a row lock of a prepared branch. The database cannot tell when that wait is a
/// deadlock, and the coordinator does not see it.
pub struct PreparedWait {
    /// Allows an interrupt only while the client's own statement runs.
    gate: Arc<InterruptGate>,
    /// Why this watch has interrupted the statement, if it has.
    error: OnceLock<ClientError>,
}

impl PreparedWait {
    /// `None` if the database has no XA branches.
    pub fn new(backend: &Backend, gate: &Arc<InterruptGate>) -> Option<Arc<Self>> {
        backend.mode().may_prepare().then(|| Arc::new(Self { gate: gate.clone(), error: OnceLock::new() }))
    }

    /// The client's error for an interrupted statement. It is the error of `wait` if that has interrupted the statement.
    /// Otherwise the statement was the victim of the deadlock `cycle`.
    pub fn error(wait: Option<&Arc<Self>>, cycle: &[String]) -> ClientError {
        wait.and_then(|wait| wait.error.get().cloned()).unwrap_or_else(|| ClientError::deadlock(cycle))
    }

    /// Watches the statement that runs on the database's `connection`. It never returns, so the caller runs it beside the
    /// statement. `limit` is the longest wait for another transaction's prepared branch. Without `wait`, it does nothing. The
    /// caller must close the gate before it drops this.
    pub async fn watch<T>(
        wait: Option<Arc<Self>>,
        backend: &Backend,
        connection: u64,
        xid: Xid,
        limit: Duration,
    ) -> T {
        if let Some(wait) = wait {
            let began = Instant::now();
            tokio::time::sleep(POLL_INTERVAL).await;
            Box::pin(wait.interrupt_when_blocked(backend, connection, xid, began, limit)).await;
        }
        std::future::pending().await
    }

    /// Polls the database for the statement's blocker. A prepared branch of its own global transaction interrupts the statement
    /// at once, because that wait can never end. Another prepared branch does so after `limit`.
    async fn interrupt_when_blocked(
        &self,
        backend: &Backend,
        connection: u64,
        xid: Xid,
        began: Instant,
        limit: Duration,
    ) {
        // When the current wait for another transaction's prepared branch was first seen.
        let mut since = None;
        let error = loop {
            match backend.prepared_blocker(connection, xid, began).await {
                Ok(Some(Blocker::Own)) => {
                    break ClientError::misuse(format!(
                        "the statement needs a row that an earlier local transaction of global transaction {xid} has \
                         locked. That XA branch is prepared, and keeps its row locks until the decision. Write the row in \
                         one local transaction. This one was rolled back"
                    ));
                }
                Ok(Some(Blocker::Other)) if since.get_or_insert_with(Instant::now).elapsed() >= limit => {
                    let message = "lock wait timeout: a row is locked by a prepared XA branch; retry. If that is an earlier \
                        branch of the same global transaction, write the row in one local transaction instead";

                    // The local transaction is rolled back. A MySQL client would take a lock timeout to mean that it is still
                    // open.
                    let kind = if backend.lock_timeout_keeps_transaction() {
                        ErrorKind::Retry
                    } else {
                        ErrorKind::LockTimeout
                    };
                    break ClientError::new(kind, message);
                }
                Ok(Some(Blocker::Other)) => {}
                Ok(None) => since = None,
                Err(error) => {
                    tracing::debug!(resource = backend.name(), %error, "cannot query row lock waits")
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };

        // The empty list says that there is no deadlock cycle. The closure stores the error, and runs only if the gate is still
        // open.
        let outcome =
            self.gate.interrupt_if_waiting(Vec::new(), async || self.error.set(error).is_ok()).await;
        tracing::debug!(%xid, connection, ?outcome, "a statement waited for a prepared branch");
    }
}
