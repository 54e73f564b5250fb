//! The binding of a session, or of its open local transaction, to a global transaction.
//!
//! A session is *bound* by `atone_begin` or `atone_join`, and each of its local transactions is then a branch. A *tag* is an xid
//! in a statement's comment. It binds only its local transaction, from the first statement that may write or lock. Until then the
//! tag is only *recorded*. *Joined* means bound or recorded.
//!
//! An xid is *inherited* if it came only with a *trace*, the context that a tracing library passes between services in
//! `tracestate` or `baggage`. Background work may carry such an xid after the commit. Its writes are then *late writes*, which
//! run as local writes. See `crate::tag`.

use crate::announced_owners::AnnouncedOwners;
use crate::resource::Resource;
use crate::reusable_timer::ReusableTimer;
use crate::tag_history::TagHistory;
use crate::{ClientError, Retry, WriteLog, open_branch::OpenBranch};
use crate::{WrittenRows, prepared_writes};
use atone_protocol::{TxStatus, Xid, open_branches::BranchEnd};
use atone_proxy_database::{Lane, MAX_SIGNALLED};
use atone_proxy_io::activity::{Activity, Phase};
use atone_proxy_isolation::deadlock;
use atone_proxy_phase_two::Subscription;
use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use tokio_util::sync::CancellationToken;

/// How often an idle local transaction asks the coordinator whether its global transaction is still active.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How often an idle session asks for the status of its global transaction while the proxy shuts down.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Which global transaction a session is in, if any.
///
/// The session is in one of three states. It has joined nothing, it has only recorded a `tag`, or it is `bound`. `bind` clears
/// the tag, and `unbind` clears both. `inherited` and `is_presumed_active` describe the current binding, and `bind` resets them.
/// `committed` and `tag_history` outlast bindings.
pub struct Binding {
    /// What all sessions of this database share.
    resource: Arc<Resource>,
    /// The database's id of the session's connection.
    connection: u64,
    /// What operators see of the session.
    activity: Arc<Activity>,
    bound: Option<Bound>,
    /// The xid of the open local transaction's tags, while it has only read and the session is not bound.
    tag: Option<Tag>,
    /// The binding comes only from a trace. If its transaction commits first, its writes are local ones.
    pub inherited: bool,
    /// The session has bound an inherited xid without asking the coordinator whether its transaction has committed already.
    /// `has_refused_late_write` asks later, if the write fails.
    pub(crate) is_presumed_active: bool,
    /// The last inherited xid that was found committed.
    committed: Option<Xid>,
    /// The target and the lane of each message that the open local transaction has published. A *lane* is a sequence of messages
    /// that are delivered in order.
    published: Mutex<Vec<(String, Lane)>>,
    /// The session's server is no longer the primary. The session is closed once it is idle, so that its pool replaces it.
    pub is_stranded: bool,
    /// Whether the running autocommit write may run again after a lock conflict.
    pub retry: Retry,
    /// Makes a global commit wait for the local transaction, once that has written.
    pub open_branch: OpenBranch,
    /// The application processes for which this session stands (`atone_own`). A global transaction rolls back when its owner is
    /// gone.
    pub owners: AnnouncedOwners,
    /// Reports the session's failed and committed writes, so that an application cannot swallow one of Atone's errors and commit.
    pub write_log: Arc<WriteLog>,
    /// The session's earlier tags, by which it notices a write that has lost its xid.
    pub tag_history: TagHistory,
    /// The timer of [`Self::rolled_back`], which begins anew before each statement.
    poll_timer: ReusableTimer,
}

/// How long a binding lasts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Until the session leaves, decides the transaction, or is reset.
    Session,
    /// Until the open local transaction ends.
    LocalTransaction,
}

/// An active binding to a global transaction.
struct Bound {
    xid: Xid,
    scope: Scope,

    /// Signalled when this proxy undoes a branch of the transaction.
    rollback: Subscription,
    /// Keeps the session known to the deadlock monitor while it is bound.
    _registration: deadlock::Registration,
}

impl Binding {
    pub fn new(resource: Arc<Resource>, connection: u64) -> Self {
        let activity = Activity::new(resource.backend.name(), connection);
        let write_log = WriteLog::new(resource.clone(), activity.clone());
        Self {
            owners: AnnouncedOwners::new(resource.coordinator.clone()),
            open_branch: OpenBranch::new(resource.clone(), connection, write_log.clone()),
            write_log,
            tag_history: TagHistory::default(),
            resource,
            connection,
            activity,
            bound: None,
            tag: None,
            inherited: false,
            is_presumed_active: false,
            is_stranded: false,
            poll_timer: ReusableTimer::default(),
            committed: None,
            published: Mutex::default(),
            retry: Retry::default(),
        }
    }

