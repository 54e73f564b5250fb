//! Writes outside global transactions wait or fail on a globally locked row, as on a row lock. They never
//! overwrite a row that may be undone.

use crate::case::{error_of, impatient_schema, schema};
use crate::differential::connect;
use atone_tests::fixture::Fixture;
use atone_tests::fixture::Schema;
use atone_tests::mysql::raw::Capabilities;
use atone_tests::mysql::script::play;
use atone_tests::servers::Kind;
use atone_tests::servers::Proxy;
use atone_tests::servers::binaries::Profile;
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, params};

pub(crate) const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT);
INSERT INTO t VALUES (1, 10), (2, 20), (3, 30);
CREATE TABLE u (id INT PRIMARY KEY, name VARCHAR(20) UNIQUE, v INT);
INSERT INTO u VALUES (1, 'one', 0), (2, 'two', 0);
CREATE TABLE a (id INT AUTO_INCREMENT PRIMARY KEY, name VARCHAR(20) UNIQUE, v INT);
INSERT INTO a VALUES (1, 'one', 0), (2, 'two', 0);
CREATE TABLE n (id INT AUTO_INCREMENT PRIMARY KEY, v INT);
INSERT INTO n VALUES (1, 0), (2, 0);
CREATE TABLE z (id INT ZEROFILL AUTO_INCREMENT PRIMARY KEY, v INT);
INSERT INTO z VALUES (1, 0), (2, 0);
CREATE TABLE p (id INT PRIMARY KEY);
INSERT INTO p VALUES (1), (2);
CREATE TABLE k (id INT PRIMARY KEY, p_id INT, v INT, FOREIGN KEY (p_id) REFERENCES p (id) ON DELETE CASCADE);
INSERT INTO k VALUES (1, 1, 0), (2, 2, 0);
CREATE TABLE log (id INT PRIMARY KEY, n INT);
INSERT INTO log VALUES (1, 0);
CREATE TABLE f (id INT PRIMARY KEY, v INT);
INSERT INTO f VALUES (1, 0);
CREATE TRIGGER noted AFTER UPDATE ON f FOR EACH ROW UPDATE log SET n = n + 1 WHERE id = 1;
CREATE VIEW tv AS SELECT id, v FROM t;
CREATE PROCEDURE bump(at INT) BEGIN UPDATE t SET v = v + 1 WHERE id = at; END;
CREATE FUNCTION bumped(at INT) RETURNS INT DETERMINISTIC BEGIN UPDATE t SET v = v + 1 WHERE id = at; RETURN at; END;
CREATE VIEW wv AS SELECT bumped(id) AS b FROM f;
CREATE TABLE m (id INT PRIMARY KEY, v INT) ENGINE=MyISAM;
INSERT INTO m VALUES (1, 0);
";

/// A session that has run this in an undecided global transaction.
pub(crate) async fn holding(schema: &Schema<'_>, kind: Kind, write: &str) -> Conn {
    let mut holder = schema.app(kind).await;
    sql::begin(&mut holder).await.unwrap();
    holder.query_drop(write).await.unwrap_or_else(|error| panic!("{kind:?}: {write}: {error}"));
    holder
}

pub(crate) async fn value(conn: &mut Conn, query: &str) -> String {
    sql::one(conn, query).await.unwrap().unwrap_or_default()
}

