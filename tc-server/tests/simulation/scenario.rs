//! One run from start to finish: its coordinators, proxies, databases and clients.

mod callbacks;
mod owners;

use crate::bugs::Bug;
use crate::checker::Checker;
use crate::client::{BUDGET, DECISION};
use crate::coordinators::Coordinators;
use crate::database::{Database, HOT_ROWS, ROWS, Writer};
use crate::environment::Env;
use crate::faults::{self, Faults};
use crate::proxy::{Ended, Proxy};
use crate::targets::Targets;
use atone_protocol::messages::{Answer, Request};
use atone_protocol::{Refusal, TxStatus, Xid};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::runtime::{Builder, RngSeed};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// Nodes of the cluster.
pub(crate) const NODES: usize = 3;
/// Databases.
pub(crate) const DATABASES: usize = 2;
/// Proxies. Each reaches all databases.
const PROXIES: usize = 2;
const CLIENTS: usize = 8;
/// Global transactions start to write to another table this often.
const NEW_TABLE_EVERY: Duration = Duration::from_millis(1_300);
/// How long faults are injected, in milliseconds.
const FAULT_PERIOD: std::ops::Range<u64> = 6_000..16_000;
const SUCCESSIONS: Duration = Duration::from_secs(90);
/// How long all work may take to finish after the last fault.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(90);
/// The steps between two full invariant checks when nothing changes. No message is faster than one step.
const CHECK_EVERY: u32 = 20;
const STEP: Duration = Duration::from_millis(1);

/// All components of a run.
pub(crate) struct Scenario {
    pub env: Arc<Env>,
    pub checker: Arc<Checker>,
    pub coordinators: Arc<Coordinators>,
    pub databases: Vec<Arc<Database>>,
    pub targets: Arc<Targets>,
    proxies: Mutex<Vec<Arc<Proxy>>>,
    closed: AtomicBool,
    /// Held during a membership change.
    pub members: tokio::sync::Mutex<()>,
}

/// What runs have done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Work {
    pub committed: usize,
    pub rolled_back: usize,
    pub xa_branches: usize,
    pub tcc_branches: usize,
    pub sagas: usize,
    pub messages: usize,
    pub dead_owners: usize,
}

impl Work {
    /// Each count with its name.
    pub(crate) fn counts(&self) -> [(usize, &'static str); 7] {
        [
            (self.committed, "commits"),
            (self.rolled_back, "rollbacks"),
            (self.xa_branches, "XA branches"),
            (self.tcc_branches, "TCC branches"),
            (self.sagas, "sagas"),
            (self.messages, "messages"),
            (self.dead_owners, "rollbacks for dead owners"),
        ]
    }
}

/// The result of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub work: Work,
    /// The number of trace lines, and their hash.
    pub trace: (u64, u32),
    /// The violated invariant, and the last trace lines.
    pub violation: Option<(String, String)>,
}

/// Runs one seed.
pub(crate) fn run(seed: u64, fault_mode: Faults, bug: Option<Bug>, verbose: bool) -> Outcome {
    let mut builder = Builder::new_current_thread();
    let builder = builder.enable_time().start_paused(true).rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()));
    let runtime = builder.build().expect("a runtime");
    runtime.block_on(async {
        let env = Env::new(seed, bug, verbose);
        let work = Scenario::run(&env, fault_mode).await;
        let violation = env.violation().map(|what| (what, env.trace_tail()));
        Outcome { work, trace: env.trace(), violation }
    })
}

