//! `atone check` names the tables and statements that a global transaction then refuses.

use crate::shop::Shop;
use atone_tests::api::atone;
use atone_tests::servers::Kind;
use serde_json::{Value, json};

async fn check(kind: Kind, tables: &[&str]) {
    let mut shop = Shop::start(kind).await;
    let config = shop.proxy.config().display().to_string();
    let run = |more: &[&str]| {
        atone("http://127.0.0.1:1", &[&["check", "--config", &config], more].concat()).unwrap()
    };
    let (code, report, _) = run(&[]);
    assert!(code == 0 && report.contains("1 of 1 tables are fully protected"), "{report}");

    let mut owner = if kind.is_postgres() { shop.direct().await } else { shop.admin().await };
    for statement in tables
        .iter()
        .chain(&["INSERT INTO child VALUES (1, 1)", "CREATE TABLE qrtz_locks (id INT PRIMARY KEY)"])
    {
        owner.query(statement).await.expect(statement);
    }
    shop.restart_with("exclude_tables = [\"log\", \"missing\"]");
    let (code, report, _) = run(&[]);
    assert!(
        code == 1 && report.contains("shop.t: DELETE\n      why: ") && report.contains("named missing"),
        "{report}"
    );
    assert!(report.contains("add shop.qrtz_locks to exclude_tables"), "{report}");
    let (code, report, _) = run(&["--json"]);
    let report: Value = serde_json::from_str(&report).unwrap();
    let gaps = report["databases"][0]["gaps"].as_array().unwrap();
    // A table has one gap for each reason.
    let found = Vec::from_iter(gaps.iter().flat_map(|gap| {
        gap["statements"].as_array().unwrap().iter().map(|statement| json!([gap["table"], statement]))
    }));
    let expected =
        [["shop.child", "INSERT"], ["shop.child", "UPDATE"], ["shop.child", "DELETE"], ["shop.t", "DELETE"]]
            .map(|pair| json!(pair));
    assert_eq!((code, &found[..]), (1, &expected[..]), "{report:#}");

    let (mut app, _) = shop.global().await;
    for (gap, write) in
        [(&gaps[0], "INSERT INTO child VALUES (2, 2)"), (&gaps[gaps.len() - 1], "DELETE FROM t WHERE id = 1")]
    {
        let (_, message) = app.query(write).await.expect_err(write);
        let why = gaps[0]["reason"].as_str().unwrap();
        assert!(message.contains(why) && message.contains(gap["fix"].as_str().unwrap()), "{message}: {gap}");
    }
    for write in ["UPDATE t SET v = 0", "INSERT INTO log VALUES (1)", "INSERT INTO no_key VALUES (1)"] {
        app.query(write).await.expect(write);
    }
}

const CHILD: &str = "CREATE TABLE child (id INT PRIMARY KEY, t_id INT, FOREIGN KEY (t_id) REFERENCES t (id) ON DELETE CASCADE)";
const NO_KEY: &str = "CREATE TABLE no_key (a INT)";

#[tokio::test]
#[ignore = "extended tier"]
async fn on_mysql() {
    // The undo of an INSERT is a DELETE, and the other way round, so one trigger refuses both.
    let [on_delete, on_update] = ["DELETE", "UPDATE"].map(|event| {
        format!("CREATE TRIGGER on_{event} AFTER {event} ON child FOR EACH ROW INSERT INTO no_key VALUES (1)")
    });
    let log = "CREATE TABLE log (a INT) ENGINE = MyISAM";
    check(Kind::MySql, &["USE shop", CHILD, NO_KEY, &on_delete, &on_update, log]).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn on_postgres() {
    let unlogged = "ALTER TABLE child SET UNLOGGED";
    check(Kind::Pg15, &[CHILD, unlogged, NO_KEY, "CREATE UNLOGGED TABLE log (a INT)"]).await;
}

async fn id_tables_are_suggested(kind: Kind) {
    let mut shop = Shop::start(kind).await;
    let mut owner = if kind.is_postgres() { shop.direct().await } else { shop.admin().await };
    for (name, columns) in [
        ("leaf_alloc", "biz_tag VARCHAR(128) PRIMARY KEY, max_id BIGINT, step INT"),
        ("tiny_id_info", "id BIGINT PRIMARY KEY, biz_type VARCHAR(63), max_id BIGINT, step INT, delta INT"),
        ("renamed", "biz_tag VARCHAR(128) PRIMARY KEY, MAX_ID BIGINT, STEP INT, random_step INT"),
        ("workflow", "id INT PRIMARY KEY, step INT"),
    ] {
        owner.query(&format!("CREATE TABLE shop.{name} ({columns})")).await.expect(name);
    }
    let suggested = |shop: &Shop| {
        let config = shop.proxy.config().display().to_string();
        let (_, report, _) = atone("http://127.0.0.1:1", &["check", "--json", "--config", &config]).unwrap();
        let report: Value = serde_json::from_str(&report).unwrap();
        let suggestions = report["databases"][0]["suggested_excluded"].as_array().unwrap();
        Vec::from_iter(suggestions.iter().map(|suggestion| suggestion["table"].clone()))
    };
    assert_eq!(suggested(&shop), ["shop.renamed"]);
    shop.restart_with("exclude_sequence_tables = false\nexclude_tables = [\"leaf_alloc\", \"renamed\"]");
    assert_eq!(suggested(&shop), ["shop.tiny_id_info"]);
}

#[tokio::test]
#[ignore = "extended tier"]
async fn id_tables_on_mysql() {
    id_tables_are_suggested(Kind::MySql).await;
}

#[tokio::test]
#[ignore = "extended tier"]
async fn id_tables_on_postgres() {
    id_tables_are_suggested(Kind::Pg15).await;
}
