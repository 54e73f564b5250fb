//! A failed read of uncommitted rows leaves no isolation level behind on the service account's pooled connection.
//!
//! `SET TRANSACTION` applies to the next transaction. A query that fails before it has its table begins none, so the level would
//! apply to the connection's next user, which may read the undo table.

use crate::shop::{Shop, pooled, run};
use atone_tests::form::tagged;
use atone_tests::servers::Kind;
use atone_tests::wait;

const RECORD_HISTORY: &str =
    "UPDATE performance_schema.setup_consumers SET enabled = 'YES' WHERE name LIKE '%history_long'";

/// The statements on other tables than `visit` that have run at READ UNCOMMITTED.
const DIRTY_READS: &str = "SELECT s.sql_text FROM performance_schema.events_transactions_history_long t \
    JOIN performance_schema.events_statements_history_long s ON s.thread_id = t.thread_id AND s.event_id = t.nesting_event_id \
    WHERE t.isolation_level = 'READ UNCOMMITTED' AND s.sql_text NOT LIKE '%`visit`%'";

#[tokio::test]
#[ignore = "extended tier"]
async fn a_failed_read_of_uncommitted_rows_does_not_pass_its_level_on() {
    // Only MySQL shows the level of past transactions.
    let shop = Shop::start(Kind::MySql).await;
    let admin = &mut shop.admin().await;
    run(admin, RECORD_HISTORY).await;
    run(&mut shop.direct().await, "CREATE TABLE visit (page INT); INSERT INTO visit VALUES (1), (2)").await;

    // In a table without a key, the service account reads the uncommitted rows around each of these writes.
    for write in ["UPDATE visit SET page = 7 WHERE page = 2", "INSERT INTO visit SELECT v FROM t"] {
        let app = &mut pooled(&shop).await;
        let xid = run(app, "SELECT atone_create()").await;
        run(app, &format!("BEGIN; {}", tagged("INSERT INTO visit VALUES (3)", &xid))).await;

        // A table lock that waits for the application makes that read time out.
        let mut locker = shop.direct().await;
        let fail_write = async {
            wait::until("the table lock waits", async || {
                let waits =
                    "SELECT count(*) FROM performance_schema.metadata_locks WHERE lock_status = 'PENDING'";
                if run(admin, waits).await == "0" { Err("not yet") } else { Ok(()) }
            })
            .await;
            let (code, message) = app.query(&tagged(write, &xid)).await.expect_err(write);
            assert_eq!(code, "1105", "{write}: {message}");
            run(app, &format!("ROLLBACK; SELECT atone_rollback('{xid}')")).await;
        };
        tokio::join!(run(&mut locker, "LOCK TABLES visit WRITE; UNLOCK TABLES"), fail_write);

        // The proxy looks up and deletes the undo records of further transactions on the same pool.
        let xid = run(app, "SELECT atone_create()").await;
        run(app, &tagged("UPDATE t SET v = v + 1 WHERE id = 1", &xid)).await;
        run(app, "SELECT v FROM t WHERE v > 0").await;
        run(app, &format!("SELECT atone_commit('{xid}')")).await;
        wait::until("the undo record is deleted", async || {
            let count = run(admin, "SELECT count(*) FROM atone.undo_log").await;
            if count == "0" { Ok(()) } else { Err(count) }
        })
        .await;
        assert_eq!(run(admin, DIRTY_READS).await, "", "after {write}");
    }
}
