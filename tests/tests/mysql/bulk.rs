//! MariaDB's bulk execution, which drivers use for batches.

use crate::case::schema;
use crate::local_writes::{holding, value};
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::{Conn, prelude::Queryable};

const TABLES: &str = "CREATE TABLE t (id INT AUTO_INCREMENT PRIMARY KEY, name VARCHAR(9) UNIQUE, v INT);
INSERT INTO t VALUES (1, 'a', 0), (2, 'b', 0);
";

type Params = (Option<i32>, &'static str);

const BATCHES: [(&str, &[Params]); 6] = [
    ("INSERT INTO t (v, name) VALUES (?, ?)", &[(Some(1), "c"), (None, "d"), (Some(3), "e")]),
    (
        "UPDATE t SET v = ? WHERE name = ?",
        &[(Some(7), "a"), (Some(8), "nobody"), (Some(9), "a"), (Some(5), "d")],
    ),
    ("DELETE FROM t WHERE v = ? OR name = ?", &[(Some(1), "b"), (Some(3), "")]),
    (
        "INSERT INTO t (id, name) VALUES (?, ?) ON DUPLICATE KEY UPDATE v = 4",
        &[(Some(1), "x"), (Some(20), "y")],
    ),
    // The last row fails, and takes the others with it.
    ("INSERT INTO t (id, name) VALUES (?, ?)", &[(Some(30), "m"), (Some(31), "a")]),
    ("UPDATE t SET v = ? WHERE name = ?", &[(Some(6), "y"), (Some(6), "d")]),
];

/// What the client sees of each batch: its error, affected rows and insert id, and LAST_INSERT_ID().
async fn run(conn: &mut Conn, local: bool) -> Vec<(u16, u64, Option<u64>, Option<String>)> {
    conn.query_drop(if local { "BEGIN" } else { "DO 0" }).await.unwrap();
    let mut seen = Vec::new();
    for (statement, rows) in BATCHES {
        let code = sql::errno(&conn.exec_batch(statement, rows.iter().copied()).await);
        let (affected, id) =
            if code == 0 { (conn.affected_rows(), conn.last_insert_id()) } else { (0, None) };
        seen.push((code, affected, id, sql::one(conn, "SELECT LAST_INSERT_ID()").await.unwrap()));
    }
    conn.query_drop("COMMIT").await.unwrap();
    seen
}

#[tokio::test]
async fn a_batch_is_one_protected_statement() {
    let (kind, schema) = (Kind::Maria, schema("bulk", TABLES).await);
    for local in [false, true] {
        schema.prepare(kind, TABLES).await.unwrap();
        let before = schema.dump(kind).await;
        let expected = run(&mut schema.direct(kind).await, local).await;
        assert_eq!(expected[0].1, 3, "the driver sends the batch as one command");
        let after = schema.dump(kind).await;
        for commits in [false, true] {
            schema.prepare(kind, TABLES).await.unwrap();
            let mut app = schema.app(kind).await;
            let xid = sql::begin(&mut app).await.unwrap();
            assert_eq!(run(&mut app, local).await, expected, "local: {local}");
            if commits { sql::commit(&mut app).await } else { sql::rollback(&mut app).await }.unwrap();
            schema.wait_until_idle(&xid).await;
            assert_eq!(&schema.dump(kind).await, if commits { &after } else { &before }, "local: {local}");
        }
    }
}

/// Each batch has a row of parameters whose result depends on the holder's change, which is then undone.
#[tokio::test]
async fn a_batch_waits_for_a_row_that_an_undecided_change_hides() {
    let (kind, schema) = (Kind::Maria, schema("bulk_hidden", TABLES).await);
    let cases = [
        ("UPDATE t SET v = 5 WHERE id = 2", "UPDATE t SET v = 9 WHERE id = ? AND v = 0", [1, 2]),
        ("UPDATE t SET v = 5 WHERE id = 2", "UPDATE t SET v = 9 WHERE v = ?", [7, 0]),
        ("DELETE FROM t WHERE id = 1", "UPDATE t SET v = 9 WHERE id = ?", [1, 2]),
        ("DELETE FROM t WHERE id = 2", "DELETE FROM t WHERE v = ?", [0, 7]),
        ("INSERT INTO t VALUES (4, 'd', 0)", "INSERT INTO t (id, v) VALUES (?, 9)", [3, 4]),
    ];
    let run = async |conn: &mut Conn, opening: &str, write: &str, rows: [i32; 2]| {
        conn.query_drop(opening).await.unwrap();
        let code = sql::errno(&conn.exec_batch(write, rows.map(|value| (value,))).await);
        let affected = conn.affected_rows();
        conn.query_drop("COMMIT").await.unwrap();
        (code, affected, value(conn, "SELECT GROUP_CONCAT(id, ':', v ORDER BY id) FROM t").await)
    };
    for (held, write, rows) in cases {
        for opening in ["DO 0", "BEGIN"] {
            schema.prepare(kind, TABLES).await.unwrap();
            let expected = run(&mut schema.direct(kind).await, opening, write, rows).await;
            schema.prepare(kind, TABLES).await.unwrap();
            let mut holder = holding(&schema, kind, held).await;
            let holder_xid = value(&mut holder, "SELECT atone_xid()").await;
            let mut app = schema.app(kind).await;
            let xid = sql::begin(&mut app).await.unwrap();
            let undo = async {
                schema.fixture.api().await_waiters(&holder_xid, 1).await;
                sql::rollback(&mut holder).await.unwrap();
            };
            let (seen, ()) = tokio::join!(run(&mut app, opening, write, rows), undo);
            assert_eq!(seen, expected, "{held} || {opening} | {write}");
            sql::commit(&mut app).await.unwrap();
            schema.wait_until_idle(&xid).await;
        }
    }
}