#[tokio::test]
async fn a_locked_row_is_never_overwritten() {
    let fixture = Fixture::without_reservations();
    let held = "UPDATE t SET v = 5 WHERE id = 1";
    for (held, local, free) in [
        (held, "UPDATE t SET v = v + 1 WHERE id = 1", "UPDATE t SET v = v + 1 WHERE id = 2"),
        (held, "DELETE FROM t WHERE v = 5", "DELETE FROM t WHERE v = 20"),
        (held, "UPDATE t SET v = 0", "UPDATE t SET v = 0 WHERE id = 99"),
        (held, "UPDATE t SET id = 50 WHERE id = 1", "UPDATE t SET id = 2 WHERE id = 2"),
        (
            held,
            "BEGIN | UPDATE t SET v = 9 WHERE id = 1 | COMMIT",
            "BEGIN | UPDATE t SET v = 9 WHERE id = 2 | COMMIT",
        ),
        (
            held,
            "SET autocommit = 0 | UPDATE t SET v = 9 WHERE id = 1 | COMMIT",
            "UPDATE t SET v = 9 WHERE id = 2 | COMMIT",
        ),
        (
            held,
            "BEGIN | DELETE FROM t WHERE id = 1 | CREATE TABLE more (id INT)",
            "CREATE TABLE more (id INT)",
        ),
        (held, "BEGIN | DELETE FROM t WHERE id = 1 | BEGIN", "BEGIN | COMMIT"),
        (held, "UPDATE tv SET v = 7 WHERE id = 1", "UPDATE u SET v = 7 WHERE id = 1"),
        (held, "CALL bump(1)", "UPDATE t SET v = 7 WHERE id = 2"),
        (held, "SELECT bumped(1)", "SELECT ABS(1)"),
        (held, "SELECT * FROM wv", "SELECT * FROM tv"),
        (held, "SET @x = bumped(1)", "SET @x = ABS(1)"),
        (held, "REPLACE INTO t VALUES (1, 1)", "REPLACE INTO u VALUES (1, 'one', 1)"),
        (held, "INSERT INTO t VALUES (1, 1) ON DUPLICATE KEY UPDATE v = 1", "INSERT INTO t VALUES (4, 1)"),
        (
            "DELETE FROM t WHERE id = 2",
            "INSERT INTO t SELECT id + 1, v FROM f",
            "INSERT INTO t SELECT id + 10, v FROM u",
        ),
        (held, "UPDATE t, u SET t.v = 7 WHERE t.id = u.id", "UPDATE u, f SET u.v = 7 WHERE f.id = u.id"),
        (held, "/*!50000 UPDATE t SET v = 7 */", "/*!50000 UPDATE u SET v = 7 */"),
        (held, "PREPARE w FROM 'UPDATE t SET v = 0 WHERE id = 1' | EXECUTE w", "PREPARE w FROM 'SELECT 1'"),
        (
            held,
            "UPDATE u SET v = 4; UPDATE t SET v = 7 WHERE id = 1",
            "UPDATE u SET v = 4; UPDATE t SET v = 7 WHERE id = 2",
        ),
        (
            held,
            "BEGIN; UPDATE t SET v = 7 WHERE id = 1; COMMIT",
            "BEGIN; UPDATE t SET v = 7 WHERE id = 2; COMMIT",
        ),
        (
            held,
            "LOCK TABLES t WRITE | UPDATE t SET v = 7 WHERE id = 1",
            "UNLOCK TABLES | UPDATE t SET v = 7 WHERE id = 2",
        ),
        (
            held,
            "XA START 'lw' | UPDATE t SET v = 7 WHERE id = 1 | XA END 'lw' | XA PREPARE 'lw'",
            "UPDATE t SET v = 7 WHERE id = 2",
        ),
        (
            held,
            "XA START 'lv' | UPDATE t SET v = 7 WHERE id = 1 | XA END 'lv' | XA COMMIT 'lv' ONE PHASE",
            "UPDATE t SET v = 7 WHERE id = 2",
        ),
        (held, "UPDATE t SET v = 7 ORDER BY id LIMIT 1", "UPDATE u SET v = 7 ORDER BY id LIMIT 1"),
        ("INSERT INTO t VALUES (7, 7)", "UPDATE t SET v = 0 WHERE id = 7", "INSERT INTO t VALUES (8, 8)"),
        ("DELETE FROM t WHERE id = 2", "INSERT INTO t VALUES (2, 0)", "INSERT INTO t VALUES (9, 9)"),
        ("DELETE FROM n WHERE id = 1", "INSERT INTO n VALUES (1, 0)", "INSERT INTO n (v) VALUES (0), (1)"),
        ("DELETE FROM z WHERE id = 1", "INSERT INTO z VALUES (1, 0)", "INSERT INTO z (v) VALUES (0), (1)"),
        ("DELETE FROM t WHERE id = 2", "INSERT INTO t VALUES (1 + 1, 0)", "INSERT INTO t VALUES (1 + 8, 9)"),
        (
            "DELETE FROM u WHERE id = 1",
            "INSERT INTO u VALUES (5, 'ONE', 0)",
            "INSERT INTO u VALUES (5, 'five', 0)",
        ),
        (
            "DELETE FROM a WHERE id = 1",
            "INSERT INTO a (name) VALUES ('x'), ('one')",
            "INSERT INTO a (name) VALUES ('x'), ('y')",
        ),
        (
            "UPDATE u SET name = 'uno' WHERE id = 1",
            "UPDATE u SET name = 'one' WHERE id = 2",
            "UPDATE u SET v = 1 WHERE id = 2",
        ),
        (
            "UPDATE u SET name = 'uno' WHERE id = 1",
            "UPDATE u SET name = 'ONE' WHERE name = 'two'",
            "UPDATE u SET name = CONCAT(name, 'x') WHERE name LIKE 't%'",
        ),
        (
            "INSERT INTO p VALUES (5)",
            "UPDATE k SET p_id = 5 WHERE v = 0",
            "UPDATE k SET p_id = 2 WHERE v = 0",
        ),
        ("UPDATE k SET v = 1 WHERE id = 1", "DELETE FROM p WHERE id = 1", "INSERT INTO p VALUES (3)"),
        ("UPDATE log SET n = 5 WHERE id = 1", "UPDATE f SET v = 1", "UPDATE t SET v = 2"),
    ] {
        let schema = fixture.schema("local_over", TABLES).await;
        for kind in Kind::mysql_servers() {
            let place = format!("{kind:?}: {held} || {local}");
            let mut writer = schema.app(kind).await;
            let mut holder = holding(&schema, kind, held).await;
            let (code, message) = error_of(&mut writer, local).await;
            assert_eq!(code, refused(local), "{place}: {message}");
            assert!(message.contains("is locked by global transaction"), "{place}: {message}");
            assert_eq!(error_of(&mut writer, free).await, Default::default(), "{place}: {free}");
            // The local writer leaves nothing that blocks the undo.
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{place}");
            let (code, message) = error_of(&mut writer, "ROLLBACK | UPDATE t SET v = 1 WHERE id = 1").await;
            assert_eq!(code, 0, "{place}, afterwards: {message}");
        }
    }
}

