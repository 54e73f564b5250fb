//! The way of one command: classify it, take the steps before its route, route it, and call one stage.

use super::{
    Session,
    halt::Halt,
    prepare::prepare,
    read_committed::plan_check,
    reset::{change_user, reset_connection},
    routing::decide,
    xa::follow_xa,
};
use crate::{
    isolation::interrupt::InterruptGate,
    mysql::{
        global::{read_in_global, refuse_unknown, run_bulk, run_commit, run_in_xa},
        link::{Command, End, pin_row_counts, reply_from_diagnostics},
        local::{
            lock_in_local, read_in_local, run_committing, run_ddl, run_fenced, run_oversized, run_unanalysed,
            run_xa_end,
        },
        plan::{SideEffect, side_effect},
        reserve::await_ddl,
        statement::{Body, Role, Route, Scope, Statement, is_read},
        transaction::Reading,
        write::run_write,
    },
    txn::{ClientError, xa::PreparedWait},
    wire::{
        mysql::{command, scan::Effect},
        text::mentions_atone,
    },
};
use std::sync::Arc;

impl Session {
    /// Runs a command and sends its reply.
    pub(super) async fn dispatch(&mut self, mut command: Command) -> Result<(), End> {
        self.link.command_received(&command);
        match command.code() {
            command::QUIT => {
                self.link.server.send(&command).await?;
                return Err(End::Done);
            }
            command::RESET_CONNECTION | command::CHANGE_USER => return self.reset(&command).await,
            command::STMT_PREPARE => {
                return prepare(&mut self.link, &mut self.tx, &mut self.reads, &command).await;
            }
            // This has no reply and preserves the diagnostics.
            command::STMT_CLOSE => return Ok(self.link.server.send(&command).await?),
            command::INIT_DB => {
                self.link.settings.note_effect(Effect::Reading, Some(&command.payload));
                if command.payload[1..].eq_ignore_ascii_case(b"atone") {
                    return self.link.fail(&ClientError::reserved_schema()).await;
                }
            }
            _ => {}
        }
        if reply_from_diagnostics(&mut self.link, &command).await? {
            return Ok(());
        }
        pin_row_counts(&mut self.link, &mut command).await?;
        let execution = self.link.begin_execution(&mut command);
        let statement = &self.statement_of(command);
        let (command, tagged) =
            (&statement.command, self.tags.xid.as_ref().ok().and_then(|tag| Some(tag.as_ref()?.xid)));
        let tokens = atone_undo_log::mysql::sql::stream(&statement.text, self.link.settings.mode());
        let sql = Arc::new(Arc::new(atone_undo_log::shape::Shape::of(&statement.text, tokens)));
        self.tx.binding.write_log.statement_begun(self.tx.binding.joined().or(tagged), sql);
        if command.runs_sql() {
            self.tx.used.statement_begins(&statement.text, self.link.state.in_transaction());
        }
        match self.before_statement(statement).await {
            Ok(role) => {
                match self.before_route(statement).await {
                    Ok(None) => self.run_statement(statement, role).await?,
                    Ok(Some(reading)) => Box::pin(self.run_checked(&reading, statement, role)).await?,
                    Err(Halt::Split(parts)) => self.run_multi_statement(statement, parts).await?,
                    Err(Halt::Stop(stop)) => self.link.stop(stop).await?,
                }
                self.after_statement(role);
            }
            Err(stop) => self.link.stop(stop).await?,
        }
        if let Some(execution) = execution {
            self.link.end_execution(execution, command).await?;
        } else if command.code() == command::STMT_BULK_EXECUTE && self.tx.scope() == Scope::Local {
            self.link.statements.forget_long_data(&command.payload);
        }
        self.tx.binding.write_log.statement_ended();
        self.link.command_answered();
        Ok(())
    }

    /// The statement that a command runs. Nothing is lexed yet.
    fn statement_of(&mut self, command: Command) -> Statement {
        let (text, prepared) = (self.link.text_of(&command), &self.link.statements);
        let control = if command.is_query() { None } else { prepared.control(&command.payload) };
        let body = match (&text, control) {
            (_, Some(control)) => Body::Control(control),
            (Some(_), None) => Body::Text,
            (None, None) if prepared.has_oversized() => Body::Oversized,
            (None, None) => Body::Missing,
        };
        let text = text.unwrap_or_default();
        let names_atone = self.tags.names_atone && mentions_atone(&text);
        if names_atone && command.is_query() {
            self.reads.note_arrival(&text);
        }
        Statement::new(command, body, text, names_atone)
    }

    /// Waits for queued DDL, and begins or ends the XA transaction. Returns what `read_committed` must check.
    async fn before_route(&mut self, statement: &Statement) -> Result<Option<Reading>, Halt> {
        let Statement { text, command, .. } = statement;
        let (link, tx) = (&mut self.link, &mut self.tx);
        if tx.binding.joined().is_some() && matches!(command.code(), command::QUERY | command::STMT_EXECUTE) {
            await_ddl(link, tx, text, !is_read(text)).await?;
        }
        if link.resource.backend.mode().may_prepare() {
            let written = self.may_have_written || !tx.writes.entries().is_empty();
            Box::pin(follow_xa(link, tx, statement, written)).await?;
        }
        self.reads.note_mark(link, text).await;
        match self.reads.are_checked() {
            true => plan_check(link, &mut self.reads, tx.xid(), statement).await,
            false => Ok(None),
        }
    }

