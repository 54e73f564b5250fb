//! One INSERT, UPDATE or DELETE in a global transaction: plan it, capture its rows for the branch, and reply. In
//! autocommit, phase one follows at once.

use super::{
    computed_keys::abort_after_write,
    plan::{Method, NoPlan, Plan, Planner, Statement},
    returning::Given,
    write_error::{StatementError, WriteError, failure, rows_of},
};
use crate::{
    backend::Entry,
    mysql::{
        Command, Diagnostics, End, QueryResult, Session, Settings, diagnostics::NO_ROWS,
        isolation::local_writes::outside, isolation_level::IsolationLevel,
    },
    txn::{BRANCH_BYTES, Branch, ClientError, Retry},
    wire::{
        mysql::{capability::DEPRECATE_EOF, params::Param, reply::OkPacket},
        text::mentions,
    },
};
use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::{TableName, analyze_write},
        capture,
        sql::identifier,
    },
    table::{Captured, Table},
};
use bytes::Bytes;
use std::sync::Arc;

/// How the client sent the statement.
pub enum Execution {
    /// COM_QUERY.
    Text,
    /// COM_STMT_EXECUTE, with these parameters.
    Prepared(Vec<Param>),
}

impl Execution {
    /// Its parameters.
    pub fn params(&self) -> &[Param] {
        match self {
            Self::Text => &[],
            Self::Prepared(params) => params,
        }
    }
}

/// The result of a write.
pub struct Ran {
    /// Its OK packet, or the packet that ends its rows.
    pub payload: Bytes,
    pub ok: OkPacket,
    /// The rows of RETURNING.
    pub given: Option<Given>,
    /// Its saved diagnostics, if the proxy has run queries since.
    pub diagnostics: Option<Diagnostics>,
}

/// A write that has run, and whether all its rows were found.
pub type Compared = (Ran, Result<(), WriteError>);

/// A planned write, and how the client sent it.
#[derive(Clone, Copy)]
pub struct Job<'a> {
    pub plan: &'a Plan,
    /// Its text in UTF-8.
    pub sql: &'a str,
    pub command: &'a Command,
    pub settings: &'a Settings,
    /// It is a local transaction of its own.
    pub autocommit: bool,
}

impl Job<'_> {
    /// Whether it can run again after a rollback, without the client noticing the first run.
    pub fn is_repeatable(&self) -> bool {
        const STATEFUL: [&[u8]; 6] =
            [b"NEXT", b"SETVAL", b"_LOCK", b"LAST_INSERT_ID", b"ROW_COUNT", b"FOUND_ROWS"];
        !self.plan.write.assigns_variable && !STATEFUL.iter().any(|word| mentions(self.sql.as_bytes(), word))
    }
}

/// How one run of a write ended.
#[derive(PartialEq, Eq)]
pub enum Attempt {
    /// The client has its reply.
    Answered,
    /// It was rolled back, and must run again.
    Repeat,
}

impl Session {
    pub async fn write(
        &mut self,
        text: Bytes,
        command: Command,
        execution: Execution,
        settings: Arc<Settings>,
    ) -> Result<(), End> {
        let utf8 = settings.in_utf8(&text);
        let plan = match self.plan(&utf8, execution.params(), &settings).await {
            Ok(plan) => plan,
            Err(no) => return self.refuse_unplanned(&text, &command, no).await,
        };
        self.resource.enlist(&plan.entry.name).await;
        self.take_turn(&plan).await?;
        let autocommit = self.state.autocommits();
        let sql = std::str::from_utf8(&utf8).unwrap_or_default();
        let job = Job { plan: &plan, sql, command: &command, settings: &settings, autocommit };
        // The server discards long data with the first execution.
        let long =
            || self.statements.long_parameters(&command.payload).is_none_or(|long| long.contains(&true));
        let repeatable =
            autocommit && job.is_repeatable() && (matches!(execution, Execution::Text) || !long());
        self.binding.retry = Retry::new(repeatable);
        while self.attempt_write(&text, job).await? == Attempt::Repeat {}
        self.binding.retry = Retry::default();
        Ok(())
    }

