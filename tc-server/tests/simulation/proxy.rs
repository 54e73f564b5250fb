//! A proxy model without SQL: phase one of a branch, phase two, and local readers and writers. It follows the proxy's
//! `txn` and `phase_two` modules, and talks to the real coordinators.

mod enlistment;
mod failed_writes;
mod loads;
mod local;
mod open_branch;
mod outbox;
mod phase_two;
mod primaries;
mod reservations;
mod xa;

use crate::bugs::Bug;
use crate::checker::{Checker, key};
use crate::client::{BUDGET, CoordinatorClient};
use crate::coordinators::Coordinators;
use crate::database::{Branch, Connection, Database, Image, Refused, Undo, Writer, table};
use crate::environment::{Env, while_alive};
use atone_protocol::messages::{Answer, Request, ToProxy};
use atone_protocol::owners::Presence;
use atone_protocol::{BranchId, Lineage, LockKey, Register, TxStatus, Xid};
use enlistment::Enlistment;
use primaries::Seen;
use reservations::Reservations;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// How long a local commit queues for global locks.
const LOCK_WAIT: Duration = Duration::from_millis(500);
/// How long the proxy tries to learn the outcome of a COMMIT whose reply was lost.
const IN_DOUBT: Duration = Duration::from_secs(10);
/// The most attempts of a checked read.
const READ_ATTEMPTS: usize = 5;

/// The outcome of a local transaction, as its client sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ended {
    /// It is committed.
    Committed,
    /// It is not committed, and never will be.
    Failed,
    /// The outcome is not known yet.
    Unknown,
}

/// One proxy process.
pub(crate) struct Proxy {
    pub number: usize,
    /// Cancelled when the process dies.
    pub alive: CancellationToken,
    env: Arc<Env>,
    checker: Arc<Checker>,
    databases: Vec<Arc<Database>>,
    /// By database.
    seen: Mutex<Vec<Seen>>,
    /// The last primary that was reported with no delay. Older reports in flight are dropped, as a real stream keeps
    /// order.
    overtook: Arc<[AtomicU64]>,
    client: CoordinatorClient,
    /// By database.
    enlistments: Vec<Enlistment>,
}

impl Proxy {
    /// Starts one.
    pub(crate) fn start(
        number: usize,
        (env, checker): (&Arc<Env>, &Arc<Checker>),
        coordinators: &Arc<Coordinators>,
        databases: &[Arc<Database>],
    ) -> Arc<Self> {
        env.log(|| format!("proxy {number} starts"));
        let me = Arc::new(Self {
            number,
            alive: CancellationToken::new(),
            env: Arc::clone(env),
            checker: Arc::clone(checker),
            databases: databases.to_vec(),
            seen: Mutex::new(
                databases
                    .iter()
                    .map(|db| Seen { epochs: db.epoch().into_iter().collect(), round: 0 })
                    .collect(),
            ),
            overtook: databases.iter().map(|_| AtomicU64::new(0)).collect(),
            client: CoordinatorClient::new((env, checker), coordinators, number),
            enlistments: databases.iter().map(|db| Enlistment::new(env, db.name())).collect(),
        });
        let (tasks, mut given) = mpsc::channel(512);
        let connector = Arc::clone(&me);
        me.run(async move { connector.client.keep(|| connector.resources(), tasks).await });
        if env.mix.views {
            let holder = Arc::clone(&me);
            me.run(async move { holder.client.keep_view_lease().await });
        }
        let worker = Arc::clone(&me);
        me.run(async move {
            while let Some(task) = given.recv().await {
                let performer = Arc::clone(&worker);
                match task {
                    ToProxy::Task(task) => worker.run(async move { performer.perform(task).await }),
                    ToProxy::Verdict(verdict) => {
                        worker.run(async move { performer.take_verdict(verdict).await })
                    }
                    ToProxy::DeadlockRequest(_)
                    | ToProxy::Sessions(_)
                    | ToProxy::Ping(_)
                    | ToProxy::Maintainer(..)
                    | ToProxy::Coverage(_)
                    | ToProxy::Outbox(_)
                    | ToProxy::DdlNotice(..) => {}
                }
            }
        });
        let watcher = Arc::clone(&me);
        me.run(async move { watcher.watch().await });
        let sweeper = Arc::clone(&me);
        me.run(async move { sweeper.sweep().await });
        for database in 0..databases.len() {
            if env.mix.targets {
                me.run(Arc::clone(&me).run_outbox(database));
                me.run(Arc::clone(&me).watch_waiting(database));
            }
            if env.mix.xa {
                me.run(Arc::clone(&me).sweep_prepared(database));
            }
            if env.mix.leases {
                let holder = Arc::clone(&me);
                me.run(async move { holder.enlistments[database].keep_lease(&holder.client).await });
            }
        }
        me
    }

