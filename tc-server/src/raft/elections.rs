//! The election timer, which replaces openraft's.
//!
//! openraft picks its random timeout once per process, so the same two nodes keep splitting the vote. It
//! checks the time only every 1.5 heartbeats. And a node that once lost because of a shorter log waits twice
//! as long in a later election, even if no other node can win. With it, a leader's crash stalled commits for
//! up to four seconds.

use super::letter::Ask;
use super::node::{Metrics, Node, has_others};
use openraft::ServerState;
use openraft::raft::{VoteRequest, VoteResponse};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// After a message from a leader, a node refuses other candidates for this long.
pub(super) const LEASE: Duration = Duration::from_millis(700);
/// Time is counted in steps rather than read from a clock, so a node that was frozen first handles the
/// messages it missed.
const STEP: Duration = Duration::from_millis(50);
/// The lease, in steps.
const LEASED: u64 = LEASE.as_millis() as u64 / STEP.as_millis() as u64;
/// In steps. The other nodes' leases must have expired, and one heartbeat may be lost.
const PATIENCE: RangeInclusive<u64> = LEASED + 4..=LEASED + 11;
/// Steps after an election without a winner. Doubled each time, because disks may be slower than this.
const AGAIN: RangeInclusive<u64> = 4..=8;
/// The same for a node that rejected a candidate with a shorter log. To win, it needs a later term than that
/// candidate, and it learns that term only by losing once.
const FITTER: RangeInclusive<u64> = 1..=2;
const DOUBLED: u32 = 3;
/// Unapplied entries that do not count as lag, because they may just be in flight.
const FRESH: u64 = 64;
/// Extra steps for a lagging node, so that every other node starts an election first.
const MODESTY: u64 = 8;

/// Messages received since the timer last checked.
#[derive(Default)]
pub(super) struct Ear {
    /// From a leader, or from a candidate that got our vote.
    leader: AtomicBool,
    /// From a candidate that we rejected because its log is shorter.
    loser: AtomicBool,
}

impl Ear {
    /// Records this node's reply to a vote request.
    pub(super) fn hear(&self, asked: &VoteRequest<u64>, said: &VoteResponse<u64>) {
        let heard = if said.vote_granted { &self.leader } else { &self.loser };
        if said.vote_granted || said.last_log_id > asked.last_log_id {
            heard.store(true, Ordering::Relaxed);
        }
    }
}

/// Reads and clears a signal.
fn heard(what: &AtomicBool) -> bool {
    what.swap(false, Ordering::Relaxed)
}

/// Whether more entries are unapplied than can be in flight.
pub(super) fn lags(metrics: &Metrics) -> bool {
    let applied = metrics.last_applied.map_or(0, |id| id.index);
    metrics.last_log_index.unwrap_or_default() > applied + FRESH
}

/// A leader must apply its whole log before it serves, which takes seconds after a restart with a long log.
fn modesty(metrics: &Metrics) -> u64 {
    if lags(metrics) { MODESTY } else { 0 }
}

/// What a node sees of its cluster during one step.
enum Sight {
    /// It is the leader, has heard from one, or is not a voter.
    Order,
    /// It has not heard from a leader.
    Silence,
    /// It is the only voter.
    Alone,
}

impl Node {
    /// Starts an election whenever one is due, forever. `rng` returns uniform random numbers.
    pub async fn stand_for_election(&self, chance: &(dyn Fn() -> u64 + Send + Sync)) {
        let draw = |lots: RangeInclusive<u64>| lots.start() + chance() % (lots.end() - lots.start() + 1);
        let (mut silent, mut due, mut lost, mut fitter) = (0, draw(PATIENCE), 0, false);
        loop {
            tokio::time::sleep(STEP).await;
            match self.sight() {
                Sight::Order => {
                    (silent, due, lost, fitter) =
                        (0, draw(PATIENCE) + modesty(&self.metrics().borrow()), 0, false)
                }
                Sight::Silence => silent += 1,
                Sight::Alone => silent = if lost == 0 { due } else { silent + 1 },
            }
            if heard(&self.ear.loser) && silent > LEASED && !fitter {
                (due, fitter) = (silent, true);
            }
            if silent >= due {
                // An error means that Raft has stopped, which is reported elsewhere.
                let _ = self.raft.trigger().elect().await;
                due = silent + (draw(if fitter { FITTER } else { AGAIN }) << lost);
                lost = (lost + 1).min(DOUBLED);
            }
        }
    }

    fn sight(&self) -> Sight {
        let metrics = self.metrics();
        let now = metrics.borrow();
        match now.state {
            ServerState::Leader | ServerState::Learner | ServerState::Shutdown => Sight::Order,
            _ if heard(&self.ear.leader) => Sight::Order,
            _ if !has_others(&now) => Sight::Alone,
            _ => Sight::Silence,
        }
    }

    /// Resets the timer if the request comes from a leader.
    pub(super) fn listen(&self, ask: &Ask) {
        let vote = match ask {
            Ask::Append(entries) => entries.vote,
            Ask::Snapshot(piece) => piece.vote,
            _ => return,
        };
        // Ignore a leader of an earlier term.
        if vote >= self.metrics().borrow().vote {
            self.ear.leader.store(true, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Metrics, PATIENCE, modesty};
    use openraft::{CommittedLeaderId, LogId};

    fn follower(log: u64, applied: u64) -> Metrics {
        let mut metrics = Metrics::new_initial(2);
        metrics.last_log_index = Some(log);
        metrics.last_applied = Some(LogId::new(CommittedLeaderId::new(1, 1), applied));
        metrics
    }

    #[test]
    fn who_still_applies_his_log_lets_every_other_stand_before_him() {
        assert_eq!(modesty(&Metrics::new_initial(2)), 0);
        assert_eq!(modesty(&follower(5_000, 4_999)), 0);
        let latest_of_the_others = *PATIENCE.end();
        assert!(PATIENCE.start() + modesty(&follower(5_000, 40)) > latest_of_the_others);
    }
}
