//! Routes a command in a global transaction, and runs the stage that its route names.

use super::{Session, joining::relay_excluded};
use crate::{
    isolation::interrupt::InterruptGate,
    mysql::{
        Command, Connection, End, Next, Settings, Statement,
        capture::write::Execution,
        control::Reply,
        global::{
            bulk::run_bulk,
            commit::commit_local,
            read::{run_locking_read, run_read},
            uncaptured::run_uncaptured,
            write::refuse,
        },
        interrupt::interrupter,
        isolation::read_committed::inspect_settings,
        multi_statement::trimmed,
        sql_prepare::note_prepared,
        state::ProtocolState,
        statement::{
            parts::sole_statement,
            route::{Route, RouteState, route, route_when_aborted},
        },
        write::{Writer, plan_and_execute},
    },
    txn::{ClientError, xa::PreparedWait},
    wire::{
        mysql::{command, scan},
        text,
    },
};
use atone_protocol::Xid;
use atone_undo_log::mysql::analyze::Class;
use bytes::Bytes;
use std::sync::Arc;

impl Session {
    /// Runs a command in a global transaction, under the deadlock monitor.
    pub(super) async fn dispatch_interruptible(
        &mut self,
        xid: Xid,
        statement: &Statement,
        command: Command,
    ) -> Result<Next, End> {
        let gate = Arc::new(InterruptGate::new(interrupter(&self.conn)));
        let resource = self.conn.resource.clone();
        let _running = resource.monitor.begin(self.conn.server.id, xid, gate.clone());
        let wait = PreparedWait::new(&resource.backend, &gate);
        (self.conn.server.gate, self.conn.server.prepared_wait) = (Some(gate), wait.clone());
        let watch =
            PreparedWait::watch(wait, &resource.backend, (self.conn.server.id, xid), self.conn.lock_wait());
        let run = async {
            let next = self.dispatch_global(statement, command).await?;
            self.conn.server.close_gate().await?;
            Ok(next)
        };
        tokio::select! {
            biased;
            next = run => next,
            () = watch => Ok(Next::Done),
        }
    }

    async fn dispatch_global(&mut self, statement: &Statement, command: Command) -> Result<Next, End> {
        match command.code() {
            _ if self.joining.excluded_write => {
                relay_excluded(&mut self.conn, &mut self.global, command).await?
            }
            command::QUERY if self.conn.text_at(&command).is_none() => {
                self.conn.unsupported("a query with unreadable attributes").await?
            }
            command::QUERY => return self.run_in_global(statement, command, Execution::Text).await,
            command::STMT_EXECUTE => {
                self.execute_in_global(statement, command.clone()).await?;
                self.conn.statements.forget_long_data(&command.payload);
            }
            command::STMT_BULK_EXECUTE if self.conn.frontend.mysql.is_mariadb() => {
                Box::pin(run_bulk(&mut self.conn, &mut self.global, statement, command)).await?
            }
            code if code == command::INIT_DB || command::harmless(code) => {
                self.global.relay(&mut self.conn, command).await.map(drop)?
            }
            code => self.conn.unsupported(&format!("command 0x{code:02x}")).await?,
        }
        Ok(Next::Done)
    }

    async fn execute_in_global(&mut self, statement: &Statement, command: Command) -> Result<(), End> {
        if let Some(control) = self.conn.statements.control(&command.payload) {
            return match admit_when_aborted(&mut self.conn.state, || Class::Control(control.clone())) {
                Some(Err(why)) => self.conn.fail(&why).await,
                Some(Ok(_)) | None => self.execute_control(control, command).await,
            };
        }
        match self.conn.statements.params(&command.payload, self.conn.server.has_attributes()) {
            Some(params) => {
                self.run_in_global(statement, command, Execution::Prepared(params)).await.map(drop)
            }
            None => {
                self.conn
                    .unsupported("a prepared statement whose text or parameters the proxy has not seen")
                    .await
            }
        }
    }

