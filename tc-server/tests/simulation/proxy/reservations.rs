//! The reservations of a local transaction. It follows the proxy's `isolation::reservations` module.

use super::Proxy;
use crate::client::BUDGET;
use crate::database::Writer;
use atone_protocol::Xid;
use atone_protocol::messages::{Answer, Request};
use atone_protocol::reservations::{Reserve, Ticket};

/// Releases its reservations when it is dropped. A failover or a broken stream loses them earlier.
pub(super) struct Reservations<'a> {
    proxy: &'a Proxy,
    xid: Option<Xid>,
    session: u64,
    tickets: Vec<Ticket>,
}

impl<'a> Reservations<'a> {
    pub(crate) fn new(proxy: &'a Proxy, xid: Option<Xid>, session: u64) -> Self {
        Self { proxy, xid, session, tickets: Vec::new() }
    }

    /// Waits for a row's key. Returns whether the statement may run. Half of the statements do not know their keys.
    pub(crate) async fn reserve(&mut self, writer: Writer, database: usize, row: usize) -> bool {
        let Proxy { env, client, .. } = self.proxy;
        if client.leader().is_none() || env.with_percent(50) {
            return true;
        }
        let reserve = self.request(writer, database, row);
        let budget = BUDGET + reserve.wait;
        !matches!(client.call(Request::Reserve(reserve), budget).await, Some(Answer::Refused(_)))
    }

    /// Tells the leader of a key that nobody else seems to want, without waiting for it.
    pub(crate) fn hold(&mut self, writer: Writer, database: usize, row: usize) {
        let reserve = self.request(writer, database, row);
        self.proxy.client.send(move |leader, stream| leader.hold(stream, &reserve));
    }

    fn request(&mut self, writer: Writer, database: usize, row: usize) -> Reserve {
        let Proxy { env, databases, .. } = self.proxy;
        let ticket = Ticket(env.random(0..u64::MAX));
        let wait = env.ms(100..1_500);
        self.tickets.push(ticket);
        let [keys, shared] = self.proxy.keys(writer, &[row]);
        Reserve {
            parents: Vec::new(),
            keeps_turn: false,
            ticket,
            xid: self.xid,
            resource: databases[database].name().into(),
            session: self.session,
            keys,
            shared,
            wait,
        }
    }

    /// Whether a reservation was requested.
    pub(crate) fn is_used(&self) -> bool {
        !self.tickets.is_empty()
    }
}

impl Drop for Reservations<'_> {
    fn drop(&mut self) {
        let tickets = std::mem::take(&mut self.tickets);
        if !tickets.is_empty() && tokio::runtime::Handle::try_current().is_ok() {
            self.proxy.client.send(move |leader, stream| leader.release(stream, &tickets));
        }
    }
}
