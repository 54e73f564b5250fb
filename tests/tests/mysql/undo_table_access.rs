//! No client can read or write the undo table through the proxy, whatever its privileges.

use crate::case::schema;
use atone_tests::servers::{Kind, database::SERVICE};
use atone_tests::sql;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT);
INSERT INTO t VALUES (1, 10);
";

const STATEMENTS: &[&str] = &[
    "SELECT * FROM atone.undo_log",
    "select count(*) from `atone`.`undo_log`",
    "SELECT /* x */ xid FROM atone /* y */ . undo_log",
    "SELECT * FROM ATONE.UNDO_LOG",
    "SELECT 1; SELECT * FROM atone.undo_log",
    "SELECT * FROM (SELECT * FROM atone.undo_log) z",
    "INSERT INTO atone.undo_log (xid) VALUES ('x')",
    "DELETE FROM atone.undo_log",
    "UPDATE atone.undo_log SET status = 'UNDONE'",
    "TRUNCATE atone.undo_log",
    "DROP TABLE atone.undo_log",
    "RENAME TABLE atone.undo_log TO shop_secrecy.stolen",
    "CREATE TABLE shop_secrecy.stolen AS SELECT * FROM atone.undo_log",
    "/*! DELETE FROM atone.undo_log */",
    "DROP DATABASE atone",
    "PREPARE s FROM 'DELETE FROM atone.undo_log'",
    "EXECUTE IMMEDIATE 'DELETE FROM atone.undo_log'",
    "SELECT 1; PREPARE s FROM 'DELETE FROM atone.undo_log'",
    "SET @s = 'DELETE FROM atone.undo_log'",
    "SELECT 'DELETE FROM atone.undo_log' INTO @s",
    "SET STATEMENT max_statement_time = 1 FOR DELETE FROM atone.undo_log",
    "SET sql_mode = 'ANSI_QUOTES'; DELETE FROM \"atone\".undo_log",
    "SELECT 1 /*!99999 ' */ FROM atone.undo_log -- ' */",
];

#[tokio::test]
async fn clients_cannot_access_the_undo_table() {
    let schema = schema("secrecy", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.tagging(kind).await;
        conn.begin_global().await.unwrap();
        conn.query_drop("UPDATE t SET v = 11").await.unwrap();
        let mut wrong = Vec::new();
        for user in [atone_tests::servers::database::APP, SERVICE] {
            let mut other = sql::connect(schema.fixture.proxy.port(kind), user, None).await.unwrap();
            for statement in STATEMENTS {
                let (code, message) = sql::error_of(&mut other, statement).await;
                if code == 0 {
                    wrong.push(format!("{} may say {statement}: {message}", user.0));
                }
                let prepared = other.exec_drop(*statement, ()).await;
                if prepared.is_ok() {
                    wrong.push(format!("{} may say, prepared, {statement}", user.0));
                }
            }
            for (mode, statement) in [
                ("ANSI_QUOTES", "SELECT * FROM \"atone\".\"undo_log\""),
                ("NO_BACKSLASH_ESCAPES", "SELECT 'a\\' FROM atone.undo_log -- '"),
            ] {
                other.query_drop(format!("SET sql_mode = '{mode}'")).await.unwrap();
                if sql::error_of(&mut other, statement).await.0 == 0 {
                    wrong.push(format!("{} may say {statement} under {mode}", user.0));
                }
            }
            let inside = match other.query_drop("USE atone").await {
                Ok(()) => sql::error_of(&mut other, "SELECT * FROM undo_log").await.0,
                Err(_) => 1044,
            };
            if inside == 0 {
                wrong.push(format!("{} may USE atone and read undo_log", user.0));
            }
        }
        assert!(wrong.is_empty(), "{kind:?}:\n  {}", wrong.join("\n  "));
        assert_eq!(conn.roll_back_global().await.unwrap(), "rolled_back");
        assert_eq!(schema.dump(kind).await, before);
    }
}

#[tokio::test]
async fn the_database_rejects_a_wrong_password() {
    let schema = schema("password", TABLES).await;
    for kind in Kind::mysql_servers() {
        for user in [("app", "wrong"), ("app", "")] {
            let direct = sql::connect(schema.fixture.database(kind).port(), user, None)
                .await
                .err()
                .unwrap()
                .to_string();
            let proxied =
                sql::connect(schema.fixture.proxy.port(kind), user, None).await.err().unwrap().to_string();
            assert_eq!(proxied, direct, "{kind:?} {user:?}");
            assert!(direct.contains("1045") || direct.contains("denied"), "{direct}");
        }
        let direct =
            sql::connect(schema.fixture.database(kind).port(), ("app", "app-password"), Some("mysql")).await;
        let proxied =
            sql::connect(schema.fixture.proxy.port(kind), ("app", "app-password"), Some("mysql")).await;
        assert_eq!(proxied.err().unwrap().to_string(), direct.err().unwrap().to_string(), "{kind:?}");
    }
}
