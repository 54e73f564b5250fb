//! SELECT … SKIP LOCKED passes over rows that only a global transaction holds, too: their branch is committed locally, so that the
//! database does not know. The row locks just taken are let go of, the proxy's own account locks the rows in question for
//! a moment, and the rows are asked for again. It is the database that passes over them then, so that LIMIT and ORDER BY mean
//! what they should; and what comes now is asked about as before.
//!
//! InnoDB keeps row locks after ROLLBACK TO SAVEPOINT. They are let go of with the local transaction, which can be only where the
//! read is all of it. Elsewhere they are kept, as are those of any row that InnoDB has looked at, and the rows are left out by their
//! keys. That is the second choice: the undo of those who hold the rows waits for the end of the local transaction then.

use super::locking_reads::{LockFailure, Read, Taken, wanted};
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

/// Statements that open a local transaction, and do nothing besides.
const OPENS: [&str; 5] = [
    "BEGIN",
    "BEGIN WORK",
    "START TRANSACTION",
    "START TRANSACTION READ WRITE",
    "START TRANSACTION READ ONLY",
];

/// How the local transaction was opened, as long as nothing else was said in it.
#[derive(Debug, Default)]
pub struct TransactionStart {
    /// The last command opened it by these words.
    last: Option<&'static str>,
    /// So did the one before that which is under way.
    by: Option<&'static str>,
    /// One was open when the last command came.
    in_one: bool,
    /// How the next one is to be was said for that one alone, perhaps.
    characterized: bool,
    /// A savepoint may have been set: without autocommit the server does not call that an open local transaction.
    saved: bool,
}

impl TransactionStart {
    /// Does the command that is under way come first in a local transaction?
    pub fn begins(&self) -> bool {
        self.by.is_some()
    }

    /// A command comes that is not looked at.
    pub fn forget(&mut self) {
        (self.last, self.by, self.characterized) = (None, None, true);
    }
}

/// How row locks are let go of.
#[derive(Clone, Copy)]
enum LockRelease {
    /// By a ROLLBACK; what comes next opens a local transaction by itself.
    RollBack,
    /// And by opening another by these words.
    Reopen(&'static str),
}

/// Rows that others hold globally.
struct HeldLocks {
    rows: Vec<usize>,
    /// What the client is told if they cannot be passed over.
    failure: ClientError,
}

impl Session {
    /// Before each command.
    pub fn note_command(&mut self, command: &Command) {
        // These do nothing within the local transaction.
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
            self.transaction_start.characterized |= characterizes(&text);
            self.transaction_start.saved |= mentions(&text, b"SAVEPOINT");
        }
    }

    /// A command was passed on, and was done.
    pub fn note_opened(&mut self, command: &Command) {
        if command.code() == command::QUERY && self.state.in_transaction() {
            self.transaction_start.last = self.text_of(command).and_then(|text| opens(&text));
        }
    }

    /// Locks the rows of such a read that nobody else holds, neither in the database nor globally.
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
                let why = format!("SKIP LOCKED met over {} such rows (max_rows)", self.resource.max_rows);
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

    /// Asked before the read, which may open a local transaction. None: they cannot be let go of, since it has done more than this
    /// read, or would not be the same if it were opened again.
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
        // Without autocommit. An error would not have told that something is open.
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
                    return Ok(Err(format!("It could not be let go of: {}", error.message())));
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

    /// Our own account locks these rows, those that nobody else has locked. False: it cannot, or not any longer.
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

/// The words by which a statement opens a local transaction.
fn opens(text: &[u8]) -> Option<&'static str> {
    let text = std::str::from_utf8(text).ok()?.trim().trim_end_matches(';');
    let read_kind_of: Vec<String> = text.split_ascii_whitespace().map(str::to_ascii_uppercase).collect();
    let read_kind_of = read_kind_of.join(" ");
    OPENS.into_iter().find(|opens| *opens == read_kind_of)
}

/// May it say how the next local transaction is to be, and only that one?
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
