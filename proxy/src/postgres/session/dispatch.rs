//! Routes a statement, and calls the stages that its route needs. Simple and extended queries take the same path.

use super::Session;
use crate::postgres::{
    binding::run_control,
    capture::{Method, capture, choose_method, locks_plain_tables, resume},
    execute::{refuse_statement, run_command, run_watched, write_with_rules},
    isolation::{CheckedRead, claimed_tables, pass_unenlisted},
    link::{End, Expected, MALFORMED, Stop},
    reserve::{Reserved, reserve},
    results::missed_rows,
    round_trip::{count_planning, rely_on_counts, report},
    statement::{Execution, ReadCheckKind, Route, Situation, Statement, Unchanged, route},
};
use crate::{
    txn::ClientError,
    wire::postgres::{Message, Reader},
};
use atone_undo_log::postgres::{Class, Counted, Write};

impl Session {
    pub(super) async fn on_execute(&mut self, message: &Message) -> Result<(), End> {
        let (link, mut reader) = (&mut self.link, Reader(message.body()));
        let (portal, limit) = reader.text().zip(reader.int()).ok_or_else(|| link.violated(MALFORMED))?;
        match link.portals.execution(portal, usize::try_from(limit).unwrap_or(0), &message.frame) {
            Some(execution) => self.run_statement(&execution).await,
            None => {
                let ran = self.execute_unknown_portal(message).await;
                self.conclude(ran).await
            }
        }
    }

    /// Runs one statement, from an Execute or a simple Query.
    pub(super) async fn run_statement(&mut self, execution: &Execution) -> Result<(), End> {
        let (link, statement) = (&mut self.link, &execution.statement);
        self.txn.statement_begun(link, statement.text.as_bytes(), None);
        let is_new = link.portals.unfetched(&execution.bind.portal).is_none();
        link.block.statement_received(if is_new { statement.text.as_bytes() } else { b"" });
        if !execution.is_simple() {
            link.execute_received(!matches!(statement.class(), Class::Control(_)));
        }
        let is_guarded = self.reads.is_enabled() || !claimed_tables(&link.resource, statement).is_empty();
        let ran = match is_new && is_guarded {
            true => Box::pin(self.run_guarded(execution)).await,
            false => self.dispatch(execution).await,
        };
        self.conclude(ran).await
    }

    /// Gives the client the error with which a stage has stopped.
    pub(super) async fn conclude(&mut self, ran: Result<(), Stop>) -> Result<(), End> {
        let Err(stop) = ran else { return Ok(()) };
        Box::pin(report(&mut self.link, &mut self.txn, stop)).await
    }

    /// Routes the statement, and hands it to one stage or sequence of stages.
    pub(super) async fn dispatch(&mut self, execution: &Execution) -> Result<(), Stop> {
        let statement = &execution.statement;
        let resumed = self.link.portals.unfetched(&execution.bind.portal).is_some();
        let route = route(statement, Situation { resumed, ..self.situation(statement) });
        let Self { link, txn, .. } = self;
        link.replay.statement_received(statement, &link.resource);
        match route {
            Route::Control(control) => run_control(link, txn, control, execution).await,
            Route::Write(write) => self.write(write, execution).await,
            Route::LockingRead(otherwise) => self.locking_read(otherwise, execution).await,
            Route::Resume => resume(link, txn, execution).await,
            Route::Unchanged(how) => self.query(how, execution).await,
            Route::Command(command) => run_command(link, txn, command, execution).await,
            Route::Refuse(what) => refuse_statement(link, execution, &what),
        }
    }

    /// What the route of this statement depends on.
    pub(super) fn situation(&self, statement: &Statement) -> Situation {
        let Self { link, txn, .. } = self;
        let source_locks = match statement.class() {
            Class::Read => link.portals.has_locking_cursor() && statement.starts_with("FETCH"),
            Class::Counted(Counted::Execute(name)) => link.statements.locks(name),
            _ => false,
        };
        Situation {
            scope: txn.scope(link),
            in_block: link.block.is_explicit(),
            failed: link.block.has_failed(),
            written: txn.writes.may_have_written(),
            isolated: self.reads.is_enabled(),
            fenced: self.fences.guard_a_call(),
            source_locks,
            resumed: false,
        }
    }

    /// An INSERT, UPDATE or DELETE, global or local.
    async fn write(&mut self, write: &Write, execution: &Execution) -> Result<(), Stop> {
        let Self { link, txn, reads, .. } = self;
        if pass_unenlisted(link, txn, reads, execution) {
            return Ok(());
        }
        let reserved = reserve(link, txn, execution).await?;
        match choose_method(link, txn, write, execution).await? {
            Method::Returning => capture(link, txn, execution, reserved).await,
            Method::Counters => self.run_unchanged(Unchanged::WRITE, execution, reserved).await,
            Method::CountersWithRules => Box::pin(write_with_rules(link, txn, &execution.statement)).await,
        }
    }

    async fn locking_read(&mut self, otherwise: Unchanged<'_>, execution: &Execution) -> Result<(), Stop> {
        let (Self { link, txn, reads, .. }, statement) = (&mut *self, &execution.statement);
        let reserved = reserve(link, txn, execution).await?;
        if txn.binding.is_bound()
            || reads.allow_row_check(link, txn, statement).await?
                && locks_plain_tables(link, txn, statement).await?
        {
            return capture(link, txn, execution, reserved).await;
        }
        self.run_unchanged(otherwise, execution, reserved).await
    }

    /// Any other statement that may read or write rows.
    async fn query(&mut self, how: Unchanged<'_>, execution: &Execution) -> Result<(), Stop> {
        let reserved = reserve(&mut self.link, &mut self.txn, execution).await?;
        self.run_unchanged(how, execution, reserved).await
    }

    async fn run_unchanged(
        &mut self,
        how: Unchanged<'_>,
        execution: &Execution,
        reserved: Reserved,
    ) -> Result<(), Stop> {
        let Self { link, txn, reads, .. } = self;
        link.proceed()?;
        if execution.is_simple() {
            count_planning(link, txn, &execution.statement);
        }
        if let Some(kind) = how.check {
            let read = CheckedRead::begin(link, kind, execution);
            Box::pin(run_watched(link, txn, how.watch, execution)).await?;
            return Box::pin(read.finish(link, txn, reads)).await;
        }
        link.open(execution);
        run_watched(link, txn, how.watch, execution).await?;
        missed_rows::note(link, txn, execution, reserved.unreserved).await;
        Ok(())
    }

    /// The portal is a cursor declared in SQL, belongs to a read or plain write prepared in SQL, or is unknown to the server too.
    async fn execute_unknown_portal(&mut self, message: &Message) -> Result<(), Stop> {
        let Self { link, txn, reads, .. } = self;
        link.block.statement_received(b"");
        link.execute_received(true);
        if txn.binding.is_bound() && link.statements.is_incomplete() {
            return Err(ClientError::unprotected("a portal whose statement the proxy has not seen").into());
        } else if txn.captures(link) {
            rely_on_counts(link, txn, false);
        }
        let locks = link.portals.has_locking_cursor() && txn.checks_local_writes(link);
        let kind = if locks {
            Some(ReadCheckKind::Holders)
        } else {
            reads.is_enabled().then_some(ReadCheckKind::Writers)
        };
        let read = kind.filter(|_| !link.block.has_failed()).map(|kind| CheckedRead::of_cursor(link, kind));
        link.pipeline.pass(&message.frame, Expected::Execute);
        match read {
            Some(read) => Box::pin(read.finish(link, txn, reads)).await,
            None => Ok(()),
        }
    }
}
