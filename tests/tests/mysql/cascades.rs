//! Foreign keys with CASCADE and SET NULL, and rows whose parent is missing.

use super::case::{check, impatient_schema, inside, retry};
use atone_tests::servers::Kind;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE author (id INT PRIMARY KEY, name VARCHAR(9) UNIQUE);
INSERT INTO author VALUES (1, 'a'), (2, 'b'), (3, 'c'), (4, 'd'), (5, 'childless'), (6, 'f');
CREATE TABLE book (id INT PRIMARY KEY, author INT, editor VARCHAR(9),
  FOREIGN KEY (author) REFERENCES author (id) ON DELETE CASCADE ON UPDATE CASCADE,
  FOREIGN KEY (editor) REFERENCES author (name) ON DELETE SET NULL ON UPDATE SET NULL);
INSERT INTO book VALUES (1, 1, 'b'), (2, 1, 'a'), (3, 2, 'A'), (4, 3, 'd'), (5, 4, NULL), (6, 6, 'c');
CREATE TABLE page (book INT, n INT, PRIMARY KEY (book, n), FOREIGN KEY (book) REFERENCES book (id) ON DELETE CASCADE ON UPDATE CASCADE);
INSERT INTO page VALUES (1, 1), (1, 2), (2, 1), (3, 1), (4, 1), (4, 2), (6, 1);
CREATE TABLE note (book INT, n INT, k INT, PRIMARY KEY (book, n, k),
  FOREIGN KEY (book, n) REFERENCES page (book, n) ON DELETE CASCADE ON UPDATE CASCADE);
INSERT INTO note VALUES (1, 2, 1), (4, 1, 1), (4, 2, 1), (6, 1, 1);
CREATE TABLE tag (book INT, editor INT, word VARCHAR(9), FOREIGN KEY (book) REFERENCES book (id) ON DELETE CASCADE ON UPDATE CASCADE,
  FOREIGN KEY (editor) REFERENCES author (id) ON DELETE SET NULL ON UPDATE CASCADE);
INSERT INTO tag VALUES (1, 2, 'x'), (1, 2, 'x'), (4, 1, 'x'), (4, NULL, 'x'), (5, 3, 'y');
CREATE TABLE tree (id INT PRIMARY KEY, up INT, FOREIGN KEY (up) REFERENCES tree (id) ON DELETE CASCADE);
INSERT INTO tree VALUES (9, NULL), (2, 9), (7, 2), (4, 7), (10, NULL), (11, 10), (12, 11), (20, NULL), (21, 20), (30, NULL), (31, 30);
UPDATE tree SET up = 21 WHERE id = 20;
";

#[tokio::test]
async fn deletes_cascade_to_any_depth() {
    let statements = [
        "DELETE FROM author WHERE id = 5",
        "INSERT INTO page VALUES (1, 3)",
        "DELETE FROM author WHERE id = 1",
        "SELECT ROW_COUNT()",
        "DELETE a, b FROM author a JOIN book b ON b.author = a.id WHERE a.id = 2",
        "REPLACE INTO author VALUES (3, 'c')",
        "DELETE FROM author ORDER BY id DESC LIMIT 1",
    ];
    check("delete_cascades", TABLES, &statements).await;
}

#[tokio::test]
async fn self_references() {
    let statements = [
        "DELETE FROM tree WHERE id = 9",
        "DELETE FROM tree WHERE id IN (10, 11)",
        // These two reference each other.
        "DELETE FROM tree WHERE id = 20",
        "DELETE FROM tree",
    ];
    check("self_cascades", TABLES, &statements).await;
}

#[tokio::test]
async fn updates_cascade_into_keys() {
    let statements = [
        "UPDATE author SET name = 'z' WHERE id = 2",
        "UPDATE author SET id = 30 WHERE id = 3",
        "UPDATE book SET id = 40 WHERE id = 4",
        "UPDATE book SET id = id + 1 WHERE id < 4 ORDER BY id DESC",
        "INSERT INTO author VALUES (60, 'f') ON DUPLICATE KEY UPDATE id = VALUES(id)",
        "UPDATE author JOIN book ON book.author = author.id SET name = 'y' WHERE book.id = 5",
    ];
    check("update_cascades", TABLES, &statements).await;
}

#[tokio::test]
async fn children_are_locked_and_others_are_not() {
    let schema = impatient_schema("cascade_locks", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut holder = inside(&schema, kind, "DELETE FROM author WHERE id = 1").await;
        let mut other = inside(&schema, kind, "SET @atone_lock_wait_ms = 0").await;
        for (statement, code) in [
            ("INSERT INTO book VALUES (2, 2, NULL)", 1205),
            ("UPDATE book SET editor = 'b' WHERE id = 3", 1205),
            ("DELETE FROM author WHERE id = 2", 1205),
            ("DELETE FROM page WHERE book = 6", 0),
        ] {
            assert_eq!(other.first_error(statement).await.0, code, "{kind:?}: {statement}");
        }
        for conn in [&mut other, &mut holder] {
            assert_eq!(conn.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        }
    }
}

const ORPHANS: &str = "CREATE TABLE parent (id INT PRIMARY KEY);
INSERT INTO parent VALUES (1), (2);
CREATE TABLE child (id INT PRIMARY KEY, p INT, v INT, FOREIGN KEY (p) REFERENCES parent (id));
CREATE TABLE keyless (p INT, FOREIGN KEY (p) REFERENCES parent (id));
SET foreign_key_checks = 0;
INSERT INTO child VALUES (1, 7, 0), (2, 8, 0), (3, 9, 0), (4, 2, 0);
INSERT INTO keyless VALUES (7), (7);
";

#[tokio::test]
async fn an_old_orphan_is_restored() {
    let statements = [
        "DELETE FROM child WHERE id IN (1, 4)",
        "UPDATE child SET p = 1 WHERE id = 2",
        "UPDATE child SET v = 1",
        "DELETE FROM keyless",
    ];
    check("old_orphans", ORPHANS, &statements).await;
}

#[tokio::test]
async fn the_undo_makes_no_new_orphan() {
    let schema = impatient_schema("new_orphans", ORPHANS).await;
    for kind in Kind::mysql_servers() {
        let (before, mut direct) = (schema.dump(kind).await, schema.direct(kind).await);
        let mut app = inside(&schema, kind, "DELETE FROM child WHERE id IN (1, 4)").await;
        let xid = app.xid().unwrap();
        direct.query_drop("DELETE FROM parent WHERE id = 2").await.unwrap();
        assert_eq!(app.roll_back_global().await.unwrap(), "blocked", "{kind:?}");
        direct.query_drop("INSERT INTO parent VALUES (2)").await.unwrap();
        retry(&schema, &xid);
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
    }
}
