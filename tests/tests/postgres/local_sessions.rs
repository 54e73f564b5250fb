//! Writes outside global transactions in sessions with unusual name resolution, string syntax or privileges.

use crate::case::{TABLE, error_in, error_of, impatient_schema};
use crate::local_writes::holding;
use atone_tests::postgres::message::message;
use atone_tests::servers::Kind;

const HELD: &str = "UPDATE t SET v = 5 WHERE id = 1";

/// Drivers and dumps set standard_conforming_strings, after which a backslash does not escape a quote.
#[tokio::test]
async fn a_backslash_hides_no_write() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_strings", TABLE).await;
        let mut holder = holding(&schema, HELD).await;
        let mut raw = schema.raw(true).await.unwrap();
        raw.query("SET standard_conforming_strings = on; SET atone.lock_wait = 0").await.unwrap();
        for write in [
            r"UPDATE t SET v = 6, s = 'C:\' WHERE id = 1",
            r"BEGIN; UPDATE t SET v = 6 WHERE id = 1; INSERT INTO c VALUES (7, 1); SELECT 'C:\'; COMMIT",
        ] {
            assert_eq!(error_of(&mut raw, write).await.0, "55P03", "{kind:?}: {write}");
            raw.query("ROLLBACK").await.unwrap();
        }
        assert_eq!(error_of(&mut raw, r"UPDATE t SET s = 'C:\' WHERE id = 2").await.0, "", "{kind:?}");
        assert_eq!(raw.one("SELECT s FROM t WHERE id = 2").await.unwrap(), r"C:\", "{kind:?}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// The same where the backslash does escape, and for text that is not UTF-8.
#[tokio::test]
async fn no_spelling_hides_a_write() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_spellings", TABLE).await;
        let mut holder = holding(&schema, HELD).await;
        let mut raw = schema.raw(true).await.unwrap();
        raw.query("SET atone.lock_wait = 0").await.unwrap();
        raw.query("SET standard_conforming_strings = off; SET escape_string_warning = off").await.unwrap();
        let escaped =
            [r"UPDATE t SET s = 'a\'; ' WHERE id = #", r"SELECT 'a\'; '; UPDATE t SET v = 6 WHERE id = #"];
        for write in escaped {
            let (state, reported) = error_of(&mut raw, &write.replace('#', "1")).await;
            assert_eq!(state, "55P03", "{kind:?}: {write}: {reported}");
            assert_eq!(
                error_of(&mut raw, &write.replace('#', "2")).await,
                Default::default(),
                "{kind:?}: {write}"
            );
        }
        // On another connection, because a write whose rows the proxy cannot tell depends on its connection's earlier reads.
        let mut direct = schema.raw(false).await.unwrap();
        assert_eq!(direct.one("SELECT s FROM t WHERE id = 2").await.unwrap(), "a'; ", "{kind:?}");
        // The server reports the changed setting too late.
        let both = r"SET standard_conforming_strings = on; UPDATE t SET s = 'a\'; ' WHERE id = 1";
        assert_eq!(error_of(&mut raw, both).await.0, "0A000", "{kind:?}");
        // If the setting already has that value, as in dumps, the syntax is known.
        let dump = r"SET standard_conforming_strings = off; SET client_encoding TO 'utf-8'; UPDATE t SET s = 'a\'; é' WHERE id = #";
        assert_eq!(error_of(&mut raw, &dump.replace('#', "1")).await.0, "55P03", "{kind:?}");
        assert_eq!(error_of(&mut raw, &dump.replace('#', "3")).await, Default::default(), "{kind:?}");
        raw.query("SET standard_conforming_strings = on; SET client_encoding = 'LATIN1'").await.unwrap();
        for (write, free) in [
            (&b"UPDATE t SET s = '\xe9' WHERE id = 1"[..], &b"UPDATE t SET s = '\xe9' WHERE id = 2"[..]),
            (
                b"SELECT '\xe9'; UPDATE t SET v = 6 WHERE id = 1",
                b"SELECT '\xe9'; UPDATE t SET v = 6 WHERE id = 2",
            ),
        ] {
            raw.send(&message(b'Q', &[write, b"\0"].concat())).await.unwrap();
            assert_eq!(error_in(&raw.until(b'Z').await.unwrap()).0, "55P03", "{kind:?}");
            raw.send(&message(b'Q', &[free, b"\0"].concat())).await.unwrap();
            assert_eq!(error_in(&raw.until(b'Z').await.unwrap()), Default::default(), "{kind:?}");
        }
        raw.query("SET client_encoding = 'UTF8'").await.unwrap();
        assert_eq!(raw.one("SELECT s FROM t WHERE id = 2").await.unwrap(), "\u{e9}", "{kind:?}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// Writes of procedures and DO blocks are counted at any position.
#[tokio::test]
async fn no_procedure_hides_a_write() {
    let tables = format!(
        "{TABLE}; CREATE PROCEDURE bump(at int) LANGUAGE sql AS 'UPDATE t SET v = v + 1 WHERE id = at';
        CREATE PROCEDURE twice(at int) LANGUAGE plpgsql AS
            $$BEGIN UPDATE t SET v = v + 1 WHERE id = 3; COMMIT; UPDATE t SET v = v + 1 WHERE id = at; END$$"
    );
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_procedures", &tables).await;
        let mut raw = schema.raw(true).await.unwrap();
        raw.query("SET atone.lock_wait = 0").await.unwrap();
        let mut holder = holding(&schema, HELD).await;
        // Earlier committed writes that are still in the counters are not reported as rolled back.
        raw.query("SET default_transaction_isolation = 'repeatable read'").await.unwrap();
        for text in ["UPDATE t SET v = v + 1 WHERE id = 3", "DO $$BEGIN COMMIT; END$$"].repeat(3) {
            assert_eq!(error_of(&mut raw, text).await, Default::default(), "{kind:?}: {text}");
        }
        raw.query("RESET default_transaction_isolation").await.unwrap();
        for call in ["CALL bump(#)", "DO $$BEGIN UPDATE t SET v = v + 1 WHERE id = #; END$$", "CALL twice(#)"]
        {
            for wire in ["simple", "extended"] {
                let (held, free) = (call.replace('#', "1"), call.replace('#', "2"));
                let mut ran = Vec::new();
                for text in [&held, &free] {
                    ran.push(match wire {
                        "simple" => error_of(&mut raw, text).await,
                        _ => error_in(&raw.prepared(text, 0).await.unwrap()),
                    });
                }
                assert_eq!(ran[0].0, "55P03", "{kind:?}: {wire}: {call}: {}", ran[0].1);
                // A self-committing statement waits for the whole table, because its rows are known too late.
                let other = if call.contains("twice") { "55P03" } else { "" };
                assert_eq!(ran[1].0, other, "{kind:?}: {wire}: {call}");
            }
        }
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// Notices of a long procedure reach the client while it runs.
#[tokio::test]
async fn notices_come_when_they_are_raised() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_notices", TABLE).await;
        let (mut raw, mut other) = (schema.raw(true).await.unwrap(), schema.raw(true).await.unwrap());
        other.one("SELECT 1 FROM pg_advisory_lock(4711)").await.unwrap();
        let text = "DO $$BEGIN RAISE NOTICE 'half'; PERFORM pg_advisory_lock(4711); END$$";
        raw.send(&message(b'Q', &[text.as_bytes(), b"\0"].concat())).await.unwrap();
        assert_eq!(raw.receive().await.unwrap().field('M'), "half", "{kind:?}");
        other.one("SELECT pg_advisory_unlock(4711)").await.unwrap();
        assert_eq!(error_in(&raw.until(b'Z').await.unwrap()), Default::default(), "{kind:?}");
    }
}

/// SET LOCAL reverts however the local transaction ends.
#[tokio::test]
async fn settings_that_come_back_are_noted() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_settings", TABLE).await;
        let mut holder = holding(&schema, HELD).await;
        let mut raw = schema.raw(true).await.unwrap();
        raw.query("SET atone.lock_wait = 0; SET standard_conforming_strings = off").await.unwrap();
        for end in ["ROLLBACK", "COMMIT"] {
            for text in ["BEGIN", "SET LOCAL standard_conforming_strings = on", "UPDATE t SET v = 1 / 0", end]
            {
                raw.query(text).await.unwrap();
            }
            let (state, reported) = error_of(&mut raw, r"UPDATE t SET s = 'a\'; ' WHERE id = 1").await;
            assert_eq!(state, "55P03", "{kind:?}: {end}: {reported}");
        }
        // The proxy adds no error after the client's own.
        let wrong = error_of(&mut raw, "SET atone.lock_wait = '1 hour'").await;
        assert!(wrong.0 == "22023" && wrong.1.contains("from 0 to 600000"), "{wrong:?}");
        raw.query("SELECT set_config('atone.lock_wait', '1 hour', false)").await.unwrap();
        let fails =
            "MERGE INTO t USING (SELECT 2 AS id) n ON t.id = n.id WHEN MATCHED THEN UPDATE SET v = 1 / 0";
        assert_eq!(error_of(&mut raw, fails).await.0, "22012", "{kind:?}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// SET LOCAL or a procedure can make a name resolve to another table.
#[tokio::test]
async fn names_mean_what_they_mean_now() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(
            kind,
            "local_names",
            "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)",
        )
        .await;
        let service = schema.service().await.unwrap();
        service
            .batch_execute(
                "DROP SCHEMA IF EXISTS other_names CASCADE; CREATE SCHEMA other_names;
                 CREATE TABLE other_names.t (k int PRIMARY KEY, v int); INSERT INTO other_names.t VALUES (1, 1);
                 CREATE PROCEDURE other_names.go() LANGUAGE plpgsql AS
                    $$BEGIN PERFORM set_config('search_path', 'other_names', false); END$$;
                 GRANT ALL ON SCHEMA other_names TO app; GRANT ALL ON other_names.t TO app",
            )
            .await
            .unwrap();
        let here = format!("SET search_path = {}", schema.name);
        let (ours, theirs) = ("UPDATE t SET v = v + 1 WHERE id = 1", "UPDATE t SET v = v + 1 WHERE k = 1");
        let mut raw = schema.raw(true).await.unwrap();
        for script in [
            &["BEGIN", "SET LOCAL search_path = other_names", theirs, "COMMIT", ours][..],
            &[
                "BEGIN",
                "SAVEPOINT a",
                "SET search_path = other_names",
                theirs,
                "ROLLBACK TO a",
                ours,
                "COMMIT",
            ],
            &["BEGIN", "SET search_path = other_names", theirs, "ROLLBACK", ours],
            &[ours, "CALL other_names.go()", theirs],
        ] {
            raw.query(&here).await.unwrap();
            for statement in script {
                assert_eq!(error_of(&mut raw, statement).await, Default::default(), "{kind:?}: {script:?}");
            }
        }
        service.batch_execute("DROP SCHEMA other_names CASCADE").await.unwrap();
    }
}

