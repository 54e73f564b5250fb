//! Work that succeeds on one database also succeeds beside steady global transactions, of which some are rolled back.

use super::client::{Client, Variant};
use super::cluster::Cluster;
use super::traffic::Traffic;
use super::{Checked, Failures, same};
use atone_tests::servers::Kind;
use atone_tests::tier;
use futures_util::future::join_all;
use std::cell::Cell;
use std::collections::BTreeSet;

fn values(rows: impl IntoIterator<Item = String>) -> String {
    rows.into_iter().map(|row| format!("({row})")).collect::<Vec<_>>().join(", ")
}

/// Local writes remove old rows, while orders add new ones to the same table.
pub(crate) async fn cleaners_pass_steady_orders(kind: Kind) {
    let tables = [
        "CREATE TABLE purchase (id INT PRIMARY KEY, day INT)",
        "CREATE TABLE attic (id INT PRIMARY KEY)",
        "CREATE TABLE closed (day INT PRIMARY KEY)",
    ];
    let (routines, batch): (&[&str], _) = if kind.is_postgres() {
        (
            &[
                "CREATE PROCEDURE expire(old int) LANGUAGE sql AS 'DELETE FROM purchase WHERE day = old'",
                "CREATE FUNCTION close_day() RETURNS trigger LANGUAGE plpgsql \
                 AS 'BEGIN DELETE FROM purchase WHERE day = NEW.day; RETURN NULL; END'",
                "CREATE TRIGGER close_day AFTER INSERT ON closed FOR EACH ROW EXECUTE FUNCTION close_day()",
            ],
            "DELETE FROM purchase WHERE id IN (SELECT id FROM purchase WHERE day < {10} LIMIT 1000)",
        )
    } else {
        (
            &[
                "CREATE PROCEDURE expire(old INT) DELETE FROM purchase WHERE day = old",
                "CREATE TRIGGER close_day AFTER INSERT ON closed FOR EACH ROW DELETE FROM purchase WHERE day = NEW.day",
            ],
            "DELETE FROM purchase WHERE day < {10} LIMIT 1000",
        )
    };
    let archive = "BEGIN | INSERT INTO attic SELECT id FROM purchase WHERE day = {1} | DELETE FROM purchase WHERE day = {1} | COMMIT";
    // The script, and the numbers of rows that it deletes and archives.
    let cleaners = [
        (archive, 100, 100),
        ("DELETE FROM purchase WHERE day = {1}", 12_000, 0),
        (batch, 1000, 0),
        ("CALL expire(1)", 100, 0),
        ("INSERT INTO closed VALUES ({1})", 100, 0),
    ];
    let (cluster, mut direct) = Cluster::start(kind, &[&tables, routines].concat()).await;
    let mut failures = Failures::default();
    for (script, old, archived) in cleaners {
        for prepared in tier::pick(vec![old == 1000], vec![false, true]) {
            let rows = values((0..old).map(|id| format!("{id}, 1")));
            let reset = "DELETE FROM purchase | DELETE FROM attic | DELETE FROM closed";
            direct.run(&format!("{reset} | INSERT INTO purchase VALUES {rows}")).await.unwrap();
            let mut cleaner = cluster.client(Variant { prepared, ..Variant::default() }).await;
            cleaner.set_level("READ COMMITTED").await;
            let (traffic, order) =
                (Traffic::default(), |id| format!("INSERT INTO purchase VALUES ({id}, 100)"));
            // One slow order stays undecided throughout.
            let slow = cluster.holding(&order(50_000)).await;
            let work = cluster.beside(slow, false, cleaner.run(script));
            let mut result = traffic
                .run(&cluster, order, work)
                .await
                .and_then(|(_, waited)| same("it waited", waited, false));
            let kept = traffic.kept.take().iter().map(u32::to_string).collect();
            result = result.and(same(
                "the purchases",
                direct.must("SELECT id FROM purchase ORDER BY id").await.concat(),
                kept,
            ));
            result =
                result.and(same("archived rows", direct.must("SELECT id FROM attic").await.len(), archived));
            failures.record(format!("{script}, {old} rows, prepared {prepared}"), result);
        }
    }
    failures.assert_none();
}