/// The error code for a lock conflict: 1205 rolls back the statement, 1213 the local transaction.
pub(crate) fn refused(statements: &str) -> u16 {
    let whole = ["BEGIN", "SET autocommit", "XA"].iter().any(|word| statements.starts_with(word));
    if whole { 1213 } else { 1205 }
}

#[tokio::test]
async fn a_commit_that_meets_a_lock_rolls_back() {
    let fixture = Fixture::without_reservations();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("local_block", TABLES).await;
        let mut holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut writer = schema.app(kind).await;
        let script = "BEGIN | UPDATE t SET v = 7 WHERE id = 2 | UPDATE t SET v = 8 WHERE id = 1 | SELECT 1";
        assert_eq!(error_of(&mut writer, script).await, Default::default(), "{kind:?}");
        let (code, message) = error_of(&mut writer, "COMMIT").await;
        // Not 1205, after which clients would repeat the COMMIT.
        assert_eq!(code, 1213, "{kind:?}: {message}");
        assert!(message.contains("rolled back"), "{kind:?}: {message}");
        assert_eq!(value(&mut writer, "SELECT v FROM t WHERE id = 2").await, "20", "{kind:?}");
        // Writes rolled back to a savepoint need no lock.
        let script = "BEGIN | UPDATE t SET v = 7 WHERE id = 2 | SAVEPOINT s | UPDATE t SET v = 8 WHERE id = 1 | ROLLBACK TO s | COMMIT";
        assert_eq!(error_of(&mut writer, script).await, Default::default(), "{kind:?}");
        assert_eq!(value(&mut writer, "SELECT v FROM t WHERE id = 2").await, "7", "{kind:?}");
        // Neither do writes that were rolled back or failed.
        let script = "BEGIN | UPDATE t SET v = 8 WHERE id = 1 | ROLLBACK | BEGIN | UPDATE t SET v = 9 WHERE id = 3 | COMMIT";
        assert_eq!(error_of(&mut writer, script).await, Default::default(), "{kind:?}");
        assert_eq!(sql::commit(&mut holder).await.unwrap(), "committed", "{kind:?}");
        assert_eq!(error_of(&mut writer, "UPDATE t SET v = v + 1 WHERE id = 1").await, Default::default());
        assert_eq!(value(&mut writer, "SELECT v FROM t WHERE id = 1").await, "6", "{kind:?}");
    }
}

