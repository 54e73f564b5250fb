//! One local INSERT, UPDATE or DELETE. Its rows are locked and their keys read in the round trip that runs
//! it.

use super::{
    by_key::known,
    commit::{check_and_commit, check_early},
    compared::run_compared,
    entries::{ROWS, Seen, entry_of_one_row, write_entries},
    predicted::{commit_as_predicted, prediction},
    prepared::run_pipelined,
    relay_local,
    returning::run_local_returning,
    trailing::{Trailing, look, trailing_queries, trailing_results},
    unparsed::{run_unparsed, run_without_transactions},
    upsert::run_local_upsert,
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    mysql::{
        Command, Connection, End, QueryResult, Settings,
        autocommit::BEGIN,
        capture::{
            plan::{BoundWrite, NoPlan, OnlyKeys, Plan, Planner},
            write::Execution,
        },
        diagnostics::{DiagnosticsReplies, PendingDiagnostics},
        isolation::reach::{calls_writers, reach_unless},
        isolation_level::IsolationLevel,
        server,
        server_errors::{LOCKED, TOO_LARGE, report_with_diagnostics},
        settings_cache::{settings_query, store_settings},
        state::ProtocolState,
    },
    txn::ServerError,
    wire::mysql::{params::Param, reply::OkPacket},
};
use atone_protocol::planted::{Bug, planted};
use atone_undo_log::{Unsupported, mysql::analyze::analyze_write};
use bytes::Bytes;
use std::sync::Arc;

/// The result of a local write.
pub enum Ran {
    /// It succeeded.
    Done { ok: OkPacket, payload: Bytes, seen: Seen },
    /// It failed, with its diagnostics if they were fetched.
    Failed(ServerError, Option<DiagnosticsReplies>),
    /// It did not run, because its keys could not be read.
    Unreadable,
}

pub async fn run_local_write(
    conn: &mut Connection,
    writes: &mut WriteSet,
    text: &Bytes,
    command: Command,
    execution: Option<Execution>,
) -> Result<(), End> {
    if conn.state.tracked && !conn.state.autocommits() {
        return run_unparsed(conn, writes, text, command).await;
    }
    let predicted = conn.predicted_settings();
    let settings = match &predicted {
        Some(predicted) => predicted.clone(),
        None => conn.settings().await?,
    };
    let autocommit = conn.state.autocommits();
    let prepared = matches!(execution, Some(Execution::Prepared(_)));
    let readable = settings.readable(text) && !conn.state.read_only();
    let plan =
        match (&execution, readable && (!prepared || conn.reads_as_prepared(&command.payload, &settings))) {
            (Some(Execution::Text), true) => plan_keys(conn, text, &[], &settings, autocommit).await,
            (Some(Execution::Prepared(params)), true) => {
                plan_keys(conn, text, params, &settings, autocommit).await
            }
            _ => Err(Unsupported::new("a statement that cannot be parsed").into()),
        };
    let mut plan = match plan {
        Ok(plan) => plan,
        // The table may exist in the session's real default schema.
        Err(NoPlan::NoTable(_)) if predicted.is_some() => {
            conn.settings().await?;
            return Box::pin(run_local_write(conn, writes, text, command, execution)).await;
        }
        // A temporary or missing table, and no function that writes.
        Err(NoPlan::NoTable(_)) if !calls_writers(conn, text).await? => {
            return relay_local(conn, command).await.map(drop);
        }
        Err(NoPlan::NonTransactional(table, _)) => {
            return run_without_transactions(conn, writes, text, &table, command).await;
        }
        Err(NoPlan::Compared) => return Box::pin(run_compared(conn, writes, text, command, execution)).await,
        Err(_) => return run_unparsed(conn, writes, text, command).await,
    };
    if plan.write.is_upsert() {
        return run_local_upsert(
            conn,
            writes,
            plan,
            (&settings, predicted.is_some()),
            text,
            command,
            execution,
        )
        .await;
    }
    if plan.write.returning {
        return run_local_returning(conn, writes, &plan, &settings, text, command).await;
    }
    let key_queries = plan.key_queries();
    if key_queries.iter().chain(&plan.image).any(|query| query.len() + 1024 > settings.max_allowed_packet) {
        return run_unparsed(conn, writes, text, command).await;
    }
    if planted(Bug::CheckBeforeRowLock)
        && let Err(failure) = check_early(conn, &plan.entry.name).await
    {
        conn.roll_back().await?;
        writes.clear();
        return conn.fail(&failure).await;
    }
    let known = known(&plan);
    if known.is_some() {
        plan.image = None;
    }
    let ran = match prepared {
        true => run_pipelined(conn, &plan, &command, &settings, autocommit).await?,
        false => run_text(conn, &plan, text, &command, &settings, autocommit).await?,
    };
    // `None`: the client already has its reply.
    let Some(ran) = ran else { return Ok(()) };
    match ran {
        Ran::Unreadable => {
            if autocommit {
                conn.roll_back().await?;
            }
            if conn.settings.current.is_none() {
                // The predicted settings were wrong. Plan again with the real ones.
                conn.settings().await?;
                return Box::pin(run_local_write(conn, writes, text, command, execution)).await;
            }
            run_unparsed(conn, writes, text, command).await
        }
        Ran::Failed(error, reply) => report_with_diagnostics(conn, error, reply, autocommit).await,
        Ran::Done { ok, payload, mut seen } => {
            conn.note_matched(plan.write.verb, &ok);
            let reply = seen.behind.as_mut().and_then(|behind| behind.reply.take());
            let entries = match known {
                Some(write_entry) => entry_of_one_row(&conn.server, &plan, &ok, write_entry),
                None => write_entries(&conn.server, &plan, &settings, &ok, seen),
            };
            let entries = match reach_unless(conn, &settings, text, &command).await {
                Some(reach) => vec![WriteEntry::Reach(reach)],
                None => entries,
            };
            if !autocommit {
                conn.state.status = ok.status;
                writes.add(entries);
                return conn.send_reply(&payload).await;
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
                    commit_as_predicted(conn, prediction, &local_writes, (&ok, &payload), left).await?
                }
                None => check_and_commit(conn, &local_writes, Some((&ok, &payload)), left).await?,
            };
            conn.send_reply(&reply.unwrap_or_else(|failed| failed)).await
        }
    }
}

