//! Collects the events and pushed messages for one proxy, and decides when the next frame is sent.
//!
//! An *event* is one change of the global locks, with which a proxy updates its *view*, its copy of those locks. A *pushed*
//! message is one that the leader initiates, such as a task. A *frame* is one message on the proxy's stream, with events, pushed
//! messages and answers. A proxy with a *lease* may rely on its view without asking the leader. In return, the leader confirms
//! another proxy's new branch only after this proxy has acknowledged its event.
//!
//! There are three speeds, and all keep the order:
//!
//! * An event that a session may be waiting for is *awaited*, and is sent at once.
//! * Other events go with the next frame, or after [`MAX_DELAY`]. A view that lacks such events only sees too many locks. Its
//!   session then asks the leader, and the events precede the answer.
//! * A proxy that *only listens*, with neither a lease nor requests of its own, has hardly any session that could be waiting.
//!   While its databases are busy, it gets all changes in batches. Its checks ask the leader, so the delay changes no result.
//!
//! The counter `unasked` detects a proxy that only listens. A frame with nothing but changes adds 1. A frame with an answer takes
//! 2 off, and every 100 ms takes 1 off. Batching starts at 64. So a silent proxy that gets 1,000 frames a second is batched after
//! about 65 ms, and one that gets 10 a second never is.

use crate::leader::SharedEvent;
use atone_protocol::TaskKind;
use atone_protocol::feed::{Change, EventKind, Outcome};
use atone_protocol::messages::ToProxy;
use atone_protocol::primaries::Verdict;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long an event that is not awaited waits for a frame to share. On a network, the next awaited event of a transaction is a
/// few round trips away. A shorter delay would often just miss its frame.
const MAX_DELAY: Duration = Duration::from_millis(25);
/// This many events and messages are worth a frame.
const MAX_DEFERRED: usize = 256;
/// The delay for a proxy that only listens.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// A proxy counts as only listening while `unasked` is at least this.
const MAX_UNASKED: u32 = 64;
/// `unasked` can rise this far above `MAX_UNASKED`, so that one request of the proxy does not end the batches.
const SPARE_UNASKED: u32 = 8;
/// `unasked` falls by this much with each frame that has answers for the proxy, or asks it for an acknowledgement.
const EARNED_BY_WORK: u32 = 2;
/// `unasked` also falls by one in this time, so that light traffic is never batched.
const EARNED_EVERY: Duration = Duration::from_millis(100);
/// A proxy may hold a lease for less than this long after it has asked for one.
const LEASE_BOUND: Duration = Duration::from_secs(3);

/// What one proxy has not been sent yet.
#[derive(Default)]
pub(super) struct Outgoing {
    events: Vec<SharedEvent>,
    pushed: Vec<ToProxy>,
    /// Something here is awaited, so a frame must be sent at once.
    is_awaited: bool,
    /// When the oldest waiting event or message must be sent.
    due: Option<Instant>,
    /// The frames with nothing but changes, less the deductions for work and for time.
    unasked: u32,
    /// The time up to which the deduction for time has been made.
    earned_until: Option<Instant>,
    /// When the proxy last asked for a lease. It is cleared after `LEASE_BOUND`. Registrations wait for a proxy with a lease.
    lease_asked_at: Option<Instant>,
    /// The last verdict for each resource, with `progress` set to 0. A *resource* is a database, and a *verdict* says whether the
    /// server that the proxy reaches for it is the primary.
    verdicts: BTreeMap<String, Verdict>,
}

impl Outgoing {
    pub(crate) fn add_event(&mut self, event: SharedEvent) {
        self.note(self.is_awaited || self.is_awaited_event(event.kind()));
        self.events.push(event);
    }

    /// Adds events without setting a time for their frame. The caller sends that frame at once, with `take`.
    pub(crate) fn add_to_next_frame(&mut self, events: impl Iterator<Item = SharedEvent>) {
        self.events.extend(events);
    }