    async fn run_in_global(
        &mut self,
        statement: &Statement,
        command: Command,
        execution: Execution,
    ) -> Result<Next, End> {
        let (text, settings) = (&statement.text, self.conn.settings().await?);
        if !settings.readable(text) {
            let what = format!("a non-ASCII name or malformed text in {} (use utf8mb4)", settings.charset);
            return self.conn.unsupported(&what).await.map(|()| Next::Done);
        }
        let routed =
            match admit_when_aborted(&mut self.conn.state, || statement.class(settings.mode).into_owned()) {
                Some(routed) => routed,
                None => match self.inspect_mentions(text) {
                    Err(failure) => Err(failure),
                    Ok(()) => {
                        note_prepared(&mut self.conn, text).await?;
                        Ok(route(statement, route_state(&self.conn, &command, &settings)))
                    }
                },
            };
        match routed {
            Ok(route) => self.follow_route(route, text, command, execution, settings).await,
            Err(failure) => self.conn.fail(&failure).await.map(|()| Next::Done),
        }
    }

    /// Refuses an invalid value for one of Atone's settings, and access to its schema.
    fn inspect_mentions(&mut self, text: &[u8]) -> Result<(), ClientError> {
        if !self.tags.names_atone || !text::mentions_atone(text) {
            return Ok(());
        }
        inspect_settings(&mut self.reads, text)?;
        if scan::names_schema(text) { Err(ClientError::reserved_schema()) } else { Ok(()) }
    }

    async fn follow_route(
        &mut self,
        route: Route,
        text: &Bytes,
        command: Command,
        execution: Execution,
        settings: Arc<Settings>,
    ) -> Result<Next, End> {
        if let Route::Relay(effect) | Route::Read(effect) | Route::Commit(effect) = route {
            self.conn.settings.note_effect(effect, Some(text));
        }
        match route {
            Route::Split(parts) => return Ok(Next::Split(parts, command)),
            Route::Control(control) => self.run_control(Ok(control), &[], Reply::Text(&command)).await?,
            Route::Relay(_) => self.global.relay(&mut self.conn, command).await.map(drop)?,
            Route::Read(_) => run_read(&mut self.conn, &mut self.global, text, &settings, command).await?,
            Route::LockingRead => {
                run_locking_read(&mut self.conn, &mut self.global, text, command, execution, &settings)
                    .await?
            }
            Route::Write => {
                self.global.show_statement(text, settings.mode);
                let (text, command) = trimmed(text, command, settings.mode);
                self.global.open_branch(&mut self.conn);
                plan_and_execute(
                    &mut self.conn,
                    Writer::Global(&mut self.global),
                    &text,
                    command,
                    Some(execution),
                )
                .await?;
            }
            Route::Uncaptured => {
                self.global.open_branch(&mut self.conn);
                Box::pin(run_uncaptured(&mut self.conn, &mut self.global, text, command)).await?;
            }
            Route::Commit(_) => {
                commit_local(&mut self.conn, &mut self.global, &sole_statement(text, settings.mode), command)
                    .await?
            }
            Route::Rollback => self.global.relay_rollback(&mut self.conn, command).await?,
            Route::Savepoint(name) => {
                self.global.relay_savepoint(&mut self.conn, command, |branch| branch.savepoint(name)).await?
            }
            Route::RollbackTo(name) => {
                self.global
                    .relay_savepoint(&mut self.conn, command, |branch| branch.rollback_to(&name))
                    .await?
            }
            Route::Release(name) => {
                self.global.relay_savepoint(&mut self.conn, command, |branch| branch.release(&name)).await?
            }
            Route::Refuse(what) => self.conn.fail(&ClientError::unsupported(&what)).await?,
            Route::Unknown(what) => refuse(&mut self.conn, text, &command, &what).await?,
        }
        Ok(Next::Done)
    }
}

fn route_state(conn: &Connection, command: &Command, settings: &Settings) -> RouteState {
    let prepared = command.code() != command::QUERY;
    RouteState {
        sql_mode: settings.mode,
        mode: conn.resource.backend.mode(),
        autocommit: conn.state.autocommit(),
        splits: !prepared && conn.server.multi_statements,
        stale: prepared && !conn.reads_as_prepared(&command.payload, settings),
    }
}

/// The route or the error of a statement in an aborted transaction. None if the transaction is not aborted.
fn admit_when_aborted(
    state: &mut ProtocolState,
    class: impl FnOnce() -> Class,
) -> Option<Result<Route, ClientError>> {
    let why = state.aborted.take()?;
    let (route, ends) = route_when_aborted(class());
    state.aborted = (!ends).then(|| why.clone());
    Some(route.ok_or(why))
}
