//! The order in which a target's lanes are delivered. It is only a cache: the scans find every lane that is missing here.
//!
//! The *outbox* is a table of messages that wait for delivery to a *target*, which is a service or a broker. A *lane* is the
//! messages of one key. It gets here by a *signal* from the session that has committed a message, or by a *scan* of the outbox.
//! When its *turn* comes, a *run* of its next messages is read and delivered. Each turn takes one *slot* of the target's
//! concurrency limit.
//!
//! A lane is in one of three places: in the queue of its class, running, or paused until a retry. `take` moves lanes from the
//! queues to running, and `end` decides where each goes next.

use atone_protocol::targets::Policy;
use atone_proxy_database::Lane;
use std::{
    collections::{BTreeSet, HashSet, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// The most lanes in a queue, and the most paused ones. Signals and ended pauses may fill only half of a queue, which leaves room
/// for the lanes that a scan finds.
const MAX_LANES: usize = 20_000;
/// The length of a lane's first run. If a message fails, the rest of its run has been read in vain. So each further run is at
/// most `GROWTH` times the number of messages that the last one has delivered.
const FIRST_RUN: usize = 4;
const GROWTH: usize = 8;
const MAX_RUN: usize = 128;
/// The most messages in all runs together. Each slot gets an equal share.
const MAX_PREFETCH: usize = 4_096;
/// After a longer pause, a lane is left to the scan.
const MAX_TIMED_PAUSE: Duration = Duration::from_secs(5);

/// Whether the first message of a lane has failed before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Fresh,
    Retry,
}

/// A lane's turn to be read and delivered. It occupies a slot until it is handed to [`Schedule::end`].
pub(crate) struct Turn {
    pub lane: Lane,
    pub class: Class,
    /// The most messages of its run.
    pub limit: usize,
}

/// What follows a turn.
pub(crate) enum Next {
    /// The lane has nothing due.
    Forget,
    /// This many messages have left the lane, which may have more.
    Continue(usize),
    /// The lane is tried again after this pause.
    RetryAfter(Duration),
}

/// The lanes of one class.
#[derive(Default)]
struct Queue {
    turns: VecDeque<Turn>,
    /// The number of its turns that have been taken and have not ended.
    running: usize,
    /// The number of turns from the front of the queue up to the last one that a scan has added. At 0, the scan may read its next
    /// page.
    scanned: usize,
}

#[derive(Default)]
pub(crate) struct Schedule {
    /// The lanes that are queued, running or paused.
    known: HashSet<Lane>,
    /// By class.
    queues: [Queue; 2],
    /// The lanes that wait for a retry, by its time.
    paused: BTreeSet<(Instant, Lane)>,
    /// The next free slot goes to a retry, since the classes alternate.
    retry_is_next: bool,
}

impl Schedule {
    pub(crate) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Queues a lane in which a session has just committed a message. If there is no room, a scan finds the lane later.
    pub(crate) fn add_signalled(&mut self, lane: Lane) {
        self.add(lane, Class::Fresh, MAX_LANES / 2);
    }

    /// Queues a lane that a scan has found. Returns whether the lane is new.
    pub(crate) fn add_scanned(&mut self, lane: Lane, class: Class) -> bool {
        let is_new = self.add(lane, class, MAX_LANES);
        let queue = &mut self.queues[class as usize];
        if is_new {
            queue.scanned = queue.turns.len();
        }
        is_new
    }

    /// Whether all lanes from the last scanned page have had their turn.
    pub(crate) fn wants_page(&self, class: Class) -> bool {
        self.queues[class as usize].scanned == 0
    }

    /// Queues a lane, unless it is known already or its queue has `room` turns. Returns whether it was queued.
    fn add(&mut self, lane: Lane, class: Class, room: usize) -> bool {
        let turns = &mut self.queues[class as usize].turns;
        let is_new = turns.len() < room && self.known.insert(lane.clone());
        turns.extend(is_new.then_some(Turn { lane, class, limit: FIRST_RUN }));
        is_new
    }

    /// When the earliest pause ends.
    pub(crate) fn next_retry(&self) -> Option<Instant> {
        self.paused.first().map(|(at, _)| *at)
    }

    /// Takes as many turns as there are free slots.
    pub(crate) fn take(&mut self, policy: &Policy, now: Instant) -> Vec<Turn> {
        // Queue the lanes whose pause is over.
        while self.next_retry().is_some_and(|at| at <= now)
            && let Some((_, lane)) = self.paused.pop_first()
        {
            self.known.remove(&lane);
            self.add(lane, Class::Retry, MAX_LANES / 2);
        }

        // Fill the free slots. Retries have a lower limit of their own, so that some slots stay for first attempts.
        let ([fresh, retries], mut taken) = (&mut self.queues, Vec::new());
        while fresh.running + retries.running < policy.max_concurrency {
            let may_retry = !retries.turns.is_empty() && retries.running < policy.retry_concurrency();
            let queue = if may_retry && (self.retry_is_next || fresh.turns.is_empty()) {
                &mut *retries
            } else {
                &mut *fresh
            };
            let Some(turn) = queue.turns.pop_front() else { break };
            (queue.running, queue.scanned) = (queue.running + 1, queue.scanned.saturating_sub(1));
            self.retry_is_next = turn.class == Class::Fresh;
            taken.push(Turn { limit: turn.limit.min(MAX_PREFETCH.div_ceil(policy.max_concurrency)), ..turn });
        }
        taken
    }

    /// Frees a turn's slot, and queues, pauses or forgets its lane.
    pub(crate) fn end(&mut self, Turn { lane, class, .. }: Turn, next: Next, now: Instant) {
        self.queues[class as usize].running -= 1;
        match next {
            // A lane with a key is read again even after a short run, because it may have got new messages. Their signals had no
            // effect during the run: this proxy knew the lane already, and the others found it claimed in the database. A message
            // without a key is a lane of its own, which ends with it.
            Next::Continue(count) if matches!(lane, Lane::Key(_)) => {
                let limit = (count * GROWTH).clamp(FIRST_RUN, MAX_RUN);
                self.queues[Class::Fresh as usize].turns.push_back(Turn { lane, class: Class::Fresh, limit });
            }
            Next::RetryAfter(pause) if pause <= MAX_TIMED_PAUSE && self.paused.len() < MAX_LANES => {
                self.paused.insert((now + pause, lane));
            }
            Next::Forget | Next::Continue(_) | Next::RetryAfter(_) => {
                self.known.remove(&lane);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing(keys: usize) -> Schedule {
        let mut schedule = Schedule::default();
        assert!((0..keys).all(|key| schedule.add_scanned(Lane::Key(key.to_string()), Class::Retry)));
        schedule
    }

    #[test]
    fn retries_leave_half_of_the_slots_free() {
        let (mut schedule, policy, now) = (failing(100), Policy::default(), Instant::now());
        assert_eq!(schedule.take(&policy, now).len(), 32);
        ["0", "new", "new"].into_iter().for_each(|key| schedule.add_signalled(Lane::Key(key.into())));
        assert_eq!(
            Vec::from_iter(schedule.take(&policy, now).into_iter().map(|turn| turn.lane)),
            [Lane::Key("new".into())]
        );
    }

    #[test]
    fn the_classes_share_a_single_slot() {
        let (mut schedule, policy, now) =
            (failing(9), Policy { max_concurrency: 1, ..Policy::default() }, Instant::now());
        schedule.add_signalled(Lane::Key("busy".into()));
        for class in [Class::Fresh, Class::Retry].repeat(3) {
            let turn = schedule.take(&policy, now).remove(0);
            assert_eq!(turn.class, class);
            schedule.end(
                turn,
                if class == Class::Fresh { Next::Continue(1) } else { Next::RetryAfter(Duration::ZERO) },
                now,
            );
        }
    }
}
