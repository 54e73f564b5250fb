//! Locking reads take global locks in a global transaction, and wait for them outside one. The rows that they
//! return are never undone later.

use crate::case::{error_of, impatient_schema, inside, schema};
use crate::differential::connect;
use atone_tests::fixture::Fixture;
use atone_tests::mysql::raw::Capabilities;
use atone_tests::mysql::script::play;
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Value};

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT, s VARCHAR(20) UNIQUE);
INSERT INTO t VALUES (1, 10, 'one'), (2, 20, 'two'), (3, 30, 'three');
CREATE TABLE c (id INT PRIMARY KEY, t_id INT);
INSERT INTO c VALUES (1, 1);
CREATE VIEW tv AS SELECT id, v FROM t;
CREATE TABLE free (v INT);
INSERT INTO free VALUES (1);
";

/// Reads that lock row 1 and no other.
fn reads(kind: Kind) -> Vec<&'static str> {
    let mut reads = vec![
        "SELECT * FROM t WHERE id = 1 FOR UPDATE",
        "SELECT s, v AS x FROM t AS y WHERE y.id = 1 FOR UPDATE",
        "SELECT COUNT(*) FROM t WHERE id = 1 FOR UPDATE",
        "SELECT c.id, t.* FROM c JOIN t ON t.id = c.t_id WHERE t.id = 1 FOR UPDATE",
        "SELECT id FROM t ORDER BY id LIMIT 1 FOR UPDATE",
        "BEGIN | SELECT id FROM t WHERE id = 1 FOR UPDATE | COMMIT",
        "SELECT id FROM t WHERE id = 1 FOR UPDATE;",
        "SELECT id FROM t WHERE id = 1 AND s <> 'a;b' FOR UPDATE",
        "SELECT t.id, c.id FROM t LEFT JOIN c ON c.t_id = t.id WHERE t.id = 1 FOR UPDATE",
    ];
    if kind == Kind::MySql {
        reads.push("SELECT c.id, t.v FROM c JOIN t ON t.id = c.t_id WHERE t.id = 1 FOR UPDATE OF t");
        reads.push("SELECT id FROM t WHERE id = 1 FOR UPDATE NOWAIT");
        reads.push("SELECT id FROM t ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED");
    }
    reads
}

#[tokio::test]
async fn a_global_transaction_holds_what_it_has_read_for_update() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("read_holds", TABLES).await;
        let before = schema.dump(kind).await;
        for read in reads(kind) {
            let mut reader = inside(&schema, kind, read).await;
            let mut other = schema.app(kind).await;
            let (code, message) = error_of(&mut other, "UPDATE t SET v = v + 1 WHERE id = 1").await;
            assert_eq!(code, 1205, "{kind:?}: {read}: {message}");
            let free = error_of(&mut other, "UPDATE t SET v = v WHERE id = 2").await;
            assert_eq!(free, Default::default(), "{kind:?}: {read}");
            let (code, _) = error_of(&mut other, "SELECT v FROM t WHERE id = 1 LOCK IN SHARE MODE").await;
            assert_eq!(code, 1205, "{kind:?}: {read}");
            let seen = sql::one(&mut other, "SELECT v FROM t WHERE id = 1").await.unwrap();
            assert_eq!(seen.as_deref(), Some("10"), "{kind:?}: {read}");
            let xid = reader.xid().unwrap();
            let (end, ended) = match read.len() % 2 {
                0 => (reader.commit_global().await.unwrap(), "committed"),
                _ => (reader.roll_back_global().await.unwrap(), "rolled_back"),
            };
            assert_eq!(end, ended, "{kind:?}: {read}");
            schema.wait_until_idle(&xid).await;
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: {read}");
            let free = error_of(&mut other, "UPDATE t SET v = v WHERE id = 1").await;
            assert_eq!(free, Default::default(), "{kind:?}: {read}");
        }
    }
}