    /// What operators see of the session.
    pub fn activity(&self) -> &Arc<Activity> {
        &self.activity
    }

    /// Remembers a published message, so that `show` wakes the outbox task for it when the local transaction has ended. That task
    /// delivers the messages which applications have committed to `atone.outbox`. A message beyond the limit is left to that
    /// task's scan.
    pub(crate) fn note_published(&mut self, target: String, lane: Lane) {
        let published = self.published.get_mut().unwrap_or_else(PoisonError::into_inner);
        if published.len() < MAX_SIGNALLED {
            published.push((target, lane));
        }
    }

    /// Shows operators what the session does next. Once the session is idle outside a transaction (`Phase::idle(false)`), this
    /// also tells the outbox task about the messages that it has published.
    pub fn show(&self, phase: Phase) {
        let mut published = self.published.lock().unwrap_or_else(PoisonError::into_inner);
        if !published.is_empty() && phase == Phase::idle(false) {
            self.resource.backend.messaging().signal(std::mem::take(&mut *published));
        }
        self.activity.set_phase(phase, self.joined());
    }

    pub fn resource(&self) -> &Arc<Resource> {
        &self.resource
    }

    pub fn xid(&self) -> Option<Xid> {
        self.bound.as_ref().map(|bound| bound.xid)
    }

    pub fn is_bound(&self) -> bool {
        self.bound.is_some()
    }

    /// The xid that the session is bound to, or that its local transaction is tagged with.
    pub fn joined(&self) -> Option<Xid> {
        self.xid().or(self.tag.map(|tag| tag.xid))
    }

    /// The global transaction whose undecided changes the session's reads see. A read whose tag has rolled back sees committed data.
    pub fn reads_as(&self) -> Option<Xid> {
        let is_over =
            |xid: Xid| self.resource().undecided.view().peek(|view| view.is_rolled_back(xid)) == Some(true);
        self.xid().or_else(|| self.joined().filter(|xid| !is_over(*xid)))
    }

    /// Whether the open local transaction has joined, but not the session.
    pub fn is_local(&self) -> bool {
        self.tag.is_some() || self.bound.as_ref().is_some_and(|bound| bound.scope == Scope::LocalTransaction)
    }

    /// Whether the joined transaction may have XA branches in this database. The database keeps those prepared, so their writes
    /// are invisible until the decision, even to this session. Unlike `prepared_writes`, this sends no request.
    pub fn may_miss_own_writes(&self) -> bool {
        self.joined().is_some_and(|xid| self.may_miss_writes_of(xid))
    }

    /// Like `may_miss_own_writes`, for a transaction that the session is about to join.
    pub fn may_miss_writes_of(&self, xid: Xid) -> bool {
        prepared_writes::may_exist(&self.resource, xid)
    }

    /// What the prepared XA branches of the joined transaction have written in this database. `None` if no statement can miss that.
    pub async fn prepared_writes(&mut self) -> Result<Option<WrittenRows>, ClientError> {
        match self.joined() {
            Some(xid) => prepared_writes::of(&self.resource, xid).await,
            None => Ok(None),
        }
    }

    /// Fails if another global transaction has been joined.
    pub(crate) fn check_same(&self, wanted: Xid) -> Result<(), ClientError> {
        let Some(joined) = self.joined().filter(|joined| *joined != wanted) else { return Ok(()) };
        let (who, advice) = match self.is_local() {
            true => ("local transaction", "COMMIT or ROLLBACK"),
            false => ("session", "SELECT atone_leave()"),
        };
        Err(ClientError::misuse(format!(
            "this {who} is in global transaction {joined} and cannot join {wanted}; {advice} first"
        )))
    }

    /// Records the tag of a statement that only reads. Once a statement has given the xid explicitly, it stays explicit.
    pub fn record_tag(&mut self, tag: Tag) {
        self.tag =
            Some(Tag { inherited: tag.inherited && self.tag.is_none_or(|earlier| earlier.inherited), ..tag });
    }

    pub(crate) fn recorded_tag(&self) -> Option<Tag> {
        self.tag
    }

