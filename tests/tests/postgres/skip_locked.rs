//! SELECT … SKIP LOCKED skips globally locked rows like rows that are locked in the database.

use crate::case::{error_in, error_of, impatient_schema};
use atone_tests::postgres::message::{Message, bind, execute, line, message, parse};
use atone_tests::postgres::{PgFixture, PgSchema, Raw};
use atone_tests::servers::Kind;
use atone_tests::tier;

const TABLES: &str =
    "CREATE TABLE jobs (id int PRIMARY KEY, state text NOT NULL DEFAULT 'new', done int NOT NULL DEFAULT 0);
    INSERT INTO jobs SELECT n FROM generate_series(1, 6) n;
    CREATE TABLE owners (job int PRIMARY KEY REFERENCES jobs, name text);
    INSERT INTO owners VALUES (1, 'one'), (2, 'two'), (3, 'three');
    CREATE TABLE log (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, job int)";

const NEXT: &str = "SELECT id FROM jobs ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";

/// No rows are held for it beforehand, so only a second run can skip a globally locked one.
const SHARE_NEXT: &str = "SELECT id FROM jobs ORDER BY id LIMIT 1 FOR SHARE SKIP LOCKED";
const LOCK_FIRST: &str = "SELECT id FROM jobs WHERE id = 1 FOR UPDATE";

/// Reads that find row 1 first, and one that fails.
const READS: [&str; 8] = [
    NEXT,
    "SELECT id FROM jobs ORDER BY id FOR UPDATE SKIP LOCKED LIMIT 2",
    "SELECT id FROM jobs WHERE id < 4 FOR NO KEY UPDATE SKIP LOCKED",
    "SELECT id FROM jobs ORDER BY id LIMIT 1 FOR SHARE SKIP LOCKED",
    "SELECT id FROM jobs ORDER BY id LIMIT 1 FOR KEY SHARE SKIP LOCKED",
    "SELECT j.id, o.name FROM jobs j JOIN owners o ON o.job = j.id ORDER BY o.job LIMIT 1 FOR UPDATE OF j SKIP LOCKED",
    "SELECT FROM jobs WHERE id = 1 FOR UPDATE SKIP LOCKED",
    "SELECT id AS x, 1 / (id - 2) FROM jobs WHERE id = 2 FOR UPDATE SKIP LOCKED",
];

/// Statements before and after the read.
const AROUND: [(&[&str], &[&str]); 6] = [
    (&[], &[]),
    (&["BEGIN"], &["COMMIT"]),
    (&["BEGIN ISOLATION LEVEL REPEATABLE READ", "SELECT count(*) FROM jobs"], &["ROLLBACK"]),
    (&["BEGIN ISOLATION LEVEL SERIALIZABLE"], &["SAVEPOINT a", "RELEASE a", "COMMIT"]),
    (&["BEGIN", "SAVEPOINT a", "SELECT 1"], &["SELECT 2", "ROLLBACK TO a", "RELEASE a", "COMMIT"]),
    (
        &["BEGIN", "SAVEPOINT \"atone skip locked\""],
        &["ROLLBACK TO \"atone skip locked\"", "SELECT 3", "COMMIT"],
    ),
];

async fn inside(schema: &PgSchema<'_>, sql: &str) -> Raw {
    let mut raw = schema.raw(true).await.unwrap();
    raw.one("SELECT atone_begin('worker', 600000)").await.unwrap();
    assert_eq!(error_of(&mut raw, sql).await, Default::default(), "{sql}");
    raw
}

/// Runs the read with its surrounding statements and returns all responses.
async fn reported(raw: &mut Raw, read: &str, around: (&[&str], &[&str]), prepared: bool) -> Vec<String> {
    let mut reported = Vec::new();
    for sql in around.0.iter().chain(&[read]).chain(around.1) {
        let answer = match prepared {
            true => raw.prepared(sql, 1).await,
            false => raw.query(sql).await,
        };
        reported.push(line(&answer.unwrap()));
    }
    reported
}

