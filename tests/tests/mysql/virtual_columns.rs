//! A virtual column without an index stores nothing, but the server computes it in an undo, and that can fail.
//!
//! The difference of an unsigned 0 and 1 is an error, unless the `sql_mode` has `NO_UNSIGNED_SUBTRACTION`. The undo's mode has not.

use crate::case::error_of;
use atone_tests::servers::database::SERVICE;
use atone_tests::servers::{Database, Kind, Proxy, binaries::Profile};
use atone_tests::sql;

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
                assert!(code == 0 || code == 1235 && write != OTHER_WRITES, "{case}: {code} {message}");
                assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back", "{case}");
                assert_eq!(sql::dump(&mut direct, &schema).await.unwrap(), before, "{case}");
            }
        }
    }
}
