//! The driver: routes a statement, and runs it until the client has its reply.
//!
//! This loop repeats a statement that has met another transaction. Each run is one call of the stage that the route names. The
//! stage waits for the statement's rows, runs it and checks it, and returns an [`Attempt`]:
//!
//! * The client has its reply, which may be an error. The driver is done.
//! * [`Attempt::Repeat`]: the stage has taken the run back, and the client has seen nothing of it. For example, an autocommit
//!   UPDATE has changed a row that it had not reserved, and a global transaction holds that row. The stage has rolled back and
//!   waited for the key.
//!
//! A stage repeats only with the consent of the statement's [`Rerun`], which has one budget for all reasons. The next run keeps
//! its route, but starts its stage from the top, since the tables may have changed during a wait. That costs little, because all
//! its steps read the plan.

use super::{
    Session,
    checked::{CheckedWrite, needs_own_transaction},
    checked_read::CheckedRead,
    kill::{killed_connection, relay_kill},
    routing::decide,
};
use crate::{
    capture::Attempt,
    global::{read_in_global, refuse_unknown, run_bulk, run_call, run_commit, run_in_xa},
    isolation::{Rerun, refuse_stale_save},
    link::{End, Stop},
    local::{
        checked_autocommit_read, lock_in_local, read_in_local, run_committing, run_ddl, run_fenced,
        run_oversized, run_unanalysed, run_xa_end,
    },
    plan::{Role, Scope},
    reach::{SideEffect, side_effect},
    reserve::fail_wait,
    statement::{Route, Statement},
    transaction::Reading,
    write::run_write,
};
use atone_protocol::Xid;
use atone_proxy_branch::{ClientError, xa::PreparedWait};
use atone_proxy_io::{boxed::boxed, wire::mysql::packet};
use atone_proxy_isolation::{interrupt::InterruptGate, server_wait::Stopped};
use std::sync::Arc;

/// How each run of a statement is made.
enum Way {
    /// By its route.
    Plain(Route),
    /// By its route, with its reply held back for the check of `read_committed`.
    Read(Box<CheckedRead>, Route),
    /// By its route, with its reply held back, for a write that reads other rows.
    Write(Box<CheckedWrite>, Route),
    /// At `read_committed`, in a transaction of the proxy. It is an autocommit read that calls functions, whose writes must be
    /// rolled back if the check fails.
    InOwnTransaction(Box<Reading>),
}

impl Session {
    /// Runs a statement and replies. `role` is its kind, such as a read, a write or a COMMIT. `reading` is what `read_committed`
    /// must check before the client gets the reply.
    pub(super) async fn drive(
        &mut self,
        statement: &mut Statement,
        role: Role,
        reading: Option<Box<Reading>>,
    ) -> Result<(), End> {
        // Note any timeouts that the statement's text gives, before its first wait.
        self.link.statement_begins(&statement.sql);

        // The way is chosen once for all runs.
        let mut way = match reading {
            None => Way::Plain(self.route(statement, role).await?),
            Some(reading) if needs_own_transaction(&self.link, &reading) => Way::InOwnTransaction(reading),
            Some(reading) if reading.writes => {
                let checked = Box::pin(CheckedWrite::of(&mut self.link, &self.tx, *reading)).await?;
                Way::Write(Box::new(checked), Box::pin(self.route(statement, role)).await?)
            }
            Some(reading) => {
                let checked = CheckedRead::of(&self.link, &self.tx, *reading, self.may_have_written);
                Way::Read(Box::new(checked), self.route(statement, role).await?)
            }
        };

        let mut rerun = Rerun::default();
        loop {
            let attempt = match &mut way {
                Way::Plain(route) => self.run_once(route, statement, &mut rerun).await?,
                Way::Read(read, route) => {
                    boxed(|| self.run_checked_read(read, route, statement, &mut rerun)).await?
                }
                Way::Write(write, route) => {
                    Box::pin(self.run_checked_write(write, route, statement, &mut rerun)).await?
                }
                Way::InOwnTransaction(reading) => {
                    let Self { link, tx, .. } = self;
                    Box::pin(checked_autocommit_read(link, tx, reading, &statement.command, &mut rerun))
                        .await?
                }
            };
            if attempt != Attempt::Repeat {
                return Ok(());
            }

            // If this run has failed because another transaction was rolled back, count that. After several such runs in a row,
            // `take_turn` keeps new global transactions away from the next one.
            if self.link.turn.begin_repeat(&self.link.resource.undecided.streaks)
                && let Err(stop) = Box::pin(self.take_turn()).await
            {
                return self.link.stop(stop).await;
            }
        }
    }

