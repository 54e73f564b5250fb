//! Runs a statement outside any global transaction whose rows the proxy cannot determine, such as a CALL. Only the names in it
//! are known.
//!
//! The names give its *reach*: the tables that it may write, through views, routines and triggers too. The statement is relayed,
//! and then checked against the undecided rows of those tables, or of the whole database if even the reach is unknown.
//!
//! In a transaction, the statement adds *entries* to the write set, and those are checked before the commit. A statement whose
//! reply makes the client act on rows is checked at once. That is a routine that returns the rows of a locking read, or a
//! *claim*, which takes jobs from a table with SKIP LOCKED or LIMIT.
//!
//! Two things need more than that check. A `Behavior` says whether the statement or its routines do them:
//!
//! * A *search* chooses rows by a condition. It misses a row that met the condition only before an undecided change, so it is
//!   checked for such hidden rows too.
//! * SKIP LOCKED must pass the undecided rows (`Skipped`), which have no row lock. The proxy excludes them in the statement's
//!   text, or takes a *hold*: the service account locks them for a short time.
//!
//! A `Behavior` also says whether the statement claims rows or skips duplicates.
//!
//! `Rerun` says whether a run can be taken back. `Rerun::after_miss` takes it back and returns true if the statement may run
//! again, and `Attempt::Repeat` then asks the caller for that run.

use super::{
    check::{LockVerdict, check_so_far, check_statement},
    commit::{fail_all, finish_or_repeat},
    fenced::{commits_by_itself, run_fenced},
    skipped_duplicates::entries_for_skipped,
};
use crate::plan::Plan;
use crate::{
    capture::Attempt,
    error::DEADLOCK,
    isolation::{Behavior, Rerun, Skipped},
    link::{Check, Command, End, Link, NO_ROWS, PendingDiagnostics, RunInTransaction, run_in_transaction},
    plan::Sql,
    reach::{SideEffect, reach_by, reach_of, reach_unless, side_effect},
    replica::only_reads_on_replica,
    reserve::reserve_for_routines,
    settings::{SETTING, Settings},
    sql_prepare::{executed_sql, invalidate_prepared, named_or_own, stays_within},
    statement::{Statement, WriteInput},
    transaction::{Transaction, WriteEntry},
};
use crate::{
    error,
    isolation::{AfterRun, check_key_error_within},
    link::last_payload,
};
use atone_proxy_branch::ClientError;
use atone_proxy_database::{Hold, Reach};
use atone_proxy_io::wire::{
    mysql::{packet::HEADER, reply::OkPacket},
    text::places,
};
use atone_proxy_isolation::{
    BUFFER_LIMIT, lock_check::LockRequest, locks::Locks, read_errors::may_depend_on_rows,
};
use atone_sql::stored_code::OwnSearches;
use std::sync::Arc;

/// Where an ERR payload has its SQLSTATE.
const SQLSTATE: std::ops::Range<usize> = 4..9;
/// The first byte of an OK payload, and that of an ERR payload.
const OK: u8 = 0;
const ERR: u8 = 0xff;
/// Errors that reveal no data: lock wait timeout, deadlock, KILL QUERY and NOWAIT. The client has no rows to act on after one of
/// these, so the statement's check can wait for the commit.
const REVEALS_NOTHING: [u16; 4] = [1205, 1213, 1317, 3572];

/// How [`run_unparsed`] may treat a statement's text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Treat {
    /// It is one INSERT, UPDATE or DELETE, whose text the proxy may rewrite.
    AsOneWrite,
    /// It may be any statement, or its text must not be rewritten as that of a write.
    AsOpaque,
}

