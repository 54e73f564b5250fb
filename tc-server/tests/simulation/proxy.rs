//! A modelled proxy: DESIGN's protocol of a branch, phase two, and writers and readers outside global transactions, over the
//! real coordinators. What it does is what `proxy/src/branch/settle.rs` and `proxy/src/phase_two` do, without SQL.

mod outside;

use crate::bugs::Bug;
use crate::coordinators::Coordinators;
use crate::database::{Branch, By, Connection, Database, Image, Refused, Undo};
use crate::line::{BUDGET, Line};
use crate::truth::{Truth, key};
use crate::world::{World, while_alive};
use atone_protocol::messages::{Answer, Request, Resource};
use atone_protocol::{BranchId, Lineage, Register, Task, TaskKind, TaskOutcome, TxStatus, UndoMark, Xid};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// How long a local commit queues for global locks.
const LOCK_WAIT: Duration = Duration::from_millis(500);
/// How long a lost COMMIT is looked for.
const IN_DOUBT: Duration = Duration::from_secs(10);
/// A read is done again so often.
const AGAIN: usize = 5;

/// How a local transaction ended, as its client is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// It is committed.
    Committed,
    /// It is not, and never will be.
    Failed,
    /// Nobody knows yet.
    Unknown,
}

/// A proxy's process, from its start to its death.
pub struct Proxy {
    pub number: usize,
    /// Ends with the process.
    pub alive: CancellationToken,
    world: Arc<World>,
    truth: Arc<Truth>,
    databases: Vec<Arc<Database>>,
    /// The primary of each database, as it was last seen.
    seen: Mutex<Vec<u64>>,
    /// What was told at once has overtaken what was said before it, which can be no news any more: a stream keeps its order.
    overtook: Arc<[AtomicU64]>,
    line: Line,
    /// What the last read was told.
    mark: Mutex<Option<UndoMark>>,
}

impl Proxy {
    /// Starts one.
    pub fn start(
        number: usize,
        (world, truth): (&Arc<World>, &Arc<Truth>),
        coordinators: &Arc<Coordinators>,
        databases: &[Arc<Database>],
    ) -> Arc<Self> {
        world.tell(|| format!("proxy {number} starts"));
        let me = Arc::new(Self {
            number,
            alive: CancellationToken::new(),
            world: Arc::clone(world),
            truth: Arc::clone(truth),
            databases: databases.to_vec(),
            seen: Mutex::new(databases.iter().map(|db| db.life().unwrap_or_default()).collect()),
            overtook: databases.iter().map(|_| AtomicU64::new(0)).collect(),
            line: Line::new(world, coordinators, number),
            mark: Mutex::default(),
        });
        let (tasks, mut given) = mpsc::channel(512);
        let line = Arc::clone(&me);
        me.run(async move { line.line.keep(|| line.resources(), tasks).await });
        let worker = Arc::clone(&me);
        me.run(async move {
            while let Some(task) = given.recv().await {
                let performer = Arc::clone(&worker);
                worker.run(async move { performer.perform(task).await });
            }
        });
        let watcher = Arc::clone(&me);
        me.run(async move { watcher.watch().await });
        let sweeper = Arc::clone(&me);
        me.run(async move { sweeper.sweep().await });
        me
    }

    /// Runs something that dies with the process.
    pub fn run(&self, what: impl Future<Output = ()> + Send + 'static) {
        let alive = self.alive.clone();
        tokio::spawn(async move { while_alive(&alive, what).await });
    }

    /// Dies.
    pub fn die(&self) {
        self.world.tell(|| format!("proxy {} dies", self.number));
        self.alive.cancel();
        self.line.close();
    }

    /// How the coordinator is told of a primary.
    fn primary(&self, life: u64) -> String {
        let told = if self.world.has(Bug::OldPrimary) { 1 } else { life };
        format!("life {told}")
    }