#[tokio::test]
async fn for_share_takes_a_shared_lock() {
    let done = <(u16, String)>::default();
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("read_shares", TABLES).await;
        for read in [
            "SELECT * FROM t WHERE id = 1 LOCK IN SHARE MODE",
            "BEGIN | SELECT v FROM t WHERE id = 1 LOCK IN SHARE MODE | COMMIT",
        ] {
            let (mut one, mut two) = (inside(&schema, kind, read).await, inside(&schema, kind, read).await);
            // Reads outside a global transaction can share it too.
            let mut other = schema.tagging(kind).await;
            assert_eq!(other.first_error(read).await, done, "{kind:?}: {read}");
            let mut writer = inside(&schema, kind, "SELECT 1").await;
            for writes in [&mut other, &mut writer, &mut two] {
                let (code, message) = writes.first_error("UPDATE t SET v = 11 WHERE id = 1").await;
                assert_eq!(code, 1205, "{kind:?}: {read}: {message}");
            }
            assert_eq!(one.commit_global().await.unwrap(), "committed");
            let (code, message) = other.first_error("UPDATE t SET v = 11 WHERE id = 1").await;
            assert_eq!(code, 1205, "{kind:?}: {read}: {message}");
            // The last holder can update it, which makes the lock exclusive.
            assert_eq!(two.first_error("UPDATE t SET v = 12 WHERE id = 1").await, done, "{kind:?}: {read}");
            assert_eq!(writer.first_error(read).await.0, 1205, "{kind:?}: {read}");
            writer.query_drop("ROLLBACK").await.unwrap();
            assert_eq!(two.roll_back_global().await.unwrap(), "rolled_back");
            let seen = writer.one("SELECT v FROM t WHERE id = 1 LOCK IN SHARE MODE").await.unwrap();
            assert_eq!(seen.as_deref(), Some("10"), "{kind:?}: {read}");
            // It has not repeated its failed UPDATE.
            assert_eq!(writer.roll_back_global().await.unwrap(), "rolled_back");
            // Statements that write nothing are only classified.
            let read_only =
                "START TRANSACTION READ ONLY | SELECT v FROM t WHERE id = 1 LOCK IN SHARE MODE | COMMIT";
            let mut reader = inside(&schema, kind, read_only).await;
            assert_eq!(reader.commit_global().await.unwrap(), "committed");
        }
    }
}

async fn rows_of(conn: &mut Conn, read: &str, prepared: bool) -> mysql_async::Result<Vec<Vec<Value>>> {
    let rows: Vec<Row> = if prepared { conn.exec(read, ()).await? } else { conn.query(read).await? };
    Ok(rows.into_iter().map(Row::unwrap).collect())
}

