//! The election timer, which replaces openraft's.
//!
//! openraft's timer hears only Raft's own messages, and would replace a leader that is merely busy. This one also hears those of
//! the module `heartbeats`. It lets a node that has applied its log start an election before one that has not, because only the
//! former can serve at once.
//!
//! openraft's heartbeats go out every 0.2 s. After one, a follower refuses other candidates for 0.7 s, which is its *lease*. An
//! election starts after 0.9 to 1.25 s of silence. It begins with a pre-vote, which changes no term. So a node that was cut off
//! cannot depose a healthy leader when it returns.

use super::Vote;
use super::message::{PeerReply, VoteReply, VoteRequest};
use super::node::{Metrics, Node, SOLE_LEADER_PAUSE, has_others};
use atone_protocol::dyn_future;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// After a message from a leader, a node refuses other candidates for this long.
pub(super) const LEASE: Duration = Duration::from_millis(700);
/// One pass of the timer. The timer counts these steps and does not read a clock. A node that was frozen therefore handles the
/// messages that it has missed before it can start an election.
const STEP: Duration = Duration::from_millis(50);
/// The lease, in steps.
const LEASE_STEPS: u64 = LEASE.as_millis() as u64 / STEP.as_millis() as u64;
/// The steps of silence before an election. The other nodes' leases must have expired, and one heartbeat may be lost.
const ELECTION_TIMEOUT: RangeInclusive<u64> = LEASE_STEPS + 4..=LEASE_STEPS + 11;
/// The steps before the next election, after one without a winner. They are doubled each time, because the nodes' disks may need
/// longer than this to store a vote.
const RETRY_TIMEOUT: RangeInclusive<u64> = 4..=8;
/// Replaces `RETRY_TIMEOUT` for a node that rejected a candidate with a shorter log. To win, it needs a later term than that
/// candidate, and it learns that term only by losing once.
const QUICK_RETRY_TIMEOUT: RangeInclusive<u64> = 1..=2;
/// How often the retry timeout is doubled at most.
const MAX_DOUBLINGS: u32 = 3;
/// A node *lags* if its log has more than this many entries that it has not applied. Fewer may just be in flight.
const MAX_IN_FLIGHT: u64 = 64;
/// Extra steps for a lagging node, so that every other node starts an election first.
const LAG_PENALTY: u64 = 8;

/// Messages received since the timer last checked.
#[derive(Default)]
pub(super) struct Signals {
    /// From a leader, or from a candidate that got our vote.
    leader: AtomicBool,
    /// From a candidate that we rejected because its log is shorter.
    shorter_log: AtomicBool,
    /// Set by the timer: this node has heard from no leader for so long that it seeks votes.
    is_seeking_votes: AtomicBool,
}

impl Signals {
    /// Records this node's reply to a vote request. A granted vote resets the timer, and a refusal is recorded as for a pre-vote.
    fn record_vote(&self, candidate: &VoteRequest, reply: &VoteReply) {
        if reply.vote_granted {
            self.leader.store(true, Ordering::Relaxed);
        }
        self.record_pre_vote(candidate, reply);
    }

    /// Records this node's reply to a pre-vote request. A granted pre-vote does not reset the timer, because that election may
    /// never begin.
    fn record_pre_vote(&self, candidate: &VoteRequest, reply: &VoteReply) {
        if !reply.vote_granted && reply.last_log_id > candidate.last_log_id {
            self.shorter_log.store(true, Ordering::Relaxed);
        }
    }
}

/// Reads and clears a signal.
fn take(what: &AtomicBool) -> bool {
    what.swap(false, Ordering::Relaxed)
}

/// Whether more entries are unapplied than can be in flight.
pub(super) fn lags(metrics: &Metrics) -> bool {
    let applied = metrics.last_applied.map_or(0, |id| id.index);
    metrics.last_log_index.unwrap_or_default() > applied + MAX_IN_FLIGHT
}

/// The extra steps that a lagging node waits. A leader must apply its whole log before it serves, which takes seconds after a
/// restart with a long log.
fn lag_penalty(metrics: &Metrics) -> u64 {
    if lags(metrics) { LAG_PENALTY } else { 0 }
}

/// What a node sees of its cluster during one step.
enum Observation {
    /// It is the leader, has heard from one, or is not a voter.
    Stable,
    /// It has not heard from a leader.
    NoLeader,
    /// It is the only voter.
    SoleVoter,
}

