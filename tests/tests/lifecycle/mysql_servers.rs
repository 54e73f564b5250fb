//! Settings, accounts and releases of MySQL and MariaDB that the proxy must work with, or name as the problem.

use crate::deployment::{
    admin, app, create_shop, doctor, health, port, roll_back, rollback_works, run, section, start,
    start_error, until_health, url_as,
};
use atone_tests::servers::{Database, Forwarder, Kind, Release};
use std::sync::Arc;

/// Stands in for a release that is not available, by rewriting the statements that a server gets.
fn rewriting(database: &Database, replacements: &'static [(&str, &str)]) -> Forwarder {
    let edit = move |frame: Vec<u8>| {
        let Ok(text) = std::str::from_utf8(&frame[4..]) else { return frame };
        let text = replacements.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to));
        [&text.len().to_le_bytes()[..3], &frame[3..4], text.as_bytes()].concat()
    };
    Forwarder::editing(database.port(), Arc::new(edit)).unwrap()
}

#[tokio::test]
async fn read_only_may_be_a_word_as_in_mariadb_12() {
    let database = Database::lease(Kind::Maria).unwrap();
    let mut admin = create_shop(&database).await;
    let newer = rewriting(&database, &[("@@global.read_only", "IF(@@global.read_only, 'NO_LOCK', 'OFF')")]);
    let section = section(&Database::url_at(Kind::Maria, newer.port()));
    doctor(&section).passes();
    let proxy = start(&section).unwrap();
    run(&mut admin, "SET GLOBAL read_only = ON").await;
    until_health(&proxy, "/status", "a database is refused").await;
    run(&mut admin, "SET GLOBAL read_only = OFF").await;
    until_health(&proxy, "/status", "ready").await;
    rollback_works(&mut app(Kind::Maria, port(&proxy)).await).await;
    assert_eq!(health(&proxy)["panics"], serde_json::json!({}));
}

#[tokio::test]
async fn foreign_keys_may_share_a_name_as_in_mariadb_12() {
    let database = Database::lease(Kind::Maria).unwrap();
    let mut admin = create_shop(&database).await;
    run(
        &mut admin,
        "CREATE TABLE shop.child (id INT PRIMARY KEY, t INT, CONSTRAINT `1` FOREIGN KEY (t) REFERENCES shop.t (id)); \
         CREATE DATABASE shop2; CREATE TABLE shop2.p (code INT PRIMARY KEY); \
         CREATE TABLE shop2.c (p INT PRIMARY KEY, CONSTRAINT `1` FOREIGN KEY (p) REFERENCES shop2.p (code))",
    )
    .await;
    let ids = &[
        ("SELECT ID, ", "SELECT SUBSTRING_INDEX(ID, '/', -1), "),
        ("WHERE ID = ?", "WHERE SUBSTRING_INDEX(ID, '/', -1) = ?"),
    ];
    let newer = rewriting(&database, ids);
    let proxy = start(&section(&Database::url_at(Kind::Maria, newer.port()))).unwrap();
    let (mut one, mut other) = (app(Kind::Maria, port(&proxy)).await, app(Kind::Maria, port(&proxy)).await);
    run(&mut one, "INSERT INTO child VALUES (1, 1); INSERT INTO t VALUES (2, 20)").await;
    run(&mut one, "SELECT atone_begin(); DELETE FROM child WHERE id = 1").await;
    // The undo needs the parent, so that is locked, and no other row.
    let (code, message) = other.query("DELETE FROM t WHERE id = 1").await.unwrap_err();
    assert_eq!(code, "1205", "{message}");
    run(&mut other, "DELETE FROM t WHERE id = 2").await;
    roll_back(&mut one).await;
    assert_eq!(run(&mut admin, "SELECT t FROM shop.child").await, "1");
}

