//! A local write whose keys are unknown waits for the undecided rows that it has touched, and for no others.
//!
//! Reservations are off, so that only the check before the commit stands between the write and the rows.

use crate::case::{Mode, Outcome, error_of, inside, run};
use atone_tests::fixture::{Fixture, Schema};
use atone_tests::servers::Kind;
use atone_tests::tier;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE p (id INT PRIMARY KEY, name VARCHAR(9) UNIQUE, v INT);
INSERT INTO p VALUES (1, 'a', 0), (2, 'b', 0), (3, 'c', 0), (4, 'd', 0), (5, 'e', 0), (6, 'f', 0), (8, 'h', 0), (9, 'i', 0);
CREATE TABLE c (id INT PRIMARY KEY, p INT, v INT, FOREIGN KEY (p) REFERENCES p (id) ON DELETE CASCADE);
INSERT INTO c VALUES (1, 1, 0), (2, 2, 0), (3, 3, 0), (8, 8, 0);
CREATE TABLE tag (p INT, word VARCHAR(9));
INSERT INTO tag VALUES (1, 'x'), (2, 'x');
CREATE TABLE word (w VARCHAR(9), n INT, v INT, PRIMARY KEY (w, n));
INSERT INTO word VALUES ('one', 1, 0), ('two', 2, 0);
CREATE TABLE one (id INT PRIMARY KEY, v INT);
INSERT INTO one VALUES (1, 0);
CREATE TRIGGER passed AFTER UPDATE ON one FOR EACH ROW UPDATE p SET v = 7 WHERE id = NEW.v;
CREATE VIEW pv AS SELECT * FROM p;
CREATE PROCEDURE put(at INT, val INT) UPDATE p SET v = val WHERE id = at;
CREATE PROCEDURE peek(at INT) SELECT v FROM p WHERE id = at FOR UPDATE;
";

const HELD: &str = "UPDATE c SET v = 1 WHERE id = 1 | UPDATE p SET v = 1 WHERE id = 5 | INSERT INTO tag VALUES (9, 'y') \
    | UPDATE p SET name = 'g' WHERE id = 6 | INSERT INTO p VALUES (20, 't', 0) | DELETE FROM c WHERE id = 8 \
    | SELECT v FROM p WHERE id = 9 FOR UPDATE | SELECT v FROM word WHERE w = 'one' AND n = 1 FOR UPDATE";

const WAITING: [&str; 19] = [
    "DELETE FROM p WHERE id = 1",
    "UPDATE p JOIN c ON c.p = p.id SET c.v = 2 WHERE p.name = 'a'",
    "REPLACE INTO p VALUES (7, 'e', 0)",
    "UPDATE tag SET word = 'z' WHERE p = 9",
    "DELETE FROM tag",
    "UPDATE one SET v = 5",
    "CALL peek(5)",
    // They store the value that the row has.
    "CALL put(5, 1)",
    "UPDATE pv SET v = 1 WHERE id = 5",
    // They rely on a duplicate.
    "INSERT IGNORE INTO p SELECT 20, 'u', 0",
    "INSERT IGNORE INTO p SELECT 21, 'T', 0",
    // A freed key and a freed unique value.
    "INSERT INTO c SELECT 8, 3, 0",
    "INSERT INTO p SELECT 21, 'F', 0",
    // A child of a new parent, and the parent of a deleted child.
    "INSERT INTO c SELECT 21, 20, 0",
    "UPDATE c SET p = 20 WHERE id = 3 LIMIT 1",
    "DELETE FROM pv WHERE id = 8",
    // Rows that were only locked.
    "CALL put(9, 1)",
    "UPDATE word SET v = 1 WHERE w = 'ONE' LIMIT 1",
    "DELETE FROM word WHERE n = 1 LIMIT 1",
];

const FREE: [&str; 18] = [
    "DELETE FROM p WHERE id = 2",
    "SELECT ROW_COUNT()",
    "UPDATE p JOIN c ON c.p = p.id SET c.v = 2, p.v = 2 WHERE p.name = 'c'",
    "REPLACE INTO p VALUES (7, 'd', 0)",
    "UPDATE IGNORE p SET name = 'a' WHERE id = 3",
    "INSERT INTO tag VALUES (3, 'y')",
    "DELETE FROM tag WHERE p = 1",
    "UPDATE one SET v = 3",
    "CALL put(3, 7)",
    "INSERT IGNORE INTO p SELECT 3, 'u', 0",
    "SHOW WARNINGS",
    "INSERT INTO p SELECT 22, 'v', 0",
    // A parent with an undecided change of another column.
    "INSERT INTO c SELECT 22, 5, 0",
    // These scans lock undecided rows, and change others.
    "UPDATE pv SET v = 8 WHERE v = 7",
    "UPDATE word SET v = 1 WHERE n = 2 LIMIT 1",
    "DELETE FROM pv WHERE v = 8",
    "INSERT INTO tag SELECT id, 'copy' FROM one",
    "UPDATE p JOIN c ON c.p = p.id SET p.name = 'a' WHERE p.id = 22",
];

