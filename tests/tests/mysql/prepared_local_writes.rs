//! Prepared writes outside global transactions, whose keys are determined differently from those of text
//! statements.

use crate::case::impatient_schema;
use crate::local_writes::{TABLES, holding, value};
use atone_tests::fixture::Fixture;
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;
use std::collections::BTreeMap;
use std::time::Duration;

/// Covers each way to determine the keys, in autocommit and between other statements of a local transaction.
#[tokio::test]
async fn prepared_writes_meet_every_lock() {
    let (row, one) = ("UPDATE t SET v = 5 WHERE id = 1", "UPDATE u SET v = 5 WHERE id = 1");
    let more = "CREATE TABLE w (code VARCHAR(9) PRIMARY KEY, v INT);
INSERT INTO w VALUES ('a', 0), ('b', 0);
CREATE TABLE parent (id INT PRIMARY KEY);
INSERT INTO parent VALUES (1), (2);
CREATE TABLE child (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES parent (id));
INSERT INTO child VALUES (1, 1);
";
    let tables = format!("{TABLES}{more}");
    for (held, write, met, free) in [
        (row, "UPDATE t SET v = v + 1 WHERE id = ?", "1", "2"),
        (row, "UPDATE t SET v = v + 1 WHERE v >= 0 AND id = ?", "1", "2"),
        (row, "UPDATE t SET v = v + 1 WHERE id + 0 = ?", "1", "2"),
        (row, "DELETE FROM t WHERE id = ?", "1", "2"),
        ("DELETE FROM t WHERE id = 9 OR id = 1", "INSERT INTO t VALUES (?, 0)", "1", "8"),
        (one, "UPDATE u SET name = 'new' WHERE id = ?", "1", "2"),
        ("UPDATE u SET name = 'uno' WHERE id = 1", "UPDATE u SET name = ? WHERE id = 2", "one", "zwei"),
        (
            "UPDATE u SET name = 'uno' WHERE id = 1",
            "UPDATE u SET name = ? WHERE v = 0 AND id > 1",
            "ONE",
            "zwei",
        ),
        ("DELETE FROM u WHERE id = 1", "INSERT INTO u VALUES (7, ?, 0)", "ONE", "seven"),
        ("DELETE FROM a WHERE id = 1", "INSERT INTO a (name) VALUES (?)", "one", "x"),
        ("UPDATE w SET v = 1 WHERE code = 'a'", "UPDATE w SET v = v + 1 WHERE code = ?", "A", "b"),
        ("UPDATE w SET v = 1 WHERE code = 'a'", "DELETE FROM w WHERE code = ?", "a", "b"),
        ("DELETE FROM child", "DELETE FROM parent WHERE id = ?", "1", "2"),
        ("DELETE FROM parent WHERE id = 2", "INSERT INTO parent VALUES (?)", "2", "7"),
    ] {
        let schema = impatient_schema("local_met", &tables).await;
        for kind in Kind::mysql_servers() {
            let place = format!("{kind:?}: {held} || {write}");
            let mut holder = holding(&schema, kind, held).await;
            let mut writer = schema.app(kind).await;
            writer.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
            let prepared = writer.prep(write).await.unwrap();
            let refused = writer.exec_drop(&prepared, (met,)).await;
            assert_eq!(sql::errno(&refused), 1205, "{place}: {refused:?}");
            writer.query_drop("BEGIN").await.unwrap();
            writer.query_drop("UPDATE log SET n = n + 1").await.unwrap();
            writer.exec_drop(&prepared, (met,)).await.unwrap();
            let refused = writer.query_drop("COMMIT").await;
            assert_eq!(sql::errno(&refused), 1213, "{place}, in a local transaction: {refused:?}");
            writer.query_drop("BEGIN").await.unwrap();
            writer.exec_drop(&prepared, (free,)).await.unwrap_or_else(|e| panic!("{place}: {e}"));
            writer.query_drop("COMMIT").await.unwrap_or_else(|e| panic!("{place}: {e}"));
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{place}");
            assert_eq!(value(&mut writer, "SELECT n FROM log").await, "0", "{place}");
        }
    }
}

