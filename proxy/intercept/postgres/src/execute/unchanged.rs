//! Runs a statement as the client has sent it, without added columns.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`). Their first reading in a
//! transaction is the *baseline*, and a later reading shows what has been written since. They reveal what the statement writes,
//! or prove that it writes nothing. `begin_counting` takes the baseline. `rely_on_counts` also notes that only the counters will
//! show this statement's writes. Its last argument says that the statement is a `CALL` or `DO`, which may commit.
//!
//! A *block* is a transaction that began with BEGIN. It is *explicit* if the client has sent that, but the proxy opens blocks
//! too. A *local* statement is one outside any global transaction.
//!
//! `Watch` says how the writes are found:
//!
//! * `Untracked`: not at all.
//! * `Read`: in a global transaction the counters prove that there are none.
//! * `LockingRead`: a local read whose locked rows cannot be identified. It is counted if it calls functions.
//! * `ByText`: the statement belongs to an XA branch, and changes only the tables that it names.
//! * `Counted`: only the counters reveal them, as for `MERGE`, `COPY`, `CALL` and `EXECUTE`.
//! * `Unparsed`: a local statement that is not analysed, such as DDL. It is counted if it may write.

use super::block::run_unnamed_savepoint;
use crate::{
    catalog::{backend_of, is_additive},
    error,
    link::{Expected, Link, Stop},
    reserve::{enlist_targets, rows_named_by},
    round_trip::{begin_counting, proves_read, rely_on_counts, send},
    statement::{Execution, Statement, Watch},
    transaction::{MissedRows, PendingCheck, Transaction},
};
use atone_proxy_branch::ClientError;
use atone_proxy_config::Mode;
use atone_sql::{
    Unsupported,
    postgres::{Class, Counted},
};

/// Call it before a statement is queued. It fails if an earlier message has failed. It also fails if the proxy has aborted the
/// block, unless the statement ends that block. Otherwise it notes whether the statement may change the client encoding.
pub(crate) fn admit_statement(link: &mut Link, statement: &Statement) -> Result<(), Stop> {
    link.proceed()?;
    if statement.ends_transaction() {
        // The client is about to end the transaction, so a block that the proxy has opened counts as the client's own. The proxy
        // then does not end it itself at the next Sync.
        link.block.adopted();
    } else if let Some(why) = link.block.abort_reason() {
        return Err(why.clone().into());
    }
    link.settings.statement_queued(statement);
    Ok(())
}

/// Refuses a statement that cannot be protected. A simple Query is still sent to be parsed, so that the server's syntax error
/// takes precedence.
pub(crate) fn refuse_statement(
    link: &mut Link,
    execution: &Execution,
    what: &Unsupported,
) -> Result<(), Stop> {
    if execution.is_simple() {
        link.pipeline.parse_query(execution.statement.sent());
    }
    admit_statement(link, &execution.statement)?;
    Err(ClientError::unsupported(what).into())
}

/// Queues the Execute of a statement. `watch` says how its writes are found.
pub(crate) async fn run_watched(
    link: &mut Link,
    txn: &mut Transaction,
    watch: Watch<'_>,
    execution: &Execution,
) -> Result<(), Stop> {
    let statement = &execution.statement;
    if !matches!(watch, Watch::Untracked) {
        admit_statement(link, statement)?;
        note_session_effects(link, txn, statement, matches!(watch, Watch::LockingRead));
    }
    match watch {
        // `proves_read` exempts SHOW, and a harmless SELECT in a transaction that has joined by a tag. `reached.local.writes`
        // says that the read's functions or views may write. `has_written` then makes a global commit wait for this local
        // transaction.
        Watch::Read if proves_read(link, txn, statement) => {
            txn.binding.open_branch.has_written |= link.effects_of(statement).reached.local.writes;
            begin_counting(link, txn);
        }
        Watch::LockingRead if statement.calls() => rely_on_counts(link, txn, false),
        Watch::Untracked | Watch::Read | Watch::LockingRead => {}
        // The statement's tables are known from its text, so it needs no row counters. `show_statement` shows it to operators,
        // and notes it in the write log. If Atone then fails it, that log keeps the global transaction from committing without
        // this write, if the transaction is *strict*.
        Watch::ByText => txn.show_statement(statement),
        Watch::Counted(how) => prepare_counted(link, txn, how, statement).await?,
        // A SAVEPOINT whose name the proxy cannot parse.
        Watch::Unparsed if statement.starts_with(&["SAVEPOINT"]) => {
            return run_unnamed_savepoint(link, txn, execution.frame()).await;
        }
        Watch::Unparsed => prepare_unparsed(link, txn, statement).await,
    }

    // A counted write returns no keys. If it is a local one and its text gives them, they are checked for global locks once it
    // has run (`to_check`). That also reveals a row that it has missed because of an undecided change.
    let mut named = None;
    if let (Watch::Counted(_), Class::Write(write)) = (watch, statement.class()) {
        let rows = Box::pin(rows_named_by(link, txn, execution)).await?;
        named = rows.map(|rows| MissedRows::Named(Box::new(rows), write.verb));
    }
    link.pipeline.pass(execution.frame(), Expected::Execute);
    if let Some(rows) = named
        && let Some(position) = link.pipeline.last_statement()
    {
        txn.writes.to_check.push(PendingCheck { execution: execution.clone(), position, rows });
    }
    txn.targets.statement_sent(&link.resource, statement, &execution.bind.values);

    // The client sends the rows of a COPY next, so the queue must run now.
    if *statement.class() == Class::Counted(Counted::Copy) {
        send(link, txn).await?;
    }
    Ok(())
}

