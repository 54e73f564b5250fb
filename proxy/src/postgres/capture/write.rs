//! Runs a write or locking read with extra result columns: the named table, each row's table or partition,
//! the row, and its old version if the server provides it.

use super::{
    counters::{Counters, Counts, disproved, uncounted},
    uncounted::{Rows, names_target},
};
use crate::{
    backend::Entry,
    postgres::{
        End, Session,
        isolation::local_writes::key_parts,
        missed_rows,
        pipeline::{CapturedRow, ReplyAction, RunResult},
        prepared::Prepared,
        query::QUERY,
        statements::Own,
    },
    txn::ClientError,
    wire::postgres::Bind,
};
use atone_protocol::planted::{Bug, planted};
use atone_undo_log::{
    Unsupported,
    postgres::{Class, Write},
};
use std::{collections::BTreeMap, sync::Arc};

/// The most keys kept of the local writes in one round trip. With more rows the whole table is checked.
const LOCAL_ROWS: usize = 10_000;

/// undefined_column
const UNDEFINED_COLUMN: &str = "42703";
/// undefined_function
const UNDEFINED_FUNCTION: &str = "42883";
/// feature_not_supported
const NOT_SUPPORTED: &str = "0A000";

/// How the client requested a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// By a simple Query, which expects a RowDescription.
    Query,
    /// By Execute.
    Execute {
        /// The row limit, or 0 for all rows.
        most: usize,
    },
}

/// A queued write whose rows have not been captured yet.
#[derive(Debug)]
pub struct Running {
    pub statement: Arc<Prepared>,
    /// The client's portal.
    pub portal: Vec<u8>,
    /// The tables for which only keys are returned.
    pub entries: Vec<Option<Arc<Entry>>>,
    /// It runs without the row counters.
    pub uncounted: bool,
}

/// A write or locking read with the proxy's extra columns.
pub struct Rewritten {
    /// The client's statement.
    pub prepared: Arc<Prepared>,
    /// The client's Bind, with formats for the extra columns.
    pub bind: Bind,
    sql: String,
    entries: Vec<Option<Arc<Entry>>>,
    /// The row limit of this Execute, or 0 for all rows.
    most: usize,
    /// The number of tables of a locking read, or 0 for a write.
    reads: usize,
    /// It came in a simple Query.
    simple: bool,
    /// It is expected to need no row counters.
    uncounted: bool,
}

impl Running {
    fn write(&self) -> Option<&Write> {
        match self.statement.class() {
            Class::Write(write) => Some(write),
            _ => None,
        }
    }
}

impl Session {
    /// RETURNING can return old rows from PostgreSQL 18 on.
    fn returns_old(&self) -> bool {
        self.settings.major() >= 18
    }

