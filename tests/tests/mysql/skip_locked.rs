//! SELECT … SKIP LOCKED skips globally locked rows like rows that are locked in the database.

use crate::case::{Mode, error_of, impatient_schema, inside, tagged_outcome};
use atone_tests::servers::Kind;
use atone_tests::sql;
use atone_tests::tagging::TaggingConn;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE jobs (id INT PRIMARY KEY, rank_ INT, state VARCHAR(10) NOT NULL DEFAULT 'new', done INT NOT NULL DEFAULT 0, \
    KEY by_rank (rank_));
INSERT INTO jobs (id, rank_) VALUES (1, 10), (2, 20), (3, 30), (4, 40), (5, 50), (6, 60);
CREATE TABLE log (id INT AUTO_INCREMENT PRIMARY KEY, job INT);
";

const NEXT: &str = "SELECT id FROM jobs ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";

/// Reads that find row 1 first.
fn reads(kind: Kind) -> Vec<&'static str> {
    let mut reads = vec![
        NEXT,
        "SELECT id FROM jobs FORCE INDEX (by_rank) WHERE rank_ > 0 ORDER BY rank_ LIMIT 2 FOR UPDATE SKIP LOCKED",
        "SELECT id, rank_ AS r FROM jobs WHERE id < 4 FOR UPDATE SKIP LOCKED",
        "SELECT id FROM jobs WHERE id = 1 FOR UPDATE SKIP LOCKED",
    ];
    if kind == Kind::MySql {
        reads.push("SELECT id FROM jobs ORDER BY id LIMIT 1 FOR SHARE SKIP LOCKED");
        reads.push("SELECT j.id FROM jobs AS j ORDER BY j.id LIMIT 3 FOR UPDATE OF j SKIP LOCKED");
    } else {
        reads.push("SELECT id FROM jobs ORDER BY id LIMIT 1 LOCK IN SHARE MODE SKIP LOCKED");
    }
    reads
}

/// Statements before and after the read.
const AROUND: [(&[&str], &[&str]); 6] = [
    (&[], &["SELECT FOUND_ROWS()"]),
    (
        &["BEGIN"],
        &[
            "SHOW WARNINGS",
            "UPDATE jobs SET rank_ = 0 WHERE id = 6",
            "ROLLBACK",
            "SELECT rank_ FROM jobs WHERE id = 6",
        ],
    ),
    (&["start transaction read write;"], &["SELECT FOUND_ROWS()", "COMMIT"]),
    (&["SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED", "BEGIN"], &["COMMIT"]),
    (
        &["SET autocommit = 0"],
        &[
            "UPDATE jobs SET rank_ = 0 WHERE id = 6",
            "ROLLBACK",
            "SELECT rank_ FROM jobs WHERE id = 6",
            "ROLLBACK",
        ],
    ),
    (&["SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE", "START TRANSACTION"], &["ROLLBACK"]),
];

/// Runs the read with its surrounding statements and returns all responses.
async fn reported(conn: &mut TaggingConn, read: &str, around: (&[&str], &[&str])) -> Vec<String> {
    let mut reported = Vec::new();
    for sql in around.0.iter().chain(&[read]).chain(around.1) {
        reported.push(format!("{sql}: {:?}", tagged_outcome(conn, sql, Mode::Autocommit).await));
    }
    reported
}

#[tokio::test]
async fn it_answers_as_if_the_database_had_the_rows_locked() {
    as_if_the_database_had_the_rows_locked("skip_answers", &AROUND).await;
}

async fn as_if_the_database_had_the_rows_locked(name: &str, arounds: &[(&[&str], &[&str])]) {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema(name, TABLES).await;
        let mut locker = schema.direct(kind).await;
        locker.query_drop("BEGIN").await.unwrap();
        locker.query_drop("SELECT id FROM jobs WHERE id = 1 FOR UPDATE").await.unwrap();
        let mut expected = Vec::new();
        for read in reads(kind) {
            for &around in arounds {
                let mut direct = TaggingConn::new(schema.direct(kind).await);
                expected.push(reported(&mut direct, read, around).await);
            }
        }
        locker.query_drop("ROLLBACK").await.unwrap();
        let mut holder = inside(&schema, kind, "UPDATE jobs SET state = 'held' WHERE id = 1").await;
        let mut expected = expected.into_iter();
        for read in reads(kind) {
            for &around in arounds {
                let expected = expected.next().unwrap();
                let mut outside = schema.tagging(kind).await;
                let got = reported(&mut outside, read, around).await;
                assert_eq!(got, expected, "{kind:?}: {around:?}: {read}");
                let mut worker = inside(&schema, kind, "SELECT 1").await;
                let got = reported(&mut worker, read, around).await;
                assert_eq!(got, expected, "{kind:?}: inside: {around:?}: {read}");
                worker.roll_back_global().await.unwrap();
            }
        }
        assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back");
        let back = sql::one(&mut schema.app(kind).await, NEXT).await.unwrap();
        assert_eq!(back.as_deref(), Some("1"), "{kind:?}: it is back");
    }
}

