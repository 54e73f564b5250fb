//! Job queues. Every usual claim takes a free job. It never takes one that is undone, and gets no error because of one.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::traffic::Traffic;
use super::{Checked, Failures, same};
use atone_tests::servers::Kind;
use atone_tests::tier;
use atone_tests::wait::{self, Deadline, POLL_INTERVAL};
use futures_util::future::join_all;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

const TABLES: [&str; 6] = [
    "CREATE TABLE job (id INT PRIMARY KEY, worker INT, due INT DEFAULT 0)",
    "CREATE INDEX by_worker ON job (worker, id)",
    "CREATE TABLE task (id INT PRIMARY KEY)",
    "CREATE TABLE ready (job INT PRIMARY KEY, FOREIGN KEY (job) REFERENCES task (id) ON DELETE CASCADE)",
    "CREATE TABLE claimed (job INT PRIMARY KEY, FOREIGN KEY (job) REFERENCES task (id) ON DELETE CASCADE)",
    "CREATE TABLE heartbeat (id INT PRIMARY KEY)",
];
const FUNCTION: &str = "CREATE FUNCTION take_job(who int) RETURNS SETOF int LANGUAGE plpgsql AS $$ BEGIN RETURN QUERY \
    WITH one AS (SELECT id FROM job WHERE worker IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED) \
    UPDATE job SET worker = who FROM one WHERE job.id = one.id RETURNING job.id; END $$";
const RESET: &str = "DELETE FROM job | DELETE FROM task | DELETE FROM heartbeat | INSERT INTO job (id) VALUES (2), (3), (4) \
    | INSERT INTO task SELECT id FROM job | INSERT INTO ready SELECT id FROM job";
const NEXT: &str =
    "SELECT id FROM job WHERE worker IS NULL AND due <= {5} ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";

/// In its SQL, `<next>` stands for `NEXT`, `<worker>` for the worker's number, and `<job>` for the key of the job.
#[derive(Clone, Copy, Debug)]
struct Claim {
    sql: &'static str,
    /// What follows a `SELECT` in its transaction.
    then: Option<&'static str>,
    level: &'static str,
    /// The table of the jobs. A `task` also has a row in `ready` or in `claimed`.
    table: &'static str,
}

impl Claim {
    fn all(kind: Kind) -> Vec<Self> {
        let single = |sql| Self { sql, then: None, level: "READ COMMITTED", table: "job" };
        let select =
            Self { then: Some("UPDATE job SET worker = {<worker>} WHERE id = {<job>}"), ..single("<next>") };
        let ready = Self {
            then: Some("INSERT INTO claimed VALUES ({<job>}) | DELETE FROM ready WHERE job = {<job>}"),
            table: "task",
            ..single("SELECT job FROM ready ORDER BY job LIMIT 1 FOR UPDATE SKIP LOCKED")
        };
        let mut all = vec![select, ready];
        if kind.is_postgres() {
            let sql =
                "SELECT *, xmin FROM job WHERE worker IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
            all.push(Self { sql, level: "REPEATABLE READ", ..select });
            all.extend([
                "UPDATE job SET worker = {<worker>} WHERE id = (<next>) RETURNING id",
                "WITH one AS (<next>) UPDATE job j SET worker = {<worker>} FROM one WHERE j.id = one.id RETURNING j.id",
                "UPDATE job j SET worker = {<worker>} FROM (<next>) one WHERE j.id = one.id RETURNING j.id",
                "SELECT * FROM take_job({<worker>})",
            ].map(single));
        } else {
            all.push(Self { level: "REPEATABLE READ", ..select });
            all.extend([
                "UPDATE job SET worker = {<worker>} WHERE worker IS NULL AND due <= {5} ORDER BY id LIMIT 1",
                "UPDATE job j JOIN (<next>) one ON j.id = one.id SET worker = {<worker>}",
                "UPDATE job SET worker = {<worker>} WHERE id = (SELECT id FROM (<next>) one)",
            ].map(single));
        }
        if kind == Kind::MySql {
            all.push(single(
                "WITH one AS (<next>) UPDATE job j JOIN one ON j.id = one.id SET worker = {<worker>}",
            ));
        }
        all
    }

    fn skips(self) -> bool {
        !self.sql.ends_with("LIMIT 1")
    }

    fn enqueue(self, job: u32) -> String {
        let ready = (self.table == "task").then(|| format!(" | INSERT INTO ready VALUES ({job})"));
        format!("INSERT INTO {} (id) VALUES ({job}){}", self.table, ready.unwrap_or_default())
    }

