//! ON DUPLICATE KEY UPDATE, INSERT IGNORE, REPLACE and INSERT … SELECT in a global transaction.

use crate::case::{check, check_on, check_rollback, error_of, impatient_schema, inside};
use atone_tests::fixture::Schema;
use atone_tests::servers::{Kind, database::APP};
use atone_tests::{sql, wait};
use mysql_async::{Conn, prelude::Queryable};

const TABLES: &str = "CREATE TABLE kv (id BIGINT AUTO_INCREMENT PRIMARY KEY, name VARCHAR(9) UNIQUE, v INT,
  upd TIMESTAMP(6) NULL ON UPDATE CURRENT_TIMESTAMP(6));
INSERT INTO kv (id, name, v) VALUES (1, 'one', 1), (2, 'two', 2), (3, 'three', 3), (4, 'four', 4);
CREATE TABLE link (id INT AUTO_INCREMENT PRIMARY KEY, a INT NOT NULL, b INT NOT NULL DEFAULT 7, UNIQUE (a, b));
INSERT INTO link (a, b) VALUES (1, 1), (1, 7);
CREATE TABLE daily (day DATE, kind ENUM('in', 'out') DEFAULT 'in', price DECIMAL(5, 2), n INT, PRIMARY KEY (day, kind, price));
INSERT INTO daily VALUES ('2024-01-01', 'in', 1.5, 1);
CREATE TABLE copy (id BIGINT PRIMARY KEY, v INT);
INSERT INTO copy VALUES (2, 0);
";

const ON_DUPLICATE: &[&str] = &[
    "INSERT INTO kv (id, name, v) VALUES (6, 'ONE', 5), (8, 'fresh', 5), (2, 'x', 6) ON DUPLICATE KEY UPDATE v = VALUES(v)",
    "INSERT INTO kv (id, name, v) VALUES (3, 'three', 13) ON DUPLICATE KEY UPDATE id = VALUES(id), v = 13",
    "INSERT INTO kv (name, v) VALUES ('two', 1) ON DUPLICATE KEY UPDATE id = LAST_INSERT_ID(id), v = v + 1",
    "SELECT LAST_INSERT_ID(), ROW_COUNT()",
    "INSERT INTO kv (name) VALUES ('four'), (NULL), ('new'), (NULL) ON DUPLICATE KEY UPDATE id = id",
    "INSERT INTO kv (name, v) VALUES ('twice', 1), ('twice', 1), ('one', 1), ('one', 1) ON DUPLICATE KEY UPDATE v = v + 1",
    "INSERT INTO kv SET name = 'four' ON DUPLICATE KEY UPDATE name = 'vier'",
    "INSERT INTO kv (id, name) VALUES (70, 'vier') ON DUPLICATE KEY UPDATE id = VALUES(id)",
    "INSERT INTO link (a) VALUES (1), (2) ON DUPLICATE KEY UPDATE b = b",
    "INSERT INTO daily (day, price, n) VALUES ('2024-01-01', 1.5, 1), (CURDATE(), '2', 1) ON DUPLICATE KEY UPDATE n = n + 1",
    "INSERT INTO copy VALUES (2, 5), (2, 6) ON DUPLICATE KEY UPDATE v = DEFAULT",
    "INSERT INTO copy VALUES (2, NULL) ON DUPLICATE KEY UPDATE v = VALUES(v)",
    "INSERT INTO copy VALUES (2, 5) ON DUPLICATE KEY UPDATE v = NULL",
    "INSERT INTO copy VALUES (2, 5) ON DUPLICATE KEY UPDATE v = DEFAULT",
    "INSERT INTO kv VALUES (1, 'one', NULL, NULL) ON DUPLICATE KEY UPDATE v = VALUES(v), upd = VALUES(upd)",
    "INSERT INTO kv VALUES (1, 'one', NULL, NULL) ON DUPLICATE KEY UPDATE v = VALUES(v), upd = DEFAULT",
    "INSERT INTO kv VALUES (1, 'one', NULL, NULL) ON DUPLICATE KEY UPDATE name = VALUES(name), v = NULL",
    "INSERT INTO copy VALUES (1.6, 1) ON DUPLICATE KEY UPDATE v = v + 1",
];

