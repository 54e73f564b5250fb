//! The usual ways in which a worker claims a job take a free one, and never one that may still be undone.

use crate::case::{error_of, inside, schema};
use atone_tests::fixture::{Fixture, Schema};
use atone_tests::servers::Kind;
use atone_tests::{sql, wait};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE job (id INT PRIMARY KEY, worker INT, KEY by_worker (worker, id));
INSERT INTO job (id) VALUES (2), (3), (4), (5), (6), (7), (8), (9);
CREATE TABLE gate (id INT PRIMARY KEY);
INSERT INTO gate VALUES (1);
CREATE PROCEDURE claim() BEGIN DECLARE got INT; \
    SELECT id INTO got FROM job WHERE worker IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED; \
    UPDATE job SET worker = 1 WHERE id = got; SELECT got; END;
CREATE FUNCTION claimed() RETURNS INT DETERMINISTIC BEGIN DECLARE got INT; \
    SELECT id INTO got FROM job WHERE worker IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED; \
    UPDATE job SET worker = 1 WHERE id = got; RETURN got; END;
CREATE PROCEDURE claim_late() SQL SECURITY INVOKER BEGIN DECLARE open INT; SET @runs = @runs + 1; \
    SELECT id INTO open FROM gate FOR UPDATE; CALL claim(); END;
";

const FREE: &str = "SELECT id FROM job WHERE worker IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
const MINE: &str = "SELECT GROUP_CONCAT(id) FROM job WHERE worker = 1";
const ENQUEUE: &str = "INSERT INTO job (id) VALUES (1)";
const BY_LIMIT: &str = "UPDATE job SET worker = 1 WHERE worker IS NULL ORDER BY id LIMIT 1";

/// What precedes a claim that is the first statement of its transaction, and what ends that.
const FIRST: [(&str, &str); 4] = [
    ("DO 0", "DO 0"),
    ("BEGIN /* poll */", "COMMIT"),
    ("SET autocommit = 0", "COMMIT"),
    ("SET TRANSACTION ISOLATION LEVEL READ COMMITTED | START TRANSACTION", "COMMIT"),
];

/// Waits until the server runs a statement that begins with this text.
pub(crate) async fn until_running(schema: &Schema<'_>, kind: Kind, text: &str) {
    let mut direct = schema.direct(kind).await;
    let query =
        format!("SELECT 1 FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND INFO LIKE '{text}%'");
    wait::until(text, async || {
        sql::one(&mut direct, &query).await.map(drop).map_err(|error| error.to_string())
    })
    .await;
}

/// Checks that the worker has taken the oldest job but the undecided one, and frees it.
async fn assert_has_job_2(schema: &Schema<'_>, kind: Kind, place: &str) {
    let mut direct = schema.direct(kind).await;
    assert_eq!(sql::one(&mut direct, MINE).await.unwrap().as_deref(), Some("2"), "{kind:?}: {place}");
    direct.query_drop("UPDATE job SET worker = NULL WHERE id = 2").await.unwrap();
}

fn writes() -> [String; 4] {
    let unfiltered = "SELECT j.id FROM job j ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
    [
        format!("UPDATE job a JOIN ({FREE}) b ON a.id = b.id SET worker = 1"),
        format!("UPDATE job SET worker = 1 WHERE id = (SELECT id FROM ({unfiltered}) one)"),
        // These scan the table, after their subquery and before it.
        format!("UPDATE ({FREE}) b STRAIGHT_JOIN job a ON a.id + 0 = b.id SET worker = 1"),
        format!("UPDATE job a STRAIGHT_JOIN ({FREE}) b ON a.id = b.id SET worker = 1"),
    ]
}

