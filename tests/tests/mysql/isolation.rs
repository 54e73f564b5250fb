//! Plain reads never see undecided writes, or writes that were
//! undone during the read.

use crate::case::impatient_schema;
use atone_tests::fixture::Schema;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Kind, Proxy};
use atone_tests::sql;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT);
INSERT INTO t VALUES (1, 10), (2, 20), (3, 30);
CREATE TABLE other (id INT PRIMARY KEY, t_id INT);
INSERT INTO other VALUES (1, 1), (2, 2), (4, 4);
CREATE VIEW seen AS SELECT id, v * 2 AS w FROM t;
CREATE VIEW further AS SELECT SUM(w) AS n FROM seen;
CREATE FUNCTION total() RETURNS INT READS SQL DATA RETURN (SELECT SUM(v) FROM t);
CREATE TABLE said (n INT);
CREATE FUNCTION says() RETURNS INT MODIFIES SQL DATA BEGIN INSERT INTO said VALUES (1); RETURN (SELECT SUM(v) FROM t); END;
";

/// The undecided writes: one update, one delete and one insert.
const WRITES: [&str; 3] =
    ["UPDATE t SET v = 11 WHERE id = 1", "DELETE FROM t WHERE id = 2", "INSERT INTO t VALUES (4, 40)"];

const READS: [&str; 12] = [
    "SELECT id, v FROM t ORDER BY id",
    "SELECT v FROM t WHERE id = 1",
    "SELECT COUNT(*), SUM(v) FROM t",
    "SELECT o.id, t.v FROM other o LEFT JOIN t ON t.id = o.t_id ORDER BY 1",
    "SELECT o.id FROM other o WHERE EXISTS (SELECT 1 FROM t WHERE t.id = o.t_id) ORDER BY 1",
    "WITH a AS (SELECT MAX(v) AS m FROM t) SELECT m FROM a",
    "SELECT * FROM seen ORDER BY id",
    "SELECT * FROM further",
    "SELECT total()",
    "SELECT says()",
    "(SELECT id FROM t) UNION SELECT 99 ORDER BY 1",
    "SELECT (SELECT SUM(v) FROM t) + 1",
];

async fn run(conn: &mut Conn, sql: &str) {
    let (code, message) = sql::error_of(conn, sql).await;
    assert_eq!(code, 0, "{sql}: {message}");
}

/// A proxy whose reads use no before images until their lock wait has ended.
fn patient(schema: &Schema<'_>, kind: Kind) -> Proxy {
    let coordinator = schema.fixture.coordinator.grpc();
    Proxy::start_with(
        Profile::Debug,
        Some(&coordinator),
        &[schema.fixture.database(kind)],
        "read_wait_ms = 600000",
    )
    .unwrap()
}

/// A read_committed session that waits for decisions.
async fn strict(proxy: &Proxy, schema: &Schema<'_>, kind: Kind) -> Conn {
    let mut conn = sql::connect_app(proxy.port(kind), &schema.name).await.unwrap();
    run(&mut conn, "SET @atone_isolation = 'read_committed'").await;
    run(&mut conn, "SET @atone_lock_wait_ms = 3000").await;
    conn
}

async fn writer(schema: &Schema<'_>, kind: Kind, writes: &[&str]) -> (Conn, String) {
    let mut conn = schema.app(kind).await;
    let xid = sql::begin(&mut conn).await.unwrap();
    for write in writes {
        run(&mut conn, write).await;
    }
    (conn, xid)
}