/// Overlapping batches are upserted in key order, which is the usual cure for their deadlocks.
pub(crate) async fn sorted_upserts_wait_for_each_other(kind: Kind) {
    let (cluster, mut direct) =
        Cluster::start(kind, &["CREATE TABLE tally (id INT PRIMARY KEY, n INT)"]).await;
    let keys = |order: u32| (1..=8).map(|k| order * k * 7 % 40).collect::<BTreeSet<_>>();
    let upsert = |keys: BTreeSet<u32>| {
        let keys = keys.into_iter().map(|key| key.to_string());
        if kind.is_postgres() {
            let array = keys.collect::<Vec<_>>().join(", ");
            format!(
                "INSERT INTO tally SELECT k, 1 FROM unnest(ARRAY[{array}]) k ORDER BY k ON CONFLICT (id) DO UPDATE SET n = tally.n + 1"
            )
        } else {
            format!(
                "INSERT INTO tally VALUES {} ON DUPLICATE KEY UPDATE n = n + 1",
                values(keys.map(|key| key + ", 1"))
            )
        }
    };

    // Each proxy first learns that these keys are contended. The very first users of a key on two proxies may meet in the database,
    // and the later one then gets a retryable error after a rollback.
    let all_keys = upsert((0..40).collect());
    for second_proxy in [true, false, true] {
        let holder = cluster.holding(&all_keys).await;
        let mut rival = cluster.client(Variant { global: true, second_proxy, ..Variant::default() }).await;
        let (_, waited) = cluster.beside(holder, false, rival.transaction(&all_keys)).await.unwrap();
        assert!(waited);
        rival.decide(false).await.unwrap();
    }

    let traffic = Traffic::default();
    let watch = async {
        traffic.await_decided(tier::pick(16, 100)).await;
        Ok(())
    };
    traffic.run(&cluster, |order| upsert(keys(order)), watch).await.unwrap();
    let total: usize = traffic.kept.take().into_iter().map(|order| keys(order).len()).sum();
    assert_eq!(direct.must("SELECT SUM(n) FROM tally").await, [[total.to_string()]]);
}

const DISTRICTS: u32 = 4;
/// More than a run delivers.
const ORDERS: u32 = 2000;

/// As in TPC-C, a delivery takes the oldest order of each district. One session rolls its deliveries back, and three commit.
/// Their gap locks must not hold up an undo.
pub(crate) async fn deliveries_stay_in_turn(kind: Kind) {
    let rows = values((0..DISTRICTS).flat_map(|d| (0..ORDERS).map(move |o| format!("{d}, {o}"))));
    let tables = [
        "CREATE TABLE new_order (d INT, o INT, PRIMARY KEY (d, o))",
        &format!("INSERT INTO new_order VALUES {rows}"),
    ];
    let (cluster, _) = Cluster::start(kind, &tables).await;
    let (rollbacks_left, delivered) = (Cell::new(tier::pick(8_u32, 50)), Cell::new(0));
    let sessions = (0..4).map(async |session| {
        let variant = Variant { prepared: session > 1, second_proxy: session % 2 == 1, ..Variant::default() };
        let (mut client, commits) = (cluster.client(variant).await, session > 0);
        while rollbacks_left.get() > 0 {
            client.begin_global().await;
            // It holds its orders until the decision, so no other delivery is counted meanwhile.
            let result = deliver(&mut client).await.and_then(|orders| {
                let next = delivered.replace(delivered.get() + u32::from(commits));
                same("the orders", orders, vec![next.to_string(); DISTRICTS as usize])
            });
            let decided = client.decide(commits && result.is_ok()).await;
            result.and(decided).inspect_err(|_| rollbacks_left.set(0))?;
            rollbacks_left.set(rollbacks_left.get().saturating_sub(u32::from(!commits)));
        }
        Ok(())
    });
    let errors: Vec<String> = join_all(sessions).await.into_iter().filter_map(Result::err).collect();
    assert!(errors.is_empty(), "{errors:#?}");
}

/// Workers poll an empty queue without SKIP LOCKED, late in their transactions. Every job that arrives is rolled back.
#[tokio::test]
#[ignore = "extended tier"]
async fn polling_an_empty_queue_gives_no_error_on_postgres() {
    let tables = ["CREATE TABLE new_order (d INT, o INT, PRIMARY KEY (d, o))"];
    let (cluster, _) = Cluster::start(Kind::Pg15, &tables).await;
    let is_over = Cell::new(false);
    let producer = async {
        let mut client = cluster.client(Variant::default()).await;
        for o in 0..tier::pick(60, 600) {
            client.begin_global().await;
            client.run(&format!("INSERT INTO new_order VALUES (1, {o})")).await.unwrap();
            client.decide(false).await.unwrap();
        }
        is_over.set(true);
    };
    let workers = [false, true].map(async |prepared| {
        let mut client = cluster.client(Variant { prepared, ..Variant::default() }).await;
        while !is_over.get() {
            let poll = "SELECT 1 | SELECT o FROM new_order WHERE d = {1} ORDER BY o LIMIT 1 FOR UPDATE";
            assert_eq!(client.transaction(poll).await.map(|answer| answer.count), Ok(0));
        }
    });
    tokio::join!(producer, join_all(workers));
}

async fn deliver(client: &mut Client) -> Checked<Vec<String>> {
    let mut orders = Vec::new();
    client.must("BEGIN").await;
    for d in 0..DISTRICTS {
        let oldest = client
            .run(&format!("SELECT o FROM new_order WHERE d = {{{d}}} ORDER BY o LIMIT 1 FOR UPDATE"))
            .await?;
        let o = oldest.rows.concat().pop().ok_or("a district has no order")?;
        client.run(&format!("DELETE FROM new_order WHERE d = {{{d}}} AND o = {{{o}}}")).await?;
        orders.push(o);
    }
    client.run("COMMIT").await.map(|_| orders)
}