#[tokio::test]
async fn a_writer_waits_for_a_commit_and_gives_way_to_a_rollback() {
    for kind in Kind::mysql_servers() {
        for rolls_back in [false, true] {
            let schema = schema("local_waits", TABLES).await;
            let mut holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
            let mut writer = schema.app(kind).await;
            let waiting = tokio::spawn(async move {
                let reported = error_of(&mut writer, "UPDATE t SET v = v + 1 WHERE id = 1").await;
                (writer, reported)
            });
            wait::until("the writer waits", async || {
                let locks = schema.fixture.api().locks("table=shop_local_waits.t").unwrap();
                let waits = locks.iter().any(|lock| lock["waiting"] == 1);
                if waits || waiting.is_finished() { Ok(()) } else { Err("nobody".to_owned()) }
            })
            .await;
            let ended = match rolls_back {
                true => sql::rollback(&mut holder).await.unwrap(),
                false => sql::commit(&mut holder).await.unwrap(),
            };
            let (mut writer, reported) = waiting.await.unwrap();
            let value = value(&mut writer, "SELECT v FROM t WHERE id = 1").await;
            if rolls_back {
                assert_eq!(ended, "rolled_back", "{kind:?}");
                assert!(
                    reported.0 == 1213 && value == "10" || reported.0 == 0 && value == "11",
                    "{kind:?}: {reported:?} {value}"
                );
            } else {
                assert_eq!(
                    (ended.as_str(), reported, value.as_str()),
                    ("committed", Default::default(), "6"),
                    "{kind:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn prepared_writes_are_guarded_too() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_prepared", TABLES).await;
        let mut app = schema.app(kind).await;
        let update = app.prep("UPDATE t SET v = v + :by WHERE id = :id").await.unwrap();
        let insert = app.prep("INSERT INTO u VALUES (?, ?, 0)").await.unwrap();
        let call = app.prep("CALL bump(?)").await.unwrap();
        let mut holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut other = holding(&schema, kind, "DELETE FROM u WHERE id = 1").await;
        let refused = app.exec_drop(&update, params! { "by" => 1, "id" => 1 }).await;
        assert_eq!(sql::errno(&refused), 1205, "{kind:?}: {refused:?}");
        let refused = app.exec_drop(&insert, (9, "one")).await;
        assert_eq!(sql::errno(&refused), 1205, "{kind:?}: {refused:?}");
        let refused = app.exec_drop(&call, (1,)).await;
        assert_eq!(sql::errno(&refused), 1205, "{kind:?}: {refused:?}");
        app.exec_drop(&update, params! { "by" => 1, "id" => 2 }).await.unwrap();
        app.exec_drop(&insert, (9, "nine")).await.unwrap();
        for holder in [&mut holder, &mut other] {
            assert_eq!(sql::rollback(holder).await.unwrap(), "rolled_back", "{kind:?}");
        }
        app.exec_drop(&update, params! { "by" => 1, "id" => 1 }).await.unwrap();
        app.exec_drop(&call, (1,)).await.unwrap();
        assert_eq!(
            value(&mut app, "SELECT GROUP_CONCAT(v ORDER BY id) FROM t").await,
            "12,21,30",
            "{kind:?}"
        );
    }
}

#[tokio::test]
async fn a_large_write_is_guarded_too() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema(
            "local_large",
            "CREATE TABLE b (id INT PRIMARY KEY, b LONGBLOB);\nINSERT INTO b VALUES (1, '');\n",
        )
        .await;
        let mut writer = schema.app(kind).await;
        let mut holder = holding(&schema, kind, "UPDATE b SET b = 'x' WHERE id = 1").await;
        let large = "y".repeat(2 << 20);
        let (code, message) =
            error_of(&mut writer, &format!("UPDATE b SET b = '{large}' WHERE id = 1")).await;
        assert_eq!(code, 1205, "{kind:?}: {message}");
        let reported = error_of(&mut writer, &format!("INSERT INTO b VALUES (2, '{large}')")).await;
        assert_eq!(reported, Default::default(), "{kind:?}");
        let refused = writer.exec_drop("UPDATE b SET b = ? WHERE id = 1", (large.as_bytes(),)).await;
        assert_eq!(sql::errno(&refused), 1205, "{kind:?}");
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(
            value(&mut writer, "SELECT SUM(LENGTH(b)) FROM b").await,
            (2 << 20).to_string(),
            "{kind:?}"
        );
    }
}

