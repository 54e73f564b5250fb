//! Holds a notification back until the global transaction of its sender is decided.
//!
//! The server delivers a NOTIFY at the sender's local commit. A worker that woke then would find the new job undecided, skip it, and
//! sleep until its next poll. The message has the sender's process id, and the *view*, the proxy's copy of the global locks,
//! knows which connection has written each branch. So the listener's proxy keeps the message until that connection's branches are
//! decided. It delivers it after a rollback too, since a needless wake-up is harmless and a lost one is not.

use atone_proxy_coordinator_client::{
    client::{DatabaseView, ReadEnd},
    view::{Database, Moment},
};
use atone_proxy_io::wire::postgres::{message::HEADER, messages};
use bytes::Bytes;
use std::{collections::VecDeque, time::Duration};
use tokio::time::{Instant, sleep_until};

/// Beyond this many held notifications, the oldest is delivered at once.
const MAX_HELD: usize = 10_000;
/// The longest time for which a notification is held. No global transaction stays undecided for longer.
const MAX_HOLD: Duration = Duration::from_secs(600);
/// How long a notification waits for the coordinator's leader to confirm that the view is current. The limit keeps an outage of
/// the coordinator from stopping the notifications of the database's other applications.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(3);
/// The shortest and the longest pause between two looks at the view. In between, a pause equals the time held so far.
const PAUSES: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(20)];

/// The held notifications of one session. They are delivered in the order of their arrival.
pub(crate) struct Notifications {
    view: DatabaseView,
    /// The process id of the session's own connection.
    own_process: u64,
    /// Each whole NotificationResponse, with what it waits for.
    oldest_first: VecDeque<(Bytes, Hold)>,
    /// When `next` looks at the view again.
    next_look: Instant,
}

/// What a notification waits for.
pub(crate) struct Hold {
    /// The process id of the connection that has sent the notification.
    sender: u64,
    /// The notification waits only for the branches that its sender has registered by this moment. That is the first moment after
    /// its arrival at which the view was known to be current. Until the leader has confirmed one, it is `Moment::FUTURE`, which
    /// is later than all others.
    until: ReadEnd,
    arrived_at: Instant,
}

impl Notifications {
    pub(crate) fn new(view: DatabaseView, own_process: u64) -> Self {
        Self { view, own_process, oldest_first: VecDeque::new(), next_look: Instant::now() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.oldest_first.is_empty()
    }

    /// Decides whether a NotificationResponse must wait. Its `body` begins with the sender's process id. `None`: the client may
    /// have it at once.
    pub(crate) fn must_hold(&self, body: &[u8]) -> Option<Hold> {
        let sender = u64::from(u32::from_be_bytes(*body.first_chunk()?));
        let has_branch = |view: &Database| view.has_branch_of_session(sender, Moment::FUTURE);

        let (until, may_be_undecided) = if sender == self.own_process {
            // A proxy's view always has the branches of its own sessions, so it can be taken as it is.
            (ReadEnd::At(self.view.now()), self.view.peek(has_branch) == Some(true))
        } else {
            // The sender may use another proxy, and its branch may not have reached this view yet. If the view is not known to be
            // current, `after_read` assumes an undecided branch, and asks the leader to confirm.
            let after = self.view.after_read(has_branch);
            (after.end, after.may_be_speculative)
        };

        // A notification also waits behind earlier ones, to keep their order.
        (may_be_undecided || !self.is_empty()).then(|| Hold { sender, until, arrived_at: Instant::now() })
    }

    pub(crate) fn hold(&mut self, frame: Bytes, hold: Hold) {
        self.oldest_first.push_back((frame, hold));
    }

    /// Waits until the oldest notification may be delivered, and returns it. Cancel safe.
    pub(crate) async fn next(&mut self) -> Bytes {
        loop {
            sleep_until(self.next_look).await;
            let Some((_, oldest)) = self.oldest_first.front() else { return std::future::pending().await };
            let held_for = oldest.arrived_at.elapsed();
            let until = oldest.until.moment();
            let is_unconfirmed = until == Moment::FUTURE && held_for < CONFIRMATION_WAIT;
            let is_undecided =
                || self.view.peek(|view| view.has_branch_of_session(oldest.sender, until)) == Some(true);
            let must_wait = (is_unconfirmed || is_undecided())
                && held_for < MAX_HOLD
                && self.oldest_first.len() <= MAX_HELD;
            if !must_wait && let Some((frame, _)) = self.oldest_first.pop_front() {
                return frame;
            }
            self.next_look = Instant::now() + held_for.clamp(PAUSES[0], PAUSES[1]);
        }
    }

    /// Takes the notifications (type `A`) that must wait out of a buffer of whole messages, and holds them.
    pub(crate) fn take_from(&mut self, replies: &mut Vec<u8>) {
        if !messages(replies).any(|(tag, _)| tag == b'A') {
            return;
        }
        let all = std::mem::take(replies);
        for (tag, frame) in messages(&all) {
            let hold = if tag == b'A' { self.must_hold(&frame[HEADER..]) } else { None };
            match hold {
                Some(hold) => self.hold(Bytes::copy_from_slice(frame), hold),
                None => replies.extend_from_slice(frame),
            }
        }
    }
}
