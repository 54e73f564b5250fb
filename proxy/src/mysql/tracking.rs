//! How the local transaction fares, as a client hears it that asks for it (`session_track_transaction_info`). The server
//! tells every change once, and tells us where it followed a question of ours; what only our questions did is not told.

use crate::wire::mysql::{
    changes::{self, TRANSACTION},
    reply::OkPacket,
};
use std::borrow::Cow;

/// Eight letters: is one open, was something read or written without transactions, and with, … (MySQL's manual,
/// "Server Tracking of Client Session State").
pub type State = [u8; 8];

/// None is open.
pub const NONE: State = *b"________";
/// The letters for a statement that may do something else on a replica, as FOUND_ROWS() may, and for rows that were sent.
const UNSAFE: u8 = 1 << 5;
const SENT: u8 = 1 << 6;

/// What was told to whom.
pub struct StateTracker {
    /// By the server.
    real: State,
    /// To the client.
    reply: State,
    /// Letters that only our own questions have set.
    ours: u8,
    /// The client is to hear it even if it is nothing new: so the server would say it.
    pub must_report: bool,
}

impl Default for StateTracker {
    fn default() -> Self {
        Self { real: NONE, reply: NONE, ours: 0, must_report: false }
    }
}

impl StateTracker {
    /// An OK packet that only we hear, with `ours`: the answer to a question of ours.
    pub fn observe_reply(&mut self, payload: &[u8], ok: &OkPacket, ours: bool) {
        let Some(state) = changes::transaction(payload, ok) else { return };
        for (at, (now, before)) in state.iter().zip(self.real).enumerate() {
            if ours && before == b'_' && *now != b'_' {
                self.ours |= 1 << at;
            }
        }
        self.real = state;
        if state == NONE {
            self.ours = 0;
        }
    }

    /// What the client heard as the server said it.
    pub fn relayed(&mut self, state: State) {
        (self.real, self.reply, self.must_report) = (state, state, false);
    }

    /// The client has written what we asked about: it has done all that our questions did, but for sending rows.
    pub fn wrote(&mut self) {
        self.ours &= UNSAFE | SENT;
    }

    /// The client has read rows.
    pub fn read(&mut self) {
        self.ours &= UNSAFE;
    }

    /// Is there nothing that the client is to hear otherwise than as the server says it?
    pub fn is_quiet(&self) -> bool {
        self.ours == 0 && !self.must_report && self.real == self.reply
    }

    /// An OK packet for the client, with what it is to hear.
    pub fn send_reply<'a>(&mut self, payload: &'a [u8]) -> Cow<'a, [u8]> {
        let Some(ok) = OkPacket::read(payload).filter(|_| payload[0] != 0xff) else {
            return Cow::Borrowed(payload);
        };
        let own = changes::transaction(payload, &ok);
        let mut state = self.real;
        for (at, letter) in state.iter_mut().enumerate() {
            if self.ours & (1 << at) != 0 {
                *letter = b'_';
            }
        }
        let reply = (state != self.reply || self.must_report).then_some(state);
        (self.reply, self.must_report) = (state, false);
        if own == reply {
            return Cow::Borrowed(payload);
        }
        let mut all = changes::of(payload, &ok);
        all.retain(|(kind, _)| *kind != TRANSACTION);
        all.extend(reply.map(|state| (TRANSACTION, [&[8], &state[..]].concat())));
        Cow::Owned(changes::replaced(payload, &ok, &all))
    }
}

#[cfg(test)]
mod tests {
    use super::{NONE, StateTracker};
    use crate::wire::mysql::{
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

    fn reply(tracked: &mut StateTracker, payload: &[u8]) -> Option<[u8; 8]> {
        let reply = tracked.send_reply(payload).into_owned();
        transaction(&reply, &OkPacket::read(&reply).unwrap())
    }

    #[test]
    fn internal_result_sets_are_not_reported() {
        let mut tracked = StateTracker::default();
        observe_reply(&mut tracked, b"I___W_S_");
        tracked.wrote();
        assert_eq!(reply(&mut tracked, OK), Some(*b"I___W___"));
        assert_eq!(reply(&mut tracked, OK), None);
        assert!(!tracked.is_quiet());
        tracked.read();
        assert_eq!(reply(&mut tracked, OK), Some(*b"I___W_S_"));
        assert!(tracked.is_quiet());
        observe_reply(&mut tracked, &NONE);
        assert_eq!(reply(&mut tracked, &saying(&NONE)), Some(NONE));
    }

    #[test]
    fn an_internal_transaction_is_not_reported() {
        let mut tracked = StateTracker::default();
        observe_reply(&mut tracked, b"T_______");
        observe_reply(&mut tracked, b"T___W_S_");
        observe_reply(&mut tracked, &NONE);
        assert_eq!(reply(&mut tracked, &saying(b"T___W_S_")), None);
        assert!(tracked.is_quiet());
    }

    #[test]
    fn a_due_report_is_sent_even_if_unchanged() {
        let mut tracked = StateTracker::default();
        observe_reply(&mut tracked, &NONE);
        tracked.must_report = true;
        assert_eq!(reply(&mut tracked, OK), Some(NONE));
        assert_eq!(reply(&mut tracked, OK), None);
    }
}
