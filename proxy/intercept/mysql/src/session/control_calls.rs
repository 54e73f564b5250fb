//! Executes control statements, such as `SELECT atone_commit('XID')`.
//!
//! They may end the local transaction, and change the *binding*, which is the link between the session and an xid.
//!
//! The operations themselves are in `atone_proxy_branch::control`, for both protocols. This file decodes their arguments, sends
//! their results, and gives them what they need from a MySQL session (`ControlSession`).

use super::Session;
use crate::link::{Command, End, QueryResult, Stop, send_control_result};
use atone_proxy_branch::{
    Binding, ClientError, ErrorKind,
    control::{ALREADY_WRITTEN, UNBOUND, Value},
    control_session::ControlSession,
};
use atone_proxy_io::wire::mysql::params::Param;
use atone_sql::control::{Argument, Control, Function};

impl Session {
    /// Executes a control statement and replies.
    pub(super) async fn run_control(&mut self, control: &Control, command: &Command) -> Result<(), End> {
        let Some(params) = self.link.params_of(command) else {
            return self.link.fail(&ClientError::misuse("the statement's parameters cannot be read")).await;
        };
        let values = (0..control.arguments.len()).map(|at| value(control, at, &params));
        let arguments = match values.collect::<Result<Vec<_>, _>>() {
            Ok(arguments) => arguments,
            Err(error) => return self.link.fail(&error).await,
        };

        // `atone_own` makes this connection stand for an *owner*, the process that will decide some transactions. Those are
        // rolled back when their owner is gone, so the loss of the connection must be noticed soon.
        if control.function == Function::Own {
            self.link.client.shorten_keepalive();
        }
        match atone_proxy_branch::control::execute(self, control.function, &arguments).await {
            Err(stop) => self.link.stop(stop).await,
            // Set the variable on the server too, so that the client can read it back.
            Ok(_) if control.function == Function::SetXid => {
                self.tx.relay(&mut self.link, command).await.map(drop)
            }
            Ok(result) => {
                let value = result.as_deref();
                let column = control.column_name();
                let binary = !command.is_query();

                // The last argument makes the reply to `atone_join_local` say that a transaction is open, even if the server has
                // none yet. A driver might otherwise skip its ROLLBACK.
                send_control_result(
                    &mut self.link,
                    &mut self.control_results,
                    value,
                    column,
                    binary,
                    control.function == Function::JoinLocal,
                )
                .await
            }
        }
    }
}

impl ControlSession for Session {
    type End = End;

    fn binding(&mut self) -> &mut Binding {
        &mut self.tx.binding
    }

    /// The account that the client has authenticated as.
    async fn account(&mut self) -> Result<String, End> {
        Ok(self.link.settings().await?.account.clone())
    }

    /// Whether the open local transaction has a branch of a global transaction.
    fn has_written(&self) -> bool {
        self.tx.branch.is_some()
    }

    /// Whether the next statement belongs to the same local transaction as this one.
    fn in_local_transaction(&self) -> bool {
        !self.link.state.autocommits()
    }

    /// Fails if the open local transaction may have written outside a global transaction. It can then no longer join one.
    async fn check_unwritten(&mut self) -> Result<(), Stop> {
        // An ERR packet has no status flags, and the error may have ended the transaction.
        if let Some(code) = self.link.state.error_handled() {
            self.tx.forget_if_ended(&mut self.link, code).await?;
        }
        if self.in_local_transaction() && (self.may_have_written || !self.tx.writes.entries().is_empty()) {
            return Err(ClientError::misuse(ALREADY_WRITTEN).into());
        }
        Ok(())
    }

