//! Routes a statement, and calls the stages that its route needs. Simple and extended queries take the same path.
//!
//! `statement::route` picks the *route* from the statement's class and the session's state: a write, a locking read, transaction
//! control, one of Atone's commands, a refusal, or a statement that runs unchanged.
//!
//! A statement that runs *unchanged* gets no extra columns, and `Unchanged` says how its writes are found and its reply is
//! checked. A *captured* one is rewritten to return its rows. `Reserved` is what the wait for its rows has learned, such as the
//! checks that must follow the statement. The *row counters* are the server's counts of changed rows for each table.
//!
//! The stages usually only queue the statement. They return a `Check`, which tells the caller what must be verified before the
//! client gets the result: nothing, the global locks of the rows that a read has locked, or the buffered reply.

use super::{Session, driver::Check};
use crate::{
    binding::run_control,
    capture::{Method, capture, choose_method, locks_plain_tables, resume},
    error,
    execute::{refuse_statement, run_command, run_watched, write_with_rules},
    isolation::{
        CheckedRead, Sources, await_children, await_sources, own_writes::note_self_contained_statement,
        pass_unenlisted, refuse_stale_save,
    },
    link::{End, Expected, MALFORMED, Stop},
    reserve::{Reserved, reserve},
    results::missed_rows,
    round_trip::{count_planning, rely_on_counts},
    stand_in::{self, StandIn},
    statement::{BlockRole, Execution, ReadCheckKind, Route, Situation, Statement, Unchanged, route},
    transaction::Budget,
};
use atone_proxy_config::Mode;
use atone_proxy_io::boxed::boxed;
use atone_proxy_io::wire::postgres::{BodyReader, Message};
use atone_sql::postgres::{Class, Counted};

impl Session {
    /// Handles the client's Execute message, which names a portal and the most rows to return. An `Execution` is that portal's
    /// statement with its Bind.
    pub(super) async fn on_execute(&mut self, message: &Message) -> Result<(), End> {
        let link = &mut self.link;
        let mut reader = BodyReader(message.body());
        let (portal, limit) = reader.text().zip(reader.int()).ok_or_else(|| link.violated(MALFORMED))?;
        match link.portals.execution(portal, usize::try_from(limit).unwrap_or(0), &message.frame) {
            Some(execution) => self.run_statement(&execution).await,
            None => {
                let ran = Box::pin(self.execute_unknown_portal(message)).await;
                self.conclude(ran).await
            }
        }
    }