const IGNORE_AND_REPLACE: &[&str] = &[
    "INSERT IGNORE INTO kv (id, name, v) VALUES (1, 'x', 9), (7, 'new', 9), (6, 'TWO', 9)",
    "INSERT IGNORE INTO link (a, b) VALUES (1, 1), (1, 2), (1, 2), (1, 3)",
    "INSERT IGNORE INTO link (a, b) VALUES (1, 1)",
    "INSERT IGNORE INTO kv (name) VALUES (NULL), ('one'), (NULL)",
    "INSERT IGNORE INTO copy (v) VALUES (1)",
    "REPLACE INTO kv (id, name, v) VALUES (50, 'one', 2)",
    "REPLACE INTO kv (id, name, v) VALUES (2, 'three', 0), (60, 'sixty', 0)",
    "REPLACE kv SET name = 'four'",
    "REPLACE INTO copy VALUES (2, 0), (3, 0), (3, 1)",
    "DELETE FROM kv WHERE id = 50",
    "REPLACE INTO kv (id, name) VALUES (50, 'one'), (1, 'again')",
];

const SELECTS: &[&str] = &[
    "INSERT INTO copy SELECT id + 100, v FROM kv WHERE id < 3",
    "INSERT INTO copy (v, id) SELECT 1, 1 UNION ALL SELECT 1, 50",
    "INSERT INTO copy (id, v) (SELECT 60, MAX(v) FROM kv)",
    "INSERT INTO copy (id) SELECT 2 FROM DUAL WHERE NOT EXISTS (SELECT 1 FROM kv WHERE id = 2)",
    "INSERT INTO copy WITH c AS (SELECT 70 AS id) SELECT id, id FROM c",
    "INSERT IGNORE INTO copy SELECT id, v FROM kv WHERE id < 4",
    "INSERT INTO copy SELECT k.id, k.v FROM kv k JOIN link ON link.a = 1 ON DUPLICATE KEY UPDATE v = k.v + copy.v",
    "REPLACE INTO copy SELECT id + 2, 0 FROM kv",
    "INSERT INTO kv (name, v) SELECT CONCAT(name, '_c'), v FROM kv ORDER BY id",
    "SELECT LAST_INSERT_ID()",
    "INSERT INTO link (a, b) SELECT id, 9 FROM kv ORDER BY id LIMIT 3",
    "INSERT INTO copy SELECT 2, 2",
];

