//! The client's calls for reservations.

use super::{CallError, Client, Outgoing, TIMEOUT};
use crate::convert::proxy_to_wire;
use crate::messages::{Answer, FromProxy, Request};
use crate::reservations::{Reserve, Ticket};
use std::sync::atomic::Ordering;

impl Client {
    /// The id for a new reservation.
    pub fn ticket(&self) -> Ticket {
        Ticket(self.shared.ids.fetch_add(1, Ordering::Relaxed))
    }

    /// Waits for keys, and returns whether others had them first. [`Self::release`] must follow, even after an error.
    pub async fn reserve(&self, reserve: Reserve) -> Result<bool, CallError> {
        let budget = TIMEOUT + reserve.wait;
        match self.call(Request::Reserve(reserve), budget).await? {
            Answer::Reserved { waited } => Ok(waited),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Reserves keys whose row locks the session has. It is not awaited, and may be lost.
    pub fn hold(&self, reserve: Reserve) {
        if self.connected() {
            let _ = self.queue.try_send(Outgoing::Report(proxy_to_wire(FromProxy::Hold(reserve))));
        }
    }

    /// Ends reservations. Those of a broken stream have ended with it.
    pub fn release(&self, tickets: Vec<Ticket>) {
        if tickets.is_empty() || !self.connected() {
            return;
        }
        if let Err(full) = self.queue.try_send(Outgoing::Report(proxy_to_wire(FromProxy::Release(tickets))))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let queue = self.queue.clone();
            runtime.spawn(async move { queue.send(full.into_inner()).await.is_ok() });
        }
    }
}
