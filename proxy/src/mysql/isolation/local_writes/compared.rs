//! Local writes whose rows are known only by comparison: joins, cascades, LIMIT, most upserts, and tables without a key.
//!
//! While no global lock is expected in their tables, a check by table is enough and costs least. Otherwise they run with the
//! plan of a global write, so that they wait only for their own rows.

use super::{
    commit::abandon_writes,
    unparsed::run_unparsed,
    write::{LocalPlan, finish_local},
    write_set::{WriteEntry, WriteSet},
};
use crate::{
    backend::Reach,
    isolation::{
        lock_check::{CheckError, LockRequest},
        locks::Locks,
    },
    mysql::{
        Command, Connection, End,
        capture::{
            images::after_images,
            plan::{Method, Plan, Scope, plan_write},
            write::{Job, run_plan},
            write_error::{StatementError, WriteError, write_error},
        },
        isolation::{
            lock_check,
            reach::{reach_by, reach_of},
        },
        server_errors::{LOCKED, report_failure},
    },
    txn::{Branch, ClientError},
    wire::{mysql::params::Param, text::mentions},
};
use bytes::Bytes;
use std::time::Duration;

/// Whether the plan runs the client's statement unchanged or on the rows that it has selected, and reads nothing from the session's snapshot.
fn is_transparent(plan: &Plan, sql: &[u8]) -> bool {
    let unchanged = match &plan.method {
        Method::Direct => !plan.write.stable && plan.key_change.is_none(),
        Method::Matching(_) => plan.write.stable || plan.write.join.is_none(),
        Method::Given(given) => !given.pins(),
    };
    let queries = mentions(sql, b"SELECT") || plan.write.rows.query.is_some();
    unchanged && !queries && !plan.write.returning && !plan.write.assigns_variable
}

pub async fn plan_compared(
    conn: &mut Connection,
    text: &Bytes,
    command: &Command,
    params: &[Param],
) -> Result<LocalPlan, End> {
    if !expects_locks(conn, text, command).await? {
        return Ok(LocalPlan::Tables(None));
    }
    let settings = conn.settings().await?;
    let sql = settings.in_utf8(text);
    Ok(match plan_write(conn, &sql, params, &settings, Scope::LocalCompared).await {
        Ok(plan) if is_transparent(&plan, &sql) => LocalPlan::Rows(Box::new(plan), settings),
        Ok(_) | Err(_) => LocalPlan::Tables(None),
    })
}

pub async fn run_compared(conn: &mut Connection, writes: &mut WriteSet, job: Job<'_>) -> Result<(), End> {
    let (text, command, autocommit) = (job.text, job.command.clone(), job.autocommit);
    let reach = reach_of(conn, text, &command).await?;
    if reach == Reach::Everything {
        return run_unparsed(conn, writes, text, command).await;
    }
    let mut branch = Branch::new(crate::ids::branch());
    let (ran, compared) = match run_plan(conn, &mut branch, job).await {
        Ok(ran) => ran,
        Err(WriteError::End(end)) => return Err(end),
        Err(WriteError::StatementError(StatementError::Failed(error))) => {
            return report_failure(conn, error, autocommit).await;
        }
        Err(WriteError::StatementError(StatementError::Server(error))) if LOCKED.contains(&error.code) => {
            return report_failure(conn, error, autocommit).await;
        }
        // The write may have run.
        Err(WriteError::StatementError(StatementError::Aborted(failure)))
            if matches!(job.plan.method, Method::Direct) =>
        {
            return abandon(conn, writes, reach, &failure).await;
        }
        // It has not run. The account may lack the right to read a child table, for example.
        Err(WriteError::StatementError(_)) => {
            if autocommit {
                conn.roll_back().await?;
            }
            return run_unparsed(conn, writes, text, command).await;
        }
    };
    let after = match compared {
        Ok(()) => after_images(&mut conn.server, &mut branch).await.map_err(write_error),
        Err(error) => Err(error),
    };
    let entry = match after {
        Ok(after) => WriteEntry::Keys(Locks::of(&branch, Some(&after))),
        Err(WriteError::End(end)) => return Err(end),
        Err(WriteError::StatementError(StatementError::Server(error))) if LOCKED.contains(&error.code) => {
            // The error may or may not have ended the transaction, and the write must not stay unchecked.
            return abandon(conn, writes, reach, &ClientError::rolled_back(&error.message())).await;
        }
        Err(WriteError::StatementError(_)) => WriteEntry::Reach(reach),
    };
    conn.state.status = ran.ok.status;
    finish_local(conn, writes, job, ran, vec![entry]).await
}

async fn abandon(
    conn: &mut Connection,
    writes: &mut WriteSet,
    reach: Reach,
    failure: &ClientError,
) -> Result<(), End> {
    let mut written = std::mem::take(writes);
    written.add(vec![WriteEntry::Reach(reach)]);
    abandon_writes(conn, writes, written).await?;
    conn.fail(failure).await
}

/// Whether a table that the statement may reach has a global lock now, or is likely to get one before a later COMMIT.
async fn expects_locks(conn: &mut Connection, text: &Bytes, command: &Command) -> Result<bool, End> {
    let reach = match conn.predicted_settings() {
        Some(predicted) => reach_by(conn, &predicted, text, command).await,
        None => reach_of(conn, text, command).await?,
    };
    if let Reach::Tables(tables) = &reach
        && !conn.state.autocommits()
        && tables.written.iter().any(|table| conn.resource.enlistment.is_enlisted(table))
    {
        return Ok(true);
    }
    let mut wanted = LockRequest::default();
    wanted.reach(&reach);
    Ok(lock_check(conn, None)
        .await_free(wanted, Duration::ZERO)
        .await
        .as_ref()
        .is_err_and(CheckError::is_refusal))
}
