//! One INSERT, UPDATE or DELETE in a global transaction: read the before image, run the statement, compare
//! the row counts, and add the rows to the branch. In autocommit, phase one follows at once.

use super::{
    auto_increment::{self, Key},
    computed_keys::resolved_keys,
    images,
    plan::{NoPlan, Plan, Planner, Statement},
    returning::Given,
    write_error::{StatementError, WriteError, failure, write_error},
};
use crate::{
    mysql::{
        Command, Diagnostics, End, QueryResult, Session, Settings, diagnostics::NO_ROWS,
        isolation::local_writes::outside,
    },
    txn::{BRANCH_BYTES, Branch, ClientError},
    wire::mysql::{
        capability::{DEPRECATE_EOF, FOUND_ROWS},
        params::Param,
        reply::OkPacket,
    },
};
use atone_undo_log::{
    Unsupported,
    mysql::{
        analyze::{TableName, Verb, analyze_write},
        capture::{self, Computed},
        sql::identifier,
    },
    table::Captured,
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

/// A condition's value is invalid for its column, such as a zero date. MySQL raises this for a SELECT, but a
/// write with the same condition may succeed or raise another error.
const WRONG_VALUE: u16 = 1525;

/// The result of a write.
pub struct Ran {
    /// Its OK packet, or the packet that ends its rows.
    pub payload: Bytes,
    pub ok: OkPacket,
    /// The rows of RETURNING.
    pub given: Option<Given>,
    /// Its saved diagnostics, if the proxy has run queries since.
    diagnostics: Option<Diagnostics>,
}

/// What is read before a write runs.
struct Before {
    /// UPDATE, DELETE: the before images.
    captured: Vec<Captured>,
    /// The new key values computed for each of them.
    computed: Vec<Computed>,
    /// INSERT: the keys of its rows.
    keys: Vec<Key>,
    /// The error of the image query, if the write may still succeed.
    unread: Option<String>,
}

impl Session {
    pub async fn write(
        &mut self,
        text: Bytes,
        command: Command,
        execution: Execution,
        settings: Arc<Settings>,
    ) -> Result<(), End> {
        let params = match &execution {
            Execution::Text => &[][..],
            Execution::Prepared(params) => params,
        };
        let plan = match self.plan(&text, params, &settings).await {
            Ok(plan) => plan,
            Err(NoPlan::NoTable(table)) => return self.no_table(&table).await,
            Err(NoPlan::Unsupported(what)) => return self.refuse(&text, &command, &what).await,
            Err(no) => return self.fail(&failure(no)).await,
        };
        self.take_turn(&plan).await?;
        let autocommit = self.state.autocommits();
        let opened_before = self.branch.is_some();
        let mut branch = self.branch.take().unwrap_or_else(|| Branch::new(crate::ids::branch()));
        let ran = self.capture_and_run(&mut branch, &plan, &text, &command, &settings, autocommit).await;
        self.binding.finish_write(!branch.is_empty());
        match ran {
            Ok(ran) if !autocommit => {
                self.state.status = ran.ok.status;
                self.branch = Some(branch);
                self.send_rows(ran.given.as_ref()).await?;
                self.send_last_packet(&ran.payload, self.end_of(&ran)).await?;
                self.diagnostics.saved = ran.diagnostics;
                Ok(())
            }
            Ok(ran) => self.commit_autocommit_write(branch, ran).await,
            Err(WriteError::End(end)) => Err(end),
            Err(WriteError::StatementError(stopped)) => {
                self.branch =
                    (!autocommit && (opened_before || !branch.changes.is_empty())).then_some(branch);
                self.stop(stopped, autocommit).await
            }
        }
    }

    async fn plan(&mut self, text: &Bytes, params: &[Param], settings: &Settings) -> Result<Plan, NoPlan> {
        if let Some(what) = &settings.unreadable {
            return Err(what.clone().into());
        }
        let text = &settings.in_utf8(text);
        let sql = std::str::from_utf8(text)
            .map_err(|_| Unsupported::new("a statement with names that are not valid UTF-8"))?;
        let write = self
            .frontend
            .analyses
            .get(text, settings.mode, || analyze_write(text, settings.mode).map(Arc::new))?;
        if write.rows.count > self.resource.max_rows {
            return Err(NoPlan::TooManyRows(self.resource.max_rows));
        }
        let planner = Planner { mysql: &self.frontend.mysql, settings, keys_only_mode: None };
        planner.plan(Statement { sql, write, params }).await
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

    /// Reads the before image, runs the write, and adds its rows to `branch`.
    async fn capture_and_run(
        &mut self,
        branch: &mut Branch,
        plan: &Plan,
        text: &Bytes,
        command: &Command,
        settings: &Settings,
        autocommit: bool,
    ) -> Result<Ran, WriteError> {
        let table = branch.table(&plan.entry);
        let Before { captured, computed, keys, unread } =
            self.capture(branch, table, plan, autocommit).await?;
        refuse_inexact(branch, table, plan, &captured)?;
        let bytes = branch.bytes + captured.iter().map(|c| c.row.size()).sum::<usize>();
        if bytes > BRANCH_BYTES {
            let what = "the local transaction would change over 256 MiB of rows";
            return Err(StatementError::Refused(ClientError::too_large(what)).into());
        }
        if branch.rows() + captured.len() + plan.inserted.len() > self.resource.max_rows {
            let most = self.resource.max_rows;
            return Err(StatementError::Refused(ClientError::too_large(&format!(
                "the local transaction would change over {most} rows (max_rows)"
            )))
            .into());
        }
        let Ok(description) = &plan.entry.table else {
            return Err(StatementError::Aborted(ClientError::rolled_back("an unknown table")).into());
        };
        let moving = self.moving(description, plan, &captured, &computed).await?;
        let occupied = self.occupied(description, plan, &keys).await?;
        let rewritten = if plan.write.stable || plan.image.is_none() || unread.is_some() {
            None
        } else {
            rewrite(branch, table, plan, &settings.in_utf8(text), &captured)
        };
        let (ok, payload, given) = match rewritten {
            _ if plan.write.returning => {
                self.run_returning(command, auto_increment::generated(&keys) > 0, autocommit).await?
            }
            Some(sql) => reply(self.server.query_one(&sql).await?)?,
            None => reply(self.server.run_raw(&command.frames).await?)?,
        };
        if let (Some(why), 1..) = (unread, ok.affected) {
            return Err(StatementError::Aborted(ClientError::no_before_image(&plan.entry.name, &why)).into());
        }
        self.count(branch, plan, &captured, &ok)?;
        self.note_matched(plan.write.verb, &ok);
        self.server.tracked.wrote();
        if given.is_some() {
            self.server.tracked.read();
        }
        let ran = Ran { payload, ok, given, diagnostics: None };
        let asks = moving.is_some() || !plan.asked.is_empty() || auto_increment::mixes(&keys);
        let diagnostics = if asks { Some(self.save_diagnostics(&ran).await?) } else { None };
        match (plan.write.verb, moving) {
            (Verb::Insert, _) => {
                let step = settings.auto_increment_increment;
                let keys = self.numbered(description, keys, &ran.ok, step).await?;
                let there = match plan.asked.is_empty() {
                    true => None,
                    false => Some(self.inserted_there(description, &keys, occupied).await?),
                };
                branch.inserted(table, keys, there);
            }
            (Verb::Update, Some(moving)) => {
                branch.relinked |= description.assigns_references(&plan.write.assigned);
                branch.moved(table, self.moved(description, moving, captured, &computed).await?);
            }
            (Verb::Update, None) => {
                branch.relinked |= description.assigns_references(&plan.write.assigned);
                branch.captured(table, captured, false);
            }
            (Verb::Delete, _) => branch.captured(table, captured, true),
        }
        Ok(Ran { diagnostics, ..ran })
    }

    /// In one round trip: checks that no temporary table shadows the table, begins an autocommit statement's
    /// transaction, and locks and reads the matching rows. Earlier inserts into the table are read first,
    /// because this write may change them.
    async fn capture(
        &mut self,
        branch: &mut Branch,
        table: usize,
        plan: &Plan,
        autocommit: bool,
    ) -> Result<Before, WriteError> {
        if plan.image.is_some() {
            images::read_inserts(&mut self.server, branch, Some(table)).await.map_err(write_error)?;
        }
        let lost = || StatementError::Aborted(ClientError::rolled_back("an unknown table"));
        let description = branch.description(table).ok_or_else(lost)?;
        let mut queries = Vec::new();
        let unchecked = !self.settings.real_tables.contains(&plan.entry.name);
        if unchecked {
            let (schema, name) = (identifier(&description.schema), identifier(&description.name));
            queries.push(format!("SHOW CREATE TABLE {schema}.{name}"));
        }
        if autocommit {
            queries.push("BEGIN".into());
        }
        let key_queries = plan.key_queries();
        queries.extend(key_queries.clone());
        queries.extend(plan.image.clone());
        let mut results = self.server.query(&queries).await?;
        let image = if plan.image.is_some() { results.pop() } else { None };
        let reply = results.split_off(results.len().saturating_sub(key_queries.len()));
        if unchecked {
            refuse_temporary(&plan.entry.name, results.remove(0))?;
            self.settings.real_tables.insert(plan.entry.name.clone());
        }
        if let Some(QueryResult::Error(error)) = results.pop() {
            return Err(StatementError::Server(error).into());
        }
        let rows = match image {
            None => {
                let keys = resolved_keys(plan, description, reply)?;
                return Ok(Before { captured: Vec::new(), computed: Vec::new(), keys, unread: None });
            }
            Some(QueryResult::Rows(rows)) => rows,
            Some(QueryResult::Error(error)) if error.code == WRONG_VALUE => {
                let unread = Some(error.message());
                return Ok(Before { captured: Vec::new(), computed: Vec::new(), keys: Vec::new(), unread });
            }
            Some(QueryResult::Error(error)) => return Err(StatementError::Server(error).into()),
            Some(QueryResult::TooMany) => {
                let most = self.resource.max_rows;
                let what = format!("the statement matches over {most} rows (max_rows) or too many bytes");
                return Err(StatementError::Refused(ClientError::too_large(&what)).into());
            }
            Some(QueryResult::Ok(..)) => {
                return Err(StatementError::Aborted(ClientError::rolled_back(
                    "the image query returned no result set",
                ))
                .into());
            }
        };
        let changed = "a row image does not match its table, which was altered";
        let more = plan.key_change.as_ref().map_or(0, |change| change.expressions.len());
        let (mut captured, mut computed) = (Vec::with_capacity(rows.len()), Vec::with_capacity(rows.len()));
        for mut row in rows {
            computed.push(row.split_off(row.len().saturating_sub(more)));
            let image = capture::decode(description, row);
            captured.push(image.ok_or_else(|| StatementError::Aborted(ClientError::rolled_back(changed)))?);
        }
        Ok(Before { captured, computed, keys: Vec::new(), unread: None })
    }

    /// Checks that the number of rows written equals the number captured.
    fn count(
        &self,
        branch: &Branch,
        plan: &Plan,
        captured: &[Captured],
        ok: &OkPacket,
    ) -> Result<(), WriteError> {
        let found_rows = self.server.capabilities & FOUND_ROWS != 0;
        let written = match plan.write.verb {
            Verb::Update if found_rows => ok.affected,
            // MariaDB omits the matched count if it knows in advance that no row matches, as with LIMIT 0.
            Verb::Update => ok.matched().unwrap_or(if ok.affected == 0 { 0 } else { u64::MAX }),
            Verb::Insert | Verb::Delete => ok.affected,
        };
        let expected = match plan.write.verb {
            Verb::Insert => plan.inserted.len() as u64,
            Verb::Update | Verb::Delete => captured.len() as u64,
        };
        debug_assert!(branch.tables.iter().any(|t| t.name == plan.entry.name));
        if written == expected {
            return Ok(());
        }
        Err(StatementError::Aborted(ClientError::rows_changed(&plan.entry.name, expected, written)).into())
    }

    /// Commits an autocommit write's branch, then replies.
    async fn commit_autocommit_write(&mut self, branch: Branch, mut ran: Ran) -> Result<(), End> {
        self.state.status = outside(ran.ok.status);
        let diagnostics = match ran.diagnostics.take() {
            Some(diagnostics) => diagnostics,
            None => self.save_diagnostics(&ran).await?,
        };
        let diagnostics = diagnostics.outside(self.server.capabilities & DEPRECATE_EOF != 0);
        if branch.changes.is_empty() {
            self.roll_back_local().await?;
            self.diagnostics.saved = Some(diagnostics);
            return self.send_autocommit_reply(&ran, None).await;
        }
        match self.commit_branch(branch, "COMMIT AND NO CHAIN NO RELEASE").await? {
            Ok(Some(commit)) => {
                self.diagnostics.saved = Some(diagnostics);
                self.send_autocommit_reply(&ran, Some(&commit)).await
            }
            Ok(None) => {
                self.send_autocommit_reply(&ran, None).await?;
                Err(End::Done)
            }
            Err((failure, lost)) => {
                self.fail(&failure).await?;
                if lost { Err(End::Done) } else { Ok(()) }
            }
        }
    }

    /// Reports a failed write, and rolls the local transaction back if necessary.
    async fn stop(&mut self, stopped: StatementError, autocommit: bool) -> Result<(), End> {
        let stopped = match (stopped, self.server.deadlock_error.take()) {
            (StatementError::Server(_), Some(failure)) => StatementError::Aborted(failure),
            (stopped, _) => stopped,
        };
        let (payload, failed) = match stopped {
            StatementError::Refused(failure) => (failure.payload(), None),
            StatementError::Aborted(failure) => {
                self.state.aborted = (!autocommit).then(|| failure.clone());
                (failure.payload(), None)
            }
            StatementError::Server(error) => (error.payload.to_vec(), Some(error.code)),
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
        QueryResult::Error(error) => Err(StatementError::Server(error).into()),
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

/// Refuses to overwrite a value that the undo could not restore exactly.
fn refuse_inexact(
    branch: &Branch,
    table: usize,
    plan: &Plan,
    captured: &[Captured],
) -> Result<(), WriteError> {
    let Some(description) = branch.description(table) else { return Ok(()) };
    let touches = |column: &str| {
        let assigned = |a: &String| a.to_lowercase() == column.to_lowercase();
        plan.write.verb == Verb::Delete || plan.write.assigned.iter().any(assigned)
    };
    let found = captured
        .iter()
        .find_map(|c| description.inexact(&c.row).filter(|k| touches(&k.name)).map(|k| (c, k)));
    match found {
        None => Ok(()),
        Some((row, column)) => {
            let why = format!(
                "row {} holds JSON in {} with a decimal, date or binary value, whose type an undo \
                     cannot restore",
                row.key.shown, column.name
            );
            Err(StatementError::Refused(ClientError::table(&plan.entry.name, &why)).into())
        }
    }
}

/// The statement restricted to the captured rows.
fn rewrite(
    branch: &Branch,
    table: usize,
    plan: &Plan,
    text: &Bytes,
    captured: &[Captured],
) -> Option<String> {
    let sql = std::str::from_utf8(text).ok()?;
    capture::on_captured_rows(branch.description(table)?, sql, &plan.write, &plan.params, captured)
}
