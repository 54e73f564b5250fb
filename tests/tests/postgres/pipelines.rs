//! A global transaction whose local transaction ends with a simple Query in a pipeline, or that is rolled
//! back during a pipeline.

use crate::case::{TABLE, error_in, schema};
use atone_tests::postgres::Raw;
use atone_tests::postgres::message::{bind, execute, message, parse};
use atone_tests::servers::Kind;
use atone_tests::wait;

/// Sends an INSERT without a Sync, then a Query. Returns the final transaction status.
async fn insert_and_query(raw: &mut Raw) -> u8 {
    let insert = parse("", "INSERT INTO t VALUES (7, 7)", &[]);
    raw.send(&[insert, bind("", "", &[], &[]), execute("", 0)].concat()).await.unwrap();
    raw.query("SELECT 1").await.unwrap().last().unwrap().body[0]
}

/// PostgreSQL 18 sends ReadyForQuery, then rolls everything back at the next statement. No session may then
/// commit the global transaction.
#[tokio::test]
async fn what_the_server_loses_is_not_committed() {
    for kind in Kind::postgres_versions() {
        for own in [true, false] {
            let schema = schema(kind, "lost_in_pipelines", TABLE).await;
            let mut raw = schema.raw(true).await.unwrap();
            let xid = raw.one("SELECT atone_begin()").await.unwrap();
            raw.query("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
            let status = insert_and_query(&mut raw).await;
            assert_eq!(status, if kind == Kind::Pg18 { b'T' } else { b'I' });
            raw.send(&message(b'S', b"")).await.unwrap();
            let answer = raw.until(b'Z').await.unwrap();
            assert_eq!((answer.len(), answer[0].body[0]), (1, b'I'), "{answer:?}");
            let mut other = schema.raw(true).await.unwrap();
            let commit = format!("SELECT atone_commit('{xid}')");
            if kind == Kind::Pg15 {
                assert_eq!(other.one(&commit).await.unwrap(), "committed");
                assert_eq!(raw.one("SELECT v FROM t WHERE id = 7").await.unwrap(), "7");
                continue;
            }
            let asker = if own {
                let (state, reported) = error_in(&raw.query("SELECT atone_commit()").await.unwrap());
                assert!(state == "XX000" && reported.contains("unexpected state"), "{state} {reported}");
                &mut raw
            } else {
                &mut other
            };
            let (_, reported) = error_in(&asker.query(&commit).await.unwrap());
            assert!(reported.contains("failed") || reported.contains("rolled back"), "{reported}");
            assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
            assert_eq!(other.one("SELECT sum(v) FROM t").await.unwrap(), "60");
        }
    }
}

/// The client has received ReadyForQuery, so it may send anything next.
#[tokio::test]
#[ignore = "extended tier"]
async fn a_rollback_during_a_pipeline_is_reported_at_once() {
    for next in ["Q", "S", "P"] {
        let schema = schema(Kind::Pg18, "rolled_back_in_pipelines", TABLE).await;
        let mut raw = schema.raw(true).await.unwrap();
        let xid = raw.one("SELECT atone_begin()").await.unwrap();
        raw.query("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        assert_eq!(insert_and_query(&mut raw).await, b'T');
        schema.fixture.api().rollback(&xid).unwrap();
        // The row is released as soon as the session learns of the rollback.
        wait::until("the local transaction is undone", async || {
            let mut other = schema.raw(false).await.unwrap();
            other.query("SET lock_timeout = '100ms'").await.unwrap();
            let (state, reported) =
                error_in(&other.query("INSERT INTO t VALUES (7) ON CONFLICT DO NOTHING").await.unwrap());
            if state.is_empty() { Ok(()) } else { Err(reported) }
        })
        .await;
        let answer = match next {
            "Q" => raw.query("SELECT 1").await.unwrap(),
            "S" => {
                raw.send(&message(b'S', b"")).await.unwrap();
                raw.until(b'Z').await.unwrap()
            }
            _ => raw.prepared("SELECT 1", 0).await.unwrap(),
        };
        let (state, reported) = error_in(&answer);
        assert!(state == "25006" && reported.contains(&xid), "{next}: {state} {reported}");
        assert_eq!(answer.last().unwrap().body, b"I", "{next}: {answer:?}");
        assert_eq!(raw.query("SELECT 1").await.unwrap().last().unwrap().kind, b'Z');
    }
}