/// In a transaction each statement has its own, because the locks of one scan would count for a later statement.
async fn run_free(conn: &mut Conn, mode: Mode) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for statements in FREE.chunk_by(|_, next| next.starts_with("SELECT") || next.starts_with("SHOW")) {
        outcomes.extend(run(conn, statements, mode).await);
    }
    outcomes
}

/// A session that does not wait for global locks.
async fn impatient(schema: &Schema<'_>, kind: Kind) -> Conn {
    let mut app = schema.app(kind).await;
    // These tests are about the rows that a write touches, and not about those that it reads.
    app.query_drop("SET @atone_lock_wait_ms = 0, @atone_isolation = 'read_uncommitted'").await.unwrap();
    app
}

#[tokio::test]
async fn it_waits_only_for_the_rows_that_it_has_touched() {
    let fixture = Fixture::without_reservations();
    let schema = fixture.schema("unknown_keys", "").await;
    for kind in Kind::mysql_servers() {
        for &mode in tier::pick(&Mode::ALL[1..], &Mode::ALL) {
            schema.prepare(kind, TABLES).await.unwrap();
            let expected = run_free(&mut schema.direct(kind).await, mode).await;
            let rows = schema.dump(kind).await;
            schema.prepare(kind, TABLES).await.unwrap();
            let (mut holder, mut app) = (inside(&schema, kind, HELD).await, impatient(&schema, kind).await);
            for statement in WAITING {
                let (script, code) = match mode {
                    Mode::Local => (format!("BEGIN | {statement} | COMMIT"), 1213),
                    Mode::Autocommit | Mode::Prepared => (statement.to_owned(), 1205),
                };
                assert_eq!(error_of(&mut app, &script).await.0, code, "{kind:?}: {script}");
            }
            assert_eq!(run_free(&mut app, mode).await, expected, "{kind:?}, {mode:?}");
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
            assert_eq!(schema.dump(kind).await, rows, "{kind:?}, {mode:?}");
        }
    }
}

/// The procedure returns only a row that it locks, so the undecided rows of its table do not concern it.
#[tokio::test]
async fn a_procedure_that_locks_another_row_passes() {
    let fixture = Fixture::without_reservations();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("unknown_returned", TABLES).await;
        let _holder = inside(&schema, kind, HELD).await;
        let mut app = impatient(&schema, kind).await;
        app.query_drop("SET @atone_isolation = NULL").await.unwrap();
        for mode in Mode::ALL {
            let expected = run(&mut schema.direct(kind).await, &["CALL peek(3)"], mode).await;
            assert_eq!(run(&mut app, &["CALL peek(3)"], mode).await, expected, "{kind:?}, {mode:?}");
        }
    }
}

/// The holder's next branch is still open, so its rows are changed and locked too.
#[tokio::test]
async fn another_sessions_changes_are_not_taken_for_its_own() {
    let fixture = Fixture::without_reservations();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("unknown_others", TABLES).await;
        let next = "BEGIN | UPDATE p SET v = 2 WHERE id = 5 | DELETE FROM p WHERE id = 6 | INSERT INTO c VALUES (30, 20, 0) \
            | SELECT v FROM p WHERE id = 9 FOR UPDATE";
        let _holder = inside(&schema, kind, &format!("{HELD} | {next}")).await;
        let (mut app, mut direct) = (impatient(&schema, kind).await, schema.direct(kind).await);
        let script = [
            "INSERT IGNORE INTO c SELECT @id, 3, 'x'",
            "SHOW WARNINGS",
            "UPDATE pv SET v = @id WHERE id = 3",
            "SELECT ROW_COUNT()",
            "SHOW WARNINGS",
            "BEGIN",
            "UPDATE p SET v = @id WHERE id = 4 LIMIT 1",
            "SELECT ROW_COUNT()",
            "CALL put(3, 0)",
            "COMMIT",
            "SHOW WARNINGS",
        ];
        let mut outcomes = Vec::new();
        for (conn, id) in [(&mut direct, 4), (&mut app, 5)] {
            conn.query_drop(format!("SET @id = {id}")).await.unwrap();
            outcomes.push(run(conn, &script, Mode::Autocommit).await);
        }
        assert_eq!(outcomes[1], outcomes[0], "{kind:?}");
    }
}