    async fn attempt_write(&mut self, text: &Bytes, job: Job<'_>) -> Result<Attempt, End> {
        let (autocommit, opened_before) = (job.autocommit, self.branch.is_some());
        let mut branch = self.branch.take().unwrap_or_else(|| Branch::new(crate::ids::branch()));
        let ran = self.capture_and_run(&mut branch, job).await;
        if matches!(&ran, Err(WriteError::StatementError(StatementError::Refused(why))) if self.runs_uncaptured(why))
        {
            self.branch = (!autocommit).then_some(branch);
            if autocommit {
                self.roll_back_local().await?;
            }
            return Box::pin(self.run_uncaptured(text, job.command.clone()))
                .await
                .map(|()| Attempt::Answered);
        }
        self.finish_write(branch, ran, opened_before, autocommit).await
    }

    /// Reports why a write has no plan.
    pub async fn refuse_unplanned(&mut self, text: &Bytes, command: &Command, no: NoPlan) -> Result<(), End> {
        match no {
            NoPlan::NoTable(table) => self.no_table(&table).await,
            NoPlan::Unsupported(_) | NoPlan::Table(..) | NoPlan::TooManyRows(_)
                if self.resource.backend.mode().may_prepare() =>
            {
                Box::pin(self.run_uncaptured(text, command.clone())).await
            }
            NoPlan::Unsupported(what) => self.refuse(text, command, &what).await,
            no => self.fail(&failure(no)).await,
        }
    }

    /// Keeps or commits the branch, and replies. `opened_before`: the session had the branch before this write.
    pub async fn finish_write(
        &mut self,
        branch: Branch,
        ran: Result<Ran, WriteError>,
        opened_before: bool,
        autocommit: bool,
    ) -> Result<Attempt, End> {
        self.binding.finish_write(!branch.is_empty());
        match ran {
            Ok(ran) if !autocommit => {
                self.state.status = ran.ok.status;
                self.branch = Some(branch);
                self.send_rows(ran.given.as_ref()).await?;
                self.send_last_packet(&ran.payload, self.end_of(&ran)).await?;
                self.diagnostics.saved = ran.diagnostics;
                Ok(Attempt::Answered)
            }
            Ok(ran) => self.commit_autocommit_write(branch, ran).await,
            Err(WriteError::End(end)) => Err(end),
            Err(WriteError::StatementError(stopped)) => {
                self.branch = (!autocommit && (opened_before || !branch.is_empty())).then_some(branch);
                self.stop(stopped, autocommit).await.map(|()| Attempt::Answered)
            }
        }
    }

    /// Runs the write, and adds its rows to `branch`.
    pub async fn capture_and_run(&mut self, branch: &mut Branch, job: Job<'_>) -> Result<Ran, WriteError> {
        let (ran, compared) = self.run_plan(branch, job).await?;
        compared.map(|()| ran).map_err(abort_after_write)
    }

    /// Like [`Self::capture_and_run`]. The inner `Err`: the write succeeded, but its rows could not be compared.
    pub async fn run_plan(&mut self, branch: &mut Branch, job: Job<'_>) -> Result<Compared, WriteError> {
        match &job.plan.method {
            Method::Direct => Ok((self.capture_directly(branch, job).await?, Ok(()))),
            Method::Matching(targets) => Box::pin(self.capture_matching(branch, job, targets)).await,
            Method::Given(given) => Box::pin(self.capture_inserted(branch, job, given)).await,
        }
    }

    /// Plans a write, given in UTF-8.
    pub async fn plan(
        &mut self,
        text: &Bytes,
        params: &[Param],
        settings: &Arc<Settings>,
    ) -> Result<Plan, NoPlan> {
        if let Some(what) = &settings.unreadable {
            return Err(what.clone().into());
        }
        let sql = std::str::from_utf8(text)
            .map_err(|_| Unsupported::new("a statement with names that are not valid UTF-8"))?;
        let write = self
            .frontend
            .analyses
            .get(text, settings.mode, || analyze_write(text, settings.mode).map(Arc::new))?;
        if write.rows.count > self.resource.max_rows {
            return Err(NoPlan::TooManyRows(self.resource.max_rows));
        }
        let (mysql, mut level) = (&self.frontend.mysql, IsolationLevel::Unknown);
        if self.binding.is_bound() && (write.has_query || write.join.is_some()) {
            // A broken connection fails the next query too.
            level = self
                .settings
                .isolation
                .level(&mut self.server, settings, mysql.is_mariadb())
                .await
                .unwrap_or(level);
        }
        Planner { mysql, settings, keys_only_mode: None }.plan(Statement { sql, write, params, level }).await
    }

