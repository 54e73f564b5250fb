//! Reads in a global transaction. A locking read takes global locks on its rows.

use super::{
    commit::commit_relayed,
    uncaptured::{run_in_xa, runs_uncaptured},
};
use crate::{
    backend::{Reach, Tables},
    isolation::lock_check::LockRequest,
    mysql::{
        isolation::{LockFailure, analyze_read, found_others, lock_and_wait, reserve_read, send_locked_rows},
        link::{Diagnostics, End, Link, NO_ROWS},
        plan::{Planner, no_plan_error},
        reserve::Reserved,
        shared::Settings,
        statement::Statement,
        transaction::Transaction,
    },
    txn::{Branch, Change, ClientError},
    wire::mysql::reply::OkPacket,
};

/// Runs a read, unless it calls a function that may write. `locks`: it has FOR UPDATE or FOR SHARE.
pub async fn read_in_global(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    locks: bool,
) -> Result<(), End> {
    let settings = link.settings().await?;
    if locks {
        tx.show_statement(&statement.text, settings.mode);
    }
    let sole = locks.then(|| statement.trimmed(settings.mode)).flatten();
    let statement = sole.as_ref().unwrap_or(statement);
    match Planner::new(&link.mysql, &settings).refuse_writers(&statement.text).await.map_err(no_plan_error) {
        Ok(()) if locks => lock_and_read(link, tx, statement, &settings).await,
        Ok(()) => tx.relay(link, &statement.command).await.map(drop),
        Err(why) if runs_uncaptured(&link.resource, &why) => run_in_xa(link, tx, statement).await,
        Err(why) => link.fail(&why).await,
    }
}

/// Runs a locking read in a global transaction.
async fn lock_and_read(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,

    settings: &Settings,
) -> Result<(), End> {
    let command = &statement.command;
    let autocommit = link.state.autocommits();
    let read = match analyze_read(link, tx.xid(), statement, settings).await? {
        Ok(Some(read)) => read,
        // It reads a temporary table.
        Ok(None) => return tx.relay(link, command).await.map(drop),
        Err(what) => return link.fail(&ClientError::unsupported(&what)).await,
    };
    if let Err(reach) = &read.tables {
        let keyless = match reach {
            Reach::Tables(tables) => Some(&tables.written).filter(|all| all.is_subset(&read.keyless)),
            Reach::Everything => None,
        };
        let Some(keyless) = keyless else {
            let what = "a locking read of a view, or of tables that cannot all be protected,";
            return link.unsupported(what).await;
        };
        // These tables may hold locks from when they could be protected.
        let wanted = LockRequest::tables(Tables::only(keyless.clone()));
        return match link.await_free(tx.xid(), wanted).await {
            Ok(()) => tx.relay(link, command).await.map(drop),
            Err(failure) => tx.abort(link, failure, autocommit).await,
        };
    }
    for (entry, _) in read.tables.iter().flatten() {
        link.resource.enlist(&entry.name).await;
    }
    let reserved = reserve_read(link, tx, &read, settings).await?;
    if reserved == Reserved::Refused {
        return Ok(());
    }
    let max_rows = link.resource.max_rows.saturating_sub(tx.branch.as_ref().map_or(0, Branch::rows));
    let mut taken = match lock_and_wait(link, tx, (&read, settings, reserved), Some(max_rows)).await {
        Ok(Some(taken)) => taken,
        Ok(None) => return Ok(()),
        Err(LockFailure::End(end)) => return Err(end),
        Err(LockFailure::Server(error)) => return tx.report_server_error(link, error, autocommit).await,
        Err(LockFailure::Refused(failure)) => return tx.abort(link, failure, autocommit).await,
        Err(LockFailure::Unreadable(why)) => {
            if autocommit {
                tx.roll_back(link).await?;
            }
            let what = format!("a locking read whose keys cannot be queried ({why})");
            return link.unsupported(&what).await;
        }
    };
    // A read-only transaction cannot insert an undo record, so it has no branch.
    let kept = if !link.state.read_only() { taken.rows.as_slice() } else { &[] };
    for (entry, row) in kept {
        let branch = tx.branch.get_or_insert_with(|| Branch::new(crate::ids::branch()));
        let (table, key, shared) = (branch.table(entry), row.key.clone(), !read.locking.exclusive);
        branch.changes.push(Change::Locked { table, key, shared });
        taken.image.take().into_iter().for_each(|image| branch.keep_image(table, image));
    }
    if autocommit {
        link.client.hold();
    }
    let given = send_locked_rows(link, &read, &taken, autocommit).await;
    let held = if autocommit { link.client.release() } else { Vec::new() };
    let (relayed, end, run) = given?;
    if relayed.outcome.error.is_none()
        && found_others(link, &read, &relayed, &taken, run).await?.unwrap_or(true)
    {
        let failure = ClientError::rows_changed(&read.first(), taken.count, relayed.rows);
        if !autocommit {
            // The rows were already sent, so the error ends the result set.
            tx.roll_back(link).await?;
            link.state.transaction_aborted(failure.clone());
            let payload = link.error_payload(&failure);
            return Ok(link.client.send(&payload, end.sequence).await?);
        }
        return tx.abort(link, failure, autocommit).await;
    }
    if !autocommit {
        relayed.outcome.status.into_iter().for_each(|status| link.state.server_replied(status));
        link.server.tracked.read();
        link.send_last_packet(&end.payload, end.sequence).await?;
        return match relayed.outcome.error {
            Some(code) => tx.check_after_error(link, code).await,
            None => Ok(()),
        };
    }
    let has_ok = !relayed.failed() && link.server.deprecates_eof();
    let warned = !has_ok || OkPacket::read(&end.payload).is_none_or(|ok| ok.warnings > 0);
    let diagnostics = Diagnostics::keep(&mut link.server, NO_ROWS, warned).await?;
    let branch = tx.branch.take().filter(|branch| !branch.changes.is_empty());
    commit_relayed(link, tx, branch, diagnostics, (&relayed, Some(held), end)).await
}
