//! Stored routines and id tables that need no undo, on MySQL and MariaDB.

use super::{assert_refused, assert_undone, define, roll_back, undecided};
use crate::shop::{Shop, pooled, run};
use atone_tests::servers::Kind;
use atone_tests::session::Session;
use mysql_async::prelude::Queryable;

const KINDS: [Kind; 2] = [Kind::Maria, Kind::MySql];
const EXCLUDED: &str = "exclude_tables = [\"segment\", \"watched\", \"parent\"]";
const HIGH: &str = "SELECT high FROM segment";

async fn start(kind: Kind) -> Shop {
    let mut shop = Shop::start(kind).await;
    let definitions = [
        "USE shop",
        "CREATE TABLE segment (name VARCHAR(9) PRIMARY KEY, high INT)",
        "INSERT INTO segment VALUES ('sale', 100)",
        "CREATE PROCEDURE take(IN size INT, OUT taken INT) BEGIN \
            DECLARE step, found INT; DECLARE which VARCHAR(9) CHARACTER SET ascii DEFAULT 'sale'; \
            IF size < 1 THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'it''s too small'; END IF; \
            SELECT high INTO found FROM segment WHERE name = which FOR UPDATE; \
            SET step = GREATEST(size, 1), taken = found + step; \
            UPDATE segment SET high = LAST_INSERT_ID(taken) WHERE name = which; END",
        "CREATE FUNCTION next_id() RETURNS INT DETERMINISTIC BEGIN DECLARE n INT; CALL take(1, n); RETURN n; END",
        "CREATE PROCEDURE report() SELECT v FROM t ORDER BY id",
    ];
    define(&mut shop.admin().await, &definitions).await;
    shop.restart_with(EXCLUDED);
    shop
}

