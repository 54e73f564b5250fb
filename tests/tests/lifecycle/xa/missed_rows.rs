//! A write must not silently miss the rows that a prepared branch of its own global transaction has written.

use super::Setup;
use crate::deployment::run;
use atone_tests::form::tagged;
use atone_tests::postgres::sql::state;
use atone_tests::session::Session;

const MISSES: [&str; 5] = [
    "UPDATE t SET v = 0 WHERE id = 3",
    "UPDATE t SET v = 0 WHERE v = 30",
    "UPDATE t SET v = 0 WHERE id = 1 OR v = 30",
    "DELETE FROM t WHERE v = 30",
    "DELETE FROM t WHERE id IN (1, 3)",
];

/// `first` runs XA branches. `later` may use another proxy.
pub async fn check(setup: &mut Setup, first: &mut Session, later: &mut Session) {
    let postgres = setup.kind.is_postgres();
    let (scope, refused) =
        if postgres { ("SESSION CHARACTERISTICS AS", "55000") } else { ("SESSION", "1568") };
    run(later, &format!("SET {scope} TRANSACTION ISOLATION LEVEL READ COMMITTED")).await;
    let (definition, indirect): (_, &[&str]) = match postgres {
        true => (
            "CREATE OR REPLACE VIEW all_t AS SELECT * FROM t",
            &[
                "UPDATE all_t SET v = 0 WHERE id = 3",
                "WITH w AS (DELETE FROM t WHERE id = 3) SELECT 1",
                "MERGE INTO t USING (SELECT 3 AS id) s ON t.id = s.id WHEN MATCHED THEN DELETE",
                "DO 'BEGIN DELETE FROM t WHERE id = 3; END'",
            ],
        ),
        false => (
            "CREATE PROCEDURE IF NOT EXISTS clear_30() UPDATE t SET v = 0 WHERE v = 30",
            &["CALL clear_30()"],
        ),
    };
    run(first, definition).await;
    let xid = run(first, "SELECT atone_create()").await;
    run(first, &tagged("INSERT INTO t VALUES (3, 30)", &xid)).await;
    for sql in indirect {
        run(later, "BEGIN").await;
        assert_eq!(
            later.query(&format!("/*atone_xid='{xid}'*/ {sql}")).await.expect_err(sql).0,
            refused,
            "{sql}"
        );
        run(later, "ROLLBACK").await;
    }
    for sql in MISSES.map(|sql| tagged(sql, &xid)) {
        assert_eq!(later.query(&sql).await.expect_err(&sql).0, refused, "{sql}");
    }
    run(later, "BEGIN").await;
    assert_eq!(later.execute(&tagged(MISSES[1], &xid)).await.unwrap_err().0, refused);
    run(later, "ROLLBACK").await;
    run(later, &tagged("UPDATE t SET v = 11 WHERE (t.id = 1 AND v > 0)", &xid)).await;
    run(first, &format!("SELECT atone_commit('{xid}')")).await;
    assert_eq!(setup.values().await, "11 20 30");

    // Neither an update nor the insert of another transaction hides a row from this one.
    let (other, xid) = (run(first, "SELECT atone_create()").await, run(first, "SELECT atone_create()").await);
    run(first, &tagged("INSERT INTO t VALUES (4, 40)", &other)).await;
    run(first, &tagged("UPDATE t SET v = 31 WHERE id = 3", &xid)).await;
    run(later, &tagged("DELETE FROM t WHERE id = 77", &xid)).await;
    run(later, &tagged("UPDATE t SET v = 12 WHERE id < 2", &xid)).await;
    run(first, &format!("SELECT atone_commit('{xid}'); SELECT atone_commit('{other}')")).await;
    assert_eq!(setup.values().await, "12 20 31 40");
    setup.reset().await;
    if postgres {
        after_update(setup, first, later).await;
    }
}

async fn after_update(setup: &mut Setup, first: &mut Session, later: &mut Session) {
    const UPDATE: &str = "UPDATE t SET v = 5 WHERE id = 1";
    // The old row's xmax is a transaction, a subtransaction and a multixact.
    for before in ["", "SAVEPOINT s;", "SELECT FROM t WHERE id = 1 FOR KEY SHARE;SAVEPOINT s;"] {
        let xid = run(first, "SELECT atone_create()").await;
        run(first, &tagged(&format!("BEGIN;{before}{UPDATE};COMMIT"), &xid)).await;
        for condition in ["v = 5", "id = 1 AND v = 5", "id < 3 AND v = 5", "id = 2 OR v = 5"] {
            for verb in ["UPDATE t SET v = 0", "DELETE FROM t"] {
                let sql = tagged(&format!("{verb} WHERE {condition}"), &xid);
                assert_eq!(later.query(&sql).await.expect_err(&sql).0, "55000", "{before} {sql}");
            }
        }
        let Session::Postgres(client) = &*later else { unreachable!() };
        let by_key = tagged("UPDATE t SET v = $1 WHERE v = $2 AND id = $3", &xid);
        for (id, expected) in [(1, "55000"), (2, ""), (77, "")] {
            assert_eq!(state(&client.execute(&by_key, &[&0, &5, &id]).await).0, expected, "{before} {id}");
        }
        for condition in ["id = 77", "x.id = 2 AND v = 5", "id >= 3", "id = ANY ('{7,8}')", "id IN (2, 77)"] {
            later
                .execute(&tagged(&format!("UPDATE t x SET v = v + 1 WHERE {condition}"), &xid))
                .await
                .expect(condition);
        }
        run(first, &format!("SELECT atone_commit('{xid}')")).await;
        assert_eq!(setup.values().await, "5 21");
        setup.reset().await;
    }
    for moves in ["UPDATE t SET id = 7 WHERE id = 1", "WITH w AS (UPDATE t SET id = 7 WHERE id = 1) SELECT 1"]
    {
        let xid = run(first, "SELECT atone_create()").await;
        run(first, &tagged(moves, &xid)).await;
        assert_eq!(
            later.query(&tagged("DELETE FROM t WHERE id = 7", &xid)).await.expect_err(moves).0,
            "55000"
        );
        run(first, &format!("SELECT atone_rollback('{xid}')")).await;
        assert_eq!(setup.values().await, "10 20");
    }
}