#[tokio::test]
async fn what_is_returned_is_never_undone() {
    let schema = schema("read_restored", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut direct = schema.direct(kind).await;
        let mut all = reads(kind);
        all.extend([
            "SELECT v FROM t WHERE id = 1 LOCK IN SHARE MODE",
            "SELECT v FROM t ORDER BY id LIMIT 1 FOR UPDATE",
        ]);
        for read in all.into_iter().filter(|read| !read.contains(" | ")) {
            for (prepared, bound) in [(false, false), (false, true), (true, false), (true, true)] {
                let case = format!("{kind:?}, prepared: {prepared}, bound: {bound}: {read}");
                let restored = rows_of(&mut direct, read, prepared).await.unwrap();
                assert_eq!(restored.len(), 1, "{case}");
                let mut holder = inside(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
                let mut reader = schema.app(kind).await;
                if bound {
                    sql::begin(&mut reader).await.unwrap();
                }

                let rows = if read.ends_with("NOWAIT") {
                    let refused = rows_of(&mut reader, read, prepared).await;
                    assert_eq!(sql::errno(&refused.map(drop)), 1205, "{case}");
                    assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{case}");
                    rows_of(&mut reader, read, prepared).await
                } else if read.ends_with("SKIP LOCKED") {
                    let next_row =
                        rows_of(&mut direct, "SELECT id FROM t WHERE id = 2", prepared).await.unwrap();
                    assert_eq!(rows_of(&mut reader, read, prepared).await.unwrap(), next_row, "{case}");
                    assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{case}");
                    rows_of(&mut reader, read, prepared).await
                } else {
                    let undo = async {
                        schema.fixture.api().await_waiters(&holder.xid().unwrap(), 1).await;
                        assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{case}");
                    };
                    tokio::join!(rows_of(&mut reader, read, prepared), undo).0
                };
                assert_eq!(rows.unwrap_or_else(|error| panic!("{case}: {error}")), restored, "{case}");
                if bound {
                    assert_eq!(sql::rollback(&mut reader).await.unwrap(), "rolled_back", "{case}");
                }
            }
        }
    }
}

/// Outside a global transaction, a locking read is easy to miss.
#[tokio::test]
async fn a_read_is_checked_at_any_position() {
    let fixture = Fixture::without_reservations();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("read_hidden", TABLES).await;
        let mut holder = inside(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        for (before, read, code) in [
            ("SELECT 1", "SELECT v FROM t WHERE id = 1 FOR UPDATE;\n", 1205),
            ("SELECT 1", "SELECT v FROM t WHERE id = 1 FOR UPDATE; SELECT 1", 1205),
            ("SELECT 1", "BEGIN; SELECT v FROM t WHERE id = 1 LOCK IN SHARE MODE", 1213),
            ("START TRANSACTION READ ONLY", "SELECT v FROM t WHERE id = 1 LOCK IN SHARE MODE", 1213),
            // Clients treat 1205 as a statement error and continue.
            ("BEGIN", "SELECT v FROM t WHERE id = 1 FOR UPDATE", 1213),
        ] {
            let mut reader = schema.app(kind).await;
            reader.query_drop("SET @atone_lock_wait_ms = 50").await.unwrap();
            assert_eq!(error_of(&mut reader, before).await, Default::default(), "{kind:?}: {before}");
            let (found, message) = error_of(&mut reader, read).await;
            assert_eq!(found, code, "{kind:?}: {before}: {read}: {message}");
        }
        holder.roll_back_global().await.unwrap();
    }
}

/// A query for the keys alone may use another index and find different rows.
#[tokio::test]
async fn a_limit_gives_the_rows_that_are_locked() {
    let tables = "CREATE TABLE jobs (id INT PRIMARY KEY, rank INT, v INT, KEY (rank));\nINSERT INTO jobs VALUES (1, 9, 0), (2, 1, 0), (3, 5, 0);\n";
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("read_limit", &tables.replace("rank", "`rank`")).await;
        let mut holder = inside(&schema, kind, "UPDATE jobs SET v = 5 WHERE id = 1").await;
        for inside in [false, true] {
            let mut reader = schema.app(kind).await;
            reader.query_drop("SET @atone_lock_wait_ms = 50").await.unwrap();
            if inside {
                sql::begin(&mut reader).await.unwrap();
            }
            for limit in [1, 2] {
                let read = "SELECT id, v FROM jobs WHERE v >= ? OR `rank` < 100 LIMIT ? FOR UPDATE";
                let rows: Result<Vec<(i32, i32)>, _> = reader.exec(read, (0, limit)).await;
                match rows {
                    Ok(rows) => assert!(
                        rows.len() == limit && rows.iter().all(|row| row.1 == 0),
                        "{kind:?}: {rows:?}"
                    ),
                    refused => assert!([1205, 1213].contains(&sql::errno(&refused.map(drop))), "{kind:?}"),
                }
            }
            let _ = sql::rollback(&mut reader).await;
        }
        holder.roll_back_global().await.unwrap();
    }
}

#[tokio::test]
async fn a_read_among_several_statements_of_a_text_holds_its_rows() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("read_several", TABLES).await;
        let mut reader =
            inside(&schema, kind, "SELECT 1; SELECT v FROM t WHERE id = 1 FOR UPDATE; SELECT 2").await;
        let mut other = schema.app(kind).await;
        let (first, reported) = error_of(&mut other, "UPDATE t SET v = 5 WHERE id = 1").await;
        assert_eq!(first, 1205, "{kind:?}: {reported}");
        assert_eq!(
            error_of(&mut other, "UPDATE t SET v = 21 WHERE id = 2").await,
            Default::default(),
            "{kind:?}"
        );
        reader.roll_back_global().await.unwrap();
    }
}

#[tokio::test]
async fn a_read_within_a_local_transaction_holds_until_its_end() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("read_block", TABLES).await;
        let script = "BEGIN | SELECT v FROM t WHERE id = 1 FOR UPDATE | SAVEPOINT s | SELECT v FROM t WHERE id = 2 FOR UPDATE \
            | ROLLBACK TO s | UPDATE t SET v = 31 WHERE id = 3 | COMMIT";
        let mut reader = inside(&schema, kind, script).await;
        let mut other = schema.app(kind).await;
        let (first, _) = error_of(&mut other, "UPDATE t SET v = 5 WHERE id = 1").await;
        let (second, reported) = error_of(&mut other, "UPDATE t SET v = 21 WHERE id = 2").await;
        assert_eq!((first, second), (1205, 0), "{kind:?}: {reported}");
        assert_eq!(reader.roll_back_global().await.unwrap(), "rolled_back");
        let all = sql::one(&mut other, "SELECT GROUP_CONCAT(v ORDER BY id) FROM t").await.unwrap();
        assert_eq!(all.as_deref(), Some("10,21,30"), "{kind:?}");
    }
}

