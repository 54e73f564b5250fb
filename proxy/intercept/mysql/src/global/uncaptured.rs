//! Runs a write in an XA branch, without capturing images. The server keeps such a branch prepared until the decision, so it
//! needs no undo.
//!
//! The proxy does not learn which rows the write changes. It records the statement's *reach* instead: the tables that it may
//! write, directly or through triggers and routines. Those are checked for global locks before the branch is prepared.
//!
//! Elsewhere, a procedure that may commit runs behind a *fence*, which keeps global transactions out of whole tables. It needs
//! none here, because in an XA transaction the server refuses whatever would commit.

use super::own_writes::describe_write;
use super::{commit::commit_relayed, failure::stop_write, prepared_rows::lock_ahead, xa::start_xa};
use crate::{
    capture::read_inserts,
    link::{Command, Diagnostics, End, Link, NO_ROWS},
    plan::{Plan, is_join_target, no_plan_error},
    reach::reach_by,
    settings::Settings,
    sql_prepare::stays_within,
    statement::Statement,
    transaction::{Branch, Transaction},
};
use atone_proxy_branch::{ClientError, CommitError, ErrorKind, resource::Resource};
use atone_proxy_io::wire::mysql::reply::OkPacket;
use atone_sql::mysql::analyze::TableName;

/// The error for a local transaction that `start_xa` has left as it was.
const NOT_XA: &str = "the statement needs an XA branch, but this local transaction cannot become one: it is read-only, or \
    it has written, locked or protected rows without the xid. Give the xid with its first statement";

/// Whether a statement whose images the proxy has refused to capture, with this error, runs in an XA branch instead. The
/// database's `mode` must allow XA branches.
pub(crate) fn runs_uncaptured(resource: &Resource, refusal: &ClientError) -> bool {
    resource.backend.mode().may_prepare()
        && matches!(refusal.kind(), ErrorKind::Unsupported | ErrorKind::TransactionTooLarge)
}

