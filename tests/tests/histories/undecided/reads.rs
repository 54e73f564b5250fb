//! The same test for plain reads, beside a transaction with up to three branches.
//!
//! A read that answers while the transaction is undecided must return the rows, column types and warnings of the committed data. One
//! that waits for the decision must return those of the data after it. `read_wait_ms` is 0, so before images serve whatever they can.
//!
//! A transaction repeats its read after the decision. It must get the same rows, unless it is at READ COMMITTED.

use super::client::{Client, ReadResult, Sql};
use super::statements::{change, condition, read};
use super::tables::Tables;
use super::wrappers::{sent, with_literals};
use super::{
    CASES_PER_SEED, MAX_FAILURES, PATIENCE, REFUSED, RETRYABLE, Schema, decide_meanwhile, profile, seeds,
};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy, Release};
use atone_tests::{form::tagged, session::ServerError};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

const KEYS: &str = "read_wait_ms = 0";
const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

#[derive(Debug)]
struct Case {
    /// The views or the function that the read uses.
    definitions: Vec<String>,
    /// Each is a branch.
    changes: Vec<String>,
    read: Sql,
    /// The isolation level of the read's transaction. `None`: it runs in autocommit.
    level: Option<&'static str>,
    /// That transaction first reads another table, and so has its snapshot.
    has_earlier_read: bool,
    is_global: bool,
    commits: bool,
    /// The proxy of the read. The changes go through the first.
    proxy: usize,
}

#[derive(Debug, Default)]
struct Tally {
    compared: usize,
    /// The reads that have answered at once, although the changes would have given them another result.
    hidden: usize,
    /// Those of them that have used a view.
    hidden_in_views: usize,
    waited: usize,
    invalid: usize,
    failures: Vec<String>,
}

impl Case {
    fn random(rng: &mut StdRng, tables: &Tables, number: usize) -> Self {
        let mut name = (*tables.names_of_a.choose(rng).unwrap()).to_owned();
        let mut definitions = Vec::new();
        while rng.random_bool(0.15) {
            let filter = with_literals(&condition(rng, tables, "", 1), rng);
            let rows = ["", " AND EXISTS (SELECT 1 FROM unchanged)"].choose(rng).unwrap();
            let view = format!("view_{number}_{}", definitions.len());
            definitions.push(format!("CREATE VIEW {view} AS SELECT * FROM {name} WHERE ({filter}){rows}"));
            name = view;
        }

        let mut read = sent(&read(rng, tables, &name), rng, tables.is_postgres);
        if rng.random_bool(0.05) {
            let totals = "SELECT n, COUNT(*) AS size, SUM(n) AS total";
            definitions.push(format!("CREATE VIEW totals_{number} AS {totals} FROM {name} GROUP BY n"));
            read = Sql::text(&format!("SELECT * FROM totals_{number} WHERE size > 0 ORDER BY n"));
        } else if rng.random_bool(0.05) {
            let query = format!(
                "SELECT COUNT(*) + COALESCE(SUM(n), 0) FROM {name} WHERE {}",
                with_literals(&condition(rng, tables, "", 1), rng)
            );
            let body = match tables.is_postgres {
                true => format!("LANGUAGE plpgsql AS $$ BEGIN RETURN ({query}); END $$"),
                false => format!("READS SQL DATA RETURN ({query})"),
            };
            definitions.push(format!("CREATE FUNCTION total_{number}() RETURNS int {body}"));
            read = Sql::text(&format!("SELECT total_{number}() FROM unchanged"));
        }

        // Several branches often change the same row.
        let row = [rng.random_range(1..=4).to_string()];
        Self {
            definitions,
            changes: (0..rng.random_range(1..=3)).map(|_| change(rng, tables, &row)).collect(),
            read,
            level: LEVELS.choose(rng).copied().filter(|_| rng.random_bool(0.4)),
            has_earlier_read: rng.random_bool(0.5),
            is_global: rng.random_bool(0.3),
            commits: rng.random_bool(0.3),
            proxy: rng.random_range(0..2),
        }
    }

    /// Begins the read's transaction, if it has one, and reads.
    async fn begin_and_read(
        &self,
        client: &mut Client,
        xid: Option<&str>,
    ) -> Result<ReadResult, ServerError> {
        let Some(level) = self.level else { return client.read(&self.read, xid).await };
        if client.kind.is_postgres() {
            client.must(&format!("BEGIN ISOLATION LEVEL {level}")).await;
        } else {
            client.must(&format!("SET TRANSACTION ISOLATION LEVEL {level}")).await;
            client.must("BEGIN").await;
        }
        if self.has_earlier_read {
            client.read(&Sql::text("SELECT id FROM unchanged"), xid).await?;
        }
        client.read(&self.read, xid).await
    }

    async fn run(&self, client: &mut Client, xid: Option<&str>) -> Result<ReadResult, ServerError> {
        let result = self.begin_and_read(client, xid).await;
        client.must("ROLLBACK").await;
        result
    }
}

struct Sessions<'a> {
    coordinator: &'a Coordinator,
    direct: Client,
    holder: Client,
    apps: [Client; 2],
}

