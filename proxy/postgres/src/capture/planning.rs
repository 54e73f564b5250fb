//! Keeps the server from planning a captured statement more often than it would without the proxy.
//!
//! A Bind plans its statement. If the Execute has arrived already, the client's Bind is withheld, and the client gets the
//! replies to that of the rewritten statement. That stays prepared, by its text without the tag.

use crate::{
    link::{Delivery, Link},
    statement::{Execution, Statement},
    transaction::Transaction,
};
use atone_proxy_backend::Entry;
use atone_proxy_base::wire::postgres::Bind;
use atone_undo_log::postgres::Class;

/// The messages for the unnamed portal. The row limit of an Execute follows.
const DESCRIBE: &[u8] = b"D\0\0\0\x06P\0";

const EXECUTE: &[u8] = b"E\0\0\0\x09\0";

/// A longer statement is unlikely to be repeated.
const MAX_REUSED_LENGTH: usize = 4 << 10;

/// Whether the Bind that has just arrived is withheld.
pub fn withhold_bind(link: &Link, txn: &Transaction, statement: &Statement, bind: &Bind) -> Option<Delivery> {
    let is_write = matches!(statement.class(), Class::Write(_));
    let is_captured = is_write || matches!(statement.class(), Class::Locking(Some(_)));
    if !is_captured || !txn.binding.is_bound() || link.block.has_failed() {
        return None;
    }
    if !bind.portal.is_empty() || bind.results.len() > 1 || link.replay.is_pending() {
        return None;
    }
    let next = link.client.arrived();
    let execute = next.strip_prefix(DESCRIBE).unwrap_or(next).strip_prefix(EXECUTE)?;
    let (limit, [after_execute, ..]) = execute.split_first_chunk::<4>()? else { return None };
    // A read with a row limit stays open in a portal of its own.
    let completes = is_write || *limit == [0; 4];
    // The server's error for a wrong count names the statement.
    let is_withheld =
        completes && b"SBP".contains(after_execute) && statement.parameter_count() == bind.values.len();
    is_withheld.then(|| Delivery::Withheld { described: next.starts_with(DESCRIBE) })
}

/// Whether a statement on this predicted table may run as one that was prepared earlier for the same text.
///
/// It may not if the two could differ. A literal such as `'now'` is evaluated when it is parsed. Inferred parameter types and result
/// columns stay as they were, although DDL may just have changed the table.
pub fn is_reusable(execution: &Execution, table: &Entry) -> bool {
    let statement = &execution.statement;
    let parameters = execution.bind.values.len();
    if parameters == 0 || statement.body().len() > MAX_REUSED_LENGTH {
        return false;
    }
    // The server reads a value in text format as any type, or rejects it. It might misread one in binary format.
    let is_readable = |at: usize| execution.declared_type(at) != 0 || execution.format(at) == 0;
    let keeps_columns = match statement.class() {
        Class::Write(write) => !write.returning || returns_only_key(statement, table),
        _ => !statement.plan.traits.reads_unlocked_tables && !statement.plan.traits.may_select_all,
    };
    keeps_columns
        && (0..parameters).all(is_readable)
        && !statement.may_have_string()
        && !statement.has_leading_hint()
}

/// Whether the client's RETURNING clause is one key column.
fn returns_only_key(statement: &Statement, entry: &Entry) -> bool {
    let (Some(column), Ok(table)) = (&statement.plan.traits.returned_column, &entry.table) else {
        return false;
    };
    table.is_in_a_key(column)
}
