//! The path of an INSERT, UPDATE or DELETE, in a global transaction or outside one: reserve, plan, execute and reply.

use super::reserve::{Reserved, keep_written, reserve_write};
use super::{
    Command, Connection, End,
    capture::{
        plan::{Method, Plan, Scope, plan_write},
        write::{Attempt, Execution, Job},
    },
    global::{
        GlobalState,
        write::{execute_global, refuse_unplanned},
    },
    isolation::{
        local_writes::{
            write::{LocalPlan, execute_local, plan_local, run_unplanned},
            write_set::WriteSet,
        },
        rerun::{Rerun, Restart, sends_data_ahead},
    },
    statement::read_kind::has_skip_locked,
};
use crate::wire::mysql::params::Param;
use atone_protocol::Xid;
use bytes::Bytes;

/// The transaction that records a write's rows.
pub enum Writer<'a> {
    /// Its branch gets their images.
    Global(&'a mut GlobalState),
    /// Its write set gets their keys.
    Local(&'a mut WriteSet),
}

impl Writer<'_> {
    pub fn xid(&self) -> Option<Xid> {
        match self {
            Self::Global(global) => global.binding.xid(),
            Self::Local(_) => None,
        }
    }

    /// Whether a rollback would lose writes or savepoints.
    pub fn has_written(&self) -> bool {
        match self {
            Self::Global(global) => global.branch.is_some(),
            Self::Local(writes) => !writes.is_clear(),
        }
    }

    /// The number of changes or entries that it has recorded.
    pub fn recorded(&self) -> usize {
        match self {
            Self::Global(global) => global.branch.as_ref().map_or(0, |branch| branch.changes.len()),
            Self::Local(writes) => writes.entries().len(),
        }
    }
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
    let reserved = reserve(conn, &mut writer, text, params).await?;
    if reserved == Reserved::Refused {
        return Ok(());
    }
    let before = writer.recorded();
    run_reserved(conn, &mut writer, text, command, params, reserved).await?;
    keep_written(conn, &mut writer, before);
    Ok(())
}

/// Waits for the rows of a write, before each of its runs.
pub async fn reserve(
    conn: &mut Connection,
    writer: &mut Writer<'_>,
    text: &Bytes,
    params: Option<&[Param]>,
) -> Result<Reserved, End> {
    match params.filter(|_| !has_skip_locked(text, conn.settings.mode())) {
        Some(params) => Box::pin(reserve_write(conn, writer, text, params)).await,
        None => Ok(Reserved::AtOnce),
    }
}

async fn run_reserved(
    conn: &mut Connection,
    writer: &mut Writer<'_>,
    text: &Bytes,
    command: Command,
    params: Option<&[Param]>,
    reserved: Reserved,
) -> Result<(), End> {
    // In a transaction, a second run needs a check right after the first.
    let may_repeat =
        if conn.state.autocommits() { writer.xid().is_none() } else { reserved == Reserved::AfterWait };
    let restart = match may_repeat && !sends_data_ahead(conn, &command) {
        true => Restart::of(conn, writer.has_written()).await?,
        false => None,
    };
    let mut rerun = Rerun::new(restart, None);
    loop {
        let (plan, settings) = match &mut *writer {
            Writer::Global(global) => {
                let (settings, params) = (conn.settings().await?, params.unwrap_or_default());
                match plan_write(conn, &settings.in_utf8(text), params, &settings, Scope::Global).await {
                    Ok(plan) => (plan, settings),
                    Err(no) => return refuse_unplanned(conn, global, text, &command, no).await,
                }
            }
            Writer::Local(writes) => match plan_local(conn, text, &command, params).await? {
                LocalPlan::Rows(plan, settings) => (*plan, settings),
                LocalPlan::Unknown(no) => {
                    return run_unplanned(conn, writes, text, command, params, no).await;
                }
            },
        };

        if let Writer::Global(_) = writer {
            enlist(conn, &plan).await;
        }

        let (utf8, autocommit) = (settings.in_utf8(text), conn.state.autocommits());
        let sql = std::str::from_utf8(&utf8).unwrap_or_default();
        let job = Job { plan: &plan, text, sql, command: &command, settings: &settings, autocommit };
        let attempt = match &mut *writer {
            Writer::Global(global) => return execute_global(conn, global, job, params, rerun).await,
            Writer::Local(writes) => execute_local(conn, writes, job, &mut rerun).await?,
        };
        if attempt == Attempt::Answered || reserve(conn, writer, text, params).await? == Reserved::Refused {
            return Ok(());
        }
    }
}

/// Enlists the tables that a global write may change. Register would have to wait for unchecked writes that wait for its rows.
async fn enlist(conn: &Connection, plan: &Plan) {
    let joined = if let Method::Matching(targets) = &plan.method { targets.as_slice() } else { &[] };
    for entry in joined.iter().map(|target| &target.entry).chain([&plan.entry]) {
        conn.resource.enlist(&entry.name).await;
    }
    for (key, _) in joined.iter().flat_map(|target| target.effect.cascades(&target.entry)) {
        conn.resource.enlist(&key.child.1).await;
    }
}
