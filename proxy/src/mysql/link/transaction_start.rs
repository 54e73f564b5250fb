//! How the open transaction began, so that the proxy can roll it back and begin it again unnoticed.
//!
//! That is possible only while nothing has run in it but a plain BEGIN, perhaps after a SET TRANSACTION ISOLATION LEVEL.

use super::command::without_outer_comments;
use crate::wire::{mysql::scan::starts_with, text::mentions};
use atone_undo_log::mysql::sql::SqlMode;
use bytes::Bytes;

/// Statements that only open a transaction.
const OPENS: [&str; 5] = [
    "BEGIN",
    "BEGIN WORK",
    "START TRANSACTION",
    "START TRANSACTION READ WRITE",
    "START TRANSACTION READ ONLY",
];

/// Statements that only set the next transaction's isolation level.
const LEVELS: [&str; 4] = [
    "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED",
    "SET TRANSACTION ISOLATION LEVEL READ COMMITTED",
    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
    "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE",
];

/// How the transaction began, as long as nothing else has run in it.
#[derive(Debug, Default)]
pub struct TransactionStart {
    /// The last commands were these opening statements.
    last: Vec<&'static str>,
    /// The commands before the current one were these.
    by: Vec<&'static str>,
    /// A transaction was open when the last command arrived.
    in_one: bool,
    /// Another statement may have set characteristics for the next transaction only.
    characterized: bool,
    /// A savepoint may exist. Without autocommit, the server does not report that as an open transaction.
    saved: bool,
}

impl TransactionStart {
    /// The statements that begin the current command's transaction again. `None` if it may not be the first in it.
    pub fn opening(&self, in_transaction: bool) -> Option<Vec<&'static str>> {
        let is_opened = self.by.last().is_some_and(|last| OPENS.contains(last));
        (!self.characterized && is_opened == in_transaction).then(|| self.by.clone())
    }

    pub fn may_have_savepoint(&self) -> bool {
        self.saved
    }

    /// A command with this text arrives, `in_one` transaction or outside.
    pub(super) fn command_received(&mut self, text: Option<&Bytes>, in_one: bool) {
        let ended = std::mem::replace(&mut self.in_one, in_one) && !in_one;
        self.characterized &= !ended;
        self.saved &= !ended;
        // A level that no BEGIN has followed may have applied to the last command, or may still be pending.
        self.characterized |= self.by.iter().any(|by| LEVELS.contains(by)) && self.last.is_empty() && !ended;
        self.by = std::mem::take(&mut self.last);
        let Some(text) = text else { return };
        if characterizes(text) {
            self.last.extend(canonical(text, &LEVELS).filter(|_| !in_one));
            self.characterized |= self.last.is_empty();
        }
        self.saved |= mentions(text, b"SAVEPOINT");
    }

    /// A relayed query has succeeded, and a transaction is open.
    pub(super) fn query_succeeded(&mut self, text: &Bytes) {
        if let Some(opens) = canonical(text, &OPENS) {
            self.last = self.by.iter().copied().filter(|_| !self.in_one).chain([opens]).collect();
        }
    }

    /// An uninspected command is about to run.
    pub fn forget(&mut self) {
        (self.last, self.by, self.characterized) = (Vec::new(), Vec::new(), true);
    }

    /// The proxy has committed an autocommit statement, which has used up any characteristics.
    pub fn autocommitted(&mut self) {
        self.by.clear();
        self.characterized = false;
    }
}

/// The one of these statements that the text is, apart from comments around it.
fn canonical(text: &Bytes, statements: &[&'static str]) -> Option<&'static str> {
    let text = starts_with(text, &["BEGIN", "START", "SET"])
        .then(|| without_outer_comments(text.clone(), SqlMode::default()))?;
    let words = std::str::from_utf8(&text).ok()?.trim().trim_end_matches(';').split_ascii_whitespace();
    let words = words.map(str::to_ascii_uppercase).collect::<Vec<_>>().join(" ");
    statements.iter().copied().find(|statement| *statement == words)
}

/// Whether it may set characteristics for the next transaction only.
fn characterizes(text: &[u8]) -> bool {
    let says = |word: &[u8]| mentions(text, word);
    if !says(b"TRANSACTION") && !says(b"TX_") {
        return false;
    }
    let comment = says(b"/*") || says(b"--") || says(b"#");
    let mut words = text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let set = words.next().is_some_and(|word| word.eq_ignore_ascii_case(b"SET"));
    let scope = words.next().unwrap_or_default();
    let of_session = scope.eq_ignore_ascii_case(b"SESSION") || scope.eq_ignore_ascii_case(b"GLOBAL");
    let starts = starts_with(text, &["SET"]) || comment && says(b"SET");
    let more = comment || says(b",");
    starts && (more || !set || !of_session)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opens(text: &'static [u8]) -> Option<&'static str> {
        canonical(&text.into(), &OPENS)
    }

    #[test]
    fn only_the_first_statement_knows_how_its_transaction_began() {
        let mut start = TransactionStart::default();
        for (sql, (before, after), opening) in [
            (LEVELS[3], (false, false), Some(vec![])),
            ("begin", (false, true), Some(vec![LEVELS[3]])),
            ("DELETE FROM t", (true, true), Some(vec![LEVELS[3], "BEGIN"])),
            ("COMMIT", (true, false), None),
            ("DELETE FROM t", (false, false), Some(vec![])),
        ] {
            start.command_received(Some(&sql.into()), before);
            assert_eq!(start.opening(before), opening, "{sql}");
            if after {
                start.query_succeeded(&sql.into());
            }
        }
    }

    #[test]
    fn only_a_plain_begin_is_repeatable() {
        assert_eq!(opens(b"/* a */ BEGIN /* b */"), Some("BEGIN"));
        assert_eq!(opens(b" begin ;"), Some("BEGIN"));
        assert_eq!(opens(b"START  TRANSACTION\nREAD ONLY"), Some("START TRANSACTION READ ONLY"));
        for other in [
            &b"BEGIN; UPDATE t SET v = 1"[..],
            b"START TRANSACTION WITH CONSISTENT SNAPSHOT",
            b"BEGIN NOT ATOMIC UPDATE t SET v = 1; END",
            b"BEGIN /*! NOT ATOMIC END */",
            b"SET autocommit = 0",
        ] {
            assert_eq!(opens(other), None, "{}", other.escape_ascii());
        }
    }

    #[test]
    fn next_transaction_characteristics_are_detected() {
        for text in [
            &b"SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"[..],
            b"set @@transaction_isolation = 'SERIALIZABLE'",
            b"SET SESSION sql_mode = '', @@tx_isolation = 'SERIALIZABLE'",
            b"SET TRANSACTION ISOLATION LEVEL SERIALIZABLE /* not the session's */",
            b"-- x\nSET TRANSACTION READ ONLY",
            b"/*! SET TRANSACTION READ ONLY */",
        ] {
            assert!(characterizes(text), "{}", text.escape_ascii());
        }
        for text in [
            &b"SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE"[..],
            b"SET autocommit = 0",
            b"SELECT @@tx_isolation",
        ] {
            assert!(!characterizes(text), "{}", text.escape_ascii());
        }
    }
}
