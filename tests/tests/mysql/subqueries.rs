//! The queries inside a write read what they would read on a direct connection, whatever other sessions do.

use crate::case::{Mode, Outcome, check, outcome, schema};
use atone_tests::fixture::Schema;
use atone_tests::servers::Kind;
use atone_tests::{sql, tier};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE coupon (id INT PRIMARY KEY, owner INT);
INSERT INTO coupon (id) VALUES (1), (2), (3);
CREATE TABLE stock (id INT PRIMARY KEY, n INT);
INSERT INTO stock VALUES (1, 5), (2, 0);
CREATE VIEW first_in_stock AS SELECT MIN(id) AS id FROM stock WHERE n > 0;
CREATE VIEW in_stock AS SELECT (SELECT MIN(id) FROM stock WHERE n > 0) AS id;
";
const RESET: &str = "UPDATE coupon SET owner = NULL; UPDATE stock SET n = 5 * (id = 1)";
const OTHER: &str = "UPDATE coupon SET owner = 1 WHERE id = 1; UPDATE stock SET n = 5 - n";
const NEXT: &str = "(SELECT id FROM coupon WHERE owner IS NULL ORDER BY id LIMIT 1) t";
const READ_COMMITTED: &str = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED";

async fn create(conn: &mut Conn) -> String {
    sql::one(conn, "SELECT atone_create('', 600000)").await.unwrap().unwrap()
}

fn tagged(write: &str, xid: &str) -> String {
    format!("{write} /*atone_xid='{xid}'*/")
}

async fn roll_back(schema: &Schema<'_>, conn: &mut Conn, xid: &str) {
    sql::one(conn, &format!("SELECT atone_rollback('{xid}')")).await.unwrap();
    assert_eq!(schema.wait_until_idle(xid).await, "rolled_back");
}

async fn coupons(conn: &mut Conn) -> Vec<(i32, Option<i32>)> {
    conn.query("SELECT * FROM coupon ORDER BY id").await.unwrap()
}

/// Begins a transaction whose snapshot is older than another session's change.
async fn begin_stale(conn: &mut Conn, other: &mut Conn, begin: &[&str]) {
    other.query_drop(RESET).await.unwrap();
    for statement in begin.iter().chain(&["SELECT * FROM stock"]) {
        conn.query_drop(*statement).await.unwrap();
    }
    other.query_drop(OTHER).await.unwrap();
}

/// Compares a write on an old snapshot with a direct one, and rolls it back.
async fn compare(schema: &Schema<'_>, kind: Kind, begin: &[&str], write: &str, mode: Mode) {
    let (mut direct, mut app, mut other) =
        (schema.direct(kind).await, schema.app(kind).await, schema.direct(kind).await);
    begin_stale(&mut direct, &mut other, begin).await;
    let expected = (outcome(&mut direct, write, mode).await, coupons(&mut direct).await);
    assert!(matches!(expected.0, Outcome::Done { .. }), "{write}: {expected:?}");
    direct.query_drop("ROLLBACK").await.unwrap();
    let (before, xid) = (coupons(&mut other).await, create(&mut app).await);
    begin_stale(&mut app, &mut other, begin).await;
    let got = (outcome(&mut app, &tagged(write, &xid), mode).await, coupons(&mut app).await);
    assert_eq!(got, expected, "{kind:?}, {begin:?}: {write}");
    app.query_drop("COMMIT").await.unwrap();
    roll_back(schema, &mut app, &xid).await;
    assert_eq!(coupons(&mut other).await, before, "{kind:?}, {begin:?}: {write}");
}

#[tokio::test]
async fn a_write_reads_current_rows_and_not_its_snapshot() {
    let schema = schema("stale_snapshot", TABLES).await;
    let writes = [
        "UPDATE coupon SET owner = 7 WHERE id = 3 AND EXISTS (SELECT 1 FROM stock WHERE id = 1 AND n > 0)",
        "DELETE FROM coupon WHERE id IN (SELECT id FROM stock WHERE n > 0 UNION SELECT 9)",
        &format!("UPDATE coupon SET owner = 7 WHERE id = (SELECT id FROM {NEXT})"),
        &format!("UPDATE coupon c JOIN {NEXT} USING (id) SET c.owner = 7"),
        &format!("REPLACE INTO coupon SELECT id, 7 FROM {NEXT}"),
        "REPLACE INTO coupon VALUES ((SELECT MIN(id) FROM stock WHERE n > 0), 7)",
        "INSERT INTO coupon SELECT id + 10, 7 FROM stock WHERE n > 0 UNION SELECT 20, 7",
    ];
    for kind in Kind::mysql_servers() {
        for (write, mode) in writes.into_iter().zip([Mode::Local, Mode::Prepared].into_iter().cycle()) {
            compare(&schema, kind, &["BEGIN"], write, mode).await;
        }
        for begin in [
            &[READ_COMMITTED, "BEGIN"][..],
            &["BEGIN", READ_COMMITTED],
            &[READ_COMMITTED, "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", "BEGIN"],
        ] {
            compare(&schema, kind, begin, writes[0], Mode::Local).await;
        }
        // MySQL passes a locking clause on to the tables in a view's FROM.
        if kind == Kind::MySql {
            compare(
                &schema,
                kind,
                &["BEGIN"],
                "UPDATE coupon SET owner = 7 WHERE id IN (SELECT id FROM first_in_stock)",
                Mode::Local,
            )
            .await;
        }
        let unchanged = "REPLACE INTO coupon SELECT MAX(id) + 1, NULL FROM stock";
        compare(&schema, kind, &[READ_COMMITTED, "BEGIN"], unchanged, Mode::Prepared).await;
    }
}