#[tokio::test]
#[ignore = "extended tier"]
async fn an_id_from_an_excluded_table_stays_taken_in_every_mode() {
    for kind in KINDS {
        let mut shop = start(kind).await;
        let mut high = 100;
        for mode in ["at", "auto", "xa"] {
            shop.restart_with(&format!("{EXCLUDED}\nmode = \"{mode}\""));
            let app = &mut pooled(&shop).await;
            for take in [
                "SELECT next_id()",
                "SET @id = shop.next_id()",
                "CALL report; CALL take(1, @id)",
                "SELECT next_id(); SELECT v FROM t",
                "SELECT high FROM segment FOR UPDATE; UPDATE segment SET high = high + 1",
                "UPDATE segment SET high = high + 1; SELECT s.high FROM shop.segment s LOCK IN SHARE MODE",
            ] {
                for statements in [take.to_owned(), format!("BEGIN; {take}; COMMIT")] {
                    let (xid, _) = undecided(app, &statements).await;
                    roll_back(app, &xid).await;
                    high += 1;
                    assert_eq!(run(app, HIGH).await, high.to_string(), "{kind:?}, {mode}: {statements}");
                }
            }
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_call_returns_its_rows_and_parameters() {
    for kind in KINDS {
        let shop = start(kind).await;
        let app = &mut pooled(&shop).await;
        assert_eq!(undecided(app, "CALL report()").await.1, "10 20");
        let (xid, taken) = undecided(app, "CALL shop.take(50, @id); SELECT @id").await;
        assert_eq!(taken, "150");
        let Session::MySql(conn) = app else { unreachable!() };
        let take = format!("/*atone_xid='{xid}'*/ CALL take(?, ?)");
        assert_eq!(conn.exec_first(take, (50, 0)).await.unwrap(), Some(200));
        assert_refused(&shop, "CALL take(0, @id)", "it's too small").await;
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_write_takes_each_id_once_and_is_undone() {
    const ROWS: &str = "SELECT id, v FROM t UNION ALL SELECT * FROM numbered UNION ALL SELECT * FROM keyless";
    for kind in KINDS {
        let shop = start(kind).await;
        let direct = &mut shop.direct().await;
        let tables = "CREATE TABLE numbered (id INT AUTO_INCREMENT PRIMARY KEY, v INT UNIQUE); \
            CREATE TABLE keyless (id INT, v INT); INSERT INTO keyless VALUES (1, 1)";
        run(direct, tables).await;
        let mut high = 100;
        for (write, ids) in [
            ("INSERT INTO t (id) VALUES (next_id()), (next_id())", 2),
            ("INSERT INTO t (id, v) VALUES (3, next_id())", 1),
            ("INSERT INTO t (id) VALUES (1) ON DUPLICATE KEY UPDATE v = next_id()", 1),
            ("INSERT INTO numbered (v) VALUES (next_id())", 1),
            ("INSERT INTO keyless VALUES (2, next_id())", 1),
            ("UPDATE keyless SET v = next_id() WHERE id = 1", 1),
            ("UPDATE t SET v = next_id() WHERE id = 1", 1),
            ("UPDATE t SET v = 0 WHERE id = 1; CALL take(1, @id); INSERT INTO t (id) VALUES (@id)", 1),
        ] {
            for statements in [write.to_owned(), format!("BEGIN; {write}; COMMIT")] {
                assert_undone(&shop, &statements, ROWS).await;
                high += ids;
                assert_eq!(run(direct, HIGH).await, high.to_string(), "{kind:?}: {statements}");
            }
        }
        for repeated in ["DELETE FROM t WHERE id = next_id()", "INSERT INTO t (id) SELECT next_id()"] {
            assert_refused(&shop, repeated, "next_id, which is or calls a stored function").await;
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_routine_is_refused_as_soon_as_it_needs_an_undo() {
    for kind in KINDS {
        let shop = start(kind).await;
        let admin = &mut shop.admin().await;
        let definitions = [
            "USE shop",
            "CREATE TABLE watched (id INT PRIMARY KEY)",
            "CREATE TRIGGER clears AFTER INSERT ON watched FOR EACH ROW DELETE FROM t",
            "CREATE TABLE parent (id INT PRIMARY KEY)",
            "CREATE TABLE child (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES parent (id) ON DELETE CASCADE)",
            "CREATE FUNCTION cleared() RETURNS INT DETERMINISTIC BEGIN DELETE FROM t; RETURN 0; END",
            "CREATE VIEW clearing AS SELECT cleared() AS n",
            "CREATE FUNCTION quoted() RETURNS TEXT DETERMINISTIC BEGIN DO 'it''s'; DELETE FROM t; RETURN 'it''s'; END",
            "CREATE PROCEDURE outer_one() CALL report()",
        ];
        define(admin, &definitions).await;
        assert_eq!(undecided(&mut pooled(&shop).await, "CALL outer_one()").await.1, "10 20");
        for (body, reason) in [
            ("DELETE FROM t", "procedure report, which writes t"),
            ("DO 'it''s'; DELETE FROM t; DO 'it''s'", "writes t"),
            ("DO cleared()", "function cleared, which writes t"),
            ("SELECT n FROM clearing", "through clearing"),
            ("SELECT v FROM segment, t FOR UPDATE", "locks rows of t"),
            ("UPDATE segment, t SET v = 0", "several tables"),
            ("INSERT INTO watched VALUES (1)", "triggers or cascades"),
            ("DELETE FROM parent", "triggers or cascades"),
            ("COMMIT", "transaction control"),
            ("ROLLBACK TO a", "transaction control"),
            ("CREATE TEMPORARY TABLE t (id INT)", "DDL"),
            ("PREPARE s FROM 'DELETE FROM t'", "dynamic SQL"),
            ("IF 1 THEN SET @a = 1, foreign_key_checks = 0; END IF", "changes a setting"),
            ("SET NAMES latin1", "changes a setting"),
            ("SET @@time_zone = '+01:00'", "changes a setting"),
            ("CALL missing()", "procedure missing, which does not exist"),
        ] {
            define(
                admin,
                &["DROP PROCEDURE report", &format!("CREATE PROCEDURE report() BEGIN {body}; END")],
            )
            .await;
            assert_refused(&shop, "CALL outer_one()", reason).await;
        }
        assert_refused(&shop, "CALL take(cleared(), @id)", "function cleared, which writes t").await;
        assert_refused(&shop, "SELECT quoted()", "function quoted, which writes t").await;
        assert_eq!(shop.totals().await, "2 30");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_called_procedure_does_not_hide_a_new_function_of_its_name() {
    for kind in KINDS {
        let shop = start(kind).await;
        let admin = &mut shop.admin().await;
        for (name, call) in [("report", "CALL report()"), ("take", "BEGIN; CALL take(1, @id); COMMIT")] {
            undecided(&mut pooled(&shop).await, call).await;
            let body = "RETURNS INT DETERMINISTIC BEGIN DELETE FROM t; RETURN 0; END";
            define(admin, &[&format!("CREATE FUNCTION shop.{name}() {body}")]).await;
            assert_refused(&shop, &format!("SELECT {name}()"), "which writes t").await;
        }
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn a_call_at_read_committed_waits_for_the_rows_that_it_reads() {
    for kind in KINDS {
        let mut shop = start(kind).await;
        shop.restart_with("isolation = \"read_committed\"");
        let (app, writer) = (&mut pooled(&shop).await, &mut pooled(&shop).await);
        assert_eq!(undecided(app, "CALL report()").await.1, "10 20", "{kind:?}");

        let (held, _) = undecided(writer, "UPDATE t SET v = 11 WHERE id = 1").await;
        let xid = run(app, "SET @atone_lock_wait_ms = 0; SELECT atone_create()").await;
        let (code, message) = app.query(&format!("/*atone_xid='{xid}'*/ CALL report()")).await.unwrap_err();
        assert!(code == "1205" && message.contains("is locked by"), "{kind:?}: {code} {message}");
        roll_back(writer, &held).await;
    }
}