#[tokio::test]
async fn the_holder_can_be_undone_while_a_worker_continues() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("skip_undone", TABLES).await;
        let before = schema.dump(kind).await;
        for bound in [false, true] {
            let mut holder = inside(&schema, kind, "UPDATE jobs SET state = 'held' WHERE id < 3").await;
            let xid = holder.xid().unwrap();
            let mut worker = schema.app(kind).await;
            if bound {
                sql::begin(&mut worker).await.unwrap();
            }
            worker.query_drop("BEGIN").await.unwrap();
            let next = sql::one(&mut worker, NEXT).await.unwrap();
            assert_eq!(next.as_deref(), Some("3"), "{kind:?}");
            // The skipped row is not left locked.
            let mut direct = schema.direct(kind).await;
            for id in [1, 2] {
                let free = format!("SELECT id FROM jobs WHERE id = {id} FOR UPDATE NOWAIT");
                let free = sql::one(&mut direct, &free).await.unwrap();
                assert_eq!(free, Some(id.to_string()), "{kind:?}");
            }
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
            schema.wait_until_idle(&xid).await;
            assert_eq!(schema.dump(kind).await, before, "{kind:?}");
            let next = sql::one(&mut worker, NEXT).await.unwrap();
            assert_eq!(next.as_deref(), Some("1"), "{kind:?}: it may be had now");
            worker.query_drop("COMMIT").await.unwrap();
            if bound {
                sql::rollback(&mut worker).await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn workers_of_global_transactions_take_different_jobs() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("skip_workers", TABLES).await;
        let mut workers = Vec::new();
        for id in 1..=6 {
            let mut worker = inside(&schema, kind, "SELECT 1").await;
            let next = worker.one(NEXT).await.unwrap();
            assert_eq!(next, Some(id.to_string()), "{kind:?}");
            workers.push(worker);
        }
        let mut late = inside(&schema, kind, "SELECT 1").await;
        let none: Option<u32> = late.query_first(NEXT).await.unwrap();
        assert_eq!(none, None, "{kind:?}: none is left");
        assert_eq!(workers[3].roll_back_global().await.unwrap(), "rolled_back");
        assert_eq!(late.one(NEXT).await.unwrap().as_deref(), Some("4"), "{kind:?}");
        assert_eq!(workers[4].commit_global().await.unwrap(), "committed");
        assert_eq!(late.one(NEXT).await.unwrap().as_deref(), Some("4"), "{kind:?}: it has it");
        for worker in &mut workers {
            let _ = worker.roll_back_global().await;
        }
    }
}

/// The local transaction keeps its earlier work and its characteristics.
#[tokio::test]
async fn it_works_where_row_locks_cannot_be_released() {
    const LOGGED: &str = "SELECT COUNT(*) FROM log";
    // The statements after the read show whether the local transaction is the same.
    let arounds: [(&[&str], &[&str]); 8] = [
        (&["BEGIN", "INSERT INTO log VALUES (9, 9)"], &["SELECT FOUND_ROWS()", LOGGED, "ROLLBACK", LOGGED]),
        (&["BEGIN", "SELECT id FROM jobs WHERE id = 5 FOR UPDATE"], &["COMMIT"]),
        (&["BEGIN", "SAVEPOINT a"], &["ROLLBACK TO a", "COMMIT"]),
        (&["BEGIN", NEXT], &["COMMIT"]),
        (&["START TRANSACTION WITH CONSISTENT SNAPSHOT"], &["COMMIT"]),
        (&["SET autocommit = 0", "INSERT INTO log VALUES (9, 9)"], &[LOGGED, "ROLLBACK", LOGGED, "ROLLBACK"]),
        (&["SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"], &["SET TRANSACTION READ WRITE"]),
        (&["SET TRANSACTION ISOLATION LEVEL READ COMMITTED", "START TRANSACTION"], &["COMMIT"]),
    ];
    as_if_the_database_had_the_rows_locked("skip_behind", &arounds).await;
}

#[tokio::test]
async fn a_row_that_stays_locked_is_not_held_and_is_undone_when_the_local_transaction_ends() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("skip_kept", TABLES).await;
        let mut holder = inside(&schema, kind, "UPDATE jobs SET state = 'held' WHERE id < 3").await;
        let mut worker = inside(&schema, kind, "BEGIN | INSERT INTO log (job) VALUES (9)").await;
        let by_rank =
            "SELECT id FROM jobs FORCE INDEX (by_rank) ORDER BY rank_ LIMIT 1 FOR UPDATE SKIP LOCKED";
        assert_eq!(worker.one(by_rank).await.unwrap().as_deref(), Some("3"), "{kind:?}");
        let mut other = schema.app(kind).await;
        assert_eq!(sql::one(&mut other, NEXT).await.unwrap().as_deref(), Some("4"), "{kind:?}");
        let undone = tokio::spawn(async move { holder.roll_back_global().await.unwrap() });
        worker.query_drop("COMMIT").await.unwrap();
        assert_eq!(undone.await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(error_of(&mut other, "UPDATE jobs SET done = 1 WHERE id IN (1, 2, 4)").await.0, 0);
        assert_eq!(error_of(&mut other, "UPDATE jobs SET done = 1 WHERE id = 3").await.0, 1205, "{kind:?}");
        assert_eq!(worker.commit_global().await.unwrap(), "committed");
        let held = sql::one(&mut other, "SELECT COUNT(*) FROM jobs WHERE state = 'held'").await.unwrap();
        assert_eq!(held.as_deref(), Some("0"), "{kind:?}");
    }
}

