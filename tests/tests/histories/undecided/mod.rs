//! A seeded test that compares Atone with one database on which the other transaction is still open.
//!
//! Each case has an undecided change, a write or locking read beside it, and a decision. After at most one retry, the statement's
//! reply and the final rows must equal those of a direct run: beside the open transaction, or after its decision. There is no list
//! of expected waits.
//!
//! One seed gives one pair of tables. `ATONE_ORACLE_FROM` sets the first seed, `ATONE_ORACLE_SECONDS` runs further seeds for that long,
//! and `ATONE_ORACLE_RELEASE` names a directory with other programs to test.

mod client;
mod collations;
mod reads;
mod statements;
mod tables;
mod wrappers;

use atone_tests::servers::{binaries::Profile, database::SERVICE};
use atone_tests::{
    form::tagged,
    servers::{Coordinator, Database, Kind, Proxy, Release},
    session::{Rows, Session},
    tier,
};
use client::{Client, Reply, Sql};
use rand::{Rng, SeedableRng, rngs::StdRng};
use std::time::{Duration, Instant};
use tables::Tables;
use wrappers::Wrapped;

const CASES_PER_SEED: usize = 25;

/// The run stops after the seed in which this many cases have failed.
const MAX_FAILURES: usize = 25;

/// A statement that has not ended by then is taken to wait.
const PATIENCE: Duration = Duration::from_millis(700);

/// The errors that ask for a retry, and those with which the proxy refuses a statement.
const RETRYABLE: [&str; 3] = ["1213", "40001", "40P01"];
const REFUSED: [&str; 2] = ["1235", "0A000"];

/// The errors for a duplicate key. After any other error of a direct run, the generated case is invalid.
const DUPLICATE: [&str; 2] = ["1062", "23505"];

fn number(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is no number: {text}")))
}

/// An undecided change, a statement beside it, and the decision.
#[derive(Debug)]
struct Case {
    change: String,
    statement: Wrapped,
    commits: bool,
    is_global: bool,
    is_in_block: bool,
    /// The proxy of the statement. The change goes through the first.
    proxy: usize,
}

/// What the application can see of a run.
#[derive(Debug, PartialEq)]
struct Outcome {
    reply: Reply,
    rows: Rows,
}

#[derive(Debug, Default)]
struct Tally {
    compared: usize,
    waited: usize,
    retried: usize,
    refused: usize,
    invalid: usize,
    failures: Vec<String>,
}

/// The sessions of one seed.
struct Sessions<'a> {
    tables: &'a Tables,
    coordinator: &'a Coordinator,
    direct: Client,
    direct_holder: Client,
    holder: Client,
    /// One for each proxy.
    apps: [Client; 2],
}