impl Node {
    /// Starts an election whenever one is due, forever. `rng` returns uniform random numbers.
    #[dyn_future]
    pub async fn run_election_timer(&self, rng: &(dyn Fn() -> u64 + Send + Sync)) {
        let random = |range: RangeInclusive<u64>| range.start() + rng() % (range.end() - range.start() + 1);

        // `silent` counts the steps without a leader, and the next election starts when it reaches `due`. `lost` counts the
        // elections that this node has started since it last had a leader, up to `MAX_DOUBLINGS`. `has_longer_log` says that it
        // has rejected a candidate with a shorter log in that time.
        let mut silent = 0;
        let mut due = random(ELECTION_TIMEOUT);
        let mut lost = 0;
        let mut has_longer_log = false;
        loop {
            tokio::time::sleep(if self.leads_alone() { SOLE_LEADER_PAUSE } else { STEP }).await;
            match self.observe() {
                Observation::Stable => {
                    (silent, due, lost, has_longer_log) = (
                        0,
                        random(ELECTION_TIMEOUT) + lag_penalty(&self.metrics().borrow_watched()),
                        0,
                        false,
                    )
                }
                Observation::NoLeader => silent += 1,
                // A sole voter has nobody to wait for, so its first election starts at once.
                Observation::SoleVoter => silent = if lost == 0 { due } else { silent + 1 },
            }

            // This node has refused a candidate whose log is shorter than its own. So it is the better candidate, and starts its
            // own election at once, if the old leader's lease has expired. `has_longer_log` lets that happen only once.
            if take(&self.signals.shorter_log) && silent > LEASE_STEPS && !has_longer_log {
                (due, has_longer_log) = (silent, true);
            }
            self.signals.is_seeking_votes.store(lost > 0 || silent >= due, Ordering::Relaxed);
            if silent >= due {
                // A sole voter has nobody to ask in a pre-vote.
                let pre_vote = has_others(&self.metrics().borrow_watched());
                // An error means that Raft has stopped, which is reported elsewhere.
                let _ = self.raft.trigger().elect(pre_vote).await;

                // Set the time of the next attempt, in case this one has no winner. The shift doubles the pause each time.
                due = silent
                    + (random(if has_longer_log { QUICK_RETRY_TIMEOUT } else { RETRY_TIMEOUT }) << lost);
                lost = (lost + 1).min(MAX_DOUBLINGS);
            }
        }
    }

    fn observe(&self) -> Observation {
        let metrics = self.metrics();
        let now = metrics.borrow_watched();
        match now.state {
            ServerState::Leader | ServerState::Learner | ServerState::Shutdown => Observation::Stable,
            _ if take(&self.signals.leader) => Observation::Stable,
            _ if !has_others(&now) => Observation::SoleVoter,
            _ => Observation::NoLeader,
        }
    }

    /// Answers a candidate. During a leadership transfer, `named_by` is the vote of the leader that has named this candidate as
    /// its successor.
    pub(super) async fn answer_vote(&self, candidate: VoteRequest, named_by: Option<Vote>) -> PeerReply {
        let request = openraft::raft::VoteRequest {
            vote: candidate.vote,
            last_log_id: candidate.last_log_id,
            leadership_transfer_from: named_by,
        };
        match self.raft.vote(request).await {
            Ok(openraft::raft::VoteResponse { vote, vote_granted, last_log_id }) => {
                let reply = VoteReply { vote, vote_granted, last_log_id };
                self.signals.record_vote(&candidate, &reply);
                PeerReply::Vote(Ok(reply))
            }
            Err(stopped) => PeerReply::Refused(stopped.to_string()),
        }
    }

    /// Says whether this node would vote for a candidate.
    pub(super) async fn answer_pre_vote(&self, candidate: VoteRequest) -> PeerReply {
        let request = openraft::raft::VoteRequest::new(candidate.vote, candidate.last_log_id);
        match self.raft.pre_vote(request).await {
            Ok(openraft::raft::VoteResponse { vote, vote_granted, last_log_id }) => {
                let reply = VoteReply { vote, vote_granted, last_log_id };
                self.signals.record_pre_vote(&candidate, &reply);
                PeerReply::Vote(Ok(reply))
            }
            Err(stopped) => PeerReply::Refused(stopped.to_string()),
        }
    }

    /// Whether this node takes its leader for dead. openraft still reports that leader, until a majority agrees to an election.
    pub(super) fn is_seeking_votes(&self) -> bool {
        self.signals.is_seeking_votes.load(Ordering::Relaxed)
    }

    /// Resets the timer, because a request has come from the leader with this vote. A vote is a term and that term's leader.
    /// Returns false, and resets nothing, for a leader of an earlier term.
    pub(super) fn observe_leader(&self, vote: Vote) -> bool {
        let is_current = vote >= self.metrics().borrow_watched().vote;
        if is_current {
            self.signals.leader.store(true, Ordering::Relaxed);
            self.signals.is_seeking_votes.store(false, Ordering::Relaxed);
        }
        is_current
    }
}

#[cfg(test)]
mod tests {
    use super::{ELECTION_TIMEOUT, Metrics, lag_penalty};
    use crate::raft::log_id;

    fn follower(log: u64, applied: u64) -> Metrics {
        let mut metrics = Metrics::new_initial(2);
        metrics.last_log_index = Some(log);
        metrics.last_applied = Some(log_id(1, 1, applied));
        metrics
    }

    #[test]
    fn a_lagging_node_starts_its_election_last() {
        assert_eq!(lag_penalty(&Metrics::new_initial(2)), 0);
        assert_eq!(lag_penalty(&follower(5_000, 4_999)), 0);
        let latest_of_the_others = *ELECTION_TIMEOUT.end();
        assert!(ELECTION_TIMEOUT.start() + lag_penalty(&follower(5_000, 40)) > latest_of_the_others);
    }
}
