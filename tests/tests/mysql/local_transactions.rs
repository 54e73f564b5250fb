//! Local transactions that end unexpectedly, and diagnostics after a write.

use crate::case::impatient_schema;
use atone_tests::fixture::Fixture;
use atone_tests::{servers::Kind, sql, wait};
use mysql_async::{Conn, Row, prelude::Queryable};

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT, n TINYINT);
INSERT INTO t VALUES (1, 10, 0), (2, 10, 0), (3, 10, 0);
CREATE TABLE many (id INT PRIMARY KEY, v INT);
INSERT INTO many VALUES (1, 0), (2, 0), (3, 0), (4, 0), (5, 0), (6, 0), (7, 0), (8, 0);
";

/// Makes `SELECT … FOR UPDATE` of row 2 a deadlock victim: the other side has written more.
async fn deadlock(victim: &mut Conn, other: &mut Conn) -> u16 {
    other.query_drop("BEGIN").await.unwrap();
    other.query_drop("UPDATE many SET v = v + 1").await.unwrap();
    other.query_drop("UPDATE t SET v = v + 1 WHERE id = 2").await.unwrap();
    let read = victim.query_drop("SELECT v FROM t WHERE id = 2 FOR UPDATE");
    // In either order, the second wait closes the cycle.
    let write = other.query_drop("UPDATE t SET v = v + 1 WHERE id = 1");
    let (read, write) = tokio::join!(read, write);
    write.unwrap();
    let code = sql::errno(&read);
    other.query_drop("ROLLBACK").await.unwrap();
    code
}

#[tokio::test]
async fn a_deadlock_on_a_read_ends_the_local_transaction() {
    let schema = impatient_schema("deadlock_read", TABLES).await;
    for kind in Kind::mysql_servers() {
        let (mut app, mut direct) = (schema.app(kind).await, schema.service(kind).await.unwrap());
        direct.query_drop(format!("USE {}", sql::quoted(&schema.name))).await.unwrap();
        sql::begin(&mut app).await.unwrap();
        app.query_drop("BEGIN").await.unwrap();
        app.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        assert_eq!(deadlock(&mut app, &mut direct).await, 1213, "{kind:?}");
        // Further writes must be refused, or they would autocommit.
        let (code, message) = sql::error_of(&mut app, "UPDATE t SET v = 12 WHERE id = 3").await;
        assert_eq!(code, 1213, "{kind:?}: {message}");
        let (code, _) = sql::error_of(&mut app, "COMMIT").await;
        assert_eq!(code, 1213);
        let all: Vec<i32> = direct.query("SELECT v FROM t ORDER BY id").await.unwrap();
        assert_eq!(all, [10, 10, 10], "{kind:?}");
        // The session stays usable.
        app.query_drop("UPDATE t SET v = 13 WHERE id = 3").await.unwrap();
        assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back");
        let all: Vec<i32> = direct.query("SELECT v FROM t ORDER BY id").await.unwrap();
        assert_eq!(all, [10, 10, 10], "{kind:?}");
    }
}

#[tokio::test]
async fn an_idle_local_transaction_does_not_hold_up_the_rollback() {
    let schema = impatient_schema("idle_local", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut app = schema.tagging(kind).await;
        let mut other = schema.app(kind).await;
        let xid = app.begin_global().await.unwrap();
        app.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        app.query_drop("BEGIN").await.unwrap();
        app.query_drop("UPDATE t SET v = 12 WHERE id = 1").await.unwrap();
        let status = sql::one(&mut other, &format!("SELECT atone_rollback('{xid}')")).await.unwrap();
        assert_eq!(status.as_deref(), Some("rolled_back"), "{kind:?}");
        let (code, message) = app.error_of("COMMIT").await;
        assert!(code == 1792 && message.contains("rolling_back"), "{code} {message}");
        let v: Option<i32> = other.query_first("SELECT v FROM t WHERE id = 1").await.unwrap();
        assert_eq!(v, Some(10), "{kind:?}");
    }
}

/// It has no branch, so no phase-two task refers to it.
#[tokio::test]
async fn an_idle_local_transaction_ends_with_its_global_one() {
    let fixture = Fixture::without_reservations();
    let schema = fixture.schema("idle_other", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut app = schema.tagging(kind).await;
        let mut idle = schema.app(kind).await;
        let xid = app.begin_global().await.unwrap();
        app.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        sql::one(&mut idle, "SELECT atone_begin('idle', 1000)").await.unwrap();
        idle.query_drop("BEGIN").await.unwrap();
        idle.query_drop("UPDATE t SET v = 12 WHERE id = 1").await.unwrap();
        app.roll_back_global().await.unwrap();
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back", "{kind:?}");
        let (code, message) = sql::error_of(&mut idle, "COMMIT").await;
        assert!(code == 1792 && message.contains("rolling_back"), "{code} {message}");
        assert_eq!(app.one("SELECT v FROM t WHERE id = 1").await.unwrap().as_deref(), Some("10"));
    }
}

