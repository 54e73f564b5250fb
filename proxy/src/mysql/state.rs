//! Protocol state of a MySQL session: status flags, table locks, and whether the local transaction has failed.

use crate::{
    txn::ClientError,
    wire::mysql::{
        capability::{AUTOCOMMIT, IN_TRANS, IN_TRANS_READONLY},
        scan::first_word,
    },
};

/// What the proxy knows of the server session between commands.
pub struct ProtocolState {
    /// The status flags of the server's last OK or EOF packet.
    pub status: u16,
    /// The sequence id of the first reply packet for the current command.
    pub reply_sequence: u8,
    /// LOCK TABLES is in effect.
    pub tables_locked: bool,
    /// The client uses `session_track_transaction_info`, so the proxy's own queries would be visible to it.
    pub tracked: bool,
    /// The last statement that was relayed unchanged succeeded.
    pub last_relayed: bool,
    /// Outside a global transaction: an error that may have ended the local transaction. ERR packets carry no status flags.
    pub unverified_error: Option<u16>,
    /// The proxy has passed on an error for a duplicate key.
    pub met_duplicate: bool,
    /// The local transaction was rolled back without the client's request. Every statement gets this error until the client ends it.
    pub aborted: Option<ClientError>,
}

impl ProtocolState {
    pub fn new(status: u16) -> Self {
        Self {
            status,
            reply_sequence: 1,
            tables_locked: false,
            tracked: false,
            last_relayed: false,
            unverified_error: None,
            met_duplicate: false,
            aborted: None,
        }
    }

    pub fn in_transaction(&self) -> bool {
        self.status & IN_TRANS != 0
    }

    pub fn read_only(&self) -> bool {
        self.status & IN_TRANS_READONLY != 0
    }

    /// Whether the variable `autocommit` is on.
    pub fn autocommit(&self) -> bool {
        self.status & AUTOCOMMIT != 0
    }

    /// Whether the next statement is a local transaction of its own.
    pub fn autocommits(&self) -> bool {
        self.autocommit() && !self.in_transaction()
    }

    /// Follows LOCK TABLES and UNLOCK TABLES when local writes are not checked.
    pub fn note_lock(&mut self, sql: &[u8]) {
        let word = first_word(sql);
        if word.eq_ignore_ascii_case(b"LOCK") || word.eq_ignore_ascii_case(b"UNLOCK") {
            self.tables_locked = word.eq_ignore_ascii_case(b"LOCK");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_autocommits_only_outside_a_transaction() {
        let autocommits = |status| ProtocolState::new(status).autocommits();
        assert!(autocommits(AUTOCOMMIT));
        assert!(!autocommits(AUTOCOMMIT | IN_TRANS) && !autocommits(0));
    }

    #[test]
    fn table_locks_last_until_unlock() {
        let mut state = ProtocolState::new(AUTOCOMMIT);
        state.note_lock(b"/* dump */ lock tables t write");
        state.note_lock(b"SELECT 'UNLOCK'");
        assert!(state.tables_locked);
        state.note_lock(b"UNLOCK TABLES");
        assert!(!state.tables_locked);
    }
}
