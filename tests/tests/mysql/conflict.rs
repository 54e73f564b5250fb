//! Two global transactions that write the same row.

use super::case::{both, impatient_schema, inside, schema};
use atone_tests::fixture::Fixture;
use atone_tests::servers::Kind;
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT);
INSERT INTO t VALUES (1, 0), (2, 0);
";

#[tokio::test]
async fn the_second_waits_fails_and_succeeds_once_the_first_has_committed() {
    let schema = impatient_schema("conflict", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut first = schema.tagging(kind).await;
        let mut second = schema.tagging(kind).await;
        let holder = first.begin_global().await.unwrap();
        first.query_drop("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
        let locks = schema.fixture.api().locks(&format!("xid={holder}")).unwrap();
        assert!(locks.iter().any(|lock| lock["resource"] == kind.resource()), "{locks:?}");
        second.begin_global().await.unwrap();
        let (code, message) = second.error_of("UPDATE t SET v = v + 2 WHERE id = 1").await;
        assert_eq!(code, 1205, "{kind:?}: {code} {message}");
        second.query_drop("UPDATE t SET v = 5 WHERE id = 2").await.unwrap();
        assert_eq!(first.commit_global().await.unwrap(), "committed");
        second.query_drop("UPDATE t SET v = v + 2 WHERE id = 1").await.unwrap();
        assert_eq!(second.commit_global().await.unwrap(), "committed");
        let values: Vec<i32> = schema.direct(kind).await.query("SELECT v FROM t ORDER BY id").await.unwrap();
        assert_eq!(values, [3, 5], "{kind:?}");
    }
}

#[tokio::test]
async fn the_row_is_free_after_a_rollback_too() {
    let schema = impatient_schema("conflict_rollback", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut first = schema.tagging(kind).await;
        let mut second = schema.tagging(kind).await;
        first.begin_global().await.unwrap();
        first.query_drop("DELETE FROM t WHERE id = 1").await.unwrap();
        second.begin_global().await.unwrap();
        let (code, message) = second.error_of("INSERT INTO t VALUES (1, 9)").await;
        assert_eq!(code, 1205, "{kind:?}: {code} {message}");
        assert_eq!(first.roll_back_global().await.unwrap(), "rolled_back");
        // A strict transaction must repeat the statement that has failed, so this one starts again.
        assert_eq!(second.roll_back_global().await.unwrap(), "rolled_back");
        second.begin_global().await.unwrap();
        second.query_drop("UPDATE t SET v = v + 2 WHERE id = 1").await.unwrap();
        assert_eq!(second.commit_global().await.unwrap(), "committed");
        let values: Vec<i32> = schema.direct(kind).await.query("SELECT v FROM t ORDER BY id").await.unwrap();
        assert_eq!(values, [2, 0], "{kind:?}");
    }
}

#[tokio::test]
async fn a_wait_that_ends_in_time_succeeds() {
    let schema = schema("conflict_wait", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut first = schema.tagging(kind).await;
        let mut second = schema.app(kind).await;
        let holder = first.begin_global().await.unwrap();
        first.query_drop("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
        sql::begin(&mut second).await.unwrap();
        let waiting = tokio::spawn(async move {
            let result = second.query_drop("UPDATE t SET v = 2 WHERE id = 1").await;
            (second, result)
        });
        // Give the second a chance to queue first. Either order is correct.
        let api = schema.fixture.api();
        let query = format!("xid={holder}");
        for _ in 0..8 {
            if api.locks(&query).unwrap().iter().any(|lock| lock["waiting"].as_u64() > Some(0)) {
                break;
            }
            tokio::time::sleep(wait::POLL_INTERVAL).await;
        }
        assert_eq!(first.commit_global().await.unwrap(), "committed");
        let (mut second, result) = waiting.await.unwrap();
        result.unwrap();
        assert_eq!(sql::commit(&mut second).await.unwrap(), "committed");
        let values: Vec<i32> = schema.direct(kind).await.query("SELECT v FROM t ORDER BY id").await.unwrap();
        assert_eq!(values, [2, 0], "{kind:?}");
    }
}

/// Every spelling of a key maps to the same lock.
#[tokio::test]
async fn all_spellings_of_a_row_are_one_lock() {
    let tables = "SET time_zone = '+00:00';
CREATE TABLE at (id INT PRIMARY KEY, k TIMESTAMP NULL UNIQUE);
INSERT INTO at VALUES (1, '2026-01-01 12:00:00');
CREATE TABLE s (Code VARCHAR(9) COLLATE utf8mb4_general_ci PRIMARY KEY, v INT);
INSERT INTO s VALUES ('ada', 0);
CREATE TABLE `odd ``name` (id INT PRIMARY KEY, v INT);
INSERT INTO `odd ``name` VALUES (1, 0);
";
    let schema = impatient_schema("conflict_spelt", tables).await;
    for (first, second) in [
        (
            "SET time_zone = '+05:00' | UPDATE at SET k = NULL WHERE k = '2026-01-01 17:00:00'",
            "SET time_zone = '-03:00' | INSERT INTO at VALUES (2, '2026-01-01 09:00:00')",
        ),
        ("UPDATE s SET v = 1 WHERE code = 'ADA'", "UPDATE `s` SET V = 2 WHERE `CODE` = 'ada '"),
        (
            "UPDATE shop_conflict_spelt.s AS x SET x.v = 1",
            "SET sql_mode = 'ANSI_QUOTES' | UPDATE \"s\" SET \"v\" = 2",
        ),
        ("DELETE FROM s", "INSERT INTO s VALUES ('Ada  ', 5)"),
        (
            "UPDATE `odd ``name` SET v = 1",
            "SET sql_mode = 'ANSI_QUOTES' | UPDATE \"shop_conflict_spelt\".\"odd `name\" SET v = 2",
        ),
    ] {
        for kind in Kind::mysql_servers() {
            let mut holder = inside(&schema, kind, first).await;
            for global in [true, false] {
                let mut other = schema.tagging(kind).await;
                if global {
                    other.begin_global().await.unwrap();
                }
                let (code, why) = other.first_error(second).await;
                assert_eq!(code, 1205, "{kind:?}: {first}; {second}, {global}: {code} {why}");
            }
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back");
        }
    }
}

#[tokio::test]
async fn a_lock_wait_timeout_fails_only_its_statement() {
    let schema = impatient_schema("conflict_local", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut first = schema.tagging(kind).await;
        let mut second = schema.tagging(kind).await;
        first.begin_global().await.unwrap();
        first.query_drop("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
        second.begin_global().await.unwrap();
        second.query_drop("BEGIN").await.unwrap();
        second.query_drop("UPDATE t SET v = 7 WHERE id = 2").await.unwrap();
        let update = second.query_drop("UPDATE t SET v = 2 WHERE id = 1").await;
        let commit = second.query_drop("COMMIT").await;
        assert_eq!([sql::errno(&update), sql::errno(&commit)], [1205, 0], "{kind:?}: {update:?} {commit:?}");
        second.roll_back_global().await.unwrap();
        first.roll_back_global().await.unwrap();
        let values: Vec<i32> = schema.direct(kind).await.query("SELECT v FROM t ORDER BY id").await.unwrap();
        assert_eq!(values, [0, 0], "{kind:?}");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn the_same_key_in_two_databases_is_two_rows() {
    let schema = impatient_schema("conflict_none", TABLES).await;
    let (mut orders, mut accounts) = both(&schema).await;
    sql::begin(&mut orders).await.unwrap();
    sql::begin(&mut accounts).await.unwrap();
    orders.query_drop("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
    accounts.query_drop("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
    assert_eq!(sql::commit(&mut orders).await.unwrap(), "committed");
    assert_eq!(sql::commit(&mut accounts).await.unwrap(), "committed");
}

#[tokio::test]
async fn keys_that_the_database_calls_equal_are_one_key() {
    let tables =
        "CREATE TABLE s (k VARCHAR(20) CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci PRIMARY KEY, v INT);
        INSERT INTO s VALUES ('Straße', 0);\n";
    let schema = impatient_schema("conflict_collation", tables).await;
    for kind in Kind::mysql_servers() {
        let mut first = schema.tagging(kind).await;
        let mut second = schema.tagging(kind).await;
        first.begin_global().await.unwrap();
        first.query_drop("DELETE FROM s WHERE k = 'STRASE'").await.unwrap();
        assert_eq!(first.affected_rows(), 1);
        second.begin_global().await.unwrap();
        let (code, message) = second.error_of("INSERT INTO s VALUES ('STRASE', 1)").await;
        assert_eq!(code, 1205, "{kind:?}: {code} {message}");
        assert_eq!(first.roll_back_global().await.unwrap(), "rolled_back");
        second.roll_back_global().await.unwrap();
    }
}

#[tokio::test]
async fn a_unique_value_that_was_deleted_is_still_taken() {
    let tables = "CREATE TABLE u (id INT PRIMARY KEY, name VARCHAR(20) UNIQUE);
        INSERT INTO u VALUES (1, 'dup');\n";
    let schema = impatient_schema("conflict_unique", tables).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut first = schema.tagging(kind).await;
        let mut second = schema.tagging(kind).await;
        first.begin_global().await.unwrap();
        first.query_drop("DELETE FROM u WHERE id = 1").await.unwrap();
        second.begin_global().await.unwrap();
        let (code, message) = second.error_of("INSERT INTO u VALUES (2, 'DUP')").await;
        assert_eq!(code, 1205, "{kind:?}: {code} {message}");
        assert_eq!(first.roll_back_global().await.unwrap(), "rolled_back");
        second.roll_back_global().await.unwrap();
        assert_eq!(schema.dump(kind).await, before);
    }
}

#[tokio::test]
async fn a_disconnected_client_leaves_the_queue() {
    let fixture = Fixture::without_reservations();
    let schema = fixture.schema("conflict_gone", TABLES).await;
    let api = schema.fixture.api();
    for kind in Kind::mysql_servers() {
        let mut first = schema.tagging(kind).await;
        let mut second = schema.tagging(kind).await;
        let holder = first.begin_global().await.unwrap();
        first.query_drop("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
        second.query_drop("SET @atone_lock_wait_ms = 3000").await.unwrap();
        let gone = second.begin_global().await.unwrap();
        let waiting = tokio::spawn(async move { second.query_drop("UPDATE t SET v = 2 WHERE id = 1").await });
        wait::until("it waits", async || {
            let locks = api.locks(&format!("xid={holder}")).unwrap();
            if locks.iter().any(|lock| lock["waiting"] == 1) { Ok(()) } else { Err(locks) }
        })
        .await;
        waiting.abort();
        // A request that had timed out would not be registered and would have no branch.
        wait::until("its branch is given up", async || {
            let (_, transaction) = api.transaction(&gone).unwrap();
            if transaction["branches"][0]["status"] == "failed" { Ok(()) } else { Err(transaction) }
        })
        .await;
        assert_eq!(first.commit_global().await.unwrap(), "committed");
        let reported = first.error_of("UPDATE t SET v = v + 1 WHERE id = 1").await;
        assert_eq!(reported.0, 0, "{kind:?}: {reported:?}");
        let values: Vec<i32> = schema.direct(kind).await.query("SELECT v FROM t ORDER BY id").await.unwrap();
        assert_eq!(values, [2, 0], "{kind:?}");
    }
}
