//! What the proxy knows, without a query, of the settings that decide how a session's reads are checked.
//!
//! `may_keep_snapshot` and `may_hold_session_locks` are guesses from the text of the session's statements. They err towards true,
//! and are never reset. A needless true costs only further checks:
//!
//! * With `may_keep_snapshot`, a read's snapshot may be older than the read, and show changes that have been undone since. So its
//!   check looks back to the start of the transaction.
//! * With `may_hold_session_locks`, the proxy lists the session's advisory locks before a statement that takes some, to tell the
//!   new ones from the old.

use crate::statement::{ISOLATION, Statement};
use atone_proxy_branch::ClientError;
use atone_proxy_config::Isolation;
use atone_proxy_io::wire::text::mentions;

pub(crate) struct ReadSettings {
    /// The last known value of `atone.isolation`.
    isolation: Isolation,
    /// A transaction of the session may read from one snapshot throughout. The session has mentioned REPEATABLE READ or
    /// SERIALIZABLE, or has one of them as its default.
    may_keep_snapshot: bool,
    /// The session has mentioned an advisory lock that may outlast its transaction.
    may_hold_session_locks: bool,
}

impl ReadSettings {
    /// `level` is the session's `default_transaction_isolation`.
    pub(crate) fn new(isolation: Isolation, level: &str) -> Self {
        let may_keep_snapshot = matches!(level, "repeatable read" | "serializable");
        Self { isolation, may_keep_snapshot, may_hold_session_locks: false }
    }

    pub(crate) fn isolation(&self) -> Isolation {
        self.isolation
    }

    pub(crate) fn may_keep_snapshot(&self) -> bool {
        self.may_keep_snapshot
    }

    pub(crate) fn may_hold_session_locks(&self) -> bool {
        self.may_hold_session_locks
    }

    /// Stores the `value` of `atone.isolation` that a query has returned for the latest statement. `default` applies if the
    /// session has not set it. Fails if the value is invalid.
    pub(crate) fn isolation_read(
        &mut self,
        default: Isolation,
        value: Option<&str>,
    ) -> Result<(), ClientError> {
        self.isolation = Isolation::parse(ISOLATION, value)
            .map_err(|why| ClientError::invalid_value(&why))?
            .unwrap_or(default);
        Ok(())
    }

    /// Follows what a statement may do to the isolation level and the advisory locks. `values` are its parameters.
    pub(crate) fn statement_sent(&mut self, statement: &Statement, values: &[u8]) {
        let traits = &statement.plan.traits;
        if traits.may_set_level {
            let says = |word: &[u8]| mentions(statement.text.as_bytes(), word) || mentions(values, word);
            self.may_keep_snapshot |= says(b"SERIALIZABLE") || says(b"REPEATABLE");
        }

        // The text `advisory_lock` is part of `pg_advisory_lock` and `pg_try_advisory_lock`, but not of `pg_advisory_xact_lock`.
        self.may_hold_session_locks |=
            traits.takes_advisory_locks && mentions(statement.text.as_bytes(), b"advisory_lock");
    }
}
