//! How the open transaction began, so that the proxy can end it and begin it again unnoticed.

use super::{Command, Connection, statement::parts::without_outer_comments};
use crate::wire::{
    mysql::{command, scan},
    text::mentions,
};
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
    pub saved: bool,
}

impl TransactionStart {
    /// The statements that begin the current command's transaction again. `None` if it may not be the first in it.
    pub fn opening(&self, in_transaction: bool) -> Option<Vec<&'static str>> {
        let is_opened = self.by.last().is_some_and(|last| OPENS.contains(last));
        (!self.characterized && is_opened == in_transaction).then(|| self.by.clone())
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

/// Updates the transaction-start state before each command.
pub fn note_command(conn: &mut Connection, command: &Command) {
    // These commands do nothing in the transaction.
    if matches!(
        command.code(),
        command::PING
            | command::STMT_PREPARE
            | command::STMT_CLOSE
            | command::STMT_RESET
            | command::STMT_SEND_LONG_DATA
    ) {
        return;
    }
    let in_one = conn.state.in_transaction();
    let ended = std::mem::replace(&mut conn.transaction_start.in_one, in_one) && !in_one;
    conn.transaction_start.characterized &= !ended;
    conn.transaction_start.saved &= !ended;
    let start = &mut conn.transaction_start;
    // A level that no BEGIN has followed may have applied to the last command, or may still be pending.
    start.characterized |= start.by.iter().any(|by| LEVELS.contains(by)) && start.last.is_empty() && !ended;
    start.by = std::mem::take(&mut start.last);
    if let Some(text) = conn.text_of(command) {
        conn.settings.isolation.note(&text, in_one);
        let start = &mut conn.transaction_start;
        if characterizes(&text) {
            start.last.extend(canonical(&text, &LEVELS).filter(|_| !in_one));
            start.characterized |= start.last.is_empty();
        }
        start.saved |= mentions(&text, b"SAVEPOINT");
    }
}

/// Records a relayed command that opened a transaction.
pub fn note_opened(conn: &mut Connection, command: &Command) {
    if command.code() == command::QUERY
        && conn.state.in_transaction()
        && let Some(opens) = conn.text_of(command).and_then(|text| canonical(&text, &OPENS))
    {
        let start = &mut conn.transaction_start;
        start.last = start.by.iter().copied().filter(|_| !start.in_one).chain([opens]).collect();
    }
}

/// The one of these statements that the text is, apart from comments around it.
fn canonical(text: &Bytes, statements: &[&'static str]) -> Option<&'static str> {
    let is = |word: &[u8]| scan::first_word(text).eq_ignore_ascii_case(word);
    let text = (is(b"BEGIN") || is(b"START") || is(b"SET"))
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
    let starts = scan::first_word(text).eq_ignore_ascii_case(b"SET") || comment && says(b"SET");
    let more = comment || says(b",");
    starts && (more || !set || !of_session)
}

#[cfg(test)]
mod tests {
    use super::{OPENS, canonical, characterizes};

    fn opens(text: &'static [u8]) -> Option<&'static str> {
        canonical(&text.into(), &OPENS)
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
