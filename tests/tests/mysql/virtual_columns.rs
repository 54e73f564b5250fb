//! A virtual column without an index stores nothing, but the server computes it in an undo, and that can fail.
//!
//! The difference of an unsigned 0 and 1 is an error, unless the `sql_mode` has `NO_UNSIGNED_SUBTRACTION`. The undo's mode has not.
//! And ALTER TABLE adds a virtual column without computing it, so it may fail for an existing row in every mode.

use crate::case::error_of;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind, Proxy, binaries::Profile};
use atone_tests::sql;
use mysql_async::{Conn, prelude::Queryable};

const UNSIGNED_TYPES: [&str; 4] = ["INT UNSIGNED", "BIGINT UNSIGNED", "YEAR", "BIT(8)"];
const GENERATED: [&str; 2] =
    ["g BIGINT AS (n - 1) VIRTUAL", "f BIGINT UNSIGNED AS (n + 0) VIRTUAL, g BIGINT AS (f - 1) VIRTUAL"];
const SIGNED_SUBTRACTION: &str = "SET sql_mode = 'STRICT_ALL_TABLES,NO_UNSIGNED_SUBTRACTION'";

/// Each has a row with 0 before or after it.
const WRITES_WITH_ZERO: [&str; 4] = [
    "DELETE FROM t WHERE id = 1",
    "UPDATE t SET n = 5 WHERE id = 1",
    "UPDATE t SET n = 0 WHERE id = 2",
    "INSERT INTO t (id, n) VALUES (3, 0)",
];
const OTHER_WRITES: &str =
    "UPDATE t SET n = 6 WHERE id = 2 | INSERT INTO t (id, n) VALUES (3, 7) | DELETE FROM t WHERE id = 2";

#[tokio::test]
#[ignore = "extended tier"]
async fn a_virtual_column_blocks_no_rollback() {
    for kind in Kind::mysql_servers() {
        // For the binary log, the server also computes the virtual columns of a row that it deletes.
        let database = Database::start_with_options(kind, &["--log-bin", "--binlog-format=ROW"]).unwrap();
        let mut direct = sql::connect(database.port(), SERVICE, None).await.unwrap();
        assert_eq!(error_of(&mut direct, SIGNED_SUBTRACTION).await, Default::default());
        let proxy = Proxy::start(Profile::Debug, None, &[&database]).unwrap();

        let tables = UNSIGNED_TYPES.into_iter().flat_map(|n| GENERATED.map(|generated| (n, generated)));
        for (number, (unsigned_type, generated)) in tables.enumerate() {
            let schema = format!("shop_virtual_{number}");
            let setup = format!(
                "CREATE DATABASE {schema} | USE {schema} | CREATE TABLE t (id INT PRIMARY KEY, n {unsigned_type}, {generated}) \
                 | INSERT INTO t (id, n) VALUES (1, 0), (2, 4)"
            );
            assert_eq!(error_of(&mut direct, &setup).await, Default::default(), "{kind:?}: {setup}");
            let before = sql::dump(&mut direct, &schema).await.unwrap();

            let mut app = sql::connect_app(proxy.port(kind), &schema).await.unwrap();
            assert_eq!(error_of(&mut app, SIGNED_SUBTRACTION).await, Default::default());
            for write in WRITES_WITH_ZERO.into_iter().chain([OTHER_WRITES]) {
                let case = format!("{kind:?}, {unsigned_type}, {generated}: {write}");
                sql::begin(&mut app).await.unwrap();
                let (code, message) = error_of(&mut app, write).await;
                // The server itself rejects a zero with 1690 if a session with another mode, such as one of the proxy's, has
                // opened the table. It caches 16 instances of an open table, each with the expressions as they were parsed then.
                let is_rejected = [1235, 1690].contains(&code) && write != OTHER_WRITES;
                assert!(code == 0 || is_rejected, "{case}: {code} {message}");
                assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back", "{case}");
                assert_eq!(sql::dump(&mut direct, &schema).await.unwrap(), before, "{case}");
            }
        }
    }
}

/// Column types, each with a harmless value and values at which functions fail.
const INPUTS: [(&str, &str, &[&str]); 6] = [
    ("BIGINT", "5", &["9223372036854775807", "-9223372036854775808", "NULL"]),
    ("DOUBLE", "5", &["1e300"]),
    ("VARCHAR(20)", "'5'", &["'(x'", "'\"\\\\u\"'", "'2026-02-31'"]),
    ("VARBINARY(20)", "'5'", &["x'ff'"]),
    ("JSON", "'{\"a\": 5}'", &["'{}'", "'{\"a\": \"(x\"}'"]),
    ("DATE", "'2026-01-01'", &["'9999-12-31'", "'0001-01-01'"]),
];