#[tokio::test]
async fn it_answers_as_if_the_database_had_the_rows_locked() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "skip_answers", TABLES).await;
        let mut locker = schema.raw(false).await.unwrap();
        let mut expected = Vec::new();
        locker.query("BEGIN; SELECT FROM jobs WHERE id = 1 FOR UPDATE").await.unwrap();
        for (index, read) in READS.into_iter().enumerate() {
            for around in AROUND {
                for prepared in tier::sample(&[index % 2 == 0], &[true, false]) {
                    let mut direct = schema.raw(false).await.unwrap();
                    expected.push(reported(&mut direct, read, around, prepared).await);
                }
            }
        }
        locker.query("ROLLBACK").await.unwrap();
        let mut holder = inside(&schema, "UPDATE jobs SET state = 'held' WHERE id = 1").await;
        let mut expected = expected.into_iter();
        for (index, read) in READS.into_iter().enumerate() {
            for around in AROUND {
                for prepared in tier::sample(&[index % 2 == 0], &[true, false]) {
                    let expected = expected.next().unwrap();
                    let mut outside = schema.raw(true).await.unwrap();
                    let got = reported(&mut outside, read, around, prepared).await;
                    assert_eq!(got, expected, "{kind:?}: {prepared}: {around:?}: {read}");
                    let mut worker = inside(&schema, "SELECT 1").await;
                    let got = reported(&mut worker, read, around, prepared).await;
                    assert_eq!(got, expected, "{kind:?}: inside: {prepared}: {around:?}: {read}");
                    worker.one("SELECT atone_rollback()").await.unwrap();
                }
            }
        }
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        assert_eq!(schema.raw(true).await.unwrap().one(NEXT).await.unwrap(), "1", "{kind:?}: it is back");
    }
}

#[tokio::test]
async fn the_holder_can_be_undone_while_a_worker_continues() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "skip_undone", TABLES).await;
        let before = schema.dump().await;
        for bound in [false, true] {
            let mut holder = inside(&schema, "UPDATE jobs SET state = 'held' WHERE id < 3").await;
            let xid = holder.one("SELECT atone_xid()").await.unwrap();
            let mut worker = schema.raw(true).await.unwrap();
            if bound {
                worker.one("SELECT atone_begin()").await.unwrap();
            }
            worker.query("BEGIN").await.unwrap();
            assert_eq!(worker.one(NEXT).await.unwrap(), "3", "{kind:?}");
            // The skipped row is not left locked.
            let mut direct = schema.raw(false).await.unwrap();
            let free = "SELECT count(*) FROM (SELECT FROM jobs WHERE id < 3 FOR UPDATE NOWAIT) free";
            assert_eq!(direct.one(free).await.unwrap(), "2", "{kind:?}");
            assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
            schema.wait_until_idle(&xid).await;
            assert_eq!(schema.dump().await, before, "{kind:?}");
            assert_eq!(worker.one(NEXT).await.unwrap(), "1", "{kind:?}: it may be had now");
            assert_eq!(error_of(&mut worker, "COMMIT").await, Default::default());
            if bound {
                worker.one("SELECT atone_rollback()").await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn workers_of_global_transactions_take_different_jobs() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "skip_workers", TABLES).await;
        let mut workers = Vec::new();
        for id in 1..=6 {
            let mut worker = inside(&schema, "SELECT 1").await;
            assert_eq!(worker.one(NEXT).await.unwrap(), id.to_string(), "{kind:?}");
            workers.push(worker);
        }
        let mut late = inside(&schema, "SELECT 1").await;
        assert!(late.query(NEXT).await.unwrap().iter().all(|m| m.kind != b'D'), "{kind:?}: none is left");
        assert_eq!(workers[3].one("SELECT atone_rollback()").await.unwrap(), "rolled_back");
        assert_eq!(late.one(NEXT).await.unwrap(), "4", "{kind:?}");
        // Shared locks do not conflict.
        let shared = "SELECT id FROM jobs WHERE id = 5 FOR SHARE SKIP LOCKED";
        assert!(late.query(shared).await.unwrap().iter().all(|m| m.kind != b'D'), "{kind:?}");
        assert_eq!(workers[4].one("SELECT atone_commit()").await.unwrap(), "committed");
        workers[3].one("SELECT atone_begin()").await.unwrap();
        for worker in [&mut workers[3], &mut late] {
            assert_eq!(worker.one(shared).await.unwrap(), "5", "{kind:?}");
        }
    }
}

