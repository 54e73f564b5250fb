//! An application takes a read's lock error for an empty result, and then commits.

use crate::lock_waits::Tagged;
use crate::shop::{Shop, kinds, run};

/// Before images cannot answer a read of a view, so it waits.
const HELD: &str = "WITH one AS (SELECT 1) SELECT v FROM seen WHERE id = 1";

async fn reader(shop: &Shop) -> Tagged {
    let mut reader = Tagged::open(shop, false).await;
    let settings = if shop.kind.is_postgres() {
        "SET atone.lock_wait = 100; SET atone.isolation = 'read_committed'"
    } else {
        "SET @atone_lock_wait_ms = 100; SET @atone_isolation = 'read_committed'"
    };
    run(&mut reader.session, settings).await;
    reader
}

#[tokio::test]
async fn a_failed_read_prevents_a_strict_commit_until_it_is_repeated() {
    const REFUSED: &str = "not repeated: WITH one AS (SELECT ?) SELECT v FROM seen WHERE id = ?";
    for kind in kinds() {
        let shop = Shop::start(kind).await;
        run(&mut shop.direct().await, "CREATE VIEW seen AS SELECT * FROM t").await;
        // The option of `atone_create`, how often the read fails, what another connection runs then, and the commit's answer.
        for (option, failures, next, answer) in [
            (", 'strict'", 1, "UPDATE t SET v = 0 WHERE id = 2", REFUSED),
            (", 'strict'", 1, "SELECT v FROM t WHERE id = 2", REFUSED),
            (", 'strict'", 2, "SELECT 1", REFUSED),
            (", 'strict'", 2, HELD, "committed"),
            (", 'strict=false'", 1, "SELECT 1", "committed"),
        ] {
            let mut holder = Tagged::holding(&shop, "UPDATE t SET v = 0 WHERE id = 1").await;
            let mut first = reader(&shop).await;
            first.xid =
                run(&mut first.session, &format!("SELECT atone_create('read', 600000{option})")).await;
            for _ in 0..failures {
                let (code, _) = first.run(HELD).await.unwrap_err();
                assert_eq!(code, if kind.is_postgres() { "55P03" } else { "1205" });
            }
            holder.decide("rollback").await;
            let mut second = Tagged { xid: first.xid.clone(), ..reader(&shop).await };
            second.run(next).await.unwrap();
            let committed = second.session.query(&format!("SELECT atone_commit('{}')", first.xid)).await;
            let committed = committed.map_or_else(|(_, message)| message, |rows| rows.concat().concat());
            assert!(committed.contains(answer), "{kind:?}, {failures} failures, {next}: {committed}");
        }
    }
}

/// A proxy knows neither the failures of other proxies, nor its own from before a restart.
#[tokio::test]
async fn a_repeated_read_withdraws_no_failure_with_other_values() {
    let read = |id: u32| HELD.replace("id = 1", &format!("id = {id}"));
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        run(&mut shop.direct().await, "CREATE VIEW seen AS SELECT * FROM t").await;
        for (forgotten, repeated) in [(1, 2), (2, 1)] {
            let holder = Tagged::holding(&shop, "UPDATE t SET v = 0").await;
            let mut first = reader(&shop).await;
            first.xid = run(&mut first.session, "SELECT atone_create('read', 600000, 'strict')").await;
            first.run(&read(forgotten)).await.unwrap_err();
            shop.proxy.restart().unwrap();

            let mut second = Tagged { xid: first.xid.clone(), ..reader(&shop).await };
            second.run(&read(repeated)).await.unwrap_err();
            Tagged { xid: holder.xid, ..reader(&shop).await }.decide("rollback").await;
            second.run(&read(repeated)).await.unwrap();
            let committed = second.session.query(&format!("SELECT atone_commit('{}')", first.xid)).await;
            let (_, message) = committed.expect_err("one read was not repeated");
            assert!(message.contains("not repeated"), "{kind:?}: {message}");
        }
    }
}