    /// Spawns a task that dies with the process.
    pub(crate) fn run(&self, what: impl Future<Output = ()> + Send + 'static) {
        let alive = self.alive.clone();
        tokio::spawn(async move { while_alive(&alive, what).await });
    }

    /// Kills the process.
    pub(crate) fn die(&self) {
        self.env.log(|| format!("proxy {} dies", self.number));
        self.alive.cancel();
        self.client.close();
    }

    /// Removes guards and undone records of transactions that are finished.
    async fn sweep(&self) {
        loop {
            sleep(Duration::from_secs(1)).await;
            for database in &self.databases {
                let left: BTreeSet<Xid> =
                    database.inspect(|_, undo| undo.keys().map(|(xid, _)| *xid).collect());
                let mut finished = BTreeSet::new();
                for xid in left {
                    let answer = self.client.call(Request::StatusOf { xid }, BUDGET).await;
                    if let Some(Answer::Status(TxStatus::Committed | TxStatus::RolledBack, _)) = answer {
                        finished.insert(xid);
                    }
                }
                if !finished.is_empty() {
                    let _ = database.sweep(self.number, finished, self.env.has(Bug::SweepEarly)).await;
                }
            }
        }
    }

    /// Sends a client's request to the coordinator.
    pub(crate) async fn call(&self, request: Request, budget: Duration) -> Option<Answer> {
        self.client.call(request, budget).await
    }

    /// An owner's session begins or ends.
    pub(crate) fn report_owner(&self, owner: &str, mut presence: Presence) {
        if presence == Presence::Unknown && self.env.has(Bug::LostSessionEndsOwner) {
            presence = Presence::ClientEnded;
        }
        self.client.report_owner(owner.to_owned(), presence);
    }

    /// Begins a global transaction. Returns whether the application gets the xid.
    pub(crate) async fn begin(self: &Arc<Self>, xid: Xid, timeout: Duration, owner: &str) -> bool {
        let name = String::new();
        let request = match !owner.is_empty() || self.env.with_percent(80) {
            true => Request::PipelinedBegin {
                xid,
                name,
                timeout,
                creator: String::new(),
                owner: owner.to_owned(),
            },
            false => Request::Begin { xid, name, timeout },
        };
        if let Some(leader) = self.client.leader().filter(|_| self.env.has(Bug::XidBeforeAccepted)) {
            self.checker.begins.accepted(xid, &leader);
            let me = Arc::clone(self);
            self.run(async move { drop(me.call(request, BUDGET).await) });
            return true;
        }
        matches!(self.call(request, BUDGET).await, Some(Answer::Accepted | Answer::Done))
    }

    /// Runs an AT or an XA branch that writes these rows, and sometimes publishes a message.
    pub(crate) async fn branch(&self, of: Branch, database: usize, rows: &[usize]) -> Ended {
        let mut reservations = Reservations::new(self, Some(of.0), of.1.as_u64());
        let ended = match self.write_rows(of, database, rows, &mut reservations).await {
            Some(written) => self.phase_one(of, database, written).await,
            None => Ended::Failed,
        };
        drop(reservations);
        if ended == Ended::Failed && of.0.is_strict() {
            self.write_failed(of.0, database).await;
        }
        ended
    }

