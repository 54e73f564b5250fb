//! Tenant isolation. A *tenant* is a group of proxies or databases that share a coordinator with other groups. A transaction is
//! visible only to the tenant that began it. For any other tenant it is *foreign*, and requests treat it as unknown.
//!
//! This file also checks who may commit, and adds advice to lock conflicts. A proxy without a tenant has the empty string in its
//! place.

use crate::leader::{Leader, accepted::Initiator};
use atone_protocol::dyn_future;
use atone_protocol::messages::{Answer, FromProxy, Request};
use atone_protocol::{Refusal, TxStatus, Xid};
use std::sync::Arc;
use std::time::Duration;

/// A lock's holder that has done nothing for this long is called idle.
const IDLE: Duration = Duration::from_secs(1);

impl Leader {
    /// Answers a tenant's request. This handles the requests whose answer depends on the tenant or the account, and `answer` the
    /// rest.
    pub async fn answer_for(self: &Arc<Self>, tenant: &str, request: Request) -> Answer {
        match request {
            request if self.is_foreign(tenant, xid_of_request(&request)) => Answer::Refused(Refusal::Unknown),
            Request::Begin { xid, name, timeout } => {
                self.begin(
                    xid,
                    name,
                    timeout,
                    Initiator { tenant: tenant.to_owned(), ..Initiator::default() },
                )
                .await
            }
            Request::PipelinedBegin { xid, name, timeout, creator, owner } => {
                self.begin(xid, name, timeout, Initiator { tenant: tenant.to_owned(), creator, owner }).await
            }
            Request::Commit { xid, by, only_own } if !self.may_commit(xid, &by, only_own) => {
                Answer::Refused(Refusal::NotCreator)
            }
            // These concern the branches without an undo record, such as calls to services, and the delivery of messages.
            Request::Target(request) => self.answer_target(tenant, request).await,
            // This request has only a prefix of the xid, so the tenant is checked on the transaction that was found.
            request @ Request::FindActive { .. } => match self.answer(request).await {
                Answer::Active(xid) if self.is_foreign(tenant, xid) => Answer::Active(None),
                answer => answer,
            },
            request => self.explain_conflict(self.answer(request).await),
        }
    }

    /// Answers a request of the HTTP API, for a tenant or else for an operator. Its boxed future keeps the API's crate from compiling
    /// every handler again.
    #[dyn_future]
    pub async fn answer_http(self: &Arc<Self>, tenant: Option<&str>, request: Request) -> Answer {
        match tenant {
            Some(tenant) => self.answer_for(tenant, request).await,
            None => self.answer(request).await,
        }
    }

    /// Whether an application's account may commit. A transaction's *creator* is the account that its begin names, if any. A
    /// transaction with a creator admits only that account. One without admits any, unless the request has `only_own`, which a
    /// proxy sets under `commit_by = "creator"`. An operator's requests have no tenant, and `answer_http` does not check them.
    fn may_commit(&self, xid: Xid, account: &str, only_own: bool) -> bool {
        let admits = |creator: &str| if creator.is_empty() { !only_own } else { creator == account };
        self.node.read(|state| match state.transaction(xid) {
            // The commit of a decided transaction only reports its outcome.
            Some(tx) => tx.decision.is_some() || admits(state.creator(xid).unwrap_or_default()),
            // `accepted` has the begins that were answered, but are not in the replicated state yet.
            None => self.accepted.creator_of(xid).is_none_or(|creator| admits(&creator)),
        })
    }

    /// Tells a waiter that the holder's rollback is blocked, or after a timeout that the holder is idle. The cause of a blocked
    /// rollback is left to operators, because it quotes rows that the waiter may have no right to read.
    pub(in crate::leader) fn explain_conflict(&self, mut answer: Answer) -> Answer {
        // `blocked` is the conflict's remark on its holder. The remark on an idle holder is added only to a plain conflict over a
        // row: not to a deadlock, to one that has a remark already, or to a fence, which is a lock on a whole table.
        if let Answer::Refused(Refusal::Conflict { holder_status: TxStatus::Blocked, blocked, .. }) =
            &mut answer
        {
            *blocked = "one of its branches cannot be undone, and atone tx show says why".into();
        } else if let Answer::Refused(Refusal::Conflict {
            key,
            holder,
            holder_status: TxStatus::Active,
            deadlock,
            blocked,
        }) = &mut answer
            && deadlock.is_empty()
            && blocked.is_empty()
            && !key.is_fence()
            && let Some(idle) = self.idle_time(*holder)
        {
            let seconds = idle.as_secs();
            *blocked = format!(
                "idle for {seconds} s; its application may be slow or gone: see atone tx show. If the waiters hold its whole \
                 pool, set max_concurrency in the gateway or the client package, and decide through an address without a \
                 pooler"
            )
            .into();
        }
        answer
    }

