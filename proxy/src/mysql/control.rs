//! Control statements on MySQL, which the proxy executes itself.

use super::{Command, End, QueryResult, Session};
use crate::{
    txn::{
        Binding, ClientError, ErrorKind,
        control::{self, ALREADY_WRITTEN, ControlError, ControlSession},
        messaging::NOT_UTF8,
    },
    wire::mysql::{command, packet, params::Param},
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
pub fn read(text: &[u8], mode: SqlMode) -> Option<Result<Control, Unsupported>> {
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
        let garbled = |param: &Param| matches!(param, Param::Text(bytes) | Param::Blob(bytes) if str::from_utf8(bytes).is_err());
        if control.function.carries_data() && params.iter().any(garbled) {
            return self.fail(&ClientError::misuse(NOT_UTF8)).await;
        }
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
            (Ok(result), reply) => {
                let binary = matches!(reply, Reply::Binary(_));
                self.send_control_result(result.as_deref(), control.column_name(), binary).await
            }
        }
    }

    /// Rolls the local transaction back without a request from the client.
    pub async fn roll_back_local(&mut self) -> Result<(), End> {
        self.branch = None;
        self.binding.open_branch.roll_back(&mut self.client);
        if let QueryResult::Ok(ok, _) = self.server.roll_back().await? {
            self.state.status = ok.status;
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
        self.local_writes.clear();
        let account = self.settings().await.map_err(ControlError::End)?.account.clone();
        control::confirm_primary(&self.resource, self.server.identity.as_deref().unwrap_or_default()).await?;
        Ok(self.frontend.mysql.allow_undo(&account).await.map_err(|error| ClientError::backend(&error))?)
    }

    async fn insert(&mut self, table: &'static str, sql: &str) -> Result<bool, ControlError<End>> {
        let account = self.account().await.map_err(ControlError::End)?;
        self.frontend
            .mysql
            .allow_insert(&account, table)
            .await
            .map_err(|error| ClientError::backend(&error))?;
        self.transaction_start.forget();
        self.open_branch();
        match self.server.query_one(sql).await.map_err(|error| ControlError::End(error.into()))? {
            QueryResult::Ok(ok, _) => {
                self.state.status = ok.status;
                self.joining.written |= self.binding.joined().is_none() && self.state.in_transaction();
                Ok(ok.affected == 1)
            }
            QueryResult::Error(error) => {
                self.check_local_transaction(error.code).await.map_err(ControlError::End)?;
                let kind = match error.code {
                    1205 => ErrorKind::LockTimeout,
                    1213 => ErrorKind::Deadlock,
                    code => ErrorKind::Server(code),
                };
                Err(ClientError::new(kind, format!("cannot insert into {table}: {}", error.message())).into())
            }
            QueryResult::Rows(_) | QueryResult::TooMany => Err(ControlError::End(End::Done)),
        }
    }

    async fn discard_writes(&mut self) -> Result<(), End> {
        self.roll_back_local().await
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
