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

const INDIRECT_READS: [&str; 5] = [
    "INSERT INTO clearing VALUES (1)",
    "INSERT INTO side VALUES (cleared())",
    "SELECT cleared()",
    "INSERT INTO side SELECT id FROM t",
    "UPDATE t SET v = (SELECT n FROM (SELECT COUNT(*) AS n FROM t) c) WHERE id = 2",
];

/// `first` runs XA branches. `later` may use another proxy.
pub(crate) async fn check(setup: &mut Setup, first: &mut Session, later: &mut Session) {
    let postgres = setup.kind.is_postgres();
    let (scope, refused) =
        if postgres { ("SESSION CHARACTERISTICS AS", "55000") } else { ("SESSION", "1568") };
    run(later, &format!("SET {scope} TRANSACTION ISOLATION LEVEL READ COMMITTED")).await;
    let (definitions, indirect): (&[&str], &[&str]) = match postgres {
        true => (
            &[
                "CREATE OR REPLACE VIEW all_t AS SELECT * FROM t",
                "CREATE OR REPLACE FUNCTION cleared() RETURNS int LANGUAGE sql AS 'UPDATE t SET v = 0 WHERE v = 30; SELECT 1'",
                "CREATE OR REPLACE FUNCTION clears() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM cleared(); RETURN NEW; END'",
                "CREATE OR REPLACE TRIGGER clears AFTER INSERT ON clearing FOR EACH ROW EXECUTE FUNCTION clears()",
                "CREATE OR REPLACE FUNCTION moved() RETURNS int LANGUAGE sql AS 'UPDATE t SET id = 7 WHERE id = 1; SELECT 9'",
                "CREATE OR REPLACE FUNCTION copies() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO side VALUES (NEW.id); RETURN NEW; END'",
                "CREATE OR REPLACE TRIGGER copies AFTER INSERT ON copying FOR EACH ROW EXECUTE FUNCTION copies()",
            ],
            &[
                "UPDATE all_t SET v = 0 WHERE id = 3",
                "INSERT INTO side SELECT id FROM all_t",
                "DELETE FROM side USING t WHERE side.id = t.id",
                "WITH w AS (DELETE FROM t WHERE id = 3) SELECT 1",
                "WITH w AS (UPDATE t SET v = 0 WHERE v = 30 RETURNING id) SELECT count(*) FROM w",
                "MERGE INTO t USING (SELECT 3 AS id) s ON t.id = s.id WHEN MATCHED THEN DELETE",
                "DO 'BEGIN DELETE FROM t WHERE id = 3; END'",
            ],
        ),
        false => (
            &[
                "CREATE PROCEDURE IF NOT EXISTS clear_30() UPDATE t SET v = 0 WHERE v = 30",
                "CREATE FUNCTION IF NOT EXISTS cleared() RETURNS INT DETERMINISTIC BEGIN CALL clear_30(); RETURN 1; END",
                "CREATE TRIGGER IF NOT EXISTS clears AFTER INSERT ON clearing FOR EACH ROW CALL clear_30()",
                "CREATE TRIGGER IF NOT EXISTS copies AFTER INSERT ON copying FOR EACH ROW INSERT INTO side VALUES (NEW.id)",
            ],
            &["CALL clear_30()"],
        ),
    };
    for table in ["side", "clearing", "copying"] {
        run(first, &format!("CREATE TABLE IF NOT EXISTS {table} (id INT PRIMARY KEY)")).await;
    }
    for definition in definitions {
        first.query(definition).await.expect(definition);
    }
    let xid = run(first, atone_tests::form::CREATE_NOT_STRICT).await;
    run(first, &tagged("INSERT INTO t VALUES (3, 30)", &xid)).await;
    if !postgres {
        run(first, "SET TRANSACTION ISOLATION LEVEL READ COMMITTED").await;
        run(first, "BEGIN").await;
        assert_eq!(first.query(&tagged("CALL clear_30()", &xid)).await.unwrap_err().0, refused);
        run(first, "ROLLBACK").await;

        // An EXECUTE may set the level too, long after its text was seen.
        let set_level = "'SET TRANSACTION ISOLATION LEVEL READ COMMITTED'";
        for prepare in
            [format!("PREPARE s FROM {set_level}"), format!("SET @s = {set_level}; PREPARE s FROM @s")]
        {
            for begin in ["; BEGIN", ""] {
                run(
                    first,
                    &format!("{prepare}; BEGIN; SELECT 1 FROM side; ROLLBACK; DO 0; EXECUTE s{begin}"),
                )
                .await;
                let called = first.query(&tagged("CALL clear_30()", &xid)).await;
                assert_eq!(called.map_err(|(code, _)| code), Err(refused.to_owned()), "{prepare}{begin}");
                run(first, "ROLLBACK").await;
            }
        }
    }
    for sql in indirect.iter().chain(&INDIRECT_READS) {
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
    // The wait of one statement is not taken for that of the next.
    let slow = if postgres { "pg_sleep(0.3) IS NULL" } else { "SLEEP(0.3)" };
    run(
        later,
        &tagged(&format!("BEGIN; UPDATE t SET v = CASE WHEN {slow} THEN 0 ELSE v END WHERE id = 2"), &xid),
    )
    .await;
    run(later, "ROLLBACK").await;
    run(later, "BEGIN").await;
    assert_eq!(later.execute(&tagged(MISSES[1], &xid)).await.unwrap_err().0, refused);
    run(later, "ROLLBACK").await;
    run(later, &tagged("UPDATE t SET v = 11 WHERE (t.id = 1 AND v > 0)", &xid)).await;
    run(first, &format!("SELECT atone_commit('{xid}')")).await;
    assert_eq!(setup.values().await, "11 20 30");

    // A trigger that only inserts misses nothing.
    let xid = run(first, "SELECT atone_create()").await;
    run(first, &tagged("INSERT INTO copying VALUES (1)", &xid)).await;
    run(later, &tagged("INSERT INTO copying VALUES (2)", &xid)).await;
    run(first, &tagged("DELETE FROM t WHERE id = 3", &xid)).await;
    assert_eq!(later.query(&tagged("INSERT INTO side SELECT v FROM t", &xid)).await.unwrap_err().0, refused);
    run(first, &format!("SELECT atone_rollback('{xid}')")).await;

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
        let xid = run(first, atone_tests::form::CREATE_NOT_STRICT).await;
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
        // Each local transaction is prepared even if it changes no row, and the server has room for five.
        run(later, "BEGIN").await;
        for condition in ["id = 77", "x.id = 2 AND v = 5", "id >= 3", "id = ANY ('{7,8}')", "id IN (2, 77)"] {
            later
                .execute(&tagged(&format!("UPDATE t x SET v = v + 1 WHERE {condition}"), &xid))
                .await
                .expect(condition);
        }
        run(later, "COMMIT").await;
        run(first, &format!("SELECT atone_commit('{xid}')")).await;
        assert_eq!(setup.values().await, "5 21");
        setup.reset().await;
    }
    for moves in [
        "INSERT INTO side VALUES (moved())",
        "UPDATE t SET id = 7 WHERE id = 1",
        "WITH w AS (UPDATE t SET id = 7 WHERE id = 1) SELECT 1",
    ] {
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
