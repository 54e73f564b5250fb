//! What commits by itself cannot be asked about at its end: procedures with a COMMIT of their own, and some DDL. It runs behind a fence,
//! which keeps global transactions from taking keys of its tables, once those have finished that hold some.
//!
//! A fence is held by a global transaction that writes nothing. So it outlives a change of leader, people see it and can end it, and
//! when its proxy dies it ends by its timeout. Around what runs for long, one such transaction takes over from the other.

use super::{
    deadlock::DeadlockMonitor,
    interrupt::{Interrupt, InterruptGate},
    lock_check::LockRequest,
};
use crate::{
    backend::{Backend, Reach, Tables},
    ids, tasks,
};
use atone_protocol::{BranchId, CallError, Client, FENCE, LockKey, Register, TxStatus, Xid};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

/// How long a fence stands of which nobody takes care,
const LEASE: Duration = Duration::from_secs(30);
/// and how often it is put up anew.
const RENEW: Duration = Duration::from_secs(5);
/// So long newcomers are kept out while those within finish. For slower ones it is waited without a fence.
const DRAIN: Duration = Duration::from_millis(100);

/// No global transaction holds a key of its tables, nor comes to, until it is lifted or dropped.
pub struct Fence {
    lift: oneshot::Sender<()>,
    lifted: oneshot::Receiver<()>,
}

/// Where a fence is to stand.
pub struct FenceSite {
    /// In which database.
    pub backend: Arc<Backend>,
    pub coordinator: Client,
    /// The deadlock monitor of that database.
    pub monitor: Arc<DeadlockMonitor>,
    /// Around what.
    pub reach: Reach,
    /// For which connection, by the database's number.
    pub session: u64,
}

/// The transaction that holds a fence, and its only branch.
type Holder = (Xid, BranchId);

impl Fence {
    /// Returns when global transactions are let in again.
    pub async fn lift(self) {
        drop(self.lift);
        let _ = self.lifted.await;
    }
}

impl FenceSite {
    /// Puts it up, and waits as a writer does until nobody is within. `interrupt` ends the statement, should it have to yield.
    pub async fn fence(self, wait: Duration, interrupt: Interrupt) -> Result<Fence, CallError> {
        let deadline = Instant::now() + wait;
        let left = || deadline.saturating_duration_since(Instant::now());
        let holder = loop {
            let holder = self.take(left()).await?;
            let Err(error) = self.await_free(left().min(DRAIN)).await else { break holder };
            self.release(holder).await;
            if left().is_zero() {
                return Err(error);
            }
            self.await_free(left()).await?;
        };
        let ((lift, asked), (done, lifted)) = (oneshot::channel(), oneshot::channel());
        tasks::spawn("fence", async move {
            self.keep(holder, Arc::new(InterruptGate::new(interrupt)), asked).await;
            drop(done);
        });
        Ok(Fence { lift, lifted })
    }

    /// Waits until no global transaction holds a key there.
    pub async fn await_free(&self, wait: Duration) -> Result<(), CallError> {
        let mut wanted = LockRequest::default();
        wanted.reach(&self.reach);
        self.coordinator.check(wanted.into_request(self.backend.name(), None, self.session, wait)).await
    }

    async fn keep(&self, mut holder: Holder, gate: Arc<InterruptGate>, mut lift: oneshot::Receiver<()>) {
        loop {
            // Who waits at the fence holds row locks: if the statement waits for these, that is a circle.
            let _running = self.monitor.begin(self.session, holder.0, gate.clone());
            if timeout(RENEW, &mut lift).await.is_ok() {
                break;
            }
            // It does not queue: those in front of it would wait for this very fence.
            match self.take(Duration::ZERO).await {
                Ok(next) => {
                    let former = std::mem::replace(&mut holder, next);
                    let stood = self.coordinator.status(former.0).await;
                    self.release(former).await;
                    if !matches!(stood, Ok(Some((TxStatus::Active, _))) | Err(_)) {
                        // By a person, or by its timeout: anybody may have come in.
                        let statement =
                            timeout(RENEW, gate.interrupt_if_waiting(Vec::new(), async || true)).await;
                        tracing::warn!(xid = %former.0, ?statement, "a fence was ended while its statement ran");
                        break;
                    }
                }
                Err(error) => {
                    let (xid, resource) = (holder.0, self.backend.name());
                    tracing::warn!(%xid, resource, %error, "a fence was not renewed; it ends {LEASE:?} after it last was");
                }
            }
        }
        gate.close().await;
        self.release(holder).await;
    }

    async fn take(&self, wait: Duration) -> Result<Holder, CallError> {
        let Self { backend, coordinator, .. } = self;
        let (xid, branch) = (ids::xid(), ids::branch());
        coordinator.begin(xid, &format!("fence of connection {}", self.session), LEASE).await?;
        let shared = match &self.reach {
            Reach::Tables(Tables { written, referred }) => {
                let referred = referred.difference(written).map(|table| LockKey::fence(table, true));
                written.iter().map(|table| LockKey::fence(table, false)).chain(referred).collect()
            }
            Reach::Everything => vec![LockKey::fence(FENCE, false)],
        };
        let (resource, lineage) = (backend.name().to_owned(), Some(backend.lineage()));
        let register =
            Register { xid, branch, resource, lineage, keys: Vec::new(), shared, wait, session: 0 };
        let taken = coordinator.register(register).await;
        if taken.is_err() {
            self.release((xid, branch)).await;
        }
        taken.map(|_| (xid, branch))
    }

    /// A branch that has failed frees its keys at once, and leaves nothing to undo.
    async fn release(&self, (xid, branch): Holder) {
        let coordinator = &self.coordinator;
        let released = async {
            coordinator.failed(xid, branch).await?;
            coordinator.rollback(xid, "the fence is lifted", Duration::ZERO).await
        };
        if let Err(error) = released.await {
            tracing::warn!(%xid, %error, "a fence was not lifted; it ends by its timeout");
        }
    }
}
