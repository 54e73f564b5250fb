//! Locking reads that may find different rows when repeated: joins with LIMIT or SKIP LOCKED, and conditions
//! on the time. They must return what the server returns when it holds the row locks itself.

use crate::case::{Mode, error_of, impatient_schema, inside, outcome, tagged_outcome};
use atone_tests::servers::Kind;
use atone_tests::sql;

const TABLES: &str = "CREATE TABLE queues (site INT, name VARCHAR(9), open INT, PRIMARY KEY (site, name));
INSERT INTO queues VALUES (1, 'a', 1), (1, 'b', 1), (2, 'a', 1), (2, 'b', 0);
CREATE TABLE jobs (id INT PRIMARY KEY, site INT, queue VARCHAR(9), due DATETIME, v INT NOT NULL DEFAULT 0);
INSERT INTO jobs (id, site, queue, due) VALUES (1, 1, 'a', '2020-01-01'), (2, 1, 'b', '2020-01-02'), (3, 2, 'a', '2020-01-03'), \
    (4, 2, 'b', '2020-01-04'), (5, 9, 'z', '2020-01-05'), (6, 2, 'a', '2999-01-01');
";

const JOINED: &str = "jobs j JOIN queues q ON q.site = j.site AND q.name = j.queue";
const OUTER: &str = "jobs j LEFT JOIN queues q ON q.site = j.site AND q.name = j.queue";
const MODES: [Mode; 2] = [Mode::Autocommit, Mode::Prepared];

/// Reads, and the jobs that each returns.
fn reads(kind: Kind) -> Vec<(String, &'static [u32])> {
    let mut reads: Vec<(String, &[u32])> = vec![
        (format!("SELECT j.id, q.open FROM {JOINED} WHERE j.id = 2 ORDER BY j.id LIMIT 1 FOR UPDATE"), &[2]),
        (format!("SELECT * FROM {JOINED} WHERE q.open = 0 OR j.id = 1 ORDER BY j.id DESC LIMIT 1 FOR UPDATE"), &[4]),
        (format!("SELECT j.id AS job FROM {JOINED} WHERE due < NOW() ORDER BY due DESC LIMIT 2 FOR UPDATE"), &[3, 4]),
        (format!("SELECT j.id, q.name FROM {OUTER} WHERE j.id > 3 ORDER BY j.id LIMIT 2 FOR UPDATE"), &[4, 5]),
        (
            "SELECT j.id, q.* FROM jobs j, queues q WHERE q.site = j.site AND q.name = j.queue ORDER BY j.id LIMIT 3 FOR UPDATE"
                .into(),
            &[1, 2, 3],
        ),
        ("SELECT b.id FROM jobs a JOIN jobs b ON b.id = a.id + 1 ORDER BY a.id LIMIT 1 FOR UPDATE".into(), &[1, 2]),
        ("SELECT id FROM jobs WHERE due > CURRENT_TIMESTAMP LIMIT 9 FOR UPDATE".into(), &[6]),
        ("SELECT id, v AS value FROM jobs ORDER BY id LIMIT 2 OFFSET 1 FOR UPDATE".into(), &[2, 3]),
        (format!("SELECT j.id FROM {JOINED} WHERE j.id > 9 LIMIT 1 FOR UPDATE SKIP LOCKED"), &[]),
        (format!("SELECT j.id, q.name FROM {OUTER} ORDER BY j.id LIMIT 2 OFFSET 3 FOR UPDATE"), &[4, 5]),
        (format!("SELECT j.id, q.name FROM {JOINED} ORDER BY j.id LIMIT 9, 1 FOR UPDATE"), &[]),
        ("SELECT id FROM jobs WHERE site IN (SELECT site FROM queues WHERE open = 0) ORDER BY id DESC LIMIT 2 FOR UPDATE".into(), &[4, 6]),
        ("SELECT id FROM jobs ORDER BY FIELD(queue, 'z', 'b') DESC, jobs.id % 4 LIMIT 1 FOR UPDATE".into(), &[4]),
        // Job 1 with the last queue and job 2 with the first: these rows produce two more matches.
        ("SELECT j.id, q.* FROM jobs j, queues q ORDER BY j.id, q.site, q.name LIMIT 3, 2 FOR UPDATE".into(), &[1, 2]),
        (format!("SELECT j.id, q.name FROM {OUTER} WHERE j.id > 3 ORDER BY j.id LIMIT 2 FOR UPDATE SKIP LOCKED"), &[4, 5]),
    ];
    reads.push(match kind {
        Kind::MySql => {
            (format!("SELECT j.id FROM {OUTER} ORDER BY j.id DESC LIMIT 2 FOR UPDATE OF j"), &[5, 6])
        }
        _ => {
            ("SELECT id FROM jobs ORDER BY id OFFSET 1 ROWS FETCH FIRST 1 ROWS ONLY FOR UPDATE".into(), &[2])
        }
    });
    if kind == Kind::Maria {
        reads.push(("SELECT id FROM jobs ORDER BY id DESC FETCH FIRST 1 ROWS ONLY FOR UPDATE".into(), &[6]));
    }
    reads
}

