//! What the proxy knows of the server's side of a session, between two commands.
//!
//! OK and EOF packets carry status flags, which say whether a transaction is open. The rest is inferred. An ERR packet has
//! no flags, although the error may have ended the transaction, and no packet reports table locks.
//!
//! So after an error, a ping tells whether the transaction is still open. After a deadlock, the next statement would
//! otherwise autocommit.

use super::tracking::NO_TRANSACTION;
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::{
    mysql::{
        capability::{AUTOCOMMIT, IN_TRANS, IN_TRANS_READONLY},
        changes::STATE_CHANGED,
        reply::Outcome,
        scan::starts_with,
    },
    text::mentions,
};

/// A connection's protocol state. The getters explain the fields. Those change only through the other methods, each of which is
/// named after the event that it records.
pub(crate) struct ProtocolState {
    /// The status flags of the server's last OK or EOF packet.
    status: u16,
    reply_sequence: u8,
    tables_locked: bool,
    is_tracked: bool,
    unverified_error: Option<u16>,
    aborted: Option<ClientError>,
}

impl ProtocolState {
    pub(super) fn new(status: u16) -> Self {
        Self {
            status,
            reply_sequence: 1,
            tables_locked: false,
            is_tracked: false,
            unverified_error: None,
            aborted: None,
        }
    }

    pub(crate) fn in_transaction(&self) -> bool {
        self.status & IN_TRANS != 0
    }

    pub(crate) fn read_only(&self) -> bool {
        self.status & IN_TRANS_READONLY != 0
    }

    /// Whether the variable `autocommit` is on.
    pub(crate) fn autocommit(&self) -> bool {
        self.status & AUTOCOMMIT != 0
    }

    /// Whether the next statement is a local transaction of its own.
    pub(crate) fn autocommits(&self) -> bool {
        self.autocommit() && !self.in_transaction()
    }

    /// The status flags that outlast a statement, for the replies that the proxy writes itself. Flags that follow from the
    /// settings, such as that for `NO_BACKSLASH_ESCAPES`, are left out.
    pub(crate) fn lasting_status(&self) -> u16 {
        self.status & (IN_TRANS | AUTOCOMMIT | IN_TRANS_READONLY)
    }

    /// The sequence id of the first reply packet for the current command.
    pub(crate) fn reply_sequence(&self) -> u8 {
        self.reply_sequence
    }

    /// A part of the reply has been sent, and the next packet needs this sequence id.
    pub(crate) fn reply_continues_at(&mut self, sequence: u8) {
        self.command_received(sequence);
    }

    /// Whether LOCK TABLES is in effect.
    pub(crate) fn tables_locked(&self) -> bool {
        self.tables_locked
    }

    /// Whether the client uses `session_track_transaction_info`, and so would see the proxy's own queries.
    pub(crate) fn is_tracked(&self) -> bool {
        self.is_tracked
    }

    /// An error that may have ended the transaction, so that the status flags may be out of date.
    pub(crate) fn unverified_error(&self) -> Option<u16> {
        self.unverified_error
    }

    /// The error that every statement gets after a rollback that the client did not request. It lasts until the client ends its
    /// transaction.
    pub(crate) fn aborted(&self) -> Option<&ClientError> {
        self.aborted.as_ref()
    }

    /// The client's command has ended with the frame before this sequence id.
    pub(super) fn command_received(&mut self, next_sequence: u8) {
        self.reply_sequence = next_sequence;
    }

    /// The server has answered with these status flags.
    pub(crate) fn server_replied(&mut self, status: u16) {
        self.status = status;
    }

    /// The server's reply has been relayed to the client.
    pub(super) fn reply_relayed(&mut self, outcome: &Outcome) {
        // A reported transaction state has eight flag characters, and shows that the client has tracking on. The first flag is
        // ignored: even with tracking off, MySQL reports it for a BEGIN and for the end by a deadlock.
        self.is_tracked |= outcome.transaction.is_some_and(|state| state[1..] != NO_TRANSACTION[1..]);
        if let Some(status) = outcome.status {
            self.status = status;
            self.unverified_error = None;
        }
        if let Some(code) = outcome.error {
            self.statement_failed(code);
        }
    }

    /// The server has returned an error that may have ended the transaction.
    pub(crate) fn statement_failed(&mut self, code: u16) {
        if self.in_transaction() {
            self.unverified_error = Some(code);
        }
    }

    /// Takes the unverified error. The caller must find out whether it has ended the transaction, or make that irrelevant.
    pub(crate) fn error_handled(&mut self) -> Option<u16> {
        self.unverified_error.take()
    }