/// The setting may be in the same query, and a read may lock rows that cannot be determined.
#[tokio::test]
async fn every_way_to_set_the_level_and_to_read() {
    const SET: &str = "SET @atone_isolation = 'read_committed'";
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("wanted", TABLES).await;
        let mut free = schema.app(kind).await;
        for sql in ["BEGIN", SET, "SELECT v FROM t WHERE id = 1", "COMMIT"] {
            run(&mut free, sql).await;
        }
        let (mut writer, _) = writer(&schema, kind, &["UPDATE t SET v = 11 WHERE id = 1"]).await;
        for read in [
            "WITH one AS (SELECT 1) SELECT w FROM seen WHERE id = 1",
            "SELECT v FROM t WHERE id IN (SELECT t_id FROM other) FOR UPDATE",
        ] {
            let mut conn = schema.app(kind).await;
            run(&mut conn, "SET @atone_lock_wait_ms = 50").await;
            let (code, message) = sql::error_of(&mut conn, &format!("{SET}; {read}")).await;
            assert_eq!(code, 1205, "{kind:?}: {read}: {message}");
            assert_eq!(sql::error_of(&mut conn, read).await.0, 1205, "{kind:?}: {read}");
        }
        sql::rollback(&mut writer).await.unwrap();
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum How {
    Text,
    Prepared,
    Block,
}

async fn read(conn: &mut Conn, sql: &str, how: How) -> String {
    let rows: Result<Vec<Row>, _> = match how {
        How::Text => conn.query(sql).await,
        How::Prepared => conn.exec(sql, ()).await,
        How::Block => {
            run(conn, "BEGIN").await;
            let rows = conn.query(sql).await;
            run(conn, "COMMIT").await;
            rows
        }
    };
    match rows {
        Ok(rows) => rows.into_iter().map(|row| values(row) + "; ").collect(),
        Err(error) => error.to_string(),
    }
}

fn values(row: Row) -> String {
    let text = |value: mysql_async::Value| match value {
        mysql_async::Value::Bytes(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        mysql_async::Value::Int(n) => n.to_string(),
        mysql_async::Value::UInt(n) => n.to_string(),
        other => format!("{other:?}"),
    };
    row.unwrap().into_iter().map(text).collect::<Vec<_>>().join(",")
}

async fn end(conn: &mut Conn, how: &str) {
    let ended = match how {
        "committed" => sql::commit(conn).await.unwrap(),
        _ => sql::rollback(conn).await.unwrap(),
    };
    assert_eq!(ended, how);
}

#[tokio::test]
async fn a_read_waits_for_the_decision_and_repeats_after_a_rollback() {
    for kind in Kind::mysql_servers() {
        for ended in ["committed", "rolled_back"] {
            let schema = impatient_schema("isolation_waits", TABLES).await;
            let proxy = patient(&schema, kind);
            let mut loose = schema.direct(kind).await;
            let mut before = Vec::new();
            for sql in READS {
                before.push(read(&mut loose, sql, How::Text).await);
            }
            let (mut writer, xid) = writer(&schema, kind, &WRITES).await;
            let mut usual = schema.app(kind).await;
            run(&mut usual, "SET @atone_isolation = 'read_uncommitted'").await;
            for (sql, before) in READS.iter().zip(&before).filter(|(sql, _)| !sql.contains("says")) {
                // At that level undecided writes are visible, and reads do not wait.
                assert_ne!(&read(&mut usual, sql, How::Text).await, before, "{kind:?}: {sql}");
            }
            let mut readers = Vec::new();
            for sql in READS {
                for how in [How::Text, How::Prepared, How::Block] {
                    // The first reader must still wait when the last one has arrived.
                    let mut conn = strict(&proxy, &schema, kind).await;
                    run(&mut conn, "SET @atone_lock_wait_ms = 600000").await;
                    readers.push((sql, how, conn));
                }
            }
            let start = |(sql, how, mut conn)| {
                (sql, how, tokio::spawn(async move { read(&mut conn, sql, how).await }))
            };
            let readers: Vec<_> = readers.into_iter().map(start).collect();
            schema.fixture.api().await_waiters(&xid, readers.len()).await;
            for (sql, how, reader) in &readers {
                assert!(!reader.is_finished(), "{kind:?}, {how:?}: {sql}");
            }
            // Reads of unlocked tables and of the transaction's own writes do not wait.
            let mut other = strict(&proxy, &schema, kind).await;
            run(&mut other, "SELECT * FROM other").await;
            run(&mut writer, "SET @atone_isolation = 'read_committed'").await;
            assert_eq!(read(&mut writer, "SELECT SUM(v) FROM t", How::Text).await, "81; ");
            end(&mut writer, ended).await;
            schema.wait_until_idle(&xid).await;
            for (sql, how, reader) in readers {
                let right = read(&mut loose, sql, How::Text).await;
                let got = reader.await.unwrap();
                assert_eq!(got, right, "{kind:?}, {ended}, {how:?}: {sql}");
            }
        }
    }
}

#[tokio::test]
async fn a_read_repeats_after_an_undo_just_before_its_check() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("isolation_undone", TABLES).await;
        let database = schema.fixture.database(kind);
        let mut proxy =
            Proxy::start(Profile::Debug, Some(&schema.fixture.coordinator.grpc()), &[database]).unwrap();
        proxy.restart_with_hold_at("proxy.before_check_read").unwrap();
        let mut readers = Vec::new();
        for first in ["SET @x = 1", "BEGIN", "SET @x = 1"] {
            let mut conn = sql::connect_app(proxy.port(kind), &schema.name).await.unwrap();
            run(&mut conn, "SET @atone_isolation = 'read_committed'").await;
            run(&mut conn, first).await;
            readers.push(conn);
        }
        let (mut writer, xid) = writer(&schema, kind, &WRITES).await;
        proxy.hold();
        let asked = ["SELECT SUM(v) FROM t", "SELECT SUM(v) FROM t", "SELECT says()"];
        let readers: Vec<_> = readers
            .into_iter()
            .zip(asked)
            .map(|(mut conn, sql)| tokio::spawn(async move { (read(&mut conn, sql, How::Text).await, conn) }))
            .collect();
        proxy.await_held(readers.len()).await;
        end(&mut writer, "rolled_back").await;
        schema.wait_until_idle(&xid).await;
        proxy.release();
        let mut reported = Vec::new();
        for reader in readers {
            reported.push(reader.await.unwrap());
        }
        let [(again, _), (in_block, conn), (says, _)] = reported.as_mut_slice() else { panic!("three") };
        assert_eq!([again.as_str(), in_block, says], ["60; "; 3], "{kind:?}");
        assert_eq!(read(conn, "SELECT SUM(v) FROM t", How::Text).await, "60; ", "{kind:?}");
        // A function's writes in the discarded read are rolled back.
        let mut direct = schema.direct(kind).await;
        assert_eq!(read(&mut direct, "SELECT COUNT(*) FROM said", How::Text).await, "1; ", "{kind:?}");
    }
}

