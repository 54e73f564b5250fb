//! Reads and writes outside global transactions that are easy to miss: later statements of a message,
//! triggers of writes that return no row, and client state after a refusal.

use crate::case::{TABLE, error_of, impatient_schema, schema};
use crate::local_writes::holding;
use atone_tests::postgres::PgFixture;
use atone_tests::postgres::message::{bind, execute, line, message, parse, texts};
use atone_tests::postgres::script::play;
use atone_tests::servers::Kind;

const HELD: &str = "UPDATE t SET v = 5 WHERE id = 1";

/// In sessions with the default lock wait, only the returned rows are checked if they are known to be
/// complete.
#[tokio::test]
async fn writes_without_returned_rows_are_found_after_other_writes() {
    let more = "CREATE FUNCTION hide() RETURNS trigger LANGUAGE plpgsql AS
        $$BEGIN UPDATE t SET v = 0 WHERE id = OLD.t_id; RETURN NULL; END$$;
        CREATE TRIGGER hides BEFORE DELETE ON c FOR EACH ROW EXECUTE FUNCTION hide();
        CREATE FUNCTION bump(at int) RETURNS int LANGUAGE sql AS 'UPDATE t SET v = v + 1 WHERE id = at RETURNING v'";
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "corner_behind", &format!("{TABLE}; {more}")).await;
        let mut holder = holding(&schema, HELD).await;
        // Fill the name cache.
        let mut first = schema.raw(true).await.unwrap();
        assert_eq!(error_of(&mut first, "UPDATE t SET v = v WHERE id = 2").await, Default::default());
        for text in [
            "UPDATE t SET v = 0 WHERE id = 2; WITH x AS (UPDATE t SET v = 0 WHERE id = 1 RETURNING v) SELECT * FROM x",
            "BEGIN; UPDATE t SET v = 0 WHERE id = 2; SELECT bump(1); COMMIT",
            "BEGIN; DELETE FROM c WHERE id = 10; COMMIT",
            "DELETE FROM c WHERE id = 10",
            "BEGIN; UPDATE c SET t_id = 1 WHERE id = 99 AND bump(1) > 0 OR bump(1) < 0; COMMIT",
        ] {
            let mut writer = schema.raw(true).await.unwrap();
            assert_eq!(error_of(&mut writer, text).await.0, "55P03", "{kind:?}: {text}");
        }
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
        let rows = "SELECT string_agg(v::text, ' ' ORDER BY id) FROM t";
        assert_eq!(holder.one(rows).await.unwrap(), "10 20 30", "{kind:?}");
    }
}

/// Drivers consider a statement prepared after ParseComplete, and otherwise prepare it again.
#[tokio::test]
async fn a_refusal_at_the_sync_leaves_statements_as_the_client_thinks() {
    for kind in Kind::postgres_versions() {
        let fixture = PgFixture::without_reservations(kind);
        let late = "CREATE TABLE late (id int, t_id int REFERENCES t DEFERRABLE INITIALLY DEFERRED)";
        let schema = fixture.schema(kind, "corner_prepared", &format!("{TABLE}; {late}")).await;
        let mut holder = holding(&schema, HELD).await;
        let script = "Q SET atone.lock_wait = '50ms'\nP u UPDATE t SET v = 7 WHERE id = 1\nB - u\nE -\nP later SELECT 4321\nB - later\nE -\nS
            P later SELECT 1234\nB - later\nE -\nB - u\nS\nQ SELECT 'end'";
        let reported = play(script, async || schema.raw(true).await).await.unwrap().join("\n");
        assert!(
            reported.contains("55P03") && reported.contains("1234") && reported.contains("end"),
            "{kind:?}: {reported}"
        );
        assert!(!reported.contains("42P05") && !reported.contains("26000"), "{kind:?}: {reported}");
        assert!(!reported.contains("\"4321\""), "{kind:?}: {reported}");
        // An acknowledged statement stays prepared, whether the proxy or the database rejects the rest.
        let write = "P u UPDATE t SET v = 7 WHERE id = 1\nB - u\nE -\nP later SELECT 'still ' || 'here'\nB - later\nE -";
        let broken = "P u INSERT INTO late VALUES (1, 99)\nB - u\nE -\nP later SELECT 'still ' || 'here'\nB - later\nE -";
        for (refused, state) in [(format!("{write}\nH"), "55P03"), (broken.to_owned(), "23503")] {
            let script =
                format!("Q SET atone.lock_wait = '50ms'\n{refused}\nS\nB - later\nE -\nS\nQ SELECT 'end'");
            let reported = play(&script, async || schema.raw(true).await).await.unwrap().join("\n");
            assert!(reported.contains(state) && !reported.contains("26000"), "{kind:?}: {reported}");
            assert_eq!(reported.matches("still here").count(), 2, "{kind:?}: {reported}");
        }
        // A local transaction that ended earlier in the same message is committed and acknowledged.
        let script = "Q SET atone.lock_wait = '50ms'\nP - BEGIN\nB - -\nE -\nP a UPDATE t SET v = 8 WHERE id = 2\nB - a\nE -\nP - COMMIT\nB - -\nE -
            P x UPDATE t SET v = 7 WHERE id = 1\nB - x\nE -\nS\nP a SELECT 1\nS\nQ SELECT 'now ' || v FROM t WHERE id = 2";
        let reported = play(script, async || schema.raw(true).await).await.unwrap().join("\n");
        assert!(reported.contains("55P03") && reported.contains("now 8"), "{kind:?}: {reported}");
        assert_eq!(reported.matches("COMMIT").count(), 2, "{kind:?}: {reported}");
        assert!(reported.contains("42P05"), "{kind:?}: {reported}");
        assert_eq!(holder.one("SELECT atone_rollback()").await.unwrap(), "rolled_back", "{kind:?}");
    }
}