/// One run of a statement, and the check of the tables that it may reach.
pub(crate) async fn run_unparsed(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    treat: Treat,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    // On a replica, a read or CALL that locks no row and writes no protected table has nothing to check.
    if only_reads_on_replica(link, statement).await? {
        return tx.relay(link, &statement.command).await.map(|_| Attempt::Answered);
    }

    // No check can come before a commit inside the statement, so it runs behind a fence, which keeps global transactions out of
    // its tables. Under LOCK TABLES the table locks do that already (`run_under_table_locks`).
    if !link.state.tables_locked() && commits_by_itself(link, &statement.sql).await {
        return Box::pin(run_fenced(link, tx, statement)).await.map(|()| Attempt::Answered);
    }

    // Find its reach. If the session's settings are not known, they are `predicted` from a cache, and confirmed when the
    // statement is sent.
    let predicted = link.predicted_settings();
    let mut reach = match &predicted {
        Some(predicted) => reach_by(link, predicted, statement).await,
        None => reach_of(link, statement).await?,
    };
    if predicted.is_some() && reach.is_nothing() {
        // With the session's real default schema it may reach some tables.
        reach = reach_of(link, statement).await?;
    }
    run_reaching(link, tx, reach, predicted.as_deref(), statement, treat, rerun).await
}

/// Executes a prepared statement whose text was too large for the proxy to keep. It may write any table.
pub(crate) async fn run_oversized(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let attempt = run_reaching(link, tx, Reach::Everything, None, statement, Treat::AsOpaque, rerun).await?;
    // It may have been DDL.
    link.mysql.catalog.forget();
    Ok(attempt)
}

/// Whether the statement is a read that returns rows which it locks.
pub(crate) async fn is_locking_read(link: &mut Link, sql: &Sql) -> Result<bool, End> {
    let sql = executed_sql(link, &sql.plan).unwrap_or_else(|| sql.clone());
    let plan = &sql.plan;
    if plan.may_be_multi_statement() || !plan.is_plain_read() {
        return Ok(false);
    }

    // `may_lock` is a quick test with false positives, and `is_surely_free` rules some of them out. The lock may also be in a
    // view or function.
    let has_locking_clause = plan.may_lock() && !plan.is_surely_free();
    Ok(has_locking_clause || side_effect(link, &sql).await? == SideEffect::Locks)
}

/// Whether a statement has SKIP LOCKED, itself or in what it reaches. Its parameters and its own searches do not matter for that,
/// so both are left out.
pub(crate) async fn skips_locked(link: &Link, sql: &Sql) -> bool {
    let settings = link.settings.current().map(Arc::as_ref);
    let behavior = Box::pin(Behavior::of(link, settings, sql, Vec::new(), OwnSearches::Awaited)).await;
    behavior.is_ok_and(|behavior| behavior.skips.is_some())
}

/// One run of a statement whose `reach` was computed from settings that may be only `predicted`.
async fn run_reaching(
    link: &mut Link,
    tx: &mut Transaction,
    reach: Reach,
    predicted: Option<&Settings>,
    statement: &Statement,
    treat: Treat,
    rerun: &mut Rerun,
) -> Result<Attempt, End> {
    let answered = |()| Attempt::Answered;
    let command = &statement.command;
    let plan = statement.plan();

    let may_change_session_unseen = plan.may_be_multi_statement() || !stays_within(link, plan);
    if may_change_session_unseen {
        // Anything but a single read or write, or the EXECUTE of one, may set savepoints or prepare statements where the proxy
        // cannot see it.
        tx.writes.forget_savepoints();
        invalidate_prepared(link, plan, &reach);
    }
    if link.state.tables_locked() {
        return run_under_table_locks(link, tx, &reach, statement).await.map(answered);
    }

    // A multi-statement or an EXECUTE may hide a COMMIT, so the transaction's earlier writes are checked now.
    let may_commit_unseen =
        plan.may_be_multi_statement() || (plan.starts_with(&["EXECUTE"]) && may_change_session_unseen);
    if may_commit_unseen && let Check::Failed(failure) = check_so_far(link, tx).await? {
        return link.fail(&failure).await.map(answered);
    }
    if reach.is_nothing() {
        return tx.relay(link, command).await.map(|_| Attempt::Answered);
    }

    // Find out what it may do, and tell `rerun` how a run can be taken back.
    let behavior = match behavior_of(link, tx, statement, &reach, predicted).await {
        Ok(behavior) => behavior,
        // Without its searches, no later check would notice a row that it misses.
        Err(failure) => return link.fail(&failure).await.map(answered),
    };
    let is_checked_at_once = is_checked_at_once(link, statement, &behavior).await;
    let has_written = !tx.writes.is_clear();
    behavior.set_up(rerun, link, command, has_written).await?;

    // Wait for the rows that it searches for.
    let mut run = Run { statement, reach, predicted, behavior, is_checked_at_once, searched: Vec::new() };
    let Some(searched) = run.await_searched_rows(link, tx).await? else { return Ok(Attempt::Answered) };
    run.searched = searched;

    // With SKIP LOCKED, keep it from the undecided rows. It has no xid (`None`), so it skips those of all global transactions.
    let skipped = Box::pin(Skipped::of(link, None, &run.reach, rerun)).await;
    let rewritten = run.without_skipped_rows(link, &skipped, treat).await?;

    // A rewritten write leaves the undecided rows out, but may still lock them in passing. In autocommit that delays no undo for
    // long, so it needs no hold.
    let needs_hold = rewritten.is_none() || !link.state.autocommits();
    let hold = if needs_hold { Box::pin(skipped.hold(link)).await } else { None };

    // Run it. The check of a duplicate-key error needs to know the moment before the write.
    let sent = rewritten.as_ref().map_or(command, |query| &query.command);
    tx.write_mark = link.resource.undecided.mark();
    if link.state.autocommits() {
        run.in_autocommit(link, tx, sent, hold, rerun).await
    } else {
        run.in_transaction(link, tx, sent, hold, rerun).await
    }
}