/// A function's writes are checked whatever else the read does.
#[tokio::test]
async fn nothing_beside_it_hides_a_function_that_writes() {
    let tables = format!(
        "{TABLE}; CREATE FUNCTION bump(at int) RETURNS int LANGUAGE sql AS 'UPDATE t SET v = v + 1 WHERE id = at RETURNING v'"
    );
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_notified", &tables).await;
        let mut holder = holding(&schema, HELD).await;
        let mut raw = schema.raw(true).await.unwrap();
        raw.query("SET atone.lock_wait = 0").await.unwrap();
        for read in [
            "SELECT bump(1), pg_notify('c', 'x')",
            "-- name: Bump :one\n(SELECT bump(1), pg_notify('c', 'x'))",
            "SELECT bump(1) AS b INTO TEMP made",
        ] {
            assert_eq!(error_of(&mut raw, read).await.0, "55P03", "{kind:?}: {read}");
        }
        assert_eq!(error_of(&mut raw, "SELECT bump(2), pg_notify('c', 'x')").await.0, "", "{kind:?}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// If the written rows cannot be read, the write waits for the whole table.
#[tokio::test]
async fn unreadable_rows_wait_for_the_whole_table() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_rights", TABLE).await;
        let service = schema.service().await.unwrap();
        let mut holder = holding(&schema, HELD).await;
        let mut raw = schema.raw(true).await.unwrap();
        raw.query("SET atone.lock_wait = 0").await.unwrap();
        let merge = "MERGE INTO t USING (SELECT 2 AS id) n ON t.id = n.id WHEN MATCHED THEN UPDATE SET v = 0";
        let locked = format!("BEGIN; LOCK TABLE t; {merge}; COMMIT");
        assert_eq!(error_of(&mut raw, &locked).await.0, "55P03", "{kind:?}");
        raw.query("ROLLBACK").await.unwrap();
        let revoke = format!("REVOKE ALL ON {0}.t FROM app; GRANT INSERT ON {0}.t TO app", schema.name);
        service.batch_execute(&revoke).await.unwrap();
        let insert = "INSERT INTO t VALUES (99, 1)";
        let (state, message) = error_of(&mut raw, insert).await;
        assert_eq!(state, "55P03", "{kind:?}: {message}");
        // The undo runs as the table's owner, and needs its rights.
        service.batch_execute(&format!("GRANT ALL ON {}.t TO app", schema.name)).await.unwrap();
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        service.batch_execute(&revoke).await.unwrap();
        assert_eq!(error_of(&mut raw, insert).await, Default::default(), "{kind:?}");
    }
}

