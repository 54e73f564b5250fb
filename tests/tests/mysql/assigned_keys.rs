//! An UPDATE outside global transactions waits or fails if it assigns a globally locked value to a unique or
//! foreign key column, however the value is spelled.

use crate::case::{check, error_of, impatient_schema};
use crate::local_writes::holding;
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE p (id INT PRIMARY KEY);
INSERT INTO p VALUES (1), (2);
CREATE TABLE g (id INT PRIMARY KEY, w INT,
  name VARCHAR(20) COLLATE utf8mb4_general_ci UNIQUE,
  code CHAR(5) UNIQUE,
  latin VARCHAR(5) CHARACTER SET latin1 UNIQUE,
  price DECIMAL(8,2) UNIQUE,
  padded INT(5) ZEROFILL UNIQUE,
  at DATETIME UNIQUE,
  day DATE UNIQUE,
  stamp TIMESTAMP NULL UNIQUE,
  n INT UNIQUE,
  raw VARBINARY(8) UNIQUE,
  kind ENUM('a', 'b', 'c') UNIQUE,
  f DOUBLE UNIQUE,
  p_id INT,
  FOREIGN KEY (p_id) REFERENCES p (id));
INSERT INTO g VALUES (1, 1, 'one', 'abc', 'é', 5, 7, '2024-01-01', '2024-01-01', '2024-01-01', 7, x'00ff', 'b', 0.5, 1),
  (2, 2, 'two', 'xyz', 'x', 6, 8, '2024-01-02', '2024-01-02', '2024-01-02', 2, x'01', 'a', 1.5, 2);
";

/// Statements that release the first row's unique values, which stay locked until the decision, and insert a
/// new parent row.
const HELD: &str = "DELETE FROM g WHERE id = 1; INSERT INTO p VALUES (9)";

/// A column, spellings of a locked value, and a free value.
const GIVEN: &[(&str, &[&str], &str)] = &[
    ("name", &["'one'", "'ONE '", "CONCAT('o', 'NE')", "REPLACE(name, name, 'One')"], "CONCAT(name, 'x')"),
    ("code", &["'abc'", "UPPER('abc')", "CONVERT('abc' USING latin1)"], "'free'"),
    ("latin", &["'é'", "'É'", "_latin1 x'e9'"], "'è!'"),
    ("price", &["5", "'5.0'", "2.5 * 2", "4.999"], "price + 1"),
    ("padded", &["7", "'007'"], "70"),
    ("at", &["'2024-01-01'", "'2024-01-01 00:00:00'", "at - INTERVAL 1 DAY"], "'2024-01-01 01:00'"),
    ("day", &["'2024-01-01'", "20240101", "'2024-01-01 00:00:00'"], "'2025-01-01'"),
    ("stamp", &["'2024-01-01'", "'2024-01-01 00:00:00'"], "'2024-01-03'"),
    ("n", &["7", "'7'", "n + 5", "6.9", "w * 3 + 1"], "n * 2"),
    ("raw", &["x'00ff'", "CONCAT(x'00', x'ff')"], "'raw'"),
    ("kind", &["'b'", "2"], "'c'"),
    ("f", &["0.5", "'5e-1'", "1 / 2"], "f * 3"),
    ("p_id", &["9", "'9'", "p_id + 7"], "1"),
];