    /// The catalog has no such table. Returns the server's own error, unless it is a temporary table.
    async fn no_table(&mut self, table: &TableName) -> Result<(), End> {
        let schema = table.schema.as_deref().unwrap_or_default();
        let show = format!("SHOW CREATE TABLE {}.{}", identifier(schema), identifier(&table.name));
        match self.server.query_one(&show).await? {
            QueryResult::Error(error) => self.send_reply(&error.payload).await,
            QueryResult::Ok(..) | QueryResult::Rows(_) | QueryResult::TooMany => {
                self.fail(&ClientError::no_table(&table.to_string())).await
            }
        }
    }

    /// Runs the first queries of a write. In the same round trip it checks that no temporary table shadows one of
    /// these tables and, with `begin`, begins the transaction.
    pub async fn first_queries(
        &mut self,
        entries: &[&Entry],
        begin: bool,
        queries: &[String],
    ) -> Result<Vec<QueryResult>, WriteError> {
        let unchecked = entries.iter().filter(|entry| !self.settings.real_tables.contains(&entry.name));
        let unchecked: Vec<&Table> = unchecked.filter_map(|entry| entry.table.as_ref().ok()).collect();
        let show = |table: &&Table| {
            format!("SHOW CREATE TABLE {}.{}", identifier(&table.schema), identifier(&table.name))
        };
        let shows: Vec<String> = unchecked.iter().map(show).chain(begin.then(|| "BEGIN".into())).collect();
        let mut results = self.server.query(&Vec::from_iter(shows.iter().chain(queries))).await?.into_iter();
        for (table, shown) in unchecked.iter().zip(results.by_ref()) {
            refuse_temporary(&table.full_name(), shown)?;
            self.settings.real_tables.insert(table.full_name());
        }
        if let Some(Some(QueryResult::Error(error))) = begin.then(|| results.next()) {
            return Err(StatementError::Server(error).into());
        }
        Ok(results.collect())
    }

    /// Runs the write itself, or the `rewritten` text in its place. `generated`: the server may generate keys.
    pub async fn run_write(
        &mut self,
        job: Job<'_>,
        rewritten: Option<String>,
        generated: bool,
    ) -> Result<Ran, WriteError> {
        let (ok, payload, given) = match (rewritten, job.plan.write.returning) {
            (None, false) => reply(self.server.run_raw(&job.command.frames).await?)?,
            (Some(sql), false) => reply(self.server.query_one(&sql).await?)?,
            (None, true) => self.run_returning(job.command, generated, job.autocommit).await?,
            (Some(sql), true) => self.run_returning_instead(job, &sql, generated).await?,
        };
        self.note_matched(job.plan.write.verb, &ok);
        self.server.tracked.wrote();
        if given.is_some() {
            self.server.tracked.read();
        }
        Ok(Ran { payload, ok, given, diagnostics: None })
    }

    /// Refuses to add this many rows and bytes to the branch, if they exceed a limit.
    pub fn refuse_too_large(&self, branch: &Branch, rows: usize, bytes: usize) -> Result<(), StatementError> {
        let most = self.resource.max_rows;
        let what = if branch.bytes + bytes > BRANCH_BYTES {
            "256 MiB of rows".to_owned()
        } else if branch.rows() + rows > most {
            format!("{most} rows (max_rows)")
        } else {
            return Ok(());
        };
        Err(StatementError::Refused(ClientError::too_large(&format!(
            "the local transaction would change over {what}"
        ))))
    }

    /// Refuses to overwrite a value that the undo could not restore exactly. `written` selects the columns.
    pub async fn refuse_inexact(
        &mut self,
        table: &Table,
        rows: &[Captured],
        written: impl Fn(usize) -> bool,
    ) -> Result<(), WriteError> {
        let mut doubtful = Vec::new();
        for (at, column) in table.columns.iter().enumerate().filter(|(at, _)| written(*at)) {
            let inexact =
                |row: &&Captured| row.row.0[at].as_ref().is_some_and(|value| !column.kind.is_exact(value));
            doubtful.extend(rows.iter().filter(inexact).map(|row| (row, at)));
        }
        for (row, at) in doubtful {
            let confirmed = match capture::restorable(table, &row.row, at) {
                Some(query) => rows_of(self.server.query_one(&query).await?)? == [[Some(b"1".to_vec())]],
                None => false,
            };
            if !confirmed {
                let why = format!(
                    "row {} holds JSON in {} with a date, time or binary value, whose type an undo cannot \
                     restore (store it as a string)",
                    row.key.shown, table.columns[at].name
                );
                return Err(StatementError::Refused(ClientError::table(&table.full_name(), &why)).into());
            }
        }
        Ok(())
    }