#[tokio::test]
async fn joins_lock_and_wait_for_only_the_returned_rows() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("joins_hold", TABLES).await;
        let (mut direct, mut outside) = (schema.direct(kind).await, schema.app(kind).await);
        assert_eq!(error_of(&mut outside, "SET @atone_lock_wait_ms = 0").await.0, 0);
        for (read, given) in reads(kind) {
            for mode in MODES {
                let right = outcome(&mut direct, &read, mode).await;
                assert_eq!(outcome(&mut outside, &read, mode).await, right, "{kind:?}: {read}");
                let mut reader = inside(&schema, kind, "SELECT 1").await;
                assert_eq!(tagged_outcome(&mut reader, &read, mode).await, right, "{kind:?}: inside: {read}");
                for id in 1..=6 {
                    let (code, _) =
                        error_of(&mut outside, &format!("UPDATE jobs SET v = v WHERE id = {id}")).await;
                    assert_eq!(
                        code,
                        if given.contains(&id) { 1205 } else { 0 },
                        "{kind:?}: {read}: job {id}"
                    );
                }
                assert_eq!(reader.commit_global().await.unwrap(), "committed");
            }
            let other = (1..=6).rev().find(|id| !given.contains(id));
            let met = if read.ends_with("SKIP LOCKED") { 0 } else { 1205 };
            for (held, code) in given.first().map(|id| (*id, met)).into_iter().chain(other.map(|id| (id, 0)))
            {
                let mut holder =
                    inside(&schema, kind, &format!("SELECT 1 FROM jobs WHERE id = {held} FOR UPDATE")).await;
                assert_eq!(
                    error_of(&mut outside, &read).await.0,
                    code,
                    "{kind:?}: {read}: job {held} is held"
                );
                assert_eq!(holder.commit_global().await.unwrap(), "committed");
            }
        }
    }
}

#[tokio::test]
async fn a_condition_on_the_time_or_a_subquery_holds_what_it_has_found() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("joins_timed", TABLES).await;
        for read in [
            "SELECT id FROM jobs WHERE due > NOW() FOR UPDATE",
            "SELECT id FROM jobs WHERE id > (SELECT COUNT(*) + 1 FROM queues) FOR UPDATE",
        ] {
            let (mut reader, mut outside) = (inside(&schema, kind, "SELECT 1").await, schema.app(kind).await);
            assert_eq!(reader.one(read).await.unwrap().as_deref(), Some("6"), "{kind:?}");
            for (statement, code) in [
                ("DELETE FROM jobs WHERE id = 5", 0),
                ("UPDATE queues SET open = 2", 0),
                ("DELETE FROM jobs WHERE id = 6", 1205),
                (read, 1205),
            ] {
                assert_eq!(error_of(&mut outside, statement).await.0, code, "{kind:?}: {statement}");
            }
            assert_eq!(reader.commit_global().await.unwrap(), "committed");
            assert_eq!(sql::one(&mut outside, read).await.unwrap().as_deref(), Some("6"), "{kind:?}");
        }
    }
}

