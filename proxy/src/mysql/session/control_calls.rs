//! Executes control statements, which may change the binding and end the local transaction.

use super::Session;
use crate::{
    mysql::{
        Command, End, QueryResult, control::Reply, control_result::send_control_result,
        isolation::local_writes::commit::forget_if_ended,
    },
    txn::{
        Binding, ClientError, ErrorKind,
        control::{ALREADY_WRITTEN, ControlError, ControlSession},
        messaging::NOT_UTF8,
    },
    wire::mysql::params::Param,
};
use atone_undo_log::{
    Unsupported,
    control::{Argument, Control, Function},
};

impl Session {
    /// Executes a prepared control statement.
    pub(super) async fn execute_control(&mut self, control: Control, command: Command) -> Result<(), End> {
        let attributes = self.conn.server.has_attributes();
        let Some(params) = self.conn.statements.params(&command.payload, attributes) else {
            return self.conn.fail(&ClientError::misuse("the statement's parameters cannot be read")).await;
        };
        self.run_control(Ok(control), &params, Reply::Binary(&command)).await
    }

    /// Executes a control statement and replies.
    pub(super) async fn run_control(
        &mut self,
        control: Result<Control, Unsupported>,
        params: &[Param],
        reply: Reply<'_>,
    ) -> Result<(), End> {
        let control = match control {
            Ok(control) => control,
            Err(what) => return self.conn.fail(&ClientError::misuse(what.to_string())).await,
        };
        let garbled = |param: &Param| matches!(param, Param::Text(bytes) | Param::Blob(bytes) if str::from_utf8(bytes).is_err());
        if control.function.carries_data() && params.iter().any(garbled) {
            return self.conn.fail(&ClientError::misuse(NOT_UTF8)).await;
        }
        let arguments: Vec<Option<String>> = control.arguments.iter().map(|a| value(a, params)).collect();
        let done = crate::txn::control::execute(self, control.function, &arguments).await;
        match (done, reply) {
            (Err(ControlError::End(end)), _) => Err(end),
            (Err(ControlError::Refused(failure)), _) => self.conn.fail(&failure).await,
            // Set the variable on the server too, so that the client can read it back.
            (Ok(_), Reply::Text(command) | Reply::Binary(command))
                if control.function == Function::SetXid =>
            {
                self.global.relay(&mut self.conn, command.clone()).await.map(drop)
            }
            (Ok(result), reply) => {
                let binary = matches!(reply, Reply::Binary(_));
                send_control_result(
                    &mut self.conn,
                    &mut self.control_results,
                    result.as_deref(),
                    control.column_name(),
                    binary,
                )
                .await
            }
        }
    }
}

impl ControlSession for Session {
    type End = End;

    fn binding(&mut self) -> &mut Binding {
        &mut self.global.binding
    }

    async fn account(&mut self) -> Result<String, End> {
        Ok(self.conn.settings().await?.account.clone())
    }

    fn has_written(&self) -> bool {
        self.global.branch.is_some()
    }

    fn in_local_transaction(&self) -> bool {
        !self.conn.state.autocommits()
    }

    async fn check_unwritten(&mut self) -> Result<(), ControlError<End>> {
        // An ERR packet has no status flags, and the error may have ended the transaction.
        if let Some(code) = self.conn.state.unverified_error.take() {
            forget_if_ended(&mut self.conn, &mut self.writes, code).await.map_err(ControlError::End)?;
        }
        if self.in_local_transaction() && (self.joining.written || !self.writes.entries().is_empty()) {
            return Err(ClientError::misuse(ALREADY_WRITTEN).into());
        }
        Ok(())
    }

    async fn prepare_to_enter(&mut self) -> Result<(), ControlError<End>> {
        self.check_unwritten().await?;
        if self.conn.state.tables_locked {
            let message = "cannot begin or join under LOCK TABLES, which the proxy's BEGIN would release; UNLOCK TABLES first";
            return Err(ClientError::misuse(message).into());
        }
        self.writes.clear();
        let account = self.conn.settings().await.map_err(ControlError::End)?.account.clone();
        crate::txn::control::confirm_primary(
            &self.conn.resource,
            self.conn.server.identity.as_deref().unwrap_or_default(),
        )
        .await?;
        Ok(self
            .conn
            .frontend
            .mysql
            .allow_undo(&account)
            .await
            .map_err(|error| ClientError::backend(&error))?)
    }

    async fn insert(&mut self, table: &'static str, sql: &str) -> Result<bool, ControlError<End>> {
        let account = self.account().await.map_err(ControlError::End)?;
        self.conn
            .frontend
            .mysql
            .allow_insert(&account, table)
            .await
            .map_err(|error| ClientError::backend(&error))?;
        self.conn.transaction_start.forget();
        self.global.open_branch(&mut self.conn);
        match self.conn.server.query_one(sql).await.map_err(|error| ControlError::End(error.into()))? {
            QueryResult::Ok(ok, _) => {
                self.conn.state.status = ok.status;
                self.joining.written |=
                    self.global.binding.joined().is_none() && self.conn.state.in_transaction();
                Ok(ok.affected == 1)
            }
            QueryResult::Error(error) => {
                self.global.check_after_error(&mut self.conn, error.code).await.map_err(ControlError::End)?;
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
        self.global.roll_back(&mut self.conn).await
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