#[tokio::test]
async fn reads_of_unknown_rows_are_refused_inside() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("read_unclear", TABLES).await;
        let mut inside = inside(&schema, kind, "SELECT v FROM free FOR UPDATE").await;
        for read in [
            "SELECT * FROM (SELECT * FROM t WHERE id = 1) x FOR UPDATE",
            "SELECT (SELECT MAX(id) FROM c) FROM t FOR UPDATE",
            "SELECT v FROM t GROUP BY v FOR UPDATE",
            "SELECT * FROM tv FOR UPDATE",
            "SET @v = (SELECT v FROM t WHERE id = 1 FOR UPDATE)",
        ] {
            let (code, reported) = inside.first_error(read).await;
            assert!(code == 1235 && reported.starts_with("atone: "), "{kind:?}: {read}: {code} {reported}");
        }
    }
}

/// Outside a global transaction they return when no table that the read may reach has a locked row.
#[tokio::test]
async fn reads_of_unknown_rows_wait_outside() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("read_untold", TABLES).await;
        let run = async |port: u16, reads: &str| {
            let script = format!("Q SET @atone_lock_wait_ms = 50\n{reads}\nQ SELECT 'end'");
            play(&script, async || connect(&schema, port, Capabilities::New).await).await.unwrap()
        };
        let (direct, proxy) = (schema.fixture.database(kind).port(), schema.fixture.proxy.port(kind));
        for read in [
            "SELECT v FROM (SELECT * FROM t WHERE id = 1) x FOR UPDATE",
            "SELECT v FROM t WHERE id IN (SELECT t_id FROM c) FOR UPDATE",
            "SELECT v FROM t GROUP BY v FOR UPDATE",
            "SELECT v FROM tv LOCK IN SHARE MODE",
            "SELECT v FROM t WHERE id = 1 FOR UPDATE",
        ] {
            for how in [
                format!("Q {read}"),
                format!("P s {read}\nE s"),
                format!("P s {read}\nO s\nF s 1\nF s 9"),
                format!("Q PREPARE s FROM '{read}'\nQ EXECUTE s"),
            ] {
                for reads in [how.clone(), format!("Q BEGIN\n{how}\nQ COMMIT")] {
                    let free = run(proxy, &reads).await;
                    assert_eq!(free, run(direct, &reads).await, "{kind:?}: {reads}");
                    let mut holder = inside(&schema, kind, "UPDATE t SET v = 4321 WHERE id = 1").await;
                    let held = run(proxy, &reads).await.join("\n");
                    assert!(held.contains("atone: ") && held.contains("end"), "{kind:?}: {reads}: {held}");
                    assert!(!held.contains("4321"), "{kind:?}: {reads}: {held}");
                    assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_locking_read_outside_answers_as_without_the_proxy() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("read_plain", TABLES).await;
        let (mut app, mut direct) = (schema.app(kind).await, schema.direct(kind).await);
        for read in [
            "SELECT * FROM t FOR UPDATE",
            "SELECT v AS x, id FROM t WHERE v > 10 ORDER BY id DESC LIMIT 1 FOR UPDATE",
            "SELECT t.id, c.id FROM t LEFT JOIN c ON c.t_id = t.id LOCK IN SHARE MODE",
            "SELECT SUM(v) FROM t FOR UPDATE",
            "SELECT * FROM t WHERE id = 99 FOR UPDATE",
            "SELECT nope FROM t FOR UPDATE",
        ] {
            for mode in [crate::case::Mode::Autocommit, crate::case::Mode::Prepared] {
                let through = crate::case::outcome(&mut app, read, mode).await;
                let right = crate::case::outcome(&mut direct, read, mode).await;
                assert_eq!(through, right, "{kind:?}: {read}");
            }
        }
    }
}