impl Sessions<'_> {
    async fn reset(&mut self) {
        for sql in &self.tables.reset {
            self.direct_holder.must(sql).await;
        }
    }

    /// The statement after the decision. `None` if the server rejects the case.
    async fn after_decision(&mut self, case: &Case) -> Option<Outcome> {
        self.reset().await;
        self.direct_holder.must("BEGIN").await;
        let changed = self.direct_holder.send(&Sql::text(&case.change), None).await;
        self.direct_holder.must(if case.commits && changed.is_ok() { "COMMIT" } else { "ROLLBACK" }).await;
        changed.ok()?;
        let reply = self.direct.run(&case.statement.call, case.is_in_block, None).await;
        if reply.as_ref().is_err_and(|(code, _)| !DUPLICATE.contains(&code.as_str())) {
            return None;
        }
        Some(self.outcome(reply).await)
    }

    /// The statement beside the open transaction.
    async fn beside_open_transaction(&mut self, case: &Case) -> Outcome {
        self.reset().await;
        self.direct_holder.must("BEGIN").await;
        self.direct_holder.must(&case.change).await;
        let work = self.direct.run(&case.statement.call, case.is_in_block, None);
        let decision = self.direct_holder.must(if case.commits { "COMMIT" } else { "ROLLBACK" });
        let (reply, _) = decide_meanwhile(work, tokio::time::sleep(PATIENCE), decision).await;
        self.outcome(reply).await
    }

    /// The statement beside the undecided change. `None` if the proxy refuses either.
    async fn through_proxy(&mut self, case: &Case, tally: &mut Tally) -> Option<Outcome> {
        self.reset().await;
        let xid = self.holder.create().await;
        let changed = self.holder.send(&Sql::text(&tagged(&case.change, &xid)), None).await;
        if let Err((code, message)) = changed {
            assert!(REFUSED.contains(&code.as_str()), "{}: {code} {message}", case.change);
            self.holder.decide(&xid, false).await;
            return None;
        }
        let api = self.coordinator.api();
        let waits = async {
            // A commit that follows another's decision is not listed as a lock wait.
            let _ = tokio::time::timeout(PATIENCE, api.await_waiters(&xid, 1)).await;
        };
        let app = &mut self.apps[case.proxy];
        let (mut reply, waited) =
            decide_meanwhile(attempt(app, case), waits, self.holder.decide(&xid, case.commits)).await;
        if reply.as_ref().is_err_and(|(code, _)| RETRYABLE.contains(&code.as_str())) {
            tally.retried += 1;
            reply = attempt(app, case).await;
        }
        if reply.as_ref().is_err_and(|(code, _)| REFUSED.contains(&code.as_str())) {
            return None;
        }
        tally.waited += usize::from(waited);
        Some(self.outcome(reply).await)
    }

    async fn outcome(&mut self, reply: Reply) -> Outcome {
        let mut rows = Rows::new();
        for query in &self.tables.dump {
            rows.extend(self.direct_holder.must(query).await);
        }
        // A server's message names the index, and may name the routine.
        let reply = reply.map_err(|(code, message)| {
            if DUPLICATE.contains(&code.as_str()) { (code, String::new()) } else { (code, message) }
        });
        Outcome { reply, rows }
    }

    /// Creates what a statement needs, and runs it alone. Returns the keys of the rows of `a` that it writes or locks, or `None` if
    /// the server rejects it.
    async fn rehearse(&mut self, statement: &Wrapped) -> Option<Vec<String>> {
        for sql in &statement.definitions {
            self.direct_holder.send(&Sql::text(sql), None).await.ok()?;
        }
        for sql in &statement.session {
            for client in [&mut self.direct].into_iter().chain(&mut self.apps) {
                client.send(&Sql::text(sql), None).await.ok()?;
            }
        }
        self.reset().await;
        let before = self.outcome(Ok((0, Vec::new()))).await.rows;
        let reply = self.direct.run(&statement.call, false, None).await;
        let Outcome { reply, rows } = self.outcome(reply).await;
        let returned = match reply {
            Ok((_, returned)) => returned,
            Err((code, _)) if DUPLICATE.contains(&code.as_str()) => Vec::new(),
            Err(_) => return None,
        };
        let is_used =
            |row: &&Vec<String>| !rows.contains(row) || returned.iter().any(|id| id.to_string() == row[1]);
        Some(before.iter().filter(|row| row[0] == "a").filter(is_used).map(|row| row[1].clone()).collect())
    }

    async fn check(&mut self, case: &Case, tally: &mut Tally) -> Result<(), String> {
        let Some(after) = self.after_decision(case).await else {
            tally.invalid += 1;
            return Ok(());
        };
        let Some(proxied) = self.through_proxy(case, tally).await else {
            tally.refused += 1;
            return Ok(());
        };
        tally.compared += 1;
        if proxied == after {
            return Ok(());
        }
        let beside = self.beside_open_transaction(case).await;
        if proxied == beside {
            return Ok(());
        }
        Err(format!(
            "through the proxy {proxied:?}\nafter the decision {after:?}\nbeside the open transaction {beside:?}"
        ))
    }
}

/// Runs the statement through a proxy, with its global transaction if it has one.
async fn attempt(app: &mut Client, case: &Case) -> Reply {
    let xid = if case.is_global { Some(app.create().await) } else { None };
    let mut reply = app.run(&case.statement.call, case.is_in_block, xid.as_deref()).await;
    if let Some(xid) = xid {
        let function = if reply.is_ok() { "atone_commit" } else { "atone_rollback" };
        let decided = app.send(&Sql::text(&format!("SELECT {function}('{xid}')")), None).await;
        if let (Ok(_), Err((_, message))) = (&reply, decided) {
            // The commit has followed the rollback of a row that the statement has read.
            app.decide(&xid, false).await;
            reply = Err((RETRYABLE[0].to_owned(), message));
        }
    }
    reply
}

/// Runs the `decision` once the work has ended or `waits`. Also returns whether it waited.
async fn decide_meanwhile<T>(
    work: impl Future<Output = T>,
    waits: impl Future<Output = ()>,
    decision: impl Future,
) -> (T, bool) {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        result = &mut work => {
            decision.await;
            (result, false)
        }
        () = waits => (tokio::join!(work, decision).0, true),
    }
}

/// The schema of one seed.
struct Schema {
    kind: Kind,
    name: String,
    admin: Session,
}

impl Schema {
    async fn create(database: &Database, seed: u64) -> Self {
        let (kind, name) = (database.kind(), format!("shop_{seed}"));
        let (home, owner) = if kind.is_postgres() { ("public", "AUTHORIZATION app") } else { ("mysql", "") };
        let mut admin = Session::open_as(SERVICE, kind, database.port(), home).await.unwrap();
        admin.query(&format!("CREATE SCHEMA {name} {owner}")).await.unwrap();
        Self { kind, name, admin }
    }