    /// The proxy ends the transaction, in a way whose reply the client does not see.
    pub(crate) fn transaction_ended(&mut self) {
        self.status = outside(self.status);
    }

    /// The transaction was rolled back without a request from the client. `repeated` keeps the metrics from counting the error
    /// again for each later statement.
    pub(crate) fn transaction_aborted(&mut self, failure: ClientError) {
        self.aborted = Some(failure.repeated());
    }

    /// The client has ended its aborted transaction.
    pub(crate) fn abort_acknowledged(&mut self) {
        self.aborted = None;
    }

    /// LOCK TABLES has run. Even one that fails releases the earlier locks.
    pub(crate) fn lock_tables_ran(&mut self, succeeded: bool) {
        self.tables_locked = succeeded;
    }

    /// A statement has released the table locks, or may have.
    pub(crate) fn tables_unlocked(&mut self) {
        self.tables_locked = false;
    }

    /// The client sends a statement, and the proxy checks local writes for global locks. The statement may turn on
    /// `session_track_transaction_info`.
    pub(crate) fn checked_statement_sent(&mut self, sql: &[u8]) {
        self.is_tracked |= mentions(sql, b"session_track_transaction_info");
    }

    /// The client sends a statement, and the proxy does not check local writes (`local_writes = "pass"`). The statement is only
    /// relayed, so its first word must tell whether it locks or unlocks tables.
    pub(crate) fn unchecked_statement_sent(&mut self, sql: &[u8]) {
        if starts_with(sql, &["LOCK", "UNLOCK"]) {
            self.tables_locked = starts_with(sql, &["LOCK"]);
        }
    }

    /// The server has reset the session.
    pub(super) fn session_reset(&mut self) {
        self.tables_locked = false;
        self.aborted = None;
    }
}

/// A statement's status flags as they would be after it autocommitted. `STATE_CHANGED` is cleared too, which says that the packet
/// lists changes of the session's state.
pub(crate) fn outside(status: u16) -> u16 {
    status & !(IN_TRANS | IN_TRANS_READONLY | STATE_CHANGED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error;

    #[test]
    fn a_statement_autocommits_only_outside_a_transaction() {
        let autocommits = |status| ProtocolState::new(status).autocommits();
        assert!(autocommits(AUTOCOMMIT));
        assert!(!autocommits(AUTOCOMMIT | IN_TRANS) && !autocommits(0));
    }

    #[test]
    fn each_event_leads_to_the_next_state() {
        type Event = fn(&mut ProtocolState);
        fn ok(transaction: &[u8; 8]) -> Outcome {
            Outcome { status: Some(IN_TRANS), transaction: Some(*transaction), ..Outcome::default() }
        }
        let events: &[(Event, &str)] = &[
            (|state| state.statement_failed(1213), ""),
            (|state| state.server_replied(IN_TRANS), "open"),
            (
                |state| state.reply_relayed(&Outcome { error: Some(1213), ..Outcome::default() }),
                "open unverified",
            ),
            (|state| assert_eq!(state.error_handled(), Some(1213)), "open"),
            (|state| state.statement_failed(1205), "open unverified"),
            (|state| state.reply_relayed(&ok(b"T_______")), "open"),
            (|state| state.transaction_ended(), ""),
            (|state| state.transaction_aborted(error::rolled_back("x")), "aborted"),
            (|state| state.abort_acknowledged(), ""),
            (|state| state.unchecked_statement_sent(b"/* dump */ lock tables t write"), "locked"),
            (|state| state.unchecked_statement_sent(b"SELECT 'UNLOCK'"), "locked"),
            (|state| state.unchecked_statement_sent(b"UNLOCK TABLES"), ""),
            (|state| state.lock_tables_ran(true), "locked"),
            (|state| state.lock_tables_ran(false), ""),
            (|state| state.lock_tables_ran(true), "locked"),
            (|state| state.transaction_aborted(error::rolled_back("x")), "aborted locked"),
            (|state| state.session_reset(), ""),
            (|state| state.reply_relayed(&ok(b"T___W___")), "open tracked"),
        ];
        let mut state = ProtocolState::new(AUTOCOMMIT);
        for (at, (event, expected)) in events.iter().enumerate() {
            event(&mut state);
            let facts = [
                (state.in_transaction(), "open"),
                (state.unverified_error().is_some(), "unverified"),
                (state.aborted().is_some(), "aborted"),
                (state.tables_locked(), "locked"),
                (state.is_tracked(), "tracked"),
            ];
            let found = Vec::from_iter(facts.into_iter().filter(|fact| fact.0).map(|fact| fact.1));
            assert_eq!(found.join(" "), *expected, "event {at}");
        }
    }
}