    fn seen(&self, database: usize) -> u64 {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)[database]
    }

    fn resource(&self, database: usize, life: u64) -> Resource {
        let (name, lineage) = (self.databases[database].name(), Lineage::new(database as u64 + 1));
        Resource { name, primary: self.primary(life), lineage, address: String::new() }
    }

    fn resources(&self) -> Vec<Resource> {
        (0..self.databases.len()).map(|database| self.resource(database, self.seen(database))).collect()
    }

    /// It has found out who the primary is.
    pub fn sees(&self, database: usize, life: u64, at_once: bool) {
        {
            // A look that began before the failover may end behind it.
            let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
            if life < seen[database] {
                return;
            }
            seen[database] = life;
        }
        let resource = self.resource(database, life);
        if at_once {
            self.overtook[database].store(life, Relaxed);
            return self.line.say_at_once(|leader, id| leader.report_primary(id, resource));
        }
        let overtook = Arc::clone(&self.overtook);
        self.line.say(move |leader, id| {
            if life >= overtook[database].load(Relaxed) {
                leader.report_primary(id, resource);
            }
        });
    }

    /// Looks each second who the primaries are.
    async fn watch(&self) {
        loop {
            for (number, database) in self.databases.iter().enumerate() {
                if let Ok(connection) = database.begin(self.number).await {
                    let life = connection.life;
                    connection.roll_back().await;
                    self.sees(number, life, false);
                }
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Removes guards and undone records of transactions that are finished.
    async fn sweep(&self) {
        loop {
            sleep(Duration::from_secs(1)).await;
            for database in &self.databases {
                let left: BTreeSet<Xid> = database.look(|_, undo| undo.keys().map(|(xid, _)| *xid).collect());
                let mut finished = BTreeSet::new();
                for xid in left {
                    let answer = self.line.call(Request::StatusOf { xid }, BUDGET).await;
                    if let Some(Answer::Status(TxStatus::Committed | TxStatus::RolledBack, _)) = answer {
                        finished.insert(xid);
                    }
                }
                if !finished.is_empty() {
                    let _ = database.sweep(self.number, finished, self.world.has(Bug::SweepEarly)).await;
                }
            }
        }
    }

    /// Asks the coordinator on behalf of a client.
    pub async fn call(&self, request: Request, budget: Duration) -> Option<Answer> {
        self.line.call(request, budget).await
    }

    // ---- a branch

    /// A local transaction of a global one, which writes these rows.
    pub async fn branch(&self, of: Branch, database: usize, rows: &[usize]) -> Ended {
        let db = &self.databases[database];
        let Ok(connection) = db.begin(self.number).await else { return Ended::Failed };
        let mut images = Vec::new();
        for row in rows {
            let Ok(before) = connection.lock(*row).await else {
                connection.roll_back().await;
                return Ended::Failed;
            };
            let mut after = before.clone();
            after.push(By::Branch(of.0, of.1));
            if connection.write(*row, after.clone()).await.is_err() {
                return Ended::Failed;
            }
            images.push(Image { row: *row, before, after });
        }
        // The client thinks, and the rows stay locked.
        if self.world.now_and_then(20) {
            sleep(self.world.ms(1..400)).await;
        }
        let register = self.register(of, database, rows);
        if self.world.has(Bug::CommitBeforeRegister) {
            let committed = self.commit(&connection, of, images).await;
            return match self.call(register, BUDGET).await {
                Some(Answer::Registered(_)) => self.settle(committed, of, database, connection).await,
                _ => Ended::Failed,
            };
        }
        match self.call(register, BUDGET + LOCK_WAIT).await {
            Some(Answer::Registered(_)) => {}
            answer => {
                connection.roll_back().await;
                // No answer: it may be registered all the same.
                if answer.is_none() {
                    self.failed(of).await;
                }
                return Ended::Failed;
            }
        }
        // The whole process hangs for a while, and goes on as if nothing had happened.
        if !self.world.is_calm() && self.world.now_and_then(4) {
            sleep(self.world.ms(500..7_000)).await;
        }
        if self.world.has(Bug::HintBeforeCommit) {
            self.hint(of, database, connection.life);
        }
        let committed = self.commit(&connection, of, images).await;
        self.settle(committed, of, database, connection).await
    }

    fn register(&self, (xid, branch): Branch, database: usize, rows: &[usize]) -> Request {
        Request::Register(Register {
            xid,
            branch,
            resource: self.databases[database].name(),
            lineage: Lineage::new(database as u64 + 1),
            keys: rows.iter().map(|row| key(*row)).collect(),
            shared: Vec::new(),
            wait: LOCK_WAIT,
            session: 0,
        })
    }

    async fn commit(&self, connection: &Connection, of: Branch, images: Vec<Image>) -> Result<(), Refused> {
        if self.world.has(Bug::RecordApart) {
            let apart = connection.beside().await?;
            apart.commit_with(of, images.clone(), false).await?;
        }
        let anyway = self.world.has(Bug::CommitWithoutRecord) || self.world.has(Bug::RecordApart);
        connection.commit_with(of, images, anyway).await
    }

    /// What came of the COMMIT.
    async fn settle(
        &self,
        committed: Result<(), Refused>,
        of: Branch,
        database: usize,
        connection: Connection,
    ) -> Ended {
        match committed {
            Ok(()) => {
                self.hint(of, database, connection.life);
                Ended::Committed
            }
            Err(Refused::No) => {
                connection.roll_back().await;
                self.failed(of).await;
                Ended::Failed
            }
            Err(Refused::Lost) if self.world.has(Bug::DoubtIsFailure) => {
                self.failed(of).await;
                Ended::Failed
            }
            Err(Refused::Lost) => {
                let life = connection.life;
                drop(connection);
                self.find_out(of, database, life).await
            }
        }
    }

    /// The answer to a COMMIT was lost: only the guard insert can tell.
    async fn find_out(&self, of: Branch, database: usize, life: u64) -> Ended {
        let begun = Instant::now();
        while begun.elapsed() < IN_DOUBT {
            match self.resolve(of, database).await {
                Ok((true, now)) => {
                    self.hint(of, database, now);
                    return Ended::Committed;
                }
                Ok((false, now)) => {
                    // Somebody may have committed all of it since, after which the record is deleted.
                    match self.call(Request::StatusOf { xid: of.0 }, BUDGET).await {
                        Some(Answer::Status(TxStatus::Committed, _)) => return Ended::Committed,
                        Some(_) => {}
                        None => continue,
                    }
                    if now == life {
                        self.failed(of).await;
                    }
                    return Ended::Failed;
                }
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        }
        Ended::Unknown
    }

    fn hint(&self, (xid, branch): Branch, database: usize, life: u64) {
        let (name, primary) = (self.databases[database].name(), self.primary(life));
        self.line.say(move |leader, _| leader.report_committed(xid, branch, &name, &primary));
    }

    /// In the background, as whoever waits need not know.
    async fn failed(&self, (xid, branch): Branch) {
        self.truth.tells((xid, branch));
        self.call(Request::Failed { xid, branch }, BUDGET).await;
    }

    // ---- phase two

    /// The guard insert: is the branch committed? On which primary.
    async fn resolve(&self, of: Branch, database: usize) -> Result<(bool, u64), Refused> {
        let connection = self.databases[database].begin(self.number).await?;
        let life = connection.life;
        let committed = if connection.guard(of).await? {
            false
        } else {
            matches!(connection.record(of).await?, Some(Undo::Normal(_)))
        };
        connection.commit(Some(of)).await?;
        Ok((committed, life))
    }

    async fn perform(&self, task: Task) {
        let of = (task.xid, task.branch);
        let Some(database) = self.databases.iter().position(|db| db.name() == task.resource) else { return };
        let done = match task.kind {
            TaskKind::Resolve => self.resolve(of, database).await.map(|(committed, life)| {
                (if committed { TaskOutcome::Committed } else { TaskOutcome::Guarded }, life)
            }),
            TaskKind::Forget => {
                self.databases[database].forget(self.number, of).await.map(|life| (TaskOutcome::Done, life))
            }
            TaskKind::RollBack | TaskKind::Restore | TaskKind::Keep => self.undo(of, database, task.id).await,
            TaskKind::Look { .. } => return,
        };
        let (outcome, life) = done.unwrap_or((TaskOutcome::Retry("not now".to_owned()), 0));
        self.report(of, task.id, outcome, life);
    }

    fn report(&self, of: Branch, task: atone_protocol::TaskId, outcome: TaskOutcome, life: u64) {
        if let TaskOutcome::Blocked(why) = &outcome {
            self.world.violate(|| format!("the undo of {} is blocked: {why} (I4)", By::Branch(of.0, of.1)));
        }
        if !matches!(outcome, TaskOutcome::Retry(_)) {
            self.truth.tells(of);
        }
        let primary = self.primary(life);
        self.line.say(move |leader, id| leader.report(id, task, outcome, &primary));
    }

    /// Another branch of the transaction, if it has one there.
    fn another(&self, of: Branch, database: usize) -> Branch {
        let other = |(key, undo): (&Branch, &Undo)| {
            (key.0 == of.0 && *key != of && matches!(undo, Undo::Normal(_))).then_some(*key)
        };
        self.databases[database].look(|_, undo| undo.iter().find_map(other)).unwrap_or(of)
    }

    /// Undoes a branch: one local transaction.
    async fn undo(
        &self,
        of: Branch,
        database: usize,
        task: atone_protocol::TaskId,
    ) -> Result<(TaskOutcome, u64), Refused> {
        let connection = self.databases[database].begin(self.number).await?;
        let life = connection.life;
        let of = if self.world.has(Bug::AnyOrder) { self.another(of, database) } else { of };
        if self.world.has(Bug::NoGuard) {
            let record = connection.record(of).await?;
            if record.is_none() {
                connection.roll_back().await;
                return Ok((TaskOutcome::Done, life));
            }
        }
        if !connection.guard(of).await?
            && let Some(Undo::Normal(images)) = connection.record(of).await?
        {
            for Image { row, before, after } in images {
                let now = connection.lock(row).await?;
                if now == before {
                    continue;
                }
                if now != after {
                    connection.roll_back().await;
                    let why = format!("row {row} is {now:?}, and was left as {after:?}");
                    return Ok((TaskOutcome::Blocked(why), life));
                }
                connection.write(row, before).await?;
            }
            connection.set_record(of, Some(Undo::Undone)).await?;
        }
        if self.world.has(Bug::DoneBeforeUndone) {
            self.report(of, task, TaskOutcome::Done, life);
            sleep(Duration::from_millis(30)).await;
        }
        connection.commit(Some(of)).await?;
        Ok((TaskOutcome::Done, life))
    }

    /// A new branch of a transaction.
    pub fn draw(&self) -> BranchId {
        BranchId::new(self.world.any(1..=u64::MAX))
    }
}