/// KILL QUERY can hit the proxy's own statements. The write that follows must then not run unchecked.
#[tokio::test]
async fn a_kill_lets_no_prepared_write_pass() {
    let rounds = atone_tests::tier::pick(100, 300);
    // After a killed settings query a write is checked against every table, so it would meet other tests' locks.
    let fixture = Fixture::private();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("local_killed", TABLES).await;
        let mut holder = schema.app(kind).await;
        // The rounds can exceed the default timeout on a busy machine.
        holder.query_drop("SELECT atone_begin('holder', 600000)").await.unwrap();
        holder.query_drop("UPDATE t SET v = 5 WHERE id = 1").await.unwrap();
        holder.query_drop("DELETE FROM u WHERE id = 1").await.unwrap();
        let mut writer = schema.app(kind).await;
        writer.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        let id = value(&mut writer, "SELECT CONNECTION_ID()").await;
        let by_condition = writer.prep("UPDATE t SET v = v + ? WHERE v = 5").await.unwrap();
        let insert = writer.prep("INSERT INTO u VALUES (7, 'one', ?)").await.unwrap();
        let call = writer.prep("CALL bump(?)").await.unwrap();
        let mut killer = schema.direct(kind).await;
        let killing = tokio::spawn(async move {
            loop {
                let killed = killer.query_drop(format!("KILL QUERY {id}")).await;
                // 1095: the session is running with the definer's privileges.
                assert!([0, 1095].contains(&sql::errno(&killed)), "{killed:?}");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        let mut reported = BTreeMap::new();
        for _ in 0..rounds {
            for statement in [&by_condition, &insert, &call] {
                let refused = writer.exec_drop(statement, (1,)).await;
                *reported.entry(sql::errno(&refused)).or_insert(0) += 1;
            }
            let _ = writer.query_drop("BEGIN").await;
            let _ = writer.exec_drop(&by_condition, (1,)).await;
            let _ = writer.query_drop("ROLLBACK").await;
            // It may have been killed.
            let _ = writer.query_drop("ROLLBACK").await;
        }
        killing.abort();
        println!("{kind:?}: {reported:?}");
        assert!(reported.keys().all(|code| [1205, 1317].contains(code)), "{kind:?}: {reported:?}");
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(value(&mut writer, "SELECT SUM(v) FROM t").await, "60", "{kind:?}");
        assert_eq!(value(&mut writer, "SELECT COUNT(*) FROM u").await, "2", "{kind:?}");
    }
}

/// The key query after an UPDATE reads only its rows: at SERIALIZABLE a plain read would wait for other rows.
#[tokio::test]
async fn an_update_waits_for_no_rows_but_its_own() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_serializable", TABLES).await;
        let (mut other, mut writer) = (schema.app(kind).await, schema.app(kind).await);
        writer.query_drop("SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE").await.unwrap();
        writer.query_drop("SET SESSION innodb_lock_wait_timeout = 1").await.unwrap();
        other.query_drop("BEGIN").await.unwrap();
        other.query_drop("UPDATE u SET v = 1 WHERE id = 1").await.unwrap();
        writer.query_drop("UPDATE u SET name = 'deux' WHERE name = 'two'").await.unwrap();
        let prepared = writer.prep("UPDATE u SET name = CONCAT(?, name) WHERE name = 'deux'").await.unwrap();
        writer.exec_drop(&prepared, ("les ",)).await.unwrap();
        other.query_drop("COMMIT").await.unwrap();
        let names = value(&mut writer, "SELECT GROUP_CONCAT(name ORDER BY id) FROM u").await;
        assert_eq!(names, "one,les deux", "{kind:?}");
    }
}

/// A deadlock while locking a prepared write's rows ends the local transaction. The write must then not run.
#[tokio::test]
async fn a_deadlock_lets_no_prepared_write_pass() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_deadlocked", TABLES).await;
        let (mut one, mut two) = (schema.app(kind).await, schema.app(kind).await);
        for (conn, id) in [(&mut one, 1), (&mut two, 2)] {
            conn.query_drop("BEGIN").await.unwrap();
            conn.query_drop(format!("UPDATE t SET v = v + 1 WHERE id = {id}")).await.unwrap();
        }
        let write = "UPDATE t SET v = v + 100 WHERE id + 0 = ?";
        let (first, second) = (one.prep(write).await.unwrap(), two.prep(write).await.unwrap());
        let (left, right) = tokio::join!(one.exec_drop(&first, (2,)), two.exec_drop(&second, (1,)));
        let (reported, mut survivor, mut victim) = match left {
            Ok(()) => (right, one, two),
            Err(_) => (left, two, one),
        };
        assert_eq!(sql::errno(&reported), 1213, "{kind:?}");
        victim.query_drop("COMMIT").await.unwrap();
        survivor.query_drop("ROLLBACK").await.unwrap();
        assert_eq!(value(&mut victim, "SELECT SUM(v) FROM t").await, "60", "{kind:?}");
    }
}
