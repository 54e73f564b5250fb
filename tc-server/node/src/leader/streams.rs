//! Starts a proxy's request on the leader, and does the part of it that depends on which proxy has sent it. That concerns the
//! proxy's open branches, its reservations, and the database server that it uses.
//!
//! A *stream* is one proxy's connection to the leader, and a `SessionId` names it. A plain `session` is something else: the id of
//! one client's connection to a database. A *view* is a proxy's copy of the global locks, which the *feed* of events updates.

use super::{Leader, SessionId};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::targets::TargetRequest;
use atone_protocol::{BranchId, Xid};
use futures_util::future::BoxFuture;
use std::borrow::Cow;
use std::sync::Arc;

/// The leader's response to a request that it has started.
pub enum Response {
    /// The answer came from the leader's memory.
    Now(Answer),
    /// The request waits for the log or for a lock. Dropping the future ends a wait for a lock.
    Later(BoxFuture<'static, Answer>),
}

impl Leader {
    /// Starts a proxy's request, and returns its answer as a future. Call it in the order of the stream.
    pub fn answer_from(
        self: &Arc<Self>,
        stream: SessionId,
        tenant: Arc<str>,
        request: Request,
    ) -> impl Future<Output = Answer> + use<> {
        let response = self.start_request(stream, &tenant, Cow::Owned(request));
        async {
            match response {
                Response::Now(answer) => answer,
                Response::Later(answer) => answer.await,
            }
        }
    }

    /// Starts a proxy's request. Call it in the order of the stream. A borrowed request is cloned only if it must wait.
    pub fn start_request(
        self: &Arc<Self>,
        stream: SessionId,
        tenant: &Arc<str>,
        request: Cow<'_, Request>,
    ) -> Response {
        match &*request {
            Request::Open(branch) => {
                // An *open branch* is a local transaction that has written under an xid and has not ended. A later leader must
                // wait for it too, so the log must list its proxy as one that reports open branches. If it does already, and this
                // leader knows the transaction, the branch is confirmed from memory. Otherwise the request goes the slow way
                // below.
                let is_confirmed = self.open_branch(stream, branch);
                if is_confirmed {
                    return Response::Now(Answer::Done);
                }
            }
            // A *reservation* is a session's place in the queue for global locks. A transaction is *foreign* if it belongs to
            // another tenant than the proxy, which may then not use it.
            Request::Reserve(reserve) if !self.is_foreign(tenant, reserve.xid) => {
                let Some(position) = self.queue_unless_free(stream, reserve) else {
                    return Response::Now(Answer::Reserved { waited: false });
                };
                let leader = Arc::clone(self);
                let wait = reserve.wait;
                return Response::Later(Box::pin(async move {
                    leader.explain_conflict(leader.await_reservation(stream, position, wait).await)
                }));
            }
            // All other requests may need the log.
            _ => {}
        }
        Response::Later(Box::pin(Arc::clone(self).answer_later(
            stream,
            Arc::clone(tenant),
            request.into_owned(),
        )))
    }