    /// Whether a transaction has committed. It asks the coordinator unless an earlier answer has said so, and is false if that
    /// fails.
    pub(crate) async fn has_committed(&mut self, xid: Xid) -> bool {
        if self.committed != Some(xid)
            && matches!(
                self.resource.coordinator.status_for_join(xid).await,
                Ok(Some((TxStatus::Committed, _)))
            )
        {
            self.committed = Some(xid);
        }
        self.committed == Some(xid)
    }

    /// Whether an earlier question has shown that this transaction has committed.
    pub(crate) fn knows_commit_of(&self, xid: Xid) -> bool {
        self.committed == Some(xid)
    }

    /// Whether a failed write was a late one: it had presumed that its inherited xid was active, but that transaction has
    /// committed. The write must then run again, and will be a local one.
    pub async fn has_refused_late_write(&mut self) -> bool {
        let Some(xid) = self.xid() else { return false };
        std::mem::take(&mut self.is_presumed_active)
            && self.write_log.has_failed()
            && Box::pin(self.has_committed(xid)).await
    }

    /// Drops a recorded tag. A binding stays.
    pub fn forget_tag(&mut self) {
        self.tag = None;
    }

    /// The local transaction has ended, and so has a binding with its scope.
    pub fn end_local_transaction(&mut self) {
        if self.is_local() {
            self.unbind();
        }
    }

    /// Lets the current binding outlast the local transaction.
    pub(crate) fn extend_to_session(&mut self) {
        if let Some(bound) = &mut self.bound {
            (bound.scope, self.inherited) = (Scope::Session, false);
        }
    }

    /// Binds the session.
    pub(crate) fn bind(&mut self, xid: Xid, scope: Scope) {
        (self.tag, self.inherited) = (None, false);
        self.is_presumed_active = false;
        let _registration = self.resource.monitor.enter(self.connection, xid);
        let rollback = self.resource.rollback_signals.subscribe(xid);
        self.bound = Some(Bound { xid, scope, rollback, _registration });
    }

    /// Unbinds the session, and returns the xid that it had joined. The global transaction continues. A local transaction whose
    /// end has not been reported to the coordinator is reported as rolled back.
    pub fn unbind(&mut self) -> Option<Xid> {
        self.open_branch.finish(BranchEnd::RolledBack, None);
        self.bound.take().map(|bound| bound.xid).or(self.tag.take().map(|tag| tag.xid))
    }

    /// Waits until the global transaction is rolling back or gone. An idle local transaction must then release its row locks.
    ///
    /// Phase two signals this when it undoes a branch on this proxy. Otherwise only the coordinator knows.
    pub async fn rolled_back(&self) {
        let Some(bound) = &self.bound else { return std::future::pending().await };
        let poll = async {
            loop {
                self.poll_timer.sleep(POLL_INTERVAL).await;

                // Keep waiting while the transaction is active or has committed, since no undo then needs the row locks. Also
                // wait while the coordinator cannot be asked.
                let open = [TxStatus::Active, TxStatus::Committed];
                let status = Box::pin(self.resource.coordinator.status(bound.xid)).await;
                if status.is_ok_and(|status| status.is_none_or(|(status, _)| !open.contains(&status))) {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = bound.rollback.signalled() => {}
            () = poll => {}
        }
    }

    /// Completes when an idle session may be closed. That is after `stop`, which begins the shutdown, once the session is not
    /// bound to an undecided transaction. If `is_stranded` is set, it completes at once.
    pub async fn may_close(&self, stop: &CancellationToken) {
        if self.is_stranded {
            return;
        }
        stop.cancelled().await;
        while let Some(xid) = self.xid()
            && let Ok(Some((TxStatus::Active, _))) = Box::pin(self.resource.coordinator.status(xid)).await
        {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Acknowledges [`Self::rolled_back`], and returns the error for the client's next statement.
    pub fn acknowledge_rollback(&mut self) -> Option<ClientError> {
        let bound = self.bound.as_mut()?;
        bound.rollback.acknowledge();
        Some(ClientError::rolling_back(bound.xid))
    }

    /// Pauses or resumes deadlock monitoring for the running statement. The monitor queries the database for the blockers of a
    /// slow statement. That is of no use while the statement waits for something else, such as the coordinator.
    pub fn set_paused(&self, paused: bool) {
        self.resource.monitor.set_paused(self.connection, paused);
    }
}

/// The xid that a statement carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tag {
    pub xid: Xid,
    /// The xid came only in `tracestate` or `baggage`.
    pub inherited: bool,
}