impl Scenario {
    async fn run(env: &Arc<Env>, fault_mode: Faults) -> Work {
        let coordinators = Coordinators::new(env, NODES);
        let checker = Checker::new(env, &coordinators);
        let databases: Vec<_> = (0..DATABASES).map(|number| Database::new(env, &checker, number)).collect();
        checker.watch(&databases);
        coordinators.set_checker(&checker);
        let targets = Targets::new(env, &checker, &databases);
        coordinators.set_targets(&targets);
        coordinators.form(NODES).await;
        let begin = |number| Proxy::start(number, (env, &checker), &coordinators, &databases);
        let proxies = Mutex::new((0..PROXIES).map(begin).collect());
        let (env, closed) = (Arc::clone(env), AtomicBool::new(false));
        let scenario = Arc::new(Self {
            env,
            checker,
            coordinators,
            databases,
            targets,
            proxies,
            closed,
            members: tokio::sync::Mutex::default(),
        });
        let dead_owners = scenario.clone().drive(fault_mode).await;
        let (committed, rolled_back, xa_branches) = scenario.checker.final_check();
        let (tcc_branches, sagas) = scenario.targets.participant.final_check();
        Work {
            committed,
            rolled_back,
            xa_branches,
            tcc_branches,
            sagas,
            dead_owners,
            messages: scenario.targets.consumer.final_check(),
        }
    }

    /// Returns how many transactions have ended with their owners.
    async fn drive(self: Arc<Self>, fault_mode: Faults) -> usize {
        let watched = Arc::clone(&self);
        let watch = async move {
            while watched.env.violation().is_none() {
                watched.checker.check();
                for _ in 0..CHECK_EVERY {
                    sleep(STEP).await;
                    watched.checker.check_if_changed();
                }
            }
        };
        let clients = (0..CLIENTS).map(|_| {
            let client = Arc::clone(&self);
            tokio::spawn(async move { client.run_client().await })
        });
        let mut clients: Vec<_> = clients.collect();
        clients.extend(
            (0..DATABASES).map(|database| tokio::spawn(Arc::clone(&self).run_local_writer(database))),
        );
        if self.env.mix.views {
            tokio::spawn(Arc::clone(&self).start_local_writes());
        }
        tokio::spawn(Arc::clone(&self).run_operator());
        tokio::spawn(crate::copy::run(Arc::clone(&self), PROXIES));
        let owner = tokio::spawn(Arc::clone(&self).run_owner());
        let workload = async {
            let long = match fault_mode {
                Faults::Any => self.env.ms(FAULT_PERIOD),
                Faults::Successions | Faults::Returns => SUCCESSIONS,
            };
            let _ = timeout(long, faults::inject(&self, fault_mode)).await;
            self.env.log(|| "faults stop".to_owned());
            self.env.stop_faults();
            faults::recover(&self);
            self.closed.store(true, Ordering::Relaxed);
            for client in clients {
                let _ = client.await;
            }
            let is_abandoned = owner.await.expect("the owner does not panic");
            self.drain().await;
            usize::from(is_abandoned)
        };
        // Stop at the first violation.
        tokio::select! {
            biased;
            () = watch => 0,
            dead_owners = workload => dead_owners,
        }
    }

