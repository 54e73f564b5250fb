//! The [owners](atone_protocol::owners) that one session has announced with `atone_own`.
//!
//! An *owner* is the application process that will decide a global transaction. The transaction rolls back when its owner is
//! gone. An announcement lets a session stand for its owner, so the end of the session tells the coordinator whether the client
//! has left.

use atone_protocol::owners::Presence;
use atone_proxy_coordinator_client::{CallError, Client};
use atone_proxy_io::net::Packets;
use std::collections::VecDeque;

/// Behind a pooler, many processes announce themselves on one session. Beyond this many, it forgets the one that was silent longest.
const MAX_OWNERS: usize = 1_024;

/// The owners that one session stands for. Dropping this withdraws them with `Presence::Unknown`, which says that they may well
/// be alive. Only `Presence::ClientEnded` says that the client has left.
pub struct AnnouncedOwners {
    coordinator: Client,
    /// The most recently announced one is last.
    ids: VecDeque<String>,
}

impl AnnouncedOwners {
    pub(crate) fn new(coordinator: Client) -> Self {
        Self { coordinator, ids: VecDeque::new() }
    }

    /// Makes this session stand for an owner, and waits until the leader knows that. After an error the session no longer stands
    /// for it, so the session's end says nothing of the owner.
    pub(crate) async fn announce(&mut self, id: &str) -> Result<(), CallError> {
        self.add(id);
        let confirmed = self.coordinator.confirm_owner(id).await;
        if confirmed.is_err()
            && let Some(id) = self.ids.pop_back()
        {
            self.coordinator.withdraw_owner(id, Presence::Unknown);
        }
        confirmed
    }

    /// Makes `id` the most recently announced owner, and announces it to the coordinator if it is new.
    fn add(&mut self, id: &str) {
        match self.ids.iter().position(|known| known == id) {
            Some(at) => drop(self.ids.remove(at)),
            None => self.coordinator.announce_owner(id),
        }
        self.ids.push_back(id.to_owned());
        if self.ids.len() > MAX_OWNERS
            && let Some(oldest) = self.ids.pop_front()
        {
            self.coordinator.withdraw_owner(oldest, Presence::Unknown);
        }
    }

    /// The client has said that it ends the session.
    pub fn client_quit(&mut self) {
        self.withdraw(Presence::ClientEnded);
    }

    /// Reports the owners as gone if the client has closed its connection while the server's is still open. If the server has
    /// closed its side too, the client may only have reacted to that, and may be alive.
    ///
    /// Call it when the session is over, before its connections are closed.
    pub async fn session_ended(&mut self, client: &mut Packets, server: &mut Packets) {
        if !self.ids.is_empty() && client.is_closed_by_peer().await && !server.is_closed_by_peer().await {
            self.withdraw(Presence::ClientEnded);
        }
    }

    /// Withdraws all owners of this session. `then` tells the coordinator what is known of them afterwards.
    fn withdraw(&mut self, then: Presence) {
        for id in self.ids.drain(..) {
            self.coordinator.withdraw_owner(id, then);
        }
    }
}

impl Drop for AnnouncedOwners {
    fn drop(&mut self) {
        self.withdraw(Presence::Unknown);
    }
}