/// A queued lock request, such as that of an undo, must not make the row look like another's.
#[tokio::test]
async fn a_touched_row_is_found_while_another_session_waits_for_it() {
    let fixture = Fixture::without_reservations();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("unknown_queued", TABLES).await;
        let _holder = inside(&schema, kind, HELD).await;
        for write in ["DELETE FROM pv WHERE id = 5", "DELETE FROM pv WHERE name = 'e'", "CALL put(5, 1)"] {
            let (mut app, mut direct) = (impatient(&schema, kind).await, schema.direct(kind).await);
            assert_eq!(error_of(&mut app, &format!("BEGIN | {write}")).await.0, 0);
            let waiter = tokio::spawn(async move {
                error_of(&mut direct, "SELECT v FROM p WHERE id = 5 FOR UPDATE").await
            });
            crate::claims::until_running(&schema, kind, "SELECT v FROM p WHERE id = 5").await;
            assert_eq!(error_of(&mut app, "COMMIT").await.0, 1213, "{kind:?}: {write}");
            assert_eq!(waiter.await.unwrap().0, 0);
        }
    }
}

#[tokio::test]
async fn a_write_of_very_many_rows_does_not_wait_for_another_row() {
    const MANY: &str = "CREATE TABLE d (n INT PRIMARY KEY);
INSERT INTO d VALUES (0), (1), (2), (3), (4), (5), (6), (7), (8), (9), (10);
CREATE TABLE t (id INT PRIMARY KEY, day INT, at GEOMETRY);
INSERT INTO t (id, day) SELECT a.n + 11 * (b.n + 11 * (c.n + 11 * d.n)), 0 FROM d a, d b, d c, d;
";
    let fixture = Fixture::without_reservations();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("unknown_many", MANY).await;
        let mut holder = inside(&schema, kind, "INSERT INTO t VALUES (20000, 1, POINT(1, 2))").await;
        let mut app = impatient(&schema, kind).await;
        assert_eq!(error_of(&mut app, "DELETE FROM t").await.0, 1205, "{kind:?}");
        assert_eq!(error_of(&mut app, "DELETE FROM t WHERE day = 0").await, Default::default(), "{kind:?}");
        assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// An autocommit write runs again after the undo. A holder whose rows cannot be looked up is waited for, through its undo.
#[tokio::test]
async fn a_rollback_of_the_holder_is_no_error() {
    const MORE: &str = "CREATE TABLE g (id INT PRIMARY KEY, a INT, b INT AS (a + 1) STORED, UNIQUE KEY (b));
INSERT INTO g (id, a) VALUES (1, 1), (2, 2);
";
    let fixture = Fixture::without_reservations();
    for kind in Kind::mysql_servers() {
        let schema = fixture.schema("unknown_undone", &format!("{TABLES}{MORE}")).await;
        for (held, write, query, expected) in [
            (
                "UPDATE p SET v = 50 WHERE id = 5",
                "UPDATE p SET v = v + 1 WHERE id = 5",
                "SELECT SUM(v) FROM p",
                "1",
            ),
            (
                "UPDATE p SET v = 50 WHERE id = 5",
                "UPDATE pv SET v = v + 1 WHERE id = 5",
                "SELECT SUM(v) FROM p",
                "2",
            ),
            ("UPDATE p SET v = 50 WHERE id = 5", "CALL put(5, 50)", "SELECT SUM(v) FROM p", "50"),
            (
                "DELETE FROM g WHERE id = 1",
                "BEGIN | INSERT INTO g (id, a) SELECT 3, 3 | COMMIT",
                "SELECT SUM(a) FROM g",
                "6",
            ),
        ] {
            let (mut holder, mut app) = (inside(&schema, kind, held).await, schema.app(kind).await);
            let xid = holder.xid().unwrap();
            app.query_drop("SET @atone_lock_wait_ms = 60000").await.unwrap();
            let writer = tokio::spawn(async move { error_of(&mut app, write).await });
            fixture.api().await_waiters(&xid, 1).await;
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}: {write}");
            assert_eq!(writer.await.unwrap(), Default::default(), "{kind:?}: {write}");
            assert_eq!(holder.one(query).await.unwrap().as_deref(), Some(expected), "{kind:?}: {write}");
        }
        let _holder = inside(&schema, kind, "DELETE FROM g WHERE id = 1").await;
        let taken = error_of(&mut impatient(&schema, kind).await, "INSERT INTO g (id, a) SELECT 4, 1").await;
        assert_eq!(taken.0, 1205, "{kind:?}");
    }
}
