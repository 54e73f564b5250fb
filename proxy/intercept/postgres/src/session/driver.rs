//! Runs a statement, has it checked, and repeats it until it passes.
//!
//! Most statements are only queued in the session's pipeline of messages for the server. Their results are recorded when the
//! queue runs, and are checked at the commit. Some must be checked before the client sees their result, and can run again
//! unnoticed if the check fails:
//!
//! | Statement | It runs again if | Its check |
//! |---|---|---|
//! | A SKIP LOCKED read, or one that polls an empty job table | It has locked a row with a global lock | [`RepeatableRead`] |
//! | A read at `read_committed` | A row that it has read was undone | [`CheckedRead`] |
//! | A claim, which writes rows that it has chosen with SKIP LOCKED | It has taken an undecided job | [`Claim`] |
//!
//! [`Session::run_until_passed`] is the one loop for all of them, and one [`Budget`] bounds it. A claim may also have one of the
//! other two checks, which then comes first. A read *polls* an empty job table if it has a LIMIT, and no row matched when the
//! proxy reserved its rows. `RepeatableRead` is a read that can be repeated, and has nothing to do with the isolation level.
//!
//! Two repetitions begin only after the client's next message, and so come back to this module from outside. The proxy *predicts*
//! which table a name means from its last use, and confirms that with a query that goes with the write. A local write whose table
//! was mispredicted has not run, and is queued once more. An autocommit write whose commit has met a lock is replayed by `sync`.

use super::Session;
use crate::{
    capture::{RepeatableRead, end_prediction, release_prediction},
    isolation::{
        CheckedRead, Claim, Sources, await_sources, claimed_tables, confirm_side_effects, own_writes,
    },
    isolation::{advisory_locks, await_advisory_locks, checks_guards},
    link::{End, Link, Stop},
    round_trip::{Place, check_counters, report, send, send_statements},
    statement::{BlockRole, Execution},
    transaction::{Budget, RunVerdict, Transaction},
};
use atone_proxy_database::Hold;
use atone_proxy_io::boxed::boxed;
use atone_sql::postgres::Class;

/// What must check a queued statement before the client gets its result.
#[derive(Default)]
pub(super) enum Check<'a> {
    /// Nothing: the statement stays in the queue.
    #[default]
    None,
    /// The rows that a locking read has locked must have no global lock.
    LockedRows(Box<RepeatableRead<'a>>),
    /// The buffered reply must not depend on an undecided change.
    Reply(Box<CheckedRead>),
}

impl Check<'_> {
    /// Ends the check, because the statement will not run again under it. The service account releases any rows that it has
    /// locked for it.
    async fn end(&mut self) {
        if let Self::LockedRows(read) = std::mem::take(self) {
            Box::pin(read.end()).await;
        }
    }
}

/// What lasts from one run of a statement to the next.
#[derive(Default)]
struct Runs<'a> {
    /// The check of the latest run.
    check: Check<'a>,
    budget: Budget,
    /// The rows that a write only reads, if they must be checked after its last run.
    sources: Option<Sources>,
}

/// Tells the session's state of a statement that is about to run. `is_new` is false for a further Execute of a portal.
fn note_statement(link: &mut Link, txn: &mut Transaction, execution: &Execution, is_new: bool) {
    let statement = &execution.statement;

    // The write log reports failed writes to the coordinator, under the xid that the session has joined. A tag has been applied
    // before the statement gets here, so its xid need not be passed.
    let tagged_xid = None;
    txn.statement_begun(statement, tagged_xid);

    // A new statement may take its block's snapshot, whose moment is noted. That depends on its `block_role`, which says whether
    // it is a BEGIN, sets the isolation level, or is something else.
    let role = if is_new { statement.plan.traits.block_role } else { BlockRole::Other };
    link.block.statement_received(role);
    txn.note_snapshot(link, role);

    // Note whether the session may from here on keep a snapshot, or hold session-level advisory locks. The parameters count too,
    // since one may name an isolation level.
    if statement.plan.traits.may_set_level || statement.plan.traits.takes_advisory_locks {
        let values = Vec::from_iter(execution.bind.values.iter().flatten().flatten().copied());
        txn.reads.statement_sent(statement, &values);
    }
    if !execution.is_simple() {
        // The proxy answers a control statement itself.
        let reaches_server = !matches!(statement.class(), Class::Control(_));
        link.execute_received(reaches_server);
    }

    // The write log recognizes by these values whether the statement repeats a read that has failed.
    let values = || (statement.text.get(statement.values().lexed.body.clone()), &execution.bind.values);
    txn.binding.write_log.before_run(values);
}

