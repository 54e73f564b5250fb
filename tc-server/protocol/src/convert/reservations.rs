//! Conversion of a reservation.
//!
//! A *reservation* is a statement's place in the queue for global locks. `Reserve` is documented in `crate::reservations`.

use super::{WireError, xid};
use crate::reservations::{Reserve, Ticket};
use crate::wire;
use std::time::Duration;

impl From<Reserve> for wire::Reserve {
    fn from(
        Reserve { ticket, xid, resource, session, keys, shared, parents, keeps_turn, wait }: Reserve,
    ) -> Self {
        let [keys, shared, parents] =
            [keys, shared, parents].map(|all| all.into_iter().map(Into::into).collect());
        let xid = xid.map(|xid| xid.to_string()).unwrap_or_default();
        Self {
            ticket: ticket.0,
            xid,
            resource: resource.to_string(),
            session,
            keys,
            shared,
            parents,
            keeps_turn,
            wait_ms: wait.as_millis() as u64,
        }
    }
}

pub(super) fn reserve(reserve: wire::Reserve) -> Result<Reserve, WireError> {
    let [keys, shared, parents] =
        [reserve.keys, reserve.shared, reserve.parents].map(|all| all.into_iter().map(Into::into).collect());
    Ok(Reserve {
        ticket: Ticket(reserve.ticket),
        xid: (!reserve.xid.is_empty()).then(|| xid(&reserve.xid)).transpose()?,
        resource: reserve.resource.into(),
        session: reserve.session,
        keys,
        shared,
        parents,
        keeps_turn: reserve.keeps_turn,
        wait: Duration::from_millis(reserve.wait_ms),
    })
}
