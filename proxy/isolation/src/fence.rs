//! Fences, for statements that commit by themselves: procedures with their own COMMIT, and some DDL.
//!
//! Such a statement cannot be checked before its commit. A fence waits for the current lock holders of its
//! tables, and keeps global transactions from locking rows there while it runs.
//!
//! A fence is held by a global transaction that writes nothing. It therefore survives a leader change,
//! operators can see and end it, and it times out if its proxy dies. For a long statement, a new transaction
//! regularly takes over.
//!
//! That transaction registers a *fence key* for each table, which is a lock key that stands for the whole table. The statement's
//! *reach* has the tables that it may write and those that their rows may reference, or is the whole database.

use super::{
    deadlock::DeadlockMonitor,
    interrupt::{Interrupt, InterruptGate},
    lock_check::{LockRequest, read_only},
};
use atone_protocol::{BranchId, FENCE, LockKey, Register, TxStatus, Xid, dyn_future};
use atone_proxy_coordinator_client::{CallError, Client};
use atone_proxy_database::{Backend, Reach, Tables};
use atone_proxy_io::{ids, tasks};
use std::{sync::Arc, time::Duration};
use tokio::{sync::oneshot, time::timeout};

/// How long a fence lasts without renewal.
const LEASE: Duration = Duration::from_secs(30);
/// How often it is renewed.
const RENEW: Duration = Duration::from_secs(5);
/// How long a new fence blocks newcomers while the current holders finish. If they take longer, the fence is lifted again.
/// `super::ddl_queue` then waits for them in the lock queue, and retries.
const DRAIN: Duration = Duration::from_millis(100);

/// While this exists, no global transaction holds or takes a lock in its tables.
pub struct Fence {
    /// Dropping it asks the fence's task to lift the fence.
    lift: oneshot::Sender<()>,
    /// Completes when that task has finished.
    lifted: oneshot::Receiver<()>,
}

/// Which side fails in a deadlock with the fence: the fenced statement waits for a row lock of a global transaction, and that
/// transaction waits for the fence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    Statement,
    /// The global transaction fails, and the statement goes on. This is for DDL, which has already waited for its turn.
    Transaction,
}

/// Where to raise a fence.
#[derive(Clone)]
pub struct FenceSite {
    pub backend: Arc<Backend>,
    pub coordinator: Client,
    /// The deadlock monitor of that database.
    pub monitor: Arc<DeadlockMonitor>,
    /// The tables to fence.
    pub reach: Reach,
    /// The database's id of the connection that runs the statement.
    pub session: u64,
}

/// The transaction that holds a fence, and its only branch.
#[derive(Clone, Copy)]
pub(crate) struct Holder {
    xid: Xid,
    branch: BranchId,
}

impl Fence {
    /// Lifts the fence and waits until that has taken effect.
    #[dyn_future]
    pub async fn lift(self) {
        drop(self.lift);
        let _ = self.lifted.await;
    }
}

impl FenceSite {
    /// Raises the fence, and lifts it again unless the global transactions with locks in its tables finish within `DRAIN`. `wait`
    /// limits the time that the fence itself may wait in the lock queue.
    pub(crate) async fn try_raise(&self, wait: Duration) -> Result<Holder, CallError> {
        // The fence keeps only newcomers out. A transaction that has a lock in one of the tables may go on, so the tables are
        // safe only once a check has found no such holder.
        let holder = self.take(wait).await?;
        let free = self.await_free(wait.min(DRAIN)).await;
        if free.is_err() {
            self.release(holder).await;
        }
        free.map(|()| holder)
    }

    /// Keeps a raised fence up. `interrupt` stops the statement if it becomes a deadlock victim, or loses its fence.
    pub(crate) fn keep_raised(self, holder: Holder, interrupt: Interrupt, victim: Victim) -> Fence {
        let (lift, lift_requested) = oneshot::channel();
        let (done, lifted) = oneshot::channel();
        tasks::spawn("fence", async move {
            self.keep(holder, Arc::new(InterruptGate::new(interrupt)), lift_requested, victim).await;
            drop(done);
        });
        Fence { lift, lifted }
    }

    /// Waits until no global transaction holds a lock in these tables. A replica cannot be fenced, so this fails there, as `take`
    /// does.
    async fn await_free(&self, wait: Duration) -> Result<(), CallError> {
        if self.backend.is_read_only() {
            return Err(read_only(&self.backend));
        }
        let mut wanted = LockRequest::default();
        wanted.reach(&self.reach);
        self.coordinator.check(wanted.into_request(&self.backend, None, self.session, wait)).await
    }

