//! One local INSERT, UPDATE or DELETE. Its rows are locked and their keys read in the round trip that runs
//! it.

use super::{
    begin::BEGIN,
    by_key::known,
    commit::outside,
    entries::{ROWS, Seen},
    predicted::prediction,
    trailing::{Trailing, look},
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    mysql::{
        Command, Diagnostics, End, QueryResult, Session, Settings,
        capture::{
            plan::{NoPlan, OnlyKeys, Plan, Planner, Statement},
            write::Execution,
        },
        diagnostics::{DiagnosticsReplies, NO_ROWS, PendingDiagnostics},
        isolation_level::IsolationLevel,
        server,
    },
    txn::ServerError,
    wire::mysql::{capability::DEPRECATE_EOF, params::Param, reply::OkPacket},
};
use atone_protocol::planted::{Bug, planted};
use atone_undo_log::{Unsupported, mysql::analyze::analyze_write};
use bytes::Bytes;
use std::sync::Arc;

/// The packet exceeds `max_allowed_packet`.
pub const TOO_LARGE: u16 = 1153;

/// Errors of a locking read that the write would hit as well: lock waits, deadlocks, kills and time limits.
/// The last two, a row changed since the snapshot and a full lock table, roll back the whole transaction.
pub const LOCKED: [u16; 9] = [1205, 1213, 1317, 1969, 3024, 1792, 3572, 1020, 1206];

/// Errors that roll back only the statement: a column, key or trigger rejected a value.
const UNDOES_ITSELF: [u16; 18] = [
    1048, 1062, 1136, 1216, 1217, 1264, 1265, 1292, 1364, 1365, 1366, 1406, 1451, 1452, 1644, 1690, 3819,
    4025,
];

/// The result of a local write.
pub enum Ran {
    /// It succeeded.
    Done { ok: OkPacket, payload: Bytes, seen: Seen },
    /// It failed, with its diagnostics if they were fetched.
    Failed(ServerError, Option<DiagnosticsReplies>),
    /// It did not run, because its keys could not be read.
    Unreadable,
}

impl Session {
    pub async fn run_local_write(
        &mut self,
        text: &Bytes,
        command: Command,
        execution: Option<Execution>,
    ) -> Result<(), End> {
        if self.state.tracked && !self.state.autocommits() {
            return self.run_unparsed(text, command).await;
        }
        let predicted = self.predicted();
        let settings = match &predicted {
            Some(predicted) => predicted.clone(),
            None => self.settings().await?,
        };
        let autocommit = self.state.autocommits();
        let prepared = matches!(execution, Some(Execution::Prepared(_)));
        let readable = settings.readable(text) && !self.state.read_only();
        let plan = match (
            &execution,
            readable && (!prepared || self.reads_as_prepared(&command.payload, &settings)),
        ) {
            (Some(Execution::Text), true) => self.plan_keys(text, &[], &settings, autocommit).await,
            (Some(Execution::Prepared(params)), true) => {
                self.plan_keys(text, params, &settings, autocommit).await
            }
            _ => Err(Unsupported::new("a statement that cannot be parsed").into()),
        };
        let mut plan = match plan {
            Ok(plan) => plan,
            // The table may exist in the session's real default schema.
            Err(NoPlan::NoTable(_)) if predicted.is_some() => {
                self.settings().await?;
                return Box::pin(self.run_local_write(text, command, execution)).await;
            }
            // A temporary or missing table, and no function that writes.
            Err(NoPlan::NoTable(_)) if !self.calls_writers(text).await? => {
                return self.relay_local(command).await.map(drop);
            }
            Err(NoPlan::NonTransactional(table, _)) => {
                return self.run_without_transactions(text, &table, command).await;
            }
            Err(NoPlan::Compared) => return Box::pin(self.run_compared(text, command, execution)).await,
            Err(_) => return self.run_unparsed(text, command).await,
        };
        if plan.write.is_upsert() {
            return self
                .run_local_upsert(plan, (&settings, predicted.is_some()), text, command, execution)
                .await;
        }
        if plan.write.returning {
            return self.run_local_returning(&plan, &settings, text, command).await;
        }
        let key_queries = plan.key_queries();
        if key_queries.iter().chain(&plan.image).any(|query| query.len() + 1024 > settings.max_allowed_packet)
        {
            return self.run_unparsed(text, command).await;
        }
        if planted(Bug::CheckBeforeRowLock)
            && let Err(failure) = self.check_early(&plan.entry.name).await
        {
            self.roll_back_local().await?;
            self.local_writes.clear();
            return self.fail(&failure).await;
        }
        let known = known(&plan);
        if known.is_some() {
            plan.image = None;
        }
        let ran = match prepared {
            true => self.run_apart(&plan, &command, &settings, autocommit).await?,
            false => self.run_text(&plan, text, &command, &settings, autocommit).await?,
        };
        // `None`: the client already has its reply.
        let Some(ran) = ran else { return Ok(()) };
        match ran {
            Ran::Unreadable => {
                if autocommit {
                    self.roll_back_local().await?;
                }
                if self.settings.current.is_none() {
                    // The predicted settings were wrong. Plan again with the real ones.
                    self.settings().await?;
                    return Box::pin(self.run_local_write(text, command, execution)).await;
                }
                self.run_unparsed(text, command).await
            }
            Ran::Failed(error, reply) => self.failed_leaving(error, reply, autocommit).await,
            Ran::Done { ok, payload, mut seen } => {
                self.note_matched(plan.write.verb, &ok);
                let reply = seen.behind.as_mut().and_then(|behind| behind.reply.take());
                let entries = match known {
                    Some(write_entry) => self.entry_of_one_row(&plan, &ok, write_entry),
                    None => self.entries(&plan, &settings, &ok, seen),
                };
                let entries = match self.reach_unless(&settings, text, &command).await {
                    Some(reach) => vec![WriteEntry::Reach(reach)],
                    None => entries,
                };
                if !autocommit {
                    self.state.status = ok.status;
                    self.local_writes.add(entries);
                    return self.send_reply(&payload).await;
                }
                let mut local_writes = WriteSet::default();
                local_writes.add(entries);
                let (rows, warned) = (ok.affected.cast_signed(), ok.warnings > 0);
                let left = match reply {
                    Some(reply) => PendingDiagnostics::Known(reply.left(rows, warned)),
                    None => PendingDiagnostics::of(rows, warned),
                };
                let reply = match prediction(local_writes.entries(), settings.max_allowed_packet) {
                    Some(prediction) => {
                        self.commit_as_predicted(prediction, &local_writes, (&ok, &payload), left).await?
                    }
                    None => self.check_and_commit(&local_writes, Some((&ok, &payload)), left).await?,
                };
                self.send_reply(&reply.unwrap_or_else(|failed| failed)).await
            }
        }
    }