    /// The statements of a branch. `None`: one has failed.
    async fn write_rows(
        &self,
        of: Branch,
        database: usize,
        rows: &[usize],
        reservations: &mut Reservations<'_>,
    ) -> Option<(Connection, Vec<Image>)> {
        let connection = self.databases[database].begin(self.number).await.ok()?;
        let mut images = Vec::new();
        for row in rows {
            if self.env.mix.leases && self.env.with_percent(80) {
                self.enlistments[database].enlist(&self.client, table(*row)).await;
            }
            if !reservations.reserve(Writer::Branch(of.0, of.1), database, *row).await {
                connection.roll_back().await;
                return None;
            }
            let Ok(before) = connection.lock(*row).await else {
                connection.roll_back().await;
                return None;
            };
            let mut after = before.clone();
            after.push(Writer::Branch(of.0, of.1));
            if connection.write(*row, after.clone()).await.is_err() {
                return None;
            }
            images.push(Image { row: *row, before, after });
        }
        if self.env.mix.targets
            && self.env.with_percent(15)
            && self.publish(&connection, database, Some(of.0)).await.is_err()
        {
            connection.roll_back().await;
            return None;
        }
        Some((connection, images))
    }

    async fn phase_one(
        &self,
        of: Branch,
        database: usize,
        (connection, images): (Connection, Vec<Image>),
    ) -> Ended {
        // The client pauses while the rows stay locked.
        if self.env.with_percent(20) {
            sleep(self.env.ms(1..400)).await;
        }
        if self.env.mix.xa && self.env.with_percent(35) {
            return self.prepare(connection, of, database, images).await;
        }
        if !self.env.has(Bug::EnlistedNotRecorded) {
            self.databases[database].enlisted().extend(images.iter().map(|image| table(image.row)));
        }
        let register = self.register(of, database, &Vec::from_iter(images.iter().map(|image| image.row)));
        if self.env.has(Bug::CommitBeforeRegister) {
            let committed = self.commit(&connection, of, images).await;
            return match self.call(register, BUDGET).await {
                Some(Answer::Registered(_)) => {
                    self.finish_commit(committed, of, (database, false), connection).await
                }
                _ => Ended::Failed,
            };
        }
        match self.call(register, BUDGET + LOCK_WAIT).await {
            Some(Answer::Registered(_)) => {}
            answer => return self.give_up(connection, (of, database), answer).await,
        }
        self.stall().await;
        if self.env.has(Bug::ReportBeforeCommit) {
            self.report_commit(of, database, connection.epoch);
        }
        let committed = self.commit(&connection, of, images).await;
        self.finish_commit(committed, of, (database, false), connection).await
    }

    /// Ends a branch after this answer to its Register.
    async fn give_up(
        &self,
        connection: Connection,
        (of, database): (Branch, usize),
        answer: Option<Answer>,
    ) -> Ended {
        connection.roll_back().await;
        // Without a reply, the branch may still be registered.
        if answer.is_none() {
            self.failed(of, database).await;
        }
        Ended::Failed
    }

    /// Sometimes the whole process stalls, and then continues.
    async fn stall(&self) {
        if !self.env.faults_stopped() && self.env.with_percent(4) {
            sleep(self.env.ms(500..7_000)).await;
        }
    }

    /// The exclusive and the shared keys of a write.
    fn keys(&self, writer: Writer, rows: &[usize]) -> [Vec<LockKey>; 2] {
        [false, true].map(|shared| {
            rows.iter()
                .filter(|row| self.env.mix.is_counter_update(writer, **row) == shared)
                .map(|row| key(*row))
                .collect()
        })
    }

