//! Control statements on PostgreSQL. The result is one `text` column, which is the same in text and binary
//! format.

use super::{
    Connection, End, IDLE, Transaction,
    capture::{counting::check_counters, write_set::WriteSet},
    joining::Joining,
    prepared::Prepared,
};
use crate::{
    txn::{
        Binding, ClientError, ErrorKind, control,
        control::{ALREADY_WRITTEN, ControlError, ControlSession, WRITTEN},
        messaging::NOT_UTF8,
    },
    wire::{
        postgres::{Bind, build},
        text::fields,
    },
};
use atone_undo_log::{
    carrier,
    control::{Argument, Control, Function},
    postgres::{Class, quote},
};
use std::sync::Arc;

/// The OID of `text`.
const TEXT: u32 = 25;

/// The OIDs with which a client leaves a parameter's type open.
const UNDECLARED: [u32; 2] = [0, 705];

/// Execute of all rows of the unnamed portal, and Sync.
const EXECUTE_AND_SYNC: &[u8] = b"E\0\0\0\x09\0\0\0\0\0S\0\0\0\x04";
const BIND_COMPLETE: &[u8] = b"2\0\0\0\x04";

/// The placeholder that is prepared on the server instead: the same parameters and one `text` column.
/// Parameters are `text` unless the client declared a type.
pub fn placeholder(control: &Control, types: &[u32]) -> (String, Vec<u32>) {
    let count = parameter_count(control);
    let list: String = (1..=count).map(|n| format!(", ${n}::pg_catalog.text")).collect();
    let text =
        format!("SELECT pg_catalog.concat(''::pg_catalog.text{list}) AS {}", quote(control.column_name()));
    (text, (0..count).map(|at| parameter_type(types, at)).collect())
}

fn parameter_count(control: &Control) -> usize {
    let params = control.arguments.iter().filter_map(|a| match a {
        Argument::Param(at) => Some(at + 1),
        Argument::Text(_) | Argument::Null => None,
    });
    params.max().unwrap_or(0)
}

fn parameter_type(types: &[u32], at: usize) -> u32 {
    types.get(at).copied().filter(|oid| !UNDECLARED.contains(oid)).unwrap_or(TEXT)
}

/// The arguments as text.
fn read_arguments(control: &Control, types: &[u32], bind: &Bind) -> Result<Vec<Option<String>>, ClientError> {
    let read = |argument: &Argument| match argument {
        Argument::Text(text) => Ok(Some(text.clone())),
        Argument::Null => Ok(None),
        Argument::Param(at) => match bind.text(*at, parameter_type(types, *at)) {
            Ok(Some(bytes)) if control.function.carries_data() => {
                String::from_utf8(bytes).map(Some).map_err(|_| ClientError::misuse(NOT_UTF8))
            }
            Ok(bytes) => Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())),
            Err(_) => Err(ClientError::misuse(format!(
                "cannot read the binary parameter ${}; pass it as text",
                at + 1
            ))),
        },
    };
    control.arguments.iter().map(read).collect()
}

/// Whether this is a control statement that the server need not hear of, because no transaction is open there.
fn needs_no_server(conn: &Connection, writes: &WriteSet, prepared: &Prepared) -> bool {
    let own = |control: &Control| control.function != Function::SetXid && !control.function.carries_data();
    matches!(prepared.class(), Class::Control(control) if own(control))
        && conn.state.status == IDLE
        && !conn.state.block
        && !conn.state.begun
        && !writes.counters.known()
        && conn.pipeline.is_empty()
}

/// Completes the Bind of a control statement in the proxy, if only its Execute and a Sync follow.
pub fn bind_locally(conn: &mut Connection, writes: &WriteSet, bind: &Bind) -> bool {
    let Some(prepared) = conn.statements.statement(&bind.statement) else { return false };
    let Class::Control(control) = prepared.class() else { return false };
    conn.state.local = needs_no_server(conn, writes, &prepared)
        && bind.portal.is_empty()
        && conn.client.arrived().starts_with(EXECUTE_AND_SYNC)
        && bind.values.len() == parameter_count(control);
    if conn.state.local {
        conn.reply.bytes.extend(BIND_COMPLETE);
    }
    conn.state.local
}

/// Executes a control statement.
pub async fn execute_control(
    conn: &mut Connection,
    txn: &mut Transaction,
    joining: &mut Joining,
    prepared: &Arc<Prepared>,
    bind: &Bind,
) -> Result<(), End> {
    let Class::Control(control) = prepared.class() else { return Ok(()) };
    let local = std::mem::take(&mut conn.state.local);

    if control.function == Function::Xid {
        txn.send(conn).await?;
    } else {
        // A function called by a read may have written. That must be known before leaving or deciding.
        check_counters(conn, txn).await?;
    }
    if conn.state.skipping {
        return Ok(());
    }
    if control.function == Function::SetXid && !conn.state.block && txn.writes.has_changes() {
        // The SET runs on the server with its own Sync, which would commit the writes.
        return txn.refuse(conn, &ClientError::misuse(WRITTEN)).await;
    }
    let arguments = match read_arguments(control, &prepared.types, bind) {
        Ok(arguments) => arguments,
        Err(error) => return txn.refuse(conn, &error).await,
    };
    carrier::traceparent(prepared.text.as_bytes())
        .into_iter()
        .for_each(|value| txn.binding.activity().note_trace(value));
    match control::execute(&mut ControlCall { conn, txn, joining }, control.function, &arguments).await {
        Err(ControlError::End(end)) => Err(end),
        Err(ControlError::Refused(failure)) => txn.refuse(conn, &failure).await,
        // Set it on the server too, so that the client can read it back.
        Ok(_) if control.function == Function::SetXid => {
            let ran = conn.query_with_sync(&prepared.text).await?;
            match ran.error {
                Some((error, _)) => {
                    conn.reply.bytes.extend(&error.frame);
                    conn.state.skipping = true;
                }
                None => {
                    let word = prepared.text.trim_start().get(..5).unwrap_or_default();
                    let tag = if word.eq_ignore_ascii_case("reset") { "RESET" } else { "SET" };
                    build::complete(&mut conn.reply.bytes, tag);
                }
            }
            Ok(())
        }
        Ok(answer) => {
            build::data_row(&mut conn.reply.bytes, &[answer.as_deref().map(str::as_bytes)]);
            build::complete(&mut conn.reply.bytes, "SELECT 1");
            if local && conn.pipeline.is_empty() {
                conn.state.synced = Some(IDLE);
            }
            Ok(())
        }
    }
}