    /// Returns the job, if it found one. `begin` is what starts its transaction, unless it runs in autocommit.
    async fn take(self, client: &mut Client, worker: u32, begin: Option<&str>) -> Checked<Option<u32>> {
        let begin = begin.or(self.then.and(Some("BEGIN")));
        let expand = |sql: &str| sql.replace("<next>", NEXT).replace("<worker>", &worker.to_string());
        if let Some(begin) = begin {
            client.run(begin).await?;
        }
        let mut answer = client.run(&expand(self.sql)).await?;
        if let (Some(then), Some(row)) = (self.then, answer.rows.first()) {
            client.run(&expand(then).replace("<job>", &row[0])).await?;
        }
        if begin.is_some() {
            client.run("COMMIT").await?;
        }
        if answer.count > 0 && answer.rows.is_empty() {
            answer = client.run(&expand("SELECT id FROM job WHERE worker = <worker>")).await?;
        }
        Ok(answer.rows.first().map(|row| row[0].parse().expect("a key is a number")))
    }
}

async fn start(kind: Kind) -> (Cluster, Client) {
    Cluster::start(kind, &[&TABLES[..], if kind.is_postgres() { &[FUNCTION] } else { &[] }].concat()).await
}

pub(crate) async fn a_claim_takes_a_free_job(kind: Kind) {
    let (cluster, mut direct) = start(kind).await;
    let mut failures = Failures::default();
    for (number, claim) in Claim::all(kind).into_iter().enumerate() {
        let taken = "UPDATE job SET worker = 9 WHERE id = 2 | DELETE FROM ready WHERE job = 2".to_owned();
        // What is undecided, the right job, and whether the claim may wait.
        let cases = [
            (claim.enqueue(1), 2, !claim.skips()),
            (claim.enqueue(9), 2, false),
            (taken, if claim.skips() { 3 } else { 2 }, !claim.skips()),
        ];
        for (at, (held, right, may_wait)) in cases.into_iter().enumerate() {
            for variant in Variant::of_case(number * 3 + at) {
                direct.run(RESET).await.unwrap();
                let (holder, mut client) = (cluster.holding(&held).await, cluster.client(variant).await);
                client.set_level(claim.level).await;
                // Some claims are not the first statement of their transaction.
                let writes_first = variant.second_proxy && claim.level == "READ COMMITTED";
                let begin = if writes_first { "BEGIN | INSERT INTO heartbeat VALUES (1)" } else { "BEGIN" };
                let work = claim.take(&mut client, 1, variant.block.then_some(begin));
                let result = cluster.beside(holder, false, work).await.and_then(|(job, waited)| {
                    same("it waited", waited && !may_wait, false)?;
                    same("the job", job, Some(right))
                });
                let decided = client.decide(result.is_ok()).await;
                let owned =
                    direct.must("SELECT id FROM job WHERE worker > 0 UNION SELECT job FROM claimed").await;
                let stored = same("the claimed jobs", owned.concat(), vec![right.to_string()]);
                let case = format!("{} at {}\n    beside {held}, {variant:?}", claim.sql, claim.level);
                failures.record(case, result.and(decided).and(stored));
            }
        }
    }
    failures.assert_none();
}

/// The job's transaction rolls back between the claim's snapshot and its row lock. An undo at that moment would fail the claim.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_claim_at_repeatable_read_outlasts_an_undo_on_postgresql() {
    let claim = "SELECT id FROM job WHERE worker IS NULL AND NOT EXISTS (SELECT FROM heartbeat) \
        ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
    let (cluster, mut direct) = start(Kind::Pg15).await;
    for prepared in [false, true] {
        direct.run(RESET).await.unwrap();
        let mut holder = cluster.holding("INSERT INTO job (id) VALUES (1)").await;
        let mut worker = cluster.client(Variant { prepared, ..Variant::default() }).await;
        worker.set_level("REPEATABLE READ").await;
        // The server takes the snapshot, and then waits for this table.
        let mut locker = cluster.client(Variant::default()).await;
        locker.run("BEGIN | LOCK TABLE heartbeat").await.unwrap();
        let undo = async {
            let mut await_waiters = async |count: usize| {
                let waiters = "SELECT DISTINCT pid FROM pg_locks WHERE NOT granted";
                wait::until("sessions wait", async || {
                    same("waiters", direct.must(waiters).await.len(), count)
                })
                .await;
            };
            await_waiters(1).await;
            let mut rollback = std::pin::pin!(holder.decide(false));
            let undone = tokio::select! {
                decided = &mut rollback => Some(decided),
                () = await_waiters(2) => None,
            };
            locker.must("COMMIT").await;
            if let Some(decided) = undone { decided } else { rollback.await }.unwrap();
        };
        let (answer, ()) = tokio::join!(worker.transaction(claim), undo);
        assert_eq!(answer.unwrap().rows, [["2"]], "prepared {prepared}");
    }
}