    /// Gives a starved statement its [turn](atone_proxy_isolation::starvation). A statement is *starved* if rollbacks have made
    /// it fail or repeat several times in a row. Its tables are then closed to new global transactions for one run.
    pub(super) async fn take_turn(&mut self) -> Result<(), Stop> {
        match self.link.lock_check(self.tx.binding.reads_as()).take_turn().await {
            Ok(()) => Ok(()),
            Err(Stopped::Disconnected) => Err(End::Done.into()),
            Err(stopped) => Err(ClientError::stopped(&stopped).into()),
        }
    }

    /// Decides the route. That may query the session's settings, and the statement then gets its plan under them.
    async fn route(&mut self, statement: &mut Statement, role: Role) -> Result<Route, End> {
        let route = decide(&mut self.link, &mut self.tx, statement, role).await?;

        // A statement that names the session's isolation variable may set it. `statement_ran` then has it queried again.
        if statement.command.runs_sql() {
            self.reads.note_mention(statement.plan());
        }
        Ok(route)
    }

    /// Runs the statement once. In a global transaction, the deadlock monitor may interrupt it.
    pub(super) async fn run_once(
        &mut self,
        route: &Route,
        statement: &Statement,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        // The statements of a multi-statement are monitored one by one.
        let monitored_xid = self.tx.xid().filter(|_| !matches!(route, Route::Split(_)));
        let attempt = match monitored_xid {
            None => self.follow(route, statement, rerun).await?,
            Some(xid) => self.follow_monitored(xid, route, statement, rerun).await?,
        };
        self.reads.statement_ran(&mut self.link);
        Ok(attempt)
    }

    /// Like [`Self::follow`], for a statement of the global transaction `xid`, which two observers may stop with KILL QUERY.
    async fn follow_monitored(
        &mut self,
        xid: Xid,
        route: &Route,
        statement: &Statement,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        // A KILL QUERY must not hit a later statement. So it is sent only through the *gate*, which is open during this run.
        let gate = Arc::new(InterruptGate::new(self.link.interrupter()));
        let resource = self.link.resource.clone();
        let id = self.link.server.id();
        let wait = PreparedWait::new(&resource.backend, &gate);

        // The first observer is the deadlock monitor, which knows of the statement until `_running` is dropped.
        let _running = resource.monitor.begin(id, xid, gate.clone());
        self.link.server.interrupts.gate_opened((gate, self.tx.binding.write_log.clone()), wait.clone());

        // The second watches for a wait on a row lock of a prepared XA branch. It never completes, so only `run` ends the
        // `select!`.
        let watch = PreparedWait::watch(wait, &resource.backend, id, xid, self.link.lock_wait());

        // `run` is pinned here, because `select!` would move this large future.
        let run = std::pin::pin!(async {
            let attempt = self.follow(route, statement, rerun).await?;
            self.link.server.close_gate().await?;
            Ok::<_, End>(attempt)
        });
        tokio::select! {
            biased;
            attempt = run => attempt,
            () = watch => Ok(Attempt::Answered),
        }
    }