    pub(crate) fn add_pushed(&mut self, message: ToProxy) {
        let is_awaited = match &message {
            // A `Forget` task only deletes undo records, and nobody waits for that.
            ToProxy::Task(task) => task.kind != TaskKind::Forget,
            // A verdict can wait if it differs from the last one only in `progress`, a time that advances with the traffic.
            ToProxy::Verdict(verdict) => {
                let standing = Verdict { progress: 0, ..verdict.clone() };
                self.verdicts.insert(verdict.resource.clone(), standing.clone()) != Some(standing)
            }
            ToProxy::DeadlockRequest(_)
            | ToProxy::Sessions(_)
            | ToProxy::Coverage(_)
            | ToProxy::Outbox(_)
            | ToProxy::DdlNotice(..)
            | ToProxy::Maintainer(..)
            | ToProxy::Ping(_) => true,
        };
        self.note(is_awaited);
        self.pushed.push(message);
    }

    /// Whether this event must be sent at once. That holds for every event that is not a change in a database.
    fn is_awaited_event(&self, event: &EventKind) -> bool {
        let EventKind::Changed(resource, change) = event else { return true };
        match change {
            _ if self.only_listens() => false,
            // `Reported` names the columns that a branch has changed, and `Unreserved` ends a reservation. Without these, the
            // view assumes that all columns have changed, or that a key is still reserved. Both are safe.
            Change::Reported(..) | Change::Unreserved(_) => false,
            // The release of a committed branch can wait, unless its transaction has several branches in this database. The sign
            // of that is an earlier release of the same transaction in the queue. A read's snapshot may have only some of those
            // branches, so the proxy repeats a read during which its view learns of such a commit. If the event were delayed, it
            // would also repeat, without need, the reads that began after the commit.
            Change::Released((xid, _), Outcome::Committed) => self.events.iter().any(|earlier| {
                matches!(earlier.kind(), EventKind::Changed(at, Change::Released((of, _), _)) if of == xid && at == resource)
            }),
            Change::Released(_, Outcome::Undone | Outcome::Failed) | Change::Registered(_) | Change::Status(..) | Change::Reserved(_) | Change::Counted(_) | Change::XaRegistered(..) | Change::XaDecided(_) => true,
        }
    }

    /// Notes that something was added, and sets the time of the next frame.
    fn note(&mut self, is_awaited: bool) {
        self.is_awaited |= is_awaited || self.events.len() + self.pushed.len() >= MAX_DEFERRED;
        let delay = if self.only_listens() { BATCH_DELAY } else { MAX_DELAY };
        self.due.get_or_insert_with(|| Instant::now() + delay);
    }

    fn only_listens(&self) -> bool {
        self.unasked >= MAX_UNASKED && self.lease_asked_at.is_none()
    }

    pub(crate) fn note_lease_request(&mut self) {
        self.lease_asked_at = Some(Instant::now());
    }

    /// Whether a batch is due anyway, so that further events can stay in their queue until then.
    pub(crate) fn is_batching(&self) -> bool {
        self.only_listens() && self.due.is_some()
    }

    /// Updates `unasked` for the frame that is about to be sent, and forgets a lease request that has expired.
    fn count_frame(&mut self, has_answers: bool) {
        let now = Instant::now();
        // A batch counts as the frames that it has replaced.
        let frames = if self.only_listens() { self.events.len().min(MAX_DEFERRED) as u32 } else { 1 };
        self.lease_asked_at = self.lease_asked_at.filter(|at| now - *at < LEASE_BOUND);

        // Deduct one for each whole `EARNED_EVERY` that has passed. The remainder counts next time.
        let since = *self.earned_until.get_or_insert(now);
        let earned = (now - since).div_duration_f32(EARNED_EVERY) as u32;
        self.earned_until = Some(since + EARNED_EVERY * earned);
        self.unasked = self.unasked.saturating_sub(earned);
        if has_answers || self.events.iter().any(|event| matches!(event.kind(), EventKind::AckRequest)) {
            self.unasked = self.unasked.saturating_sub(EARNED_BY_WORK);
        } else if self.pushed.is_empty() {
            self.unasked = (MAX_UNASKED + SPARE_UNASKED).min(self.unasked + frames);
        }
    }

