//! `SELECT atone_begin()` and its sisters. The proxy acts, and lets the database render the answer, so that it has
//! the client's own character set, flags and form.

use super::{Command, End, QueryResult, Session};
use crate::{
    txn::{
        Binding, ClientError,
        control::{self, ALREADY_OPEN, ControlError, ControlSession},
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

/// How the client is answered.
pub enum Reply<'a> {
    /// It sent text.
    Text(&'a Command),
    /// It executes a prepared statement: rows are binary.
    Binary(&'a Command),
}

/// Is this one of ours? Then as what, or why not. Behind or before another statement it would go unnoticed.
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
            Err(Unsupported::control("one of Atone's own statements together with others in one text"))
        }),
    }
}

/// What is prepared in the database in place of one of ours: a statement with as many parameters and one column.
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
    /// COM_STMT_EXECUTE of one of ours.
    pub async fn execute_control(&mut self, control: Control, command: Command) -> Result<(), End> {
        let attributes = self.server.capabilities & crate::wire::mysql::capability::QUERY_ATTRIBUTES != 0;
        let Some(params) = self.statements.params(&command.payload, attributes) else {
            return self.fail(&ClientError::misuse("the statement's parameters cannot be read")).await;
        };
        self.control(Ok(control), &params, Reply::Binary(&command)).await
    }

    /// Does what is asked and answers.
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
            // The variable is set in the database too, so that reading it back works.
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

    /// Ends the local transaction without the client having said so.
    pub async fn roll_back_local(&mut self) -> Result<(), End> {
        self.branch = None;
        if let QueryResult::Ok(ok, _) = self.server.roll_back().await? {
            self.state.status = ok.status;
        }
        Ok(())
    }

    /// The text answer of the database, its rows in the binary form.
    async fn send_binary_result(&mut self, result: &Option<String>, column: &str) -> Result<(), End> {
        let payload = self.server.query_payload(&query(result, column));
        self.server.packets.send(&payload, 0).await?;
        let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
        // Count, definition, perhaps EOF; then the row; then the end.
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

    /// The status at the end of rows.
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

    fn has_written(&self) -> bool {
        self.branch.is_some()
    }

    async fn prepare_to_enter(&mut self) -> Result<(), ControlError<End>> {
        // An ERR packet has no status flags, and without autocommit the failed statement may have opened a transaction.
        if self.state.unverified_error.take().is_some() || !self.state.autocommit() {
            self.refresh_status(0).await.map_err(ControlError::End)?;
        }
        if self.state.in_transaction() {
            return Err(ClientError::misuse(ALREADY_OPEN).into());
        }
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
    format!("SELECT {value} AS {}", identifier(column))
}

/// One nullable string column: a header, a bitmap whose first two bits are unused, the value.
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
