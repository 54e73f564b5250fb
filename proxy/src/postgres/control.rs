//! Control statements on PostgreSQL. The result is one `text` column, which is the same in text and binary
//! format.

use super::{End, IDLE, Session, prepared::Prepared};
use crate::{
    txn::{
        Binding, ClientError, ErrorKind,
        control::{self, ALREADY_WRITTEN, ControlError, ControlSession, WRITTEN},
        messaging::NOT_UTF8,
    },
    wire::{
        postgres::{Bind, build},
        text::fields,
    },
};
use atone_undo_log::{
    control::{Argument, Control, Function},
    postgres::{Class, quote},
};
use std::sync::Arc;

/// The OID of `text`.
const TEXT: u32 = 25;

/// The OIDs of `bigint`, `smallint` and `integer`. Drivers may declare a timeout as one of these and send it
/// in binary.
const INTEGERS: [u32; 3] = [20, 21, 23];

/// Execute of all rows of the unnamed portal, and Sync.
const EXECUTE_AND_SYNC: &[u8] = b"E\0\0\0\x09\0\0\0\0\0S\0\0\0\x04";
const BIND_COMPLETE: &[u8] = b"2\0\0\0\x04";

/// The placeholder that is prepared on the server instead: the same parameters and one `text` column.
/// Parameters are `text` unless the client declared an integer type.
pub fn placeholder(control: &Control, types: &[u32]) -> (String, Vec<u32>) {
    let count = parameter_count(control);
    let list: String = (1..=count).map(|n| format!(", ${n}::pg_catalog.text")).collect();
    let text =
        format!("SELECT pg_catalog.concat(''::pg_catalog.text{list}) AS {}", quote(control.column_name()));
    let kind = |at| if is_integer(types, at) { types[at] } else { TEXT };
    (text, (0..count).map(kind).collect())
}

fn parameter_count(control: &Control) -> usize {
    let params = control.arguments.iter().filter_map(|a| match a {
        Argument::Param(at) => Some(at + 1),
        Argument::Text(_) | Argument::Null => None,
    });
    params.max().unwrap_or(0)
}

fn is_integer(types: &[u32], at: usize) -> bool {
    types.get(at).is_some_and(|kind| INTEGERS.contains(kind))
}

impl Session {
    /// Whether this is a control statement that the server need not hear of, because no transaction is open there.
    fn needs_no_server(&self, prepared: &Prepared) -> bool {
        let own =
            |control: &Control| control.function != Function::SetXid && !control.function.carries_data();
        matches!(prepared.class(), Class::Control(control) if own(control))
            && self.state.status == IDLE
            && !self.state.block
            && !self.state.begun
            && !self.writes.counters.known()
            && self.pipeline.is_empty()
    }

    /// Completes the Bind of a control statement in the proxy, if only its Execute and a Sync follow.
    pub fn bind_locally(&mut self, bind: &Bind) -> bool {
        let Some(prepared) = self.statements.statement(&bind.statement) else { return false };
        let Class::Control(control) = prepared.class() else { return false };
        self.state.local = self.needs_no_server(&prepared)
            && bind.portal.is_empty()
            && self.client.arrived().starts_with(EXECUTE_AND_SYNC)
            && bind.values.len() == parameter_count(control);
        if self.state.local {
            self.reply.bytes.extend(BIND_COMPLETE);
        }
        self.state.local
    }

    /// Executes a control statement.
    pub async fn execute_control(&mut self, prepared: &Arc<Prepared>, bind: &Bind) -> Result<(), End> {
        let Class::Control(control) = prepared.class() else { return Ok(()) };
        let local = std::mem::take(&mut self.state.local);
        let arguments: Vec<Option<String>> = control
            .arguments
            .iter()
            .map(|argument| match argument {
                Argument::Text(text) => Some(text.clone()),
                Argument::Null => None,
                Argument::Param(at) if is_integer(&prepared.types, *at) => bind.integer(*at),
                Argument::Param(at) => bind.text(*at),
            })
            .collect();
        if control.function == Function::Xid {
            self.send().await?;
        } else {
            // A function called by a read may have written. That must be known before leaving or deciding.
            self.check_counters().await?;
        }
        if self.state.skipping {
            return Ok(());
        }
        if control.function == Function::SetXid && !self.state.block && self.has_written() {
            // The SET runs on the server with its own Sync, which would commit the writes.
            return self.refuse(&ClientError::misuse(WRITTEN)).await;
        }
        if control.function.carries_data()
            && bind.values.iter().flatten().any(|value| str::from_utf8(value).is_err())
        {
            return self.refuse(&ClientError::misuse(NOT_UTF8)).await;
        }
        match control::execute(self, control.function, &arguments).await {
            Err(ControlError::End(end)) => Err(end),
            Err(ControlError::Refused(failure)) => self.refuse(&failure).await,
            // Set it on the server too, so that the client can read it back.
            Ok(_) if control.function == Function::SetXid => {
                let ran = self.query_alone(&prepared.text).await?;
                match ran.error {
                    Some((error, _)) => {
                        self.reply.bytes.extend(&error.frame);
                        self.state.skipping = true;
                    }
                    None => {
                        let word = prepared.text.trim_start().get(..5).unwrap_or_default();
                        let tag = if word.eq_ignore_ascii_case("reset") { "RESET" } else { "SET" };
                        build::complete(&mut self.reply.bytes, tag);
                    }
                }
                Ok(())
            }
            Ok(answer) => {
                build::data_row(&mut self.reply.bytes, &[answer.as_deref().map(str::as_bytes)]);
                build::complete(&mut self.reply.bytes, "SELECT 1");
                if local && self.pipeline.is_empty() {
                    self.state.synced = Some(IDLE);
                }
                Ok(())
            }
        }
    }