    /// Rewrites and queues a write or locking read.
    pub async fn write(&mut self, prepared: &Arc<Prepared>, bind: &Bind, asked: Asked) -> Result<(), End> {
        self.show_statement(&prepared.text);
        if let Some(why) = self.state.ended.clone() {
            return self.refuse(&why).await;
        }
        let (returns, reads) = match prepared.class() {
            Class::Write(write) => (write.returning, 0),
            Class::Locking(Some(locking)) => (true, locking.tables.len()),
            _ => return Ok(()),
        };
        let bound = self.binding.is_bound();
        let recoded = self.settings.parameters.get("client_encoding").is_some_and(|e| e != "UTF8");
        if bound && (recoded || self.statements.recoded) {
            let what = "a session whose client_encoding is not UTF8";
            return self.refuse(&ClientError::unsupported(&Unsupported::new(what))).await;
        }
        if bound {
            self.note_for_replay(prepared.class());
            self.enlist_targets(prepared).await;
        }
        if let Class::Write(write) = prepared.class()
            && bound
        {
            self.take_turn(write, &prepared.text, bind).await?;
        }
        let entries = self.targets_of(prepared).await;
        if planted(Bug::CheckBeforeRowLock)
            && reads == 0
            && self.checks_local_writes()
            && let Err(failure) = self.check_early(&entries).await
        {
            return self.refuse(&failure).await;
        }
        let mut results = bind.results.clone();
        if results.len() > 1 {
            // The client gave one format per column. The extra columns are text, which is the same in both
            // formats.
            results.extend(vec![0; super::columns::ADDED_COLUMNS * reads.max(1)]);
        }
        let kept = if reads == 0 { self.resource.max_rows.min(LOCAL_ROWS) } else { self.resource.max_rows };
        self.pipeline.most = self.checks_local_writes().then_some(kept);
        let keys: Vec<_> =
            entries.iter().map(|entry| Some(key_parts(entry.as_deref()?, reads == 0))).collect();
        let sql = match prepared.class() {
            Class::Locking(Some(locking)) => locking.with_rows(&prepared.text, &keys),
            Class::Write(write) => {
                let keys = keys.first().and_then(Option::as_ref);
                write.with_returning(&prepared.text, self.returns_old(), keys)
            }
            _ => prepared.text.clone(),
        };
        let most = match asked {
            // A write without RETURNING ignores the row limit.
            Asked::Execute { most } if returns => most,
            Asked::Execute { .. } | Asked::Query => 0,
        };
        let simple = asked == Asked::Query;
        let (prepared, bind) = (prepared.clone(), Bind { results, ..bind.clone() });
        let uncounted = self.needs_no_counters(&prepared).await;
        let write = Rewritten { prepared, bind, sql, entries, most, reads, simple, uncounted };
        match write.prepared.class() {
            Class::Locking(Some(locking)) if locking.skips => Box::pin(self.skip_locked(&write)).await?,
            _ => self.queue_write(&write, None),
        }
        missed_rows::note(self, &write.prepared, &write.bind).await;
        Ok(())
    }

    /// Queues the messages of a rewritten statement, after a savepoint if one is named.
    pub fn queue_write(&mut self, write: &Rewritten, savepoint: Option<&str>) {
        let Rewritten { prepared, bind, sql, entries, most, reads, simple, uncounted } = write;
        let (simple, reads, uncounted) = (*simple, *reads, *uncounted);
        let calls = matches!(prepared.class(), Class::Locking(_)) && prepared.calls();
        let counted =
            self.binding.is_bound() || calls || reads == 0 && !self.returns_all_changes(prepared, entries);
        if counted && !uncounted {
            self.begin_counting();
        }
        if calls {
            // Only the counters reveal what its functions write.
            self.writes.counters.rely();
        }
        if let Some(name) = savepoint {
            self.queue_statement(&format!("SAVEPOINT {name}"));
        }
        let name = self.server.own_name();
        // The rewritten form of a named statement stays prepared too.
        let kept = !simple && !bind.statement.is_empty();
        let name = if simple { String::new() } else { name };
        let (statement, new) = match (simple, kept) {
            (true, _) => (QUERY.to_owned(), true),
            (false, true) => self.statements.own(&bind.statement, &name, sql),
            (false, false) => (name.clone(), true),
        };
        // Close statements whose rewritten text has changed.
        for stale in self.statements.stale() {
            self.pipeline.close(b'S', &stale);
        }
        if simple {
            self.pipeline.close(b'S', QUERY);
        }
        if new {
            // The client gets errors from the rewritten statement, and notices unless its own Parse already
            // produced them.
            let mut action = if simple { ReplyAction::DropUnlessSaid } else { ReplyAction::DropUnlessError };
            if simple && reads > 0 {
                // The extra columns shift error positions, so the original text is parsed first.
                self.pipeline.parse(QUERY, &prepared.text, &[], action);
                self.pipeline.close(b'S', QUERY);
                action = ReplyAction::DropUnlessError;
            }
            self.pipeline.parse(&statement, sql, &prepared.types, action);
        }
        let own =
            Bind { portal: name.clone().into_bytes(), statement: statement.into_bytes(), ..bind.clone() };
        // Bind plans the statement. In the extended protocol the client's own Bind has produced those notices.
        self.pipeline
            .bind(&own, if simple { ReplyAction::DropUnlessSaid } else { ReplyAction::DropUnlessError });
        let number = self.writes.running.len();
        let capture = ReplyAction::Capture { write: number, most: *most, reads };
        if simple {
            self.pipeline.describe(&name, capture.clone());
        }
        // A write runs to completion, and a read locks only the rows requested. SKIP LOCKED can be repeated
        // only for the whole result or its first row.
        let skips = matches!(prepared.class(), Class::Locking(Some(locking)) if locking.skips);
        let some = reads > 0 && *most > 0 && (!skips || *most == 1);
        self.pipeline.execute_some(&name, if some { *most } else { 0 }, capture);
        if some {
            if let Some(portal) = self.statements.portal(&bind.portal) {
                portal.own = Some(Own { name: name.clone(), entries: entries.clone() });
            }
        } else if !simple {
            self.pipeline.close(b'P', &name);
        }
        if !kept && !simple {
            self.pipeline.close(b'S', &name);
        }
        if let (true, Class::Write(write)) = (uncounted, prepared.class()) {
            self.queue_target(&prepared.text[write.table.clone()]);
        }
        let (statement, entries) = (prepared.clone(), entries.clone());
        self.writes.running.push(Running { statement, portal: bind.portal.clone(), entries, uncounted });
    }

