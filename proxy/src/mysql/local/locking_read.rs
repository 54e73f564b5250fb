//! Reads outside a global transaction that may lock or write. A locking read waits until its rows have no global lock.

use super::{
    commit::finish_relayed,
    opaque_read::{end_read, lock_by_table},
    unparsed::run_unparsed,
};
use crate::{
    backend::Reach,
    mysql::{
        isolation::{LockFailure, analyze_read, found_others, lock_and_wait, reserve_read, send_locked_rows},
        link::{End, Link, report_failure},
        plan::{SideEffect, side_effect},
        reserve::Reserved,
        statement::{Statement, may_lock, surely_free},
        transaction::{Trace, Transaction, WriteEntry},
    },
    wire::mysql::reply::OkPacket,
};
use atone_undo_log::mysql::analyze::{Locks, locks};

/// Runs a read, by what the functions and views in it may do.
pub async fn read_in_local(link: &mut Link, tx: &mut Transaction, statement: &Statement) -> Result<(), End> {
    let Statement { text, command, .. } = statement;
    match side_effect(link, text).await? {
        SideEffect::Writes => Box::pin(run_unparsed(link, tx, statement, None)).await,
        SideEffect::Locks => Box::pin(lock_by_table(link, tx, statement)).await,
        SideEffect::Nothing if may_lock(text) => lock_in_local(link, tx, statement).await,
        SideEffect::Nothing => tx.relay(link, command).await.map(drop),
    }
}

/// Runs a locking read. It is only relayed if it reads no known table.
pub async fn lock_in_local(link: &mut Link, tx: &mut Transaction, statement: &Statement) -> Result<(), End> {
    let Statement { text, command, .. } = statement;
    if surely_free(text) {
        return tx.relay(link, command).await.map(drop);
    }
    if link.state.tables_locked() || link.state.is_tracked() {
        return lock_by_table(link, tx, statement).await;
    }
    let settings = link.settings().await?;
    if locks(&settings.in_utf8(text), settings.mode) == Locks::None {
        return tx.relay(link, command).await.map(drop);
    }
    let read = match analyze_read(link, None, statement, &settings).await? {
        Ok(Some(read)) => read,
        Ok(None) => return tx.relay(link, command).await.map(drop),
        Err(_) => return lock_by_table(link, tx, statement).await,
    };
    let reserved = reserve_read(link, tx, &read, &settings).await?;
    if reserved == Reserved::Refused {
        return Ok(());
    } else if read.tables.is_err() || read.only_drifts() {
        return lock_by_table(link, tx, statement).await;
    }
    let autocommit = link.state.autocommits();
    let taken = match lock_and_wait(link, tx, (&read, &settings, reserved), None).await {
        Ok(Some(taken)) if !read.is_left_to_the_server(&taken) => taken,
        Ok(None) => return Ok(()),
        Err(LockFailure::End(end)) => return Err(end),
        Err(LockFailure::Server(error)) => return report_failure(link, error, None, autocommit).await,
        Err(LockFailure::Refused(failure)) => {
            let failure = if autocommit { failure } else { failure.for_whole_transaction() };
            return tx.fail_local(link, &failure).await;
        }
        Ok(_) | Err(LockFailure::Unreadable(_)) => {
            if autocommit {
                link.roll_back().await?;
            }
            return lock_by_table(link, tx, statement).await;
        }
    };
    let (relayed, end, run) = send_locked_rows(link, &read, &taken, autocommit).await?;
    let failed = relayed.failed();
    let warned = has_warnings(&end.payload, link.server.deprecates_eof());
    let others = match failed {
        true => Ok(false),
        // Another key query would clear the read's warnings.
        false if warned && !read.locking.plain => Ok(true),
        false => found_others(link, &read, &relayed, &taken, run).await?,
    };
    let others = match others {
        Ok(others) => others,
        Err(error) => {
            // The rows were already sent, so the error ends the result set.
            link.client.send(&error.payload, end.sequence).await?;
            if autocommit {
                link.roll_back().await?;
            } else {
                link.state.statement_failed(error.code);
            }
            return Ok(());
        }
    };
    let trace = if read.locking.exclusive { Trace::ExclusiveLocks } else { Trace::AnyLocks };
    let more = others.then(|| WriteEntry::Unknown(Reach::only(read.names()), trace));
    if autocommit {
        if !failed {
            link.server.found.client_found(relayed.rows);
        }
        return finish_relayed(link, tx, more.as_slice(), Vec::new(), &end, failed).await;
    }
    end_read(link, tx, &relayed, more.as_slice(), &end).await
}

/// Whether a reply's final packet reports warnings.
fn has_warnings(end: &[u8], deprecate_eof: bool) -> bool {
    match deprecate_eof {
        true => OkPacket::read(end).is_none_or(|ok| ok.warnings > 0),
        false => end.get(1..3) != Some(&[0, 0]),
    }
}