impl Session {
    /// Runs one statement, from an Execute or a simple Query.
    pub(super) async fn run_statement(&mut self, execution: &Execution) -> Result<(), End> {
        let link = &mut self.link;
        let statement = &execution.statement;
        self.txn.binding.activity().set_running(statement.plan.clone());

        // A further Execute of a portal only fetches more rows.
        let is_new = link.portals.unfetched(&execution.bind.portal).is_none();
        note_statement(link, &mut self.txn, execution, is_new);

        // A statement that rollbacks have made fail or repeat several times in a row takes a *turn*: its tables are closed to new
        // global transactions while it runs. The wait for that may move to the server and take the block's snapshot there, so
        // it must follow `note_statement`.
        let mut turn = Ok(());
        if link.turn.begin_statement(&link.resource.undecided.streaks, statement.plan.clone()) {
            // A queued `BEGIN ISOLATION LEVEL` would fail behind that wait.
            Box::pin(send_statements(link, &mut self.txn)).await?;
            if link.can_run() {
                turn = self.txn.lock_check(link).take_turn().await;
            }
        }

        // Run it, and report its error if it has one.
        let mut ran = match turn {
            Ok(()) => self.drive(execution, is_new).await,
            Err(stopped) => Err(stopped.into()),
        };
        if ran.is_ok() && self.link.turn.is_taken() {
            // The statement may only be queued, and must run before its turn ends.
            ran = Box::pin(self.confirm_prediction()).await.map(drop).map_err(Stop::from);
        }
        self.link.turn.end_statement(&self.link.resource.undecided.streaks);
        self.conclude(ran).await?;
        self.txn.binding.write_log.after_run();
        Ok(())
    }

    /// Gives the client the error with which a stage has stopped.
    pub(super) async fn conclude(&mut self, ran: Result<(), Stop>) -> Result<(), End> {
        let Err(stop) = ran else { return Ok(()) };
        Box::pin(report(&mut self.link, &mut self.txn, stop)).await
    }

    /// Runs a statement with the waits and checks that go before and after it. `is_new` is false for a further Execute of a
    /// portal.
    async fn drive(&mut self, execution: &Execution, is_new: bool) -> Result<(), Stop> {
        let Self { link, txn, reads, .. } = self;

        // The functions that it calls may be newer than the proxy's copy of the catalog. A `Counted` statement is one that may
        // write rows which its text does not show.
        if is_new && matches!(execution.statement.class(), Class::Counted(_)) {
            Box::pin(confirm_side_effects(link, txn, &execution.statement)).await;
        }

        // A read cannot see what a prepared XA branch of its own global transaction has written.
        if is_new && txn.binding.may_miss_own_writes() {
            Box::pin(own_writes::check_read(link, txn, execution)).await?;
        }

        // At `read_committed` a write first waits for the rows that it will read, its *sources*. They are checked again after it
        // has run.
        let mut sources: Option<Sources> = None;
        if is_new && reads.is_enabled() {
            sources = boxed(|| await_sources(link, txn, reads, execution)).await?;
            link.proceed()?;
        }

        // A statement that reads tables with `SKIP LOCKED`, itself or in a routine, may be a claim. `proceed` stops here if a
        // message has failed meanwhile.
        let mut claim = None;
        if is_new && !claimed_tables(link, &execution.statement).is_empty() {
            claim = Box::pin(Claim::of(link, txn, execution)).await?.map(Box::new);
            link.proceed()?;
        }

        // A statement that takes transaction-level advisory locks must afterwards wait for the undecided transactions that have
        // held the same locks. The proxy finds the locks by listing all that the session holds after the statement. That list
        // would include older session-level locks, so those are listed first (`earlier_locks`) and left out. `checks_guards`:
        // this session's locks are compared with those of global transactions.
        let takes_locks = is_new
            && execution.statement.plan.traits.takes_transaction_locks
            && link.can_run()
            && checks_guards(link, txn);
        let mut earlier_locks = Vec::new();
        if takes_locks && txn.reads.may_hold_session_locks() {
            earlier_locks = Box::pin(advisory_locks(link, txn, Place::before_statement(link))).await?;
        }

        // However the runs end, the service account must release the rows that it has locked for them.
        let mut runs = Runs { sources, ..Runs::default() };
        let ran = self.run_until_passed(execution, claim.as_deref_mut(), &mut runs).await;
        runs.check.end().await;
        if let Some(claim) = &mut claim {
            Box::pin(claim.end_hold()).await;
        }
        ran?;

        // If the commit must search for changed rows, the statement's values show where to look first.
        if self.txn.writes.counters.are_expected() {
            self.txn.writes.note_values(execution);
        }
        if takes_locks {
            let Self { link, txn, reads, .. } = self;

            // `may_have_set`: the session may have changed its `atone.isolation`.
            Box::pin(await_advisory_locks(link, txn, &earlier_locks, reads.may_have_set())).await?;
        }

        // Run the queue, and check the sources. After a misprediction the write has been run anew, and was checked then.
        if let Some(sources) = runs.sources {
            let was_mispredicted = Box::pin(self.confirm_prediction()).await?;
            if !was_mispredicted {
                Box::pin(sources.check(&mut self.link, &mut self.txn, execution)).await?;
            }
        }
        Ok(())
    }