/// What the statement and its routines may do. It fails if the stored code cannot be looked up.
async fn behavior_of(
    link: &mut Link,
    tx: &Transaction,
    statement: &Statement,
    reach: &Reach,
    predicted: Option<&Settings>,
) -> Result<Behavior, ClientError> {
    // Without settings, the result is the behavior of an unknown statement. One whose reach is unknown gets that too.
    let current = link.settings.current().cloned();
    let settings = predicted.or(current.as_deref()).filter(|_| *reach != Reach::Everything);
    let arguments = link.params_of(&statement.command).unwrap_or_default();

    // `tx.miss_check` is the pending check for rows that were hidden from the statement's own condition. If it is set, the
    // statement's plan has already waited for those rows. Otherwise that condition counts as a search too.
    let own_searches = if tx.miss_check.is_some() { OwnSearches::Awaited } else { OwnSearches::Wanted };
    let behavior = Box::pin(Behavior::of(link, settings, &statement.sql, arguments, own_searches)).await;
    behavior.map_err(|error| ClientError::backend(&error))
}

/// Whether the lock check must come before the reply, because the client may act on the rows that the statement has taken.
async fn is_checked_at_once(link: &Link, statement: &Statement, behavior: &Behavior) -> bool {
    let client_may_act_on_rows =
        behavior.is_claim || Box::pin(returns_locked_rows(link, &statement.sql)).await;

    // Such a check needs a buffered reply. LOAD DATA requests a file midway, so its reply cannot be buffered.
    client_may_act_on_rows && !may_load(statement.plan().text())
}

/// Whether a statement of unknown reach must wait for the undecided rows of all tables. Two kinds do not. One loads data, by
/// INSERT, REPLACE, LOAD or BINLOG: any rollback in the database could fail its run, so under steady rollbacks it would never
/// finish. The other is a query of the `sys` schema, by which a DBA looks for the cause of a wait.
fn may_search_anywhere(plan: &Plan) -> bool {
    let reads_sys = plan.is_plain_read()
        && plan.names().is_some_and(|names| names.qualifiers.iter().any(|one| one == "sys"));
    !(plan.starts_with(&["INSERT", "REPLACE", "LOAD", "BINLOG"]) || reads_sys)
}

/// Whether the statement may return the result of a locking read, directly or from a routine.
async fn returns_locked_rows(link: &Link, sql: &Sql) -> bool {
    let plan = named_or_own(link, sql).plan;
    if plan.is_write() {
        return false;
    }
    match plan.names() {
        Some(names) => link.mysql.calls_lock(names).await,
        None => true,
    }
}

