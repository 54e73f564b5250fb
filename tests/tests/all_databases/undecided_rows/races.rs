//! A statement that waits for its rows keeps its turn, whatever happens between its steps. Each case is a later statement of
//! its transaction, which cannot run again.

use crate::shop::{Shop, kinds, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::session::Session;
use atone_tests::wait::until;
use std::time::Duration;

const OLDEST: &str = "SELECT id FROM t WHERE id < 50 ORDER BY id LIMIT 1 FOR UPDATE";

/// Begins a local transaction in a new global one, and returns its xid.
async fn begin(session: &mut Session, first: &str) -> String {
    let xid = run(session, "SELECT atone_create()").await;
    run(session, &format!("BEGIN; {first} /*atone_xid='{xid}'*/")).await;
    xid
}

async fn await_row_wait(shop: &Shop) {
    let api = shop.proxy.coordinator_api();
    until("the coordinator knows of the wait", async || {
        let waits = api.get("/v1/waits").unwrap().1.to_string();
        if waits.contains("row_lock") { Ok(()) } else { Err(waits) }
    })
    .await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_read_with_a_limit_waits_for_the_row_that_an_undo_is_restoring() {
    let mut shop = Shop::start(Kind::Maria).await;
    let pauses = "proxy.after_read_keys=pause:500;proxy.phase_two_before_commit=pause:700;proxy.phase_two_after_commit=pause:300";
    shop.proxy.restart_with(pauses).unwrap();
    let (mut holder, mut reader) = (pooled(&shop).await, pooled(&shop).await);
    run(&mut shop.direct().await, "DELETE FROM t WHERE id = 2").await;
    let xid = begin(&mut holder, "DELETE FROM t WHERE id = 1").await;
    run(&mut holder, "COMMIT").await;
    begin(&mut reader, "INSERT INTO t (id) VALUES (99)").await;
    let undo = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        run(&mut holder, &format!("SELECT atone_rollback('{xid}')")).await
    };
    let (read, status) = tokio::join!(run(&mut reader, OLDEST), undo);
    assert_eq!((&*read, &*status), ("1", "rolled_back"));
}

/// The first job is gone when the read reserves it, so there is no wait that would make the read choose again.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_read_with_a_limit_chooses_again_if_its_row_is_undone_before_the_reservation() {
    for kind in kinds() {
        let mut shop = Shop::start(kind).await;
        shop.proxy.restart_with_hold_at("proxy.after_read_keys").unwrap();
        // The read finds a committed row behind the jobs, and then nothing.
        for (earlier_reads, expected) in ["1", ""].into_iter().enumerate() {
            let mut producer = pooled(&shop).await;
            let mut reader = pooled(&shop).await;
            let first_job = begin(&mut producer, "INSERT INTO t (id) VALUES (-1)").await;
            run(&mut producer, "COMMIT").await;
            begin(&mut reader, "INSERT INTO t (id) VALUES (99)").await;
            shop.proxy.hold();
            let replace_job = async {
                shop.proxy.await_held(earlier_reads + 1).await;
                run(&mut producer, &format!("SELECT atone_rollback('{first_job}')")).await;
                let second_job = begin(&mut producer, "INSERT INTO t (id) VALUES (0)").await;
                run(&mut producer, "COMMIT").await;
                shop.proxy.release();
                shop.proxy.coordinator_api().await_waiters(&second_job, 1).await;
                run(&mut producer, &format!("SELECT atone_rollback('{second_job}')")).await
            };
            let (read, status) = tokio::join!(run(&mut reader, OLDEST), replace_job);
            assert_eq!((&*read, &*status), (expected, "rolled_back"), "{kind:?}");
            run(&mut reader, "ROLLBACK").await;
            run(&mut shop.direct().await, "DELETE FROM t").await;
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_read_with_a_limit_overtakes_once_in_a_cycle() {
    let shop = Shop::start(Kind::Maria).await;
    let (mut older, mut reader, mut admin) = (pooled(&shop).await, pooled(&shop).await, shop.admin().await);
    begin(&mut older, "UPDATE t SET v = 0 WHERE id = 1").await;
    begin(&mut reader, "UPDATE t SET v = 0 WHERE id = 2").await;
    let selects =
        "SELECT VARIABLE_VALUE FROM information_schema.GLOBAL_STATUS WHERE VARIABLE_NAME = 'COM_SELECT'";
    let before: u64 = run(&mut admin, selects).await.parse().unwrap();
    let (write, read) = tokio::join!(older.query("UPDATE t SET v = 1 WHERE id = 2"), reader.query(OLDEST));
    let codes = Vec::from_iter([write, read].into_iter().filter_map(|result| Some(result.err()?.0)));
    assert_eq!(codes, ["1213"]);
    let queries = run(&mut admin, selects).await.parse::<u64>().unwrap() - before;
    assert!(queries < 200, "{queries} queries");
}

/// The insert waits for the gap locks of two sessions. One of them then serves a transaction that waits for the inserter.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_pooled_connection_does_not_inherit_the_waits_for_its_last_transaction() {
    let shop = Shop::start(Kind::MySql).await;
    let (mut inserter, mut reused, mut other) =
        (pooled(&shop).await, pooled(&shop).await, pooled(&shop).await);
    for session in [&mut reused, &mut other] {
        begin(session, "SELECT id FROM t WHERE id = 50 FOR UPDATE").await;
    }
    let xid = begin(&mut inserter, "UPDATE t SET v = 0 WHERE id = 1").await;
    let rollback = format!("INSERT INTO t (id) VALUES (50); COMMIT; SELECT atone_rollback('{xid}')");
    let pay = async {
        await_row_wait(&shop).await;
        run(&mut reused, "COMMIT").await;
        begin(&mut reused, "UPDATE t SET v = 0 WHERE id = 2").await;
        let release = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            run(&mut other, "COMMIT").await
        };
        let payment = "UPDATE t SET v = v + 1 WHERE id = 1; COMMIT";
        tokio::join!(run(&mut reused, payment), release);
        run(&mut shop.direct().await, "SELECT v FROM t WHERE id = 1").await
    };
    let (status, value) = tokio::join!(run(&mut inserter, &rollback), pay);
    assert_eq!((&*status, &*value), ("rolled_back", "11"));
}

/// The same for a session outside any global transaction, whose next statement would be the victim of a false cycle.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_local_session_does_not_inherit_the_waits_for_its_last_transaction() {
    let shop = Shop::start(Kind::Maria).await;
    let (mut inserter, mut reused, mut other) =
        (pooled(&shop).await, pooled(&shop).await, pooled(&shop).await);
    for session in [&mut reused, &mut other] {
        run(session, "BEGIN; SELECT id FROM t WHERE id = 50 FOR UPDATE").await;
    }
    let xid = begin(&mut inserter, "UPDATE t SET v = 0 WHERE id = 1").await;
    let rollback = format!(
        "COMMIT; INSERT INTO t (id) VALUES (50) /*atone_xid='{xid}'*/; SELECT atone_rollback('{xid}')"
    );
    let pay = async {
        await_row_wait(&shop).await;
        let release = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            run(&mut other, "COMMIT").await
        };
        let payment = "COMMIT; UPDATE t SET v = v + 1 WHERE id = 1; SELECT v FROM t WHERE id = 1";
        tokio::join!(run(&mut reused, payment), release).0
    };
    let (status, value) = tokio::join!(run(&mut inserter, &rollback), pay);
    assert_eq!((&*status, &*value), ("rolled_back", "11"));
}

/// Waiting for that row in InnoDB, the read would get it at the local commit, and be in the way of its undo.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_read_queues_for_a_row_that_was_inserted_after_its_keys_were_read() {
    let mut shop = Shop::start(Kind::MySql).await;
    shop.proxy.restart_with("proxy.after_read_keys=pause:500").unwrap();
    let (mut inserter, mut reader) = (pooled(&shop).await, pooled(&shop).await);
    begin(&mut reader, "INSERT INTO t (id) VALUES (99)").await;
    let xid = begin(&mut inserter, "INSERT INTO t (id) VALUES (98)").await;
    let insert_and_undo = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        run(&mut inserter, "INSERT INTO t (id) VALUES (0)").await;
        tokio::time::sleep(Duration::from_millis(600)).await;
        run(&mut inserter, "COMMIT").await;
        shop.proxy.coordinator_api().await_waiters(&xid, 1).await;
        run(&mut inserter, &format!("SELECT atone_rollback('{xid}')")).await
    };
    let (read, status) = tokio::join!(run(&mut reader, OLDEST), insert_and_undo);
    assert_eq!((&*read, &*status), ("1", "rolled_back"));
}
