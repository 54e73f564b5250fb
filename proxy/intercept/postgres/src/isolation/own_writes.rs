//! Keeps a global transaction from silently missing its own writes in XA mode, where a prepared branch is invisible until the
//! commit. For example, one local transaction inserts an order and is prepared. The next one under the same xid would not find
//! that order, so its read fails instead.
//!
//! [`note_self_contained_statement`] records a write or locking read that can reach only the tables that it names. Any other statement's
//! tables are found by the *row counters*, the server's counts of changed rows. [`check_read`] then fails a read that may concern the
//! rows of such a branch.

use crate::{
    catalog::backend_of,
    link::{Link, Stop},
    statement::{Execution, Statement},
    transaction::Transaction,
};
use atone_proxy_branch::{ClientError, Constant, WrittenRows};
use atone_proxy_config::Mode;
use atone_proxy_database::{Entry, Version};
use atone_sql::postgres::{Class, Counted, Hidden, may_search};
use atone_undo_log::images::postgres::Argument;
use std::sync::Arc;

/// The OIDs of `int8`, `int2` and `int4`, of `text` and `varchar`, and of `uuid`.
const INTEGER_TYPES: [u32; 3] = [20, 21, 23];
const TEXT_TYPES: [u32; 2] = [25, 1043];
const UUID_TYPE: u32 = 2950;
/// The type of a parameter that the client has left to the server.
const UNSPECIFIED_TYPE: u32 = 0;