    /// For how long a transaction has done nothing, if that is long.
    ///
    /// If it is not idle now, the result is its latest long pause. Waiters may hold all connections of the application's pool, so
    /// that the holder gets none. The first waiter that times out frees one, which lets the holder go on. The other waiters then
    /// find it active again, and would not learn the cause.
    fn idle_time(&self, xid: Xid) -> Option<Duration> {
        // The `timeline` is the transaction's events, oldest first. A pause is the time between two of them.
        let (last, last_pause) = self.node.read(|state| {
            let timeline = &state.transaction(xid)?.timeline;
            let pauses = timeline.windows(2).map(|pair| pair[1].at.saturating_sub(pair[0].at));
            let last_pause = pauses.map(Duration::from_millis).rfind(|pause| *pause >= IDLE);
            Some((timeline.last()?.at, last_pause))
        })?;
        let idle = Duration::from_millis(self.now().saturating_sub(last));
        // A holder with an open local transaction, or one that waits for a lock itself, is not idle. Those lists are searched
        // only for a holder that is slow.
        let is_busy = || {
            !self.open_branches(xid).is_empty()
                || self.waits().iter().any(|wait| wait.waiter.xid == Some(xid))
        };
        if idle >= IDLE && !is_busy() { Some(idle) } else { last_pause }
    }

    /// Whether this message concerns another tenant's transaction.
    pub fn is_foreign_to(&self, tenant: &str, message: &FromProxy) -> bool {
        self.is_foreign(tenant, xid_of_message(message))
    }

    /// Whether a transaction belongs to another tenant. This reads the node's own state without confirming its leadership, which
    /// is enough: a transaction's tenant never changes, and the leader knows every begun transaction.
    pub(in crate::leader) fn is_foreign(&self, tenant: &str, xid: Option<Xid>) -> bool {
        let Some(xid) = xid else { return false };
        self.node.read(|state| match state.retained(xid) {
            Some(tx) => tx.tenant != tenant,
            // Only the outcome is retained, without the tenant. It is then hidden from all who have a tenant.
            None if state.status(xid).is_some() => !tenant.is_empty(),
            None => self.accepted.tenant_of(xid).is_some_and(|owner| owner != tenant),
        })
    }
}

/// The transaction whose tenant a request's sender must have.
fn xid_of_request(request: &Request) -> Option<Xid> {
    match request {
        Request::Register(register) => Some(register.xid),
        Request::Target(request) => request.xid(),
        Request::Reserve(reserve) => reserve.xid,
        Request::Check(check) => check.xid,
        Request::CheckRead(check) => check.xid,
        Request::WritesFailed(failed) => Some(failed.xid),
        Request::Depend(dependencies) | Request::DependFirmly(dependencies, _) => Some(dependencies.xid),
        Request::AwaitDecisions(request) => request.xid,
        Request::Enlistment(_) | Request::Feed(_) | Request::FindActive { .. } => None,
        // These announce and end an *open branch*, a running local transaction that a global commit waits for. They need no
        // check, because an open branch counts only in a transaction of its proxy's tenant.
        Request::Open(_) | Request::Close { .. } => None,
        Request::Begin { xid, .. }
        | Request::PipelinedBegin { xid, .. }
        | Request::Failed { xid, .. }
        | Request::IsRetryable { xid }
        | Request::HasBranches { xid }
        | Request::Commit { xid, .. }
        | Request::Rollback { xid, .. }
        | Request::StatusForJoin { xid }
        | Request::StatusOf { xid } => Some(*xid),
    }
}

/// The transaction whose tenant a message's sender must have. Task reports need no check: a task goes only to proxies of its
/// tenant (`proxies`), and its id is random.
fn xid_of_message(message: &FromProxy) -> Option<Xid> {
    match message {
        FromProxy::Request(_, request) => xid_of_request(request),
        FromProxy::BranchReport { xid, .. } | FromProxy::Unconfirmed((xid, _)) => Some(*xid),
        FromProxy::RowLockWait(stuck) => stuck.xid,
        FromProxy::Changes(changes) => Some(changes.xid),
        FromProxy::WritesCommitted(committed) => Some(committed.xid),
        FromProxy::Hold(reserve) => reserve.xid,
        FromProxy::Bound(bound) => bound.xid,
        FromProxy::Details(details) => Some(details.xid),
        FromProxy::Hello { .. }
        | FromProxy::Completed(_)
        | FromProxy::OpenBranches(_)
        | FromProxy::Subscribe(_)
        | FromProxy::Acknowledged(_)
        | FromProxy::Cancel(_)
        | FromProxy::GiveUp(_)
        | FromProxy::Release(_)
        | FromProxy::Sessions(..)
        | FromProxy::Owner(..)
        | FromProxy::Pong(_)
        | FromProxy::Coverage(_)
        | FromProxy::Contents(_)
        | FromProxy::Progress(_)
        | FromProxy::Outbox(_)
        | FromProxy::Primary(_)
        | FromProxy::Report { .. } => None,
    }
}
