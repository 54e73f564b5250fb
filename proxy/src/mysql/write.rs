//! The path of an INSERT, UPDATE or DELETE, in a global transaction or outside one: plan, lock, execute and reply.

use super::{
    Command, Connection, End,
    capture::{
        plan::{Scope, plan_write},
        write::{Attempt, Execution, Job},
    },
    global::{
        GlobalState,
        write::{execute_global, refuse_unplanned, take_turn},
    },
    isolation::local_writes::{
        write::{LocalPlan, execute_local, plan_local, run_unplanned},
        write_set::WriteSet,
    },
};
use bytes::Bytes;

/// The transaction that records a write's rows.
pub enum Writer<'a> {
    /// Its branch gets their images.
    Global(&'a mut GlobalState),
    /// Its write set gets their keys.
    Local(&'a mut WriteSet),
}

/// Runs a write and replies. `execution` is `None` if its parameters cannot be read.
pub async fn plan_and_execute(
    conn: &mut Connection,
    mut writer: Writer<'_>,
    text: &Bytes,
    command: Command,
    execution: Option<Execution>,
) -> Result<(), End> {
    let params = execution.as_ref().map(Execution::params);
    loop {
        let (plan, settings) = match &mut writer {
            Writer::Global(global) => {
                let (settings, params) = (conn.settings().await?, params.unwrap_or_default());
                match plan_write(conn, &settings.in_utf8(text), params, &settings, Scope::Global).await {
                    Ok(plan) => (plan, settings),
                    Err(no) => return refuse_unplanned(conn, global, text, &command, no).await,
                }
            }
            Writer::Local(writes) => match plan_local(conn, text, &command, params).await? {
                LocalPlan::Rows(plan, settings) => (*plan, settings),
                LocalPlan::Tables(no) => return run_unplanned(conn, writes, text, command, no).await,
            },
        };

        // The statement holds no row lock yet, so this is where it waits for other transactions.
        if let Writer::Global(global) = &mut writer {
            conn.resource.enlist(&plan.entry.name).await;
            take_turn(conn, global, &plan).await?;
        }

        let (utf8, autocommit) = (settings.in_utf8(text), conn.state.autocommits());
        let sql = std::str::from_utf8(&utf8).unwrap_or_default();
        let job = Job { plan: &plan, text, sql, command: &command, settings: &settings, autocommit };
        let attempt = match &mut writer {
            Writer::Global(global) => return execute_global(conn, global, job).await,
            Writer::Local(writes) => execute_local(conn, writes, job).await?,
        };
        if attempt == Attempt::Answered {
            return Ok(());
        }
    }
}