    /// Calls the stage that a route names.
    async fn follow(
        &mut self,
        route: &Route,
        statement: &Statement,
        rerun: &mut Rerun,
    ) -> Result<Attempt, End> {
        let Self { link, tx, .. } = self;
        let command = &statement.command;
        let is_global = tx.scope() == Scope::Global;

        // For the report `atone coverage`, a local statement that may write in unknown ways counts as one write, however often it
        // runs. `rerun.begin()` is true only in its first run.
        if matches!(route, Route::Unparsed | Route::Fenced) && rerun.begin() {
            let has_xid = false;
            tx.binding.write_log.note_write(has_xid);
        }

        // A control statement, such as `SELECT atone_commit(…)`, uses no table, so it takes no metadata lock.
        if matches!(route, Route::Control(_)) {
            tx.used.uses_only(None);
        }

        // In `mode = "xa"` the proxy answers a plain BEGIN itself, since XA START may have to replace it. A BEGIN can have any of
        // these three routes, because it also commits an open transaction. `defer_begin` tests whether the command is one.
        let only_begins = matches!(route, Route::Relay(_) | Route::Commit(_) | Route::CheckAndCommit(_))
            && !tx.has_written();
        if only_begins && link.defer_begin(command) {
            return link
                .send_reply(&packet::ok(0, 0, link.state.lasting_status()))
                .await
                .map(|()| Attempt::Answered);
        }

        // The target of a KILL QUERY may be waiting in a proxy, where the server cannot reach it.
        if matches!(route, Route::Read(_) | Route::Relay(_))
            && let Some(session) = killed_connection(&statement.sql)
        {
            return Box::pin(relay_kill(link, tx, command, session)).await.map(|()| Attempt::Answered);
        }

        // Refuse a *stale save*: an earlier read of the session got a row's before image, the hidden change has since committed,
        // and this write would overwrite it. `Route::Write` makes that check itself, after its wait for rows. The other routes
        // that run a write get it here.
        if route.needs_stale_save_check()
            && statement.plan().role() == Role::Write
            && let Err(error) = Box::pin(refuse_stale_save(link, tx, statement)).await
        {
            return Box::pin(fail_wait(link, tx, error)).await.map(|()| Attempt::Answered);
        }
        match route {
            // These stages may ask for another run. The `bool` of `read_in_global` says whether the read locks rows.
            Route::Write => return run_write(link, tx, statement, rerun).await,
            Route::Read(_) if is_global => return read_in_global(link, tx, statement, false, rerun).await,
            Route::Read(_) => return read_in_local(link, tx, statement, rerun).await,
            Route::LockingRead if is_global => return read_in_global(link, tx, statement, true, rerun).await,
            Route::LockingRead => return Box::pin(lock_in_local(link, tx, statement, rerun)).await,
            Route::Unparsed => return Box::pin(run_unanalysed(link, tx, statement, rerun)).await,
            Route::Oversized => return Box::pin(run_oversized(link, tx, statement, rerun)).await,

            // These two lead to another route. The first ends a transaction that the proxy has aborted. The second chooses by
            // whether the statement names a function or view that writes or locks.
            Route::EndsAborted(then) => {
                link.state.abort_acknowledged();
                return Box::pin(self.follow(then, statement, rerun)).await;
            }
            Route::BySideEffect(routes) => {
                let [without, with] = &**routes;
                let has_none = side_effect(link, &statement.sql).await? == SideEffect::Nothing;
                return Box::pin(self.follow(if has_none { without } else { with }, statement, rerun)).await;
            }

            // The others always run once.
            Route::Relay(_) => drop(tx.relay(link, command).await?),
            Route::Rollback => tx.relay_rollback(link, command).await?,
            Route::Savepoint(savepoint) => tx.relay_savepoint(link, command, savepoint.clone()).await?,
            Route::Control(control) => self.run_control(control, command).await?,
            Route::Split(parts) => self.run_multi_statement(statement, parts).await?,
            Route::Refuse(failure) => link.fail(failure).await?,
            Route::Commit(_) => run_commit(link, tx, statement).await?,
            Route::Uncaptured => run_in_xa(link, tx, statement).await?,
            Route::Call => Box::pin(run_call(link, tx, statement)).await?,
            Route::Bulk => Box::pin(run_bulk(link, tx, statement)).await?,
            Route::Unknown(what) => refuse_unknown(link, statement, what).await?,
            Route::CheckAndCommit(how) => run_committing(link, tx, statement, how.clone()).await?,
            Route::Fenced => Box::pin(run_fenced(link, tx, statement)).await?,
            Route::Ddl(taken) => Box::pin(run_ddl(link, tx, command, taken.clone())).await?,
            Route::XaEnd => run_xa_end(link, tx, command).await?,
        }
        Ok(Attempt::Answered)
    }
}