    /// Answers a request that may wait.
    ///
    /// Most of this concerns a *registration*, which adds a branch to a transaction. The leader first checks that the proxy's
    /// server is the primary. It answers only when the other proxies' views have the branch, unless that locks nothing but
    /// fences. A *fence* is a lock on a whole table, as for DDL.
    async fn answer_later(self: Arc<Self>, stream: SessionId, tenant: Arc<str>, request: Request) -> Answer {
        if let Request::Feed(request) = request {
            return self.answer_feed(stream, request).await;
        }

        // Classify the request. `branch` is set for any registration. `fed` is the branch's id if the feed must bring it to the
        // views. `is_fence` means a registration without an undo record that locks no row.
        let fed = fed_branch(&request);
        let branch = registration(&request);
        let is_fence =
            matches!(&request, Request::Register(register) if register.undo_key.is_none() && fed.is_none());

        // A branch may register only on the primary. After a restore, the leader accepts the server only when a proxy has read
        // which undo records it has kept. That is possible only after the restore's own DDL, which needs fences. So fences skip
        // this check during a restore.
        if let Some(Registration { resource, .. }) = &branch
            && !(is_fence && self.awaits_end_of_restore(stream, resource))
            && let Err(refusal) = self.require_primary(stream, resource).await
        {
            return refusal;
        }

        // No lock is checked or taken while the database is being *repaired*: undos that it has lost in a failover are being
        // repeated.
        let written = match &request {
            Request::Check(check) => Some(&check.resource),
            _ => branch.as_ref().map(|branch| &branch.resource),
        };
        if let Some(resource) = written
            && let Err(refusal) = self.await_repairs(resource).await
        {
            return refusal;
        }

        // Note that a live session is committing the branch. This comes first, because a global commit may see the branch before
        // this request has its answer.
        let committing = phase_one_of(&request).filter(|(xid, _)| !self.is_foreign(&tenant, Some(*xid)));
        committing.into_iter().for_each(|branch| self.memory().proxies.begin_phase_one(stream, branch));
        let answer = self.answer_for(&tenant, request).await;

        // If the registration has failed, no report of a local commit will follow. So a global commit must not wait for one.
        if let Some((xid, branch)) = committing.filter(|_| !matches!(answer, Answer::Registered(_))) {
            self.report_unconfirmed(xid, branch);
        }

        // If it has succeeded, mark the session's open branch as registered, and wait until the views have it. `announce_branch`
        // takes 0 for no session.
        if let (Answer::Registered(_), Some(Registration { xid, resource, session })) = (&answer, branch) {
            if let Some(session) = session {
                self.memory().open.set_registered(xid, &resource, session);
            }
            if let Some(id) = fed {
                self.announce_branch(stream, &resource, xid, id, session.unwrap_or(0)).await;
            }
        }
        // Update the feed before the answer. After a commit, the proxy must not find the transaction's locks in its view.
        self.update_feed();
        answer
    }
}

/// A branch that a request registers.
struct Registration {
    xid: Xid,
    resource: String,
    /// The session that is in phase one, if any.
    session: Option<u64>,
}

/// The branch that this request registers, if any. It may be an ordinary branch, an XA branch, or the branch that stands for the
/// messages which a transaction has published. The last two come in a `Request::Target`.
fn registration(request: &Request) -> Option<Registration> {
    if let Request::Register(register) = request {
        // Only a branch with an undo record has an `undo_key`. Any other only takes locks, so no session commits it.
        let session = register.undo_key.map(|_| register.session);
        return Some(Registration { xid: register.xid, resource: register.resource.clone(), session });
    }
    let Request::Target(request) = request else { return None };
    match request {
        TargetRequest::Xa { xid, resource, session, .. } => {
            Some(Registration { xid: *xid, resource: resource.clone(), session: Some(*session) })
        }
        TargetRequest::Messages { xid, resource, .. } => {
            Some(Registration { xid: *xid, resource: resource.clone(), session: None })
        }
        TargetRequest::Tcc(_) | TargetRequest::Policy(_) | TargetRequest::Deliver(_) => None,
    }
}

/// The branch that the views must have before this request is answered: an XA branch, or one that locks more than fences.
fn fed_branch(request: &Request) -> Option<BranchId> {
    if let Request::Target(TargetRequest::Xa { branch, .. }) = request {
        return Some(*branch);
    }
    let Request::Register(register) = request else { return None };
    register.keys.iter().chain(&register.shared).any(|key| !key.is_fence()).then_some(register.branch)
}

/// The branch of a request that precedes a local commit or prepare.
fn phase_one_of(request: &Request) -> Option<(Xid, BranchId)> {
    if let Request::Target(TargetRequest::Xa { xid, branch, .. }) = request {
        return Some((*xid, *branch));
    }
    let Request::Register(register) = request else { return None };
    register.undo_key.map(|_| (register.xid, register.branch))
}
