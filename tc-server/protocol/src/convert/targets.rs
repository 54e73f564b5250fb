//! Conversion of the requests that concern targets.

use super::{WireError, missing, number, xid};
use crate::targets::{Message, OutboxRequest, TargetRequest, Tcc};
use crate::wire::{self, target_request::Body};
use crate::{BranchId, Lineage};

impl From<TargetRequest> for wire::TargetRequest {
    fn from(request: TargetRequest) -> Self {
        let body = match request {
            TargetRequest::Tcc(Tcc { xid, branch, target, confirm, cancel, payload }) => {
                let (xid, branch) = (xid.to_string(), branch.as_u64());
                Body::Tcc(wire::Tcc { xid, branch, target, confirm, cancel, payload })
            }
            TargetRequest::Messages { xid, resource, lineage } => {
                Body::Messages(wire::Messages { xid: xid.to_string(), resource, lineage: number(lineage) })
            }
            TargetRequest::Xa { xid, branch, resource, lineage, session } => {
                let (xid, branch) = (xid.to_string(), branch.as_u64());
                Body::Xa(wire::Xa { xid, branch, resource, lineage: number(lineage), session })
            }
            TargetRequest::Policy(target) => Body::Policy(target),
            TargetRequest::Deliver(Message { id, target, key, payload }) => {
                Body::Deliver(wire::Deliver { id, target, key, payload })
            }
        };
        Self { body: Some(body) }
    }
}

pub(super) fn request(request: wire::TargetRequest) -> Result<TargetRequest, WireError> {
    Ok(match request.body.ok_or_else(|| missing("a request for a target"))? {
        Body::Tcc(wire::Tcc { xid: text, branch, target, confirm, cancel, payload }) => {
            let (xid, branch) = (xid(&text)?, BranchId::new(branch));
            TargetRequest::Tcc(Tcc { xid, branch, target, confirm, cancel, payload })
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
        },
        Body::Policy(target) => TargetRequest::Policy(target),
        Body::Deliver(wire::Deliver { id, target, key, payload }) => {
            TargetRequest::Deliver(Message { id, target, key, payload })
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