/// A statement that writes at most the tables of `reach`, provided the settings are as `predicted`.
struct Run<'a> {
    statement: &'a Statement,
    reach: Reach,
    predicted: Option<&'a Settings>,
    behavior: Behavior,
    /// The lock check comes before the reply, and not only before the commit.
    is_checked_at_once: bool,
    /// The entries for the searches of its routines.
    searched: Vec<WriteEntry>,
}

impl Run<'_> {
    /// Whether the settings are still only predicted, so that they must be queried together with the statement.
    fn reads_settings(&self, link: &Link) -> bool {
        self.predicted.is_some() && link.settings.current().is_none()
    }

    /// Waits for the undecided rows that the statement's searches may choose. Returns the entries by which those searches are
    /// checked after the run. `None`: the wait has failed, and the client has its error.
    async fn await_searched_rows(
        &self,
        link: &mut Link,
        tx: &mut Transaction,
    ) -> Result<Option<Vec<WriteEntry>>, End> {
        let Behavior { searches, literals, .. } = &self.behavior;
        let mut searched = Vec::new();
        if !searches.is_empty()
            && (self.reach != Reach::Everything || may_search_anywhere(self.statement.plan()))
        {
            let reserved = Box::pin(reserve_for_routines(link, tx, searches, literals, &self.reach)).await?;
            let Some(of_routines) = reserved else { return Ok(None) };
            searched = of_routines;
        }

        // The plan may have waited for the rows of the statement's own condition already, and has left their check.
        if let Some((check, literals)) = tx.miss_check.take() {
            searched.push(WriteEntry::Searched(Box::new(check), literals));
        }
        Ok(Some(searched))
    }

    /// The write with a condition that leaves out the `skipped` rows. `None` if it stays as it is. Only a single write that
    /// changes all rows that it locks is rewritten.
    async fn without_skipped_rows(
        &self,
        link: &mut Link,
        skipped: &Skipped,
        treat: Treat,
    ) -> Result<Option<Statement>, End> {
        if treat != Treat::AsOneWrite || !self.behavior.writes_what_it_locks || skipped.is_empty() {
            return Ok(None);
        }

        // A client that uses `session_track_transaction_info` would notice the query for the settings, below.
        if link.state.is_tracked() {
            return Ok(None);
        }

        // The rewrite must not rest on predicted settings, so this fetches the real ones unless they are known.
        let settings = link.settings().await?;
        let input = WriteInput::new(link, self.statement, settings);
        Ok(skipped.exclude(link, &self.statement.command, &input))
    }

    /// What the statement has written.
    ///
    /// `reply_payload` matters only if the whole reply is one OK packet, whose counts may show that no row was left unchanged or
    /// skipped. So the reply's first payload serves as well as its last. With any other payload, or an empty one for a reply that
    /// was not buffered, the entries cover all that the statement may have done.
    async fn entries(&self, link: &Link, tx: &Transaction, reply_payload: &[u8]) -> Vec<WriteEntry> {
        // If the prediction was wrong, the reach is computed again under the real settings, and the statement may have done
        // anything there.
        if let Some(predicted) = self.predicted
            && let Some(other) = reach_unless(link, predicted, self.statement).await
        {
            return vec![WriteEntry::anything(other)];
        }

        // The keys are unknown, so the entry names the tables. Its `trace` says whether the check counts only the rows that the
        // transaction has changed, or also those that it has locked. If the statement may have skipped a duplicate, the unique
        // values that were reserved for it (`expected`) are checked too.
        let mut entries = vec![WriteEntry::Unknown(self.reach.clone(), self.behavior.trace(reply_payload))];
        entries.extend_from_slice(&self.searched);
        if self.behavior.may_have_skipped(reply_payload) {
            entries.extend(
                Box::pin(entries_for_skipped(&link.mysql, &self.reach, tx.reservations.expected())).await,
            );
        }
        entries
    }

    /// Runs the statement in the client's transaction, and adds its entries to the write set. `sent` is its command, perhaps
    /// rewritten.
    async fn in_transaction(
        &self,
        link: &mut Link,
        tx: &mut Transaction,
        sent: &Command,
        hold: Option<Hold>,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        // Run it. The reply is buffered if the proxy may have to replace it, or must read it. The latter is so if its counts show
        // whether rows were left unchanged (`counts_changes`) or skipped (`counts_duplicates`).
        let may_fail_on_key = self.behavior.may_fail_on_key() && !may_load(self.statement.plan().text());
        let buffers = may_fail_on_key
            || self.is_checked_at_once
            || self.behavior.counts_changes
            || self.behavior.counts_duplicates;
        let reads_settings = self.reads_settings(link);
        if buffers {
            link.client.buffer_up_to(BUFFER_LIMIT);
        }
        let (run, _) =
            Hold::run_while_held(hold, tx.relay_reading_settings(link, sent, reads_settings)).await;
        let buffered = if buffers { link.client.release_whole() } else { Ok(Vec::new()) };
        run?;

        // This is empty if the reply was not buffered, or has overflowed.
        let first_payload =
            buffered.as_ref().ok().and_then(|buffered| buffered.get(HEADER..)).unwrap_or_default();
        // The statement gets entries even if it has failed, because a procedure may have written before the error.
        let mut entries = self.entries(link, tx, first_payload).await;

        // The error number is 0 if there is none. A claim that was a deadlock victim, perhaps of an undo, runs again if
        // `after_miss` can take it back.
        let error_code =
            if let [ERR, low, high, ..] = first_payload { u16::from_le_bytes([*low, *high]) } else { 0 };
        if error_code == DEADLOCK && self.behavior.is_claim && rerun.after_miss(link).await? {
            return Ok(Attempt::Repeat);
        }

        // A duplicate key or a missing parent may rest on an undecided change.
        let mut failure =
            buffered.as_ref().err().map(|overflow| ClientError::result_too_large(*overflow, Some(SETTING)));
        let last = buffered.as_ref().map_or(&[][..], |buffered| last_payload(buffered));
        match Box::pin(check_key_error_within(link, tx, &self.reach, last, rerun)).await? {
            AfterRun::Stands => {}
            AfterRun::RunAgain => return Ok(Attempt::Repeat),
            AfterRun::Failed(error) => failure = Some(ClientError::miss(None, &error)),
        }

        // Check its rows now if the client may act on the reply. Once they have passed, the commit need not check them again. An
        // entry without keys takes their place, so that the write set still shows that a rollback would lose writes.
        if self.is_checked_at_once && !REVEALS_NOTHING.contains(&error_code) && failure.is_none() {
            let ok = OkPacket::read(first_payload).filter(|_| first_payload.first() == Some(&OK));

            // The check's queries would overwrite the statement's warnings and ROW_COUNT(), so those are saved for the client.
            let mut diagnostics =
                PendingDiagnostics::Unfetched(ok.map_or(NO_ROWS, |ok| ok.affected.cast_signed()));
            match check_statement(link, tx, &entries, &mut diagnostics, rerun).await? {
                LockVerdict::Passed => {
                    link.diagnostics.statement_left(diagnostics.known());
                    let has_written = !is_locking_read(link, &self.statement.sql).await?;
                    entries = if has_written { vec![WriteEntry::Keys(Locks::default())] } else { Vec::new() };
                }
                LockVerdict::RunAgain => return Ok(Attempt::Repeat),
                LockVerdict::RollBack(refusal) => failure = Some(refusal),
            }
        }
        tx.writes.add(entries);
        match failure {
            Some(failure) => fail_all(link, tx, failure).await?,
            None => link.client.write(&buffered.unwrap_or_default()).await?,
        }
        Ok(Attempt::Answered)
    }

    /// Runs the statement in a transaction of the proxy, checks it, and commits. `sent` is its command, perhaps rewritten.
    async fn in_autocommit(
        &self,
        link: &mut Link,
        tx: &mut Transaction,
        sent: &Command,
        hold: Option<Hold>,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        let command = &self.statement.command;
        let plan = self.statement.plan();
        let reads_settings = self.reads_settings(link);

        // A single write has written nothing if it fails. A multi-statement has still written if it fails midway.
        let starts_as_write = plan.is_write() || plan.starts_with(&["LOAD", "WITH"]);
        let may_be_multi_statement = link.server.multi_statements() && plan.may_be_multi_statement();
        // No result is sent before all statements are committed. LOAD DATA requests a file midway, so the results before it
        // cannot be buffered.
        let buffers = (may_be_multi_statement || self.is_checked_at_once) && !may_load(plan.text());
        if buffers {
            link.client.buffer_up_to(if may_be_multi_statement { usize::MAX } else { BUFFER_LIMIT });
        }
        let (run, _) = Hold::run_while_held(hold, run_in_transaction(link, sent, reads_settings)).await;
        let buffered = if buffers { link.client.release_whole() } else { Ok(Vec::new()) };
        let RunInTransaction { relayed, end, has_autocommitted } = run?;
        let buffered = match buffered {
            Ok(buffered) => buffered,
            Err(overflow) => {
                let failure = ClientError::result_too_large(overflow, Some(SETTING));
                return fail_all(link, tx, failure).await.map(|()| Attempt::Answered);
            }
        };

        // It cannot run again once the client has a part of the reply.
        let has_several_packets = relayed.rows > 0 || end.sequence != link.state.reply_sequence();
        if !buffers && has_several_packets {
            rerun.stop();
        }
        if relayed.outcome.error == Some(DEADLOCK) && self.behavior.is_claim && rerun.after_miss(link).await?
        {
            return Ok(Attempt::Repeat);
        }

        // A duplicate key or a missing parent may rest on an undecided change.
        match Box::pin(check_key_error_within(link, tx, &self.reach, &end.payload, rerun)).await? {
            AfterRun::Stands => {}
            AfterRun::RunAgain => return Ok(Attempt::Repeat),
            AfterRun::Failed(error) => {
                // The error either replaces the buffered reply or ends the rows already sent.
                tx.abandon_writes(link).await?;
                let sequence = if buffered.is_empty() { end.sequence } else { link.state.reply_sequence() };
                link.client.send(&error::payload(&ClientError::miss(None, &error)), sequence).await?;
                return Ok(Attempt::Answered);
            }
        }
        let failed = relayed.failed();
        link.note_counts(command, failed);
        // A single write that has failed needs no check. The exception is an error that may have its cause in an undecided row,
        // such as a failed conversion, which is checked like a result.
        let needs_no_check = failed
            && starts_as_write
            && !may_be_multi_statement
            && !end.payload.get(SQLSTATE).is_some_and(may_depend_on_rows);

        // `has_autocommitted` says that the proxy's BEGIN was killed, so the statement has committed by itself, and a check would
        // come too late.
        let written = if has_autocommitted || needs_no_check {
            Vec::new()
        } else {
            self.entries(link, tx, &end.payload).await
        };
        finish_or_repeat(link, tx, &written, buffered, &end, failed, rerun).await
    }
}

/// Runs a statement under LOCK TABLES, which a BEGIN would release. No other session can write these
/// tables, so a check before the statement is as good as one after it.
async fn run_under_table_locks(
    link: &mut Link,
    tx: &mut Transaction,
    reach: &Reach,
    statement: &Statement,
) -> Result<(), End> {
    // A multi-statement may release the table locks.
    let plan = statement.plan();
    if plan.may_be_multi_statement() && (plan.says(b"UNLOCK") || plan.says(b"BEGIN") || plan.says(b"START")) {
        link.state.tables_unlocked();
    }

    let mut wanted = LockRequest::default();
    wanted.reach(reach);
    if let Err(failure) = link.await_free(None, wanted).await {
        return tx.fail_local(link, &failure).await;
    }
    tx.relay(link, &statement.command).await.map(drop)
}

/// Whether the statement may be a LOAD statement. A version comment's number may directly precede the word.
fn may_load(text: &[u8]) -> bool {
    let is_word_byte = |byte: Option<&u8>| byte.is_some_and(|b| b.is_ascii_alphabetic() || *b == b'_');
    places(text, b"LOAD").any(|at| !is_word_byte(text[..at].last()) && !is_word_byte(text.get(at + 4)))
}
