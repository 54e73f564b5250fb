//! Conversion of the requests that concern targets.
//!
//! A *target* is an HTTP service or a broker that receives TCC calls, saga steps or messages. The domain types are documented in
//! `crate::targets`.

use super::{WireError, missing, ms, number, xid};
use crate::targets::{Failure, FailureKind, Message, OutboxRequest, Policy, TargetRequest, Tcc};
use crate::wire::{self, target_request::Body, undelivered::Kind};
use crate::{BranchId, Lineage};
use std::time::Duration;

impl From<TargetRequest> for wire::TargetRequest {
    fn from(request: TargetRequest) -> Self {
        let body = match request {
            TargetRequest::Tcc(Tcc { xid, branch, target, confirm, cancel, payload, headers }) => {
                let xid = xid.to_string();
                let branch = branch.as_u64();
                let headers =
                    headers.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
                Body::Tcc(wire::Tcc { xid, branch, target, confirm, cancel, payload, headers })
            }
            TargetRequest::Messages { xid, resource, lineage } => {
                Body::Messages(wire::Messages { xid: xid.to_string(), resource, lineage: number(lineage) })
            }
            TargetRequest::Xa { xid, branch, resource, lineage, session, writes } => {
                let xid = xid.to_string();
                let branch = branch.as_u64();
                Body::Xa(wire::Xa { xid, branch, resource, lineage: number(lineage), session, writes })
            }
            TargetRequest::Policy(target) => Body::Policy(target),
            TargetRequest::Deliver(Message { id, target, key, payload, traceparent, is_retry }) => {
                Body::Deliver(wire::Deliver { id, target, key, payload, traceparent, is_retry })
            }
        };
        Self { body: Some(body) }
    }
}

pub(super) fn request(request: wire::TargetRequest) -> Result<TargetRequest, WireError> {
    Ok(match request.body.ok_or_else(|| missing("a request for a target"))? {
        Body::Tcc(wire::Tcc { xid: text, branch, target, confirm, cancel, payload, headers }) => {
            let xid = xid(&text)?;
            let branch = BranchId::new(branch);
            let headers = headers.into_iter().collect();
            TargetRequest::Tcc(Tcc { xid, branch, target, confirm, cancel, payload, headers })
        }
        Body::Messages(m) => TargetRequest::Messages {
            xid: xid(&m.xid)?,
            resource: m.resource,
            lineage: Lineage::new(m.lineage),
        },
        Body::Xa(xa) => TargetRequest::Xa {
            xid: xid(&xa.xid)?,
            branch: BranchId::new(xa.branch),
            resource: xa.resource,
            lineage: Lineage::new(xa.lineage),
            session: xa.session,
            writes: xa.writes,
        },
        Body::Policy(target) => TargetRequest::Policy(target),
        Body::Deliver(wire::Deliver { id, target, key, payload, traceparent, is_retry }) => {
            TargetRequest::Deliver(Message { id, target, key, payload, traceparent, is_retry })
        }
    })
}

impl From<OutboxRequest> for wire::OutboxRequest {
    fn from(OutboxRequest { id, target, message, retry }: OutboxRequest) -> Self {
        Self { request: id, target, message, retry }
    }
}

impl From<wire::OutboxRequest> for OutboxRequest {
    fn from(wire::OutboxRequest { request, target, message, retry }: wire::OutboxRequest) -> Self {
        Self { id: request, target, message, retry }
    }
}

impl From<Policy> for wire::Policy {
    fn from(policy: Policy) -> Self {
        Self {
            max_attempts: policy.max_attempts,
            timeout_ms: ms(policy.timeout),
            max_concurrency: policy.max_concurrency as u32,
            retry_initial_ms: ms(policy.retry_initial),
            retry_max_ms: ms(policy.retry_max),
            takes_null: policy.takes_null,
        }
    }
}

impl From<wire::Policy> for Policy {
    fn from(policy: wire::Policy) -> Self {
        Self {
            max_attempts: policy.max_attempts,
            timeout: Duration::from_millis(policy.timeout_ms),
            max_concurrency: policy.max_concurrency.max(1) as usize,
            retry_initial: Duration::from_millis(policy.retry_initial_ms),
            retry_max: Duration::from_millis(policy.retry_max_ms),
            takes_null: policy.takes_null,
        }
    }
}

impl From<Failure> for wire::Undelivered {
    fn from(Failure { why, kind, retry_after }: Failure) -> Self {
        let kind = match kind {
            FailureKind::Failed => Kind::Failed,
            FailureKind::Declined => Kind::Declined,
            FailureKind::InProgress => Kind::InProgress,
            FailureKind::Busy => Kind::Busy,
            FailureKind::Permanent => Kind::Permanent,
        };
        Self { why, kind: kind.into(), retry_after_ms: retry_after.map(ms) }
    }
}

impl From<wire::Undelivered> for Failure {
    fn from(failure: wire::Undelivered) -> Self {
        let kind = match failure.kind() {
            Kind::Failed => FailureKind::Failed,
            Kind::Declined => FailureKind::Declined,
            Kind::InProgress => FailureKind::InProgress,
            Kind::Busy => FailureKind::Busy,
            Kind::Permanent => FailureKind::Permanent,
        };
        Self { why: failure.why, kind, retry_after: failure.retry_after_ms.map(Duration::from_millis) }
    }
}
