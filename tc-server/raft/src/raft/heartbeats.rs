//! Heartbeats that wait for no other work, so that a busy node is not taken for a dead one.
//!
//! openraft's own heartbeat is an empty AppendEntries. It needs Raft's task and a free worker thread on both nodes, and all workers
//! may be waiting for the state's lock. One entry with 100,000 keys can therefore silence a node for longer than the election timeout.
//!
//! The heartbeats here have their own connection. The network threads send and answer them, without the log, the state or
//! openraft's task. They have two effects:
//!
//! * A follower that receives them starts no election.
//! * A leader whose heartbeats a majority answers does not step down.
//!
//! Safety depends on neither. Commits, votes and linearizable reads use only Raft's own messages.
//!
//! A leader that cannot work must still be replaced. So it sends none while a write of its log is overdue, or when Raft itself
//! has not reached a majority for [`BUSY_LIMIT`].

use super::Vote;
use super::message::{PeerMessage, PeerReply, PeerRequest};
use super::node::{Metrics, Node, QUORUM_TIMEOUT, lacks_quorum};
use atone_protocol::dyn_future;
use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

const INTERVAL: Duration = Duration::from_millis(200);
/// A node that makes no progress for this long is stuck, and no longer counts as busy.
pub const BUSY_LIMIT: Duration = Duration::from_secs(20);

/// What a leader knows of its heartbeats.
#[derive(Default)]
pub(super) struct Heartbeats {
    /// Set during a leadership transfer.
    is_paused: AtomicBool,
    /// By follower: when the newest heartbeat that it has accepted was sent.
    accepted: Mutex<BTreeMap<u64, Instant>>,
}

impl Heartbeats {
    fn accepted(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.accepted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a majority has lately accepted a heartbeat of this leader. During a membership change, both sets of voters need one.
    pub(super) fn reach_majority(&self, metrics: &Metrics) -> bool {
        let accepted = self.accepted();
        let follows = |node: u64| {
            node == metrics.id || accepted.get(&node).is_some_and(|sent| sent.elapsed() <= QUORUM_TIMEOUT)
        };
        let has_majority =
            |voters: &BTreeSet<u64>| voters.iter().filter(|node| follows(**node)).count() > voters.len() / 2;
        metrics.membership_config.membership().get_joint_config().iter().all(has_majority)
    }
}

impl Node {
    /// Sends heartbeats whenever this node leads, forever. The caller must run it on [`super::Peers::runtime`], the network
    /// threads.
    #[dyn_future]
    pub async fn send_heartbeats(&self) {
        let metrics = self.metrics();
        let mut last_progress = Instant::now();
        let mut in_flight = FuturesUnordered::new();
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Some(()) = in_flight.next() => continue,
                _ = ticks.tick() => {}
            }
            let now = metrics.borrow_watched();
            if now.state != ServerState::Leader {
                last_progress = Instant::now();
                self.heartbeats.accepted().clear();
                continue;
            }

            // A leader that is stuck falls silent, so that the followers elect another. Progress means that a majority has
            // answered Raft's own messages within `QUORUM_TIMEOUT`. `write_deadline` tells whether the running write of the log
            // is overdue.
            if !lacks_quorum(&now) {
                last_progress = Instant::now();
            }
            let is_stuck = last_progress.elapsed() > BUSY_LIMIT || self.write_deadline.has_passed();
            if is_stuck || self.heartbeats.is_paused.load(Ordering::Relaxed) {
                continue;
            }

            for (node, at) in now.membership_config.nodes().filter(|(node, _)| **node != now.id) {
                in_flight.push(self.send_heartbeat(*node, at.addr.clone(), now.vote));
            }
        }
    }

    /// Sends one heartbeat to the node `to`, and records its time of sending if the node accepts it. `vote` is openraft's name
    /// for the leader's term and id.
    async fn send_heartbeat(&self, to: u64, address: String, vote: Vote) {
        let request = PeerRequest::Heartbeat(vote);
        let message = PeerMessage { cluster: self.identity.cluster, from: self.identity.node, to, request };
        let sent = Instant::now();
        // Replication meets the same errors. It logs an unreachable node, and learns of a later term.
        if let Ok(PeerReply::Done) = self.peers.ask(&address, &message, QUORUM_TIMEOUT).await {
            let mut accepted = self.heartbeats.accepted();
            let newest = accepted.entry(to).or_insert(sent);
            *newest = sent.max(*newest);
        }
    }

    /// Accepts the heartbeat of a leader, unless this node knows of a later election.
    pub(super) fn answer_heartbeat(&self, vote: Vote) -> PeerReply {
        if self.observe_leader(vote) {
            PeerReply::Done
        } else {
            PeerReply::Refused("the sender's term has ended".to_owned())
        }
    }

    /// Stops or resumes these heartbeats.
    pub(super) fn pause_heartbeats(&self, is_paused: bool) {
        self.heartbeats.is_paused.store(is_paused, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::{Membership, StoredMembership};
    use std::sync::Arc;

    #[tokio::test(start_paused = true)]
    async fn each_set_of_voters_needs_a_recent_majority() {
        let voters = vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5])];
        let mut metrics = Metrics::new_initial(1);
        metrics.membership_config =
            Arc::new(StoredMembership::new(None, Membership::new_with_defaults(voters, [])));
        let heartbeats = Heartbeats::default();

        heartbeats.accepted().insert(2, Instant::now());
        assert!(!heartbeats.reach_majority(&metrics));
        heartbeats.accepted().insert(5, Instant::now());
        assert!(heartbeats.reach_majority(&metrics));
        tokio::time::advance(QUORUM_TIMEOUT + INTERVAL).await;
        assert!(!heartbeats.reach_majority(&metrics));
    }
}