#[tokio::test]
async fn the_variable_has_two_values_and_what_images_cannot_answer_waits() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("isolation_setting", TABLES).await;
        let (mut writer, _) = writer(&schema, kind, &WRITES[..1]).await;
        let mut conn = schema.app(kind).await;
        run(&mut conn, "SET @atone_lock_wait_ms = 0").await;
        let sum = "SELECT SUM(v) FROM t";
        let (code, message) = sql::error_of(&mut conn, "SET @atone_isolation = 'serializable'").await;
        assert!(code == 1231 && message.contains("'read_committed' or 'read_uncommitted'"), "{message}");
        assert_eq!(read(&mut conn, sum, How::Text).await, "60; ");
        let (code, message) = sql::error_of(&mut conn, "SET @x = 1, @atone_isolation = 'nonsense'").await;
        assert_eq!(code, 0, "{message}");
        let (code, message) = sql::error_of(&mut conn, sum).await;
        assert!(code == 1231 && message.contains("nonsense"), "{kind:?}: {message}");
        let off = "SET @atone_isolation = \"read_uncommitted\"";
        for on in ["SET @atone_isolation = NULL", "SET @atone_isolation = \"read_committed\""] {
            run(&mut conn, on).await;
            for how in [How::Text, How::Prepared] {
                assert_eq!(read(&mut conn, sum, how).await, "60; ", "{kind:?}");
                assert_eq!(read(&mut conn, "SELECT * FROM further", how).await, "120; ", "{kind:?}");
                let reported = read(&mut conn, "SELECT total()", how).await;
                assert!(
                    reported.contains("1205") && reported.contains("isolation_setting.t"),
                    "{kind:?}: {reported}"
                );
            }
            run(&mut conn, off).await;
            assert_eq!(read(&mut conn, sum, How::Text).await, "61; ", "{kind:?}: {off}");
        }
        conn.exec_drop("SET @atone_isolation = ?", ("read_committed",)).await.unwrap();
        assert_eq!(read(&mut conn, sum, How::Text).await, "60; ", "{kind:?}");
        assert_eq!(sql::error_of(&mut conn, "SELECT * FROM other; SELECT total()").await.0, 1205, "{kind:?}");
        // As in one database, READ UNCOMMITTED shows the change.
        run(&mut conn, "SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED").await;
        assert_eq!(read(&mut conn, sum, How::Text).await, "61; ", "{kind:?}");
        run(&mut conn, "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ").await;
        run(&mut conn, "HANDLER t OPEN").await;
        for sql in ["HANDLER t READ FIRST", "SELECT SUM(v) INTO @sum FROM t", "EXECUTE nothing"] {
            assert_eq!(sql::error_of(&mut conn, sql).await.0, 1205, "{kind:?}: {sql}");
        }
        run(&mut conn, "HANDLER t CLOSE").await;
        assert_eq!(sql::error_of(&mut conn, "/*!50000 SELECT * FROM t */").await.0, 1205, "{kind:?}");
        run(&mut conn, "PREPARE s FROM 'SELECT SUM(v) FROM t'").await;
        assert_eq!(sql::error_of(&mut conn, "EXECUTE s").await.0, 1205, "{kind:?}");
        let large = "SELECT REPEAT('x', 1000000) FROM other a, other b, other c, other d";
        run(&mut conn, large).await;
        // Server errors, and diagnostics after a read.
        assert_eq!(sql::error_of(&mut conn, "SELECT nothing FROM other").await.0, 1054, "{kind:?}");
        run(&mut conn, "SELECT * FROM other").await;
        assert_eq!(read(&mut conn, "SELECT FOUND_ROWS()", How::Text).await, "3; ", "{kind:?}");
        run(&mut conn, "LOCK TABLES other WRITE, t READ, said WRITE").await;
        assert_eq!(sql::error_of(&mut conn, "SELECT says()").await.0, 1205, "{kind:?}");
        run(&mut conn, "SELECT * FROM other").await;
        run(&mut conn, "UNLOCK TABLES").await;
        // In a global transaction, statements that may write are refused as usual.
        sql::begin(&mut conn).await.unwrap();
        assert_eq!(sql::error_of(&mut conn, "SELECT says()").await.0, 1235, "{kind:?}");
        assert_eq!(read(&mut conn, sum, How::Text).await, "60; ", "{kind:?}");
        run(&mut conn, "SELECT atone_rollback()").await;
        end(&mut writer, "rolled_back").await;
        // A function may have prepared another statement under the same name.
        run(&mut conn, "PREPARE s FROM 'SELECT SUM(v) FROM t'").await;
        assert_eq!(read(&mut conn, "EXECUTE s", How::Text).await, "60; ", "{kind:?}");
    }
}

