//! The isolation level of a session's local transaction, which decides what the queries in a write read and lock.
//!
//! A transaction may have its *own level*, which differs from the session's default. That happens in two ways:
//!
//! * `SET TRANSACTION ISOLATION LEVEL …` without SESSION applies to the next transaction only.
//! * A SET SESSION in an open transaction changes the default, and the transaction keeps the level that it began with.
//!
//! The server shows only the default. So the proxy reads a transaction's own level from the text of the SET, and counts it as
//! unknown if that text leaves any doubt.

use super::QueryResult;
use super::server::ServerConnection;
use crate::settings::{IsolationLevel, Settings};
use atone_proxy_io::wire::{
    mysql::scan::{Effect, effect, starts_with},
    text::mentions,
};
use atone_sql::{
    mysql::sql::{SqlMode, token_list},
    token::Kind,
};
use std::{io, sync::Arc};

/// Follows the statements that may set the level.
///
/// `overridden` is the main flag: it is set by a statement that may give a transaction its own level, and cleared once that
/// transaction has ended, which `begun` shows. `lowered` and `given` say what is known of that level. They
/// count only while `overridden` is set.
#[derive(Default)]
pub(crate) struct LevelTracker {
    /// The session's default, and the settings under which it was read. It is valid while the session has that same `Arc`.
    default: Option<(Arc<Settings>, NamedLevel)>,
    /// The open or next transaction may have another level.
    overridden: bool,
    /// A SET may have given the transaction a level below REPEATABLE READ.
    lowered: bool,
    /// The transaction's own level, if a single SET TRANSACTION before it has spelled that out.
    given: Option<NamedLevel>,
    /// A statement has followed that SET. It may have been the one transaction to which `given` applies.
    is_given_level_used: bool,
    /// The transaction with the other level was seen open, so its end restores the default.
    begun: bool,
}

impl LevelTracker {
    /// Records a statement that is about to run. `sql` is empty for one that cannot change the session's state, such as a single
    /// query or write.
    ///
    /// For example, `SET TRANSACTION ISOLATION LEVEL READ COMMITTED` sets `overridden`, `lowered` and `given`. The BEGIN after it
    /// keeps them. The first statement in the transaction sets `begun`, and the first one after its end clears all four.
    pub(crate) fn note(&mut self, sql: &[u8], in_transaction: bool) {
        self.expire_own_level(sql, in_transaction);
        if !sql.is_empty() {
            self.note_override(sql, in_transaction);
        }
    }

    /// Forgets a transaction's own level as far as it may no longer apply to the statement `sql`.
    fn expire_own_level(&mut self, sql: &[u8], in_transaction: bool) {
        // A transaction's own level ends with that transaction.
        if self.begun && !in_transaction {
            self.overridden = false;
        }
        if !self.overridden {
            self.lowered = false;
        }
        self.begun = in_transaction;

        // A level from SET TRANSACTION applies to one transaction only. In an open transaction, a BEGIN starts another one.
        // Outside one, any earlier statement since the SET may have autocommitted, and so used up the level.
        let begins_another =
            if in_transaction { starts_with(sql, &["BEGIN", "START"]) } else { self.is_given_level_used };
        if begins_another {
            self.given = None;
        }
        self.is_given_level_used = true;
    }

    /// Records the level that the statement `sql` may give to a transaction, if any.
    fn note_override(&mut self, sql: &[u8], in_transaction: bool) {
        // A query that only mentions these words has no `effect` on the session.
        let names_level =
            mentions(sql, b"TX_ISOLATION") || (mentions(sql, b"TRANSACTION") && mentions(sql, b"ISOLATION"));
        let sets_level = names_level && effect(sql) != Effect::None;

        // A SET SESSION outside a transaction changes only the default. Inside one, it leaves the transaction at its old level.
        let may_run_any_set = starts_with(sql, &["CALL", "EXECUTE"]);
        let may_override = may_run_any_set || (sets_level && (in_transaction || !sets_only_default(sql)));
        if !may_override {
            return;
        }
        self.overridden = true;
        self.begun = false;
        self.given = None;
        self.is_given_level_used = false;

        // A CALL or EXECUTE shows no level. It leaves the own level unknown, but does not set `lowered`, which follows only the
        // statements whose own text sets a level.
        if !sets_level {
            return;
        }

        // The level is certain only after a single `SET TRANSACTION …` outside a transaction. `Effect::Settings` shows that the
        // text is a single SET.
        let level = named_level(sql);
        let is_set_transaction = second_word(sql)
            .is_some_and(|word| word.eq_ignore_ascii_case(b"TRANSACTION"))
            && effect(sql) == Effect::Settings;
        if is_set_transaction && !in_transaction {
            self.given = Some(level);
        }

        // Inside a transaction, the SET does not show which level that transaction has begun with.
        self.lowered |=
            in_transaction || !matches!(level, NamedLevel::RepeatableRead | NamedLevel::Serializable);
    }

    /// Whether the open or next transaction may have a level of its own.
    pub(crate) fn is_overridden(&self) -> bool {
        self.overridden
    }

    /// The level of the open or next transaction, if it may have one of its own. `Other` if that level is not known.
    pub(crate) fn own_level(&self) -> Option<NamedLevel> {
        self.overridden.then(|| self.given.unwrap_or(NamedLevel::Other))
    }

    /// Whether a SET that the proxy has seen may have put the transaction's own level below REPEATABLE READ.
    pub(crate) fn is_lowered(&self) -> bool {
        self.lowered
    }

