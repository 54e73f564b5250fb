//! Matches the proxies' replies to a request that the leader has sent to many of them, such as an operator's request for their
//! sessions.
//!
//! The caller gets a request id from `begin`, and then calls `expect` for each proxy. `deliver` passes each reply to its
//! receiver.

use crate::leader::proxies::SessionId;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The awaited replies, by proxy and request id. Their number is bounded by the HTTP requests in progress.
#[derive(Default)]
pub(in crate::leader) struct Replies<T> {
    /// The id of the newest request.
    last: u64,
    pending: BTreeMap<(SessionId, u64), oneshot::Sender<T>>,
}

impl<T> Replies<T> {
    /// Returns the id of a new request, and forgets the replies that nobody waits for any more.
    pub(crate) fn begin(&mut self) -> u64 {
        self.pending.retain(|_, reply| !reply.is_closed());
        self.last += 1;
        self.last
    }

    /// The receiver for one proxy's reply to the request that `begin` has last started. Unless the request `is_sent` to that
    /// proxy, the receiver fails at once.
    pub(crate) fn expect(&mut self, proxy: SessionId, is_sent: bool) -> oneshot::Receiver<T> {
        let (reply, replied) = oneshot::channel();
        if is_sent {
            self.pending.insert((proxy, self.last), reply);
        }
        replied
    }

    pub(crate) fn deliver(&mut self, proxy: SessionId, request: u64, value: T) {
        if let Some(reply) = self.pending.remove(&(proxy, request)) {
            // Nobody listens after the timeout.
            let _ = reply.send(value);
        }
    }
}
