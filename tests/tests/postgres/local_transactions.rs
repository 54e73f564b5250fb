//! Local transactions in a global one: their responses and their branches.

use crate::case::{TABLE, error_in, error_of, impatient_schema};
use atone_tests::postgres::PgFixture;
use atone_tests::postgres::message::{self, line};
use atone_tests::servers::Kind;
use atone_tests::wait;

#[tokio::test]
async fn the_commit_of_a_failed_one_is_a_rollback() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_failed", TABLE).await;
        let before = schema.dump().await;
        for prepared in [false, true] {
            let mut raw = schema.raw(true).await.unwrap();
            let xid = raw.begin_global().await.unwrap();
            raw.query("BEGIN").await.unwrap();
            raw.query("INSERT INTO t VALUES (7, 7)").await.unwrap();
            assert_eq!(error_of(&mut raw, "INSERT INTO t VALUES (1, 1)").await.0, "23505");
            let answer =
                if prepared { raw.prepared("COMMIT", 0).await } else { raw.query("COMMIT").await }.unwrap();
            assert!(answer.iter().any(|message| message.body == b"ROLLBACK\0"), "{kind:?}: {answer:?}");
            let (_, body) = schema.fixture.api().transaction(&xid).unwrap();
            assert_eq!(body["branches"].as_array().map(Vec::len), Some(0), "{kind:?}: {body}");
            // The first insert is lost, and the client has had no error for it.
            assert_eq!(error_of(&mut raw, "SELECT atone_commit()").await.0, "25006", "{kind:?}");
            assert_eq!(schema.dump().await, before, "{kind:?}");
            schema.wait_until_idle(&xid).await;
        }
    }
}

/// Within one query or pipeline, no ReadyForQuery marks the end of a failed local transaction.
#[tokio::test]
async fn writes_directly_after_a_failed_transaction() {
    let texts = [
        "ROLLBACK; BEGIN; UPDATE t SET v = 1; COMMIT",
        "COMMIT; BEGIN; UPDATE t SET v = 1; COMMIT",
        "ROLLBACK TO a; UPDATE t SET v = 1; COMMIT",
        "ROLLBACK AND CHAIN; DELETE FROM c; COMMIT",
        "ROLLBACK; UPDATE t SET v = 1",
        "ROLLBACK; BEGIN; MERGE INTO t USING c ON t.id = c.t_id WHEN MATCHED THEN UPDATE SET v = 1; COMMIT",
    ];
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "behind_failed", TABLE).await;
        let before = schema.dump().await;
        for text in texts {
            for pipelined in [false, true] {
                let mut raw = schema.raw(true).await.unwrap();
                let xid = raw.one("SELECT atone_begin()").await.unwrap();
                raw.query("BEGIN; SAVEPOINT a").await.unwrap();
                assert_eq!(error_of(&mut raw, "SELECT 1/0").await.0, "22012");
                if pipelined {
                    let run = |sql: &str| {
                        [
                            message::parse("", sql, &[]),
                            message::bind("", "", &[], &[]),
                            message::execute("", 0),
                        ]
                        .concat()
                    };
                    let mut all: Vec<u8> = text.split("; ").flat_map(run).collect();
                    all.extend(message::message(b'S', b""));
                    raw.send(&all).await.unwrap();
                    let answer = raw.until(b'Z').await.unwrap();
                    assert_eq!(error_in(&answer).0, "", "{kind:?}: {text}: {answer:?}");
                } else {
                    assert_eq!(error_of(&mut raw, text).await, Default::default(), "{kind:?}: {text}");
                }
                assert_ne!(schema.dump().await, before, "{kind:?}: {text}");
                assert_eq!(
                    raw.one("SELECT atone_rollback()").await.unwrap(),
                    "rolled_back",
                    "{kind:?}: {text}"
                );
                assert_eq!(schema.dump().await, before, "{kind:?}: {text}, pipelined {pipelined}");
                schema.wait_until_idle(&xid).await;
            }
        }
    }
}

#[tokio::test]
async fn a_deferred_constraint_that_fails_at_commit() {
    let tables =
        "CREATE TABLE late (id int PRIMARY KEY, pid int REFERENCES late DEFERRABLE INITIALLY DEFERRED);
        CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)";
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_deferred", tables).await;
        let before = schema.dump().await;
        for local in [false, true] {
            let mut raw = schema.raw(true).await.unwrap();
            let xid = raw.one("SELECT atone_begin()").await.unwrap();
            let mut errors = Vec::new();
            let statements = ["BEGIN", "UPDATE t SET v = 2", "INSERT INTO late VALUES (1, 99)", "COMMIT"];
            for statement in if local { &statements[..] } else { &statements[2..3] } {
                let answer = raw.query(statement).await.unwrap();
                errors.push(error_in(&answer).0);
                let ready = answer.last().map(|ready| ready.body.clone());
                assert_eq!(
                    ready,
                    Some(if local && *statement != "COMMIT" { b"T".to_vec() } else { b"I".to_vec() })
                );
            }
            assert_eq!(
                errors.last().map(String::as_str),
                Some("23503"),
                "{kind:?}, local {local}: {errors:?}"
            );
            assert_eq!(schema.dump().await, before, "{kind:?}, local {local}: nothing stays");
            // The branch may have been registered before its COMMIT failed. Then the global transaction is
            // rolled back.
            let (state, message) = error_of(&mut raw, "SELECT atone_commit()").await;
            assert!(["", "25006"].contains(&state.as_str()), "{kind:?}, local {local}: {state} {message}");
            assert_eq!(
                schema.wait_until_idle(&xid).await,
                if state.is_empty() { "committed" } else { "rolled_back" }
            );
            assert_eq!(schema.dump().await, before, "{kind:?}, local {local}");
        }
    }
}