#[tokio::test]
async fn a_local_transaction_that_the_server_ended_does_not_write_on_unguarded() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_ended", TABLES).await;
        let mut writer = schema.app(kind).await;
        let mut other = schema.direct(kind).await;
        for (conn, script) in [
            (&mut writer, "BEGIN | UPDATE t SET v = 1 WHERE id = 2"),
            (
                &mut other,
                "BEGIN | UPDATE u SET v = v + 1 | UPDATE f SET v = 9 | UPDATE t SET v = 2 WHERE id = 3",
            ),
        ] {
            assert_eq!(error_of(conn, script).await, Default::default(), "{kind:?}");
        }
        let first = writer.query_drop("UPDATE t SET v = 1 WHERE id = 3");
        let second = other.query_drop("UPDATE t SET v = 2 WHERE id = 2");
        let (first, second) = tokio::join!(first, second);
        second.unwrap();
        assert_eq!(sql::errno(&first), 1213, "{kind:?}");
        other.query_drop("ROLLBACK").await.unwrap();
        // It now autocommits and is checked on its own.
        let mut holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        let (code, message) = error_of(&mut writer, "UPDATE t SET v = 6 WHERE id = 1").await;
        assert_eq!(code, 1205, "{kind:?}: {message}");
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

#[tokio::test]
async fn non_transactional_and_temporary_tables_are_not_checked() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_others", TABLES).await;
        let _holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut writer = schema.app(kind).await;
        let script = "UPDATE m SET v = 1 | CREATE TEMPORARY TABLE x (id INT PRIMARY KEY) | INSERT INTO x VALUES (1) | DELETE FROM x";
        assert_eq!(error_of(&mut writer, script).await, Default::default(), "{kind:?}");
    }
}

