//! Keeps the server from planning a captured write more often than it would without the proxy.
//!
//! A Bind plans its statement. If the Execute has arrived already, the client's Bind is withheld, and the client gets the
//! replies to that of the rewritten statement. That stays prepared, by its text without the tag.

use crate::postgres::{
    link::{Delivery, Link, OwnKey},
    statement::Statement,
    transaction::Transaction,
};
use crate::{backend::Entry, wire::postgres::Bind};
use atone_undo_log::{
    postgres::{Class, stream},
    token::Kind,
};

/// The messages for the unnamed portal. The row limit of an Execute follows.
const DESCRIBE: &[u8] = b"D\0\0\0\x06P\0";

const EXECUTE: &[u8] = b"E\0\0\0\x09\0";

/// A longer statement is unlikely to be repeated.
const MAX_REUSED_LENGTH: usize = 4 << 10;

/// Whether the Bind that has just arrived is withheld.
pub fn withhold_bind(link: &Link, txn: &Transaction, statement: &Statement, bind: &Bind) -> Option<Delivery> {
    let is_captured =
        txn.binding.is_bound() && !link.block.has_failed() && matches!(statement.class(), Class::Write(_));
    if !is_captured || !bind.portal.is_empty() || bind.results.len() > 1 || link.replay.is_pending() {
        return None;
    }
    let next = link.client.arrived();
    let after_execute = next.strip_prefix(DESCRIBE).unwrap_or(next).strip_prefix(EXECUTE)?.get(4)?;
    // The server's error for a wrong count names the statement.
    (b"SBP".contains(after_execute) && statement.parameter_count() == bind.values.len())
        .then(|| Delivery::Withheld { described: next.starts_with(DESCRIBE) })
}

/// The key under which a rewritten statement stays prepared, and its text without leading comments.
///
/// `None` if an older statement could differ from a new one. A literal such as `'now'` is evaluated when it is parsed.
/// Inferred parameter types and result columns stay as they were, although DDL may just have changed the table.
pub fn reusable<'s>(
    sql: &'s str,
    statement: &Statement,
    bind: &Bind,
    table: &Entry,
) -> Option<(OwnKey, &'s str)> {
    let Class::Write(write) = statement.class() else { return None };
    let first = stream(sql.as_bytes(), statement.standard_strings())
        .next()?
        .ok()
        .filter(|token| token.kind == Kind::Word)?
        .start;
    let text = statement.text.get(first..write.end).filter(|text| text.len() <= MAX_REUSED_LENGTH)?;
    let is_declared = |at: usize| {
        statement.types.get(at).is_some_and(|oid| *oid != 0)
            || bind.formats.get(at).or(bind.formats.first()) != Some(&1)
    };
    let returns_only_key = || {
        let last =
            text.rsplit_once(' ').filter(|(before, _)| before.to_ascii_uppercase().ends_with("RETURNING"));
        last.and_then(|(_, column)| column.rsplit('.').next())
            .zip(table.table.as_ref().ok())
            .is_some_and(|(column, table)| table.is_in_a_key(column.trim_matches('"')))
    };
    let has_literals = text.contains('\'')
        || text.split('$').skip(1).any(|rest| !rest.starts_with(|c: char| c.is_ascii_digit()));
    let is_reusable = !bind.values.is_empty()
        && !has_literals
        && !sql[..first].contains("/*+")
        && (0..bind.values.len()).all(is_declared)
        && (!write.returning || returns_only_key());
    is_reusable.then(|| {
        (OwnKey::Text(format!("{:?}{:?}{text}", table.confirmed.version(), statement.types)), &sql[first..])
    })
}
