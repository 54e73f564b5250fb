//! Local joins, cascades, upserts and writes to tables without a key wait only for their own rows.

use crate::case::{Mode, error_of, inside, run, schema};
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE p (id INT PRIMARY KEY, name VARCHAR(9) UNIQUE, v INT);
INSERT INTO p VALUES (1, 'a', 0), (2, 'b', 0), (3, 'c', 0), (4, 'd', 0), (5, 'e', 0);
CREATE TABLE c (id INT PRIMARY KEY, p INT, v INT, FOREIGN KEY (p) REFERENCES p (id) ON DELETE CASCADE);
INSERT INTO c VALUES (1, 1, 0), (2, 2, 0), (3, 3, 0);
CREATE TABLE tag (p INT, word VARCHAR(9));
INSERT INTO tag VALUES (1, 'x'), (2, 'x');
";

const HELD: &str =
    "UPDATE c SET v = 1 WHERE id = 1 | UPDATE p SET v = 1 WHERE id = 5 | INSERT INTO tag VALUES (9, 'y')";

const WAITING: [&str; 5] = [
    "DELETE FROM p WHERE id = 1",
    "UPDATE p JOIN c ON c.p = p.id SET c.v = 2 WHERE p.name = 'a'",
    "REPLACE INTO p VALUES (7, 'e', 0)",
    "UPDATE tag SET word = 'z' WHERE p = 9",
    "DELETE FROM tag",
];

const FREE: [&str; 8] = [
    "DELETE FROM p WHERE id = 2",
    "SELECT ROW_COUNT()",
    "UPDATE p JOIN c ON c.p = p.id SET c.v = 2, p.v = 2 WHERE p.name = 'c'",
    "REPLACE INTO p VALUES (7, 'd', 0)",
    "UPDATE IGNORE p SET name = 'a' WHERE id = 3",
    "UPDATE p JOIN c ON c.p = p.id SET p.name = 'a' WHERE p.id = 3",
    "INSERT INTO tag VALUES (3, 'y')",
    "DELETE FROM tag WHERE p = 1",
];

#[tokio::test]
async fn they_wait_only_for_their_own_rows() {
    let schema = schema("local_compared", "").await;
    for kind in Kind::MYSQL_FAMILY {
        for mode in Mode::ALL {
            schema.prepare(kind, TABLES).await.unwrap();
            let expected = run(&mut schema.direct(kind).await, &FREE, mode).await;
            let rows = schema.dump(kind).await;
            schema.prepare(kind, TABLES).await.unwrap();
            let (mut holder, mut app) = (inside(&schema, kind, HELD).await, schema.app(kind).await);
            app.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
            for statement in WAITING {
                let (script, code) = match mode {
                    Mode::Local => (format!("BEGIN | {statement} | COMMIT"), 1213),
                    Mode::Autocommit | Mode::Prepared => (statement.to_owned(), 1205),
                };
                assert_eq!(error_of(&mut app, &script).await.0, code, "{kind:?}: {script}");
            }
            assert_eq!(run(&mut app, &FREE, mode).await, expected, "{kind:?}, {mode:?}");
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
            assert_eq!(schema.dump(kind).await, rows, "{kind:?}, {mode:?}");
        }
    }
}
