//! Hides the proxy's own queries from clients that use `session_track_transaction_info`.
//!
//! The server reports each state change once, possibly in reply to one of the proxy's queries. The client
//! must get the changes that it caused, and no others.
//!
//! For example, the proxy's image query sets the flag for a result set, although the client has only written. The tracker notes
//! such flags as *ours*, and blanks them in what the client gets. That flag stays hidden until the client reads a result set
//! itself. Most others, including those for a read, are shown from the client's next read or write on.

use atone_proxy_io::wire::mysql::{
    changes::{self, TRANSACTION},
    reply::OkPacket,
};
use std::borrow::Cow;

/// Eight flag characters, as described under "Server Tracking of Client Session State" in the MySQL manual. `_` is a flag that is
/// not set. For example, `T___W_S_` is an explicit transaction that has written a transactional table and sent a result set.
pub(crate) type TrackedState = [u8; 8];

/// No transaction is open.
pub(crate) const NO_TRANSACTION: TrackedState = *b"________";
/// The bit of `ours` for the flag of a statement that is unsafe for replication, such as FOUND_ROWS().
const UNSAFE: u8 = 1 << 5;
/// The bit for the flag of a result set.
const SENT: u8 = 1 << 6;

/// The real state and the client's view of it.
pub(crate) struct StateTracker {
    /// The state that the server last reported.
    real: TrackedState,
    /// The state last reported to the client.
    reported: TrackedState,
    /// The flags that only the proxy's queries have set. Bit n stands for the character at index n of the state.
    ours: u8,
    /// The client's next reply must report the state, even if it is unchanged. `report_swallowed` sets this.
    must_report: bool,
}

impl Default for StateTracker {
    fn default() -> Self {
        Self { real: NO_TRANSACTION, reported: NO_TRANSACTION, ours: 0, must_report: false }
    }
}

impl StateTracker {
    /// Follows an OK packet that is not relayed as is. With `ours`, it answers one of the proxy's queries, so each flag that it
    /// newly sets becomes ours.
    pub(super) fn observe_reply(&mut self, payload: &[u8], ok: &OkPacket, ours: bool) {
        let Some(state) = changes::transaction(payload, ok) else { return };
        for (at, (now, before)) in state.iter().zip(self.real).enumerate() {
            if ours && before == b'_' && *now != b'_' {
                self.ours |= 1 << at;
            }
        }
        self.real = state;
        if state == NO_TRANSACTION {
            self.ours = 0;
        }
    }

    /// Notes that the reply to a ping has carried a report of the state. The proxy pings after an error, to learn whether the
    /// transaction is still open. On a direct connection the client's next reply would have carried it, so the proxy adds it
    /// there.
    pub(super) fn report_swallowed(&mut self) {
        self.must_report = true;
    }

    /// Follows a state that was relayed unchanged.
    pub(super) fn relayed(&mut self, state: TrackedState) {
        self.real = state;
        self.reported = state;
        self.must_report = false;
    }

    /// The client has written. Its write would have set every flag that the proxy's queries have set, so those are no longer
    /// ours. The exceptions are `UNSAFE` and `SENT`, which a write need not set.
    pub(crate) fn wrote(&mut self) {
        self.ours &= UNSAFE | SENT;
    }

    /// The client has read a result set, so only `UNSAFE` can still be ours.
    pub(crate) fn read(&mut self) {
        self.ours &= UNSAFE;
    }

    /// Whether replies can be relayed unchanged.
    pub(super) fn leaves_replies_unchanged(&self) -> bool {
        self.ours == 0 && !self.must_report && self.real == self.reported
    }

    /// Rewrites an OK packet with the state that the client must see. An ERR packet, which starts with `0xff`, stays as it is.
    pub(super) fn send_reply<'a>(&mut self, payload: &'a [u8]) -> Cow<'a, [u8]> {
        let Some(ok) = OkPacket::read(payload).filter(|_| payload[0] != 0xff) else {
            return Cow::Borrowed(payload);
        };

        // `own` is the state that the packet reports, if any. `reported` is the one that it must report.
        let own = changes::transaction(payload, &ok);
        let mut state = self.real;
        for (at, letter) in state.iter_mut().enumerate() {
            if self.ours & (1 << at) != 0 {
                *letter = b'_';
            }
        }
        let reported = (state != self.reported || self.must_report).then_some(state);
        self.reported = state;
        self.must_report = false;
        if own == reported {
            return Cow::Borrowed(payload);
        }

        // The packet lists changes of the session's state, each with its kind. Replace the one for the transaction, and keep the
        // others.
        let mut all = changes::of(payload, &ok);
        all.retain(|(kind, _)| *kind != TRANSACTION);

        // The state is sent as a string with its length, 8, before it.
        all.extend(reported.map(|state| (TRANSACTION, [&[8], &state[..]].concat())));
        Cow::Owned(changes::replaced(payload, &ok, &all))
    }
}

#[cfg(test)]
mod tests {
    use super::{NO_TRANSACTION, StateTracker};
    use atone_proxy_io::wire::mysql::{
        changes::{TRANSACTION, replaced, transaction},
        reply::OkPacket,
    };

    const OK: &[u8] = b"\x00\x01\x00\x02\x00\x00\x00";

    fn saying(state: &[u8; 8]) -> Vec<u8> {
        replaced(OK, &OkPacket::read(OK).unwrap(), &[(TRANSACTION, [&[8], &state[..]].concat())])
    }

    fn observe_reply(tracked: &mut StateTracker, state: &[u8; 8]) {
        let payload = saying(state);
        tracked.observe_reply(&payload, &OkPacket::read(&payload).unwrap(), true);
    }

    fn reported(tracked: &mut StateTracker, payload: &[u8]) -> Option<[u8; 8]> {
        let reported = tracked.send_reply(payload).into_owned();
        transaction(&reported, &OkPacket::read(&reported).unwrap())
    }

    #[test]
    fn internal_result_sets_are_not_reported() {
        let mut tracked = StateTracker::default();
        observe_reply(&mut tracked, b"I___W_S_");
        tracked.wrote();
        assert_eq!(reported(&mut tracked, OK), Some(*b"I___W___"));
        assert_eq!(reported(&mut tracked, OK), None);
        assert!(!tracked.leaves_replies_unchanged());
        tracked.read();
        assert_eq!(reported(&mut tracked, OK), Some(*b"I___W_S_"));
        assert!(tracked.leaves_replies_unchanged());
        observe_reply(&mut tracked, &NO_TRANSACTION);
        assert_eq!(reported(&mut tracked, &saying(&NO_TRANSACTION)), Some(NO_TRANSACTION));
    }

    #[test]
    fn an_internal_transaction_is_not_reported() {
        let mut tracked = StateTracker::default();
        observe_reply(&mut tracked, b"T_______");
        observe_reply(&mut tracked, b"T___W_S_");
        observe_reply(&mut tracked, &NO_TRANSACTION);
        assert_eq!(reported(&mut tracked, &saying(b"T___W_S_")), None);
        assert!(tracked.leaves_replies_unchanged());
    }

    #[test]
    fn a_due_report_is_sent_even_if_unchanged() {
        let mut tracked = StateTracker::default();
        observe_reply(&mut tracked, &NO_TRANSACTION);
        tracked.report_swallowed();
        assert_eq!(reported(&mut tracked, OK), Some(NO_TRANSACTION));
        assert_eq!(reported(&mut tracked, OK), None);
    }
}
