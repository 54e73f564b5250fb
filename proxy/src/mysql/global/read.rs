//! Reads in a global transaction. A locking read takes global locks on its rows.

use super::{
    GlobalState,
    commit::commit_branch,
    uncaptured::{run_uncaptured, runs_uncaptured},
};
use crate::{
    backend::{Reach, Tables},
    isolation::lock_check::LockRequest,
    mysql::{
        Command, Connection, Diagnostics, End, Settings,
        autocommit::{ended_outside, outside},
        capture::{
            plan::{NoPlan, Planner},
            write::Execution,
            write_error::failure,
        },
        diagnostics::NO_ROWS,
        isolation::{
            await_free,
            locked_rows::{found_others, send_locked_rows},
            locking_reads::{ReadContext, analyze_read},
            row_locks::{LockFailure, lock_and_wait},
        },
        multi_statement::trimmed,
        reserve::{Reserved, reserve_read},
        write::Writer,
    },
    txn::{Branch, Change, ClientError},
    wire::mysql::reply::OkPacket,
};
use atone_undo_log::Unsupported;
use bytes::Bytes;

/// Relays a read, unless it calls a function that may write.
pub async fn run_read(
    conn: &mut Connection,
    global: &mut GlobalState,
    text: &Bytes,
    settings: &Settings,
    command: Command,
) -> Result<(), End> {
    let mysql = conn.frontend.mysql.clone();
    let planner = Planner::new(&mysql, settings);
    match planner.refuse_writers(text).await {
        Ok(()) => global.relay(conn, command).await.map(drop),
        Err(no) => refuse_writing_read(conn, global, text, command, no).await,
    }
}

async fn refuse_writing_read(
    conn: &mut Connection,
    global: &mut GlobalState,
    text: &Bytes,
    command: Command,
    no: NoPlan,
) -> Result<(), End> {
    match failure(no) {
        why if runs_uncaptured(&conn.resource, &why) => {
            global.open_branch(conn);
            Box::pin(run_uncaptured(conn, global, text, command)).await
        }
        why => conn.fail(&why).await,
    }
}

/// Runs a locking read, unless it calls a function that may write.
pub async fn run_locking_read(
    conn: &mut Connection,
    global: &mut GlobalState,
    text: &Bytes,
    command: Command,
    execution: Execution,
    settings: &Settings,
) -> Result<(), End> {
    global.show_statement(text, settings.mode);
    let (text, command) = trimmed(text, command, settings.mode);
    let planner = Planner::new(&conn.frontend.mysql, settings);
    match planner.refuse_writers(&text).await {
        Ok(()) => lock_and_read(conn, global, &text, command, execution, settings).await,
        Err(no) => refuse_writing_read(conn, global, &text, command, no).await,
    }
}