    /// Opens an application's session.
    async fn connect(&self, port: u16, tables: &Tables) -> Client {
        let mut client = Client::open(self.kind, port, &self.name).await;
        for sql in &tables.settings {
            client.must(sql).await;
        }
        client
    }

    async fn remove(mut self) {
        let cascade = if self.kind.is_postgres() { "CASCADE" } else { "" };
        self.admin.query(&format!("DROP SCHEMA {} {cascade}", self.name)).await.unwrap();
    }
}

/// The programs to test.
fn profile() -> Profile {
    std::env::var("ATONE_ORACLE_RELEASE")
        .map_or(Profile::Debug, |dir| Profile::Prebuilt(std::path::Path::new(dir.leak())))
}

/// The seeds of a run.
fn seeds() -> impl Iterator<Item = u64> {
    let first = number("ATONE_ORACLE_FROM").unwrap_or(1);
    let begun = Instant::now();
    (first..).take_while(move |seed| match number("ATONE_ORACLE_SECONDS") {
        Some(seconds) => begun.elapsed().as_secs() < seconds,
        None => seed - first < tier::pick(6, 200),
    })
}

async fn run_seed(
    seed: u64,
    database: &Database,
    coordinator: &Coordinator,
    proxies: &[Proxy; 2],
    tally: &mut Tally,
) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let kind = database.kind();
    let schema = Schema::create(database, seed).await;
    let mut direct_holder = Client::open(kind, database.port(), &schema.name).await;
    let tables = Tables::create(rng, &mut direct_holder).await;
    let open = async |port| schema.connect(port, &tables).await;
    let mut sessions = Sessions {
        tables: &tables,
        coordinator,
        direct: open(database.port()).await,
        direct_holder,
        holder: open(proxies[0].port(kind)).await,
        apps: [open(proxies[0].port(kind)).await, open(proxies[1].port(kind)).await],
    };
    for number in 0..CASES_PER_SEED {
        let statement = wrappers::wrap(rng, &tables, number);
        let Some(used_rows) = sessions.rehearse(&statement).await else {
            tally.invalid += 1;
            continue;
        };
        let change = statements::change(rng, &tables, &used_rows);
        let case = Case {
            change,
            is_global: statement.may_be_global && rng.random_bool(0.4),
            statement,
            commits: rng.random_bool(0.15),
            is_in_block: rng.random_bool(0.4),
            proxy: rng.random_range(0..2),
        };
        if let Err(what) = sessions.check(&case, tally).await {
            let setup = [&tables.definitions[..], &tables.reset, &tables.settings].concat().join(";\n");
            // A long run shows its failures at once.
            println!("=== ATONE_ORACLE_FROM={seed}, case {number}\n{setup};\n{case:?}\n{what}");
            tally
                .failures
                .push(format!("seed {seed}, case {number}: {:?} beside {}", case.statement, case.change));
        }
    }
    drop(sessions);
    schema.remove().await;
}

async fn run(database: Database) {
    let profile = profile();
    let _programs = crate::programs(profile).await;
    let coordinator = Coordinator::start(profile).unwrap();
    let proxies = [(); 2].map(|()| Proxy::start(profile, Some(&coordinator.grpc()), &[&database]).unwrap());
    let mut tally = Tally::default();
    for seed in seeds() {
        run_seed(seed, &database, &coordinator, &proxies, &mut tally).await;
        if tally.failures.len() >= MAX_FAILURES {
            break;
        }
    }

    let Tally { compared, waited, retried, refused, invalid, failures } = tally;
    println!(
        "{compared} cases compared, of which {waited} waited and {retried} were retried; {refused} refused, {invalid} invalid"
    );
    assert!(
        failures.is_empty(),
        "{} cases differ on {:?}:\n{}",
        failures.len(),
        database.kind(),
        failures.join("\n")
    );
    assert!(compared > refused + invalid, "too few cases were compared for a meaningful check");
    assert!(waited > compared / 10, "too few statements have met the change for a meaningful check");
    assert!(waited < compared * 9 / 10, "almost no statement has passed the change");
}

#[tokio::test]
async fn mariadb() {
    run(Database::start(Kind::Maria).unwrap()).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mysql_8_0() {
    run(Database::start_release(Release::MySql80, &[]).unwrap()).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mysql_9() {
    run(Database::start(Kind::MySql).unwrap()).await;
}

#[tokio::test]
async fn postgresql_15() {
    run(Database::start(Kind::Pg15).unwrap()).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn postgresql_18() {
    run(Database::start(Kind::Pg18).unwrap()).await;
}
