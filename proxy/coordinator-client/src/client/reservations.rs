//! The client's calls for reservations.
//!
//! A *reservation* is a statement's place in the queue for a global lock, taken before the row lock. A reservation of keys that
//! no other session wants is taken without a wait, and is called a *hold*. Most holds are only noted in this proxy, and never
//! reach the leader (`super::holds`).

use super::{Call, CallError, Client, TIMEOUT};
use atone_protocol::LockKey;
use atone_protocol::messages::{Answer, FromProxy, Request};
use atone_protocol::reservations::{Reserve, Ticket};
use std::sync::atomic::Ordering;

impl Client {
    /// The id for a new reservation.
    pub fn ticket(&self) -> Ticket {
        Ticket(self.shared.ids.fetch_add(1, Ordering::Relaxed))
    }

    /// Waits for keys, and returns whether others had them first. [`Self::release`] must follow, even after an error.
    pub async fn reserve(&self, reserve: Reserve) -> Result<bool, CallError> {
        self.start_reserve(reserve).result().await
    }

    /// Like [`Self::reserve`], but returns without waiting.
    pub fn start_reserve(&self, reserve: Reserve) -> Call<bool> {
        let budget = TIMEOUT + reserve.wait;
        self.announce_users_if_ddl(&reserve);
        self.start_call(Request::Reserve(reserve), budget, |client, answer| match answer {
            Answer::Reserved { waited } => Ok(waited),
            answer => Err(client.unexpected(&answer)),
        })
    }

    /// Tells the leader of a hold, which it records without queueing. It is not awaited, and may be lost. That is safe, because a
    /// reservation only avoids errors: the branch's global lock protects the row.
    pub fn hold(&self, reserve: Reserve) {
        self.announce_users_if_ddl(&reserve);
        if self.connected() {
            self.send_or_drop(FromProxy::Hold(reserve));
        }
    }

    /// Sends all of this proxy's holds before a request of DDL, which is recognized by its *fence* key for a whole table. DDL
    /// waits for all sessions that have reserved keys in its tables, so the leader must know of them first.
    fn announce_users_if_ddl(&self, reserve: &Reserve) {
        if reserve.keys.iter().chain(&reserve.shared).any(LockKey::is_fence) {
            self.send_all_holds();
        }
    }

    /// Ends reservations. If the connection to the leader is broken, the leader's have ended with it, so nothing is sent.
    pub fn release(&self, mut tickets: Vec<Ticket>) {
        if tickets.is_empty() {
            return;
        }

        // This leaves only the tickets that the leader must end.
        self.forget_holds(&mut tickets);
        if !tickets.is_empty() && self.connected() {
            self.send(FromProxy::Release(tickets));
        }
    }
}
