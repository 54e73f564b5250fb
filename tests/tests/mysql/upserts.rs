//! REPLACE, INSERT IGNORE and ON DUPLICATE KEY UPDATE outside global transactions wait only for the rows that
//! they conflict with.

use crate::case::{error_of, impatient_schema};
use crate::local_writes::{TABLES, holding};
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

/// The locked write, statements that must wait, and statements that must not. ODKU means ON DUPLICATE KEY
/// UPDATE.
const CASES: [(&str, &[&str], &[&str]); 6] = [
    (
        "UPDATE t SET v = 5 WHERE id = 1",
        &[
            "REPLACE INTO t VALUES (2, 0), (1, 0)",
            "INSERT INTO t VALUES (1, 0) ODKU v = 7",
            "INSERT INTO t VALUES (1.2, 0) ODKU v = 7",
            "INSERT INTO t VALUES (2, 0), (1, 0) ODKU id = id + 10",
            "INSERT INTO n VALUES (1, 0) ODKU v = bumped(1)",
        ],
        &[
            "REPLACE INTO t VALUES (2, 0), (8, 0)",
            "INSERT IGNORE INTO t VALUES (2, 0), (9, 0)",
            "INSERT INTO t VALUES (2, 0) ODKU id = VALUES(id), v = v + 1",
        ],
    ),
    (
        "SELECT v FROM a WHERE id = 1 FOR UPDATE",
        &[
            "INSERT INTO a (name) VALUES ('ONE') ODKU v = 7",
            "INSERT INTO a VALUES (70, 'one', 0) ODKU v = 7",
            "INSERT INTO a VALUES (70, 'one', 0) ODKU id = VALUES(id)",
            "INSERT INTO a (name) VALUES ('one'), ('one') ODKU name = 'uno'",
            "REPLACE INTO a (name) VALUES ('one')",
        ],
        &[
            "INSERT INTO a (name) VALUES ('two'), ('new') ODKU id = LAST_INSERT_ID(id), v = 7",
            "INSERT INTO a VALUES (2, 'deux', 0) ODKU name = VALUES(name)",
        ],
    ),
    (
        "DELETE FROM u WHERE id = 1",
        &[
            "INSERT IGNORE INTO u VALUES (5, 'one', 0)",
            "INSERT INTO u VALUES (2, 'one', 0) ODKU name = VALUES(name)",
        ],
        &["INSERT IGNORE INTO u VALUES (5, 'five', 0)"],
    ),
    (
        "INSERT INTO p VALUES (5)",
        &["INSERT INTO k VALUES (2, 2, 0) ODKU p_id = 5"],
        &["REPLACE INTO k VALUES (2, 1, 0)"],
    ),
    (
        "UPDATE k SET v = 1 WHERE id = 1",
        &["REPLACE INTO k VALUES (1, 1, 0)"],
        &["INSERT IGNORE INTO p VALUES (1)"],
    ),
    ("UPDATE log SET n = 5", &["INSERT INTO f VALUES (1, 0) ODKU v = 7"], &[]),
];

const BY_HIDDEN_KEY: &str = "INSERT INTO u VALUES (2, 'one', 0)";

#[tokio::test]
async fn upserts_wait_only_for_conflicting_rows() {
    let schema = impatient_schema("upserts", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut app = schema.app(kind).await;
        app.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        for (held, waiting, free) in CASES {
            let mut holder = holding(&schema, kind, held).await;
            for (statements, codes) in [(waiting, [1205, 1213]), (free, [0, 0])] {
                for statement in statements {
                    let alone = statement.replace("ODKU", "ON DUPLICATE KEY UPDATE");
                    for (script, code) in
                        [&alone, &format!("BEGIN | {alone} | COMMIT")].into_iter().zip(codes)
                    {
                        let reported = error_of(&mut app, script).await;
                        // A row that is hidden by another key is waited for before the statement, which leaves the transaction open.
                        let code = if alone.starts_with(BY_HIDDEN_KEY) { 1205 } else { code };
                        app.query_drop("ROLLBACK").await.unwrap();
                        assert_eq!(reported.0, code, "{kind:?}: {script}: {reported:?}");
                    }
                }
            }
            assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}: {held}");
        }
        let mut holder = holding(&schema, kind, "UPDATE a SET v = 5 WHERE id = 1").await;
        let prepared = "INSERT INTO a (v, name) VALUES (?, ?) ON DUPLICATE KEY UPDATE v = ?";
        assert_eq!(sql::errno(&app.exec_drop(prepared, (1, "one", 8)).await), 1205, "{kind:?}");
        app.exec_drop(prepared, (1, "new", 8)).await.unwrap();
        assert_eq!(app.affected_rows(), 2, "{kind:?}");
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}
