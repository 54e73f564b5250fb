//! Hands a statement to the stage that its route names, and again if its table was mispredicted.

use super::Session;
use crate::{
    backend::Hold,
    postgres::{
        End,
        capture::{
            counting::{begin_counting, check_counters, count_planning, run_counted},
            portals::run_portal,
            write::{Invocation, plan_write},
            xa::returns_images,
        },
        control::{execute_control, simple_control},
        execute::run_unchanged,
        isolation::{
            claim::{Claim, bind_again, claimed_tables},
            locking_reads::locks_opaquely,
            name_cache::{Retry, end_prediction, is_plain, queue_release},
            read_committed::{checked_cursor, checked_portal, checked_simple, is_checked, only_locks},
            skip_locked::note_first,
            targets::plain_targets,
            unenlisted::{admit_unchecked, execute_unchecked},
            write_sources::await_sources,
        },
        missed_rows,
        prepared::Prepared,
        query::{QUERY, runs_first},
        replay::note_for_replay,
        reply_action::{Expected, ReplyAction},
        reserve::reserve,
        route::{Route, route},
        rules::write_with_rules,
    },
    txn::ClientError,
    wire::postgres::{
        Bind, build,
        message::{Message, Reader},
    },
};
use atone_undo_log::{
    Unsupported,
    postgres::{Class, Counted, defines_temporary_function},
};
use std::sync::Arc;

impl Session {
    pub(super) async fn on_execute(
        &mut self,
        portal: &[u8],
        most: i32,
        message: &Message,
    ) -> Result<(), End> {
        let Self { conn, txn, reads, .. } = self;
        let new = conn.statements.portal(portal).filter(|portal| portal.done.is_none());
        conn.state.observe_statement(new.as_ref().map_or(&[], |portal| portal.prepared.text.as_bytes()));
        let checked = new
            .filter(|portal| reads.enabled || !claimed_tables(&conn.resource, &portal.prepared).is_empty());
        let Some((prepared, bind)) = checked.map(|portal| (portal.prepared.clone(), portal.bind.clone()))
        else {
            return self.execute_portal(portal, most, message).await;
        };
        note_first(&conn.state, &mut txn.skip_locked);
        Box::pin(self.run_checked(&prepared, &bind, Some((most, message)))).await
    }

    /// Runs a statement that may need a check right after it: a claim, or a write with sources at `read_committed`. `execute` is
    /// its row limit and Execute message, unless it came in a simple Query.
    async fn run_checked(
        &mut self,
        prepared: &Arc<Prepared>,
        bind: &Bind,
        execute: Option<(i32, &Message)>,
    ) -> Result<(), End> {
        let sources = await_sources(&mut self.conn, &mut self.txn, &self.reads, (prepared, bind)).await?;
        let claim =
            Claim::of(&mut self.conn, &mut self.txn, prepared, execute.map(|_| &bind.statement[..])).await?;
        if self.conn.state.skipping {
            return Ok(());
        }
        match claim {
            Some(claim) => self.run_claim(claim, prepared, bind, execute).await?,
            None => self.run_once(prepared, bind, execute).await?,
        }
        // After a misprediction the write was dispatched anew, and checked then.
        match sources {
            Some(sources) if !self.flush_speculation().await? => {
                sources.check(&mut self.conn, &mut self.txn, (prepared, bind)).await
            }
            Some(_) | None => Ok(()),
        }
    }

    async fn run_once(
        &mut self,
        prepared: &Arc<Prepared>,
        bind: &Bind,
        execute: Option<(i32, &Message)>,
    ) -> Result<(), End> {
        match execute {
            Some((most, message)) => Box::pin(self.execute_portal(&bind.portal, most, message)).await,
            None => Box::pin(self.dispatch_simple(prepared, bind)).await,
        }
    }

    async fn run_claim(
        &mut self,
        mut claim: Claim,
        prepared: &Arc<Prepared>,
        bind: &Bind,
        execute: Option<(i32, &Message)>,
    ) -> Result<(), End> {
        if let Some(withheld) = execute.and_then(|_| self.conn.statements.take_withheld(&bind.portal)) {
            withheld.send(&mut self.conn, bind);
        }
        loop {
            let mut hold = claim.hold(&self.conn.resource, self.txn.binding.xid()).await;
            let run = async {
                let before = claim.checkpoint(&mut self.conn, &mut self.txn).await?;
                if !self.conn.state.skipping {
                    self.run_once(prepared, bind, execute).await?;
                }
                while !self.conn.state.skipping
                    && self.txn.targets.speculative.is_some()
                    && self.flush_speculation().await?
                {}
                if !self.conn.state.skipping {
                    check_counters(&mut self.conn, &mut self.txn).await?;
                }
                Ok::<_, End>(before)
            };
            let before = Hold::during(&mut hold, Box::pin(run)).await;
            if let Some(hold) = hold {
                hold.end().await;
            }
            if !claim.takes_back(&mut self.conn, &mut self.txn, before?).await? {
                return Ok(());
            }
            if execute.is_some() {
                bind_again(&mut self.conn, bind);
            }
        }
    }