/// Executes a control statement from a simple Query.
pub async fn simple_control(
    conn: &mut Connection,
    txn: &mut Transaction,
    joining: &mut Joining,
    prepared: &Arc<Prepared>,
) -> Result<(), End> {
    let Class::Control(control) = prepared.class() else { return Ok(()) };
    let none = Bind {
        portal: Vec::new(),
        statement: Vec::new(),
        formats: Vec::new(),
        values: Vec::new(),
        results: Vec::new(),
    };
    if control.function == Function::SetXid {
        return execute_control(conn, txn, joining, prepared, &none).await;
    }
    conn.state.local = needs_no_server(conn, &txn.writes, prepared);
    txn.send(conn).await?;
    let at = conn.reply.bytes.len();
    build::one_column(&mut conn.reply.bytes, control.column_name());
    let described = conn.reply.bytes.len();
    execute_control(conn, txn, joining, prepared, &none).await?;
    if conn.state.skipping {
        conn.reply.bytes.drain(at..described);
    }
    Ok(())
}

/// What a control operation or a tag may change.
pub struct ControlCall<'a> {
    pub conn: &'a mut Connection,
    pub txn: &'a mut Transaction,
    pub joining: &'a mut Joining,
}

impl ControlSession for ControlCall<'_> {
    type End = End;

    fn binding(&mut self) -> &mut Binding {
        &mut self.txn.binding
    }

    async fn account(&mut self) -> Result<String, End> {
        Ok(self.conn.settings.account.clone())
    }

    fn has_written(&self) -> bool {
        self.txn.writes.has_changes()
    }

    fn in_local_transaction(&self) -> bool {
        self.conn.state.block
    }

    async fn check_unwritten(&mut self) -> Result<(), ControlError<End>> {
        if self.txn.writes.may_have_written() {
            check_counters(self.conn, self.txn).await.map_err(ControlError::End)?;
        }
        let open = self.conn.state.block || self.conn.state.awaits_sync();
        if self.has_written() || open && (self.txn.targets.defines || self.joining.has_unchecked_write()) {
            return Err(ClientError::misuse(ALREADY_WRITTEN).into());
        }
        Ok(())
    }

    async fn prepare_to_enter(&mut self) -> Result<(), ControlError<End>> {
        if let Err(why) = &self.conn.settings.fit {
            return Err(ClientError::misuse(format!("{why} cannot enter a global transaction")).into());
        }
        if self.conn.state.failed() {
            let message = "cannot begin or join: this local transaction has failed; ROLLBACK first";
            return Err(ClientError::misuse(message).into());
        }
        self.check_unwritten().await?;
        if self.conn.server.identity.is_empty() {
            self.conn.server.identity =
                Box::pin(self.conn.resource.backend.name_of_server(&self.conn.server.reported_identity))
                    .await;
        }
        Ok(control::confirm_primary(&self.conn.resource, &self.conn.server.identity).await?)
    }

    async fn insert(&mut self, table: &'static str, sql: &str) -> Result<bool, ControlError<End>> {
        if let Err(why) = &self.conn.settings.fit {
            return Err(ClientError::misuse(format!("{why} cannot use {table}")).into());
        }
        // The insert has its own Sync, which would commit the earlier statements of an implicit transaction.
        if !self.conn.state.block
            && let Err(error) = self.check_unwritten().await
        {
            let why = "cannot publish after a write in an implicit transaction; send BEGIN first";
            return Err(if let ControlError::End(_) = error {
                error
            } else {
                ClientError::misuse(why).into()
            });
        }
        self.txn.send(self.conn).await.map_err(ControlError::End)?;
        if self.conn.state.skipping {
            return Err(ClientError::misuse("an earlier statement has failed").into());
        }
        if self.conn.state.block {
            self.txn.announce_branch(&mut self.conn.client, true);
        }
        let ran = self.conn.query_with_sync(sql).await.map_err(ControlError::End)?;
        let Some((error, _)) = ran.error else {
            if self.conn.state.block && self.txn.binding.joined().is_none() {
                self.joining.wrote(0);
            }
            return Ok(ran.kept.first().is_some_and(|rows| !rows.is_empty()));
        };
        let field =
            |code: u8| fields(error.body()).find_map(|field| field.strip_prefix(&[code])).unwrap_or_default();
        let kind = match field(b'C') {
            b"40001" => ErrorKind::Retry,
            b"40P01" => ErrorKind::Deadlock,
            b"55P03" => ErrorKind::LockTimeout,
            _ => ErrorKind::InvalidState,
        };
        Err(ClientError::new(
            kind,
            format!("cannot insert into {table}: {}", String::from_utf8_lossy(field(b'M'))),
        )
        .into())
    }

    async fn discard_writes(&mut self) -> Result<(), End> {
        self.txn.abandon(self.conn).await?;
        self.conn.state.block = false;
        Ok(())
    }
}
