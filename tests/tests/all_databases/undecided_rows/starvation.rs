//! A statement that may use any row of a table finishes, although that table always has a row that will be undone.

use super::client::{Client, Variant};
use super::cluster::{Cluster, create_schema};
use super::loads::fixture::Fixture;
use super::traffic::Traffic;
use super::{Checked, Failures, same};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::forwarder::Forwarder;
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::wait;
use std::time::Duration;

/// Three runs fail, and the fourth gets a turn.
const MAX_ATTEMPTS: usize = 6;

const TABLES: [&str; 4] = [
    "CREATE TABLE stock (id INT PRIMARY KEY, n INT)",
    "CREATE TABLE report (id INT PRIMARY KEY, total INT)",
    "INSERT INTO report VALUES (1, 0)",
    "INSERT INTO stock VALUES (0, 10), (1, 10), (2, 10), (3, 10), (4, 10), (5, 10), (6, 10), (7, 10)",
];

const MYSQL_ROUTINES: [&str; 2] = [
    "CREATE FUNCTION total() RETURNS INT READS SQL DATA RETURN (SELECT SUM(n) FROM stock)",
    "CREATE PROCEDURE sum_up(name TEXT) BEGIN SET @q = CONCAT('SELECT SUM(n) INTO @total FROM ', name); \
     PREPARE q FROM @q; EXECUTE q; UPDATE report SET total = @total; END",
];

const POSTGRES_ROUTINES: [&str; 2] = [
    "CREATE FUNCTION total() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT sum(n) FROM stock); END'",
    "CREATE PROCEDURE sum_up(name text) LANGUAGE plpgsql \
     AS 'BEGIN EXECUTE ''UPDATE report SET total = (SELECT sum(n) FROM '' || name || '')''; END'",
];

/// Each returns the sum of the committed stock.
const SCRIPTS: [&str; 4] = [
    "SELECT total()",
    "CALL sum_up('stock') | SELECT total FROM report",
    "UPDATE report SET total = (SELECT SUM(n) FROM stock) | SELECT total FROM report",
    "UPDATE report SET total = 1 WHERE id = 1 | UPDATE report SET total = total() | SELECT total FROM report",
];

pub(crate) async fn steady_rollbacks_starve_no_statement(kind: Kind) {
    let routines = if kind.is_postgres() { POSTGRES_ROUTINES } else { MYSQL_ROUTINES };
    let (cluster, mut direct) = Cluster::start(kind, &[&TABLES[..], &routines].concat()).await;
    let mut failures = Failures::default();
    for (number, script) in SCRIPTS.into_iter().enumerate() {
        // A global transaction cannot run dynamic SQL.
        let may_be_global = !script.starts_with("CALL");
        for variant in Variant::of_case(2 * number).chain(Variant::of_case(2 * number + 1)) {
            let variant = Variant { global: variant.global && may_be_global, ..variant };
            direct.must("UPDATE report SET total = 0").await;
            let order = |number: u32| format!("UPDATE stock SET n = n + 1 WHERE id = {}", number % 8);
            let total = Traffic::of_rollbacks().run(&cluster, order, retry(&cluster, variant, script)).await;
            let result = total.and_then(|total| same("the total", total.as_str(), "80"));
            failures.record(format!("{script}, {variant:?}"), result);
        }
    }
    failures.assert_none();
}

/// Runs a script as an application with a pool does: each attempt has another connection.
async fn retry(cluster: &Cluster, variant: Variant, script: &str) -> Checked<String> {
    let mut errors = Vec::new();
    while errors.len() < MAX_ATTEMPTS {
        let mut client = cluster.client(variant).await;
        let answer = attempt(&mut client, variant, script).await;
        client.decide(answer.is_ok()).await?;
        match answer {
            Ok(total) => return Ok(total),
            Err(error) if error.starts_with("error 1213") || error.starts_with("error 40001") => {
                errors.push(error)
            }
            Err(error) => return Err(error),
        }
    }
    Err(format!("{MAX_ATTEMPTS} attempts have failed: {errors:#?}"))
}