    async fn execute_portal(&mut self, portal: &[u8], most: i32, message: &Message) -> Result<(), End> {
        let Self { conn, txn, .. } = self;
        let bound = txn.binding.is_bound();
        note_first(&conn.state, &mut txn.skip_locked);
        conn.state.last = conn.client.arrived().first() == Some(&b'S');
        conn.state.executed |= !conn.state.block;
        let found =
            conn.statements.portal(portal).map(|p| (p.prepared.clone(), p.bind.clone(), p.done.is_some()));
        let Some((prepared, bind, done)) = found else {
            conn.state.unsynced = true;
            if bound && conn.statements.incomplete {
                // The server may know this portal, but the proxy cannot tell what it does.
                let what = Unsupported::new("a portal whose statement the proxy has not seen");
                return txn.refuse(conn, &ClientError::unsupported(&what)).await;
            }
            if txn.captures(&conn.settings) {
                // It is a cursor declared in SQL, a read or plain write prepared in SQL, or unknown to the
                // server.
                begin_counting(conn, &mut txn.writes);
                txn.writes.counters.rely();
            }
            let locks = conn.statements.cursor_locks && txn.checks_local_writes(&conn.settings);
            if (self.reads.enabled || locks) && !conn.state.failed() {
                return checked_cursor(conn, txn, &self.reads, &message.frame).await;
            }
            conn.pipeline.pass(&message.frame, Expected::Execute);
            return Ok(());
        };
        let route = route(&prepared, txn.route_state(conn));
        let mut withheld = conn.statements.take_withheld(portal);
        let is_buffered = || {
            is_checked(&conn.state, &txn.binding, &self.reads, &prepared)
                || locks_opaquely(conn, txn, &self.fences, &prepared)
        };
        if let Some(withheld) =
            withheld.take_if(|_| !bound || !matches!(route, Route::Write(_)) || is_buffered())
        {
            withheld.send(conn, &bind);
        }
        if matches!(route, Route::Control) {
            return execute_control(conn, txn, &mut self.joining, &prepared, &bind).await;
        }
        conn.state.unsynced = true;
        if !done {
            if matches!(route, Route::Write(_))
                && most == 0
                && let Some(admitted) =
                    admit_unchecked(conn, txn, &self.reads, prepared.text.as_bytes(), Some(&prepared), true)
            {
                execute_unchecked(
                    conn,
                    &mut self.joining,
                    &mut self.unchecked,
                    admitted,
                    portal,
                    &message.frame,
                );
                return Ok(());
            }
            note_for_replay(conn, &prepared);
            if !reserve(conn, txn, &prepared, &bind, usize::try_from(most).unwrap_or(0)).await? {
                return Ok(());
            }
        }
        if let Route::LockingRead(locking) = route
            && (bound
                || done
                || only_locks(conn, txn, &self.reads, &prepared).await?
                    && plain_targets(conn, txn, &prepared.text, locking).await?)
        {
            return run_portal(conn, txn, portal, &prepared, &bind, (most, done), withheld).await;
        }
        if is_checked(&conn.state, &txn.binding, &self.reads, &prepared)
            || locks_opaquely(conn, txn, &self.fences, &prepared)
        {
            return checked_portal(conn, txn, &self.fences, &self.reads, &prepared, &bind, &message.frame)
                .await;
        }
        if !txn.captures(&conn.settings) && *prepared.class() != Class::Begin {
            conn.pipeline.pass(&message.frame, Expected::Execute);
            match prepared.class() {
                // The client sends its rows next.
                Class::Counted(Counted::Copy) => txn.send(conn).await?,
                Class::Commit { chain } | Class::Rollback { chain } => conn.state.set_block(*chain),
                _ => {}
            }
            return Ok(());
        }
        if let Route::Write(write) = route {
            let table = &prepared.text[write.table.clone()];
            if bound && !done && !returns_images(conn, txn, table).await? {
                if let Some(withheld) = withheld.filter(|_| !conn.state.skipping) {
                    withheld.send(conn, &bind);
                }
                run_unchanged(conn, txn, &prepared, &message.frame).await?;
            } else if !bound
                && !done
                && !is_plain(conn, txn, table, || Retry::Execute(message.clone())).await?
            {
                run_counted(conn, txn, &Counted::Plain, &message.frame).await?;
            } else {
                return run_portal(conn, txn, portal, &prepared, &bind, (most, done), withheld).await;
            }
        } else {
            run_unchanged(conn, txn, &prepared, &message.frame).await?;
        }
        missed_rows::note(conn, txn, &prepared, &bind).await;
        Ok(())
    }

