//! When the row counters are queried, and how statements run whose writes only the counters reveal.

use super::{
    counters::{Counters, Counts, InternalQuery, UncapturedChange},
    write::{NOT_KEPT, UNCOUNTED},
};
use crate::{
    isolation::lock_wait,
    postgres::{
        End, Session,
        isolation::local_writes::FIRST_USER_OID,
        pipeline::{Expected, ReplyAction},
        prepared::Prepared,
        scan::first_word,
    },
    txn::{Branch, ClientError},
    wire::postgres::Bind,
};
use atone_undo_log::{
    Unsupported,
    postgres::{Class, Counted},
};
use std::time::Duration;

impl Session {
    /// Queues the baseline query before the first statement that may change rows.
    pub fn begin_counting(&mut self) {
        if !self.writes.counters.known() && !self.writes.counters.requested && !self.state.failed() {
            self.queue_counters(InternalQuery::Baseline);
            if self.resource.backend.mode().may_prepare() {
                self.queue_query(InternalQuery::MarkBaseline, ReplyAction::Drop);
            }
            self.writes.counters.before = self.writes.running.len();
        }
    }

    /// Takes the baseline before a Bind. The planner runs IMMUTABLE and STABLE functions, whatever they call.
    pub fn count_planning(&mut self, prepared: Option<&Prepared>) {
        let counted = |one: &Prepared| match one.class() {
            Class::Counted(Counted::Plain) => true,
            _ => self.proves_read(one),
        };
        if self.captures() && prepared.is_some_and(counted) {
            self.begin_counting();
        }
    }

    /// Whether the counters must prove that this read writes nothing. SHOW is exempt: it takes no snapshot,
    /// so SET TRANSACTION may follow it.
    pub fn proves_read(&self, prepared: &Prepared) -> bool {
        let shows = || first_word(prepared.text.as_bytes()).eq_ignore_ascii_case(b"SHOW");
        !self.checks_local_writes() && *prepared.class() == Class::Read && !shows()
    }

    /// Prepares for a statement whose writes only the counters can reveal.
    pub fn rely_on_counts(&mut self, procedure: bool) {
        let first = !self.state.block
            && !self.state.text_block
            && !self.writes.may_have_written()
            && !self.writes.counters.requested;
        if procedure && first && self.checks_local_writes() && !self.writes.counters.known() {
            // From PostgreSQL 18 on, a procedure cannot commit after another statement in its pipeline.
            self.writes.counters.begin_without_baseline();
        }
        self.begin_counting();
        self.writes.counters.rely();
    }

    /// Queues a counter query. [`Session::process_results`] reads its result.
    pub fn queue_counters(&mut self, query: InternalQuery) {
        let action = if query == InternalQuery::Proof { ReplyAction::Drop } else { ReplyAction::Keep };
        self.queue_query(query, action);
        self.writes.counters.requested = true;
    }

    /// Whether there will be a baseline once the queue has run.
    pub fn expects_counts(&self) -> bool {
        !self.state.failed() && (self.writes.counters.requested || self.writes.counters.known())
    }

    /// Whether a statement relies on the counters although there is no baseline. That is an internal error.
    pub fn unaccounted(&self) -> bool {
        self.writes.counters.relied_on()
            && !self.writes.counters.requested
            && !self.writes.counters.known()
            && !self.state.failed()
    }

    /// Runs the queue and compares the counters with the captured rows.
    pub async fn check_counters(&mut self) -> Result<(), End> {
        if self.unaccounted() {
            let failure = ClientError::internal("the row counters have no baseline for this write");
            return self.refuse(&failure).await;
        }
        if self.expects_counts() {
            self.queue_counters(InternalQuery::Counts);
        }
        self.send().await
    }

    /// Like [`Self::check_counters`], before a transaction control statement. Its Parse and Bind stay queued
    /// if there is nothing to compare.
    pub async fn check_before(&mut self) -> Result<(), End> {
        if !self.expects_counts() && !self.unaccounted() && self.pipeline.only_prepares() {
            return Ok(());
        }
        self.check_counters().await
    }

