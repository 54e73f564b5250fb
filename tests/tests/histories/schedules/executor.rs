//! Runs steps in order. The next step starts when every running step has ended or is seen to wait for a lock.

use super::client::Client;
use super::coordinators::Coordinators;
use super::holds::Holds;
use super::lock_views::LockViews;
use super::schedule::{Action, Fault, Schedule, Scope, Statement, Step};
use super::trace::{Answer, Claim, Event, Trace};
use atone_tests::wait::Deadline;
use atone_tests::{Failure, Result};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The first and the longest pause between two reads of the lock views.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(4), Duration::from_millis(50));
/// A claim whose plan scans its table meets the proxy's own hold, which then gives way. Only a longer wait is one for another
/// transaction. This is shorter than the hold's time limit.
const HOLD_GIVES_WAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    Proxy,
    /// Without tags and decisions. A global rollback becomes a local one.
    Direct,
}

pub(crate) struct Executor<'a> {
    route: Route,
    /// By session. A running step owns its client.
    clients: &'a mut [Option<Client>],
    views: &'a mut LockViews,
    coordinators: &'a mut Coordinators,
    fault: Option<Fault>,
    holds: Holds<'a>,
    /// The table from which claims take rows.
    jobs: &'static str,
    queue: Vec<Step>,
    tasks: JoinSet<(Client, Event)>,
    /// By connection id.
    running: BTreeMap<u64, Step>,
    /// By transaction number.
    xids: BTreeMap<usize, String>,
    tick: usize,
    trace: Trace,
}

impl<'a> Executor<'a> {
    pub(crate) fn new(
        route: Route,
        clients: &'a mut [Option<Client>],
        views: &'a mut LockViews,
        coordinators: &'a mut Coordinators,
        holds: Holds<'a>,
        schedule: &Schedule,
        queue: Vec<Step>,
    ) -> Self {
        let (tasks, running, xids, trace) = Default::default();
        let jobs = schedule.tables[0];
        let fault = schedule.fault.filter(|_| route == Route::Proxy);
        Self {
            route,
            clients,
            views,
            coordinators,
            fault,
            holds,
            jobs,
            queue,
            tasks,
            running,
            xids,
            tick: 0,
            trace,
        }
    }

    pub(crate) async fn run(mut self) -> Result<Trace> {
        while !self.queue.is_empty() || !self.running.is_empty() {
            let mut grace = Duration::ZERO;
            if let Some(at) = self.next() {
                let step = self.queue.remove(at);
                grace = self.start(step).await;
            }
            self.settle(Instant::now() + grace).await?;
        }
        self.trace.events.sort_by_key(|event| event.start);
        Ok(self.trace)
    }

    /// The position of a decision that is due, or else of the first step of a free session.
    fn next(&self) -> Option<usize> {
        let free = (0..self.clients.len()).filter(|session| self.clients[*session].is_some());
        let heads =
            free.filter_map(|session| self.queue.iter().position(|step| step.transaction.session == session));
        heads.min_by_key(|at| {
            (self.queue[*at].action != Action::Decide || self.queue[*at].transaction.held, *at)
        })
    }

    /// Returns for how long a wait of this step does not count.
    async fn start(&mut self, step: Step) -> Duration {
        let transaction = step.transaction;
        let mut client = self.clients[transaction.session].take().expect("the session is free");
        let global = self.route == Route::Proxy && transaction.scope != Scope::Local;
        if global && !self.xids.contains_key(&transaction.number) {
            let xid = client.must("SELECT atone_create('schedule', 600000)").await.concat().concat();
            self.xids.insert(transaction.number, xid);
        }
        let statement = self.statement(&step);
        let discard = self.route == Route::Direct
            && transaction.scope == Scope::GlobalRollback
            && transaction.autocommit;
        let claim = (self.route == Route::Proxy && statement.skips()).then(|| {
            let alone = self.running.is_empty() && !self.trace.has_other_open(transaction.number);
            let held = alone.then(|| {
                LockViews::held_keys(self.coordinators, self.jobs, self.xids.get(&transaction.number))
            });
            Claim { held, taken: Vec::new() }
        });
        let meets_only_holds = claim.as_ref().is_some_and(|claim| claim.held.is_some());
        self.tick += 1;
        self.holds.begin(step.id);
        if let Some(fault) = self.fault.take_if(|fault| fault.step == step.id) {
            self.coordinators.elect(fault.election);
            self.trace.election = Some((self.tick, fault.election));
        }
        self.running.insert(client.id, step.clone());
        let start = self.tick;
        let decided_xid =
            self.xids.get(&transaction.number).filter(|_| step.action == Action::Decide).cloned();
        self.tasks.spawn(async move {
            let mut sql = statement.text();
            if discard {
                client.must("BEGIN").await;
                sql = format!("BEGIN; {sql}; ROLLBACK");
            }
            let mut answer = client.run(&statement).await;
            while answer.is_value("rolling_back") {
                answer = client.run(&statement).await;
            }
            if discard || answer.is_refusal() {
                client.must("ROLLBACK").await;
            }
            if let Some(xid) = decided_xid.filter(|_| answer.is_refusal()) {
                // The error of a commit can come before the end of its undo.
                let rollback = Statement::plain(format!("SELECT atone_rollback('{xid}')"));
                while client.run(&rollback).await.is_value("rolling_back") {}
            }
            (client, Event { step, sql, start, end: start, answer, claim })
        });
        if meets_only_holds { HOLD_GIVES_WAY } else { Duration::ZERO }
    }