#[tokio::test]
async fn checks_can_be_disabled_and_fail_without_a_coordinator() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_mode", TABLES).await;
        let fixture = schema.fixture;
        let databases = [fixture.database(kind)];
        let pass = "local_writes = \"pass\"";
        let letting =
            Proxy::start_with(Profile::Debug, Some(&fixture.coordinator.grpc()), &databases, pass).unwrap();
        let _holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut writer = sql::connect_app(letting.port(kind), &schema.name).await.unwrap();
        assert_eq!(error_of(&mut writer, "UPDATE t SET v = 6 WHERE id = 1").await, Default::default());
        // Restore the global transaction's value so that the undo succeeds.
        assert_eq!(error_of(&mut writer, "UPDATE t SET v = 5 WHERE id = 1").await, Default::default());

        // Nothing listens on this port.
        let nobody = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        for (mode, code) in [("guard", 1105), ("pass", 0)] {
            let more = format!("local_writes = \"{mode}\"");
            let lonely = Proxy::start_with(Profile::Debug, Some(&nobody), &databases, &more).unwrap();
            let mut writer = sql::connect_app(lonely.port(kind), &schema.name).await.unwrap();
            let (got, reported) = error_of(&mut writer, "UPDATE t SET v = v WHERE id = 3").await;
            assert_eq!(got, code, "{kind:?}, {mode}: {reported}");
            assert_eq!(value(&mut writer, "SELECT v FROM t WHERE id = 3").await, "30", "{kind:?}, {mode}");
        }
    }
}

/// Writes per client.
const ROUNDS: i64 = 6;

/// Adds one to the row, retrying as needed. Returns the global transactions used and their outcomes.
async fn add(schema: &Schema<'_>, kind: Kind, client: i64) -> (i64, Vec<(String, &'static str)>) {
    let mut app = schema.tagging(kind).await;
    let (mut added, mut ended) = (0, Vec::new());
    for round in 0..ROUNDS {
        let (global, gives_up) = (client % 2 == 0, (client + round) % 10 == 0);
        loop {
            if !global {
                let write = match round % 3 {
                    0 => "UPDATE t SET v = v + 1 WHERE id = 1",
                    1 => "BEGIN | UPDATE t SET v = v + 1 WHERE id = 1 | COMMIT",
                    _ => "CALL bump(1)",
                };
                let (code, message) = app.first_error(write).await;
                if code == 0 {
                    added += 1;
                    break;
                }
                assert!([1205, 1213].contains(&code), "{kind:?}: {code} {message}");
                app.query_drop("ROLLBACK").await.unwrap();
                continue;
            }
            let xid = app.begin_global().await.unwrap();
            let (code, message) = app.first_error("UPDATE t SET v = v + 1 WHERE id = 1").await;
            if code == 0 && !gives_up {
                assert_eq!(app.commit_global().await.unwrap(), "committed", "{kind:?}");
                ended.push((xid, "committed"));
                added += 1;
                break;
            }
            assert!([0, 1205, 1213].contains(&code), "{kind:?}: {code} {message}");
            let reported = app.roll_back_global().await.unwrap();
            assert!(["rolled_back", "rolling_back"].contains(&reported.as_str()), "{kind:?}: {reported}");
            ended.push((xid, "rolled_back"));
            if code == 0 {
                break;
            }
        }
    }
    (added, ended)
}

#[tokio::test]
async fn many_writers_of_one_row_lose_nothing_and_block_no_rollback() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_many", TABLES).await;
        let clients = futures_util::future::join_all((0..24).map(|client| add(&schema, kind, client))).await;
        let mut expected = 10;
        for (added, ended) in clients {
            expected += added;
            for (xid, how) in ended {
                assert_eq!(schema.wait_until_idle(&xid).await, how, "{kind:?}");
            }
        }
        let mut direct = schema.direct(kind).await;
        assert_eq!(
            value(&mut direct, "SELECT v FROM t WHERE id = 1").await,
            expected.to_string(),
            "{kind:?}"
        );
    }
}

#[tokio::test]
async fn a_comment_behind_a_semicolon_hides_no_write() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_comment", TABLES).await;
        let _holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        for first in ["opt 0", "opt 1"] {
            let script = format!("{first}\nQ UPDATE t SET v = 9 WHERE id = 1; -- end");
            let port = schema.fixture.proxy.port(kind);
            let log = play(&script, async || connect(&schema, port, Capabilities::New).await).await.unwrap();
            let answer = log.last().unwrap();
            assert!(answer.contains("is locked by global transaction"), "{kind:?}: {first}: {log:#?}");
        }
    }
}