async fn attempt(client: &mut Client, variant: Variant, script: &str) -> Checked<String> {
    let answer = if variant.block { client.transaction(script).await } else { client.run(script).await };
    Ok(answer?.rows.concat().concat())
}

/// The client learns from another proxy that the undo has ended, before its own proxy does.
#[tokio::test]
async fn an_undo_fails_no_retry_through_a_distant_proxy() {
    let kind = Kind::Pg15;
    let database = Database::lease(kind).unwrap();
    let writing = "CREATE FUNCTION sum_up() RETURNS int LANGUAGE sql \
        AS 'UPDATE report SET total = 0; SELECT sum(n)::int FROM stock'";
    create_schema(&database, &[&TABLES[..], &[writing]].concat()).await;
    let coordinator = Coordinator::start(Profile::Debug).unwrap();
    let link = Forwarder::to_address(&coordinator.grpc()).unwrap();
    let proxy = |address: &str| Proxy::start(Profile::Debug, Some(address), &[&database]).unwrap();
    let (near, distant) = (proxy(&coordinator.grpc()), proxy(&link.address()));
    let mut holder = Client::open(kind, near.port(kind)).await;
    let mut client = Client::open(kind, distant.port(kind)).await;
    link.delay(Duration::from_millis(100));

    for prepared in [false, true] {
        client.prepared = prepared;
        holder.begin_global().await;
        holder.run("UPDATE stock SET n = 11 WHERE id = 1").await.unwrap();
        let xid = holder.xid.clone().expect("it is global");
        let undo = async {
            coordinator.api().await_waiters(&xid, 1).await;
            holder.decide(false).await.unwrap();
        };
        let (first, ()) = tokio::join!(client.send("SELECT sum_up()"), undo);
        assert_eq!(first.unwrap_err().0, "40001");
        assert_eq!(client.send("SELECT sum_up()").await.unwrap().rows, [["80"]], "prepared: {prepared}");
    }
}

/// The wait for a turn moves to the server, where it takes the snapshot of a transaction at REPEATABLE READ.
#[tokio::test]
async fn a_read_after_its_turn_sees_a_whole_transaction() {
    const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ";
    const TOTAL: &str = "SELECT SUM(n)::int FROM stock";
    const RESTOCK: &str = "UPDATE stock SET n = 11 WHERE id = 1";
    const WAITING: &str = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
    for (prepared, begins_in_same_query) in [(false, false), (true, false), (false, true)] {
        let (fixture, mut direct) = Fixture::start(Kind::Pg15, &TABLES).await;
        let mut reader = fixture.client(1).await;
        reader.prepared = prepared;

        // Three failures earn the turn. Only a transaction's first statement could run again.
        for _ in 0..3 {
            let mut writer = fixture.writer(RESTOCK).await;
            reader.run(&format!("{BEGIN} | SELECT 1")).await.unwrap();
            writer.decide(false).await.unwrap();
            assert_eq!(reader.send(TOTAL).await.unwrap_err().0, "40001");
            reader = fixture.client(1).await;
            reader.prepared = prepared;
        }

        let mut writer = fixture.writer(RESTOCK).await;
        let script = format!("{BEGIN}{} {TOTAL}", if begins_in_same_query { ";" } else { " |" });
        let (total, ()) = tokio::join!(reader.run(&script), async {
            wait::until("the reader waits on the server", async || {
                if direct.must(WAITING).await.is_empty() { Err("no session waits") } else { Ok(()) }
            })
            .await;
            writer.run("UPDATE stock SET n = 9 WHERE id = 2").await.unwrap();
            writer.decide(true).await.unwrap();
        });
        assert_eq!(total.unwrap().rows, [["80"]], "{script}, prepared: {prepared}");
    }
}