    fn statement(&self, step: &Step) -> Statement {
        let number = step.transaction.number;
        let undone = step.transaction.scope == Scope::GlobalRollback || self.trace.is_undone(number);
        match &step.action {
            Action::Begin => Statement::plain("BEGIN"),
            Action::Run(statement) => {
                let tag =
                    self.xids.get(&number).map(|xid| format!(" /*atone_xid='{xid}'*/")).unwrap_or_default();
                Statement { template: format!("{}{tag}", statement.template), ..*statement }
            }
            Action::Commit if self.route == Route::Proxy || !undone => Statement::plain("COMMIT"),
            Action::Commit | Action::Rollback => Statement::plain("ROLLBACK"),
            Action::Decide => {
                let decision = if undone { "rollback" } else { "commit" };
                Statement::plain(format!("SELECT atone_{decision}('{}')", self.xids[&number]))
            }
        }
    }

    /// Returns when no step runs, or when all wait and another can start. Otherwise they are in a deadlock, which the
    /// server or Atone must break.
    async fn settle(&mut self, earliest: Instant) -> Result<()> {
        let (deadline, mut pause) = (Deadline::new(), POLL_INTERVALS.0);
        while !deadline.is_over() {
            if self.holds.are_active() {
                let stopped = self.stopped_steps().await;
                self.holds.release_due(&stopped);
            }
            match tokio::time::timeout(pause, self.tasks.join_next()).await {
                Ok(None) => return Ok(()),
                Ok(Some(ended)) => {
                    let (client, mut event) =
                        ended.map_err(|error| Failure::new(format!("{}{error}", self.trace)))?;
                    if let (Some(claim), Answer::Done { rows, .. }) = (&mut event.claim, &event.answer) {
                        claim.taken = self.views.written_keys(self.jobs, event.step.transaction.number).await;
                        claim.taken.extend(rows.iter().map(|row| row[0].clone()));
                    }
                    self.finish(client, event);
                }
                Err(_) if self.holds.are_active() => {}
                Err(_) if Instant::now() >= earliest && self.next().is_some() && self.all_wait().await => {
                    return Ok(());
                }
                Err(_) => pause = (pause * 2).min(POLL_INTERVALS.1),
            }
        }
        let running: Vec<_> = self.running.values().map(|step| self.statement(step).text()).collect();
        Err(Failure::new(format!("{}these steps do not end: {running:?}", self.trace)))
    }

    /// The ids of the steps that have ended, or wait for a lock in the database.
    async fn stopped_steps(&mut self) -> Vec<usize> {
        let waiting = self.views.in_database().await;
        let waiters = waiting.iter().filter_map(|connection| self.running.get(connection));
        let ended = self.trace.events.iter().map(|event| &event.step);
        waiters.chain(ended).map(|step| step.id).collect()
    }

    fn finish(&mut self, client: Client, event: Event) {
        let transaction = event.step.transaction;
        if event.answer.is_refusal() || event.step.action == Action::Rollback {
            self.queue.retain(|step| {
                step.transaction.number != transaction.number || step.action == Action::Decide
            });
        }
        self.running.remove(&client.id);
        self.clients[transaction.session] = Some(client);
        self.trace.events.push(Event { end: self.tick, ..event });
    }

    async fn all_wait(&mut self) -> bool {
        let waiting = self.views.in_database().await;
        // An undo runs on a connection of the proxy.
        let undo_waits = waiting.iter().any(|id| !self.running.contains_key(id));
        let mut global = None;
        self.running.iter().all(|(id, step)| {
            if step.action == Action::Decide {
                return match step.transaction.scope {
                    Scope::GlobalRollback => undo_waits,
                    Scope::GlobalCommit | Scope::Local => {
                        LockViews::commit_waits(self.coordinators, &self.xids[&step.transaction.number])
                    }
                };
            }
            waiting.contains(id)
                || self.route == Route::Proxy
                    && global.get_or_insert_with(|| LockViews::at_coordinator(self.coordinators)).contains(id)
        })
    }
}
