//! The client's calls for enlisted tables.
//!
//! A table is *enlisted* while global transactions use it. Local writes to other tables need no lock check. A *lease* lets a
//! proxy rely on its list of the enlisted tables for a short time. See `atone_protocol::enlistment`.

use super::{CallError, Client, TIMEOUT};
use atone_protocol::enlistment::{EnlistmentRequest, LEASE, Lease, LeaseRequest};
use atone_protocol::messages::{Answer, Request};

impl Client {
    /// Enlists tables, and waits until they can get global locks. By then each proxy with a lease has learned of them and has
    /// finished its unchecked writes to them, or has lost its lease.
    pub async fn enlist_tables(&self, resource: &str, tables: Vec<String>) -> Result<(), CallError> {
        let request = EnlistmentRequest::Enlist { resource: resource.to_owned(), tables };
        match self.call(Request::Enlistment(request), TIMEOUT).await? {
            Answer::Done => Ok(()),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Takes or renews a lease. It lasts for [`LEASE`] from the start of this call.
    pub async fn lease(&self, request: LeaseRequest) -> Result<Lease, CallError> {
        match self.call(Request::Enlistment(EnlistmentRequest::Lease(request)), LEASE).await? {
            Answer::Lease(lease) => Ok(lease),
            answer => Err(self.unexpected(&answer)),
        }
    }
}