    /// Deferred triggers fire at COMMIT, and must be counted even if the baseline was dropped.
    pub async fn count_what_is_deferred(&mut self) {
        let fires = |branch: &Branch| {
            !branch.uncaptured.is_empty()
                || !branch.unexplained.is_empty()
                || branch.tables.iter().any(|entry| !entry.alone)
        };
        let missing = self.writes.counters.are_missing() && self.writes.branch.as_ref().is_some_and(fires);
        if missing && (!self.checks_local_writes() || self.may_defer().await) {
            self.begin_counting();
        }
    }

    /// Runs SAVEPOINT or RELEASE. Earlier changes must be counted now, to separate them from later ones.
    pub async fn mark(&mut self, frame: &[u8]) -> Result<(), End> {
        if self.checks_local_writes() && self.expects_counts() {
            // Local writes are never refused, so the counts can be read after the statement.
            self.queue_counters(InternalQuery::Counts);
            self.pipeline.pass(frame, Expected::Execute);
            return self.send_last().await;
        }
        self.check_before().await?;
        if !self.state.skipping {
            self.pipeline.pass(frame, Expected::Execute);
        }
        Ok(())
    }

    /// Fires deferred triggers and constraints before the last count. Their writes belong to the branch, and
    /// their errors come before Register.
    pub fn fire_deferred(&mut self) {
        let name = self.server.own_name();
        let bind = Bind {
            portal: name.clone().into_bytes(),
            statement: name.clone().into_bytes(),
            formats: Vec::new(),
            values: Vec::new(),
            results: Vec::new(),
        };
        self.pipeline.parse(&name, "SET CONSTRAINTS ALL IMMEDIATE", &[], ReplyAction::Drop);
        self.pipeline.bind(&bind, ReplyAction::Drop);
        self.pipeline.execute(&name, ReplyAction::Commits);
        self.pipeline.close(b'S', &name);
    }

    /// How long the session waits for global locks.
    pub fn lock_wait(&self) -> Duration {
        self.settings.lock_wait.unwrap_or(self.resource.lock_wait)
    }

    /// Stores the lock wait from a counter query's result.
    pub fn note_lock_wait(&mut self, rows: &[Vec<Option<Vec<u8>>>]) -> Result<(), String> {
        if !rows.is_empty() {
            self.settings.lock_wait = lock_wait::read("atone.lock_wait", Counters::lock_wait(rows))?;
        }
        Ok(())
    }

    pub async fn uncountable(&mut self) -> Result<(), End> {
        if self.checks_local_writes() {
            // Local writes are never refused. Only the returned rows are checked.
            self.writes.counters.begin(Counts::new());
            return Ok(());
        }
        let what = Unsupported::new(UNCOUNTED);
        self.reply.error(&ClientError::unsupported(&what));
        self.fail_locally().await
    }

    /// Handles each table with uncaptured changes. `rows` is the raw result behind `counts`.
    pub async fn compare(
        &mut self,
        counts: Counts,
        rows: &[Vec<Option<Vec<u8>>>],
        last_complete: Option<usize>,
    ) -> Result<(), End> {
        let mut found = self.writes.counters.check(counts, Counters::has_written(rows));
        found.retain(|table| table.oid >= FIRST_USER_OID || !self.writes.counters.ignores_catalogs);
        for uncaptured in found {
            if let Err(failure) = self.uncaptured(&uncaptured).await {
                self.reply.bytes.truncate(last_complete.unwrap_or(self.reply.bytes.len()));
                self.state.refused = true;
                self.reply.error(&failure);
                return self.fail_locally().await;
            }
        }
        Ok(())
    }