    /// Routes the statement, and hands it to one stage or sequence of stages. Returns the check that its result needs. `sources`
    /// is the result of `await_sources`, and is replaced if that wait must be repeated.
    pub(super) async fn dispatch<'a>(
        &mut self,
        execution: &'a Execution,
        sources: &mut Option<Sources>,
    ) -> Result<Check<'a>, Stop> {
        let statement = &execution.statement;

        // `resumed` says that an earlier Execute has already run this portal with capture, so this one only asks for further
        // rows.
        let resumed = self.link.portals.unfetched(&execution.bind.portal).is_some();
        let route = route(statement, Situation { resumed, ..self.situation(statement) });
        let Self { link, txn, reads, .. } = self;

        // Note whether the statement could be sent again after a lock conflict.
        link.replay.statement_received(statement, &link.resource);

        // Wait for its rows, and for the transactions that it must follow.
        let reserved = match route {
            // A local write needs no check if no global transaction uses its tables, and it reads no rows that need one.
            // `pass_unenlisted` then queues it unchanged.
            Route::Write if pass_unenlisted(link, txn, reads, execution) => return Ok(Check::None),
            Route::Write | Route::LockingRead(_) | Route::Unchanged(_) => {
                let mut reserved = reserve(link, txn, execution).await?;

                // The rows that it only reads may have changed during that wait. An undo of that change would fail the statement
                // afterwards, although it has not run yet. So it waits for them now.
                if let Some(awaited) = sources
                    && Box::pin(awaited.have_changed(link, txn, statement)).await
                {
                    *sources = boxed(|| await_sources(link, txn, reads, execution)).await?;
                    link.proceed()?;
                    reserved = Box::pin(reserve(link, txn, execution)).await?;
                }
                reserved
            }
            Route::Control(_) | Route::Resume | Route::Command(_) | Route::Refuse(_) => Reserved::default(),
        };

        // Fail a write that may overwrite a commit which one of the session's reads has not seen. Then let a read with FOR UPDATE
        // wait for the undecided transactions that have added or removed children of its rows. `may_have_set` says that the
        // session's isolation level may have changed since its start.
        refuse_stale_save(link, txn, execution).await?;
        await_children(link, txn, execution, reads.may_have_set()).await?;
        match route {
            Route::Write => return self.write(execution, reserved).await,
            Route::LockingRead(otherwise) => return self.locking_read(otherwise, execution, reserved).await,
            Route::Unchanged(how) => return self.run_unchanged(how, execution, reserved).await,
            Route::Control(control) => run_control(link, txn, control, execution).await?,
            Route::Resume => resume(link, txn, execution).await?,
            Route::Command(command) => run_command(link, txn, command, execution).await?,
            Route::Refuse(what) => refuse_statement(link, execution, &what)?,
        }
        Ok(Check::None)
    }

    /// What the route of this statement depends on. `isolated` says that the session may use `read_committed`. `fenced` says that
    /// a fence keeps global transactions out of all tables that the called routine can reach.
    pub(super) fn situation(&self, statement: &Statement) -> Situation {
        let Self { link, txn, .. } = self;

        // Whether it takes its rows from a cursor or a prepared statement that locks them.
        let source_locks = match statement.class() {
            Class::Read => link.portals.has_locking_cursor() && statement.starts_with(&["FETCH"]),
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
    async fn write<'a>(&mut self, execution: &'a Execution, reserved: Reserved) -> Result<Check<'a>, Stop> {
        let Self { link, txn, .. } = self;

        // An XA branch needs no images. It needs no row counters either, if the text shows all that the write can change.
        // `BY_TEXT` then runs it without either. `open_write` binds its *stand-in*, the same statement kept prepared without its
        // tag, if it can have one.
        if link.resource.backend.mode() == Mode::Xa
            && let Some(tables) = Box::pin(note_self_contained_statement(link, txn, execution)).await?
        {
            stand_in::open_write(link, execution, tables);
            return self.run_unchanged(Unchanged::BY_TEXT, execution, reserved).await;
        }

        // The changes are learned from RETURNING if possible, and otherwise only from the row counters.
        match choose_method(link, txn, execution).await? {
            Method::Returning => self.capture(execution, reserved).await,
            Method::Counters => self.run_unchanged(Unchanged::WRITE, execution, reserved).await,
            Method::CountersWithRules => {
                Box::pin(write_with_rules(link, txn, &execution.statement)).await?;
                Ok(Check::None)
            }
        }
    }

    /// A SELECT … FOR UPDATE or FOR SHARE. If its rows cannot be captured, it runs unchanged, as `otherwise` says.
    async fn locking_read<'a>(
        &mut self,
        otherwise: Unchanged<'_>,
        execution: &'a Execution,
        reserved: Reserved,
    ) -> Result<Check<'a>, Stop> {
        let Self { link, txn, .. } = self;
        let statement = &execution.statement;

        // As in `write`, an XA branch needs no capture if the text shows all that the statement can lock.
        if link.resource.backend.mode() == Mode::Xa
            && Box::pin(note_self_contained_statement(link, txn, execution)).await?.is_some()
        {
            return self.run_unchanged(Unchanged::BY_TEXT, execution, reserved).await;
        }

        // A global transaction must capture the rows. A local read is captured only if the added columns cannot make it fail: the
        // client may read its tables, and they have no rules. Policies do no harm, because they apply to the read anyway.
        if txn.binding.is_bound() || locks_plain_tables(link, txn, statement).await? {
            return self.capture(execution, reserved).await;
        }
        self.run_unchanged(otherwise, execution, reserved).await
    }

    /// Queues the statement with the extra columns that return its rows. Only a read that may have to run again, such as one with
    /// SKIP LOCKED, leaves a check to the caller.
    async fn capture<'a>(&mut self, execution: &'a Execution, reserved: Reserved) -> Result<Check<'a>, Stop> {
        let repeatable = capture(&mut self.link, &mut self.txn, execution, reserved).await?;
        Ok(repeatable.map_or(Check::None, Check::LockedRows))
    }

    /// Queues the statement as the client has sent it.
    async fn run_unchanged<'a>(
        &mut self,
        how: Unchanged<'_>,
        execution: &'a Execution,
        reserved: Reserved,
    ) -> Result<Check<'a>, Stop> {
        let Self { link, txn, reads, .. } = self;

        // Stop if an earlier message of the batch has failed.
        link.proceed()?;

        // The planner may run functions that write, so the row counters must be read before the statement is planned. In the
        // extended protocol the Bind plans it, so that was done when the Bind arrived.
        if execution.is_simple() {
            count_planning(link, txn, &execution.statement);
        }

        // If the reply needs a check, it is buffered until the check has passed.
        if let Some(kind) = how.check
            && let Some(read) = boxed(|| CheckedRead::begin(link, txn, reads, kind, execution)).await?
        {
            Box::pin(run_watched(link, txn, how.watch, execution)).await?;

            // That check covers the rows that the statement has read. One that may also write, as through a function, must not
            // have missed any rows either.
            if matches!(execution.statement.class(), Class::Counted(_)) {
                let selected = reserved.selected.clone();
                Box::pin(missed_rows::note(link, txn, execution, selected, reserved.into_checks())).await;
            }
            return Ok(read.buffered(link).map_or(Check::None, |read| Check::Reply(Box::new(read))));
        }

        // Otherwise only queue it. Its stand-in may run in its place, unless a check for hidden rows must follow. `link.open`
        // queues the messages that must precede the Execute, and `run_watched` queues the Execute.
        let stand_in = if reserved.has_checks() { None } else { StandIn::open(link, txn, execution) };
        link.open(execution);
        run_watched(link, txn, how.watch, execution).await?;

        // Schedule the check for rows that undecided changes have hidden from the statement.
        missed_rows::note(link, txn, execution, reserved.selected.clone(), reserved.into_checks()).await;
        if let Some(stand_in) = stand_in {
            Box::pin(stand_in.run(link, txn, execution)).await?;
        }
        Ok(Check::None)
    }

    /// Runs an Execute of a portal that the proxy has not seen bound. The portal is a cursor declared in SQL, belongs to a read
    /// or plain write prepared in SQL, or is unknown to the server too.
    async fn execute_unknown_portal(&mut self, message: &Message) -> Result<(), Stop> {
        let Self { link, txn, reads, .. } = self;
        link.block.statement_received(BlockRole::Other);

        let reaches_server = true;
        link.execute_received(reaches_server);

        // `is_incomplete`: the server may have statements that the proxy does not know, so the portal could do anything. A
        // global transaction refuses it. In other cases where writes matter, the row counters reveal them.
        if txn.binding.is_bound() && link.statements.is_incomplete() {
            return Err(error::unprotected("a portal whose statement the proxy has not seen").into());
        }
        if txn.captures(link) {
            // Only a `CALL` or `DO` could commit.
            let may_commit = false;
            rely_on_counts(link, txn, may_commit);
        }

        // The portal may be a cursor that locks rows, or one whose rows have not been checked. Its reply is then buffered.
        // `Holders` waits for the global locks in the tables in which it has locked rows. `Writers` is the check of
        // `read_committed`. A *late* cursor is one for which a routine reads rows at each FETCH.
        let may_have_unchecked_rows = link.portals.has_late_cursor() || link.statements.is_incomplete();
        let kind = if link.block.has_failed() {
            None
        } else if link.portals.has_locking_cursor() && txn.checks_local_writes(link) {
            Some(ReadCheckKind::Holders)
        } else if reads.is_enabled() && may_have_unchecked_rows {
            Some(ReadCheckKind::Writers)
        } else {
            None
        };
        let read = kind.map(|kind| CheckedRead::of_cursor(link, reads, kind));
        link.pipeline.pass(&message.frame, Expected::Execute);
        if let Some(mut read) = read.and_then(|read| read.buffered(link)) {
            // The proxy cannot bind such a portal again, so the check passes it or fails it.
            Box::pin(read.check(link, txn, &mut Budget::default())).await?;
        }
        Ok(())
    }
}