/// Definitions of virtual columns over `n`. A server rejects some of them for some types.
const DEFINITIONS: [&str; 19] = [
    // These can fail.
    "BIGINT AS (n + 1)",
    "DOUBLE AS (n * n)",
    "BIGINT AS (ABS(n))",
    "INT AS ('a' REGEXP n)",
    "JSON AS (n)",
    "TEXT AS (JSON_UNQUOTE(n))",
    "TEXT AS (JSON_EXTRACT(JSON_UNQUOTE(JSON_EXTRACT(n, '$.a')), '$.b'))",
    "TEXT AS (JSON_EXTRACT(n, '$.a')) NOT NULL",
    "INT AS (LENGTH(n)) NOT NULL",
    "INT AS (LENGTH(n)) NOT NULL | ALTER TABLE t ADD KEY (g)",
    // Only MariaDB accepts the clock. The result differs in the undo, which does not matter.
    "DOUBLE AS (UNIX_TIMESTAMP(NOW(6)) - LENGTH(n))",
    // The proxy trusts these for most types.
    "TINYINT AS (JSON_UNQUOTE(JSON_EXTRACT(n, '$.a')))",
    "VARCHAR(2) AS (CONCAT_WS(LOWER(n), UPPER(TRIM(n)), LEFT(n, n), RIGHT(n, n), SUBSTR(n, n, n), MD5(n)))",
    "INT AS (IF(n LIKE n, GREATEST(n, 1), LEAST(n, '1')) % 0)",
    "DECIMAL(2, 1) AS (COALESCE(NULLIF(CAST(n AS SIGNED), CAST(n AS UNSIGNED)), n % -1))",
    "FLOAT AS (CONCAT(CAST(n AS DOUBLE), CAST(n AS CHAR(1)), CAST(n AS DECIMAL(3)), CHAR_LENGTH(n), JSON_VALID(n)))",
    "DATE AS (CONCAT(DATE(n), YEAR(n), HOUR(n), TO_DAYS(n), EXTRACT(MONTH FROM n), CAST(n AS TIME)))",
    "DATETIME AS (IFNULL(FROM_UNIXTIME(n), DATE_FORMAT(n, '%Y-%m')))",
    "VARCHAR(20) CHARACTER SET ascii AS (n)",
];

#[tokio::test]
#[ignore = "extended tier"]
async fn a_row_that_is_older_than_a_virtual_column_blocks_no_rollback() {
    for kind in Kind::mysql_servers() {
        // Without a binary log, MySQL deletes a row without computing its virtual columns. MariaDB always does so.
        let database = Database::start_with_options(kind, &["--skip-log-bin"]).unwrap();
        let mut direct = sql::connect(database.port(), SERVICE, None).await.unwrap();
        let proxy = Proxy::start(Profile::Debug, None, &[&database]).unwrap();
        let mut refusals = 0;

        let tables = INPUTS.into_iter().flat_map(|input| DEFINITIONS.map(|definition| (input, definition)));
        for (number, ((input_type, harmless, extremes), definition)) in tables.enumerate() {
            // Row 0 has the harmless value. Each extreme value has a row of its own.
            let schema = format!("shop_old_rows_{number}");
            let values = [&[harmless], extremes].concat();
            let rows =
                Vec::from_iter(values.iter().enumerate().map(|(id, value)| format!("({id}, {value})")));
            let setup = format!(
                "CREATE DATABASE {schema} | USE {schema} | CREATE TABLE t (id INT PRIMARY KEY, n {input_type}) \
                 | INSERT INTO t VALUES {}",
                rows.join(", ")
            );
            assert_eq!(error_of(&mut direct, &setup).await, Default::default(), "{kind:?}: {setup}");
            if error_of(&mut direct, &format!("ALTER TABLE t ADD g {definition}")).await.0 != 0 {
                continue;
            }
            let before = stored_values(&mut direct).await;
            let can_be_written = format!("BEGIN | INSERT INTO t (id, n) VALUES (9, {harmless})");
            let is_harmless = error_of(&mut direct, &can_be_written).await.0 == 0;
            assert_eq!(error_of(&mut direct, "ROLLBACK").await, Default::default());

            let mut app = sql::connect_app(proxy.port(kind), &schema).await.unwrap();
            for (id, value) in values.iter().enumerate() {
                for write in ["DELETE FROM t".to_owned(), format!("UPDATE t SET n = {harmless}")] {
                    let case = format!("{kind:?}, {input_type} {value}, {definition}: {write}");
                    sql::begin(&mut app).await.unwrap();
                    let (code, message) = error_of(&mut app, &format!("{write} WHERE id = {id}")).await;
                    assert!(code == 0 || id != 0 || !is_harmless, "{case}: {code} {message}");
                    refusals += usize::from(code == 1235);
                    assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back", "{case}");
                    assert_eq!(stored_values(&mut direct).await, before, "{case}");
                }
            }
        }
        assert!(refusals > 0, "{kind:?}: no virtual column has failed, so the test proves nothing");
    }
}

/// The rows of `t` without the virtual column, which may be unreadable.
async fn stored_values(direct: &mut Conn) -> Vec<(i32, Option<Vec<u8>>)> {
    direct.query("SELECT id, CAST(n AS BINARY) FROM t ORDER BY id").await.unwrap()
}
