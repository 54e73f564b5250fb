//! How the open transaction began, so that the proxy can roll it back and begin it again unnoticed.
//!
//! That is possible only while nothing has run in it but a plain BEGIN, perhaps after a SET TRANSACTION ISOLATION LEVEL.
//!
//! The *opening statements* are those in `OPENS` and `LEVELS`. The proxy can send them again. *Characteristics* are the isolation
//! level and access mode that SET TRANSACTION gives to the next transaction only. If they were set in any other form than
//! `LEVELS`, the proxy cannot repeat them.

use atone_proxy_io::wire::{mysql::scan::starts_with, text::mentions};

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
///
/// Each command moves `through_current` to `before_current`. Only an opening statement fills `through_current` again:
///
/// | current command | `before_current` | `through_current` afterwards |
/// |---|---|---|
/// | `SET TRANSACTION ISOLATION LEVEL …` | empty | the SET |
/// | `BEGIN` | the SET | the SET and BEGIN |
/// | the first UPDATE | the SET and BEGIN | empty |
/// | the second UPDATE | empty | empty |
#[derive(Debug, Default)]
pub(crate) struct TransactionStart {
    /// The opening statements that end with the current command, if that is one.
    through_current: Vec<&'static str>,
    /// The opening statements that came directly before the current command.
    before_current: Vec<&'static str>,
    /// A transaction was open when the current command arrived.
    was_in_transaction: bool,
    /// Characteristics that the proxy cannot repeat may have been set for the open or next transaction.
    has_unrepeatable_characteristics: bool,
    /// A savepoint may exist. Without autocommit, the server does not report that as an open transaction.
    may_have_savepoint: bool,
}

impl TransactionStart {
    /// The statements that begin the current command's transaction again. `None` unless the command is certainly the first in it.
    /// `in_transaction` says that the server reports an open transaction.
    pub(crate) fn opening(&self, in_transaction: bool) -> Option<Vec<&'static str>> {
        self.is_first(in_transaction).then(|| self.before_current.clone())
    }

    /// Whether the current command is certainly the first in its transaction.
    ///
    /// It is if it directly follows the BEGIN of the open transaction, or if there is neither a BEGIN nor an open transaction.
    pub(crate) fn is_first(&self, in_transaction: bool) -> bool {
        let is_opened = self.before_current.last().is_some_and(|last| OPENS.contains(last));
        !self.has_unrepeatable_characteristics && is_opened == in_transaction
    }

    /// Whether the current command has this text and only begins a transaction, for which no characteristics were set.
    pub(super) fn is_plain_begin(&self, text: &[u8]) -> bool {
        matches!(canonical(text, &OPENS), Some("BEGIN" | "START TRANSACTION"))
            && self.before_current.is_empty()
            && !self.has_unrepeatable_characteristics
    }

    pub(crate) fn may_have_savepoint(&self) -> bool {
        self.may_have_savepoint
    }

    /// Follows a command with this text. `in_transaction` says whether a transaction is open when it arrives.
    pub(super) fn command_received(&mut self, text: &[u8], in_transaction: bool) {
        let has_ended = self.was_in_transaction && !in_transaction;
        self.was_in_transaction = in_transaction;
        if has_ended {
            self.has_unrepeatable_characteristics = false;
            self.may_have_savepoint = false;
        } else {
            // The lists still describe the previous command. If that followed one of `LEVELS` and was no opening statement, the
            // level may have applied to it, or may still be pending. The proxy cannot tell which, so it cannot repeat the level.
            let followed_level = self.before_current.iter().any(|statement| LEVELS.contains(statement));
            if followed_level && self.through_current.is_empty() {
                self.has_unrepeatable_characteristics = true;
            }
        }
        self.before_current = std::mem::take(&mut self.through_current);
        if text.is_empty() {
            return;
        }

        // One of `LEVELS` outside a transaction is an opening statement. Any other way to set characteristics cannot be repeated.
        if characterizes(text) {
            match canonical(text, &LEVELS) {
                Some(level) if !in_transaction => self.through_current.push(level),
                Some(_) | None => self.has_unrepeatable_characteristics = true,
            }
        }
        self.may_have_savepoint |= mentions(text, b"SAVEPOINT");
    }

    /// A relayed query has succeeded, and a transaction is open. If the query is one of `OPENS`, it is added to the opening
    /// statements. Those before it are dropped if a transaction was open already.
    pub(super) fn query_succeeded(&mut self, text: &[u8]) {
        if let Some(opens) = canonical(text, &OPENS) {
            let earlier = if self.was_in_transaction { &[] } else { self.before_current.as_slice() };
            self.through_current = [earlier, &[opens]].concat();
        }
    }

    /// From now on, the transaction cannot be begun again. That is so if an uninspected command is about to run, for example.
    pub(crate) fn forget(&mut self) {
        self.through_current = Vec::new();
        self.before_current = Vec::new();
        self.has_unrepeatable_characteristics = true;
    }

    /// The proxy has committed an autocommit statement, which has used up any characteristics.
    pub(crate) fn autocommitted(&mut self) {
        self.before_current.clear();
        self.has_unrepeatable_characteristics = false;
    }
}

/// Returns the entry of `statements` that equals a plan's text, apart from case, spaces and a final semicolon. A plan's text has
/// ` /**/` in place of any comment behind that semicolon.
fn canonical(text: &[u8], statements: &[&'static str]) -> Option<&'static str> {
    let text = text.strip_suffix(b" /**/").unwrap_or(text);
    let text = std::str::from_utf8(text).ok()?.trim().trim_end_matches(';');
    let is_text = |statement: &&str| {
        let mut words = text.split_ascii_whitespace();
        let starts_alike = statement
            .split(' ')
            .all(|expected| words.next().is_some_and(|word| word.eq_ignore_ascii_case(expected)));
        starts_alike && words.next().is_none()
    };
    statements.iter().copied().find(is_text)
}

/// Whether the statement may set characteristics for the next transaction only.
fn characterizes(text: &[u8]) -> bool {
    let says = |word: &[u8]| mentions(text, word);

    // The forms are `SET TRANSACTION …`, and assignments such as `SET @@transaction_isolation` or `SET @@tx_isolation`.
    if !says(b"TRANSACTION") && !says(b"TX_") {
        return false;
    }

    // Any SET with those words counts, except a lone SET SESSION or SET GLOBAL, which sets lasting defaults. A comment may hide
    // the SET or its scope, and a comma may add an assignment.
    let has_comment = says(b"/*") || says(b"--") || says(b"#");
    let may_be_set = starts_with(text, &["SET"]) || (has_comment && says(b"SET"));
    let mut words = text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let verb = words.next().unwrap_or_default();
    let scope = words.next().unwrap_or_default();
    let sets_default = verb.eq_ignore_ascii_case(b"SET")
        && (scope.eq_ignore_ascii_case(b"SESSION") || scope.eq_ignore_ascii_case(b"GLOBAL"));
    let only_sets_default = sets_default && !has_comment && !says(b",");
    may_be_set && !only_sets_default
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opens(text: &'static [u8]) -> Option<&'static str> {
        let sql = crate::plan::Plans::new(Default::default()).read(text.into(), None);
        canonical(sql.plan.session_text(), &OPENS)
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
            start.command_received(sql.as_bytes(), before);
            assert_eq!(start.opening(before), opening, "{sql}");
            if after {
                start.query_succeeded(sql.as_bytes());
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