    /// Checks liveness: without faults, all work finishes.
    async fn drain(&self) {
        let begun = Instant::now();
        while let Some(left) = self.checker.unfinished() {
            if begun.elapsed() > DRAIN_TIMEOUT {
                return self.env.violate(|| format!("work does not finish: {left}"));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// A random proxy.
    pub(crate) fn proxy(&self) -> Arc<Proxy> {
        let number = self.env.random(0..PROXIES);
        Arc::clone(&self.proxies.lock().unwrap_or_else(PoisonError::into_inner)[number])
    }

    /// Replaces a proxy with a new process.
    pub(crate) fn restart_proxy(&self, number: usize) {
        let new = Proxy::start(number, (&self.env, &self.checker), &self.coordinators, &self.databases);
        self.proxies.lock().unwrap_or_else(PoisonError::into_inner)[number] = new;
    }

    /// All proxies, including dead ones.
    pub(crate) fn all_proxies(&self) -> Vec<Arc<Proxy>> {
        self.proxies.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The row of the table that global transactions have started to write to last.
    fn newest_row(&self) -> usize {
        (HOT_ROWS + self.env.age().div_duration_f64(NEW_TABLE_EVERY) as usize).min(ROWS - 1)
    }

    fn any_row(&self) -> usize {
        if self.env.mix.leases && self.env.with_percent(20) {
            self.newest_row()
        } else {
            self.env.random(0..HOT_ROWS)
        }
    }

    /// Writes to the newest table, before and after it is enlisted.
    async fn run_local_writer(self: Arc<Self>, database: usize) {
        while self.env.mix.leases && !self.closed.load(Ordering::Relaxed) {
            sleep(self.env.ms(1..200)).await;
            let (proxy, by, row) = (self.proxy(), self.env.random(0..1 << 40), self.newest_row());
            let writer = Arc::clone(&proxy);
            through(&proxy, async move { writer.write(by, database, row).await }).await;
        }
    }

    /// Starts local writes without waiting for their end. When a proxy stops hearing from the leader, the other clients are soon
    /// stuck in it. These writes still arrive after its lease has expired.
    async fn start_local_writes(self: Arc<Self>) {
        while !self.closed.load(Ordering::Relaxed) {
            let proxy = self.proxy();
            let by = self.env.random(0..1 << 40);
            let database = self.env.random(0..DATABASES);
            let row = self.any_row();
            Arc::clone(&proxy).run(async move {
                proxy.write(by, database, row).await;
            });
            sleep(self.env.ms(1..200)).await;
        }
    }

    async fn run_client(self: Arc<Self>) {
        let mut number = 0;
        while !self.closed.load(Ordering::Relaxed) {
            sleep(self.env.ms(1..150)).await;
            number += 1;
            let (database, row) = (self.env.random(0..DATABASES), self.any_row());
            let what = self.env.random(0..if self.env.mix.targets { 120 } else { 100 });
            let proxy = self.proxy();
            match what {
                0..70 => self.global_transaction().await,
                70..85 => {
                    let by = self.env.random(0..1 << 40) + number;
                    let writer = Arc::clone(&proxy);
                    through(&proxy, async move { writer.write(by, database, row).await }).await;
                }
                85..93 => {
                    let reader = Arc::clone(&proxy);
                    through(&proxy, async move { reader.lock_and_read(database, row).await }).await;
                }
                100..110 => self.run_saga().await,
                110.. => {
                    let publisher = Arc::clone(&proxy);
                    through(&proxy, async move { publisher.post(database, None).await }).await;
                }
                _ => {
                    let reader = Arc::clone(&proxy);
                    through(&proxy, async move { reader.read(database).await }).await;
                }
            }
        }
    }

    /// Runs one global transaction.
    async fn global_transaction(&self) {
        let xid = self.env.new_xid().with_strict_option(self.env.with_percent(30).then_some(true));
        let (timeout, proxy) = (self.env.ms(1_000..8_000), self.proxy());
        let beginner = Arc::clone(&proxy);
        if through(&proxy, async move { beginner.begin(xid, timeout, "").await }).await != Some(true) {
            return;
        }
        // Another session joins. The proxy's client checks the answer.
        if self.env.with_percent(30) {
            self.request(Request::StatusOf { xid }, BUDGET).await;
        }
        if self.env.mix.targets && self.env.with_percent(10) {
            // The client does not wait for this local transaction.
            let (proxy, database) = (self.proxy(), self.env.random(0..DATABASES));
            Arc::clone(&proxy).run(async move { proxy.post(database, Some(xid)).await });
        }
        if self.env.mix.views && self.env.with_percent(30) {
            self.load(xid).await;
        }
        let may_commit = !(self.env.mix.targets && self.env.with_percent(30)) || self.run_tcc(xid).await;
        for _ in 0..self.env.random(1..=3) {
            if !self.run_branch(xid).await && self.env.with_percent(70) {
                break;
            }
        }
        if self.env.with_percent(25) {
            // A service responds, and commits afterwards.
            let (proxy, (responded, response)) = (self.proxy(), oneshot::channel());
            let (of, row) = ((xid, proxy.new_branch_id()), (self.env.random(0..DATABASES), self.any_row()));
            self.checker.write_ended(xid, row.0, false);
            Arc::clone(&proxy).run(async move { proxy.late_branch(of, row, responded).await });
            let _ = response.await;
        }
        // The client pauses.
        if self.env.with_percent(15) {
            sleep(self.env.ms(1..3_000)).await;
        }
        match self.env.random(0..100) {
            0..75 if may_commit => self.commit(xid).await,
            0..90 => {
                let wait = self.env.ms(1..5_000);
                let request = Request::Rollback { xid, reason: String::new(), by: "app".into(), wait };
                self.check_reply(xid, self.request(request, DECISION).await);
            }
            // The client dies, and the transaction times out.
            _ => {}
        }
    }

    /// Loads a row in a global transaction.
    async fn load(&self, xid: Xid) {
        let database = self.env.random(0..DATABASES);
        let row = self.any_row();
        let proxy = self.proxy();
        let reader = Arc::clone(&proxy);
        if let Some(Some(value)) = through(&proxy, async move { reader.load(xid, database, row).await }).await
        {
            self.checker.loaded(xid, row, value);
        }
    }

    /// Begins and commits a transaction that needs no lock. Returns whether it has committed.
    pub(crate) async fn commit_empty(&self) -> bool {
        let (xid, proxy) = (self.env.new_xid(), self.proxy());
        if !proxy.begin(xid, DECISION, "").await {
            return false;
        }
        self.checker.requests_commit(xid);
        let answer = proxy.call(Request::Commit { xid, by: "app".into(), only_own: false }, DECISION).await;
        matches!(answer, Some(Answer::Status(TxStatus::Committed, _))) && self.check_reply(xid, answer)
    }

    async fn request(&self, request: Request, budget: Duration) -> Option<Answer> {
        let proxy = self.proxy();
        let asked = Arc::clone(&proxy);
        through(&proxy, async move { asked.call(request, budget).await }).await.flatten()
    }

    async fn commit(&self, xid: Xid) {
        self.checker.requests_commit(xid);
        for _ in 0..4 {
            let answer =
                self.request(Request::Commit { xid, by: "app".into(), only_own: false }, DECISION).await;
            if self.check_reply(xid, answer) {
                return;
            }
        }
    }

    /// Returns whether the reply has a final status, and checks that status.
    fn check_reply(&self, xid: Xid, answer: Option<Answer>) -> bool {
        let status = match answer {
            Some(Answer::Status(status, _) | Answer::Refused(Refusal::Finished { status, .. })) => status,
            Some(Answer::Refused(Refusal::RollbackOnly { .. })) => TxStatus::RollingBack,
            _ => return false,
        };
        match status {
            TxStatus::Committed => self.checker.answered(xid, true),
            TxStatus::RollingBack | TxStatus::RolledBack | TxStatus::Blocked => {
                self.checker.answered(xid, false)
            }
            TxStatus::Active => return false,
        }
        true
    }

    /// Runs a branch, with some retries. Returns whether it committed locally.
    async fn run_branch(&self, xid: Xid) -> bool {
        let mut id = self.proxy().new_branch_id();
        for _ in 0..3 {
            let database = self.env.random(0..DATABASES);
            let rows: BTreeSet<usize> = (0..self.env.random(1..=2)).map(|_| self.any_row()).collect();
            let rows: Vec<usize> = rows.into_iter().collect();
            let wrote: Vec<_> = rows.iter().map(|row| (database, *row)).collect();
            let proxy = self.proxy();
            let writer = Arc::clone(&proxy);
            let branch = async move { writer.branch((xid, id), database, &rows).await };
            let ended = through(&proxy, branch).await;
            self.env.log(|| format!("{} writes {wrote:?}: {ended:?}", Writer::Branch(xid, id)));
            self.checker.write_ended(xid, database, ended == Some(Ended::Failed));
            match ended {
                Some(Ended::Committed) => {
                    self.checker.branch_committed((xid, id), wrote);
                    return true;
                }
                Some(Ended::Failed) => {
                    self.checker.failed((xid, id));
                    if !self.env.with_percent(50) {
                        return false;
                    }
                }
                Some(Ended::Unknown) | None => return false,
            }
            // Each attempt has its own branch id.
            if !self.env.has(Bug::SameBranchAgain) {
                id = proxy.new_branch_id();
            }
        }
        false
    }
}

/// Runs work in a proxy. Returns `None` if the proxy dies first.
async fn through<T: Send + 'static>(
    proxy: &Proxy,
    what: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (done, result) = oneshot::channel();
    proxy.run(async move {
        let _ = done.send(what.await);
    });
    result.await.ok()
}