/// Like [`run_uncaptured`], but first reports the local transaction as an open branch, for which a global commit waits. A caller
/// that has reported that already calls `run_uncaptured` directly.
pub(crate) async fn run_in_xa(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<(), End> {
    tx.open_branch(link);
    Box::pin(run_uncaptured(link, tx, statement)).await
}

/// Runs a statement in an XA branch. In autocommit, phase one follows at once.
pub(crate) async fn run_uncaptured(
    link: &mut Link,
    tx: &mut Transaction,
    statement: &Statement,
) -> Result<(), End> {
    let command = &statement.command;
    let settings = link.settings().await?;
    let autocommit = link.state.autocommits();

    // Take the statement's plan for the session's actual settings.
    let sql = link.sql_under(&statement.sql, &settings);
    let plan = &*sql.plan;

    if let Err(failure) = refuse_non_transactional(link, plan, &settings).await {
        return link.fail(&failure).await;
    }

    // Make the local transaction an XA transaction. It has no local writes, since those keep a session from entering a global
    // transaction.
    let has_local_writes = false;
    match start_xa(link, tx, has_local_writes).await {
        Ok(()) if link.server.xa().is_some() => {}
        Ok(()) => return link.fail(&ClientError::misuse(NOT_XA)).await,
        Err(stop) => return link.stop(stop).await,
    }

    // List the statement among those of the branch, for operators.
    tx.show_statement(plan);

    // An earlier branch of the same global transaction is only prepared, so its changes are not committed. Lock the statement's
    // rows first, if it could otherwise miss a row that such a branch has written.
    if let Err(stopped) = Box::pin(lock_ahead(link, tx, statement, &settings)).await {
        return stop_write(link, tx, stopped, autocommit).await.map(drop);
    }

    // Find the tables that the statement may write, through its triggers and routines too.
    let reach = reach_by(link, &settings, statement).await;

    // A statement other than a single read or write, such as CALL, may also change the session's settings.
    if !stays_within(link, plan) {
        link.settings.note_effect(plan.effect(), Some(sql.text()));
    }

    // Stored code may create a temporary table, so forget which table names are known to mean real tables.
    link.settings.note_unchecked(Some(plan), || link.mysql.catalog.had_writing_views());
    let mut branch = tx.take_branch();

    // Record the reach, and in `written_rows` which rows of those tables the statement may change. This precedes the statement,
    // so it counts even after an error. A procedure may have written before it fails.
    branch.xa.get_or_insert_default().reach(&reach);
    describe_write(link, statement, &settings, &reach, &mut branch.written_rows).await;

    // Earlier captured inserts of this branch may have no images yet. The statement may change those rows, so they are read
    // first, in all tables (`None`). If some are not found, phase one checks their table. In autocommit the branch is new and has
    // no such inserts, so an error can only occur in an open transaction, and `false` says that it is not in autocommit.
    if let Err(CommitError::Database(error)) = read_inserts(&mut link.server, &mut branch, None).await {
        tx.branch = Some(branch);
        return tx.report_server_error(link, error, false).await;
    }

    // Run it. In autocommit, the last packet of the reply waits for phase one.
    if !autocommit {
        tx.branch = Some(branch);
        return tx.relay(link, command).await.map(drop);
    }
    relay_and_prepare(link, tx, command, branch).await
}

/// Fails if one of the statement's target tables has no transactions. XA could not roll back a write to it. What a trigger or a
/// routine writes to such a table is neither refused here nor rolled back.
async fn refuse_non_transactional(link: &Link, plan: &Plan, settings: &Settings) -> Result<(), ClientError> {
    for TableName { schema, name } in targets(plan) {
        let Some(schema) = schema.as_ref().or(settings.schema.as_ref()) else { continue };
        let entry = link.mysql.table(schema, &name).await.map_err(|error| no_plan_error(error.into()))?;
        if let Some(entry) = entry.filter(|entry| entry.non_transactional) {
            let why = entry.protectable().err().unwrap_or_default();
            return Err(ClientError::table(&entry.name, &why));
        }
    }
    Ok(())
}

/// Runs an autocommit statement in the XA transaction that the proxy has begun for it, and then phase one.
async fn relay_and_prepare(
    link: &mut Link,
    tx: &mut Transaction,
    command: &Command,
    branch: Branch,
) -> Result<(), End> {
    // The proxy has begun the transaction, so the client's status flags must not show it.
    let hides_transaction = true;
    let (relayed, end) = link.relay_but_end(command, hides_transaction).await?;

    // Drop a saved FOUND_ROWS() that this statement has replaced.
    link.note_counts(command, relayed.failed());

    // Save the statement's row count and warnings, which phase one would clear. Only an OK packet has them, and its first byte is
    // 0. After any other reply, warnings are assumed.
    let ok = OkPacket::read(&end.payload).filter(|_| end.payload.first() == Some(&0));
    let rows = ok.as_ref().map_or(NO_ROWS, |ok| ok.affected.cast_signed());
    let warned = ok.is_none_or(|ok| ok.warnings > 0);
    let diagnostics = Diagnostics::keep(&mut link.server, rows, warned).await?;

    // Run phase one, and send the last packet. `None` says that the packets before it have been sent, and not buffered.
    commit_relayed(link, tx, Some(branch), diagnostics, &relayed, None, end).await
}

/// The tables that the text of a write or a LOAD may name as its targets.
fn targets(plan: &Plan) -> Vec<TableName> {
    if plan.starts_with(&["LOAD"]) {
        return Vec::from_iter(plan.loaded_table());
    }
    let Ok(write) = plan.write() else { return Vec::from_iter(plan.sole_target().cloned()) };
    let Some(join) = &write.join else { return vec![write.table.clone()] };

    // The proxy does not know the columns of a table without transactions.
    let written = join.sources.iter().filter(|source| is_join_target(write, source, None));
    written.map(|source| source.name.clone()).collect()
}