/// The service account cannot lock the row then, although the read could.
#[tokio::test]
async fn a_row_with_a_shared_database_lock_is_skipped_too() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("skip_shared", TABLES).await;
        let _holder = inside(&schema, kind, "UPDATE jobs SET state = 'held' WHERE id = 1").await;
        let share = if kind == Kind::MySql { "FOR SHARE" } else { "LOCK IN SHARE MODE" };
        let mut sharer = schema.direct(kind).await;
        let shared = format!("BEGIN | SELECT id FROM jobs WHERE id = 1 {share}");
        assert_eq!(error_of(&mut sharer, &shared).await.0, 0);
        let next = sql::one(&mut schema.app(kind).await, &NEXT.replace("FOR UPDATE", share)).await.unwrap();
        assert_eq!(next.as_deref(), Some("2"), "{kind:?}");
    }
}

#[tokio::test]
async fn among_several_statements_of_a_text_nothing_is_lost() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("skip_several", TABLES).await;
        let _holder = inside(&schema, kind, "UPDATE jobs SET state = 'held' WHERE id = 1").await;
        let insert = "INSERT INTO log (job) VALUES (9)";
        let mut conn = schema.app(kind).await;
        conn.query_drop("BEGIN").await.unwrap();
        let mut answers = conn.query_iter(format!("{insert}; {NEXT}")).await.unwrap();
        assert!(answers.collect::<u32>().await.unwrap().is_empty());
        assert_eq!(answers.collect_and_drop::<u32>().await.unwrap(), [2], "{kind:?}");
        conn.query_drop("ROLLBACK").await.unwrap();
        // Separate statements, with the read in the middle.
        conn.query_drop(format!("{insert}; {NEXT}; BEGIN; {NEXT}; {insert}; COMMIT")).await.unwrap();
        let left = sql::one(&mut conn, "SELECT COUNT(*) FROM log").await.unwrap();
        assert_eq!(left.as_deref(), Some("2"), "{kind:?}");
    }
}

/// Takes jobs until none remain, each in its own global transaction. Every third is rolled back.
async fn work(mut conn: Conn, number: usize) -> usize {
    let (mut conflicts, mut taken) = (0, number);
    loop {
        let left = sql::one(&mut conn, "SELECT COUNT(*) FROM jobs WHERE done = 0").await.unwrap();
        if left.as_deref() == Some("0") {
            return conflicts;
        }
        sql::begin(&mut conn).await.unwrap();
        let block = number.is_multiple_of(2);
        if block {
            conn.query_drop("BEGIN").await.unwrap();
        }
        let next = "SELECT id FROM jobs WHERE done = 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
        let next: Result<Option<u32>, _> = conn.query_first(next).await;
        let mut failed = next.is_err();
        if let Ok(Some(id)) = next {
            taken += 1;
            let end = if block { " | COMMIT" } else { "" };
            let job = format!(
                "UPDATE jobs SET done = done + 1 WHERE id = {id} | INSERT INTO log (job) VALUES ({id}){end}"
            );
            failed = error_of(&mut conn, &job).await.0 != 0;
            if !failed && taken % 3 != 0 {
                assert_eq!(sql::commit(&mut conn).await.unwrap(), "committed");
                continue;
            }
        }
        conflicts += usize::from(failed);
        conn.query_drop("ROLLBACK").await.unwrap();
        sql::rollback(&mut conn).await.unwrap();
    }
}

#[tokio::test]
async fn ten_workers_do_each_job_once() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("skip_queue", TABLES).await;
        let more: Vec<String> = (7..=60).map(|id| format!("({id}, {id})")).collect();
        let fill = format!("INSERT INTO jobs (id, rank_) VALUES {}", more.join(", "));
        schema.direct(kind).await.query_drop(fill).await.unwrap();
        let mut workers = Vec::new();
        for number in 0..10 {
            workers.push(tokio::spawn(work(schema.app(kind).await, number)));
        }
        let mut conflicts = 0;
        for worker in workers {
            conflicts += worker.await.unwrap();
        }
        let mut direct = schema.direct(kind).await;
        let done = "SELECT CONCAT_WS(' ', COUNT(*), MIN(done), MAX(done)) FROM jobs";
        let logged = "SELECT CONCAT_WS(' ', COUNT(*), COUNT(DISTINCT job)) FROM log";
        assert_eq!(sql::one(&mut direct, done).await.unwrap().as_deref(), Some("60 1 1"), "{kind:?}");
        assert_eq!(sql::one(&mut direct, logged).await.unwrap().as_deref(), Some("60 60"), "{kind:?}");
        println!("{kind:?}: {conflicts} conflicts");
    }
}