async fn plan_keys(
    conn: &Connection,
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
    let write = conn.frontend.analyses.get(text, settings.mode, analyze)?;
    if write.rows.count > ROWS {
        return Err(NoPlan::TooManyRows(ROWS));
    }
    if !write.stable {
        return Err(Unsupported::new("a condition that may match other rows the second time").into());
    }
    let only = OnlyKeys { most: ROWS + 1, predicts_keys: autocommit && !conn.state.tracked };
    let planner = Planner { mysql: &conn.frontend.mysql, settings, keys_only_mode: Some(only) };
    planner.plan(BoundWrite { sql, write, params, level: IsolationLevel::Unknown }).await
}

/// Runs the queries and the write as one multi-statement, which stops at its first error.
async fn run_text(
    conn: &mut Connection,
    plan: &Plan,
    text: &Bytes,
    command: &Command,
    settings: &Settings,
    autocommit: bool,
) -> Result<Option<Ran>, End> {
    let begin = autocommit.then(|| BEGIN.to_owned());
    let asks = conn.settings.current.is_none().then(|| settings_query(conn, Some(settings)));
    let asked = asks.as_ref().map(|_| usize::from(autocommit));
    let ours = begin.into_iter().chain(asks).chain(plan.key_queries()).chain(plan.image.clone());
    let mut ours: Vec<String> = ours.collect();
    if ours.is_empty() {
        return run_whole(conn, command, plan, autocommit).await.map(Some);
    }
    let head = &command.payload[..command.payload.len() - text.len()];
    let together = command.payload.len() + ours.iter().map(|query| query.len() + 2).sum::<usize>();
    if together + 1024 > settings.max_allowed_packet {
        return run_pipelined(conn, plan, command, settings, autocommit).await;
    }
    let found = (ours.len() > usize::from(autocommit) && conn.server.found.is_none())
        .then_some(usize::from(autocommit));
    if let Some(at) = found {
        ours.insert(at, server::FOUND_ROWS.to_owned());
    }
    let payload = [head, ours.join("; ").as_bytes(), b"; ", text].concat();
    let look = look(plan, settings.auto_increment_increment).filter(|_| autocommit && !conn.state.tracked);
    let key_queries = look.as_ref().map(|look| trailing_queries(&conn.server, look)).unwrap_or_default();
    let mut results = conn.server.run_payload(&payload, &key_queries).await?;
    let behind = match look {
        Some(look) if !hung_up(&results) => Some(trailing_results(&mut conn.server, look.len()).await?),
        _ => None,
    };
    let own = if results.len() > ours.len() { results.pop() } else { None };
    if let Some(at) = found.filter(|at| matches!(results.get(*at), Some(QueryResult::Rows(_)))) {
        let found = results.remove(at);
        // The trailing FOUND_ROWS() query counted the rows of the proxy's own queries.
        conn.server.found = None;
        conn.server.note_found(found);
    }
    if let Some(at) = asked.filter(|at| matches!(results.get(*at), Some(QueryResult::Rows(_)))) {
        store_settings(conn, results.remove(at));
    }
    result_of_write(&mut conn.state, results, own, behind, plan, autocommit).map(Some)
}

/// Runs the command unchanged, when no query must precede it.
pub async fn run_whole(
    conn: &mut Connection,
    command: &Command,
    plan: &Plan,
    autocommit: bool,
) -> Result<Ran, End> {
    let own = conn.server.run_raw(&command.frames).await?;
    result_of_write(&mut conn.state, Vec::new(), Some(own), None, plan, autocommit)
}

fn result_of_write(
    state: &mut ProtocolState,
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
            Some(QueryResult::Ok(ok, _)) => state.status = ok.status,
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

/// Whether the server closed the connection after these results.
fn hung_up(results: &[QueryResult]) -> bool {
    matches!(results.last(), Some(QueryResult::Error(error)) if error.code == TOO_LARGE)
}
