//! Two of three coordinators are down: no client gets a wrong result, and work outside global transactions
//! continues.

use atone_tests::api::atone;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Kind, Proxy};
use atone_tests::{postgres, sql, wait};
use mysql_async::prelude::Queryable;

const TABLE: &str =
    "CREATE TABLE shop.t (id INT PRIMARY KEY, v INT); INSERT INTO shop.t VALUES (1, 10), (2, 20)";

/// The current leader.
fn leader(coordinators: &[Coordinator]) -> Option<usize> {
    coordinators.iter().position(|one| {
        let health = one.api().get("/v1/health");
        health.is_ok_and(|(code, body)| code == 200 && body["leader"] == body["node_id"])
    })
}

#[tokio::test]
async fn without_a_quorum_only_global_transactions_fail() {
    let (mut coordinators, _ways): (Vec<_>, Vec<_>) =
        (0..3).map(|_| Coordinator::joining(Profile::Debug, None).unwrap()).unzip();
    let addresses: Vec<String> = coordinators.iter().map(Coordinator::grpc).collect();
    let (code, _, error) =
        atone(&coordinators[0].url(), &["cluster", "init", &addresses[1], &addresses[2]]).unwrap();
    assert_eq!(code, 0, "{error}");
    let databases = [Kind::Maria, Kind::Pg15].map(|kind| Database::lease(kind).unwrap());
    let mut maria = sql::connect(databases[0].port(), SERVICE, None).await.unwrap();
    maria.query_drop(format!("CREATE DATABASE shop; {TABLE}")).await.unwrap();
    let ledger = postgres::sql::connect(databases[1].port(), SERVICE, None).await.unwrap();
    ledger
        .batch_execute(&format!("CREATE SCHEMA shop AUTHORIZATION app; {TABLE}; GRANT ALL ON shop.t TO app"))
        .await
        .unwrap();
    // The last database, PostgreSQL, passes local writes unchecked.
    let all: Vec<&Database> = databases.iter().collect();
    let proxy =
        Proxy::start_with(Profile::Debug, Some(&addresses.join(",")), &all, "local_writes = \"pass\"")
            .unwrap();
    let accounts = || sql::connect_app(proxy.port(Kind::Maria), "shop");
    let mut open = accounts().await.unwrap();
    let xid = wait::until("a transaction is begun", async || sql::begin(&mut open).await).await;
    open.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
    let mut failing = accounts().await.unwrap();
    // A strict transaction would get its error only after the outage.
    let incomplete = sql::one(&mut failing, atone_tests::form::BEGIN_NOT_STRICT).await.unwrap().unwrap();

    let leads = wait::until("somebody leads", async || leader(&coordinators).ok_or("nobody")).await;
    let others: Vec<usize> = (0..3).filter(|one| *one != leads).collect();
    coordinators[others[0]].kill9();
    coordinators[leads].api().begin("while one is away", 60_000).unwrap();
    let (_, numbers) = coordinators[leads].api().get_text("/metrics").unwrap();
    let behind = numbers.lines().filter(|line| line.starts_with("atone_raft_behind{"));
    let behind: Vec<u64> = behind.map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap()).collect();
    assert!(behind.iter().any(|entries| *entries > 0), "who is away is behind: {numbers}");

    coordinators[others[1]].kill9();
    wait::until("the proxy knows that nobody leads", async || match proxy.http().get("/v1/health") {
        Ok((503, health)) if health["status"] == "no coordinator" => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    let mut other = accounts().await.unwrap();
    assert_eq!(sql::one(&mut other, "SELECT v FROM t WHERE id = 2").await.unwrap().as_deref(), Some("20"));
    for refused in ["SELECT atone_begin()", "UPDATE t SET v = 21 WHERE id = 2"] {
        let (code, why) = sql::error_of(&mut other, refused).await;
        assert!(code != 0 && why.contains("coordinator"), "{refused}: {code} {why}");
    }
    let (code, why) = sql::error_of(&mut failing, "UPDATE t SET v = 22 WHERE id = 2").await;
    assert!(code != 0 && why.contains("coordinator"), "{code} {why}");
    let (code, why) = sql::error_of(&mut open, "SELECT atone_commit()").await;
    assert!(code != 0 && why.contains("unknown"), "{code} {why}");
    let local = postgres::sql::connect(proxy.port(Kind::Pg15), APP, None).await.unwrap();
    local.batch_execute("UPDATE shop.t SET v = 21 WHERE id = 2").await.unwrap();
    let values = "SELECT GROUP_CONCAT(v ORDER BY id) FROM shop.t";
    assert_eq!(sql::one(&mut maria, values).await.unwrap().as_deref(), Some("11,20"));

    others.iter().for_each(|one| coordinators[*one].restart().unwrap());
    // The outcome of the commit is unknown, so retry it.
    let ended = wait::until("the transaction has ended", async || {
        let mut any = accounts().await.map_err(|error| error.to_string())?;
        sql::one(&mut any, &format!("SELECT atone_commit('{xid}')")).await.map_err(|error| error.to_string())
    });
    assert_eq!(ended.await.as_deref(), Some("committed"));
    // The report of the failed branch has outlasted the outage.
    let (code, why) = sql::error_of(&mut failing, &format!("SELECT atone_commit('{incomplete}')")).await;
    assert!(code == 1792 && why.contains("was not repeated"), "{code} {why}");
    wait::until("all writes go on", async || other.query_drop("UPDATE t SET v = 21 WHERE id = 2").await)
        .await;
    assert_eq!(sql::one(&mut maria, values).await.unwrap().as_deref(), Some("11,21"));
}