    /// Routes a statement and follows its route. In a global transaction, the deadlock monitor may interrupt it.
    pub(super) async fn run_statement(&mut self, statement: &Statement, role: Role) -> Result<(), End> {
        let route = decide(&mut self.link, &mut self.tx, statement, role).await?;
        if self.tags.names_atone && statement.command.runs_sql() {
            self.reads.note_mention(&statement.text);
        }
        // The statements of a multi-statement are monitored one by one.
        if let Some(xid) = self.tx.xid().filter(|_| !matches!(route, Route::Split(_))) {
            let (gate, resource) =
                (Arc::new(InterruptGate::new(self.link.interrupter())), self.link.resource.clone());
            let (id, wait) = (self.link.server.id(), PreparedWait::new(&resource.backend, &gate));
            let _running = resource.monitor.begin(id, xid, gate.clone());
            self.link.server.interrupts.gate_opened((gate, self.tx.binding.write_log.clone()), wait.clone());
            let watch = PreparedWait::watch(wait, &resource.backend, (id, xid), self.link.lock_wait());
            // `select!` would move this large future.
            let run = std::pin::pin!(async {
                self.follow(route, statement).await?;
                self.link.server.close_gate().await.map_err(End::Broken)
            });
            tokio::select! {
                biased;
                done = run => done?,
                () = watch => {}
            }
        } else {
            self.follow(route, statement).await?;
        }
        self.reads.statement_ran(&mut self.link);
        Ok(())
    }

    /// Calls the stage that a route names.
    async fn follow(&mut self, route: Route, statement: &Statement) -> Result<(), End> {
        let Statement { text, command, .. } = statement;
        let (link, tx) = (&mut self.link, &mut self.tx);
        let is_global = tx.scope() == Scope::Global;
        if matches!(route, Route::Unparsed | Route::Fenced) {
            tx.binding.write_log.writes(false);
        } else if matches!(route, Route::Control(_)) {
            tx.used.uses_only(None);
        }
        match route {
            Route::Relay(_) => tx.relay(link, command).await.map(drop),
            Route::Read(_) if is_global => read_in_global(link, tx, statement, false).await,
            Route::Read(_) => read_in_local(link, tx, statement).await,
            Route::LockingRead if is_global => read_in_global(link, tx, statement, true).await,
            Route::LockingRead => lock_in_local(link, tx, statement).await,
            Route::Write => run_write(link, tx, statement).await,
            Route::Rollback => tx.relay_rollback(link, command).await,
            Route::Savepoint(savepoint) => tx.relay_savepoint(link, command, savepoint).await,
            Route::Control(control) => self.run_control(control, command).await,
            Route::Split(parts) => self.run_multi_statement(statement, parts).await,
            Route::Refuse(failure) => link.fail(&failure).await,
            Route::Commit(_) => run_commit(link, tx, statement).await,
            Route::Uncaptured => run_in_xa(link, tx, statement).await,
            Route::Bulk => Box::pin(run_bulk(link, tx, statement)).await,
            Route::Unknown(what) => refuse_unknown(link, statement, &what).await,
            Route::CheckAndCommit(how) => run_committing(link, tx, statement, how).await,
            Route::Unparsed => Box::pin(run_unanalysed(link, tx, statement)).await,
            Route::Oversized => Box::pin(run_oversized(link, tx, statement)).await,
            Route::Fenced => Box::pin(run_fenced(link, tx, statement)).await,
            Route::Ddl(taken) => Box::pin(run_ddl(link, tx, command, taken)).await,
            Route::XaEnd => run_xa_end(link, tx, command).await,
            // These two lead to another route.
            Route::EndsAborted(then) => {
                link.state.abort_acknowledged();
                Box::pin(self.follow(*then, statement)).await
            }
            Route::BySideEffect(routes) => {
                let [without, with] = *routes;
                let then = if side_effect(link, text).await? == SideEffect::Nothing { without } else { with };
                Box::pin(self.follow(then, statement)).await
            }
        }
    }

    /// COM_RESET_CONNECTION and COM_CHANGE_USER.
    async fn reset(&mut self, command: &Command) -> Result<(), End> {
        let (link, tx) = (&mut self.link, &mut self.tx);
        let was_reset = match command.code() {
            command::CHANGE_USER => change_user(link, &tx.binding, &mut self.authenticated, command).await?,
            _ => reset_connection(link, tx, command).await?,
        };
        if was_reset {
            tx.binding.unbind();
            (tx.branch, tx.writes, tx.beginning, self.may_have_written) = Default::default();
            link.session_reset();
        }
        Ok(())
    }
}