    pub async fn plan_keys(
        &self,
        text: &Bytes,
        params: &[Param],
        settings: &Settings,
        autocommit: bool,
    ) -> Result<Plan, NoPlan> {
        if let Some(what) = &settings.unreadable {
            return Err(what.clone().into());
        }
        let text = &settings.in_utf8(text);
        let sql = std::str::from_utf8(text)
            .map_err(|_| Unsupported::new("a statement with names that are not valid UTF-8"))?;
        // A system variable such as `@@warning_count` would see the effect of the proxy's queries.
        if text.windows(2).any(|w| w == b"@@") {
            return Err(Unsupported::new("a system variable").into());
        }
        let analyze = || analyze_write(text, settings.mode).map(Arc::new);
        let write = self.frontend.analyses.get(text, settings.mode, analyze)?;
        if write.rows.count > ROWS {
            return Err(NoPlan::TooManyRows(ROWS));
        }
        if !write.stable {
            return Err(Unsupported::new("a condition that may match other rows the second time").into());
        }
        let only = OnlyKeys { most: ROWS + 1, foreseen: autocommit && !self.state.tracked };
        let planner = Planner { mysql: &self.frontend.mysql, settings, keys_only_mode: Some(only) };
        planner.plan(Statement { sql, write, params, level: IsolationLevel::Unknown }).await
    }