pub(crate) async fn workers_run_each_committed_job_once(kind: Kind) {
    let (cluster, mut direct) = start(kind).await;
    let mut failures = Failures::default();
    // A plain read, a write with a join, and a routine or a write with LIMIT.
    let is_named = |claim: &Claim| {
        claim.sql == "<next>" && claim.level == "READ COMMITTED"
            || [" JOIN (", "WITH one", "take_job", "WHERE worker IS NULL AND due"]
                .iter()
                .any(|part| claim.sql.contains(part))
    };
    for claim in Claim::all(kind).into_iter().filter(|claim| tier::is_full() || is_named(claim)) {
        direct.run(RESET).await.unwrap();
        let (traffic, workers) = (Traffic::default(), Workers::default());
        let result =
            traffic.run(&cluster, |job| claim.enqueue(job), workers.run(&cluster, claim, &traffic)).await;
        let result = result.and_then(|()| {
            let (mut ran, kept) = (workers.ran.take(), traffic.kept.take());
            let undone: Vec<_> = ran.iter().filter(|job| **job > 4 && !kept.contains(job)).collect();
            same("undone jobs that ran", undone, Vec::new())?;
            ran.sort_unstable();
            same("a job that ran twice", ran.windows(2).find(|pair| pair[0] == pair[1]), None)
        });
        failures.record(format!("{} at {}", claim.sql, claim.level), result);
    }
    failures.assert_none();
}

/// Workers outside global transactions.
#[derive(Default)]
struct Workers {
    ran: RefCell<Vec<u32>>,
    stopped: Cell<bool>,
}

impl Workers {
    /// Polls until the jobs of the first orders have run, while more orders arrive.
    async fn run(&self, cluster: &Cluster, claim: Claim, traffic: &Traffic) -> Checked {
        let supervise = async {
            traffic.await_decided(tier::pick(20, 100)).await;
            let mut due: BTreeSet<u32> = traffic.kept.borrow().iter().copied().chain(2..=4).collect();
            let deadline = Deadline::new();
            while !due.is_empty() && !self.stopped.get() && !deadline.is_over() {
                tokio::time::sleep(POLL_INTERVAL).await;
                due.retain(|job| !self.ran.borrow().contains(job));
            }
            self.stopped.set(true);
            same("jobs that did not run", due, BTreeSet::new())
        };
        // At REPEATABLE READ, two workers conflict in one database too.
        let count = if claim.level == "READ COMMITTED" { 2 } else { 1 };
        let workers = (1..=count).map(async |worker| {
            self.poll(cluster, claim, worker).await.inspect_err(|_| self.stopped.set(true))
        });
        let (due, polls) = tokio::join!(supervise, join_all(workers));
        polls.into_iter().collect::<Checked>().and(due)
    }

    /// The first worker sends text in autocommit. The second prepares its statements, inside `BEGIN … COMMIT`.
    async fn poll(&self, cluster: &Cluster, claim: Claim, worker: u32) -> Checked {
        let second = worker == 2;
        let mut client =
            cluster.client(Variant { prepared: second, second_proxy: second, ..Variant::default() }).await;
        client.set_level(claim.level).await;
        while !self.stopped.get() {
            match claim.take(&mut client, worker, second.then_some("BEGIN")).await {
                Ok(Some(job)) => {
                    self.ran.borrow_mut().push(job);
                    let delete = format!("DELETE FROM {} WHERE id = {job}", claim.table);
                    while let Err(error) = client.run(&delete).await {
                        forgive_innodb_deadlock(error)?;
                    }
                }
                Ok(None) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(error) => forgive_innodb_deadlock(error)?,
            }
        }
        Ok(())
    }
}

/// Two workers get InnoDB's own deadlock now and then, also on direct connections. Atone's 1213 has its prefix.
fn forgive_innodb_deadlock(error: String) -> Checked {
    if error.starts_with("error 1213") && !error.contains("atone: ") { Ok(()) } else { Err(error) }
}
