//! Control statements, such as `SELECT atone_begin()`. The proxy executes them itself.
//!
//! A `Control` is the parsed call, with its function and arguments. `SET atone.xid` and its RESET count as the function `SetXid`.
//! The result of a function is one `text` column, which is the same in text and binary format.
//!
//! In the extended protocol the server prepares a *placeholder* in place of the call, so that it answers Describe and keeps the
//! statement's name. Usually the server also gets the client's Bind and Sync. If nothing is pending on the server, the proxy
//! answers those too, and saves the round trip (`needs_no_server`).

use super::control_call::ControlCall;
use crate::{
    link::{Delivery, Link, OPEN, Stop},
    round_trip::{check_counters, send},
    statement::{Execution, Statement},
    transaction::Transaction,
};
use atone_proxy_branch::{
    ClientError,
    control::{self, UNBOUND, Value, WRITTEN},
};
use atone_proxy_io::wire::postgres::{Bind, build};
use atone_sql::{
    carrier,
    control::{Argument, Control, Function},
    postgres::{Class, parse_bytea, quote},
};

/// The OIDs of `text` and `bytea`.
const TEXT: u32 = 25;
const BYTEA: u32 = 17;

/// The OIDs with which a client leaves a parameter's type open: 0, and that of the type `unknown`.
const UNDECLARED: [u32; 2] = [0, 705];

/// Execute of all rows of the unnamed portal, and Sync.
const EXECUTE_AND_SYNC: &[u8] = b"E\0\0\0\x09\0\0\0\0\0S\0\0\0\x04";

/// A whole BindComplete message.
const BIND_COMPLETE: &[u8] = b"2\0\0\0\x04";

/// The placeholder that is prepared on the server instead: the same parameters and one `text` column.
/// Parameters are `text` unless the client declared a type, or cast a payload to `bytea`.
///
/// The proxy computes the real result. The `concat` only serves to use each parameter and to give a `text`.
pub(crate) fn placeholder(control: &Control, types: &[u32]) -> (String, Vec<u32>) {
    let count = parameter_count(control);
    let list: String = (1..=count).map(|n| format!(", ${n}::pg_catalog.text")).collect();
    let text =
        format!("SELECT pg_catalog.concat(''::pg_catalog.text{list}) AS {}", quote(control.column_name()));
    (text, (0..count).map(|at| parameter_type(control, types, at)).collect())
}

/// The highest parameter number among the arguments.
fn parameter_count(control: &Control) -> usize {
    let params = control.arguments.iter().filter_map(|a| match a {
        Argument::Param(at) | Argument::ByteaParam(at) => Some(at + 1),
        Argument::Text(_) | Argument::Bytes(_) | Argument::Null => None,
    });
    params.max().unwrap_or(0)
}

/// The type OID of the parameter with the index `at`: the one that the client has declared in `types`, or else `text` or `bytea`.
fn parameter_type(control: &Control, types: &[u32], at: usize) -> u32 {
    let implied = if control.arguments.contains(&Argument::ByteaParam(at)) { BYTEA } else { TEXT };
    types.get(at).copied().filter(|oid| !UNDECLARED.contains(oid)).unwrap_or(implied)
}

/// The value of the argument at `position`: its literal, or the parameter that stands for it. `types` has the OIDs that the
/// client has declared. A `ByteaParam` is a parameter with a cast to `bytea`.
fn read_argument(
    control: &Control,
    position: usize,
    types: &[u32],
    bind: &Bind,
) -> Result<Value, ClientError> {
    let (at, is_cast) = match &control.arguments[position] {
        Argument::Text(text) => return Ok(Value::Text(text.clone())),
        Argument::Bytes(bytes) => return Ok(Value::Bytes(bytes.clone())),
        Argument::Null => return Ok(Value::Null),
        Argument::Param(at) => (*at, false),
        Argument::ByteaParam(at) => (*at, true),
    };
    let oid = parameter_type(control, types, at);
    let takes_bytes = control.function.takes_bytes(position);
    let value = bind.text(at, oid).map_err(|_| {
        ClientError::misuse(format!("cannot read the binary parameter ${}; pass it as text", at + 1))
    })?;

    // Only an argument that `takes_bytes`, such as a message's payload, may hold arbitrary bytes. It must not count as NULL if
    // the Bind lacks its value. A `bytea` in text format must be decoded.
    match value {
        None if takes_bytes && at >= bind.values.len() => Err(ClientError::misuse(UNBOUND)),
        Some(bytes) if takes_bytes && oid == BYTEA && bind.is_binary(at) => Ok(Value::Bytes(bytes)),
        Some(text) if takes_bytes && (oid == BYTEA || is_cast) => parse_bytea(&text)
            .map(Value::Bytes)
            .ok_or_else(|| ClientError::misuse(format!("the parameter ${} is not a valid bytea", at + 1))),
        value => Value::text(control.function, value),
    }
}

