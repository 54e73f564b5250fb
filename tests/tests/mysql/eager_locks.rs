//! Locking reads as ORMs send them: in a derived table, ordered by position, and with a cursor.

use crate::case::{check, error_of, impatient_schema, inside};
use atone_tests::mysql::{Raw, raw::Capabilities, script::play};
use atone_tests::servers::{Kind, database::APP};
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE author (id INT PRIMARY KEY, name VARCHAR(9));
INSERT INTO author VALUES (1, 'c'), (2, 'b'), (3, 'a');
CREATE TABLE book (id INT PRIMARY KEY, author INT, v INT, KEY (author));
INSERT INTO book VALUES (1, 1, 0), (2, 3, 0), (3, 3, 0);
";

/// Each read, and the authors and books that it locks.
const READS: [(&str, &[u8], &[u8]); 5] = [
    (
        "SELECT `a`.*, `b`.`id` AS `b.id` FROM (SELECT `a`.`id`, `a`.`name` FROM `author` AS `a` WHERE `a`.`id` > 2 LIMIT 1) AS `a` \
         LEFT OUTER JOIN `book` AS `b` ON `a`.`id` = `b`.`author` ORDER BY `b`.`id` FOR UPDATE",
        &[3],
        &[2, 3],
    ),
    (
        "SELECT a.name, b.id FROM (SELECT id, name FROM author ORDER BY name LIMIT 1 FOR UPDATE) a \
         LEFT JOIN book b ON b.author = a.id ORDER BY b.id",
        &[3],
        &[],
    ),
    (
        "SELECT a.*, b.id FROM (SELECT author.id AS author_id FROM author WHERE id > 1 ORDER BY id LIMIT 2 FOR UPDATE) AS a \
         LEFT OUTER JOIN book AS b ON a.author_id = b.author ORDER BY 2 FOR UPDATE",
        &[2, 3],
        &[2, 3],
    ),
    ("SELECT COUNT(*) FROM (SELECT * FROM author WHERE id = 1 FOR UPDATE) a JOIN book", &[1], &[]),
    ("SELECT `author`.`name` AS `name`, id FROM author ORDER BY 1 ASC, 2 LIMIT 2 FOR UPDATE", &[2, 3], &[]),
];

#[tokio::test]
async fn they_return_what_a_direct_run_does() {
    let statements: Vec<&str> = READS.iter().map(|read| read.0).chain(["UPDATE book SET v = 1"]).collect();
    check("eager_rows", TABLES, &statements).await;
}

#[tokio::test]
async fn they_lock_the_rows_that_they_return() {
    let schema = impatient_schema("eager_locks", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut other = schema.app(kind).await;
        other.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        for (read, authors, books) in READS {
            let mut holder = inside(&schema, kind, read).await;
            for (table, locked) in [("author", authors), ("book", books)] {
                for id in 1..=3 {
                    let code =
                        error_of(&mut other, &format!("SELECT id FROM {table} WHERE id = {id} FOR UPDATE"))
                            .await
                            .0;
                    assert_eq!(
                        code,
                        if locked.contains(&id) { 1205 } else { 0 },
                        "{kind:?}: {read}: {table} {id}"
                    );
                }
            }
            assert_eq!(holder.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        }
    }
}

#[tokio::test]
async fn a_cursor_locks_its_rows() {
    let schema = impatient_schema("eager_cursor", TABLES).await;
    let reads = "P a SELECT id FROM author WHERE id > ? FOR UPDATE\nO a 2\nF a 5\nQ BEGIN\nO a 1\nF a 1\nF a 5\nQ COMMIT";
    for kind in Kind::mysql_servers() {
        let on = async |port: u16, first: &str| {
            let connect = async || Raw::connect(port, APP, &schema.name, Capabilities::Old).await;
            let log = play(&format!("{first}\n{reads}"), connect).await.unwrap();
            Vec::from_iter(log.into_iter().skip_while(|line| !line.starts_with("1 O ")))
        };
        let xid = schema.fixture.api().begin("cursor", 60_000).unwrap();
        let proxied = on(schema.fixture.proxy.port(kind), &format!("Q SELECT atone_join('{xid}')")).await;
        assert_eq!(proxied, on(schema.fixture.database(kind).port(), "").await, "{kind:?}");
        assert_eq!(schema.fixture.api().locks(&format!("xid={xid}")).unwrap().len(), 2, "{kind:?}");
        schema.fixture.api().rollback(&xid).unwrap();
    }
}