    /// Marks a table with uncaptured changes, which is searched at commit.
    pub async fn uncaptured(&mut self, uncaptured: &UncapturedChange) -> Result<(), ClientError> {
        if self.checks_local_writes() {
            return self.record_uncaptured(uncaptured).await;
        }
        let refused = |why: &str| ClientError::uncaptured(&uncaptured.table, why);
        if uncaptured.counted < uncaptured.captured {
            let why = format!(
                "{} rows were captured but only {} were counted",
                uncaptured.captured, uncaptured.counted
            );
            return Err(refused(&why));
        }
        let resource = self.resource.clone();
        let Some(backend) = resource.backend.postgres() else { return Ok(()) };
        let entry = backend.entry(uncaptured.oid).await.map_err(|e| ClientError::backend(&e))?;
        let entry = entry.ok_or_else(|| refused(NOT_KEPT))?;
        if resource.rules.excludes(&entry.name) {
            return Ok(());
        }
        if self.leaves_to_xa(&entry, usize::try_from(uncaptured.counted).unwrap_or(usize::MAX)) {
            return Ok(());
        }
        entry.restorable().map_err(|why| refused(&why))?;
        let branch = self.writes.open_branch();
        branch.referred.extend(entry.parents.iter().cloned());
        branch.written.insert(uncaptured.oid, entry.name.clone());
        *branch.unexplained.entry(entry.name.clone()).or_default() +=
            uncaptured.counted - uncaptured.captured;
        branch.counted += usize::try_from(uncaptured.counted).unwrap_or(usize::MAX);
        self.check_row_limit(0)
    }

    /// Creates or drops a temporary function. Its catalog rows end with the session, and need no undo.
    pub async fn define_temporary(&mut self, frame: &[u8]) -> Result<(), End> {
        self.rely_on_counts(false);
        self.check_counters().await?;
        if self.state.skipping {
            return Ok(());
        }
        self.pipeline.pass(frame, Expected::Execute);
        self.writes.counters.ignores_catalogs = true;
        let checked = self.check_counters().await;
        self.writes.counters.ignores_catalogs = false;
        checked
    }

    /// Runs a statement whose writes only the counters can reveal. `frame` is its Execute message.
    pub async fn counted(&mut self, how: &Counted, frame: &[u8]) -> Result<(), End> {
        if self.state.skipping {
            // A preceding query failed, so the server skips everything up to the Sync.
            return Ok(());
        }
        let may_commit = *how == Counted::Procedure && !self.state.block && !self.state.text_block;
        if may_commit && self.settings.requires_xid && !self.binding.is_bound() {
            // Its writes would be counted only after it has committed them.
            return self.refuse(&ClientError::xid_required(None)).await;
        }
        let refused = match how {
            _ if self.checks_local_writes() => None,
            Counted::Plain | Counted::Copy => None,
            Counted::Execute(name) if self.statements.locks(name) => {
                Some("EXECUTE of a read that locks rows (FOR UPDATE, FOR SHARE)".to_owned())
            }
            Counted::Procedure if self.state.block || self.state.text_block => None,
            // In a block the server refuses a procedure's own COMMIT.
            Counted::Procedure if self.resource.backend.mode().may_prepare() => {
                self.end_block("BEGIN", ReplyAction::Drop);
                self.state.text_block = true;
                None
            }
            Counted::Procedure => {
                Some("CALL or DO, which could commit by itself, outside BEGIN … COMMIT".to_owned())
            }
            // SQL's EXECUTE can also run a statement prepared by the protocol, which may be of any kind.
            Counted::Execute(name) => match self.statements.statement(name.as_bytes()) {
                None if self.statements.incomplete => {
                    Some("EXECUTE of a statement that may have been prepared too long ago".to_owned())
                }
                None => None,
                Some(prepared) => match prepared.class() {
                    Class::Read | Class::Write(_) | Class::Counted(Counted::Plain) => None,
                    _ => Some("EXECUTE of a statement other than a read or a plain write".to_owned()),
                },
            },
        };
        if let Some(what) = refused {
            return self.refuse(&ClientError::unsupported(&Unsupported::new(what))).await;
        }
        if *how == Counted::Copy {
            // Finish everything earlier before the client is asked for rows.
            self.send().await?;
            if self.state.skipping {
                return Ok(());
            }
        }
        let reads = matches!(how, Counted::Execute(name) if self.statements.reads(name));
        if !(reads && self.checks_local_writes()) {
            self.rely_on_counts(*how == Counted::Procedure);
        }
        self.pipeline.pass(frame, Expected::Execute);
        if *how == Counted::Copy {
            // The client sends its rows next.
            self.send().await?;
        }
        Ok(())
    }
}
