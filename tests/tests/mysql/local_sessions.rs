//! Writes outside global transactions in sessions with unusual settings, limited privileges or errors.

use crate::case::{error_of, impatient_schema};
use crate::local_writes::{TABLES, holding, value};
use atone_tests::mysql::driver_flags;
use atone_tests::servers::Kind;
use atone_tests::servers::database::APP;
use atone_tests::sql;
use mysql_async::prelude::Queryable;

/// A procedure may change settings that affect how the next statement is parsed.
#[tokio::test]
async fn settings_changed_by_a_procedure_are_noticed() {
    let more = "CREATE PROCEDURE spread() BEGIN SET SESSION auto_increment_increment = 5; UPDATE t SET v = 1 WHERE id = 3; END;\n";
    for call in ["CALL spread()", "BEGIN | CALL spread() | COMMIT"] {
        let schema = impatient_schema("local_settings", &format!("{TABLES}{more}")).await;
        for kind in Kind::mysql_servers() {
            let mut app = schema.app(kind).await;
            app.query_drop("UPDATE t SET v = 1 WHERE id = 2").await.unwrap();
            for statement in call.split(" | ") {
                app.query_drop(statement).await.unwrap();
            }
            sql::begin(&mut app).await.unwrap();
            app.query_drop("INSERT INTO n (v) VALUES (5), (6), (7)").await.unwrap();
            assert_eq!(sql::rollback(&mut app).await.unwrap(), "rolled_back", "{kind:?}: {call}");
            assert_eq!(value(&mut app, "SELECT COUNT(*) FROM n").await, "2", "{kind:?}: {call}");
        }
    }
}

/// EXECUTE runs in the schema in which it was prepared, and waits only for the tables that it names.
#[tokio::test]
async fn sql_prepare_keeps_its_schema() {
    let schema = impatient_schema("local_prepared_in_text", TABLES).await;
    for kind in Kind::mysql_servers() {
        for script in [
            "PREPARE one FROM 'UPDATE t SET v = 0 WHERE id = 1' | USE information_schema",
            "PREPARE one FROM 'UPDATE t SET v = ''0'' WHERE id = 1'",
            "PREPARE one FROM 'UPDATE t SET v = \\'0\\' WHERE id = 1'",
            "PREPARE one FROM \"UPDATE t SET v = '0' WHERE id = 1\"",
        ] {
            let mut writer = schema.app(kind).await;
            let script = format!("SET @atone_lock_wait_ms = 0 | {script}");
            assert_eq!(error_of(&mut writer, &script).await, Default::default(), "{kind:?}: {script}");
            for (table, expected) in [("t", 1205), ("u", 0)] {
                let mut holder =
                    holding(&schema, kind, &format!("UPDATE {table} SET v = 5 WHERE id = 1")).await;
                let (code, message) = error_of(&mut writer, "EXECUTE one").await;
                assert_eq!(code, expected, "{kind:?}, {table} is held: {script}: {message}");
                assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
            }
        }
    }
}

/// In a multi-statement query, the statements before a failing one commit, so they are checked first.
#[tokio::test]
async fn statements_before_an_error_are_checked() {
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_mistake", TABLES).await;
        let mut holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut writer = schema.app(kind).await;
        writer.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        for text in [
            "DELETE FROM t WHERE id = 1; LOAD DATA INFILE '/nothing' INTO TABLE t",
            "DELETE FROM t WHERE id = 1; /*!50000 SELECT */ 1 FROM uploads",
        ] {
            let reported = error_of(&mut writer, text).await;
            assert_ne!(reported, Default::default(), "{kind:?}: {text}");
            assert_eq!(value(&mut writer, "SELECT COUNT(*) FROM t").await, "3", "{kind:?}: {text}");
        }
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
    }
}

/// This account cannot read the keys, so the check covers the whole table.
#[tokio::test]
async fn an_insert_only_account_can_insert() {
    let account = ("insertonly", "may-insert");
    for kind in Kind::mysql_servers() {
        let schema = impatient_schema("local_inserts", TABLES).await;
        let mut service = schema.service(kind).await.unwrap();
        for statement in [
            format!("CREATE USER IF NOT EXISTS {}@'%' IDENTIFIED BY '{}'", account.0, account.1),
            format!("GRANT INSERT ON {}.u TO {}@'%'", schema.name, account.0),
        ] {
            service.query_drop(statement).await.unwrap();
        }
        let mut writer =
            sql::connect(schema.fixture.proxy.port(kind), account, Some(&schema.name)).await.unwrap();
        writer.query_drop("INSERT INTO u VALUES (10, 'ten', 0)").await.unwrap();
        writer.exec_drop("INSERT INTO u VALUES (?, 'eleven', 0)", (11,)).await.unwrap();
        for statement in ["BEGIN", "INSERT INTO u VALUES (12, 'twelve', 0)", "COMMIT"] {
            writer.query_drop(statement).await.unwrap();
        }
        let mut holder = holding(&schema, kind, "DELETE FROM u WHERE id = 1").await;
        writer.query_drop("SET @atone_lock_wait_ms = 0").await.unwrap();
        let (code, message) = error_of(&mut writer, "INSERT INTO u VALUES (13, 'one', 0)").await;
        assert_eq!(code, 1205, "{kind:?}: {message}");
        writer.query_drop("INSERT INTO u VALUES (13, 'thirteen', 0)").await.unwrap();
        assert_eq!(sql::rollback(&mut holder).await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(value(&mut schema.app(kind).await, "SELECT COUNT(*) FROM u").await, "6", "{kind:?}");
    }
}

/// MySQL reports BEGIN to a client with CLIENT_SESSION_TRACK, although transaction tracking is off.
#[tokio::test]
async fn a_client_that_can_track_its_session_is_checked_by_row() {
    let schema = impatient_schema("local_session_track", TABLES).await;
    for kind in Kind::mysql_servers() {
        let mut holder = holding(&schema, kind, "UPDATE t SET v = 5 WHERE id = 1").await;
        let mut app =
            driver_flags::connect(schema.fixture.proxy.port(kind), APP, &schema.name).await.unwrap();
        for statement in [
            "UPDATE t SET v = 6 WHERE id = 2",
            "INSERT INTO t (id, v) VALUES (99, 0)",
            "SELECT id FROM t WHERE id = 2 FOR UPDATE",
            "SELECT id FROM t ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED",
        ] {
            let script = format!("BEGIN | {statement} | COMMIT");
            assert_eq!(error_of(&mut app, &script).await, Default::default(), "{kind:?}: {script}");
        }
        sql::commit(&mut holder).await.unwrap();
    }
}
