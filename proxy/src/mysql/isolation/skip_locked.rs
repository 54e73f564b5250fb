//! Makes SKIP LOCKED also skip rows that have only a global lock, which the database does not know.
//!
//! The session releases the row locks that it just took. The service account briefly locks the rows in
//! question, and the key query runs again. The database itself then skips them, so LIMIT and ORDER BY keep
//! their meaning.
//!
//! InnoDB keeps row locks after ROLLBACK TO SAVEPOINT, so they can be released only if the read is the whole
//! transaction. Otherwise the rows stay locked and are excluded by key. Their holder's undo must then wait
//! for this transaction to end.

use super::{
    locking_reads::Read,
    row_locks::{LockFailure, Taken, wanted},
};
use crate::{
    backend::{Entry, Hold},
    isolation::{lock_check::HELD_ROWS_PER_ATTEMPT, locks::lock_key, skip_locked::SkipAttempts},
    mysql::{Command, End, QueryResult, Session},
    txn::ClientError,
    wire::{
        mysql::{
            capability::{AUTOCOMMIT, IN_TRANS},
            command, packet, scan,
        },
        text::mentions,
    },
};
use atone_undo_log::{mysql::capture, table::Captured};
use std::sync::Arc;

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
    characterized: bool,
    /// A savepoint may exist. Without autocommit, the server does not report that as an open transaction.
    saved: bool,
}

impl TransactionStart {
    /// Whether the current command is the first in its transaction.
    pub fn begins(&self) -> bool {
        self.by.is_some()
    }

    /// An uninspected command is about to run.
    pub fn forget(&mut self) {
        (self.last, self.by, self.characterized) = (None, None, true);
    }
}

/// How to release the row locks.
#[derive(Clone, Copy)]
enum LockRelease {
    /// ROLLBACK. The next statement opens a transaction by itself.
    RollBack,
    /// ROLLBACK, then this opening statement.
    Reopen(&'static str),
}

/// Rows that other global transactions hold.
struct HeldLocks {
    rows: Vec<usize>,
    /// The client's error if they cannot be skipped.
    failure: ClientError,
}

impl Session {
    /// Updates the transaction-start state before each command.
    pub fn note_command(&mut self, command: &Command) {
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
        let in_one = self.state.in_transaction();
        let ended = std::mem::replace(&mut self.transaction_start.in_one, in_one) && !in_one;
        self.transaction_start.characterized &= !ended;
        self.transaction_start.saved &= !ended;
        self.transaction_start.by = self.transaction_start.last.take();
        if let Some(text) = self.text_of(command) {
            self.settings.isolation.note(&text, in_one);
            self.transaction_start.characterized |= characterizes(&text);
            self.transaction_start.saved |= mentions(&text, b"SAVEPOINT");
        }
    }

    /// Records a relayed command that opened a transaction.
    pub fn note_opened(&mut self, command: &Command) {
        if command.code() == command::QUERY && self.state.in_transaction() {
            self.transaction_start.last = self.text_of(command).and_then(|text| opens(&text));
        }
    }

    /// Locks the read's rows that have neither a row lock nor a global lock.
    pub async fn skip_locked(
        &mut self,
        read: &Read<'_>,
        autocommit: bool,
        most: usize,
    ) -> Result<Result<Taken, LockFailure>, End> {
        let how = self.lock_release(autocommit).await?;
        let mut hold = None;
        let taken = self.lock_free_rows(read, (autocommit, most), how, &mut hold).await;
        if let Some(hold) = hold {
            hold.end().await;
        }
        taken
    }

    async fn lock_free_rows(
        &mut self,
        read: &Read<'_>,
        (autocommit, most): (bool, usize),
        mut how: Option<LockRelease>,
        hold: &mut Option<Hold>,
    ) -> Result<Result<Taken, LockFailure>, End> {
        let (mut attempts, mut passed, mut begins) = (SkipAttempts::default(), Vec::new(), autocommit);
        loop {
            let (taken, met) =
                match Hold::during(hold, self.lock_and_check(read, begins, most, &passed)).await? {
                    Ok((taken, None)) => return Ok(Ok(taken)),
                    Ok((taken, Some(met))) => (taken, met),
                    Err(not) => return Ok(Err(not)),
                };
            let key = |at: &usize| lock_key(&taken.rows[*at].0.name, &taken.rows[*at].1.key);
            if let Some(way) = how.filter(|_| attempts.with(met.rows.iter().map(key)).is_ok()) {
                if let Err(why) = Hold::during(hold, self.release_row_locks(way)).await? {
                    return Ok(Err(LockFailure::Refused(met.failure.because(&why))));
                }
                if !self.hold_rows(read, &taken, &met, hold).await {
                    how = None;
                }
                continue;
            }
            (how, begins) = (None, false);
            passed.extend(met.rows.iter().map(|at| taken.rows[*at].clone()));
            if passed.len() > self.resource.max_rows {
                let why = format!(
                    "SKIP LOCKED found over {} globally locked rows (max_rows)",
                    self.resource.max_rows
                );
                return Ok(Err(LockFailure::Refused(met.failure.because(&why))));
            }
        }
    }