    /// Runs one statement of a simple Query.
    pub(super) async fn run_simple(&mut self, prepared: &Arc<Prepared>) -> Result<(), End> {
        let none = Bind {
            portal: Vec::new(),
            statement: QUERY.into(),
            formats: Vec::new(),
            values: Vec::new(),
            results: Vec::new(),
        };
        self.conn.state.observe_statement(prepared.text.as_bytes());
        if self.reads.enabled || !claimed_tables(&self.conn.resource, prepared).is_empty() {
            return Box::pin(self.run_checked(prepared, &none, None)).await;
        }
        self.dispatch_simple(prepared, &none).await
    }

    async fn dispatch_simple(&mut self, prepared: &Arc<Prepared>, none: &Bind) -> Result<(), End> {
        let Self { conn, txn, .. } = self;
        let route = route(prepared, txn.route_state(conn));
        note_for_replay(conn, prepared);
        if !reserve(conn, txn, prepared, none, 0).await? {
            return Ok(());
        }
        match route {
            Route::Control => return simple_control(conn, txn, &mut self.joining, prepared).await,
            Route::Write(write)
                if txn.binding.is_bound()
                    && returns_images(conn, txn, &prepared.text[write.table.clone()]).await?
                    || txn.checks_local_writes(&conn.settings)
                        && prepared.is_utf8()
                        && is_plain(conn, txn, &prepared.text[write.table.clone()], || {
                            Retry::Query(prepared.clone())
                        })
                        .await? =>
            {
                return plan_write(conn, txn, prepared, none, Invocation::Query).await;
            }
            Route::Write(write)
                if txn.checks_local_writes(&conn.settings)
                    && prepared.is_utf8()
                    && !(conn.state.skipping || conn.query_continues_pipeline())
                    && txn.targets.has_rules(&prepared.text[write.table.clone()]) =>
            {
                return Box::pin(write_with_rules(conn, txn, prepared)).await;
            }
            _ => {}
        }
        if let Route::LockingRead(locking) = route
            && (txn.binding.is_bound()
                || prepared.is_utf8()
                    && only_locks(conn, txn, &self.reads, prepared).await?
                    && plain_targets(conn, txn, &prepared.text, locking).await?)
        {
            return plan_write(conn, txn, prepared, none, Invocation::Query).await;
        }
        if conn.state.skipping {
            return Ok(());
        }
        count_planning(conn, txn, Some(prepared));
        if is_checked(&conn.state, &txn.binding, &self.reads, prepared)
            || locks_opaquely(conn, txn, &self.fences, prepared)
        {
            return checked_simple(conn, txn, &self.fences, &self.reads, prepared, none).await;
        }
        let refused = matches!(prepared.class(), Class::Unsupported(_) | Class::Locking(None))
            && !txn.checks_local_writes(&conn.settings)
            && !defines_temporary_function(prepared.text.as_bytes());
        // Let the server report its own syntax errors.
        conn.pipeline.close(b'S', QUERY);
        conn.pipeline.parse(QUERY, prepared.sent(), &[], ReplyAction::DropExceptDiagnostics);
        if !refused {
            conn.pipeline.bind(none, ReplyAction::DropExceptDiagnostics);
            conn.pipeline.describe(
                "",
                if runs_first(prepared) { ReplyAction::Withhold } else { ReplyAction::DropNoData },
            );
        }
        let mut frame = Vec::new();
        build::execute(&mut frame, "", 0);
        run_unchanged(conn, txn, prepared, &frame).await?;
        missed_rows::note(conn, txn, prepared, none).await;
        Ok(())
    }

    /// Runs the queue. After a misprediction, it queues the write again and returns true.
    pub(super) async fn flush_speculation(&mut self) -> Result<bool, End> {
        queue_release(&mut self.conn, &self.txn.targets);
        self.txn.send(&mut self.conn).await?;
        self.retry_if_mispredicted(false).await
    }

    /// Like [`Self::flush_speculation`], once the queue has run. `synced`: a Sync followed it.
    pub(super) async fn retry_if_mispredicted(&mut self, synced: bool) -> Result<bool, End> {
        let Some(again) = end_prediction(&mut self.conn, &mut self.txn, synced).await? else {
            return Ok(false);
        };
        Box::pin(self.run_again(again)).await?;
        Ok(true)
    }

    async fn run_again(&mut self, again: Retry) -> Result<(), End> {
        match again {
            Retry::Query(prepared) => self.run_simple(&prepared).await,
            Retry::Execute(message) => {
                let mut reader = Reader(message.body());
                let (Some(name), Some(most)) = (reader.text(), reader.int()) else {
                    return self.conn.malformed().await;
                };
                if let Some(portal) = self.conn.statements.portal(name) {
                    portal.done = None;
                }
                self.on_execute(name, most, &message).await
            }
        }
    }
}