    /// Renews the fence until `lift` is dropped, and then releases it. Each renewal takes a new fence before it releases the old
    /// one.
    ///
    /// `gate` interrupts the fenced statement. It is closed at the end, so that no interrupt hits a later statement.
    async fn keep(
        &self,
        mut holder: Holder,
        gate: Arc<InterruptGate>,
        mut lift: oneshot::Receiver<()>,
        victim: Victim,
    ) {
        loop {
            // If the statement may be the victim, the deadlock monitor watches it as one of the fence's transaction.
            let _running = (victim == Victim::Statement)
                .then(|| self.monitor.begin(self.session, holder.xid, gate.clone()));
            if timeout(RENEW, &mut lift).await.is_ok() {
                break;
            }
            // Renewal must not queue: the requests ahead of it are waiting for this same fence.
            match self.take(Duration::ZERO).await {
                Ok(next) => {
                    let former = std::mem::replace(&mut holder, next);

                    // The fence has had no gap if its former transaction is still active. If the status cannot be
                    // read, that is assumed.
                    let status = self.coordinator.status(former.xid).await;
                    self.release(former).await;
                    let had_no_gap = matches!(status, Ok(Some((TxStatus::Active, _))) | Err(_));
                    if !had_no_gap {
                        // An operator or the timeout ended the fence, so other transactions may hold locks by now. Interrupt the
                        // statement whether or not it waits (`async || true`). There is no deadlock cycle to report.
                        let statement =
                            timeout(RENEW, gate.interrupt_if_waiting(Vec::new(), async || true)).await;
                        tracing::warn!(xid = %former.xid, ?statement, "a fence was ended while its statement was running");
                        break;
                    }
                }
                // The statement goes on. If the fence expires meanwhile, the next renewal that succeeds notices the gap.
                Err(error) => {
                    let xid = holder.xid;
                    let resource = self.backend.name();
                    tracing::warn!(%xid, resource, %error, "cannot renew a fence; it expires {LEASE:?} after its last renewal");
                }
            }
        }
        gate.close().await;
        self.release(holder).await;
    }

    /// Begins a global transaction, and registers a branch with the fence keys of the tables. It does not wait for their rows.
    async fn take(&self, wait: Duration) -> Result<Holder, CallError> {
        let Self { backend, coordinator, .. } = self;
        if backend.is_read_only() {
            return Err(read_only(backend));
        }

        // The xid is not made to look older, which would favour it in a deadlock.
        let failed_write_prevents_commit = false;
        let xid = coordinator.new_xid(Duration::ZERO, failed_write_prevents_commit);
        let branch = ids::branch();
        coordinator.begin(xid, &format!("fence of connection {}", self.session), LEASE).await?;

        // A written table gets the full fence. One that foreign keys only reference gets the weaker kind, which only keeps others
        // from changing which rows exist. A fence for the table name `FENCE` covers the whole database.
        let full_fence = |table: &str| LockKey::fence(table, false);
        let existence_fence = |table: &str| LockKey::fence(table, true);
        // The keys are shared, so that a renewal can take them while the old fence still holds them.
        let shared = match &self.reach {
            Reach::Tables(Tables { written, referred }) => {
                let only_referred = referred.difference(written).map(|table| existence_fence(table));
                written.iter().map(|table| full_fence(table)).chain(only_referred).collect()
            }
            Reach::Everything => vec![full_fence(FENCE)],
        };
        let resource = backend.name().to_owned();

        // The lineage is the random identity of the database. The branch has no undo record and so no key for one, and 0 names no
        // session.
        let lineage = Some(backend.lineage());
        let register = Register {
            xid,
            branch,
            resource,
            lineage,
            undo_key: None,
            keys: Vec::new(),
            shared,
            wait,
            session: 0,
        };
        let holder = Holder { xid, branch };
        if let Err(error) = coordinator.register(register).await {
            self.release(holder).await;
            return Err(error);
        }
        Ok(holder)
    }

    /// Ends the fence's transaction. Reporting the branch as failed frees its locks at once and leaves nothing to undo.
    async fn release(&self, Holder { xid, branch }: Holder) {
        let coordinator = &self.coordinator;
        let released = async {
            coordinator.failed(xid, branch).await?;
            coordinator.rollback(xid, "the fence is lifted", Duration::ZERO).await
        };
        if let Err(error) = released.await {
            tracing::warn!(%xid, %error, "cannot lift a fence; it will time out");
        }
    }
}