/// Whether the proxy can answer this control statement without a round trip. Either no transaction is open on the server, or the
/// statement only joins the open one to a global transaction.
///
/// `SET atone.xid` always needs the server, and so do `atone_tcc`, `atone_barrier` and `atone_publish`, whose arguments are
/// stored or sent on (`carries_data`). So does any statement while something is pending: an earlier message since the client's
/// last Sync, a queued message, or a check of the row counters, the server's counts of changed rows. Such a check is pending
/// while the transaction has a first reading to compare them with (`counters.known()`).
fn needs_no_server(link: &Link, txn: &Transaction, control: &Control) -> bool {
    // The proxy must know the transaction status for its ReadyForQuery. After the client's BEGIN (`is_explicit`), only
    // `atone_join_local` qualifies, and only while that transaction has not failed (`OPEN`).
    let keeps_status = if link.block.is_explicit() {
        control.function == Function::JoinLocal && link.block.status() == OPEN
    } else {
        link.block.is_idle()
    };
    control.function != Function::SetXid
        && !control.function.carries_data()
        && keeps_status
        && !link.batch.has_begun()
        && !txn.writes.counters.known()
        && link.pipeline.is_empty()
}

/// Answers the Bind of a control statement in the proxy, if the statement needs no server, and its Execute and a Sync have
/// arrived right behind the Bind. `None`: the server must get the Bind.
pub(crate) fn answer_bind(
    link: &mut Link,
    txn: &Transaction,
    statement: &Statement,
    bind: &Bind,
) -> Option<Delivery> {
    let Class::Control(control) = statement.class() else { return None };
    let can_answer = needs_no_server(link, txn, control)
        && bind.portal.is_empty()
        && link.client.arrived().starts_with(EXECUTE_AND_SYNC)
        && bind.values.len() == parameter_count(control);
    if !can_answer {
        return None;
    }
    link.reply.bytes.extend(BIND_COMPLETE);
    Some(Delivery::Answered)
}

/// Executes a control statement.
pub(crate) async fn run_control(
    link: &mut Link,
    txn: &mut Transaction,
    control: &Control,
    execution: &Execution,
) -> Result<(), Stop> {
    let statement = &execution.statement;
    let function = control.function;

    // In the extended protocol, `answer_bind` has decided this already.
    let answers_without_server = if execution.is_simple() {
        needs_no_server(link, txn, control)
    } else {
        link.portals.take_delivery(&execution.bind.portal) == Delivery::Answered
    };

    // An earlier read may have called a function that writes. The proxy must learn that from the row counters before the session
    // leaves or decides its global transaction. `atone_xid()` does neither, so it only lets the queued messages run. `proceed`
    // stops here if a message has failed.
    if function == Function::Xid {
        send(link, txn).await?
    } else {
        check_counters(link, txn).await?
    }
    link.proceed()?;
    if function == Function::SetXid && !link.block.is_explicit() && txn.writes.has_changes() {
        // The SET runs on the server with its own Sync, which would commit the writes.
        return Err(ClientError::misuse(WRITTEN).into());
    }

    // Read the arguments, and note the trace id that a `traceparent` comment in the statement may give.
    let read = |position| read_argument(control, position, &statement.types, &execution.bind);
    let arguments = (0..control.arguments.len()).map(read).collect::<Result<Vec<_>, _>>()?;
    if let Some(trace) = carrier::traceparent(statement.text.as_bytes()) {
        txn.binding.activity().note_trace(trace);
    }

    // After `atone_own`, this connection is the sign that the client's process is alive. So a dead client must be noticed soon.
    if function == Function::Own {
        link.client.shorten_keepalive();
    }

    // Execute it. Both dialects share `execute`, which reaches the session through `ControlCall`.
    let answer = control::execute(&mut ControlCall { link, txn }, function, &arguments).await?;
    if function == Function::SetXid {
        // Set it on the server too, so that the client can read it back.
        match link.query_with_sync(&statement.text).await?.error {
            Some(error) => link.fail(&error.message.frame),
            None => build::complete(
                &mut link.reply.bytes,
                if statement.starts_with(&["RESET"]) { "RESET" } else { "SET" },
            ),
        }
        return Ok(());
    }

    // Send the result as one row.
    if execution.is_simple() {
        build::one_column(&mut link.reply.bytes, control.column_name());
    }
    build::data_row(&mut link.reply.bytes, &[answer.as_deref().map(str::as_bytes)]);
    build::complete(&mut link.reply.bytes, "SELECT 1");

    // The server has heard nothing of this statement, so the proxy answers the Sync too.
    if answers_without_server && link.pipeline.is_empty() {
        link.batch.sync_answered(Some(link.block.status()));
    }
    Ok(())
}
