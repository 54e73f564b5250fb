//! Deadlocks between a wait in the database and a wait at the coordinator, and lock wait timeouts.

use crate::case::schema;
use atone_tests::fixture::Fixture;
use atone_tests::fixture::Schema;
use atone_tests::servers::Kind;
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;
use std::time::Instant;

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT);
INSERT INTO t VALUES (1, 10), (2, 20);
";

/// Waits until a request queues for a lock of this transaction.
async fn waited_for(schema: &Schema<'_>, xid: &str) {
    let api = schema.fixture.api();
    wait::until("somebody waits", async || {
        let locks = api.locks(&format!("xid={xid}")).unwrap();
        if locks.iter().any(|lock| lock["waiting"] == 1) { Ok(()) } else { Err(locks) }
    })
    .await;
}

#[tokio::test]
async fn the_session_waiting_for_a_global_lock_is_the_deadlock_victim() {
    let fixture = Fixture::without_reservations();
    for (kind, global) in Kind::mysql_servers().into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
        let schema = fixture.schema("deadlock_mixed", TABLES).await;
        let mut one = schema.tagging(kind).await;
        let mut two = schema.app(kind).await;
        let first = one.begin_global().await.unwrap();
        one.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        let second = if global { sql::begin(&mut two).await.unwrap() } else { "connection ".to_owned() };
        for statement in [
            "SET @atone_lock_wait_ms = 3000",
            "BEGIN",
            "UPDATE t SET v = 22 WHERE id = 2",
            "UPDATE t SET v = 12 WHERE id = 1",
        ] {
            two.query_drop(statement).await.unwrap();
        }
        let waiting = tokio::spawn(async move {
            let reported = sql::error_of(&mut two, "COMMIT").await;
            (two, reported, Instant::now())
        });
        waited_for(&schema, &first).await;
        let begun = Instant::now();
        one.query_drop("UPDATE t SET v = 21 WHERE id = 2").await.unwrap();
        let (mut two, (code, message), reported_at) = waiting.await.unwrap();
        println!("{kind:?}, global {global}: {:?}", reported_at.duration_since(begun));
        // Not 1205: the wait did not time out.
        assert_eq!(code, 1213, "{kind:?}, global {global}: {message}");
        let cycle = message.contains(&format!("deadlock: {second:.14}"));
        assert!(cycle && message.contains(&format!(" waits for {first:.14}")), "{kind:?}: {message}");
        assert_eq!(one.commit_global().await.unwrap(), "committed");
        if global {
            assert_eq!(sql::rollback(&mut two).await.unwrap(), "rolled_back");
        }
        let values: Vec<i32> = schema.direct(kind).await.query("SELECT v FROM t ORDER BY id").await.unwrap();
        assert_eq!(values, [11, 21], "{kind:?}, global {global}");
    }
}

/// A locking read waits and becomes a deadlock victim like a write.
#[tokio::test]
async fn a_locking_read_can_be_the_deadlock_victim() {
    for kind in Kind::mysql_servers() {
        let schema = schema("circle_read", TABLES).await;
        for reader_is_younger in [true, false] {
            let (mut one, mut two) = (schema.app(kind).await, schema.app(kind).await);
            let first = sql::begin(&mut one).await.unwrap();
            // An xid has the millisecond of its begin. Within one millisecond, its random bits would decide which is younger.
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            two.query_drop(atone_tests::form::BEGIN_NOT_STRICT).await.unwrap();
            for conn in [&mut one, &mut two] {
                conn.query_drop("SET @atone_lock_wait_ms = 3000").await.unwrap();
            }
            one.query_drop("UPDATE t SET v = v + 1 WHERE id = 1").await.unwrap();
            two.query_drop("UPDATE t SET v = v + 1 WHERE id = 2").await.unwrap();
            let (read, write) =
                ("SELECT v FROM t WHERE id = ? FOR UPDATE", "UPDATE t SET v = v + 1 WHERE id = ?");
            let (old, young) = if reader_is_younger { (write, read) } else { (read, write) };
            let waiting = tokio::spawn(async move {
                let done = two.exec_drop(young, (1,)).await;
                // This releases the row that the other session waits for.
                assert_eq!(sql::commit(&mut two).await.unwrap(), "committed");
                done
            });
            waited_for(&schema, &first).await;
            one.exec_drop(old, (2,)).await.unwrap_or_else(|error| panic!("{kind:?}: {old}: {error}"));
            let done = waiting.await.unwrap();
            let reported = format!("{done:?}");
            assert!(
                sql::errno(&done) == 1213 && reported.contains("deadlock"),
                "{kind:?}: {young}: {reported}"
            );
            assert_eq!(sql::rollback(&mut one).await.unwrap(), "rolled_back");
        }
    }
}

#[tokio::test]
async fn a_session_can_set_its_lock_wait() {
    let schema = schema("lock_wait", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut one = schema.tagging(kind).await;
        let mut two = schema.app(kind).await;
        let first = one.begin_global().await.unwrap();
        one.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        sql::begin(&mut two).await.unwrap();
        // With a zero wait, the request never appears in the queue.
        two.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        let (code, message) = sql::error_of(&mut two, "UPDATE t SET v = 12 WHERE id = 1").await;
        assert_eq!(code, 1205, "{kind:?}: {message}");
        for wrong in ["'601s'", "'soon'"] {
            let (code, said) = sql::error_of(&mut two, &format!("SET @atone_lock_wait_ms = {wrong}")).await;
            assert!(code == 1231 && said.contains(wrong) && said.contains("600000"), "{kind:?}: {said}");
            // A computed value is read when it is needed.
            two.query_drop(format!("SET @atone_lock_wait_ms = CONCAT({wrong})")).await.unwrap();
            let (_, message) = sql::error_of(&mut two, "UPDATE t SET v = 12 WHERE id = 2").await;
            assert!(message.contains(wrong) && message.contains("600000"), "{kind:?}: {message}");
        }
        // Long enough for the first transaction to end.
        two.query_drop("SET @atone_lock_wait_ms = 3000").await.unwrap();
        let waiting = tokio::spawn(async move {
            two.query_drop("UPDATE t SET v = 12 WHERE id = 1").await.unwrap();
            two
        });
        waited_for(&schema, &first).await;
        assert_eq!(one.commit_global().await.unwrap(), "committed");
        let mut two = waiting.await.unwrap();
        assert_eq!(sql::rollback(&mut two).await.unwrap(), "rolled_back");
        let values: Vec<i32> = schema.direct(kind).await.query("SELECT v FROM t ORDER BY id").await.unwrap();
        assert_eq!(values, [11, 20], "{kind:?}");
    }
}