/// Runs a locking read in a global transaction.
async fn lock_and_read(
    conn: &mut Connection,
    global: &mut GlobalState,
    text: &Bytes,
    command: Command,
    execution: Execution,
    settings: &Settings,
) -> Result<(), End> {
    let autocommit = conn.state.autocommits();
    let reader = ReadContext { xid: global.binding.xid(), has_written: global.branch.is_some() };
    let read = match analyze_read(conn, reader, text, &command, Some(&execution), settings).await? {
        Ok(Some(read)) => read,
        // It reads a temporary table.
        Ok(None) => return global.relay(conn, command).await.map(drop),
        Err(what) => return conn.fail(&ClientError::unsupported(&what)).await,
    };
    if let Err(reach) = &read.tables {
        let keyless = match reach {
            Reach::Tables(tables) => Some(&tables.written).filter(|all| all.is_subset(&read.keyless)),
            Reach::Everything => None,
        };
        let Some(keyless) = keyless else {
            let what = "a locking read of a view, or of tables that cannot all be protected,";
            return conn.fail(&ClientError::unsupported(&Unsupported::new(what))).await;
        };
        // These tables may hold locks from when they could be protected.
        let wanted = LockRequest::tables(Tables::only(keyless.clone()));
        return match await_free(conn, reader.xid, wanted, conn.lock_wait()).await {
            Ok(()) => global.relay(conn, command).await.map(drop),
            Err(failure) => global.abort(conn, failure, autocommit).await,
        };
    }
    for (entry, _) in read.tables.iter().flatten() {
        conn.resource.enlist(&entry.name).await;
    }
    let reserved = reserve_read(conn, &mut Writer::Global(global), &read, settings).await?;
    if reserved == Reserved::Refused {
        return Ok(());
    }
    let most = conn.resource.max_rows.saturating_sub(global.branch.as_ref().map_or(0, Branch::rows));
    let locked = lock_and_wait(conn, &mut Writer::Global(global), (&read, settings, reserved), most).await?;
    let Some(locked) = locked else { return Ok(()) };
    let taken = match locked {
        Ok(taken) => taken,
        Err(LockFailure::Server(error)) => return global.report_server_error(conn, error, autocommit).await,
        Err(LockFailure::Refused(failure)) => return global.abort(conn, failure, autocommit).await,
        Err(LockFailure::Unreadable(why)) => {
            if autocommit {
                global.roll_back(conn).await?;
            }
            let what = format!("a locking read whose keys cannot be queried ({why})");
            return conn.fail(&ClientError::unsupported(&Unsupported::new(what))).await;
        }
    };
    // A read-only transaction cannot insert an undo record, so it has no branch.
    let kept = if !conn.state.read_only() { taken.rows.as_slice() } else { &[] };
    for (entry, row) in kept {
        let branch = global.branch.get_or_insert_with(|| Branch::new(crate::ids::branch()));
        let (table, key, shared) = (branch.table(entry), row.key.clone(), !read.locking.exclusive);
        branch.changes.push(Change::Locked { table, key, shared });
    }
    if autocommit {
        conn.client.hold();
    }
    conn.server.found = None;
    let given = send_locked_rows(conn, &read, &taken, autocommit).await;
    let held = if autocommit { conn.client.release() } else { Vec::new() };
    let (relayed, end, run) = given?;
    if relayed.outcome.error.is_none()
        && found_others(conn, &read, &relayed, &taken, run).await?.unwrap_or(true)
    {
        let failure = ClientError::rows_changed(&read.first(), taken.count, relayed.rows);
        if !autocommit {
            // The rows were already sent, so the error ends the result set.
            global.roll_back(conn).await?;
            conn.state.aborted = Some(failure.clone());
            return Ok(conn.client.send(&failure.payload(), end.sequence).await?);
        }
        return global.abort(conn, failure, autocommit).await;
    }
    if !autocommit {
        conn.state.status = relayed.outcome.status.unwrap_or(conn.state.status);
        conn.server.tracked.read();
        conn.send_last_packet(&end.payload, end.sequence).await?;
        return match relayed.outcome.error {
            Some(code) => global.check_after_error(conn, code).await,
            None => Ok(()),
        };
    }
    commit_autocommit_read(conn, global, relayed.outcome.error.is_some(), held, end).await
}

/// Registers an autocommit read's locks, then sends its rows.
async fn commit_autocommit_read(
    conn: &mut Connection,
    global: &mut GlobalState,
    failed: bool,
    held: Vec<u8>,
    end: crate::net::Packet,
) -> Result<(), End> {
    let deprecate_eof = conn.server.deprecates_eof();
    let warned = failed || !deprecate_eof || OkPacket::read(&end.payload).is_none_or(|ok| ok.warnings > 0);
    let diagnostics = Diagnostics::keep(&mut conn.server, NO_ROWS, warned).await?;
    let branch = global.branch.take().filter(|branch| !branch.changes.is_empty() && !failed);
    // The proxy's transaction ends here, even if phase one fails.
    conn.state.status = outside(conn.state.status);
    let mut lost = false;
    match branch {
        None => global.roll_back(conn).await?,
        Some(branch) => {
            match commit_branch(conn, &mut global.binding, branch, "COMMIT AND NO CHAIN NO RELEASE").await? {
                Ok(result) => lost = result.is_none(),
                Err((failure, lost)) => {
                    conn.fail(&failure).await?;
                    return if lost { Err(End::Done) } else { Ok(()) };
                }
            }
        }
    }
    conn.diagnostics.saved = Some(diagnostics.outside(deprecate_eof));
    let reply = ended_outside(&end.payload, failed, deprecate_eof);
    conn.client.write(&held).await?;
    conn.send_last_packet(&reply, end.sequence).await?;
    if lost { Err(End::Done) } else { Ok(()) }
}
