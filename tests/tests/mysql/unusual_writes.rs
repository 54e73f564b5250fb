//! Writes outside global transactions whose lock conflicts are easy to miss.

use crate::case::impatient_schema;
use crate::local_writes::holding;
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE users (id INT AUTO_INCREMENT PRIMARY KEY, email VARCHAR(99), seen INT, deleted_at DATETIME,
  live VARCHAR(99) AS (IF(deleted_at IS NULL, email, NULL)) STORED, UNIQUE (live));
INSERT INTO users (email) VALUES ('ada'), ('bob');
CREATE TABLE codes (id INT PRIMARY KEY, a INT, b INT, both_of INT AS (a + b) VIRTUAL, UNIQUE (both_of, b));
INSERT INTO codes (id, a, b) VALUES (1, 1, 1), (2, 2, 2);
CREATE TABLE p (id INT PRIMARY KEY, v INT);
INSERT INTO p VALUES (1, 0), (2, 0), (3, 0);
CREATE TABLE c (id INT PRIMARY KEY, p_id INT, FOREIGN KEY (p_id) REFERENCES p (id));
INSERT INTO c VALUES (10, 1);
CREATE TABLE counters (name VARCHAR(9) PRIMARY KEY, n INT);
INSERT INTO counters VALUES ('inv', 7), ('ord', 1);
CREATE FUNCTION next_no(k VARCHAR(9)) RETURNS INT DETERMINISTIC BEGIN UPDATE counters SET n = n + 1 WHERE name = k; RETURN 1; END;
CREATE TABLE archive (id INT PRIMARY KEY, v INT) PARTITION BY RANGE (id) (PARTITION p0 VALUES LESS THAN (100));
CREATE TABLE recent (id INT PRIMARY KEY, v INT); INSERT INTO recent VALUES (1, 0);
CREATE TABLE old (id INT PRIMARY KEY, v INT); INSERT INTO old VALUES (2, 0);
CREATE TABLE b (id INT PRIMARY KEY, b LONGTEXT); INSERT INTO b VALUES (1, ''), (2, '');
";

/// The global transaction's write, statements that must wait, and statements that must not.
const CASES: &[(&str, &[&str], &[&str])] = &[
    // Generated columns can be unique too.
    (
        "UPDATE users SET deleted_at = NOW() WHERE id = 1",
        &[
            "INSERT INTO users (email) VALUES ('ADA')",
            "INSERT INTO users (id, email) VALUES (50, 'ada')",
            "UPDATE users SET email = 'ada' WHERE id = 2",
            "UPDATE users SET email = 'ada' WHERE email = 'bob'",
            "REPLACE INTO users (id, email) VALUES (60, 'ada')",
        ],
        &["INSERT INTO users (email) VALUES ('eve')", "UPDATE users SET seen = 1 WHERE id = 2"],
    ),
    ("DELETE FROM users WHERE email = 'ada'", &["INSERT INTO users (email) VALUES ('ada')"], &[]),
    (
        "UPDATE codes SET a = 7 WHERE id = 1",
        &["INSERT INTO codes (id, a, b) VALUES (9, 1, 1)", "UPDATE codes SET a = 1, b = 1 WHERE id = 2"],
        &["INSERT INTO codes (id, a, b) VALUES (9, 0, 2)", "UPDATE codes SET a = 5 WHERE id = 2"],
    ),
    // The undo passes through every earlier state of the row.
    (
        "BEGIN; UPDATE c SET p_id = 3 WHERE id = 10; UPDATE c SET p_id = 2 WHERE id = 10; COMMIT",
        &["DELETE FROM p WHERE id = 3", "DELETE FROM p WHERE id = 1"],
        &["UPDATE p SET v = 1 WHERE id = 3"],
    ),
    (
        "BEGIN; INSERT INTO c VALUES (50, 3); DELETE FROM c WHERE id = 50; COMMIT",
        &["DELETE FROM p WHERE id = 3"],
        &["DELETE FROM p WHERE id = 2"],
    ),
    // A temporary table's name says nothing about the routines that are called.
    (
        "UPDATE counters SET n = n + 1 WHERE name = 'inv'",
        &["CREATE TEMPORARY TABLE x (no INT) | INSERT INTO x VALUES (next_no('inv'))"],
        &["INSERT INTO x VALUES (1)"],
    ),
    (
        "UPDATE recent SET v = 1",
        &["ALTER TABLE archive EXCHANGE PARTITION p0 WITH TABLE recent"],
        &["ALTER TABLE archive EXCHANGE PARTITION p0 WITH TABLE old"],
    ),
];