    /// Runs the queries and the write as one multi-statement, which stops at its first error.
    async fn run_text(
        &mut self,
        plan: &Plan,
        text: &Bytes,
        command: &Command,
        settings: &Settings,
        autocommit: bool,
    ) -> Result<Option<Ran>, End> {
        let begin = autocommit.then(|| BEGIN.to_owned());
        let asks = self.settings.current.is_none().then(|| self.settings_query(Some(settings)));
        let asked = asks.as_ref().map(|_| usize::from(autocommit));
        let ours = begin.into_iter().chain(asks).chain(plan.key_queries()).chain(plan.image.clone());
        let mut ours: Vec<String> = ours.collect();
        if ours.is_empty() {
            return self.run_whole(command, plan, autocommit).await.map(Some);
        }
        let head = &command.payload[..command.payload.len() - text.len()];
        let together = command.payload.len() + ours.iter().map(|query| query.len() + 2).sum::<usize>();
        if together + 1024 > settings.max_allowed_packet {
            return self.run_apart(plan, command, settings, autocommit).await;
        }
        let found = (ours.len() > usize::from(autocommit) && self.server.found.is_none())
            .then_some(usize::from(autocommit));
        if let Some(at) = found {
            ours.insert(at, server::FOUND_ROWS.to_owned());
        }
        let payload = [head, ours.join("; ").as_bytes(), b"; ", text].concat();
        let look =
            look(plan, settings.auto_increment_increment).filter(|_| autocommit && !self.state.tracked);
        let key_queries = look.as_ref().map(|look| self.trailing_queries(look)).unwrap_or_default();
        let mut results = self.server.run_payload(&payload, &key_queries).await?;
        let behind = match look {
            Some(look) if !hung_up(&results) => Some(self.trailing_results(look.len()).await?),
            _ => None,
        };
        let own = if results.len() > ours.len() { results.pop() } else { None };
        if let Some(at) = found.filter(|at| matches!(results.get(*at), Some(QueryResult::Rows(_)))) {
            let found = results.remove(at);
            // The trailing FOUND_ROWS() query counted the rows of the proxy's own queries.
            self.server.found = None;
            self.server.note_found(found);
        }
        if let Some(at) = asked.filter(|at| matches!(results.get(*at), Some(QueryResult::Rows(_)))) {
            self.store_settings(results.remove(at));
        }
        self.ran(results, own, behind, plan, autocommit).map(Some)
    }

    /// Runs the command unchanged, when no query must precede it.
    pub async fn run_whole(&mut self, command: &Command, plan: &Plan, autocommit: bool) -> Result<Ran, End> {
        let own = self.server.run_raw(&command.frames).await?;
        self.ran(Vec::new(), Some(own), None, plan, autocommit)
    }

    pub fn ran(
        &mut self,
        before: Vec<QueryResult>,
        own: Option<QueryResult>,
        behind: Option<Trailing>,
        plan: &Plan,
        autocommit: bool,
    ) -> Result<Ran, End> {
        let mut before = before.into_iter().peekable();
        let reply = |behind: Option<Trailing>| behind.and_then(|behind| behind.reply);
        if autocommit {
            match before.next() {
                Some(QueryResult::Ok(ok, _)) => self.state.status = ok.status,
                Some(QueryResult::Error(error)) => return Ok(Ran::Failed(error, reply(behind))),
                _ => return Err(End::Done),
            }
        }
        let mut before: Vec<QueryResult> = before.collect();
        match own {
            Some(QueryResult::Ok(ok, payload)) => {
                let image = if plan.image.is_some() { before.pop() } else { None };
                Ok(Ran::Done { ok, payload, seen: Seen { key_queries: before, image, behind } })
            }
            Some(QueryResult::Error(error)) => Ok(Ran::Failed(error, reply(behind))),
            Some(QueryResult::Rows(_) | QueryResult::TooMany) => Err(End::Done),
            None => {
                let error = before.into_iter().find_map(|result| match result {
                    QueryResult::Error(error) => Some(error),
                    _ => None,
                });
                Ok(match error {
                    Some(error) if LOCKED.contains(&error.code) => Ran::Failed(error, reply(behind)),
                    _ => Ran::Unreadable,
                })
            }
        }
    }

    /// Reports a failed statement, and rolls back the transaction that the proxy opened for it.
    pub async fn failed(&mut self, error: ServerError, autocommit: bool) -> Result<(), End> {
        self.failed_leaving(error, None, autocommit).await
    }

    /// Like [`Self::failed`], with the diagnostics if they were already fetched.
    async fn failed_leaving(
        &mut self,
        error: ServerError,
        reply: Option<DiagnosticsReplies>,
        autocommit: bool,
    ) -> Result<(), End> {
        if error.code == TOO_LARGE {
            // The server has closed the connection.
            self.send_reply(&error.payload).await?;
            return Err(End::Done);
        }
        if autocommit {
            // The trailing queries cleared the error, which MariaDB would keep for more than one statement.
            let forgotten = reply.is_some() && self.frontend.mysql.is_mariadb();
            let diagnostics = match reply {
                Some(reply) => reply.left(NO_ROWS, true),
                None => Diagnostics::keep(&mut self.server, NO_ROWS, true).await?,
            };
            let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
            self.roll_back_local().await?;
            if forgotten {
                self.leave(&error).await?;
            }
            self.state.status = outside(self.state.status);
            self.diagnostics.saved = Some(diagnostics.outside(deprecate_eof));
        } else if !UNDOES_ITSELF.contains(&error.code) {
            self.check_local_transaction(error.code).await?;
        }
        self.send_reply(&error.payload).await
    }
}

/// Whether the server closed the connection after these results.
fn hung_up(results: &[QueryResult]) -> bool {
    matches!(results.last(), Some(QueryResult::Error(error)) if error.code == TOO_LARGE)
}