    /// Processes the result of a pipeline run: errors, captured rows and counters.
    pub async fn process_results(&mut self, mut ran: RunResult) -> Result<(), End> {
        self.observe(&mut ran);
        self.place_commit_notices(&mut ran);
        let RunResult { kept, seen, overflow, writes, error, last_complete, .. } = ran;
        let RunResult { mut rest, suspended, refused, flushed, completions, .. } = ran;
        let to_check = std::mem::take(&mut self.writes.to_check);
        self.state.refused |= refused;
        if flushed {
            self.replay.forbid();
        }
        self.reply.complete = last_complete.or(self.reply.complete.filter(|_| !flushed));
        if let (Some((error, true)), true, Some(at)) =
            (&error, self.state.querying && refused, self.reply.complete)
        {
            self.reply.bytes.truncate(at);
            self.reply.bytes.extend(&error.frame);
        }
        for (number, running) in self.writes.running.iter().enumerate() {
            if writes.iter().any(|(write, ..)| *write == number) && !suspended.contains(&number) {
                self.statements.emptied(&running.portal);
            }
            let portal = self.statements.portal(&running.portal);
            if let (Some(rest), Some(portal)) = (rest.remove(&number), portal) {
                portal.done = Some(rest.frames);
            }
        }
        self.writes.counters.requested = false;
        self.writes.counters.answered(error.is_some());
        self.statements.answered(error.is_some());
        let in_rewritten = writes.len() < self.writes.running.len();
        let begun = self.writes.counters.known();
        let (targets, kept): (Vec<_>, Vec<_>) = kept.into_iter().partition(names_target);
        let mut kept = kept.into_iter();
        if error.is_some() {
            self.skip_locked.give_up();
        }
        // The baseline precedes the transaction's statements. All other counts follow them.
        if !begun && let Some(rows) = kept.next() {
            if let Err(what) = self.note_lock_wait(&rows)
                && error.is_none()
            {
                self.reply.error(&ClientError::misuse(&what));
                return self.fail_locally().await;
            }
            match Counters::read_baseline(&rows) {
                Some(counts) => self.writes.counters.begin(counts),
                // Local writes are never refused. Only the returned rows are checked.
                None if self.checks_local_writes() => self.writes.counters.begin(Counts::new()),
                None if error.is_none() => return self.uncountable().await,
                None => {}
            }
        }
        if let Err((at, failure)) = self.capture_rows(&writes, seen, overflow, targets).await {
            self.reply.bytes.truncate(at);
            self.reply.error(&failure);
            if error.is_some() {
                self.state.skipping = true;
                self.writes.running.clear();
                return Ok(());
            }
            return self.fail_locally().await;
        }
        self.writes.running.clear();
        if let Some((error, own)) = error {
            // A failed internal query has made the server skip the client's COMMIT.
            self.state.refused |= !own;
            let fault = crate::wire::postgres::Fault::read(error.body());
            let told = ["57", "XX", "40P01"].iter().any(|state| fault.state.starts_with(state));
            if !own && !told && writes.is_empty() && self.targets.speculative.is_some() {
                (self.state.skipping, self.targets.wrong) = (true, true);
                return Ok(());
            }
            let says = |words: &str| fault.message.contains(words);
            let refused = match fault.state.as_str() {
                UNDEFINED_COLUMN if says("tableoid") => {
                    "a write to, or a read FOR UPDATE of, something other than a table (a view, most likely)"
                        .into()
                }
                NOT_SUPPORTED if says("RETURNING on relation") => {
                    "a write to a table or view whose rules rewrite statements".into()
                }
                UNDEFINED_FUNCTION if says("no binary output function") => {
                    format!("a write to a table with a column that cannot be captured ({})", fault.message)
                }
                _ => String::new(),
            };
            if own && in_rewritten && self.binding.is_bound() && !refused.is_empty() {
                self.reply.bytes.truncate(self.reply.bytes.len().saturating_sub(error.frame.len()));
                self.reply.error(&ClientError::unsupported(&Unsupported::new(refused)));
            }
            if !own && told {
                // A cancel, deadlock, shutdown or internal server error is the client's to see.
                self.reply.bytes.extend(&error.frame);
            } else if !own {
                if let Some(table) = disproved(&fault.message) {
                    self.reply.bytes.truncate(last_complete.unwrap_or(self.reply.bytes.len()));
                    self.reply.error(&ClientError::written_by_read(table));
                    (self.state.skipping, self.state.refused) = (true, true);
                    return Ok(());
                }
                if uncounted(&fault.message) {
                    self.reply.bytes.truncate(last_complete.unwrap_or(self.reply.bytes.len()));
                    self.reply.error(&ClientError::unsupported(&Unsupported::new(UNCOUNTED)));
                    (self.state.skipping, self.state.refused) = (true, true);
                    return Ok(());
                }
                let what =
                    format!("an internal query of the proxy failed: {} ({})", fault.message, fault.state);
                self.writes.counters.forget_statement();
                self.reply.error(&ClientError::internal(&what));
            }
            self.state.skipping = true;
            return Ok(());
        }
        for rows in kept {
            if let Err(what) = self.note_lock_wait(&rows) {
                self.reply.bytes.truncate(last_complete.unwrap_or(self.reply.bytes.len()));
                self.reply.error(&ClientError::misuse(&what));
                return self.fail_locally().await;
            }
            match Counters::read(&rows) {
                Some(counts) => self.compare(counts, &rows, last_complete).await?,
                None => return self.uncountable().await,
            }
        }
        if !to_check.is_empty() && !self.state.skipping {
            Box::pin(missed_rows::check(self, to_check, &completions)).await?;
        }
        Ok(())
    }