    /// Executes a control statement from a simple Query.
    pub async fn simple_control(&mut self, prepared: &Arc<Prepared>) -> Result<(), End> {
        let Class::Control(control) = prepared.class() else { return Ok(()) };
        let none = Bind {
            portal: Vec::new(),
            statement: Vec::new(),
            formats: Vec::new(),
            values: Vec::new(),
            results: Vec::new(),
        };
        if control.function == Function::SetXid {
            return self.execute_control(prepared, &none).await;
        }
        self.state.local = self.needs_no_server(prepared);
        self.send().await?;
        let at = self.reply.bytes.len();
        build::one_column(&mut self.reply.bytes, control.column_name());
        let described = self.reply.bytes.len();
        self.execute_control(prepared, &none).await?;
        if self.state.skipping {
            self.reply.bytes.drain(at..described);
        }
        Ok(())
    }
}

impl ControlSession for Session {
    type End = End;

    fn binding(&mut self) -> &mut Binding {
        &mut self.binding
    }

    async fn account(&mut self) -> Result<String, End> {
        Ok(self.settings.account.clone())
    }

    fn has_written(&self) -> bool {
        self.writes.has_changes()
    }

    fn in_local_transaction(&self) -> bool {
        self.state.block
    }

    async fn check_unwritten(&mut self) -> Result<(), ControlError<End>> {
        if self.writes.may_have_written() {
            self.check_counters().await.map_err(ControlError::End)?;
        }
        let open = self.state.block || self.state.awaits_sync();
        if self.has_written() || open && (self.targets.defines || self.joining.has_unchecked_write()) {
            return Err(ClientError::misuse(ALREADY_WRITTEN).into());
        }
        Ok(())
    }

    async fn prepare_to_enter(&mut self) -> Result<(), ControlError<End>> {
        if let Err(why) = &self.settings.fit {
            return Err(ClientError::misuse(format!("{why} cannot enter a global transaction")).into());
        }
        if self.state.failed() {
            let message = "cannot begin or join: this local transaction has failed; ROLLBACK first";
            return Err(ClientError::misuse(message).into());
        }
        self.check_unwritten().await?;
        if self.server.identity.is_empty() {
            self.server.identity =
                Box::pin(self.resource.backend.name_of_server(&self.server.reported_identity)).await;
        }
        Ok(control::confirm_primary(&self.resource, &self.server.identity).await?)
    }

    async fn insert(&mut self, table: &'static str, sql: &str) -> Result<bool, ControlError<End>> {
        if let Err(why) = &self.settings.fit {
            return Err(ClientError::misuse(format!("{why} cannot use {table}")).into());
        }
        // The insert has its own Sync, which would commit the earlier statements of an implicit transaction.
        if !self.state.block
            && let Err(error) = self.check_unwritten().await
        {
            let why = "cannot publish after a write in an implicit transaction; send BEGIN first";
            return Err(if let ControlError::End(_) = error {
                error
            } else {
                ClientError::misuse(why).into()
            });
        }
        self.send().await.map_err(ControlError::End)?;
        if self.state.skipping {
            return Err(ClientError::misuse("an earlier statement has failed").into());
        }
        if self.state.block {
            self.open_branch(true);
        }
        let ran = self.query_alone(sql).await.map_err(ControlError::End)?;
        let Some((error, _)) = ran.error else {
            if self.state.block && self.binding.joined().is_none() {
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
        self.abandon().await?;
        self.state.block = false;
        Ok(())
    }
}
