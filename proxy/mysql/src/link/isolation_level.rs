//! The isolation level of a session's local transaction, which decides what the queries in a write read and lock.
//!
//! The server shows only the session's default. A transaction keeps the level that it began with, and may have been
//! given one of its own. The level then counts as unknown.

use super::server::ServerConnection;
use crate::settings::{IsolationLevel, Settings};
use atone_proxy_io::wire::{
    mysql::scan::{Effect, effect, starts_with},
    text::mentions,
};
use std::{io, sync::Arc};

/// Follows the statements that may set the level.
#[derive(Default)]
pub(crate) struct LevelTracker {
    /// The session's default, valid as long as these settings are.
    default: Option<(Arc<Settings>, IsolationLevel)>,
    /// The open or next transaction may have another level.
    overridden: bool,
    /// A SET may have given it a level below REPEATABLE READ.
    lowered: bool,
    /// The last such SET has given it the level SERIALIZABLE.
    is_serializable: bool,
    /// The transaction with the other level was seen open, so its end restores the default.
    begun: bool,
}

impl LevelTracker {
    /// Records a statement that is about to run.
    pub(crate) fn note(&mut self, sql: &[u8], in_transaction: bool) {
        self.overridden &= in_transaction || !self.begun;
        self.lowered &= self.overridden;
        self.is_serializable &= self.overridden;
        self.begun = in_transaction;

        let sets = mentions(sql, b"ISOLATION") && effect(sql) != Effect::None;
        if starts_with(sql, &["CALL", "EXECUTE"]) || sets && (in_transaction || !sets_only_default(sql)) {
            (self.overridden, self.begun) = (true, false);
            self.is_serializable = mentions(sql, b"SERIALIZABLE") || self.is_serializable && !sets;
            self.lowered |=
                sets && (in_transaction || !mentions(sql, b"REPEATABLE") && !mentions(sql, b"SERIALIZABLE"));
        }
    }

    /// Whether the open or next transaction may have a level of its own.
    pub(crate) fn is_overridden(&self) -> bool {
        self.overridden
    }

    /// Whether that level is SERIALIZABLE.
    pub(crate) fn is_serializable(&self) -> bool {
        self.is_serializable
    }

    /// Whether that level may be below REPEATABLE READ.
    pub(crate) fn is_lowered(&self) -> bool {
        self.lowered
    }

    /// The level of a transaction that has none of its own. The server is asked once after each change of the settings.
    pub(crate) async fn session_default(
        &mut self,
        server: &mut ServerConnection,
        settings: &Arc<Settings>,
        mariadb: bool,
    ) -> io::Result<IsolationLevel> {
        if let Some((_, level)) = self.default.as_ref().filter(|(of, _)| Arc::ptr_eq(of, settings)) {
            return Ok(*level);
        }
        let variable = if mariadb { "tx_isolation" } else { "transaction_isolation" };
        let result = server.query_one(&format!("SELECT CAST(@@{variable} AS BINARY) LIMIT 1")).await?;
        let level = match result.text(0).as_deref() {
            Some("READ-COMMITTED" | "READ-UNCOMMITTED") => IsolationLevel::ReadCommitted,
            Some("REPEATABLE-READ" | "SERIALIZABLE") => IsolationLevel::RepeatableRead,
            Some(_) => IsolationLevel::Unknown,
            None => return Ok(IsolationLevel::Unknown),
        };
        self.default = Some((settings.clone(), level));
        Ok(level)
    }
}

/// Whether the statement is one SET SESSION. `@@transaction_isolation` would mean the next transaction only.
fn sets_only_default(sql: &[u8]) -> bool {
    let scope = sql.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).nth(1);
    scope.is_some_and(|word| word.eq_ignore_ascii_case(b"SESSION"))
        && effect(sql) == Effect::Settings
        && !sql.contains(&b'@')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_trusted_only_for_transactions_that_began_with_it() {
        let mut tracker = LevelTracker::default();
        for (sql, in_transaction, overridden) in [
            ("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED", false, false),
            ("SELECT @@tx_isolation", false, false),
            ("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", false, true),
            ("BEGIN", false, true),
            ("COMMIT", true, true),
            ("BEGIN", false, false),
            ("SET SESSION transaction_isolation = 'READ-COMMITTED'", true, true),
            ("COMMIT; SET @@transaction_isolation = 'SERIALIZABLE'", true, true),
            ("BEGIN", false, true),
        ] {
            tracker.note(sql.as_bytes(), in_transaction);
            assert_eq!(tracker.overridden, overridden, "{sql}");
        }
    }
}