#[tokio::test]
async fn on_duplicate_key_update() {
    check("on_duplicate", TABLES, ON_DUPLICATE).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_duplicate_key_update_with_a_row_alias() {
    let alias = "INSERT INTO kv (id, name, v) VALUES (1, 'one', 7), (9, 'n', 7) AS new \
        ON DUPLICATE KEY UPDATE id = new.id, v = new.v + kv.v";
    let columns = "INSERT INTO copy VALUES (2, 7) AS new (a, b) ON DUPLICATE KEY UPDATE v = b";
    check_on(Kind::MySql, "row_alias", TABLES, &[alias, columns]).await;
}

#[tokio::test]
async fn insert_ignore_and_replace() {
    check("ignore_and_replace", TABLES, IGNORE_AND_REPLACE).await;
}

#[tokio::test]
async fn insert_select() {
    check("insert_select", TABLES, SELECTS).await;
}

#[tokio::test]
async fn upserts_with_returning() {
    let statements = [
        "INSERT INTO kv (name, v) VALUES ('one', 7), ('new', 7), (NULL, 7) ON DUPLICATE KEY UPDATE v = VALUES(v) RETURNING id",
        "INSERT INTO link (a, b) VALUES (1, 1), (5, 5) ON DUPLICATE KEY UPDATE id = id RETURNING id",
        "INSERT IGNORE INTO copy VALUES (2, 1), (3, 1) RETURNING id",
        "REPLACE INTO kv (id, name) VALUES (2, 'three') RETURNING id, name",
        "INSERT INTO copy SELECT id + 10, v FROM kv WHERE id < 3 RETURNING id",
    ];
    check_on(Kind::Maria, "upsert_returning", TABLES, &statements).await;
}

async fn counting_found_rows(schema: &Schema<'_>, kind: Kind) -> Conn {
    let options = sql::options(schema.fixture.proxy.port(kind), APP, Some(&schema.name));
    Conn::new(options.client_found_rows(true)).await.unwrap()
}

/// With CLIENT_FOUND_ROWS, which most drivers set, the server counts an unchanged row like an inserted one.
#[tokio::test]
async fn with_found_rows_and_parameters() {
    let schema = impatient_schema("upsert_found_rows", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut conn = counting_found_rows(&schema, kind).await;
        for statements in [ON_DUPLICATE, IGNORE_AND_REPLACE, &SELECTS[..SELECTS.len() - 1]] {
            check_rollback(&schema, kind, &mut conn, statements).await;
        }
        let before = schema.dump(kind).await;
        sql::begin(&mut conn).await.unwrap();
        let upsert = "INSERT INTO kv (v, name) VALUES (?, ?), (?, ?) ON DUPLICATE KEY UPDATE v = ?";
        conn.exec_drop(upsert, (1, "it's", 1, "one", 8)).await.unwrap();
        assert_eq!(conn.affected_rows(), 3, "{kind:?}");
        conn.exec_drop("REPLACE INTO copy SELECT id + ?, ? FROM kv WHERE id < ?", (1, 5, 3)).await.unwrap();
        assert_eq!(conn.affected_rows(), 3, "{kind:?}");
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}

/// Another session commits the same key after the proxy has looked for it. The rollback must keep that row.
#[tokio::test]
async fn a_concurrent_insert_of_the_same_key_survives_the_rollback() {
    let schema = impatient_schema("upsert_race", TABLES).await;
    for kind in Kind::mysql_servers() {
        let (mut other, mut app) = (schema.direct(kind).await, counting_found_rows(&schema, kind).await);
        app.query_drop("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED").await.unwrap();
        for (statement, code) in [
            ("INSERT INTO kv (id, name, v) VALUES (9, 'n', WAIT) ON DUPLICATE KEY UPDATE v = 7", 0),
            ("INSERT INTO kv (name, v) VALUES ('n', WAIT) ON DUPLICATE KEY UPDATE id = id", 0),
            ("INSERT IGNORE INTO kv (id, v) VALUES (9, WAIT), (10, 1)", 0),
            ("REPLACE INTO kv (id, name, v) VALUES (9, 'n', WAIT)", 0),
            // The other row is gone before the proxy can see it, so the statement must fail.
            ("REPLACE INTO kv (id, name, v) VALUES (10, 'n', WAIT)", 1213),
            ("REPLACE INTO kv (id, name, v) VALUES (10, 'n', WAIT), (2, 'two', 2)", 1213),
        ] {
            other.query_drop("DELETE FROM kv WHERE id = 9; DO GET_LOCK('upsert_race', 60)").await.unwrap();
            sql::begin(&mut app).await.unwrap();
            let statement =
                statement.replace("WAIT", "GET_LOCK('upsert_race', 60) + RELEASE_LOCK('upsert_race')");
            let competitor = async {
                let waits = "SELECT MAX(id) FROM information_schema.PROCESSLIST WHERE db = DATABASE() AND state = 'User lock'";
                wait::until("the upsert runs", async || {
                    sql::one(&mut other, waits).await.unwrap().ok_or_else(String::new)
                })
                .await;
                other.query_drop("INSERT INTO kv (id, name, v) VALUES (9, 'n', 99)").await.unwrap();
                let dump = schema.dump(kind).await;
                other.query_drop("DO RELEASE_LOCK('upsert_race')").await.unwrap();
                dump
            };
            let (reported, expected) = tokio::join!(error_of(&mut app, &statement), competitor);
            assert_eq!(reported.0, code, "{kind:?}: {statement}: {reported:?}");
            assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back", "{kind:?}: {statement}");
            assert_eq!(schema.dump(kind).await, expected, "{kind:?}: {statement}");
        }
    }
}

/// Looking for a missing key with a lock would make these two wait for each other at REPEATABLE READ.
#[tokio::test]
async fn upserts_of_different_new_keys_do_not_block_each_other() {
    let schema = impatient_schema("upsert_gaps", TABLES).await;
    for kind in Kind::mysql_servers() {
        let upsert = |id: u8| {
            format!(
                "SET innodb_lock_wait_timeout = 1 | BEGIN | INSERT INTO copy VALUES ({id}, 1) ON DUPLICATE KEY UPDATE v = 2"
            )
        };
        for mut conn in [inside(&schema, kind, &upsert(10)).await, inside(&schema, kind, &upsert(11)).await] {
            conn.query_drop("COMMIT").await.unwrap();
            assert_eq!(conn.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        }
    }
}

/// The row that made an upsert do nothing may still be rolled back.
#[tokio::test]
async fn an_upsert_waits_for_the_row_that_it_leaves_unchanged() {
    let schema = impatient_schema("upsert_relies", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut holder = inside(&schema, kind, "INSERT INTO link (a, b) VALUES (5, 5)").await;
        for upsert in [
            "INSERT IGNORE INTO link (a, b) VALUES (5, 5)",
            "INSERT INTO link (a, b) VALUES (5, 5) ON DUPLICATE KEY UPDATE id = id",
        ] {
            let mut second = inside(&schema, kind, "SET @atone_lock_wait_ms = 0").await;
            assert_eq!(second.first_error(upsert).await.0, 1205, "{kind:?}: {upsert}");
            second.roll_back_global().await.unwrap();
        }
        assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
    }
}

#[tokio::test]
async fn upserts_that_assign_their_key_skip_rows_or_repeat_them() {
    let tables = "CREATE TABLE member (id INT AUTO_INCREMENT PRIMARY KEY, mail VARCHAR(9) UNIQUE, n INT);
INSERT INTO member VALUES (1, 'a', 1), (2, 'b', 2), (3, 'c', 3);
CREATE TABLE fee (id INT PRIMARY KEY, payer INT, FOREIGN KEY (payer) REFERENCES member (id));
INSERT INTO fee VALUES (1, 1);
CREATE TABLE price (id INT PRIMARY KEY, amount DECIMAL(6, 2) UNIQUE);";
    let statements = [
        "INSERT INTO member (id, n) VALUES (1, 5) ON DUPLICATE KEY UPDATE id = 1, n = 5",
        "INSERT INTO member (id, n) VALUES (3, 5) ON DUPLICATE KEY UPDATE id = 30",
        "INSERT INTO member (mail) VALUES ('b') ON DUPLICATE KEY UPDATE n = 4, id = LAST_INSERT_ID(`member`.`id`)",
        "SELECT LAST_INSERT_ID()",
        "INSERT INTO member (id, n) VALUES (1, 6), (1, 5) ON DUPLICATE KEY UPDATE n = VALUES(n)",
        "INSERT IGNORE INTO fee VALUES (1, 2), (18, 99), (19, 1) ON DUPLICATE KEY UPDATE payer = VALUES(payer)",
        "INSERT IGNORE INTO fee VALUES (18, 99) ON DUPLICATE KEY UPDATE payer = 1",
        "INSERT IGNORE INTO fee VALUES (18, 99)",
        "REPLACE INTO price VALUES (1, 1.5), (2, '1.50'), (2, 7)",
        "INSERT INTO price VALUES (3, 2.5), (4, 2.499) ON DUPLICATE KEY UPDATE amount = VALUES(amount)",
    ];
    check("repeating_upserts", tables, &statements).await;
}

/// The server rounds a double's half to the even key, and any other half upwards.
#[tokio::test]
async fn a_rounded_key_overwrites_the_row_that_is_captured() {
    let tables = "CREATE TABLE t (id INT PRIMARY KEY, v INT);
        INSERT INTO t VALUES (2, 0), (3, 0), (5, 0), (6, 0), (7, 0)";
    let statements = [
        "REPLACE INTO t VALUES (2.5e0, 1)",
        "INSERT INTO t VALUES (9e0 / 2, 1) ON DUPLICATE KEY UPDATE v = 2",
        "REPLACE INTO t VALUES ('6.5', 1)",
    ];
    check("upsert_rounded_key", tables, &statements).await;
}

#[tokio::test]
async fn a_replaced_row_gets_back_the_count_of_its_trigger() {
    let tables = "CREATE TABLE t (id INT PRIMARY KEY, v INT, version INT DEFAULT 0);
        INSERT INTO t VALUES (1, 0, 40), (2, 0, 7);
        CREATE TRIGGER count_up BEFORE UPDATE ON t FOR EACH ROW SET NEW.version = OLD.version + 1";
    let statements = ["REPLACE INTO t (id, v) VALUES (1, 1)", "REPLACE INTO t VALUES (2, 1, 3), (3, 1, 3)"];
    check("replaced_count", tables, &statements).await;
}