    fn register(&self, (xid, branch): Branch, database: usize, rows: &[usize]) -> Request {
        let [mut keys, shared] = self.keys(Writer::Branch(xid, branch), rows);
        let marker = |key: &LockKey| {
            LockKey::new(key.table(), "counter update", &branch.as_u64().to_be_bytes(), key.shown())
        };
        keys.extend(shared.iter().filter(|_| !self.env.has(Bug::CounterUnmarked)).map(marker));
        Request::Register(Register {
            undo_key: Some(atone_protocol::UndoKey([7; 16])),
            xid,
            branch,
            resource: self.databases[database].name(),
            lineage: Lineage::new(database as u64 + 1),
            keys,
            shared,
            wait: LOCK_WAIT,
            session: branch.as_u64(),
        })
    }

    async fn commit(&self, connection: &Connection, of: Branch, images: Vec<Image>) -> Result<(), Refused> {
        if self.env.has(Bug::RecordApart) {
            let apart = connection.beside().await?;
            apart.commit_with(of, images.clone(), false).await?;
        }
        let anyway = self.env.has(Bug::CommitWithoutRecord) || self.env.has(Bug::RecordApart);
        connection.commit_with(of, images, anyway).await
    }

    /// Handles the result of the COMMIT or PREPARE.
    async fn finish_commit(
        &self,
        committed: Result<(), Refused>,
        of: Branch,
        (database, is_xa): (usize, bool),
        connection: Connection,
    ) -> Ended {
        match committed {
            Ok(()) => {
                self.report_commit(of, database, connection.epoch);
                Ended::Committed
            }
            Err(Refused::No) => {
                connection.roll_back().await;
                self.failed(of, database).await;
                Ended::Failed
            }
            Err(Refused::Lost) if self.env.has(Bug::DoubtIsFailure) => {
                self.failed(of, database).await;
                Ended::Failed
            }
            Err(Refused::Lost) => {
                let epoch = connection.epoch;
                drop(connection);
                self.client.send(move |leader, _| leader.report_unconfirmed(of.0, of.1));
                self.resolve_in_doubt(of, (database, is_xa), epoch).await
            }
        }
    }

    /// The COMMIT's reply was lost. Only the guard insert can determine the outcome.
    async fn resolve_in_doubt(&self, of: Branch, (database, is_xa): (usize, bool), epoch: u64) -> Ended {
        let begun = Instant::now();
        while begun.elapsed() < IN_DOUBT {
            let resolved =
                if is_xa { self.resolve_xa(of, database).await } else { self.resolve(of, database).await };
            match resolved {
                Ok((true, now)) => {
                    self.report_commit(of, database, now);
                    return Ended::Committed;
                }
                Ok((false, now)) => {
                    // The global transaction may have committed since, which deletes the record.
                    match self.call(Request::StatusOf { xid: of.0 }, BUDGET).await {
                        Some(Answer::Status(TxStatus::Committed, _)) => return Ended::Committed,
                        Some(_) => {}
                        None => continue,
                    }
                    if now == epoch {
                        self.failed(of, database).await;
                    }
                    return Ended::Failed;
                }
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        }
        Ended::Unknown
    }

    fn report_commit(&self, (xid, branch): Branch, database: usize, epoch: u64) {
        let (name, primary) = (self.databases[database].name(), self.primary(epoch));
        self.report_writes((xid, branch), database);
        self.client.send(move |leader, _| leader.report_committed(xid, branch, &name, &primary));
    }

    /// The guard insert. Returns whether the branch is committed, and on which primary.
    async fn resolve(&self, of: Branch, database: usize) -> Result<(bool, u64), Refused> {
        let connection = self.databases[database].begin(self.number).await?;
        let epoch = connection.epoch;
        let committed = if connection.guard(of).await? {
            false
        } else {
            matches!(connection.record(of).await?, Some(Undo::Normal(_)))
        };
        connection.commit(Some(of)).await?;
        Ok((committed, epoch))
    }

    /// A new branch id.
    pub(crate) fn new_branch_id(&self) -> BranchId {
        BranchId::new(self.env.random(1..=u64::MAX))
    }
}