#[tokio::test]
async fn joins_skip_locked_rows_of_either_table() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("joins_skip", TABLES).await;
        let mut reads = vec![
            format!(
                "SELECT j.id, q.name FROM {JOINED} WHERE due < NOW() ORDER BY j.id LIMIT 1 FOR UPDATE SKIP LOCKED"
            ),
            format!("SELECT j.id FROM {JOINED} WHERE q.open = 1 ORDER BY j.id FOR UPDATE SKIP LOCKED"),
            format!("SELECT j.id, q.name FROM {OUTER} ORDER BY j.id LIMIT 2 FOR UPDATE SKIP LOCKED"),
            format!(
                "SELECT j.id FROM {OUTER} WHERE j.id < 3 OR q.name IS NULL ORDER BY j.id FOR UPDATE SKIP LOCKED"
            ),
            format!(
                "SELECT j.id, q.name, n.id FROM {OUTER} LEFT OUTER JOIN jobs n ON n.id = j.id - 1 OR q.open = 0 \
                 ORDER BY j.id, n.id LIMIT 6 FOR UPDATE SKIP LOCKED"
            ),
            "SELECT id FROM jobs j WHERE EXISTS (SELECT 1 FROM queues q WHERE q.site = j.site) ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED".into(),
            "SELECT id FROM jobs WHERE due <= NOW() ORDER BY id LIMIT 2 FOR UPDATE SKIP LOCKED".into(),
        ];
        if kind == Kind::MySql {
            reads.push(format!("SELECT j.id FROM {OUTER} ORDER BY j.id LIMIT 1 FOR UPDATE OF j SKIP LOCKED"));
        }
        let (mut direct, mut outside) = (schema.direct(kind).await, schema.app(kind).await);
        for hold in ["jobs WHERE id = 1", "queues WHERE site = 1 AND name = 'a'"] {
            let hold = format!("SELECT 1 FROM {hold} FOR UPDATE");
            for (read, mode) in reads.iter().flat_map(|read| MODES.map(|mode| (read, mode))) {
                let mut locker = schema.direct(kind).await;
                assert_eq!(error_of(&mut locker, &format!("BEGIN | {hold}")).await.0, 0);
                let right = outcome(&mut direct, read, mode).await;
                assert_eq!(error_of(&mut locker, "ROLLBACK").await.0, 0);
                let mut holder = inside(&schema, kind, &hold).await;
                assert_eq!(outcome(&mut outside, read, mode).await, right, "{kind:?}: {hold}: {read}");
                let mut worker = inside(&schema, kind, "SELECT 1").await;
                assert_eq!(
                    tagged_outcome(&mut worker, read, mode).await,
                    right,
                    "{kind:?}: inside: {hold}: {read}"
                );
                assert_eq!(worker.commit_global().await.unwrap(), "committed");
                // Here the proxy cannot release the row locks that the read took.
                let mut worker = inside(&schema, kind, "BEGIN | SAVEPOINT a").await;
                let behind = tagged_outcome(&mut worker, read, mode).await;
                assert_eq!(behind, right, "{kind:?}: behind another: {hold}: {read}");
                assert_eq!(worker.first_error("COMMIT").await.0, 0);
                for conn in [&mut worker, &mut holder] {
                    assert_eq!(conn.commit_global().await.unwrap(), "committed");
                }
            }
        }
    }
}

/// A query for the keys alone may use another index and find different rows.
#[tokio::test]
async fn joins_return_only_checked_rows() {
    let tables = "CREATE TABLE t (id INT PRIMARY KEY, k INT, v INT, KEY (k));
INSERT INTO t VALUES (1, 9, 0), (2, 1, 0), (3, 5, 0);
CREATE TABLE one (id INT PRIMARY KEY);
INSERT INTO one VALUES (1);
";
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("joins_others", tables).await;
        let mut holder = inside(&schema, kind, "UPDATE t SET v = 4321 WHERE id = 1").await;
        let join = "SELECT t.v FROM one JOIN t WHERE one.id = 1 LIMIT 1 FOR UPDATE";
        let mut reads = vec![join];
        if kind == Kind::Maria {
            reads.push("SELECT v FROM t WHERE TRUE FETCH FIRST 1 ROWS ONLY FOR UPDATE");
        }
        for read in reads {
            let alone = sql::one(&mut schema.direct(kind).await, read).await.unwrap();
            assert_eq!(
                alone.as_deref(),
                Some("4321"),
                "{kind:?}: {read}: as it came it finds the row that is held"
            );
            for mode in MODES {
                for mut reader in [schema.tagging(kind).await, inside(&schema, kind, "SELECT 1").await] {
                    let reported = format!("{:?}", tagged_outcome(&mut reader, read, mode).await);
                    assert!(
                        !reported.contains("4321") && !reported.contains("1235"),
                        "{kind:?}: {read}: {reported}"
                    );
                    let _ = reader.roll_back_global().await;
                }
            }
        }
        assert_eq!(holder.commit_global().await.unwrap(), "committed");
        for mode in MODES {
            let right = outcome(&mut schema.direct(kind).await, join, mode).await;
            let outside = outcome(&mut schema.app(kind).await, join, mode).await;
            assert_eq!(outside, right, "{kind:?}: outside it is the server that chooses");
        }
    }
}