/// Objects created without the proxy directly after a catalog refresh, and used at once.
#[tokio::test]
async fn new_objects_are_noticed() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_new", TABLES).await;
        let mut direct = schema.direct(kind).await;
        let mut writer = schema.app(kind).await;
        let _holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        for (old, new, write) in [
            (
                "REPLACE INTO u VALUES (1, 'one', 1)",
                "CREATE PROCEDURE bump_now(at INT) UPDATE t SET v = v + 1 WHERE id = at",
                "CALL bump_now(1)",
            ),
            (
                "SELECT ABS (1)",
                "CREATE FUNCTION bumped_now(at INT) RETURNS INT DETERMINISTIC BEGIN UPDATE t SET v = 0 WHERE id = at; RETURN 1; END",
                "SELECT bumped_now(1)",
            ),
            ("SELECT ABS (2)", "CREATE VIEW wv_now AS SELECT bumped(id) AS b FROM f", "SELECT * FROM wv_now"),
            (
                "UPDATE f SET v = ABS (1)",
                "CREATE FUNCTION bumped_f(at INT) RETURNS INT DETERMINISTIC BEGIN UPDATE t SET v = 0 WHERE id = at; RETURN 1; END",
                "UPDATE f SET v = bumped_f(1)",
            ),
            (
                "REPLACE INTO u VALUES (1, 'one', 1)",
                "CREATE VIEW tv_now AS SELECT * FROM t",
                "REPLACE INTO tv_now VALUES (1, 1)",
            ),
        ] {
            assert_eq!(error_of(&mut writer, old).await, Default::default(), "{kind:?}: {old}");
            direct.query_drop(new).await.unwrap();
            let (code, reported) = error_of(&mut writer, write).await;
            assert!(
                code == 1205 && reported.contains("is locked by"),
                "{kind:?}: {write}: {code} {reported}"
            );
        }
    }
}

/// The proxy's query for a row's keys must leave nothing behind in the server's cached table.
#[tokio::test]
async fn an_update_of_a_partitioned_table_finds_its_rows_after_an_upsert() {
    let table =
        "CREATE TABLE t (a INT, b VARCHAR(9), v INT, PRIMARY KEY (a, b)) PARTITION BY KEY (a) PARTITIONS 3";
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_partitioned", table).await;
        let mut writer = schema.app(kind).await;
        let upsert = "INSERT INTO t VALUES (1, 'a', 0), (2, 'b', 0) ON DUPLICATE KEY UPDATE v = 1";
        writer.query_drop(upsert).await.unwrap();
        let mut other = schema.direct(kind).await;
        other.exec_drop("UPDATE t SET v = ? WHERE 1 = 1 ORDER BY a, b LIMIT 5", (7,)).await.unwrap();
        assert_eq!(value(&mut writer, "SELECT SUM(v) FROM t").await, "14", "{kind:?}");
    }
}

/// As pt-online-schema-change and gh-ost copy a table.
#[tokio::test]
async fn a_chunk_copy_waits_only_for_its_rows() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_copy", TABLES).await;
        let mut copier = schema.app(kind).await;
        copier.query_drop("CREATE TABLE t_new LIKE t").await.unwrap();
        let _holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        let chunk = |id: &str| {
            format!("SELECT id, v FROM t FORCE INDEX (PRIMARY) WHERE id >= {id} LOCK IN SHARE MODE")
        };
        let copy = |select: String| format!("INSERT IGNORE INTO t_new (id, v) {select} /* copy */");
        copier.query_drop(copy(chunk("3"))).await.unwrap();
        copier.exec_drop(copy(format!("({})", chunk("?"))), (2,)).await.unwrap();
        assert_eq!(
            (copier.affected_rows(), value(&mut copier, "SELECT @@warning_count").await),
            (1, "1".into())
        );
        assert_eq!(error_of(&mut copier, &copy(chunk("1"))).await.0, 1205, "{kind:?}");
        assert_eq!(value(&mut copier, "SELECT SUM(v) FROM t_new").await, "50", "{kind:?}");
        let _target = holding(&schema, kind, "DELETE FROM t_new WHERE id = 3").await;
        assert_eq!(error_of(&mut copier, &copy(chunk("3"))).await.0, 1205, "{kind:?}");
    }
}