#[tokio::test]
async fn at_read_committed_the_subquery_of_an_update_locks_nothing() {
    let schema = schema("unlocked_subquery", TABLES).await;
    for kind in Kind::mysql_servers() {
        let (mut app, mut other) = (schema.app(kind).await, schema.direct(kind).await);
        other.query_drop("BEGIN; UPDATE stock SET n = 0").await.unwrap();
        app.query_drop(READ_COMMITTED).await.unwrap();
        let xid = create(&mut app).await;
        app.query_drop(tagged(
            "UPDATE coupon SET owner = 7 WHERE id IN (SELECT id FROM stock WHERE n > 0)",
            &xid,
        ))
        .await
        .unwrap();
        assert_eq!(app.affected_rows(), 1, "{kind:?}");
        roll_back(&schema, &mut app, &xid).await;
    }
}

#[tokio::test]
async fn rows_that_cannot_be_predicted_are_not_written() {
    let schema = schema("unpredictable_rows", TABLES).await;
    for kind in Kind::mysql_servers() {
        let (mut app, mut other) = (schema.app(kind).await, schema.direct(kind).await);
        let xid = create(&mut app).await;
        for (write, code) in [
            ("UPDATE coupon SET owner = 7 WHERE id IN (SELECT id FROM in_stock)", 1213),
            ("UPDATE coupon JOIN in_stock USING (id) SET owner = 7", 1213),
            ("REPLACE INTO coupon SELECT id, 7 FROM in_stock", 1235),
            ("REPLACE INTO coupon SELECT id, 7 FROM stock ORDER BY RAND() LIMIT 1", 1235),
            (
                "UPDATE coupon JOIN (SELECT id FROM stock ORDER BY RAND() LIMIT 1) t USING (id) SET owner = 7",
                1235,
            ),
        ] {
            begin_stale(&mut app, &mut other, &["BEGIN"]).await;
            assert_eq!(sql::error_of(&mut app, &tagged(write, &xid)).await.0, code, "{kind:?}: {write}");
            sql::error_of(&mut app, "COMMIT").await;
            assert_eq!(coupons(&mut other).await, [(1, Some(1)), (2, None), (3, None)], "{kind:?}: {write}");
        }
        roll_back(&schema, &mut app, &xid).await;
    }
}

#[tokio::test]
async fn counters_views_and_table_functions() {
    let json = "JSON_TABLE('[1, 2]', '$[*]' COLUMNS (id INT PATH '$')) j";
    let statements = [
        "SET @r = 0",
        "UPDATE coupon JOIN (SELECT id, @r := @r + 1 AS r FROM coupon ORDER BY id) t USING (id) SET owner = r",
        "SELECT @r + 0",
        "UPDATE coupon SET owner = 9 WHERE id IN (SELECT id FROM in_stock)",
        &format!("UPDATE stock JOIN {json} USING (id) SET n = n + j.id"),
        &format!("DELETE FROM coupon WHERE id IN (SELECT s.id FROM stock s JOIN {json} ON j.id = s.n)"),
        &format!("INSERT INTO stock SELECT id + 10, 0 FROM {json}"),
    ];
    check("derived_tables", TABLES, &statements).await;
}

#[tokio::test]
async fn every_acknowledged_claim_is_stored() {
    let (schema, each) = (schema("coupon_claims", TABLES).await, tier::pick(5, 50));
    let more: Vec<String> = (4..=4 * each).map(|id| format!("({id})")).collect();
    for kind in Kind::mysql_servers() {
        let mut direct = schema.direct(kind).await;
        direct.query_drop(format!("INSERT INTO coupon (id) VALUES {}", more.join(", "))).await.unwrap();
        let work = async |worker| {
            let (mut app, mut claimed) = (schema.app(kind).await, 0);
            app.query_drop("SET @atone_lock_wait_ms = 10000").await.unwrap();
            while claimed < each {
                let xid = create(&mut app).await;
                let claim = format!("UPDATE coupon c JOIN {NEXT} USING (id) SET c.owner = {worker}");
                let result = app.query_drop(tagged(&claim, &xid)).await;
                // Two claims may upgrade their shared locks at once, as on direct connections.
                if sql::errno(&result) != 1213 {
                    result.unwrap();
                    assert_eq!(app.affected_rows(), 1);
                    claimed += 1;
                }
                sql::one(&mut app, &format!("SELECT atone_commit('{xid}')")).await.unwrap();
            }
        };
        futures_util::future::join_all((0..4).map(&work)).await;
        let stored: Vec<i32> = direct.query("SELECT COUNT(owner) FROM coupon GROUP BY owner").await.unwrap();
        assert_eq!(stored, [each; 4], "{kind:?}");
    }
}