    async fn lock_and_check(
        &mut self,
        read: &Read<'_>,
        autocommit: bool,
        most: usize,
        passed: &[(Arc<Entry>, Captured)],
    ) -> Result<Result<(Taken, Option<HeldLocks>), LockFailure>, End> {
        let taken = match self.lock_bounded(read, autocommit, most, passed).await? {
            Ok(taken) => taken,
            Err(not) => return Ok(Err(not)),
        };
        let met = self.find_held(read, &taken).await;
        Ok(met.map(|met| (taken, met)).map_err(LockFailure::Refused))
    }

    /// Decides, before the read opens a transaction, how to release its locks. `None`: the transaction has
    /// done more, or cannot be reopened identically.
    async fn lock_release(&mut self, autocommit: bool) -> Result<Option<LockRelease>, End> {
        if self.transaction_start.characterized || self.state.tracked {
            return Ok(None);
        }
        if autocommit {
            return Ok(Some(LockRelease::RollBack));
        }
        let nothing = self.branch.is_none() && self.local_writes.is_clear() && self.state.aborted.is_none();
        if self.state.in_transaction() {
            return Ok(self.transaction_start.by.filter(|_| nothing).map(LockRelease::Reopen));
        }
        // Autocommit is off, and an earlier error would have hidden an open transaction.
        let ping = packet::frames(&[command::PING], 0).0;
        let QueryResult::Ok(ok, _) = self.server.run_raw(&ping).await? else { return Err(End::Done) };
        let none = ok.status & (IN_TRANS | AUTOCOMMIT) == 0 && !self.transaction_start.saved;
        Ok((none && nothing).then_some(LockRelease::RollBack))
    }

    async fn release_row_locks(&mut self, how: LockRelease) -> Result<Result<(), String>, End> {
        let mut statements = vec!["ROLLBACK AND NO CHAIN NO RELEASE"];
        if let LockRelease::Reopen(by) = how {
            statements.push(by);
        }
        for result in self.server.query(&statements).await? {
            match result {
                QueryResult::Ok(ok, _) => self.state.status = ok.status,
                QueryResult::Error(error) => {
                    return Ok(Err(format!("Its row lock could not be released: {}", error.message())));
                }
                QueryResult::Rows(_) | QueryResult::TooMany => return Err(End::Done),
            }
        }
        Ok(Ok(()))
    }

    /// Finds the rows that global transactions hold. `None`: all are free.
    async fn find_held(&mut self, read: &Read<'_>, taken: &Taken) -> Result<Option<HeldLocks>, ClientError> {
        let keys = taken.rows.iter().map(|(entry, row)| lock_key(&entry.name, &row.key)).collect();
        let held = self.lock_check().held_rows(wanted(read, taken), keys, HELD_ROWS_PER_ATTEMPT).await;
        let held = held.map_err(|error| self.lock_error(&error))?;
        Ok(held.map(|held| HeldLocks { rows: held.rows, failure: self.lock_error(&held.conflict) }))
    }

    /// Has the service account lock those of the rows that are unlocked. Returns false if it cannot, or has
    /// held them too long.
    async fn hold_rows(
        &mut self,
        read: &Read<'_>,
        taken: &Taken,
        met: &HeldLocks,
        hold: &mut Option<Hold>,
    ) -> bool {
        if hold.is_none() {
            *hold = Hold::begin(&self.resource.backend).await.ok();
        }
        let Some(held) = hold else { return false };
        for (entry, table) in read.tables.iter().flatten() {
            let own = met.rows.iter().map(|at| &taken.rows[*at]).filter(|(of, _)| of.name == entry.name);
            let rows: Vec<&Captured> = own.map(|(_, row)| row).collect();
            let keys = capture::keys_of(table, rows);
            if !keys.is_empty() && !held.take((entry, table), &keys, false).await.unwrap_or(false) {
                return false;
            }
        }
        true
    }
}

/// The canonical form of a plain opening statement.
fn opens(text: &[u8]) -> Option<&'static str> {
    let text = std::str::from_utf8(text).ok()?.trim().trim_end_matches(';');
    let read_kind_of: Vec<String> = text.split_ascii_whitespace().map(str::to_ascii_uppercase).collect();
    let read_kind_of = read_kind_of.join(" ");
    OPENS.into_iter().find(|opens| *opens == read_kind_of)
}

/// Whether it may set characteristics for the next transaction only.
fn characterizes(text: &[u8]) -> bool {
    let says = |word: &[u8]| mentions(text, word);
    if !says(b"TRANSACTION") && !says(b"TX_") {
        return false;
    }
    let comment = says(b"/*") || says(b"--") || says(b"#");
    let mut read_kind_of = text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let set = read_kind_of.next().is_some_and(|word| word.eq_ignore_ascii_case(b"SET"));
    let scope = read_kind_of.next().unwrap_or_default();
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