#[tokio::test]
async fn nothing_is_written_to_a_read_only_server() {
    for kind in Kind::MYSQL_FAMILY {
        let database = Database::lease(kind).unwrap();
        let (mut admin, section) = (create_shop(&database).await, section(&database.url()));
        run(&mut admin, "SET GLOBAL read_only = ON").await;
        doctor(&section).has("FAIL", "it is read-only");
        assert!(start_error(&section).contains("it is read-only"));
        assert_eq!(run(&mut admin, "SHOW DATABASES LIKE 'atone'").await, "", "{kind:?}");

        // A replica has its primary's schema. It is served once it is promoted.
        run(&mut admin, "SET GLOBAL read_only = OFF").await;
        let mut proxy = start(&section).unwrap();
        assert!(proxy.stop().unwrap().success());
        run(&mut admin, "SET GLOBAL read_only = ON").await;
        let writes =
            "SHOW GLOBAL STATUS WHERE Variable_name IN ('Com_insert', 'Com_update', 'Com_create_table')";
        let before = admin.query(writes).await.unwrap();
        proxy.restart().unwrap();
        until_health(&proxy, "/status", "a database is refused").await;
        assert_eq!(admin.query(writes).await.unwrap(), before, "{kind:?}");
        run(&mut admin, "SET GLOBAL read_only = OFF").await;
        until_health(&proxy, "/status", "ready").await;
        rollback_works(&mut app(kind, port(&proxy)).await).await;
    }
}

#[tokio::test]
#[ignore = "full tier"]
async fn settings_that_break_transactions_are_named() {
    let options =
        ["--log-bin", "--binlog-format=STATEMENT", "--performance-schema=OFF", "--partial-revokes=ON"];
    let database = Database::start_with_options(Kind::MySql, &options).unwrap();
    let (mut admin, own) = (admin(&database).await, section(&database.url()));
    doctor(&own).has("FAIL", "binlog_format is STATEMENT").has("note", "performance_schema is OFF");
    assert!(start_error(&own).contains("binlog_format is STATEMENT"));
    assert_eq!(run(&mut admin, "SHOW DATABASES LIKE 'atone'").await, "");

    run(&mut admin, "SET GLOBAL binlog_format = MIXED; SET GLOBAL transaction_read_only = ON").await;
    doctor(&own).has("FAIL", "transaction_read_only is on");
    run(&mut admin, "SET GLOBAL transaction_read_only = OFF").await;
    doctor(&own).passes();
    assert!(start(&own).unwrap().log().contains("performance_schema is OFF"));

    run(
        &mut admin,
        "CREATE USER weak IDENTIFIED BY 'secret'; \
         GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, TRIGGER, SHOW VIEW, PROCESS ON *.* TO weak WITH GRANT OPTION; \
         REVOKE UPDATE ON books.* FROM weak",
    )
    .await;
    let report = doctor(&section(&url_as(&database, "weak")));
    report.passes().has("note", "GRANT CONNECTION").has("note", "REVOKE UPDATE ON `books`");
}

#[tokio::test]
async fn the_service_account_may_have_resource_limits() {
    let database = Database::lease(Kind::Maria).unwrap();
    let mut admin = create_shop(&database).await;
    let create = "CREATE USER limited IDENTIFIED BY 'secret' WITH MAX_USER_CONNECTIONS 20";
    run(&mut admin, &format!("{create}; GRANT ALL ON *.* TO limited WITH GRANT OPTION")).await;
    let section = section(&url_as(&database, "limited"));
    doctor(&section).passes().has("note", "allows the service account 20 connections");
    let proxy = start(&section).unwrap();
    rollback_works(&mut app(Kind::Maria, port(&proxy)).await).await;
    drop(proxy);
    run(&mut admin, "ALTER USER limited WITH MAX_USER_CONNECTIONS 4").await;
    doctor(&section).has("FAIL", "allows the service account 4 connections");
}

#[tokio::test]
#[ignore = "full tier"]
async fn the_service_account_may_use_ed25519_or_parsec() {
    let plugins = ["--plugin-load-add=auth_ed25519", "--plugin-load-add=auth_parsec"];
    let database = Database::start_release(Release::Maria118, &plugins).unwrap();
    let mut admin = create_shop(&database).await;
    let create =
        |plugin| format!("CREATE OR REPLACE USER signer IDENTIFIED VIA {plugin} USING PASSWORD('secret')");
    let section = section(&url_as(&database, "signer"));
    let mut proxy = None;
    for plugin in ["ed25519", "parsec"] {
        run(&mut admin, &format!("{}; GRANT ALL ON *.* TO signer WITH GRANT OPTION", create(plugin))).await;
        doctor(&section).passes();
        doctor(&section.replace(":secret@", ":wrong@")).has("FAIL", "Access denied");
        let proxy = proxy.get_or_insert_with(|| start(&section).unwrap());
        proxy.restart().unwrap();
        rollback_works(&mut app(Kind::Maria, port(proxy)).await).await;
    }
}
