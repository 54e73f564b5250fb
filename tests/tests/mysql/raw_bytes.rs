//! Invalid UTF-8 in statement text. Drivers without prepared statements send binary keys and files this way.

use crate::case::schema;
use atone_tests::{servers::Kind, sql};
use mysql_async::{Conn, prelude::Queryable};

const TABLES: &str = "CREATE TABLE files (id BINARY(4) PRIMARY KEY, name VARCHAR(20), data BLOB);
INSERT INTO files VALUES (x'80ff0027', 'one', x'00'), (x'80ff005c', 'two', x'01'), (x'41424344', 'three', NULL);
CREATE TABLE names (name VARCHAR(20) CHARACTER SET latin1 COLLATE latin1_bin PRIMARY KEY, v INT);
INSERT INTO names VALUES (_utf8mb4 x'c3a9', 1), (_utf8mb4 x'c3a8', 2);
CREATE TABLE t (id INT PRIMARY KEY, v INT);
INSERT INTO t VALUES (1, 1), (2, 2), (3, 3), (4, 4);
";

async fn run(conn: &mut Conn, sql: &[u8]) -> u64 {
    conn.query_drop(sql).await.unwrap_or_else(|error| panic!("{}: {error}", sql.escape_ascii()));
    conn.affected_rows()
}

#[tokio::test]
async fn raw_bytes_are_captured_and_restored() {
    let schema = schema("raw_bytes", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.app(kind).await;
        sql::begin(&mut conn).await.unwrap();
        for (statement, rows) in [
            (&b"INSERT INTO files VALUES (_binary'\x90\\0\\'\xff', 'four', '\xfe\\\\')"[..], 1),
            (b"INSERT INTO files VALUES ('\x91abc', 'five', \"\xfe\"\"\")", 1),
            (b"UPDATE files SET data = _binary'\xff\xfe', name = 'caf\xc3\xa9' WHERE id = '\x80\xff\\0\\''", 1),
            (b"UPDATE files SET data = '\xff' ORDER BY name LIMIT 1", 1),
            (b"DELETE FROM files WHERE id = _binary '\x80\xff\\0\\\\'", 1),
            (b"SET NAMES latin1", 0),
            (b"UPDATE names SET v = 5 WHERE name = '\xe9'", 1),
            (b"INSERT INTO names VALUES ('\xea', 3)", 1),
            (b"UPDATE names SET name = '\xeb' WHERE name = '\xe8'", 1),
        ] {
            assert_eq!(run(&mut conn, statement).await, rows, "{kind:?}: {}", statement.escape_ascii());
        }
        let locked: Vec<i32> =
            conn.query(&b"SELECT v FROM names WHERE name = '\xe9' FOR UPDATE"[..]).await.unwrap();
        assert_eq!(locked, [5], "{kind:?}");
        assert_ne!(schema.dump(kind).await, before, "{kind:?}");
        assert_eq!(sql::rollback(&mut conn).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}

/// LIMIT requires a number, but drivers may bind a string.
#[tokio::test]
async fn a_limit_may_be_bound_as_a_string() {
    let schema = schema("bound_limit", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.tagging(kind).await;
        conn.begin_global().await.unwrap();
        conn.exec_drop("UPDATE t SET v = ? WHERE v MOD 2 = 0 ORDER BY id LIMIT ?", ("7", "1")).await.unwrap();
        assert_eq!(conn.affected_rows(), 1, "{kind:?}");
        conn.exec_drop("DELETE FROM t ORDER BY id LIMIT ?", (2.0,)).await.unwrap();
        assert_eq!(conn.affected_rows(), 2, "{kind:?}");
        assert_eq!(conn.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}