    /// Returns when a frame must be sent.
    pub(crate) async fn ready(&self) {
        match self.due {
            Some(_) if self.is_awaited => {}
            Some(due) => tokio::time::sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    /// Removes everything, for the next frame. `has_answers` says that the frame also answers requests of the proxy.
    pub(crate) fn take(&mut self, has_answers: bool) -> (Vec<SharedEvent>, Vec<ToProxy>) {
        self.count_frame(has_answers);
        self.is_awaited = false;
        self.due = None;
        (std::mem::take(&mut self.events), std::mem::take(&mut self.pushed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_protocol::{BranchId, Xid, feed::Event};
    use futures_util::FutureExt;

    fn released(number: u64, xid: u128, resource: &str, outcome: Outcome) -> Event {
        let change = Change::Released((Xid::from_u128(xid), BranchId::new(number)), outcome);
        Event { number, kind: EventKind::Changed(resource.into(), change) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_for_an_awaited_event_or_for_its_delay() {
        let commits = [(1, 7, "a"), (2, 7, "b"), (3, 8, "a")]
            .map(|(number, xid, resource)| released(number, xid, resource, Outcome::Committed));
        let mut outgoing = Outgoing::default();
        for last in
            [Some(released(4, 9, "a", Outcome::Undone)), Some(released(4, 7, "a", Outcome::Committed)), None]
        {
            commits.iter().for_each(|commit| outgoing.add_event(commit.clone().into()));
            assert!(outgoing.ready().now_or_never().is_none());
            match &last {
                Some(awaited) => outgoing.add_event(awaited.clone().into()),
                None => tokio::time::sleep(2 * MAX_DELAY).await,
            }
            assert!(outgoing.ready().now_or_never().is_some(), "{last:?}");
            let taken = Vec::from_iter(outgoing.take(false).0.into_iter().map(Event::from));
            assert_eq!(taken, Vec::from_iter(commits.iter().cloned().chain(last)));
        }
    }

    /// The frames for an awaited event every `pause_ms` during ten seconds. Each event is followed by `after`.
    async fn frames(pause_ms: u64, after: Option<EventKind>, has_answers: bool) -> u64 {
        let (mut outgoing, mut frames) = (Outgoing::default(), 0);
        for number in 0..10_000 / pause_ms {
            outgoing.add_event(released(number, 7, "a", Outcome::Undone).into());
            after.iter().for_each(|kind| outgoing.add_event(Event { number, kind: kind.clone() }.into()));
            if outgoing.ready().now_or_never().is_some() {
                outgoing.take(has_answers && frames % 2 == 0);
                frames += 1;
            }
            tokio::time::advance(Duration::from_millis(pause_ms)).await;
        }
        frames
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_proxy_that_just_listens_to_a_busy_database_gets_batches() {
        let listening = frames(2, None, false).await;
        assert!((150..200).contains(&listening), "{listening}");
        assert_eq!(frames(100, None, false).await, 100);
        assert_eq!(frames(2, Some(EventKind::AckRequest), false).await, 5_000);
        assert_eq!(frames(2, None, true).await, 5_000);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_for_a_lease_ends_the_batches() {
        let mut outgoing = Outgoing::default();
        for number in 0..u64::from(MAX_UNASKED) {
            outgoing.add_event(released(number, 7, "a", Outcome::Undone).into());
            outgoing.take(false);
        }
        outgoing.add_event(released(100, 7, "a", Outcome::Undone).into());
        assert!(outgoing.is_batching() && outgoing.ready().now_or_never().is_none());

        outgoing.note_lease_request();
        outgoing.add_event(released(101, 7, "a", Outcome::Undone).into());
        assert!(!outgoing.is_batching() && outgoing.ready().now_or_never().is_some());
    }
}