impl Sessions<'_> {
    async fn check(&mut self, case: &Case, tally: &mut Tally) -> Result<(), String> {
        // The database shows the committed data before the changes, and those that a commit would leave after them.
        let Ok(committed) = case.run(&mut self.direct, None).await else {
            tally.invalid += 1;
            return Ok(());
        };
        let xid = self.holder.create().await;
        for change in &case.changes {
            // A change may meet a duplicate key that an earlier one has made, and is then left out.
            let _ = self.holder.send(&Sql::text(&tagged(change, &xid)), None).await;
        }
        let Ok(changed) = case.run(&mut self.direct, None).await else {
            self.holder.decide(&xid, false).await;
            tally.invalid += 1;
            return Ok(());
        };

        let app = &mut self.apps[case.proxy];
        let own_xid = if case.is_global { Some(app.create().await) } else { None };
        let api = self.coordinator.api();
        let waits = async { drop(tokio::time::timeout(PATIENCE, api.await_waiters(&xid, 1)).await) };
        // InnoDB's reads lock rows at SERIALIZABLE, so an open transaction would hold up the undo.
        let stays_open = case.level.is_some_and(|level| level != "SERIALIZABLE" || app.kind.is_postgres());
        let work = async {
            if stays_open {
                case.begin_and_read(app, own_xid.as_deref()).await
            } else {
                case.run(app, own_xid.as_deref()).await
            }
        };
        let (mut result, waited) =
            decide_meanwhile(work, waits, self.holder.decide(&xid, case.commits)).await;
        let mut repeated = None;
        if stays_open && result.is_ok() {
            repeated = Some(app.read(&case.read, own_xid.as_deref()).await);
        }
        app.must("ROLLBACK").await;
        let is_repeated_rightly = match (repeated.as_ref(), &result) {
            (Some(Ok(again)), _) if case.level == Some("READ COMMITTED") => {
                *again == *if case.commits { &changed } else { &committed }
            }
            (Some(again), Ok(first)) => again.as_ref() == Ok(first),
            (None, _) | (_, Err(_)) => true,
        };
        let may_retry = waited && case.level.is_some();
        if may_retry && result.as_ref().is_err_and(|(code, _)| RETRYABLE.contains(&code.as_str())) {
            result = case.run(app, None).await;
        }
        if let Some(own_xid) = own_xid {
            app.decide(&own_xid, false).await;
        }
        if result.as_ref().is_err_and(|(code, _)| case.is_global && REFUSED.contains(&code.as_str())) {
            tally.invalid += 1;
            return Ok(());
        }

        tally.compared += 1;
        tally.waited += usize::from(waited);
        tally.hidden += usize::from(!waited && committed != changed);
        tally.hidden_in_views += usize::from(!waited && committed != changed && !case.definitions.is_empty());
        // A read that is only slow may have begun before the commit.
        if is_repeated_rightly
            && result
                .as_ref()
                .is_ok_and(|result| *result == committed || waited && case.commits && *result == changed)
        {
            return Ok(());
        }
        Err(format!(
            "waited: {waited}\nthrough the proxy {result:?}\nrepeated {repeated:?}\ncommitted {committed:?}\nchanged {changed:?}"
        ))
    }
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
    let mut owner = Client::open(kind, database.port(), &schema.name).await;
    let tables = Tables::create(rng, &mut owner).await;
    owner.must("CREATE TABLE unchanged (id INT PRIMARY KEY)").await;
    owner.must("INSERT INTO unchanged VALUES (1)").await;
    let open = async |port| schema.connect(port, &tables).await;
    let mut sessions = Sessions {
        coordinator,
        direct: open(database.port()).await,
        holder: open(proxies[0].port(kind)).await,
        apps: [open(proxies[0].port(kind)).await, open(proxies[1].port(kind)).await],
    };

    for number in 0..CASES_PER_SEED {
        let case = Case::random(rng, &tables, number);
        for sql in &tables.reset {
            owner.must(sql).await;
        }
        for definition in &case.definitions {
            // If the server rejects it, it also rejects the read.
            let _ = sessions.holder.send(&Sql::text(definition), None).await;
        }
        if let Err(what) = sessions.check(&case, tally).await {
            let setup = [&tables.definitions[..], &tables.reset, &tables.settings].concat().join(";\n");
            println!("=== ATONE_ORACLE_FROM={seed}, case {number}\n{setup};\n{case:?}\n{what}");
            tally
                .failures
                .push(format!("seed {seed}, case {number}: {:?} beside {:?}", case.read, case.changes));
        }
    }

    drop(sessions);
    schema.remove().await;
}

async fn run(database: Database) {
    let profile = profile();
    let _programs = crate::programs(profile).await;
    let coordinator = Coordinator::start(profile).unwrap();
    let servers = [(database.kind(), database.port())];
    let proxies =
        [(); 2].map(|()| Proxy::start_at(profile, Some(&coordinator.grpc()), &servers, KEYS).unwrap());
    let mut tally = Tally::default();
    for seed in seeds() {
        run_seed(seed, &database, &coordinator, &proxies, &mut tally).await;
        if tally.failures.len() >= MAX_FAILURES {
            break;
        }
    }

    let Tally { compared, hidden, hidden_in_views, waited, invalid, failures } = tally;
    println!(
        "{compared} cases compared, of which {hidden} hid a change ({hidden_in_views} in views) and {waited} waited; {invalid} invalid"
    );
    assert!(
        failures.is_empty(),
        "{} cases differ on {:?}:\n{}",
        failures.len(),
        database.kind(),
        failures.join("\n")
    );
    assert!(compared > invalid, "too few cases were compared for a meaningful check");
    assert!(hidden > compared / 10, "too few reads were answered from before images");
    assert!(hidden_in_views > 0, "no view was expanded");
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
