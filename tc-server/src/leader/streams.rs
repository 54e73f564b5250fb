//! The part of a request that depends on the stream it came on: its proxy's open branches and reservations, and its proxy's server.

use super::{Leader, SessionId};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::targets::TargetRequest;
use atone_protocol::{BranchId, Xid};
use std::sync::Arc;

impl Leader {
    /// Starts a proxy's request. Call it in the order of the stream.
    pub fn answer_from(
        self: &Arc<Self>,
        stream: SessionId,
        tenant: Arc<str>,
        request: Request,
    ) -> impl Future<Output = Answer> + use<> {
        if let Request::Open(branch) = &request {
            let mut memory = self.memory();
            memory.open.open(stream, branch.clone());
            memory.notify(branch.key.0);
        }
        let queued = if let Request::Reserve(reserve) = &request
            && !self.is_foreign(&tenant, reserve.xid)
        {
            self.queue_reservation(stream, reserve).zip(Some(reserve.wait))
        } else {
            None
        };
        let leader = Arc::clone(self);
        async move {
            if let Some((position, wait)) = queued {
                return leader.explain_conflict(&tenant, leader.await_reservation(position, wait).await);
            }
            let branch = registration(&request);
            if let Some((_, resource, _)) = &branch
                && let Err(refusal) = leader.require_primary(stream, resource).await
            {
                return refusal;
            }
            let written = match &request {
                Request::Check(check) => Some(&check.resource),
                _ => branch.as_ref().map(|(_, resource, _)| resource),
            };
            if let Some(resource) = written
                && let Err(refusal) = leader.await_repairs(resource).await
            {
                return refusal;
            }
            // A commit may see the branch before this request has its answer.
            let committing =
                phase_one_of(&request).filter(|(xid, _)| !leader.is_foreign(&tenant, Some(*xid)));
            committing.into_iter().for_each(|branch| leader.memory().proxies.begin_phase_one(stream, branch));
            let answer = leader.answer_for(&tenant, request).await;
            if let Some((xid, branch)) = committing.filter(|_| !matches!(answer, Answer::Registered(_))) {
                leader.report_unconfirmed(xid, branch);
            }
            if let (Answer::Registered(_), Some((xid, resource, Some(session)))) = (&answer, branch) {
                leader.memory().open.set_registered(xid, &resource, session);
            }
            answer
        }
    }
}

/// The transaction and resource of a request that registers a branch, and the session if that is in phase one.
fn registration(request: &Request) -> Option<(Xid, String, Option<u64>)> {
    if let Request::Register(register) = request {
        // Without an undo record, it only takes locks.
        return Some((register.xid, register.resource.clone(), register.undo_key.map(|_| register.session)));
    }
    let Request::Target(request) = request else { return None };
    match request {
        TargetRequest::Xa { xid, resource, session, .. } => Some((*xid, resource.clone(), Some(*session))),
        TargetRequest::Messages { xid, resource, .. } => Some((*xid, resource.clone(), None)),
        TargetRequest::Tcc(_) | TargetRequest::Policy(_) | TargetRequest::Deliver(_) => None,
    }
}

/// The branch of a request that precedes a local commit or prepare.
fn phase_one_of(request: &Request) -> Option<(Xid, BranchId)> {
    if let Request::Target(TargetRequest::Xa { xid, branch, .. }) = request {
        return Some((*xid, *branch));
    }
    let Request::Register(register) = request else { return None };
    register.undo_key.map(|_| (register.xid, register.branch))
}
