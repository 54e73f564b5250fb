//! Conversion of the messages about enlisted tables.
//!
//! A table is *enlisted* if it can hold global locks. The domain types are documented in `crate::enlistment`.

use crate::enlistment::{EnlistmentRequest, Lease, LeaseRequest};
use crate::wire::{self, proxy_message::Body};

impl From<EnlistmentRequest> for Body {
    fn from(request: EnlistmentRequest) -> Self {
        match request {
            EnlistmentRequest::Enlist { resource, tables } => {
                Self::EnlistTables(wire::EnlistTables { resource, tables })
            }
            EnlistmentRequest::Lease(LeaseRequest { resource, holder, seen, busy }) => {
                Self::LeaseRequest(wire::LeaseRequest { resource, holder, seen, busy })
            }
        }
    }
}

impl From<wire::EnlistTables> for EnlistmentRequest {
    fn from(wire::EnlistTables { resource, tables }: wire::EnlistTables) -> Self {
        Self::Enlist { resource, tables }
    }
}

impl From<wire::LeaseRequest> for EnlistmentRequest {
    fn from(wire::LeaseRequest { resource, holder, seen, busy }: wire::LeaseRequest) -> Self {
        Self::Lease(LeaseRequest { resource, holder, seen, busy })
    }
}

impl From<Lease> for wire::Lease {
    fn from(Lease { version, tables }: Lease) -> Self {
        Self { version, tables }
    }
}

impl From<wire::Lease> for Lease {
    fn from(wire::Lease { version, tables }: wire::Lease) -> Self {
        Self { version, tables }
    }
}
