//! Writes and rollbacks of more rows than one query or reverse statement holds.

use crate::case::check;
use atone_tests::{fixture::Fixture, servers::Kind, sql};
use mysql_async::{Conn, prelude::Queryable};

#[tokio::test]
async fn they_are_restored_in_any_order_of_keys() {
    let tables =
        "CREATE TABLE t (a INT, b VARCHAR(9), v INT, n INT UNIQUE, up INT, j JSON, f FLOAT, bits BIT(9),
            kind ENUM('x', 'y'), raw VARBINARY(4), PRIMARY KEY (a, b), FOREIGN KEY (up) REFERENCES t (n),
            at TIMESTAMP(6) NOT NULL DEFAULT '2020-01-01' ON UPDATE CURRENT_TIMESTAMP(6));
        INSERT INTO t (a, b, v, n, j, f, bits, kind, raw)
            WITH RECURSIVE r AS (SELECT 1 AS i UNION ALL SELECT i + 1 FROM r WHERE i < 400)
            SELECT i, 'é', i, i, JSON_ARRAY(i), i / 7, i, 1 + i % 2, x'00ff' FROM r";
    let statements = [
        "UPDATE t SET v = NULLIF(v % 3, 0), j = NULL, f = 0, bits = 0, kind = 'x', raw = '', at = at",
        "UPDATE t SET n = n + 1, at = at ORDER BY n DESC",
        "INSERT INTO t (a, b, n, up) VALUES (0, 'a', 900, NULL), (0, 'b', 901, 900), (0, 'c', 902, 901)",
        "INSERT INTO t (a, b) SELECT a, 'new' FROM t WHERE a > 0",
        "DELETE FROM t WHERE a > 100 AND b = 'é'",
    ];
    check("merged_undo", tables, &statements).await;
}

/// `VALUES` for 60 rows. Half of them meet one of the rows 1 to 40, and each tenth repeats an earlier one.
fn upserted(key: impl Fn(i64) -> String) -> String {
    let row = |at: i64| format!("({}, {})", key(if at % 10 == 0 { at - 7 } else { at } + 10), at + 100);
    Vec::from_iter((1..=60).map(row)).join(", ")
}

/// The proxy matches the values of a large upsert with rows by their spelling, and the server those that are spelled otherwise.
#[tokio::test]
async fn a_large_upsert_finds_its_rows_in_any_spelling() {
    /// The key's columns, their values in the stored row `i`, and how a statement gives those of a row.
    type Key = (&'static str, &'static str, fn(i64) -> String);
    let keys: [Key; 6] = [
        ("k INT", "i - 20", |i| {
            [format!("{}", i - 20), format!("'{}'", i - 20), format!("{}.0", i - 20)][i as usize % 3].clone()
        }),
        ("k BIGINT UNSIGNED", "18446744073709551500 + i", |i| {
            format!("{}", 18_446_744_073_709_551_500 + i as u64)
        }),
        ("k INT(5) ZEROFILL", "i", |i| format!("{i}")),
        ("k VARCHAR(9) COLLATE utf8mb4_general_ci", "CONCAT('é', i)", |i| {
            [format!("'é{i}'"), format!("'E{i}'"), format!("'é{i} '")][i as usize % 3].clone()
        }),
        ("k BINARY(4)", "i", |i| format!("'{i}'")),
        ("part INT, k CHAR(9) CHARACTER SET latin1", "i % 2, CONCAT('a', i)", |i| {
            format!("{}, '{}{i} '", i % 2, if i % 3 == 0 { 'A' } else { 'a' })
        }),
    ];
    let mut tables = Vec::new();
    let mut statements = Vec::new();
    for (at, (columns, stored, given)) in keys.into_iter().enumerate() {
        let key = if columns.starts_with("part") { "part, k" } else { "k" };
        tables.push(format!(
            "CREATE TABLE t{at} ({columns}, v INT, PRIMARY KEY ({key}));
             INSERT INTO t{at} WITH RECURSIVE r AS (SELECT 1 AS i UNION ALL SELECT i + 1 FROM r WHERE i < 40) SELECT {stored}, i FROM r"
        ));
        statements.push(format!(
            "INSERT INTO t{at} VALUES {} ON DUPLICATE KEY UPDATE v = v + VALUES(v)",
            upserted(given)
        ));
        statements.push(format!("INSERT IGNORE INTO t{at} VALUES {}", upserted(|i| given(i + 20))));
        statements.push(format!("REPLACE INTO t{at} VALUES {}", upserted(|i| given(i + 30))));
    }
    check("large_upserts", &tables.join(";\n"), &Vec::from_iter(statements.iter().map(String::as_str))).await;
}

#[tokio::test]
async fn a_large_upsert_reads_its_rows_in_few_queries() {
    const ROWS: usize = 2_000;
    let rows = Vec::from_iter((1..=ROWS).map(|id| format!("({id}, 0)"))).join(", ");
    let tables = format!("CREATE TABLE t (id INT PRIMARY KEY, v INT); INSERT INTO t VALUES {rows}");
    let schema = Fixture::shared().schema("upsert_queries", &tables).await;
    for kind in Kind::mysql_servers() {
        let mut app = schema.app(kind).await;
        let xid = sql::create(&mut app).await.unwrap();
        let selects = async |app: &mut Conn| {
            let status: Option<(String, usize)> =
                app.query_first("SHOW SESSION STATUS LIKE 'Com_select'").await.unwrap();
            status.unwrap().1
        };
        let before = selects(&mut app).await;
        app.query_drop(format!(
            "INSERT INTO t VALUES {rows} ON DUPLICATE KEY UPDATE v = 1 /*atone_xid='{xid}'*/"
        ))
        .await
        .unwrap();
        // Each 500 rows are evaluated, locked, found again, and read at the commit. A few queries do not depend on the rows.
        let queries = selects(&mut app).await - before;
        assert!(queries <= 4 * ROWS / 500 + 8, "{kind:?}: {queries}");
        assert_eq!(sql::roll_back_xid(&mut app, &xid).await.unwrap(), "rolled_back");
    }
}