#[tokio::test]
async fn skip_locked_passes_an_undecided_job() {
    for kind in Kind::mysql_servers() {
        let schema = schema("claims_skip", TABLES).await;
        let mut holder = inside(&schema, kind, ENQUEUE).await;
        let by_read =
            format!("SELECT id INTO @id FROM ({FREE}) one | UPDATE job SET worker = 1 WHERE id = @id");
        // MySQL ignores SKIP LOCKED in a function.
        let by_function = (kind == Kind::Maria).then_some("SELECT claimed()");
        for claim in writes().iter().map(String::as_str).chain(["CALL claim()", &by_read]).chain(by_function)
        {
            for (before, after) in FIRST.into_iter().chain([("BEGIN | DELETE FROM gate", "COMMIT")]) {
                let script = format!("{before} | {claim} | {after}");
                assert_eq!(
                    error_of(&mut schema.app(kind).await, &script).await,
                    Default::default(),
                    "{kind:?}: {script}"
                );
                assert_has_job_2(&schema, kind, &script).await;
            }
        }
        // A worker that goes on is not in the way of the undo.
        let mut worker = schema.app(kind).await;
        worker.query_drop("BEGIN").await.unwrap();
        assert_eq!(worker.exec_first("CALL claim()", ()).await.unwrap(), Some(2), "{kind:?}");
        assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        worker.query_drop("COMMIT").await.unwrap();
    }
}

#[tokio::test]
async fn it_does_so_in_a_global_transaction_too() {
    for kind in Kind::mysql_servers() {
        let schema = schema("claims_global", TABLES).await;
        let _holder = inside(&schema, kind, ENQUEUE).await;
        for claim in writes() {
            for (before, after) in FIRST {
                let script = format!("{before} | {claim} | {after}");
                let mut worker = inside(&schema, kind, &script).await;
                assert_eq!(worker.commit_global().await.unwrap(), "committed");
                assert_has_job_2(&schema, kind, &script).await;
            }
        }
    }
}

/// The job arrives after the proxy has looked for undecided ones.
#[tokio::test]
async fn a_claim_that_meets_a_new_job_runs_again() {
    for kind in Kind::mysql_servers() {
        let schema = schema("claims_late", TABLES).await;
        for (before, after) in FIRST {
            let (mut worker, mut gate) = (schema.app(kind).await, schema.direct(kind).await);
            assert_eq!(error_of(&mut gate, "BEGIN | SELECT id FROM gate FOR UPDATE").await.0, 0);
            assert_eq!(error_of(&mut worker, &format!("SET @runs = 0 | {before}")).await.0, 0);
            let claim =
                tokio::spawn(async move { (worker.query::<u32, _>("CALL claim_late()").await, worker) });
            until_running(&schema, kind, "SELECT id INTO open").await;
            let mut holder = inside(&schema, kind, ENQUEUE).await;
            gate.query_drop("COMMIT").await.unwrap();
            let (jobs, mut worker): (_, Conn) = claim.await.unwrap();
            assert_eq!(jobs.unwrap(), [2], "{kind:?}: {before}");
            assert_eq!(
                sql::one(&mut worker, "SELECT @runs").await.unwrap().as_deref(),
                Some("1"),
                "{kind:?}"
            );
            let mine = sql::one(&mut gate, MINE).await.unwrap();
            assert_eq!(
                mine.is_none(),
                after == "COMMIT",
                "{kind:?}: {before}: it is a transaction as before"
            );
            worker.query_drop(after).await.unwrap();
            assert_has_job_2(&schema, kind, before).await;
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        }
    }
}

/// Without reservations, as when the job arrives after the statement has reserved another.
#[tokio::test]
async fn an_update_with_limit_takes_the_next_job_after_an_undo() {
    let fixture = Fixture::without_reservations();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("claims_limit", TABLES).await;
        for (is_global, (before, after)) in FIRST.into_iter().flat_map(|form| [(false, form), (true, form)]) {
            let (mut holder, mut worker) = (inside(&schema, kind, ENQUEUE).await, schema.app(kind).await);
            let xid = holder.xid().unwrap();
            worker.query_drop("SET @atone_lock_wait_ms = 60000").await.unwrap();
            if is_global {
                sql::begin(&mut worker).await.unwrap();
            }
            let script = format!("{before} | {BY_LIMIT}");
            let claim = tokio::spawn(async move { (error_of(&mut worker, &script).await, worker) });
            fixture.api().await_waiters(&xid, 1).await;
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
            let (error, mut worker) = claim.await.unwrap();
            assert_eq!(error, Default::default(), "{kind:?}: {before}, global: {is_global}");
            worker.query_drop(after).await.unwrap();
            if is_global {
                assert_eq!(sql::commit(&mut worker).await.unwrap(), "committed");
            }
            assert_has_job_2(&schema, kind, before).await;
        }
    }
}