#[tokio::test]
async fn unusual_writes_wait_for_locks() {
    check("unusual_writes", TABLES, &Kind::mysql_servers(), CASES).await;
}

/// Functional indexes, which MariaDB lacks.
const FUNCTIONAL: &str = "CREATE TABLE users (id INT PRIMARY KEY, email VARCHAR(99), gone DATE, price DECIMAL(9,2), doc JSON, seen INT,
  UNIQUE live ((IF(gone IS NULL, email, NULL))), UNIQUE twice ((price * 2), seen),
  UNIQUE code ((CAST(doc->>'$.code' AS CHAR(20)) COLLATE utf8mb4_bin)), UNIQUE sign ((CONCAT(LOWER(email), '''', seen))));
INSERT INTO users VALUES (1, 'Ada', NULL, 1.5, '{\"code\": \"x\"}', 7), (2, 'bob', NULL, 2, '{}', 8);
";

#[tokio::test]
#[ignore = "extended tier"]
async fn values_of_expressions_are_unique_too() {
    let cases: &[(&str, &[&str], &[&str])] = &[
        (
            "DELETE FROM users WHERE id = 1",
            &[
                "INSERT INTO users (id, email) VALUES (9, 'ADA')",
                "INSERT INTO users (id, price, seen) VALUES (9, 1.50, 7)",
                "INSERT INTO users (id, doc) VALUES (9, '{\"code\": \"x\"}')",
                "INSERT INTO users (id, email, gone, seen) VALUES (9, 'ada', '2020-01-01', 7)",
                "UPDATE users SET email = 'ada' WHERE id = 2",
                "UPDATE users SET email = 'ada' WHERE email = 'bob'",
            ],
            &[
                "INSERT INTO users VALUES (9, 'ADA', '2020-01-01', 1.5, '{\"code\": \"X\"}', 9)",
                "UPDATE users SET price = 1.5 WHERE id = 2",
            ],
        ),
        (
            "UPDATE users SET gone = '2020-01-01' WHERE id = 1",
            &["INSERT INTO users (id, email) VALUES (9, 'ADA')"],
            &["INSERT INTO users (id, email, gone) VALUES (9, 'ADA', '2020-01-02')"],
        ),
    ];
    check("unusual_functional", FUNCTIONAL, &[Kind::MySql], cases).await;
}

async fn check(name: &str, tables: &str, kinds: &[Kind], cases: &[(&str, &[&str], &[&str])]) {
    for (held, waits, free) in cases {
        let schema = impatient_schema(name, "").await;
        for &kind in kinds {
            schema.prepare(kind, tables).await.unwrap();
            let before = schema.dump(kind).await;
            let mut writer = schema.tagging(kind).await;
            writer.query_drop("SET @atone_lock_wait_ms = 50").await.unwrap();
            let mut holder = holding(&schema, kind, held).await;
            for local in *waits {
                let (code, message) = writer.first_error(local).await;
                assert_eq!(code, 1205, "{kind:?}: {held}, then {local}: {message}");
                // Another global transaction must wait too.
                writer.begin_global().await.unwrap();
                if !local.contains("TABLE") && !local.contains("REPLACE") {
                    let (code, message) = writer.first_error(local).await;
                    assert_eq!(code, 1205, "{kind:?}: {held}, then {local} inside: {message}");
                }
                writer.roll_back_global().await.unwrap();
            }
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}: {held}");
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: {held}");
            let mut holder = holding(&schema, kind, held).await;
            for local in *free {
                assert_eq!(
                    writer.first_error(local).await,
                    Default::default(),
                    "{kind:?}: {held}, then {local}"
                );
            }
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}: {held}");
        }
    }
}

/// Its text is sent only once.
#[tokio::test]
async fn a_large_prepared_statement_waits_too() {
    let schema = impatient_schema("unusual_large", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut writer = schema.app(kind).await;
        writer.query_drop("SET @atone_lock_wait_ms = 50").await.unwrap();
        let update = |id: u8| format!("UPDATE b SET b = '{}' WHERE id = {id}", "x".repeat(1_200_000));
        let (one, two) = (writer.prep(update(1)).await.unwrap(), writer.prep(update(2)).await.unwrap());
        let mut holder = holding(&schema, kind, "UPDATE b SET b = 'y' WHERE id = 1").await;
        let refused = writer.exec_drop(&one, ()).await;
        assert_eq!(sql::errno(&refused), 1205, "{kind:?}: {refused:?}");
        writer.exec_drop(&two, ()).await.unwrap();
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}