    /// Commits an autocommit write's branch, then replies.
    async fn commit_autocommit_write(&mut self, branch: Branch, mut ran: Ran) -> Result<Attempt, End> {
        self.state.status = outside(ran.ok.status);
        let diagnostics = match ran.diagnostics.take() {
            Some(diagnostics) => diagnostics,
            None => self.save_diagnostics(&ran).await?,
        };
        let diagnostics = diagnostics.outside(self.server.capabilities & DEPRECATE_EOF != 0);
        if branch.changes.is_empty() {
            self.roll_back_local().await?;
            self.diagnostics.saved = Some(diagnostics);
            return self.send_autocommit_reply(&ran, None).await.map(|()| Attempt::Answered);
        }
        match self.commit_branch(branch, "COMMIT AND NO CHAIN NO RELEASE").await? {
            Ok(Some(commit)) => {
                self.diagnostics.saved = Some(diagnostics);
                self.send_autocommit_reply(&ran, Some(&commit)).await.map(|()| Attempt::Answered)
            }
            Ok(None) => {
                self.send_autocommit_reply(&ran, None).await?;
                Err(End::Done)
            }
            Err((failure, lost)) => {
                let lock_wait = self.lock_wait();
                if self.binding.retry.is_due(&self.resource.coordinator, lock_wait).await {
                    return Ok(Attempt::Repeat);
                }
                self.fail(&failure).await?;
                if lost { Err(End::Done) } else { Ok(Attempt::Answered) }
            }
        }
    }

    /// Reports a failed write, and rolls the local transaction back if necessary.
    pub async fn stop(&mut self, stopped: StatementError, autocommit: bool) -> Result<(), End> {
        let stopped = match (stopped, self.server.deadlock_error.take()) {
            (StatementError::Server(_) | StatementError::Failed(_), Some(failure)) => {
                StatementError::Aborted(failure)
            }
            (stopped, _) => stopped,
        };
        let (payload, failed) = match stopped {
            StatementError::Refused(failure) => (failure.payload(), None),
            StatementError::Aborted(failure) => {
                self.state.aborted = (!autocommit).then(|| failure.clone());
                (failure.payload(), None)
            }
            StatementError::Server(error) | StatementError::Failed(error) => {
                (error.payload.to_vec(), Some(error.code))
            }
        };
        if autocommit || self.state.aborted.is_some() {
            if failed.is_some() {
                let diagnostics = Diagnostics::keep(&mut self.server, NO_ROWS, true).await?;
                self.diagnostics.saved =
                    Some(diagnostics.outside(self.server.capabilities & DEPRECATE_EOF != 0));
            }
            self.roll_back_local().await?;
        } else if let Some(code) = failed {
            self.check_local_transaction(code).await?;
        }
        self.send_reply(&payload).await
    }
}

/// Reads a write's own result.
fn reply(result: QueryResult) -> Result<(OkPacket, Bytes, Option<Given>), WriteError> {
    match result {
        QueryResult::Ok(ok, payload) => Ok((ok, payload, None)),
        QueryResult::Error(error) => Err(StatementError::Failed(error).into()),
        QueryResult::Rows(_) | QueryResult::TooMany => {
            Err(StatementError::Aborted(ClientError::rolled_back("the server returned rows for a write"))
                .into())
        }
    }
}

/// Refuses a temporary table that shadows the real one, since it cannot be undone.
fn refuse_temporary(table: &str, shown: QueryResult) -> Result<(), WriteError> {
    match shown {
        QueryResult::Rows(rows) => {
            let text = rows.first().and_then(|r| r.get(1)).cloned().flatten().unwrap_or_default();
            if text.starts_with(b"CREATE TABLE") {
                Ok(())
            } else {
                Err(StatementError::Refused(ClientError::no_table(table)).into())
            }
        }
        QueryResult::Error(error) => Err(StatementError::Server(error).into()),
        QueryResult::Ok(..) | QueryResult::TooMany => {
            Err(StatementError::Refused(ClientError::no_table(table)).into())
        }
    }
}