#[tokio::test]
async fn the_proxys_statements_are_deallocated_with_the_clients() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "corner_closed", TABLE).await;
        let one = |n| format!("P s{n} UPDATE t SET v = v WHERE id = 2\nS\nB - s{n}\nE -\nS\nC S s{n}\nS\n");
        let count = "Q SELECT 'left ' || count(*) FROM pg_prepared_statements WHERE name ~ '^atone [0-9]+$'";
        let script = format!("{}{count}", (0..9).map(one).collect::<String>());
        let reported = play(&script, async || schema.raw(true).await).await.unwrap().join("\n");
        assert!(reported.contains("left 1") || reported.contains("left 0"), "{kind:?}: {reported}");
    }
}

/// SET LOCAL does not apply to the next local transaction.
#[tokio::test]
async fn a_set_local_lock_wait_ends_with_its_local_transaction() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "corner_wait", TABLE).await;
        for said in ["BEGIN; SET LOCAL atone.lock_wait = 0; COMMIT", "SET atone.lock_wait = 0; DISCARD ALL"] {
            let mut holder = holding(&schema, HELD).await;
            let mut reader = schema.raw(true).await.unwrap();
            for text in said.split("; ") {
                assert_eq!(error_of(&mut reader, text).await, Default::default(), "{kind:?}: {text}");
            }
            let read = tokio::spawn(async move {
                reader.one("SELECT v FROM t WHERE id = 1 FOR UPDATE").await.unwrap_or_else(|e| e.to_string())
            });
            schema.fixture.api().await_waiters(&holder.one("SELECT atone_xid()").await.unwrap(), 1).await;
            assert_eq!(holder.one("SELECT atone_commit()").await.unwrap(), "committed", "{kind:?}");
            assert_eq!(read.await.unwrap(), "5", "{kind:?}: {said}");
        }
    }
}

/// Messages that a client sends after it has received the error.
#[tokio::test]
async fn messages_after_an_error_are_skipped_until_sync() {
    let script = "P s UPDATE t SET v = v + 1\nS\nP - SELECT nope\n< E\nP - SELECT 2\nB - -\nP - UPDATE t SET v = 2\nB - -\nE -\nS
        P - SELECT nope\n< E\nP s SELECT 1\nC S s\nS\nB - s\nE -\nS\nQ SELECT sum(v) FROM t\nP s SELECT 1\nS";
    for kind in Kind::postgres_versions() {
        let mut reported = Vec::new();
        for through_the_proxy in [false, true] {
            let schema = impatient_schema(kind, "corner_skipped", TABLE).await;
            reported.push(play(script, async || schema.raw(through_the_proxy).await).await.unwrap());
        }
        let said = |log: &[String]| {
            log.iter().skip_while(|line| !line.starts_with("1 ")).cloned().collect::<Vec<_>>()
        };
        assert_eq!(said(&reported[1]), said(&reported[0]), "{kind:?}");
    }
}

/// Npgsql sends BEGIN before the first command without waiting for the response.
#[tokio::test]
async fn a_block_may_begin_in_front_of_reads_and_writes() {
    for kind in Kind::postgres_versions() {
        let schema = impatient_schema(kind, "corner_opened", TABLE).await;
        let mut raw = schema.raw(true).await.unwrap();
        let one = |sql: &str| [parse("", sql, &[]), bind("", "", &[], &[]), execute("", 0)].concat();
        for end in ["ROLLBACK", "COMMIT"] {
            let begin = message(b'Q', &texts(&["BEGIN TRANSACTION ISOLATION LEVEL READ COMMITTED"]));
            let write = one("UPDATE t SET v = v + 1 WHERE id = 1");
            let all = [begin, one("SELECT 1"), write, message(b'S', b"")].concat();
            raw.send(&all).await.unwrap();
            for _ in ["BEGIN", "Sync"] {
                let said = raw.until(b'Z').await.unwrap();
                assert_eq!(said.last().unwrap().body, b"T", "{kind:?}: {}", line(&said));
            }
            assert_eq!(error_of(&mut raw, end).await, Default::default(), "{kind:?}");
        }
        assert_eq!(raw.one("SELECT v FROM t WHERE id = 1").await.unwrap(), "11", "{kind:?}");
    }
}
