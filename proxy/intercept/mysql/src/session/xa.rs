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

/// Starts or ends the XA transaction before a statement. `may_have_written` says that the transaction may have written outside a
/// global transaction. `Halt::Split` asks the caller to run the parts of a multi-statement one by one.
pub(crate) async fn follow_xa(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
    may_have_written: bool,
) -> Result<(), Halt> {
    let command = &statement.command;
    let plan = statement.plan();
    // Without its text, a statement cannot be classified. In a global transaction it then fails, and so needs no XA transaction.
    if !command.runs_sql() || matches!(statement.body, Body::Oversized | Body::Missing) {
        return Ok(());
    }

    let is_in_transaction = link.state.in_transaction();
    if !is_in_transaction {
        tx.beginning.has_read = false;
        tx.beginning.pinned = false;
    }
    // Most statements end here: an autocommit read or write changes nothing in `tx.beginning`, unless SET TRANSACTION has chosen
    // a level for it.
    let is_one_read_or_write = !plan.may_be_multi_statement() && (plan.is_read() || plan.is_write());
    if is_one_read_or_write && link.state.autocommits() && tx.beginning.level.is_none() {
        return Ok(());
    }

    // A multi-statement is split if an XA transaction is open or the session has joined an xid, and each part then comes here by
    // itself. If it is not split, only the effect of its parts on `tx.beginning` is noted.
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
            tx.beginning.note(&link.read_sql(text.slice(part)).plan, is_in_transaction);
        }
        return Ok(());
    }
    let class = &plan.facts().class;
    start_or_end_xa(link, tx, plan, may_have_written).await?;
    // The level from SET TRANSACTION holds for one transaction. An autocommit statement that uses a table is that transaction.
    let uses_table = *class == Class::Write || (*class == Class::Read && plan.may_read_table());
    if link.state.autocommits() && uses_table {
        tx.beginning = Beginning::default();
    }
    tx.beginning.note(plan, is_in_transaction);
    Ok(())
}

/// What a statement means for the XA transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum XaEffect {
    /// It uses rows, so it must run in the XA transaction.
    UsesRows,
    /// It commits the open transaction.
    Commits,
    None,
}

/// Starts the XA transaction before a statement that uses rows, and ends it before one that commits or rolls back.
async fn start_or_end_xa(
    link: &mut Link,
    tx: &mut Transaction,
    plan: &Plan,
    may_have_written: bool,
) -> Result<(), Stop> {
    let Facts { class, kind, .. } = plan.facts();

    let effect = match class {
        // The server refuses ROLLBACK in an XA transaction, so the proxy rolls that back first.
        Class::Rollback(_) if link.server.xa().is_some() => return Ok(tx.roll_back(link).await?),
        Class::Begin | Class::Commit(_) => XaEffect::Commits,
        // Turning autocommit on commits the open transaction.
        Class::Autocommit(true) if !link.state.autocommit() => XaEffect::Commits,
        Class::Write => XaEffect::UsesRows,
        Class::Read | Class::Set if plan.may_read_table() => XaEffect::UsesRows,
        // A call that carries data, such as `atone_publish`, writes to one of the proxy's tables in this transaction.
        Class::Control(control) if control.function.carries_data() => XaEffect::UsesRows,
        // The session has left its global transaction, so DDL is not refused. DDL, LOCK TABLES and other statements that commit
        // implicitly must then end the XA transaction first.
        Class::Unsupported(_) if link.server.xa().is_some() && !tx.binding.is_bound() => {
            let ends = matches!(kind, Kind::Commits(Commits::Perhaps | Commits::AndLock) | Kind::Ddl(_));
            if ends && plan.may_commit() { XaEffect::Commits } else { XaEffect::None }
        }
        // A CALL, a LOAD DATA or a write that cannot be captured runs in an XA branch.
        Class::Unsupported(_) if is_never_captured(link.resource.backend.mode(), plan) => XaEffect::UsesRows,
        Class::Autocommit(_)
        | Class::Read
        | Class::Set
        | Class::Control(_)
        | Class::Unsupported(_)
        | Class::Empty
        | Class::Rollback(_)
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_)
        | Class::Use => XaEffect::None,
    };

    // `start_xa` does nothing without an xid, or if the transaction cannot become an XA transaction. A branch that has writes
    // commits through phase one, which ends its XA transaction. So only an XA transaction without such writes is committed here.
    // An autocommit statement gets an XA transaction only once it turns out to need one, from `run_uncaptured`.
    if effect == XaEffect::UsesRows && !link.state.autocommits() {
        start_xa(link, tx, may_have_written).await
    } else if effect == XaEffect::Commits && tx.branch.as_ref().is_none_or(|branch| branch.is_empty()) {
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

    // These are `XA END` and `XA COMMIT … ONE PHASE`. The kind of server matters only for a prepare.
    let prepares = false;
    let is_mariadb = false;
    let end = link.server.xa().map(|xa| xa.end(prepares, is_mariadb)).unwrap_or_default();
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
