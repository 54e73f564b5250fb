//! Tells the sessions of this proxy that their global transaction is being rolled back.
//!
//! An idle session with an open local transaction would otherwise block the undo with its row locks for as long as its client likes.

use atone_protocol::Xid;
use dashmap::DashMap;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A signal for each xid that a session is bound to.
#[derive(Default)]
pub struct RollbackSignals {
    by_xid: DashMap<Xid, SharedSignal>,
}

/// The signal that all sessions of one xid wait for.
#[derive(Default)]
struct SharedSignal {
    subscribers: usize,
    signal: CancellationToken,
}

/// One session's subscription. Dropping it unsubscribes.
pub struct Subscription {
    xid: Xid,
    signal: CancellationToken,
    all: Arc<RollbackSignals>,
}

impl RollbackSignals {
    /// Subscribes a session to the rollback of `xid`.
    pub fn subscribe(self: &Arc<Self>, xid: Xid) -> Subscription {
        let mut entry = self.by_xid.entry(xid).or_default();
        entry.subscribers += 1;
        Subscription { xid, signal: entry.signal.clone(), all: self.clone() }
    }

    /// Signals every subscriber of `xid`.
    pub fn roll_back(&self, xid: Xid) {
        if let Some(entry) = self.by_xid.get(&xid) {
            entry.signal.cancel();
        }
    }
}

impl Subscription {
    /// Waits for the signal. It stays set until [`Self::acknowledge`].
    pub async fn signalled(&self) {
        self.signal.cancelled().await;
    }

    /// Clears the signal once the session has reacted to it, so that its next wait does not return at once. The next attempt of
    /// the undo sets it again. Other subscribers keep the old signal, which stays set until they acknowledge it too.
    pub fn acknowledge(&mut self) {
        let Some(mut entry) = self.all.by_xid.get_mut(&self.xid) else { return };
        if entry.signal.is_cancelled() {
            entry.signal = CancellationToken::new();
        }
        self.signal = entry.signal.clone();
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Some(mut entry) = self.all.by_xid.get_mut(&self.xid) {
            entry.subscribers -= 1;
        }
        self.all.by_xid.remove_if(&self.xid, |_, entry| entry.subscribers == 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscribers_get_every_signal_and_leave_nothing_behind() {
        let all = Arc::new(RollbackSignals::default());
        let xid = Xid::from_u128(1);
        let (mut one, mut two) = (all.subscribe(xid), all.subscribe(xid));
        all.roll_back(Xid::from_u128(2));
        assert!(!one.signal.is_cancelled());
        all.roll_back(xid);
        assert!(one.signal.is_cancelled() && two.signal.is_cancelled());
        one.acknowledge();
        two.acknowledge();
        assert!(!one.signal.is_cancelled() && !two.signal.is_cancelled());
        all.roll_back(xid);
        assert!(one.signal.is_cancelled() && two.signal.is_cancelled());
        drop(one);
        assert_eq!(all.by_xid.len(), 1);
        drop(two);
        assert!(all.by_xid.is_empty());
    }
}