/// In a transaction, such a session cannot wait before its write. So its commit fails, and the repetition finds the row.
#[tokio::test]
async fn a_session_that_tracks_its_transaction_skips_no_hidden_row() {
    const WRITE: &str = "UPDATE t SET v = v + 1 WHERE v = 10";
    let schema = schema("local_tracked", TABLES).await;
    for kind in Kind::mysql_servers() {
        for held in ["UPDATE t SET v = 5 WHERE id = 1", "DELETE FROM t WHERE id = 1"] {
            for is_autocommit in [true, false] {
                let place = format!("{kind:?}: {held}, autocommit: {is_autocommit}");
                let mut writer = schema.app(kind).await;
                writer.query_drop("SET session_track_transaction_info = 'STATE'").await.unwrap();
                let mut holder = holding(&schema, kind, held).await;
                if is_autocommit {
                    let xid = value(&mut holder, "SELECT atone_xid()").await;
                    let undo = async {
                        schema.fixture.api().await_waiters(&xid, 1).await;
                        sql::rollback(&mut holder).await.unwrap();
                    };
                    tokio::join!(writer.query_drop(WRITE), undo).0.expect(&place);
                } else {
                    // At this level the write keeps no lock on a row that it skips, so the undo can finish before the commit.
                    writer.query_drop("SET TRANSACTION ISOLATION LEVEL READ COMMITTED").await.unwrap();
                    writer.query_drop("BEGIN").await.unwrap();
                    writer.query_drop(WRITE).await.unwrap();
                    assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{place}");
                    assert_eq!(error_of(&mut writer, "COMMIT").await.0, 1213, "{place}");
                    assert_eq!(
                        error_of(&mut writer, &format!("BEGIN | {WRITE} | COMMIT")).await.0,
                        0,
                        "{place}"
                    );
                }
                assert_eq!(value(&mut writer, "SELECT v FROM t WHERE id = 1").await, "11", "{place}");
                writer.query_drop("UPDATE t SET v = 10 WHERE id = 1").await.unwrap();
            }
        }
    }
}

/// The proxy's ROLLBACK after a failed read cannot end the client's XA transaction, so the earlier write is still there.
#[tokio::test]
async fn a_failed_read_lets_no_xa_transaction_commit_past_a_global_lock() {
    let schema = impatient_schema("local_xa_read", TABLES).await;
    for kind in Kind::mysql_servers() {
        for read in
            ["SELECT n FROM log WHERE id = 1 FOR UPDATE NOWAIT", "SELECT n + RAND() FROM log FOR UPDATE"]
        {
            let mut holder = holding(&schema, kind, "UPDATE log SET n = 5 WHERE id = 1").await;
            let mut writer = schema.app(kind).await;
            // The trigger writes the locked row, which only the commit checks.
            assert_eq!(
                error_of(&mut writer, "XA START 'lr' | UPDATE f SET v = v + 1").await.0,
                0,
                "{kind:?}"
            );
            assert_ne!(error_of(&mut writer, read).await.0, 0, "{kind:?}: {read}");
            let (code, _) = error_of(&mut writer, "XA END 'lr' | XA COMMIT 'lr' ONE PHASE").await;
            writer.disconnect().await.unwrap();
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}: {read}");
            assert_ne!(code, 0, "{kind:?}: {read}");
            assert_eq!(value(&mut holder, "SELECT n FROM log").await, "0", "{kind:?}: {read}");
        }
    }
}