    /// Checks that the session may begin or join a global transaction, and lets its account insert undo records.
    async fn prepare_to_enter(&mut self) -> Result<(), Stop> {
        self.check_unwritten().await?;
        if self.link.state.tables_locked() {
            let message = "cannot begin or join under LOCK TABLES, which the proxy's BEGIN would release; UNLOCK TABLES first";
            return Err(ClientError::misuse(message).into());
        }
        self.tx.writes.clear();
        let account = self.link.settings().await?.account.clone();

        // Only the primary takes global transactions. The `identity` is a text that tells this server from others, such as its
        // replicas.
        let identity = self.link.server.identity().cloned().unwrap_or_default();
        atone_proxy_branch::control::confirm_primary(&mut self.tx.binding, &identity).await?;
        Ok(self.link.mysql.allow_undo(&account).await.map_err(|error| ClientError::backend(&error))?)
    }

    /// Runs an INSERT into one of the proxy's tables, such as the outbox, in the client's own transaction. Returns whether it has
    /// added a row.
    async fn insert(&mut self, table: &'static str, sql: &str) -> Result<bool, Stop> {
        let account = self.account().await?;
        self.link.mysql.allow_insert(&account, table).await.map_err(|error| ClientError::backend(&error))?;

        // To free row locks, the proxy may roll back a transaction that has done nothing yet, and begin it again unnoticed. That
        // would now lose this INSERT, so `forget` rules it out. `open_branch` makes a global commit wait for the transaction's
        // end.
        self.link.transaction_start.forget();
        self.tx.open_branch(&mut self.link);
        match self.link.server.query_one(sql).await.map_err(End::Broken)? {
            QueryResult::Ok(ok, _) => {
                self.link.state.server_replied(ok.status);

                // Without an xid this is a local write, after which the transaction can no longer join a global one.
                self.may_have_written |=
                    self.tx.binding.joined().is_none() && self.link.state.in_transaction();

                Ok(ok.affected == 1)
            }
            QueryResult::Error(error) => {
                self.tx.check_after_error(&mut self.link, error.code).await?;
                let kind = match error.code {
                    1205 => ErrorKind::LockTimeout,
                    1213 => ErrorKind::Deadlock,
                    code => ErrorKind::Server(code),
                };
                Err(ClientError::new(kind, format!("cannot insert into {table}: {}", error.message())).into())
            }
            // This INSERT returns no rows, so such a reply is not its own, and the session ends.
            QueryResult::Rows(_) | QueryResult::TooMany => Err(Stop::End(End::Done)),
        }
    }

    /// Rolls back the open local transaction before the session rolls back its own global one. Its row locks would block the
    /// undo.
    async fn discard_writes(&mut self) -> Result<(), End> {
        self.tx.roll_back(&mut self.link).await
    }
}

/// The value of a control statement's argument number `at`: its literal, or the parameter that stands for it.
fn value(control: &Control, at: usize, params: &[Param]) -> Result<Value, ClientError> {
    let takes_bytes = control.function.takes_bytes(at);
    let bytes = match &control.arguments[at] {
        Argument::Text(text) => Some(text.clone().into_bytes()),
        Argument::Bytes(bytes) => Some(bytes.clone()),
        Argument::Null => None,
        Argument::Param(at) | Argument::ByteaParam(at) => match params.get(*at) {
            // Only the payload of `atone_publish` takes bytes. A missing one must not count as NULL, which Kafka takes for a
            // deletion.
            None if takes_bytes => return Err(ClientError::misuse(UNBOUND)),
            None | Some(Param::Null) => None,
            Some(Param::Number(text) | Param::Temporal(_, text) | Param::DateWithTime(text)) => {
                Some(text.clone().into_bytes())
            }
            Some(Param::Double(number)) => Some(number.to_string().into_bytes()),
            Some(Param::Text(bytes) | Param::Blob(bytes)) => Some(bytes.clone()),
        },
    };
    match bytes {
        // Drivers send bytes as strings, and texts as blobs. So the content decides, and not the parameter's type. An argument
        // that `takes_bytes` still becomes text if it is UTF-8, which the outbox stores exactly.
        Some(bytes) if takes_bytes && str::from_utf8(&bytes).is_err() => Ok(Value::Bytes(bytes)),
        bytes => Value::text(control.function, bytes),
    }
}
