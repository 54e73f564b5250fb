//! After SET or USE, a local write is planned with cached settings. If they are wrong, the write still never
//! overwrites a locked row or waits for an unrelated one.

use crate::case::{error_of, schema};
use crate::local_writes::{TABLES, holding, refused};
use atone_tests::servers::Kind;
use atone_tests::sql;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

/// Text and prepared, autocommit and not, with and without known keys.
const WRITES: [&str; 6] = [
    "UPDATE t SET v = v + 1 WHERE id = 1",
    "UPDATE t SET v = v + 1 WHERE v > 0 AND id < 2",
    "REPLACE INTO t VALUES (1, 5)",
    "BEGIN | UPDATE t SET v = v + 1 WHERE id = 1 | COMMIT",
    "BEGIN | REPLACE INTO t VALUES (1, 5) | COMMIT",
    "CALL bump(1)",
];

/// Prepares it again in `schema`, to which it stays bound.
async fn prepared(writer: &mut Conn, write: &str, schema: &str) -> (u16, String) {
    let reported =
        writer.exec_drop(format!("{write} -- {schema}"), ()).await.map_err(|error| error.to_string());
    reported.map_or_else(|why| (1, why), |()| Default::default())
}

/// Runs each write twice: with wrong cached settings, then with corrected ones.
#[tokio::test]
async fn a_schema_that_is_new_to_the_session_is_the_one_that_is_written() {
    let (here, there) = (schema("presumed_here", TABLES).await, schema("presumed_there", TABLES).await);
    for kind in Kind::mysql_servers() {
        let mut holder = holding(&there, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        for write in WRITES.into_iter().chain(WRITES) {
            let mut writer = here.app(kind).await;
            writer.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
            assert_eq!(error_of(&mut writer, write).await, Default::default(), "{kind:?}: {write}");
            writer.query_drop(format!("USE {}", there.name)).await.unwrap();
            let (code, message) = error_of(&mut writer, write).await;
            assert_eq!(code, refused(write), "{kind:?}: {write}: {message}");
            writer.query_drop("ROLLBACK").await.unwrap();
            writer.query_drop(format!("USE {}", here.name)).await.unwrap();
            assert_eq!(error_of(&mut writer, write).await, Default::default(), "{kind:?}: {write}");
            if write.starts_with("BEGIN") {
                continue;
            }
            writer.query_drop(format!("USE {}", there.name)).await.unwrap();
            let (_, message) = prepared(&mut writer, write, &there.name).await;
            assert!(message.contains("is locked"), "{kind:?}: {write}: {message}");
            writer.query_drop(format!("USE {}", here.name)).await.unwrap();
            assert_eq!(
                prepared(&mut writer, write, &here.name).await,
                Default::default(),
                "{kind:?}: {write}"
            );
        }
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// Under another sql_mode, a double-quoted identifier is a string.
#[tokio::test]
async fn a_misparsed_statement_never_runs() {
    let schema = schema("presumed_mode", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        for round in 0..2 {
            let mut writer = schema.app(kind).await;
            writer.query_drop("SET @atone_lock_wait_ms = 0, sql_mode = 'ANSI_QUOTES'").await.unwrap();
            let (code, message) = error_of(&mut writer, r#"UPDATE t SET v = v + 1 WHERE "id" = 1"#).await;
            assert_eq!(code, 1205, "{kind:?}, {round}: {message}");
            writer.query_drop("SET sql_mode = ''").await.unwrap();
            let free = r#"UPDATE t SET v = v + 1 WHERE id = 2 AND "id" = "id""#;
            assert_eq!(error_of(&mut writer, free).await, Default::default(), "{kind:?}, {round}");
            writer.query_drop("SET sql_mode = 'NO_BACKSLASH_ESCAPES'").await.unwrap();
            let ends = r"UPDATE t SET v = 1 WHERE id = 2 AND '\' = '\'";
            assert_eq!(error_of(&mut writer, ends).await, Default::default(), "{kind:?}, {round}");
            let (code, message) = error_of(&mut writer, &ends.replace("= 2", "= 1")).await;
            assert_eq!(code, 1205, "{kind:?}, {round}: {message}");
        }
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// In Oracle mode, BEGIN starts a compound statement.
#[tokio::test]
async fn a_locked_row_is_never_overwritten_in_oracle_mode() {
    let schema = schema("presumed_oracle", TABLES).await;
    let mut holder = holding(&schema, Kind::Maria, "UPDATE t SET v = 5 WHERE id = 1").await;
    for write in ["UPDATE t SET v = v + 1 WHERE id = 1", "REPLACE INTO t VALUES (1, 5)"] {
        let mut writer = schema.app(Kind::Maria).await;
        writer.query_drop("SET @atone_lock_wait_ms = 0, sql_mode = 'ORACLE'").await.unwrap();
        let (code, message) = error_of(&mut writer, write).await;
        assert_eq!(code, 1205, "{write}: {message}");
    }
    assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back");
}
