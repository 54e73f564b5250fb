//! Begins and ends the proxy's XA transaction around the client's statements. That is needed where the database's `mode` allows
//! XA branches, because the server can prepare only a transaction that began with XA START.
//!
//! It begins before the transaction's first read or write with an xid. It ends before any statement that commits or rolls back,
//! because the server would refuse that.
//!
//! XA START cannot turn an open transaction into an XA transaction, so the proxy may have to begin the transaction again.
//! `tx.beginning` records what that needs: its isolation level and savepoints, whether it `has_read`, and whether it is `pinned`
//! by a write or a lock that a new beginning would lose.

use super::halt::Halt;
use crate::{
    global::{own_results, start_xa},
    link::{Check, End, Link, Stop},
    local::check_so_far,
    plan::{Commits, Facts, Kind, Plan},
    statement::{Body, Statement, is_never_captured},
    transaction::{Beginning, Transaction},
};
use atone_sql::mysql::analyze::{Class, split};

/// Starts or ends the XA transaction before a statement. `written` says that the transaction may have written outside a global
/// transaction. `Halt::Split` asks the caller to run the parts of a multi-statement one by one.
pub(crate) async fn follow_xa(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    written: bool,
) -> Result<(), Halt> {
    let command = &statement.command;
    let plan = statement.plan();
    if !command.runs_sql() || matches!(statement.body, Body::Oversized | Body::Missing) {
        return Ok(());
    }

    let open = link.state.in_transaction();
    if !open {
        (tx.beginning.has_read, tx.beginning.pinned) = (false, false);
    }
    // Most statements end here: an autocommit read or write changes nothing in `tx.beginning`, unless SET TRANSACTION has chosen
    // a level for it.
    let plain = !plan.may_be_multi_statement() && (plan.is_read() || plan.is_write());
    if plain && link.state.autocommits() && tx.beginning.level.is_none() {
        return Ok(());
    }

    // A multi-statement that concerns an XA transaction is split, and each part comes here by itself. Of any other, only the
    // effect on `tx.beginning` is noted.
    if command.is_query() && link.server.multi_statements() && plan.may_be_multi_statement() {
        let concerned = link.server.xa().is_some() || tx.binding.joined().is_some();
        if concerned {
            let settings = link.settings().await?;
            let sql = link.sql_under(&statement.sql, &settings);
            if let Some(parts) = sql.parts().filter(|_| sql.is_readable()) {
                return Err(Halt::Split(parts));
            }
        }
        let text = statement.sql.text();
        for part in split(text, plan.mode()).unwrap_or_default() {
            tx.beginning.note(&link.read_sql(text.slice(part)).plan, open);
        }
        return Ok(());
    }
    let class = &plan.facts().class;
    start_or_end_xa(link, tx, plan, written).await?;
    // The level from SET TRANSACTION holds for one transaction. An autocommit statement that uses a table is that transaction.
    if link.state.autocommits() && (*class == Class::Write || *class == Class::Read && plan.may_read_table())
    {
        tx.beginning = Beginning::default();
    }
    tx.beginning.note(plan, open);
    Ok(())
}

/// Starts the XA transaction before a statement that uses rows, and ends it before one that commits or rolls back.
async fn start_or_end_xa(
    link: &mut Link,
    tx: &mut Transaction,
    plan: &Plan,
    written: bool,
) -> Result<(), Stop> {
    let Facts { class, kind, .. } = plan.facts();

    // `starts` says that the statement uses rows, and `commits` that it commits the open transaction.
    let (starts, commits) = match class {
        // The server refuses ROLLBACK in an XA transaction, so the proxy rolls that back first.
        Class::Rollback(_) if link.server.xa().is_some() => return Ok(tx.roll_back(link).await?),
        Class::Begin | Class::Commit(_) => (false, true),
        // Turning autocommit on commits the open transaction.
        Class::Autocommit(on) => (false, *on && !link.state.autocommit()),
        Class::Write => (true, false),
        Class::Read | Class::Set => (plan.may_read_table(), false),
        // A call that carries data, such as `atone_publish`, writes to one of the proxy's tables in this transaction.
        Class::Control(control) => (control.function.carries_data(), false),
        // The session has left its global transaction, so DDL is not refused. DDL, LOCK TABLES and other statements that commit
        // implicitly must then end the XA transaction first.
        Class::Unsupported(_) if link.server.xa().is_some() && !tx.binding.is_bound() => {
            let ends = matches!(kind, Kind::Commits(Commits::Perhaps | Commits::AndLock) | Kind::Ddl(_));
            (false, ends && plan.may_commit())
        }
        // A CALL, a LOAD DATA or a write that cannot be captured runs in an XA branch.
        Class::Unsupported(_) => (is_never_captured(link.resource.backend.mode(), plan), false),
        Class::Empty
        | Class::Rollback(_)
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::Use => (false, false),
    };

    // `start_xa` does nothing without an xid, or if the transaction cannot become an XA transaction. A branch that has writes
    // commits through phase one, which ends its XA transaction. Only one without is committed here.
    if starts && !link.state.autocommits() {
        start_xa(link, tx, written).await
    } else if commits && tx.branch.as_ref().is_none_or(|branch| branch.is_empty()) {
        commit_xa(link, tx).await
    } else {
        Ok(())
    }
}

/// Commits an XA transaction that has no writes of a global transaction, and so is no branch. Its local writes are checked first.
async fn commit_xa(link: &mut Link, tx: &mut Transaction) -> Result<(), Stop> {
    if link.server.xa().is_none() {
        return Ok(());
    }
    if let Check::Failed(failure) = check_so_far(link, tx).await? {
        return Err(failure.into());
    }

    // These are `XA END` and `XA COMMIT … ONE PHASE`. The first `false` asks for a commit and not for `XA PREPARE`. The second
    // says whether the server is MariaDB, which matters only for a prepare.
    let end = link.server.xa().map(|xa| xa.end(false, false)).unwrap_or_default();
    let results = link
        .server
        .query_pipelined(&Vec::from_iter(end.split_terminator("; ")))
        .await
        .map_err(End::Broken)?;

    // If either has failed, this rolls the transaction back.
    own_results(link, tx, results).await?;
    link.server.xa_ended();
    Ok(())
}
