//! Reads and writes outside global transactions that are easy to miss: unusual protocol commands, statements
//! after errors that end a local transaction, and misleading tokens.

use crate::case::{error_of, impatient_schema, inside};
use crate::differential::connect;
use crate::local_writes::{TABLES, holding, refused, value};
use atone_tests::fixture::Fixture;
use atone_tests::mysql::raw::Capabilities;
use atone_tests::mysql::script::play;
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const HELD: &str = "UPDATE t SET v = 5 WHERE id = 1";

#[tokio::test]
async fn no_protocol_command_bypasses_a_lock() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("corner_doors", TABLES).await;
        let mut holder = holding(&schema, kind, HELD).await;
        let port = schema.fixture.proxy.port(kind);
        let mut scripts = vec![
            // A view that calls a function which writes.
            "P s SELECT b FROM wv\nE s",
            // The last statement of a query that cannot be split fails.
            "Q BEGIN\nQ SELECT v FROM t WHERE id = 2 FOR UPDATE; DELETE FROM t WHERE id = 1; /*!50000 SELECT */ 1 FROM nowhere\nQ COMMIT",
            // Such a query commits the earlier writes.
            "Q BEGIN\nQ UPDATE t SET v = 7 WHERE id = 1\nQ /*!50000 SET @a = 1 */; COMMIT",
            "Q PREPARE s FROM 'COMMIT'\nQ BEGIN\nQ UPDATE t SET v = 7 WHERE id = 1\nQ EXECUTE s",
            "Q SET autocommit = 0\nQ PREPARE s FROM 'SET autocommit = 1'\nQ UPDATE t SET v = 7 WHERE id = 1\nQ EXECUTE s",
            "Q /*!99999 SELECT 1; SELECT */ DELETE FROM t WHERE id = 1",
            // The first nine tokens do not determine the statement.
            "Q /* Migration 42: make the mail address of all users unique */ CREATE UNIQUE INDEX uv ON t (v)",
        ];
        if kind == Kind::Maria {
            // The statement that was prepared last.
            scripts.push("P s UPDATE t SET v = 7 WHERE id = 1\nE 4294967295");
        }
        for script in scripts {
            let script = format!("Q SET @atone_lock_wait_ms = 50\n{script}\nQ SELECT 'end'");
            let reported =
                play(&script, async || connect(&schema, port, Capabilities::New).await).await.unwrap();
            let reported = reported.join("\n");
            // A transcript has only the start of a long message.
            let has_waited = ["is locked by global transaction", "atone: lock wait timeout"]
                .map(|text| reported.contains(text));
            assert!(has_waited.contains(&true), "{kind:?}: {reported}");
        }
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
        let rows = value(&mut holder, "SELECT GROUP_CONCAT(v ORDER BY id) FROM t").await;
        assert_eq!(rows, "10,20,30", "{kind:?}");
    }
}

/// Connector/J prepares and executes in one go, and names the statement by -1.
#[tokio::test]
async fn the_statement_prepared_last_may_join() {
    let schema = impatient_schema("corner_last", TABLES).await;
    let kind = Kind::Maria;
    let port = schema.fixture.proxy.port(kind);
    let script = "P b SELECT atone_begin()\nE 4294967295\nP w UPDATE t SET v = 77 WHERE id = 1\nE 4294967295\nP x SELECT atone_rollback()\nE 4294967295";
    let reported =
        play(script, async || connect(&schema, port, Capabilities::New).await).await.unwrap().join("\n");
    assert!(reported.contains("rolled_back"), "{reported}");
    assert_eq!(value(&mut schema.direct(kind).await, "SELECT v FROM t WHERE id = 1").await, "10");
}