#[tokio::test]
async fn after_other_statements_it_fails_with_a_reason() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        let schema = fixture.schema(kind, "skip_behind", TABLES).await;
        let _holder = inside(&schema, LOCK_FIRST).await;
        for bound in [false, true] {
            let mut raw = schema.raw(true).await.unwrap();
            if bound {
                raw.one("SELECT atone_begin()").await.unwrap();
            }
            let (state, why) =
                error_of(&mut raw, &format!("INSERT INTO log (job) VALUES (9); {SHARE_NEXT}")).await;
            assert!(state == "55P03" && why.contains("SKIP LOCKED cannot"), "{kind:?}: {state} {why}");
            let insert = "INSERT INTO log (job) VALUES (8)";
            let run = |sql| [parse("", sql, &[]), bind("", "", &[], &[]), execute("", 0)].concat();
            raw.send(&[run(insert), run(SHARE_NEXT), message(b'S', b"")].concat()).await.unwrap();
            let (state, why) = error_in(&raw.until(b'Z').await.unwrap());
            assert!(state == "55P03" && why.contains("SKIP LOCKED cannot"), "{kind:?}: {state} {why}");
            let advisory = SHARE_NEXT.replace("id FROM", "pg_try_advisory_lock(id) FROM");
            let (state, why) = error_of(&mut raw, &advisory).await;
            assert!(state == "55P03" && why.contains("advisory"), "{kind:?}: {state} {why}");
            if !bound {
                // It holds the row itself and gets the error when it ends.
                let own = format!("BEGIN; UPDATE jobs SET done = 7 WHERE id = 1; {NEXT}");
                let (state, why) = error_of(&mut raw, &own).await;
                assert!(
                    state == "55P03" && why.contains("this transaction or a shared lock"),
                    "{kind:?}: {state} {why}"
                );
                raw.query("ROLLBACK").await.unwrap();
            }
            assert_eq!(raw.one("SELECT count(*) FROM log").await.unwrap(), "0", "{kind:?}");
            // As the first statement it skips the row, and all statements stay in one local transaction.
            raw.send(&[run(NEXT), run(insert), run("SELECT 1 / 0"), message(b'S', b"")].concat())
                .await
                .unwrap();
            let answer = raw.until(b'Z').await.unwrap();
            assert_eq!(rows(&answer), ["2"], "{kind:?}: {}", line(&answer));
            assert_eq!(error_in(&answer).0, "22012", "{kind:?}");
            assert_eq!(raw.one("SELECT count(*) FROM log").await.unwrap(), "0", "{kind:?}");
            let text = raw.query(&format!("{SHARE_NEXT}; {insert}; {SHARE_NEXT}")).await.unwrap();
            assert_eq!(rows(&text), ["2"], "{kind:?}: {}", line(&text));
            assert_eq!(error_in(&text).0, "55P03", "{kind:?}");
            assert_eq!(raw.one("SELECT count(*) FROM log").await.unwrap(), "0", "{kind:?}");
            let _ = raw.query("SELECT atone_rollback()").await.unwrap();
        }
    }
}

#[tokio::test]
async fn portals_give_rows_in_parts_and_come_again() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "skip_portals", TABLES).await;
        let part = |name: &str, n| [execute(name, n), message(b'H', b"")].concat();
        let read = "SELECT id FROM jobs WHERE id <> $1 ORDER BY id FOR UPDATE SKIP LOCKED";
        let script = |begin: &str| {
            let other = [parse("o", "SELECT 'other'", &[]), bind("other", "o", &[], &[])].concat();
            let value = bind("p", "r", &[(0, Some(b"3".to_vec()))], &[1]);
            let open = [parse("r", read, &[23]), other, value].concat();
            let parts =
                [part("p", 2), part("p", 2), part("p", 9), part("other", 0), message(b'S', b"")].concat();
            (begin.to_owned(), [open, parts].concat())
        };
        let mut reported = Vec::new();
        let mut holder = schema.raw(false).await.unwrap();
        holder.query("BEGIN; SELECT FROM jobs WHERE id = 1 FOR UPDATE").await.unwrap();
        for through in [false, true] {
            if through {
                holder = inside(&schema, "UPDATE jobs SET state = 'held' WHERE id = 1").await;
            }
            for begin in ["SELECT 1", "BEGIN"] {
                let (begin, parts) = script(begin);
                let mut raw = schema.raw(through).await.unwrap();
                raw.query(&begin).await.unwrap();
                raw.send(&parts).await.unwrap();
                reported.push(line(&raw.until(b'Z').await.unwrap()));
            }
            holder.query("ROLLBACK").await.unwrap();
        }
        assert_eq!(reported[2..], reported[..2], "{kind:?}");
    }
}