/// Records the cursor that a statement declares. `locks` says that the cursor's query locks rows. If the statement may change
/// what names mean, the session also forgets the tables that it has resolved (`txn.targets`).
fn note_session_effects(link: &mut Link, txn: &mut Transaction, statement: &Statement, locks: bool) {
    if statement.starts_with(&["DECLARE"]) {
        link.portals.declared(statement, locks);
    }
    if matches!(statement.class(), Class::Read | Class::Counted(_)) && statement.changes_names() {
        txn.targets.forget(statement);
    }
}

/// Prepares for a statement whose writes only the counters can reveal. Fails if they would reveal them too late.
///
/// `how` is `Procedure` for CALL and DO, `Copy` for a COPY in which the client sends rows, and `Execute` for SQL's EXECUTE of a
/// named statement. It is `Plain` for the rest, such as MERGE or a read that calls a writing function.
async fn prepare_counted(
    link: &mut Link,
    txn: &mut Transaction,
    how: &Counted,
    statement: &Statement,
) -> Result<(), Stop> {
    let is_global = txn.binding.is_bound();

    // `only_computes` means a SELECT whose user functions only compute values from their arguments. Outside an explicit block, it
    // takes the path below, like a statement that may write.
    if is_global && link.block.is_explicit() && statement.plan.only_computes(backend_of(&link.resource)).await
    {
        // It opens no branch. The counters still prove that it has written nothing.
        begin_counting(link, txn);
        return Ok(());
    }

    // Its tables may get global locks, so they are *enlisted*: all proxies then check local writes to them. An XA branch takes no
    // global locks.
    if is_global && link.resource.backend.mode() != Mode::Xa {
        enlist_targets(&link.resource, &txn.targets, statement).await;
    }
    txn.show_statement(statement);
    match how {
        // In a block the server refuses a procedure's own COMMIT.
        Counted::Procedure if !link.block.is_open() => guard_against_own_commit(link, is_global)?,
        Counted::Execute(name) if is_global => check_executed(link, name).map_err(error::unprotected)?,
        // The prepared statement only reads, so there is nothing to count.
        Counted::Execute(name) if link.statements.reads(name) => return Ok(()),
        // Finish everything earlier before the client is asked for rows.
        Counted::Copy => send(link, txn).await?,
        Counted::Plain | Counted::Procedure | Counted::Execute(_) => {}
    }
    link.proceed()?;
    rely_on_counts(link, txn, *how == Counted::Procedure);
    Ok(())
}

/// Handles a CALL or DO outside a block, which could commit before the proxy has seen its writes.
fn guard_against_own_commit(link: &mut Link, is_global: bool) -> Result<(), ClientError> {
    if !is_global {
        // A local procedure may commit, because a *fence* keeps global transactions out of its tables while it runs
        // (`ddl::fences`). But a session that may write only under an xid must be refused now, since the counters would show its
        // write too late.
        return if link.settings.requires_xid { Err(ClientError::xid_required(None)) } else { Ok(()) };
    }
    if !link.resource.backend.mode().may_prepare() {
        return Err(error::unprotected("CALL or DO, which could commit by itself, outside BEGIN … COMMIT"));
    }

    // Where XA is allowed, the procedure runs in a block of the proxy, so that it cannot commit.
    link.ensure_block();
    Ok(())
}

/// Checks that a global transaction may EXECUTE the prepared statement `name`. SQL's EXECUTE can also run a statement that the
/// protocol has prepared, which may be of any kind. The error describes what is refused.
fn check_executed(link: &Link, name: &str) -> Result<(), &'static str> {
    match link.statements.get(name.as_bytes()).as_deref().map(Statement::class) {
        _ if link.statements.locks(name) => Err("EXECUTE of a read that locks rows (FOR UPDATE, FOR SHARE)"),
        // The server may know statements that the proxy does not.
        None if link.statements.is_incomplete() => {
            Err("EXECUTE of a statement that may have been prepared too long ago")
        }
        None | Some(Class::Read | Class::Write(_) | Class::Counted(Counted::Plain)) => Ok(()),
        Some(_) => Err("EXECUTE of a statement other than a read or a plain write"),
    }
}

/// Prepares for local DDL, or a statement that the proxy cannot parse. It is never refused. If it may write, the counters show
/// which tables to check. Additive DDL is not checked.
async fn prepare_unparsed(link: &mut Link, txn: &mut Transaction, statement: &Statement) {
    let definition = &statement.plan.definition;
    let extension = definition.on_tables.as_ref().and_then(|ddl| ddl.extension.as_ref());

    // `takes_tables` says that the DDL may truncate, drop or alter tables. It is *additive* if undo records from before it still
    // apply after it.
    let takes_tables = definition.takes_tables
        && !Box::pin(is_additive(&link.resource, definition.altered_table(), extension)).await;

    // Such DDL may write rows through TRUNCATE triggers, column defaults and checks.
    if takes_tables || statement.plan.traits.kind_may_write_rows {
        rely_on_counts(link, txn, statement.starts_with(&["CALL", "DO"]));
    }

    // The commit checks the tables of such DDL, and those that a new foreign key references (`adds_reference`).
    if takes_tables || definition.adds_reference {
        let branch = txn.writes.open_branch();
        branch.specific.takes_tables |= takes_tables;
        branch.specific.altered_tables.extend(definition.altered_table().map(str::to_owned));
        branch.specific.created_foreign_keys |= definition.adds_reference;
    }

    // Note that the transaction may have run DDL, after which a name may mean another table.
    txn.targets.note_ddl(statement);
    txn.targets.forget(statement);
}