#[tokio::test]
async fn a_locked_unique_value_cannot_be_assigned() {
    let schema = impatient_schema("given_keys", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut holder = holding(&schema, kind, HELD).await;
        let mut writer = schema.app(kind).await;
        writer.query_drop("SET @atone_lock_wait_ms = 50").await.unwrap();
        for (column, held, free) in GIVEN {
            for value in *held {
                let place = format!("{kind:?}: {column} = {value}");
                let update = format!("UPDATE g SET {column} = {value} WHERE w = 2");
                let (code, message) = error_of(&mut writer, &update).await;
                assert_eq!(code, 1205, "{place}: {message}");
                assert!(message.contains("is locked by global transaction"), "{place}: {message}");
                let prepared = writer.exec_drop(update, ()).await.expect_err(&place).to_string();
                assert!(prepared.contains("is locked by global transaction"), "{place}: {prepared}");
            }
            let update = format!("UPDATE g SET {column} = {free} WHERE w = 2");
            assert_eq!(error_of(&mut writer, &update).await, Default::default(), "{kind:?}: {update}");
        }
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// A reference to an undecided row would block its undo.
#[tokio::test]
async fn an_undecided_row_cannot_be_referenced() {
    let more = "ALTER TABLE p ADD note INT;
        CREATE TABLE loose (p_id INT, FOREIGN KEY (p_id) REFERENCES p (id)); INSERT INTO loose VALUES (1);
        CREATE TABLE seen (id INT PRIMARY KEY, n INT); INSERT INTO seen VALUES (1, 1);
        CREATE TRIGGER sees AFTER UPDATE ON seen FOR EACH ROW INSERT INTO loose VALUES (NEW.n);
        CREATE PROCEDURE refers(n INT) UPDATE g SET p_id = n WHERE w = 2;
        CREATE VIEW vg AS SELECT id, w, p_id FROM g";
    let schema = impatient_schema("given_parents", &format!("{TABLES}{more}")).await;
    let many = |parent: u32| {
        let rows: Vec<String> = (10..1200).map(|id| format!("({id}, {parent})")).collect();
        format!("INSERT INTO g (id, p_id) VALUES {}", rows.join(", "))
    };
    let writes = |parent: u32| {
        [
            many(parent),
            format!("INSERT INTO g (id, p_id) VALUES (5, {parent})"),
            format!("UPDATE g SET p_id = {parent} WHERE w = 2"),
            format!("UPDATE g SET p_id = {parent}.2 WHERE w = 2"),
            format!("UPDATE g SET p_id = {parent} WHERE w = 2 ORDER BY id LIMIT 1"),
            format!("REPLACE INTO g (id, w, p_id) VALUES (6, 6, {parent})"),
            format!("INSERT INTO g (id, p_id) SELECT 7, {parent}"),
            format!("INSERT INTO g (id, p_id) VALUES (2, 1) ON DUPLICATE KEY UPDATE p_id = {parent}"),
            format!("UPDATE g, (SELECT 2 AS w) o SET g.p_id = {parent} WHERE g.w = o.w"),
            format!("UPDATE vg SET p_id = {parent} WHERE w = 2"),
            format!("CALL refers({parent})"),
            format!("INSERT INTO loose VALUES ({parent})"),
            format!("UPDATE loose SET p_id = {parent}"),
            format!("UPDATE seen SET n = {parent}"),
        ]
    };
    for kind in Kind::mysql_servers() {
        let mut holder = holding(&schema, kind, "INSERT INTO p VALUES (9, 0)").await;
        let mut writer = schema.app(kind).await;
        writer.query_drop("SET @atone_lock_wait_ms = 50").await.unwrap();
        for write in writes(9) {
            let (code, message) = error_of(&mut writer, &write).await;
            assert_eq!(code, 1205, "{kind:?}: {message}: {}", &write[..30]);
        }
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
        // A parent row that remains in either outcome can be referenced, even if it was updated.
        let mut holder = holding(&schema, kind, "UPDATE p SET note = 1 WHERE id = 2").await;
        for write in writes(2) {
            let reported = error_of(&mut writer, &write).await;
            assert_eq!(reported, Default::default(), "{kind:?}: {}", &write[..30]);
            writer.query_drop("DELETE FROM g WHERE id > 4").await.unwrap();
        }
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// Many rows at once, and the same rows again.
#[tokio::test]
async fn values_assigned_to_many_rows_are_checked_at_once() {
    let many = "CREATE TABLE many (id INT PRIMARY KEY, w INT, n INT UNIQUE, KEY (w));
        INSERT INTO many WITH RECURSIVE r AS (SELECT 1 AS i UNION ALL SELECT i + 1 FROM r WHERE i < 900) SELECT i, i % 3, i FROM r";
    let schema = impatient_schema("given_many", many).await;
    for kind in Kind::mysql_servers() {
        let mut holder = holding(&schema, kind, "DELETE FROM many WHERE id = 898").await;
        let mut writer = schema.app(kind).await;
        writer.query_drop("SET @atone_lock_wait_ms = 50").await.unwrap();
        let taken = "UPDATE many SET n = IF(n = 300, 898, n + 1000) WHERE w = 0";
        let (code, message) = error_of(&mut writer, taken).await;
        assert_eq!(code, 1205, "{kind:?}: {message}");
        for update in ["n = n + 1000", "n = n + 1000", "n = n"] {
            let update = format!("UPDATE many SET {update} WHERE w = 0");
            assert_eq!(error_of(&mut writer, &update).await, Default::default(), "{kind:?}: {update}");
        }
        let sum = sql::one(&mut writer, "SELECT CAST(SUM(n) AS CHAR) FROM many WHERE w = 0").await.unwrap();
        assert_eq!(sum.as_deref(), Some("735450"), "{kind:?}");
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

#[tokio::test]
async fn a_trigger_may_change_a_row_that_gets_a_new_key() {
    let tables = "CREATE TABLE t (id INT PRIMARY KEY, twice INT);
        INSERT INTO t VALUES (1, 2), (2, 4), (3, 6);
        CREATE TRIGGER derive BEFORE UPDATE ON t FOR EACH ROW SET NEW.twice = NEW.id * 2";
    let statements = ["UPDATE t SET id = 9 WHERE id = 1", "UPDATE t SET id = id + 100"];
    check("moved_with_trigger", tables, &statements).await;
}