    /// Runs the statement until its check passes. A check says [`RunVerdict::RunAgain`] only while the budget lasts. After that
    /// it fails the statement, or leaves it to the commit.
    async fn run_until_passed<'a>(
        &mut self,
        execution: &'a Execution,
        mut claim: Option<&mut Claim>,
        runs: &mut Runs<'a>,
    ) -> Result<(), Stop> {
        loop {
            let verdict = match claim.as_deref_mut() {
                None => self.run_and_check(execution, runs).await?,
                Some(claim) => Box::pin(self.run_claim(claim, execution, runs)).await?,
            };
            match verdict {
                RunVerdict::Passed => return Ok(()),
                RunVerdict::RunAgain => {}
            }
            let Self { link, txn, .. } = self;

            // Count the failed run. After several, the statement takes a turn.
            if link.turn.begin_repeat(&link.resource.undecided.streaks) {
                txn.lock_check(link).take_turn().await?;
            }
        }
    }

    /// One run of a statement.
    async fn run_and_check<'a>(
        &mut self,
        execution: &'a Execution,
        runs: &mut Runs<'a>,
    ) -> Result<RunVerdict, Stop> {
        // The first run goes through all stages. A later one is queued by the check that has asked for it.
        match &runs.check {
            Check::None => runs.check = self.dispatch(execution, &mut runs.sources).await?,
            Check::LockedRows(read) => read.queue_again(&mut self.link, &mut self.txn),
            Check::Reply(read) => read.queue_again(&mut self.link),
        }
        let Self { link, txn, .. } = self;
        match &mut runs.check {
            Check::None => Ok(RunVerdict::Passed),
            Check::LockedRows(read) => Box::pin(read.check(link, txn, &mut runs.budget)).await,
            Check::Reply(read) => boxed(|| read.check(link, txn, &mut runs.budget)).await,
        }
    }

    /// One run of a claim, during a *hold*: the service account locks the undecided rows of the job table, so that the server
    /// skips them.
    async fn run_claim<'a>(
        &mut self,
        claim: &mut Claim,
        execution: &'a Execution,
        runs: &mut Runs<'a>,
    ) -> Result<RunVerdict, Stop> {
        // A run that the statement's own check has asked for continues under the same hold.
        if matches!(runs.check, Check::None) {
            claim.begin_run(&mut self.link, &mut self.txn, execution).await?;
        }
        let run = async {
            let verdict = Box::pin(self.run_and_check(execution, runs)).await?;
            if verdict == RunVerdict::Passed {
                // The claim's check needs all that it has written, so the queue must run now.
                if !self.link.skips() && self.txn.targets.prediction().is_some() {
                    self.confirm_prediction().await?;
                }
                self.link.proceed()?;
                check_counters(&mut self.link, &mut self.txn).await?;
            }
            Ok::<_, Stop>(verdict)
        };
        if Hold::during(&mut claim.hold, Box::pin(run)).await? == RunVerdict::RunAgain {
            return Ok(RunVerdict::RunAgain);
        }
        runs.check.end().await;
        claim.end_hold().await;
        claim.check(&mut self.link, &mut self.txn, execution, &mut runs.budget).await
    }

    /// Runs the queue. If a write's table was mispredicted, it queues the write again and returns true.
    pub(super) async fn confirm_prediction(&mut self) -> Result<bool, End> {
        // Queue the release of the savepoint by which a mispredicted write is taken back.
        release_prediction(&mut self.link, &self.txn);
        send(&mut self.link, &mut self.txn).await?;
        self.retry_if_mispredicted(false).await
    }

    /// Like [`Self::confirm_prediction`], once the queue has run. `synced`: a Sync followed it.
    pub(super) async fn retry_if_mispredicted(&mut self, synced: bool) -> Result<bool, End> {
        let Some(execution) = end_prediction(&mut self.link, &mut self.txn, synced).await? else {
            return Ok(false);
        };
        Box::pin(self.run_statement(&execution)).await?;
        Ok(true)
    }
}