#[tokio::test]
async fn it_does_not_need_local_writes_to_be_guarded() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("isolation_pass", TABLES).await;
        let coordinator = schema.fixture.coordinator.grpc();
        let databases = [schema.fixture.database(kind)];
        let more = "local_writes = \"pass\"";
        let proxy = Proxy::start_with(Profile::Debug, Some(&coordinator), &databases, more).unwrap();
        let mut conn = sql::connect_app(proxy.port(kind), &schema.name).await.unwrap();
        run(&mut conn, "SET @atone_isolation = 'read_committed', @atone_lock_wait_ms = 0").await;
        let (mut writer, xid) = writer(&schema, kind, &WRITES).await;
        for sql in ["SELECT SUM(v) FROM t", "SELECT total()"] {
            for how in [How::Text, How::Prepared, How::Block] {
                let reported = read(&mut conn, sql, how).await;
                let expected = if sql.contains("total") { "lock wait timeout" } else { "60; " };
                assert!(reported.contains(expected), "{kind:?}, {how:?}: {sql}: {reported}");
            }
        }
        run(&mut conn, "INSERT INTO other VALUES (7, 7)").await;
        assert_eq!(read(&mut conn, "SELECT COUNT(*) FROM other", How::Text).await, "4; ");
        end(&mut writer, "committed").await;
        schema.wait_until_idle(&xid).await;
        assert_eq!(read(&mut conn, "SELECT total()", How::Text).await, "81; ", "{kind:?}");
    }
}

#[tokio::test]
async fn a_writer_outlasts_a_rollback_and_a_disconnected_reader_stops_waiting() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("isolation_wrote", TABLES).await;
        let proxy = patient(&schema, kind);
        let mut conn = strict(&proxy, &schema, kind).await;
        let mut gone = strict(&proxy, &schema, kind).await;
        let (mut writer, xid) = writer(&schema, kind, &WRITES).await;
        run(&mut conn, "BEGIN").await;
        run(&mut conn, "UPDATE other SET t_id = 9 WHERE id = 4").await;
        let waiting =
            tokio::spawn(
                async move { (read(&mut conn, "SELECT v FROM t ORDER BY id", How::Text).await, conn) },
            );
        let leaving = tokio::spawn(async move { read(&mut gone, "SELECT v FROM t", How::Text).await });
        schema.fixture.api().await_waiters(&xid, 2).await;
        leaving.abort();
        end(&mut writer, "rolled_back").await;
        let (reported, mut conn) = waiting.await.unwrap();
        assert_eq!(reported, "10; 20; 30; ", "{kind:?}");
        schema.wait_until_idle(&xid).await;
        // A branch is visible entirely or not at all. This proxy knows about the rollback.
        assert_eq!(read(&mut conn, "SELECT SUM(v) FROM t", How::Text).await, "60; ", "{kind:?}");
        let (mut writer, xid) = self::writer(&schema, kind, &WRITES[..1]).await;
        let mut block = strict(&proxy, &schema, kind).await;
        let waiting = tokio::spawn(async move { read(&mut block, "SELECT SUM(v) FROM t", How::Block).await });
        schema.fixture.api().await_waiters(&xid, 1).await;
        end(&mut writer, "committed").await;
        assert_eq!(waiting.await.unwrap(), "61; ", "{kind:?}");
        schema.wait_until_idle(&xid).await;
        let other = read(&mut conn, "SELECT t_id FROM other WHERE id = 4", How::Text).await;
        assert_eq!(other, "9; ", "{kind:?}: the local transaction goes on");
        run(&mut conn, "COMMIT").await;
        assert_eq!(read(&mut conn, "SELECT SUM(v) FROM t", How::Text).await, "61; ", "{kind:?}");
    }
}