    /// Adds the notices of deferred triggers to the reply. A simple Query commits before its last CommandComplete.
    fn place_commit_notices(&mut self, ran: &mut RunResult) {
        if ran.commit_notices.is_empty() {
            return;
        }
        let complete = ran.last_complete.or(self.reply.complete.filter(|_| !ran.flushed));
        let complete = complete.filter(|_| self.state.querying && !self.state.block);
        let error = ran.error.as_ref().filter(|(_, sent)| *sent).map_or(0, |(error, _)| error.frame.len());
        let at = complete.unwrap_or(self.reply.bytes.len().saturating_sub(error));
        ran.last_complete = complete.map(|at| at + ran.commit_notices.len()).or(ran.last_complete);
        self.reply.bytes.splice(at..at, ran.commit_notices.drain(..));
    }

    /// Fails if `more` rows would exceed `max_rows`.
    pub fn check_row_limit(&self, more: usize) -> Result<(), ClientError> {
        let most = self.resource.max_rows;
        let rows = self.writes.branch.as_ref().map_or(0, |b| b.rows().saturating_add(b.counted));
        if rows.saturating_add(more) <= most {
            return Ok(());
        }
        let what = format!("the local transaction would change over {most} rows (max_rows)");
        Err(ClientError::too_large(&what))
    }