#[tokio::test]
async fn tokens_that_resemble_locking_clauses_do_not_wait() {
    for kind in Kind::mysql_servers() {
        let schema =
            impatient_schema("corner_words", &format!("{TABLES}CREATE TABLE block (id INT, t_id INT);\n"))
                .await;
        let mut holder = holding(&schema, kind, HELD).await;
        let mut reader = schema.app(kind).await;
        reader.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        for read in [
            "SELECT COUNT(*) FROM t WHERE 'ready for update' <> 'x'",
            "SELECT COUNT(*) FROM block INNER JOIN t ON t_id = t.id",
            "SELECT v AS clock FROM t WHERE id IN (1, 2)",
        ] {
            for read in [read.to_owned(), format!("BEGIN | {read} | COMMIT")] {
                assert_eq!(error_of(&mut reader, &read).await, Default::default(), "{kind:?}: {read}");
            }
        }
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// The server has rolled back the local transaction, and reports it in reply to the proxy's query.
#[tokio::test]
async fn a_row_changed_since_the_snapshot_ends_the_local_transaction() {
    let schema = impatient_schema("corner_snapshot", TABLES).await;
    let kind = Kind::Maria;
    let mut other = schema.direct(kind).await;
    // After an undo in any table of the same name, the error would be 1213.
    other.query_drop("RENAME TABLE t TO snapped").await.unwrap();
    let mut enlisting = schema.app(kind).await;
    for statement in ["SELECT atone_begin()", "DELETE FROM snapped WHERE FALSE", "SELECT atone_commit()"] {
        enlisting.query_drop(statement).await.unwrap();
    }
    for (round, write) in
        ["UPDATE snapped SET v = v + 1 WHERE v = 20", "SELECT v FROM snapped WHERE id = 2 FOR UPDATE"]
            .into_iter()
            .enumerate()
    {
        let mut writer = schema.app(kind).await;
        for statement in [
            "SET SESSION innodb_snapshot_isolation = ON",
            "BEGIN",
            "UPDATE snapped SET v = 99 WHERE id = 3",
            "SELECT v FROM snapped WHERE id = 2",
        ] {
            writer.query_drop(statement).await.unwrap();
        }
        other.query_drop(format!("UPDATE snapped SET v = 2{round} + 1 WHERE id = 2")).await.unwrap();
        assert_eq!(error_of(&mut writer, write).await.0, 1020, "{write}");
        writer.query_drop("ROLLBACK").await.unwrap();
        assert_eq!(value(&mut other, "SELECT v FROM snapped WHERE id = 3").await, "30", "{write}");
        other.query_drop("UPDATE snapped SET v = 20 WHERE id = 2").await.unwrap();
    }
}

/// Django reads a row and its related rows this way.
#[tokio::test]
async fn a_join_with_a_limit_holds_the_rows_that_it_gives() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("corner_join", TABLES).await;
        let read =
            "SELECT k.id, p.id FROM k INNER JOIN p ON k.p_id = p.id WHERE k.id = 1 LIMIT 21 FOR UPDATE";
        let mut reader = inside(&schema, kind, read).await;
        let mut other = schema.app(kind).await;
        other.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        assert_eq!(error_of(&mut other, "UPDATE k SET v = 1 WHERE id = 1").await.0, 1205, "{kind:?}");
        assert_eq!(error_of(&mut other, "UPDATE k SET v = 1 WHERE id = 2").await, Default::default());
        let cut =
            "SELECT k.id, p.id FROM k INNER JOIN p ON k.p_id = p.id ORDER BY k.id DESC LIMIT 1 FOR UPDATE";
        let last = reader.one(cut).await.unwrap().unwrap();
        assert_ne!(last, "1", "{kind:?}");
        let write = format!("UPDATE k SET v = 2 WHERE id = {last}");
        assert_eq!(error_of(&mut other, &write).await.0, 1205, "{kind:?}");
        assert_eq!(reader.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// Laravel's workers take their next job this way.
#[tokio::test]
async fn a_prepared_read_after_begin_skips_locked_rows() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("corner_jobs", TABLES).await;
        let mut holder = holding(&schema, kind, HELD).await;
        let port = schema.fixture.proxy.port(kind);
        let script = "Q START TRANSACTION\nP s SELECT v FROM t ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED\nE s\nQ COMMIT";
        let reported =
            play(script, async || connect(&schema, port, Capabilities::Old).await).await.unwrap().join("\n");
        assert!(
            !reported.contains("atone: ") && reported.contains("\\x14\\x00\\x00\\x00"),
            "{kind:?}: {reported}"
        );
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// Django and Rails insert this way on MariaDB. The insert waits only for the locked rows that it conflicts
/// with.
#[tokio::test]
async fn an_insert_that_returns_waits_for_its_own_rows() {
    let fixture = Fixture::without_reservations();
    let kind = Kind::Maria;
    let schema = fixture.schema("corner_returning", TABLES).await;
    for (held, local, free) in [
        (
            "DELETE FROM a WHERE id = 1",
            "INSERT INTO a (name) VALUES ('x'), ('one') RETURNING id",
            "INSERT INTO a (name) VALUES ('x'), ('y') RETURNING id",
        ),
        (
            "DELETE FROM a WHERE id = 1",
            "BEGIN | INSERT INTO a (name) VALUES ('one') RETURNING * | INSERT INTO n (v) VALUES (1) RETURNING id | COMMIT",
            "BEGIN | INSERT INTO a (name) VALUES ('z') RETURNING * | INSERT INTO n (v) VALUES (1) RETURNING id | COMMIT",
        ),
        (
            "DELETE FROM n WHERE id = 1",
            "INSERT INTO n VALUES (1, 0) RETURNING *",
            "INSERT INTO n (v) VALUES (0) RETURNING id",
        ),
    ] {
        let mut writer = schema.app(kind).await;
        let mut holder = holding(&schema, kind, held).await;
        let (code, message) = error_of(&mut writer, local).await;
        assert_eq!(code, refused(local), "{local}: {message}");
        assert_eq!(error_of(&mut writer, free).await, Default::default(), "{free}");
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{local}");
    }
    let mut writer = schema.app(kind).await;
    let id = value(&mut writer, "INSERT INTO a (name) VALUES ('last') RETURNING id").await;
    assert_eq!(value(&mut writer, "SELECT ROW_COUNT()").await, "-1");
    assert_eq!(value(&mut writer, "SELECT LAST_INSERT_ID()").await, id);
}
