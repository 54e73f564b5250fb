//! Control statements on MySQL. The proxy executes them and lets the server render the result, so that it has
//! the client's character set, flags and format.

use super::{Command, End, QueryResult, Session, server::one_row};
use crate::{
    txn::{
        Binding, ClientError,
        control::{self, ALREADY_WRITTEN, ControlError, ControlSession},
    },
    wire::mysql::{
        capability::DEPRECATE_EOF,
        command,
        packet::{self, Reader},
        params::Param,
        reply::OkPacket,
    },
};
use atone_undo_log::{
    Unsupported,
    control::{Argument, Control, Function},
    mysql::{
        analyze::{Class, classify, split},
        sql::{SqlMode, identifier},
    },
};

/// The format of the reply.
pub enum Reply<'a> {
    /// Text rows, for COM_QUERY.
    Text(&'a Command),
    /// Binary rows, for COM_STMT_EXECUTE.
    Binary(&'a Command),
}

/// Parses a control statement. `None`: the SQL contains none. One among other statements is an error, since
/// it would go unnoticed.
pub fn read(text: &[u8]) -> Option<Result<Control, Unsupported>> {
    let mode = SqlMode::default();
    let parts = split(text, mode).ok()?;
    let ours = |part: &[u8]| match classify(part, mode) {
        Class::Control(control) => Some(Ok(control)),
        Class::Unsupported(what @ Unsupported::Control(_)) => Some(Err(what)),
        _ => None,
    };
    match parts.as_slice() {
        [] => None,
        [one] => ours(&text[one.clone()]),
        many => many.iter().find_map(|part| ours(&text[part.clone()])).map(|_| {
            Err(Unsupported::control("an atone function or SET of the xid in a multi-statement query"))
        }),
    }
}

/// The placeholder that is prepared on the server instead: it has the same number of parameters and one
/// column.
pub fn prepared(control: &Control, command: &Command) -> Command {
    if control.function == Function::SetXid {
        return command.clone();
    }
    let params = control.arguments.iter().filter(|a| matches!(a, Argument::Param(_))).count();
    let list = ", ?".repeat(params);
    let mut payload = vec![command::STMT_PREPARE];
    payload.extend(
        format!("SELECT CAST(CONCAT(''{list}) AS CHAR(64)) AS {}", identifier(control.column_name()))
            .into_bytes(),
    );
    Command { frames: packet::frames(&payload, 0).0.into(), payload: payload.into() }
}

impl Session {
    /// Executes a prepared control statement.
    pub async fn execute_control(&mut self, control: Control, command: Command) -> Result<(), End> {
        let attributes = self.server.capabilities & crate::wire::mysql::capability::QUERY_ATTRIBUTES != 0;
        let Some(params) = self.statements.params(&command.payload, attributes) else {
            return self.fail(&ClientError::misuse("the statement's parameters cannot be read")).await;
        };
        self.control(Ok(control), &params, Reply::Binary(&command)).await
    }

    /// Executes a control statement and replies.
    pub async fn control(
        &mut self,
        control: Result<Control, Unsupported>,
        params: &[Param],
        reply: Reply<'_>,
    ) -> Result<(), End> {
        let control = match control {
            Ok(control) => control,
            Err(what) => return self.fail(&ClientError::misuse(what.to_string())).await,
        };
        let arguments: Vec<Option<String>> = control.arguments.iter().map(|a| value(a, params)).collect();
        let done = control::execute(self, control.function, &arguments).await;
        match (done, reply) {
            (Err(ControlError::End(end)), _) => Err(end),
            (Err(ControlError::Refused(failure)), _) => self.fail(&failure).await,
            // Set the variable on the server too, so that the client can read it back.
            (Ok(_), Reply::Text(command) | Reply::Binary(command))
                if control.function == Function::SetXid =>
            {
                self.relay(command.clone()).await.map(drop)
            }
            (Ok(result), Reply::Text(_)) => {
                let query = query(&result, control.column_name());
                let payload = self.server.query_payload(&query);
                let frames = packet::frames(&payload, 0).0.into();
                self.relay(Command { frames, payload: payload.into() }).await.map(drop)
            }
            (Ok(result), Reply::Binary(_)) => self.send_binary_result(&result, control.column_name()).await,
        }
    }

    /// Rolls the local transaction back without a request from the client.
    pub async fn roll_back_local(&mut self) -> Result<(), End> {
        self.branch = None;
        if let QueryResult::Ok(ok, _) = self.server.roll_back().await? {
            self.state.status = ok.status;
        }
        Ok(())
    }

    /// Has the server render the value as text, and converts the row to binary.
    async fn send_binary_result(&mut self, result: &Option<String>, column: &str) -> Result<(), End> {
        let payload = self.server.query_payload(&query(result, column));
        self.server.packets.send(&payload, 0).await?;
        let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
        // The packets are: column count, column definition, optional EOF, row, end.
        let row_at = if deprecate_eof { 2 } else { 3 };
        let mut frames = Vec::new();
        for at in 0..row_at + 2 {
            let part = self.server.packets.packet(1 << 20).await?;
            if at == row_at + 1 {
                self.note_end(&part.payload, deprecate_eof);
            }
            let ends = part.payload.first() == Some(&0xff);
            let payload =
                if at == row_at && !ends { binary_row(&part.payload) } else { part.payload.to_vec() };
            frames.extend(packet::frames(&payload, part.sequence).0);
            if ends {
                break;
            }
        }
        Ok(self.client.write(&frames).await?)
    }

    /// Stores the status flags of the packet that ends a result set.
    fn note_end(&mut self, payload: &[u8], deprecate_eof: bool) {
        let status = match deprecate_eof {
            true => OkPacket::read(payload).map(|ok| ok.status),
            false => payload.get(3..5).map(|s| u16::from_le_bytes([s[0], s[1]])),
        };
        self.state.status = status.unwrap_or(self.state.status);
    }
}

impl ControlSession for Session {
    type End = End;

    fn binding(&mut self) -> &mut Binding {
        &mut self.binding
    }

    async fn account(&mut self) -> Result<String, End> {
        Ok(self.settings().await?.account.clone())
    }

    fn has_written(&self) -> bool {
        self.branch.is_some()
    }

    fn in_local_transaction(&self) -> bool {
        !self.state.autocommits()
    }

    async fn check_unwritten(&mut self) -> Result<(), ControlError<End>> {
        // An ERR packet has no status flags, and the error may have ended the transaction.
        if let Some(code) = self.state.unverified_error.take() {
            self.refresh_status(code).await.map_err(ControlError::End)?;
        }
        if self.in_local_transaction() && (self.joining.written || !self.local_writes.entries().is_empty()) {
            return Err(ClientError::misuse(ALREADY_WRITTEN).into());
        }
        Ok(())
    }

    async fn prepare_to_enter(&mut self) -> Result<(), ControlError<End>> {
        self.check_unwritten().await?;
        if self.state.tables_locked {
            let message = "cannot begin or join under LOCK TABLES, which the proxy's BEGIN would release; UNLOCK TABLES first";
            return Err(ClientError::misuse(message).into());
        }
        self.settings.real_tables.clear();
        self.local_writes.clear();
        let account = self.settings().await.map_err(ControlError::End)?.account.clone();
        control::confirm_primary(&self.resource, self.server.identity.as_deref().unwrap_or_default()).await?;
        Ok(self.frontend.mysql.allow_undo(&account).await.map_err(|error| ClientError::backend(&error))?)
    }

    async fn discard_writes(&mut self) -> Result<(), End> {
        self.roll_back_local().await
    }
}

fn query(result: &Option<String>, column: &str) -> String {
    let value = result.as_ref().map_or("NULL".to_owned(), |a| format!("'{a}'"));
    one_row(&format!("SELECT {value} AS {}", identifier(column)))
}

/// A binary row with one nullable string: header, NULL bitmap with two unused bits, value.
fn binary_row(text: &[u8]) -> Vec<u8> {
    match Reader(text).0.first() {
        Some(0xfb) => vec![0, 0b100],
        _ => [&[0, 0], text].concat(),
    }
}

fn value(argument: &Argument, params: &[Param]) -> Option<String> {
    match argument {
        Argument::Text(text) => Some(text.clone()),
        Argument::Null => None,
        Argument::Param(at) => match params.get(*at)? {
            Param::Null => None,
            Param::Number(digits) => Some(digits.clone()),
            Param::Double(number) => Some(number.to_string()),
            Param::Text(bytes) | Param::Blob(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
            Param::Temporal(_, text) => Some(text.clone()),
        },
    }
}