/// An error in the proxy's query at COMMIT fails the COMMIT and leaves no open local transaction.
#[tokio::test]
async fn a_commit_that_was_stopped_leaves_nothing_open() {
    // Counting this many tables exceeds the session's statement_timeout.
    let tables = format!(
        "{TABLE}; DO $$BEGIN FOR n IN 1..3000 LOOP EXECUTE format('CREATE TABLE many%s ()', n); END LOOP; END$$"
    );
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "local_stopped", &tables).await;
        let mut raw = schema.raw(true).await.unwrap();
        let merge = "MERGE INTO t USING (SELECT 2 AS id) n ON t.id = n.id WHEN MATCHED THEN UPDATE SET v = 0";
        for (first, statement) in [("", merge), ("SELECT atone_begin()", "SELECT v FROM t")] {
            for statement in [first, "BEGIN", statement, "SET LOCAL statement_timeout = 1"] {
                assert_eq!(error_of(&mut raw, statement).await, Default::default(), "{kind:?}: {statement}");
            }
            let answer = raw.query("COMMIT").await.unwrap();
            assert_eq!(error_in(&answer).0, "57014", "{kind:?}: {statement}");
            assert_eq!(answer.last().unwrap().body, b"I", "{kind:?}: {statement}");
        }
        raw.one("SELECT atone_rollback()").await.unwrap();
        assert_ne!(raw.one("SELECT v FROM t WHERE id = 2").await.unwrap(), "0", "{kind:?}");
        // So many tables would slow every later test on this server.
        schema.prepare("").await.unwrap();
    }
}