    /// Adds the returned rows to the branch. An error comes with the offset at which that write's result
    /// starts.
    async fn capture_rows(
        &mut self,
        writes: &[(usize, usize, u64)],
        seen: Vec<CapturedRow>,
        mut overflow: BTreeMap<usize, BTreeMap<u32, u64>>,
        targets: Vec<Rows>,
    ) -> Result<(), (usize, ClientError)> {
        let mut targets = targets.into_iter();
        let mut seen = seen.into_iter().peekable();
        let before = std::mem::take(&mut self.writes.counters.before);
        for (number, at, counted) in writes {
            let mut rows = Vec::new();
            while let Some(row) = seen.next_if(|s| s.write == *number) {
                rows.push(row);
            }
            let Some(running) = self.writes.running.get(*number) else { continue };
            self.writes.counters.before_baseline = *number < before;
            let (statement, entries) = (running.statement.clone(), running.entries.clone());
            let entries: Vec<Arc<Entry>> = entries.into_iter().flatten().collect();
            if let Class::Locking(Some(locking)) = statement.class() {
                let overflow = overflow.remove(number).unwrap_or_default();
                self.locked_rows(locking, &rows, &overflow, &entries)
                    .await
                    .map_err(|failure| (*at, failure))?;
                if self.skip_locked.met.is_some() {
                    // Some rows are locked globally, so none are returned from this run.
                    self.reply.bytes.truncate(*at);
                    self.reply.complete = self.reply.complete.filter(|complete| complete < at);
                }
                continue;
            }
            let Some(write) = running.write() else { continue };
            let (verb, uncounted) = ((write.verb, write.assigned.clone()), running.uncounted);
            let name = &statement.text[write.table.clone()];
            if let Some(overflow) = overflow.remove(number) {
                self.record_overflow(verb.0, &overflow).await.map_err(|failure| (*at, failure))?;
            } else if rows.len() as u64 != *counted {
                let what = format!("{} of {counted} written rows were captured", rows.len());
                return Err((*at, ClientError::internal(&what)));
            }
            if self.checks_local_writes() {
                let (verb, assigned) = (verb.0, verb.1.as_slice());
                self.record_keys(verb, assigned, &rows, &entries).await.map_err(|failure| (*at, failure))?;
                continue;
            }
            if uncounted {
                // Only an error, which undoes the write, comes between it and this result.
                let Some(target) = targets.next() else { continue };
                let confirmed = self.confirm_target(&statement, &target, !rows.is_empty()).await;
                confirmed.map_err(|failure| (*at, failure))?;
                if rows.is_empty() {
                    continue;
                }
            } else if let Some(row) = rows.first() {
                self.targets.written.insert(name.to_owned(), row.meant);
            }
            self.change(verb, rows).await.map_err(|failure| (*at, failure))?;
        }
        Ok(())
    }
}

/// Without the counters, capture cannot be proven complete.
pub const UNCOUNTED: &str = "a session whose track_counts is off";
/// Why the service account may not see a table.
pub const NOT_KEPT: &str = "it is a temporary table, or was created in this transaction";