    /// The level of a transaction that has none of its own. The server is asked once after each change of the settings.
    pub(crate) async fn session_default(
        &mut self,
        server: &mut ServerConnection,
        settings: &Arc<Settings>,
        mariadb: bool,
    ) -> io::Result<NamedLevel> {
        let known = |levels: &Self| {
            levels.default.as_ref().filter(|(of, _)| Arc::ptr_eq(of, settings)).map(|(_, level)| *level)
        };
        if known(self).is_none() {
            self.default_read(settings, &server.query_one(level_query(mariadb)).await?);
        }
        Ok(known(self).unwrap_or(NamedLevel::Other))
    }

    /// Keeps the result of a [`level_query`] under these settings.
    pub(super) fn default_read(&mut self, settings: &Arc<Settings>, result: &QueryResult) {
        self.default =
            result.text(0).map(|level| (settings.clone(), NamedLevel::of_variable(level.as_bytes())));
    }
}

/// The query for the session's default level. The cast gives ASCII whatever the session's character set is, and the LIMIT
/// overrides a `sql_select_limit` of 0.
pub(super) fn level_query(mariadb: bool) -> &'static str {
    match mariadb {
        true => "SELECT CAST(@@tx_isolation AS BINARY) LIMIT 1",
        false => "SELECT CAST(@@transaction_isolation AS BINARY) LIMIT 1",
    }
}

/// One of the server's isolation levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NamedLevel {
    ReadUncommitted,
    ReadCommitted,
    RepeatableRead,
    Serializable,
    /// One that is not known.
    Other,
}

impl NamedLevel {
    /// How a write's queries read at this level.
    pub(super) fn for_writes(self) -> IsolationLevel {
        match self {
            Self::ReadUncommitted | Self::ReadCommitted => IsolationLevel::ReadCommitted,
            Self::RepeatableRead | Self::Serializable => IsolationLevel::RepeatableRead,
            Self::Other => IsolationLevel::Unknown,
        }
    }

    /// From a value of `transaction_isolation`, in upper case.
    pub(crate) fn of_variable(value: &[u8]) -> Self {
        match value {
            b"READ-UNCOMMITTED" => Self::ReadUncommitted,
            b"READ-COMMITTED" => Self::ReadCommitted,
            b"REPEATABLE-READ" => Self::RepeatableRead,
            b"SERIALIZABLE" => Self::Serializable,
            _ => Self::Other,
        }
    }
}

/// Reads `ISOLATION LEVEL …` or `transaction_isolation = '…'`. With several, the level is not known.
fn named_level(sql: &[u8]) -> NamedLevel {
    let Ok(list) = token_list(sql, SqlMode::default()) else { return NamedLevel::Other };
    let all = list.cursor();
    let is_setting = |at: &usize| {
        all.kind(*at) != Some(Kind::String) && all.spelling(*at).to_ascii_uppercase().ends_with(b"ISOLATION")
    };
    let [at] = Vec::from_iter(all.indexes().filter(is_setting))[..] else { return NamedLevel::Other };

    // The value is two tokens behind the word, because `LEVEL` or `=` lies in between.
    let value = all.spelling(at + 2).to_ascii_uppercase();
    match &value[..] {
        b"READ" if all.is(at + 3, "UNCOMMITTED") => NamedLevel::ReadUncommitted,
        b"READ" if all.is(at + 3, "COMMITTED") => NamedLevel::ReadCommitted,
        b"REPEATABLE" => NamedLevel::RepeatableRead,
        [b'\'', name @ .., b'\''] | name @ b"SERIALIZABLE" => NamedLevel::of_variable(name),
        _ => NamedLevel::Other,
    }
}

fn second_word(sql: &[u8]) -> Option<&[u8]> {
    sql.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).nth(1)
}

/// Whether the statement is one SET SESSION. `@@transaction_isolation` would mean the next transaction only.
fn sets_only_default(sql: &[u8]) -> bool {
    second_word(sql).is_some_and(|word| word.eq_ignore_ascii_case(b"SESSION"))
        && effect(sql) == Effect::Settings
        && !sql.contains(&b'@')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_named_only_as_the_value_of_the_setting() {
        for (sql, expected) in [
            ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE, READ ONLY", NamedLevel::Serializable),
            ("SET @@transaction_isolation = 'repeatable-read'", NamedLevel::RepeatableRead),
            (
                "SET TRANSACTION ISOLATION LEVEL READ COMMITTED /* was SERIALIZABLE */",
                NamedLevel::ReadCommitted,
            ),
            ("SET @@tx_isolation = @repeatable", NamedLevel::Other),
        ] {
            assert_eq!(named_level(sql.as_bytes()), expected, "{sql}");
        }
    }

    #[test]
    fn a_given_level_is_known_only_in_the_transaction_that_directly_follows() {
        const SET: (&str, bool) = ("SET TRANSACTION ISOLATION LEVEL READ COMMITTED", false);
        const BEGIN: (&str, bool) = ("BEGIN", false);
        for (statements, expected) in [
            (&[SET, BEGIN][..], NamedLevel::ReadCommitted),
            (&[SET, ("SELECT v FROM t", false), BEGIN], NamedLevel::Other),
            (&[SET, BEGIN, ("BEGIN", true)], NamedLevel::Other),
            (&[SET, BEGIN, ("COMMIT", true), BEGIN], NamedLevel::RepeatableRead),
            (&[("SET GLOBAL TRANSACTION ISOLATION LEVEL READ COMMITTED", false), BEGIN], NamedLevel::Other),
            (&[("SET @atone_isolation = 'read_committed'", false), BEGIN], NamedLevel::RepeatableRead),
        ] {
            let mut tracker = LevelTracker::default();
            for (sql, in_transaction) in statements.iter().chain(&[("SELECT v FROM t", true)]) {
                tracker.note(sql.as_bytes(), *in_transaction);
            }
            assert_eq!(tracker.own_level().unwrap_or(NamedLevel::RepeatableRead), expected, "{statements:?}");
        }
    }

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
