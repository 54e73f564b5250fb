//! The undo of many rows scans a table without an index only a few times, and does not fill the lock table.

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::{Database, Kind};
use atone_tests::session::Session;
use atone_tests::{form, wait};

const ROWS: u64 = 8192;
const MAX_SCANS: u64 = 8;
const CONTENT: &str = "SELECT buyer, page, count(*) FROM visit GROUP BY buyer, page ORDER BY buyer, page";

/// The rows that the server has read by scans. It may restart the proxy.
async fn rows_scanned(shop: &mut Shop, direct: &mut Session) -> u64 {
    if !shop.kind.is_postgres() {
        let status = run(direct, "SHOW GLOBAL STATUS LIKE 'Handler_read_rnd_next'").await;
        return status.rsplit(' ').next().unwrap().parse().unwrap();
    }
    // A session reports its counts at the latest when it ends.
    shop.proxy.kill9();
    wait::until("the proxy's sessions have ended", async || {
        let others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
        let count = run(direct, others).await;
        if count == "0" { Ok(()) } else { Err(count) }
    })
    .await;
    shop.proxy.restart().unwrap();
    let query = "SELECT pg_stat_force_next_flush(); SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'visit'";
    run(direct, query).await.parse().unwrap()
}

#[tokio::test]
async fn many_rows_without_a_key_are_undone_in_a_few_scans() {
    let values = |page: &str| Vec::from_iter((0..60).map(|n| format!("({}, {page})", n % 40))).join(", ");
    let alternating = (3..40).flat_map(|n| {
        [format!("INSERT INTO t (id) VALUES ({n})"), format!("INSERT INTO visit VALUES ({n}, NULL)")]
    });
    let branches = [
        vec![format!("INSERT INTO visit VALUES {}", values("'new'"))],
        // Equal rows exist, and must stay.
        vec![format!("INSERT INTO visit VALUES {}", values("'seen'"))],
        vec!["UPDATE visit SET page = 'Seen' WHERE page = 'seen'".to_owned()],
        alternating.collect(),
    ];
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        let direct = &mut shop.direct().await;
        run(direct, "CREATE TABLE visit (buyer INT, page VARCHAR(9)); INSERT INTO visit VALUES (0, 'old')")
            .await;
        for _ in 0..ROWS.ilog2() {
            run(direct, "INSERT INTO visit SELECT * FROM visit").await;
        }
        run(direct, &format!("INSERT INTO visit VALUES {}", values("'seen'"))).await;
        let before = run(direct, CONTENT).await;
        for writes in &branches {
            let app = &mut pooled(&shop).await;
            let xid = run(app, "SELECT atone_create()").await;
            let tagged = Vec::from_iter(writes.iter().map(|write| form::tagged(write, &xid)));
            run(app, &format!("BEGIN; {}; COMMIT", tagged.join("; "))).await;
            let start = rows_scanned(&mut shop, direct).await;
            let status = run(&mut pooled(&shop).await, &format!("SELECT atone_rollback('{xid}')")).await;
            assert_eq!(status, "rolled_back", "{kind:?}: {}", writes[0]);
            let scans = (rows_scanned(&mut shop, direct).await - start) / ROWS;
            println!("{kind:?}: {scans} scans");
            assert!((1..=MAX_SCANS).contains(&scans), "{kind:?}: {scans} scans for {}", writes[0]);
            assert_eq!(run(direct, CONTENT).await, before, "{kind:?}: {}", writes[0]);
        }
    }
}

/// The undo of a row that a cascading foreign key may reference takes statements of its own, each as the table's owner.
#[tokio::test]
async fn an_undo_of_many_statements_does_not_fill_the_servers_lock_table() {
    let options = ["max_locks_per_transaction=10", "max_connections=40", "max_prepared_transactions=0"];
    let shop = Shop::on(Database::start_with_options(Kind::Pg15, &options).unwrap()).await;
    run(&mut shop.direct().await, "CREATE TABLE child (t int PRIMARY KEY REFERENCES t ON DELETE CASCADE)")
        .await;
    let (mut app, xid) = shop.global().await;
    run(&mut app, "INSERT INTO t SELECT i, 1 FROM generate_series(3, 1200) i; SELECT atone_rollback()").await;
    let api = shop.proxy.coordinator_api();
    wait::until("the rows are gone", async || match api.status(&xid).unwrap() {
        status if status == "rolled_back" => Ok(()),
        status => Err(status),
    })
    .await;
    assert_eq!(shop.totals().await, "2 30");
}