/// In `mode = "xa"`, makes the local transaction a branch for a write or locking read whose tables are known from its text.
/// Returns a digest (`Version`) of each of those tables' definitions, by which the caller notices DDL. Returns `None` if the
/// statement may have other effects, which the row counters must then show.
pub(crate) async fn note_self_contained_statement(
    link: &Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<Option<Vec<Version>>, Stop> {
    let statement = &execution.statement;
    if link.resource.backend.mode() != Mode::Xa || !txn.binding.is_bound() || link.block.has_failed() {
        return Ok(None);
    }

    // The search path is not known here, so a name stands for the tables of that name in all schemas. Each must qualify:
    // * It has no triggers or cascades. Otherwise `plain_tables` is empty.
    // * It is neither partitioned nor a partition (`stands_alone`).
    // * It is not unlogged, foreign or a catalog (`non_transactional`).
    // * It is not excluded from locking and undo (`is_unprotected`).
    // Otherwise the statement is not refused. It runs with the row counters, which show the tables that it has really changed.
    let mut tables = Vec::new();
    for name in table_names(link, statement) {
        let entries = backend_of(&link.resource)
            .plain_tables(&name)
            .await
            .map_err(|error| ClientError::backend(&error))?;
        let is_plain = |entry: &Arc<Entry>| {
            entry.as_postgres().stands_alone
                && !entry.non_transactional
                && !entry.is_unprotected(&link.resource.rules)
        };
        if entries.is_empty() || !entries.iter().all(is_plain) {
            return Ok(None);
        }
        tables.extend(entries.iter().cloned());
    }
    let Some(first) = tables.first() else { return Ok(None) };

    // Make the branch an XA branch that may have changed these tables. For a write, `written_rows` also describes its rows, for
    // `check_read`. `marks` collects the advisory locks by which a prepared branch shows which tables it has written.
    let branch = txn.writes.open_branch();
    let xa = branch.xa.get_or_insert_default();
    for entry in &tables {
        xa.tables.whole(entry);
    }
    if let Class::Write(write) = statement.class() {
        // A write has one name, and `written_rows` ignores schemas. So the first table stands for all that have this name.
        let constants = |operand: &str| constant(execution, operand);
        branch.written_rows.add_write(&first.name, statement.plan.conditions(), &write.assigned, &constants);
        for layout in tables.iter().filter_map(|entry| entry.as_postgres().layout.as_ref()) {
            txn.writes.marks.note_write(write, layout.oid);
        }
    }
    Ok(Some(tables.iter().map(|entry| entry.confirmed.version()).collect()))
}

/// The tables that a statement writes or locks. The list is empty if it may reach others too, as through a function, a view or a
/// subquery that locks.
fn table_names(link: &Link, statement: &Statement) -> Vec<String> {
    // `reached.local` has the writes and locks that the statement hides in a view or function. The default has none.
    let traits = &statement.plan.traits;
    if !statement.is_utf8()
        || statement.calls()
        || link.effects_of(statement).reached.local != Hidden::default()
    {
        return Vec::new();
    }
    match statement.class() {
        // `locks_beside_write` means that the write contains a locking read of another table. `plain_target` is the written
        // table, without its schema.
        Class::Write(_) if !traits.locks_beside_write => Vec::from_iter(traits.plain_target.clone()),
        // A locking read counts only inside BEGIN. In autocommit it takes global locks instead of being prepared, so that a later
        // local transaction can still write its rows.
        Class::Locking(Some(_)) if link.block.is_explicit() => {
            let uses = statement.plan.conditions().into_iter().flat_map(|conditions| conditions.uses());
            uses.filter_map(|place| place.path().pop()).collect()
        }
        _ => Vec::new(),
    }
}

/// Whether a statement reads tables, and so needs [`check_read`]. A write does not, because what it misses is checked after it has run.
pub(crate) fn may_read_own_writes(statement: &Statement) -> bool {
    let traits = &statement.plan.traits;
    match statement.class() {
        Class::Read => traits.is_plain_read,
        Class::Locking(_) => true,
        // A statement whose writes only the row counters reveal, such as a call, counts as a read. One that is no query is left
        // out if it names a write, and has the whole word for which `results::missed_rows` checks it afterwards.
        Class::Counted(_) => {
            let is_query = traits.is_plain_read || statement.starts_with(&["SELECT"]);
            is_query || !(traits.names_write && traits.may_change_existing_rows)
        }
        // A global transaction runs two such statements that have a query, because their objects end with the session:
        // `DECLARE … WITH HOLD` and `CREATE TEMPORARY TABLE … AS`.
        Class::Unsupported(_) => statement.starts_with(&["DECLARE", "CREATE"]),
        _ => false,
    }
}

/// Fails a read that may concern rows which a prepared branch of its own global transaction has written.
pub(crate) async fn check_read(
    link: &Link,
    txn: &mut Transaction,
    execution: &Execution,
) -> Result<(), Stop> {
    let statement = &execution.statement;
    if !may_read_own_writes(statement) || !link.can_run() {
        return Ok(());
    }
    let Some(written) = txn.binding.prepared_writes().await? else { return Ok(()) };

    // `written` has the rows of the prepared branches. Find the read's text, without strings and comments. If that or the written
    // tables are unknown, the read fails.
    let text = match statement.class() {
        Class::Counted(Counted::Execute(name)) => {
            link.statements.get(name.as_bytes()).map(|prepared| prepared.plan.code().to_owned())
        }
        _ => Some(statement.plan.code().to_owned()),
    };
    let text = match text {
        Some(text) if !written.is_unknown() => text,
        _ => return Err(ClientError::missed_own_write(None).into()),
    };

    // `reached` has the definitions of the views, functions and policies that the read uses. `may_search` says that a text
    // mentions a table other than as the target of an INSERT, or has dynamic SQL.
    let reached = backend_of(&link.resource)
        .definitions_reached(&text)
        .await
        .map_err(|error| ClientError::backend(&error))?;
    for table in written.tables() {
        // Any mention in that code fails the read, because its conditions are not compared. A mention in the read's own text
        // fails it unless its conditions exclude the written rows.
        let is_reached = reached.iter().any(|definition| may_search(definition, table));
        if is_reached
            || (may_search(&text, table) && may_read_written_rows(link, execution, &written, table).await?)
        {
            return Err(ClientError::missed_own_write(Some(table)).into());
        }
    }
    Ok(())
}

/// Whether a statement whose text has the name of a written `table` may read one of the written rows.
async fn may_read_written_rows(
    link: &Link,
    execution: &Execution,
    written: &WrittenRows,
    table: &str,
) -> Result<bool, Stop> {
    let statement = &execution.statement;
    let is_query = statement.starts_with(&["SELECT", "WITH", "DECLARE"]);
    let Some(conditions) = statement.plan.conditions().filter(|_| is_query) else { return Ok(true) };

    // Each `place` is one use of a table in the text, and its path ends with the table's name. Compare the constants in its
    // condition with the written rows, for the tables of that name in all schemas.
    for place in conditions.uses() {
        let Some(name) = place.path().pop().filter(|name| name.to_lowercase() == table) else { continue };
        let entries = backend_of(&link.resource)
            .plain_tables(&name)
            .await
            .map_err(|error| ClientError::backend(&error))?;
        let may_match = |entry: &Arc<Entry>| {
            let Ok(table) = &entry.table else { return true };
            written.may_match(table, place.constants(), &|operand| constant(execution, operand))
        };
        if entries.is_empty() || entries.iter().any(may_match) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The value of an operand in a statement's plan, which is a parameter such as `$1` or a number. The default `Constant` stands
/// for an unknown value.
fn constant(execution: &Execution, operand: &str) -> Constant {
    let Some(number) = operand.strip_prefix('$') else { return Constant::of_integer(operand.parse().ok()) };
    let marker = number.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
    let Some(Argument { kind, binary, value }) = marker.and_then(|marker| execution.argument(marker)) else {
        return Constant::default();
    };
    let is_printable = value.iter().all(|byte| byte.is_ascii_graphic() || *byte == b' ');
    if !binary || TEXT_TYPES.contains(&kind) {
        return Constant::of_text(&value);
    }
    // If the server infers the type of a binary value, printable bytes may be a text as well as a number.
    let is_untyped_non_text = kind == UNSPECIFIED_TYPE && !is_printable;
    let may_be_integer = INTEGER_TYPES.contains(&kind) || is_untyped_non_text;
    let may_be_uuid = kind == UUID_TYPE || is_untyped_non_text;
    match *value {
        [a, b] if may_be_integer => Constant::of_integer(Some(i16::from_be_bytes([a, b]).into())),
        [a, b, c, d] if may_be_integer => Constant::of_integer(Some(i32::from_be_bytes([a, b, c, d]).into())),
        [a, b, c, d, e, f, g, h] if may_be_integer => {
            Constant::of_integer(Some(i64::from_be_bytes([a, b, c, d, e, f, g, h])))
        }
        // A binary UUID is compared as its hexadecimal digits.
        _ if value.len() == 16 && may_be_uuid => {
            Constant::of_text(String::from_iter(value.iter().map(|byte| format!("{byte:02x}"))).as_bytes())
        }
        _ if kind == UNSPECIFIED_TYPE && is_printable => Constant::of_text(&value).without_integer(),
        _ => Constant::default(),
    }
}