/// A write that waited for ALTER TABLE was planned for the old table definition.
#[tokio::test]
async fn a_write_that_waited_for_alter_table() {
    let schema = impatient_schema("altered", TABLES).await;
    for kind in Kind::mysql_servers() {
        let (mut app, mut reader, mut owner) =
            (schema.app(kind).await, schema.direct(kind).await, schema.direct(kind).await);
        for write in ["UPDATE t SET v = 11 WHERE id = 1", "INSERT INTO t (id, v) VALUES (7, 7)"] {
            sql::begin(&mut app).await.unwrap();
            app.query_drop("UPDATE t SET v = v WHERE id = 3").await.unwrap();
            sql::commit(&mut app).await.unwrap();
            let column = if write.starts_with('U') { "one" } else { "two" };
            reader.query_drop("BEGIN").await.unwrap();
            reader.query_drop("SELECT * FROM t").await.unwrap();
            sql::begin(&mut app).await.unwrap();
            let mut service = schema.service(kind).await.unwrap();
            let query = format!(
                "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE LIKE '%metadata lock%' AND DB = '{}'",
                schema.name
            );
            let mut wait = async |many: &str| {
                wait::until("all wait", async || match sql::one(&mut service, &query).await {
                    Ok(Some(count)) if count == many => Ok(()),
                    other => Err(format!("{other:?}")),
                })
                .await;
            };
            let alter = format!("ALTER TABLE t ADD COLUMN {column} INT");
            let (altered, written) = tokio::join!(owner.query_drop(&alter), async {
                wait("1").await;
                let both_wait = async {
                    wait("2").await;
                    reader.query_drop("COMMIT").await.unwrap();
                };
                tokio::join!(app.query_drop(write), both_wait).0
            });
            altered.unwrap();
            // If so, the whole write is rolled back.
            let changed = |error: &mysql_async::Error| error.to_string().contains("was altered concurrently");
            assert!(written.as_ref().err().is_none_or(changed), "{kind:?}: {written:?}");
            assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back", "{kind:?}: {write}");
        }
    }
}

#[tokio::test]
async fn a_write_leaves_its_warnings_and_row_count() {
    let schema = impatient_schema("diagnostics", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut app = schema.app(kind).await;
        app.query_drop("SET sql_mode = ''").await.unwrap();
        for global in [false, true] {
            if global {
                sql::begin(&mut app).await.unwrap();
            }
            app.query_drop("UPDATE t SET n = 1000 WHERE id IN (1, 2)").await.unwrap();
            assert_eq!(app.get_warnings(), 2, "{kind:?}");
            let shown: Vec<(String, u16, String)> = app.query("SHOW WARNINGS").await.unwrap();
            let codes: Vec<u16> = shown.iter().map(|w| w.1).collect();
            assert_eq!(codes, [1264, 1264], "{kind:?} global {global}: {shown:?}");
            app.query_drop("UPDATE t SET v = v + 1").await.unwrap();
            let row: Row = app.query_first("SELECT ROW_COUNT()").await.unwrap().unwrap();
            assert_eq!(row.columns_ref()[0].name_str(), "ROW_COUNT()");
            assert_eq!(row.get::<i64, _>(0), Some(3), "{kind:?} global {global}");
        }
        sql::rollback(&mut app).await.unwrap();
        wait::until("the rows are back", async || {
            let all: Vec<i32> = app.query("SELECT v FROM t ORDER BY id").await.map_err(|e| e.to_string())?;
            if all == [11, 11, 11] { Ok(()) } else { Err(format!("{all:?}")) }
        })
        .await;
    }
}

#[tokio::test]
async fn a_select_limit_of_zero_affects_only_the_clients_selects() {
    let tables = "CREATE TABLE t (id INT PRIMARY KEY, v INT);\nINSERT INTO t VALUES (1, 10), (2, 20);\n";
    let schema = impatient_schema("select_limit_zero", tables).await;
    for kind in Kind::mysql_servers() {
        let mut app = schema.app(kind).await;
        app.query_drop("SET sql_select_limit = 0").await.unwrap();
        app.query_drop("UPDATE t SET v = v + 1").await.unwrap();
        assert_eq!(app.affected_rows(), 2);
        assert_eq!(app.query::<u32, _>("SELECT v FROM t").await.unwrap(), [0; 0]);
        app.query_drop("SELECT atone_begin()").await.unwrap();
        app.query_drop("SET sql_select_limit = DEFAULT").await.unwrap();
        app.query_drop("UPDATE t SET v = 0").await.unwrap();
        assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back");
        assert_eq!(app.query::<u32, _>("SELECT v FROM t ORDER BY id").await.unwrap(), [11, 21]);
    }
}
