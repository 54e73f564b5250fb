//! How the open transaction began, so that the proxy can end it and begin it again unnoticed.

use super::{Command, Connection};
use crate::wire::{
    mysql::{command, scan},
    text::mentions,
};

/// Statements that only open a transaction.
const OPENS: [&str; 5] = [
    "BEGIN",
    "BEGIN WORK",
    "START TRANSACTION",
    "START TRANSACTION READ WRITE",
    "START TRANSACTION READ ONLY",
];

/// How the transaction began, as long as nothing else has run in it.
#[derive(Debug, Default)]
pub struct TransactionStart {
    /// The last command was this opening statement.
    last: Option<&'static str>,
    /// The command before the current one was this opening statement.
    by: Option<&'static str>,
    /// A transaction was open when the last command arrived.
    in_one: bool,
    /// SET TRANSACTION may have set characteristics for the next transaction only.
    pub characterized: bool,
    /// A savepoint may exist. Without autocommit, the server does not report that as an open transaction.
    pub saved: bool,
}

impl TransactionStart {
    /// The statement that opened the transaction, if the current command is its first.
    pub fn opened_by(&self) -> Option<&'static str> {
        self.by
    }

    /// An uninspected command is about to run.
    pub fn forget(&mut self) {
        (self.last, self.by, self.characterized) = (None, None, true);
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
    conn.transaction_start.by = conn.transaction_start.last.take();
    if let Some(text) = conn.text_of(command) {
        conn.settings.isolation.note(&text, in_one);
        conn.transaction_start.characterized |= characterizes(&text);
        conn.transaction_start.saved |= mentions(&text, b"SAVEPOINT");
    }
}

/// Records a relayed command that opened a transaction.
pub fn note_opened(conn: &mut Connection, command: &Command) {
    if command.code() == command::QUERY && conn.state.in_transaction() {
        conn.transaction_start.last = conn.text_of(command).and_then(|text| opens(&text));
    }
}

/// The canonical form of a plain opening statement.
fn opens(text: &[u8]) -> Option<&'static str> {
    let text = std::str::from_utf8(text).ok()?.trim().trim_end_matches(';');
    let words: Vec<String> = text.split_ascii_whitespace().map(str::to_ascii_uppercase).collect();
    let words = words.join(" ");
    OPENS.into_iter().find(|opens| *opens == words)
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
    use super::{characterizes, opens};

    #[test]
    fn only_a_plain_begin_is_repeatable() {
        assert_eq!(opens(b" begin ;"), Some("BEGIN"));
        assert_eq!(opens(b"START  TRANSACTION\nREAD ONLY"), Some("START TRANSACTION READ ONLY"));
        for other in [
            &b"BEGIN; UPDATE t SET v = 1"[..],
            b"START TRANSACTION WITH CONSISTENT SNAPSHOT",
            b"BEGIN NOT ATOMIC UPDATE t SET v = 1; END",
            b"/* a */ BEGIN",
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
