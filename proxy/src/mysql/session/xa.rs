//! Begins and ends the proxy's XA transaction around the client's statements, where the database's mode may have to prepare it.
//!
//! It begins before the transaction's first read or write with an xid. It ends before any statement that commits or rolls back,
//! because the server would refuse that.

use super::halt::Halt;
use crate::{
    mysql::{
        global::{own_results, start_xa},
        link::{End, Link, Stop},
        local::check_so_far,
        statement::{Body, Commits, Facts, Kind, Statement, is_never_captured, is_read, is_write, parts},
        transaction::{Beginning, Transaction, reads_table},
    },
    wire::mysql::scan::may_be_multi_statement,
};
use atone_undo_log::mysql::analyze::{Class, classify, may_commit, split};
use bytes::Bytes;

/// Starts or ends the XA transaction before a statement. `written`: the transaction has local writes.
pub async fn follow_xa(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    written: bool,
) -> Result<(), Halt> {
    let Statement { text, command, .. } = statement;
    if !command.runs_sql() || matches!(statement.body, Body::Oversized | Body::Missing) {
        return Ok(());
    }

    let (mode, open) = (link.settings.mode(), link.state.in_transaction());
    if !open {
        (tx.beginning.has_read, tx.beginning.pinned) = (false, false);
    }
    // Most statements outside global transactions end here, before they are lexed.
    let plain = !may_be_multi_statement(text) && (is_read(text) || is_write(text));
    if plain && link.state.autocommits() && tx.beginning.level.is_none() {
        return Ok(());
    }
    if command.is_query() && link.server.multi_statements() && may_be_multi_statement(text) {
        let concerned = link.server.xa().is_some() || tx.binding.joined().is_some();
        if concerned {
            let settings = link.settings().await?;
            if let Some(parts) = parts(text, settings.mode).filter(|_| settings.readable(text)) {
                return Err(Halt::Split(parts));
            }
        }
        for part in split(text, mode).unwrap_or_default() {
            tx.beginning.note(&classify(&text[part.clone()], mode), &text[part], mode, open);
        }
        return Ok(());
    }
    let facts = statement.facts(mode);
    let class = &facts.class;
    start_or_end_xa(link, tx, &facts, text, written).await?;
    // In autocommit a write takes its level from the server, and uses it up.
    if link.state.autocommits() && (*class == Class::Write || *class == Class::Read && reads_table(text)) {
        tx.beginning = Beginning::default();
    }
    tx.beginning.note(class, text, mode, open);
    Ok(())
}

async fn start_or_end_xa(
    link: &mut Link,
    tx: &mut Transaction,
    Facts { class, kind, .. }: &Facts,
    text: &Bytes,
    written: bool,
) -> Result<(), Stop> {
    let mode = link.settings.mode();
    let (starts, commits) = match class {
        Class::Rollback(_) if link.server.xa().is_some() => return Ok(tx.roll_back(link).await?),
        Class::Begin | Class::Commit(_) => (false, true),
        Class::Autocommit(on) => (false, *on && !link.state.autocommit()),
        Class::Write => (true, false),
        Class::Read | Class::Set => (reads_table(text), false),
        Class::Control(control) => (control.function.carries_data(), false),
        // The session has left its global transaction, so DDL is not refused.
        Class::Unsupported(_) if link.server.xa().is_some() && !tx.binding.is_bound() => {
            let ends = matches!(kind, Kind::Commits(Commits::Perhaps | Commits::AndLock) | Kind::Ddl(_));
            (false, ends && may_commit(text, mode) == Some(true))
        }
        Class::Unsupported(_) => (is_never_captured(link.resource.backend.mode(), class, text, mode), false),
        Class::Empty
        | Class::Rollback(_)
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::Use => (false, false),
    };
    if starts && !link.state.autocommits() {
        start_xa(link, tx, written).await
    } else if commits && tx.branch.as_ref().is_none_or(|branch| branch.is_empty()) {
        commit_xa(link, tx).await
    } else {
        Ok(())
    }
}

/// Commits an XA transaction that is no branch.
async fn commit_xa(link: &mut Link, tx: &mut Transaction) -> Result<(), Stop> {
    if link.server.xa().is_none() {
        return Ok(());
    }
    check_so_far(link, tx).await??;
    let end = link.server.xa().map(|xa| xa.end(false, false)).unwrap_or_default();
    let results = link
        .server
        .query_pipelined(&Vec::from_iter(end.split_terminator("; ")))
        .await
        .map_err(End::Broken)?;
    own_results(link, tx, results).await?;
    link.server.xa_ended();
    Ok(())
}