#[tokio::test]
async fn several_local_transactions_are_undone_together() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_several", TABLE).await;
        let before = schema.dump().await;
        let mut raw = schema.raw(true).await.unwrap();
        let xid = raw.begin_global().await.unwrap();
        for statement in [
            "UPDATE t SET v = v + 1",
            "BEGIN",
            "UPDATE t SET v = v + 1",
            "INSERT INTO t VALUES (7, 7)",
            "COMMIT AND CHAIN",
            "UPDATE t SET v = v + 1",
            "ROLLBACK AND CHAIN",
            "DELETE FROM t WHERE id = 2",
            "COMMIT",
            "START TRANSACTION ISOLATION LEVEL SERIALIZABLE",
            "UPDATE t SET v = v * 2",
            "END",
            "BEGIN READ ONLY",
            "SELECT 1",
            "COMMIT",
        ] {
            assert_eq!(error_of(&mut raw, statement).await, Default::default(), "{kind:?}: {statement}");
        }
        assert_eq!(
            raw.one("SELECT sum(v) FROM t").await.unwrap(),
            ((12 + 32 + 7) * 2).to_string(),
            "{kind:?}"
        );
        let (_, body) = schema.fixture.api().transaction(&xid).unwrap();
        assert_eq!(body["branches"].as_array().map(Vec::len), Some(4), "{kind:?}: {body}");
        assert_eq!(raw.roll_back_global().await.unwrap(), "rolled_back");
        assert_eq!(schema.dump().await, before, "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}

#[tokio::test]
async fn a_client_that_goes_away_leaves_nothing() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_gone", TABLE).await;
        let before = schema.dump().await;
        let mut raw = schema.raw(true).await.unwrap();
        let xid = raw.one("SELECT atone_begin('gone', 6000)").await.unwrap();
        raw.query("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
        raw.query("BEGIN").await.unwrap();
        raw.query("UPDATE t SET v = 1 WHERE id = 2").await.unwrap();
        drop(raw);
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back", "{kind:?}: by its timeout");
        assert_eq!(schema.dump().await, before, "{kind:?}");
    }
}

/// It has no branch, so no phase-two task refers to it.
#[tokio::test]
async fn an_idle_one_ends_with_its_global_transaction() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        let schema = fixture.schema(kind, "local_idle_other", TABLE).await;
        let before = schema.dump().await;
        let (mut raw, mut idle) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
        let xid = raw.begin_global().await.unwrap();
        raw.query("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
        idle.one("SELECT atone_begin('idle', 1000)").await.unwrap();
        idle.query("BEGIN").await.unwrap();
        idle.query("UPDATE t SET v = 2 WHERE id = 1").await.unwrap();
        raw.roll_back_global().await.unwrap();
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back", "{kind:?}");
        assert_eq!(schema.dump().await, before, "{kind:?}");
        let (_, message) = error_of(&mut idle, "UPDATE t SET v = 3 WHERE id = 1").await;
        assert!(message.contains("rolling_back"), "{kind:?}: {message}");
    }
}

#[tokio::test]
async fn a_cancel_inside_undoes_the_statement_only() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_cancel", TABLE).await;
        let before = schema.dump().await;
        let mut raw = schema.raw(true).await.unwrap();
        let watcher = schema.service().await.unwrap();
        let xid = raw.one("SELECT atone_begin()").await.unwrap();
        raw.query("UPDATE t SET v = 1 WHERE id = 1").await.unwrap();
        let slow = "UPDATE t SET v = 2 WHERE id = 2 AND pg_sleep(600) IS NOT NULL";
        raw.send(&message::message(b'Q', &message::texts(&[slow]))).await.unwrap();
        wait::until("the statement sleeps", async || {
            let sql = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE '%id = 2 AND pg_sleep%'";
            match atone_tests::postgres::sql::one(&watcher, sql).await.unwrap().as_deref() {
                Some("1") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        raw.cancel().await.unwrap();
        let answer = raw.until(b'Z').await.unwrap();
        assert_eq!(error_in(&answer).0, "57014", "{kind:?}: {}", line(&answer));
        assert_eq!(raw.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump().await, before, "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}

#[tokio::test]
async fn serializable_failures_are_the_servers_own() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_ssi", TABLE).await;
        let before = schema.dump().await;
        let (mut first, mut second) = (schema.raw(true).await.unwrap(), schema.raw(false).await.unwrap());
        let xid = first.begin_global().await.unwrap();
        first.query("BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
        first.query("SELECT * FROM t").await.unwrap();
        second.query("UPDATE t SET v = 99 WHERE id = 2").await.unwrap();
        let (state, message) = error_of(&mut first, "UPDATE t SET v = 1 WHERE id = 2").await;
        assert_eq!(state, "40001", "{kind:?}: {message}");
        first.query("ROLLBACK").await.unwrap();
        second.query("UPDATE t SET v = 20 WHERE id = 2").await.unwrap();
        assert_eq!(first.roll_back_global().await.unwrap(), "rolled_back");
        assert_eq!(schema.dump().await, before, "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}