/// Repeating the read must not undo the client's work. It fails if a relayed portal was bound before it.
#[tokio::test]
async fn a_portal_that_was_only_passed_on_is_not_lost() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "skip_passed", TABLES).await;
        let mut holder = inside(&schema, LOCK_FIRST).await;
        let mut raw = schema.raw(true).await.unwrap();
        let other = [parse("o", "SELECT 'other'", &[]), bind("other", "o", &[], &[]), message(b'H', b"")];
        raw.send(&other.concat()).await.unwrap();
        raw.until(b'2').await.unwrap();
        let read = [parse("r", SHARE_NEXT, &[]), bind("p", "r", &[], &[]), execute("p", 0)];
        raw.send(&[read.concat(), execute("other", 0), message(b'S', b"")].concat()).await.unwrap();
        let (state, reported) = error_in(&raw.until(b'Z').await.unwrap());
        assert!(
            state == "55P03" && reported.contains("after other statements"),
            "{kind:?}: {state} {reported}"
        );
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// The first values of all rows.
fn rows(answer: &[Message]) -> Vec<String> {
    answer.iter().filter(|m| m.kind == b'D').filter_map(|m| m.texts().into_iter().next()).collect()
}

/// Takes jobs until none remain, each in its own global transaction. Every third is rolled back.
async fn work(mut raw: Raw, number: usize) -> usize {
    let (mut conflicts, mut taken) = (0, number);
    loop {
        if raw.one("SELECT count(*) FROM jobs WHERE done = 0").await.unwrap() == "0" {
            return conflicts;
        }
        raw.one("SELECT atone_begin()").await.unwrap();
        let block = number.is_multiple_of(2);
        if block {
            raw.query("BEGIN").await.unwrap();
        }
        let next = "SELECT id FROM jobs WHERE done = 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED";
        let answer = raw.query(next).await.unwrap();
        let mut failed = error_in(&answer).0;
        if let [id] = rows(&answer).as_slice() {
            taken += 1;
            let job = format!(
                "UPDATE jobs SET done = done + 1 WHERE id = {id}; INSERT INTO log (job) VALUES ({id})"
            );
            failed = error_of(&mut raw, &job).await.0;
            if block && failed.is_empty() {
                failed = error_of(&mut raw, "COMMIT").await.0;
            }
            if failed.is_empty() && taken % 3 != 0 {
                assert_eq!(raw.one("SELECT atone_commit()").await.unwrap(), "committed");
                continue;
            }
        }
        conflicts += usize::from(!failed.is_empty());
        raw.query("ROLLBACK").await.unwrap();
        raw.one("SELECT atone_rollback()").await.unwrap();
    }
}

#[tokio::test]
async fn ten_workers_do_each_job_once() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::private(kind);
        let schema = fixture.schema(kind, "skip_queue", TABLES).await;
        let fill = "INSERT INTO jobs SELECT n FROM generate_series(7, 60) n";
        schema.raw(false).await.unwrap().query(fill).await.unwrap();
        let mut workers = Vec::new();
        for number in 0..10 {
            workers.push(tokio::spawn(work(schema.raw(true).await.unwrap(), number)));
        }
        let mut conflicts = 0;
        for worker in workers {
            conflicts += worker.await.unwrap();
        }
        let mut direct = schema.raw(false).await.unwrap();
        let done =
            direct.one("SELECT count(*) || ' ' || min(done) || ' ' || max(done) FROM jobs").await.unwrap();
        let logged = direct.one("SELECT count(*) || ' ' || count(DISTINCT job) FROM log").await.unwrap();
        assert_eq!((done.as_str(), logged.as_str()), ("60 1 1", "60 60"), "{kind:?}");
        println!("{kind:?}: {conflicts} conflicts");
    }
}
