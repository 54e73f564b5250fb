//! Keeps the server from planning a captured statement more often than it would without the proxy.
//!
//! A captured statement runs in a rewritten form, with added columns. The server plans a statement at its Bind, so binding both
//! the client's form and the rewritten one would plan twice. If the Execute has arrived already, the client's Bind is therefore
//! *withheld*: the server never gets it, and the client gets the reply to the Bind of the rewritten statement.
//!
//! The rewritten statement stays prepared, under its text without the tag. `is_reusable` says whether a later statement may use
//! it.

use crate::{
    link::{Delivery, Link, NextExecute},
    statement::{Execution, Statement},
    transaction::Transaction,
};
use atone_proxy_database::Entry;
use atone_proxy_io::wire::postgres::Bind;
use atone_sql::postgres::Class;

/// Decides whether the Bind that has just arrived is withheld. `None`: it is sent to the server.
pub(crate) fn withhold_bind(
    link: &Link,
    txn: &Transaction,
    statement: &Statement,
    bind: &Bind,
) -> Option<Delivery> {
    let is_write = matches!(statement.class(), Class::Write(_));

    // A global transaction captures its writes, and its locking reads whose rows can be identified (`Locking(Some(_))`). Outside
    // one, a write is captured only if the session's writes are checked for global locks.
    let is_captured = match statement.class() {
        Class::Write(_) | Class::Locking(Some(_)) if txn.binding.is_bound() => true,
        // The Bind of a local write is withheld only once the session has looked its table up. Until then, the write may have to
        // be taken back and run again. That needs the client's Bind to be answered already, since the rewritten statement's Bind
        // cannot answer it twice.
        Class::Write(_) => {
            // `Some(true)` says that the name is known to be a plain table, whose rows RETURNING can capture.
            txn.checks_local_writes(link) && txn.targets.is_plain(&statement.tables()[0]) == Some(true)
        }
        _ => false,
    };
    if !is_captured || link.block.has_failed() {
        return None;
    }

    // Only the Bind of the unnamed portal is withheld, since a later message could use a named one. No Bind is withheld while the
    // proxy runs a failed batch again from its saved messages (`replay`), because the bytes that have arrived from the client are
    // then not those that follow this Bind.
    if !bind.portal.is_empty() || link.replay.is_pending() {
        return None;
    }

    // The Execute must have arrived, followed by a Sync, a Bind or a Parse. Another message, such as a Describe or a second
    // Execute, might refer to the client's portal, which the server would not have. Sending the Bind is always correct.
    let execute = NextExecute::at_start_of(link.client.arrived())?;
    // A read with a row limit stays open in a portal of its own.
    let completes = is_write || !execute.has_limit;

    // With a wrong number of values or result formats (`has_counts_of`), the client must get the error of its own statement.
    let is_withheld = completes && b"SBP".contains(&execute.followed_by) && statement.has_counts_of(bind);
    is_withheld.then_some(Delivery::Withheld { described: execute.described })
}

/// Whether a statement may run as one that was prepared earlier for the same text. `table` is the table that the proxy expects
/// its name to mean.
///
/// It may not if the two could differ. A literal such as `'now'` is evaluated when it is parsed. Inferred parameter types and result
/// columns stay as they were, although DDL may just have changed the table.
pub(crate) fn is_reusable(execution: &Execution, table: &Entry) -> bool {
    let statement = &execution.statement;
    let parameters = execution.bind.values.len();

    // A type of 0 is undeclared, and the format 0 is text. The server reads a value in text format as any type, or rejects it. It
    // might misread one in binary format.
    let is_readable = |at: usize| execution.declared_type(at) != 0 || execution.format(at) == 0;

    // The result columns may change if a write returns more than a key column, or if a locking read selects `*` or also returns
    // rows of tables that it does not lock. `has_reusable_body` below requires parameters, and excludes strings and planner
    // hints.
    let keeps_columns = match statement.class() {
        Class::Write(write) => !write.returning || returns_only_key(statement, table),
        _ => !statement.plan.traits.reads_unlocked_tables && !statement.plan.traits.may_select_all,
    };
    keeps_columns && (0..parameters).all(is_readable) && statement.has_reusable_body()
}

/// Whether the client's RETURNING clause is one key column.
fn returns_only_key(statement: &Statement, entry: &Entry) -> bool {
    let (Some(column), Ok(table)) = (&statement.plan.traits.returned_column, &entry.table) else {
        return false;
    };
    table.is_in_a_key(column)
}
