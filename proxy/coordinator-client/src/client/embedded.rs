//! The way to a coordinator in the same process. Nothing is encoded, and no queue lies in between.
//!
//! The caller's own task runs the leader's handler, because a hand-over to another task would cost more than most calls. A report
//! takes effect before the call returns. A request that the leader can answer from its memory is answered then too, as most
//! notices of open branches are. Only a request that must wait, for the log or for a lock, becomes a task of the coordinator.
//! That task also lets a commit outlive its caller.
//!
//! There is still a stream, in the sense that it starts with a hello and that reservations end with it. When it is replaced, each
//! caller repeats its own request.
//!
//! A *report* is a message that has no answer. An *open branch* is a local transaction that writes under an xid and has not
//! committed yet. The *hello* is the message with which a proxy introduces itself.

use super::Client;
use super::outgoing::Outgoing;
use atone_protocol::embedded::{Embedded, EmbeddedLeader, Started};
use atone_protocol::messages::{FromProxy, Request};
use std::sync::{PoisonError, RwLock, RwLockReadGuard};
use tokio::sync::{Notify, mpsc};

/// The current stream to the embedded coordinator. There is none between two streams, or with remote coordinators.
#[derive(Default)]
pub(super) struct Slot {
    /// It is locked for reading while the leader handles a message, so a stream gets no message after its end.
    leader: RwLock<Option<Box<dyn EmbeddedLeader>>>,
    opened: Notify,
}

impl Slot {
    pub(super) fn leader(&self) -> RwLockReadGuard<'_, Option<Box<dyn EmbeddedLeader>>> {
        self.leader.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a stream the current one. No caller can overtake the messages that `catch_up` sends first.
    pub(super) fn open(&self, leader: Box<dyn EmbeddedLeader>, catch_up: impl FnOnce(&dyn EmbeddedLeader)) {
        let mut slot = self.leader.write().unwrap_or_else(PoisonError::into_inner);
        catch_up(&*leader);
        *slot = Some(leader);
        drop(slot);
        self.opened.notify_waiters();
    }

    /// Ends the current stream.
    pub(super) fn close(&self) {
        self.leader.write().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Starts a request. `None`: there is no stream.
    pub(super) fn start(&self, request: &Request) -> Option<Started> {
        self.leader().as_ref().map(|leader| leader.start(request))
    }

    /// Starts a request as soon as there is a stream.
    pub(super) async fn start_when_open(&self, request: &Request) -> Started {
        loop {
            let opened = self.opened.notified();
            if let Some(started) = self.start(request) {
                return started;
            }
            opened.await;
        }
    }
}

impl Client {
    /// Uses this coordinator in place of the addresses. Call it before the connection starts.
    pub fn set_embedded(&self, coordinator: Embedded) {
        let _ = self.shared.embedded.set(coordinator);
    }

    /// Sends a message that has no answer: to the embedded leader, or else into the queue of the connection. Returns `None` on
    /// success, and the message if that queue is full.
    pub(super) fn try_send(&self, message: FromProxy) -> Option<Outgoing> {
        // The slot stays locked while the message is queued, so a stream that opens now finds it there.
        let leader = self.shared.slot.leader();
        if let Some(leader) = leader.as_ref() {
            leader.report(message);
            return None;
        }
        self.queue.try_send(Outgoing::Report(message)).err().map(mpsc::error::TrySendError::into_inner)
    }

    /// Sends a message that may be lost. Each caller says why that is safe.
    pub(super) fn send_or_drop(&self, message: FromProxy) {
        self.try_send(message);
    }

    /// Sends a message that is lost only with its stream. If the queue is full, a task waits for room.
    pub(super) fn send(&self, message: FromProxy) {
        if let Some(unsent) = self.try_send(message)
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let queue = self.queue.clone();
            runtime.spawn(async move { queue.send(unsent).await.is_ok() });
        }
    }
}
