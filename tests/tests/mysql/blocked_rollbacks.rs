//! A blocked rollback shows its rows' before, after and current values. An operator resolves it in one of
//! three ways.

use crate::case::{both, schema};
use atone_tests::api::atone;
use atone_tests::fixture::Schema;
use atone_tests::servers::Kind;
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;
use serde_json::{Value, json};

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT, s VARCHAR(200) CHARACTER SET latin1, b VARBINARY(200), at TIMESTAMP(3) NULL, u INT UNIQUE);
INSERT INTO t VALUES (1, 10, 'one', x'00ff', '2024-02-29 12:00:00.5', 100), (2, 20, NULL, NULL, NULL, 200), (3, 30, 'three', '', NULL, 300);
INSERT INTO t VALUES (4, 40, 'four', '', NULL, 400);
";

/// A transaction whose only branch is blocked: its xid and the branch.
async fn blocked(schema: &Schema<'_>, kind: Kind, writes: &[&str], behind: &[&str]) -> (String, String) {
    let mut app = schema.tagging(kind).await;
    let xid = app.begin_global().await.unwrap();
    app.query_drop("BEGIN").await.unwrap();
    for write in writes {
        app.query_drop(*write).await.unwrap();
    }
    app.query_drop("COMMIT").await.unwrap();
    let mut outsider = schema.direct(kind).await;
    for behind in behind {
        outsider.query_drop(*behind).await.unwrap();
    }
    assert_eq!(app.roll_back_global().await.unwrap(), "blocked", "{kind:?}: {writes:?}, {behind:?}");
    (xid.clone(), branch(schema, &xid, kind))
}

/// The blocked branch of a transaction on this server.
fn branch(schema: &Schema<'_>, xid: &str, kind: Kind) -> String {
    let (_, body) = schema.fixture.api().transaction(xid).unwrap();
    let branches = body["branches"].as_array().unwrap();
    let found = branches.iter().find(|b| b["resource"] == kind.resource() && b["status"] == "blocked");
    found.unwrap_or_else(|| panic!("{body}"))["branch"].as_str().unwrap().to_owned()
}

/// Runs `atone tx resolve` and returns the exit code and output.
fn resolve(schema: &Schema<'_>, xid: &str, branch: &str, way: &str) -> (i32, String) {
    let args = ["tx", "resolve", xid, "--branch", branch, way, "--reason", "counted by hand", "--by", "anna"];
    let (code, out, err) = atone(&schema.fixture.coordinator.url(), &args).unwrap();
    (code, out + &err)
}

fn rows(schema: &Schema<'_>, xid: &str, branch: &str, query: &str) -> Value {
    let page = format!("/v1/transactions/{xid}/branches/{branch}/rows{query}");
    let (code, body) = schema.fixture.api().get(&page).unwrap();
    assert_eq!(code, 200, "{body}");
    body
}

/// A row's columns, as [before, after, current].
fn column(row: &Value, name: &str) -> Value {
    let columns = row["columns"].as_array().unwrap();
    let column = columns.iter().find(|column| column["column"] == name).unwrap();
    json!([column["before"], column["after"], column["current"], column["differs"]])
}

#[tokio::test]
async fn before_after_and_current_values_are_shown() {
    let schema = schema("resolved_rows", TABLES).await;
    for kind in Kind::mysql_servers() {
        schema.prepare(kind, TABLES).await.unwrap();
        let long = format!("UPDATE t SET s = '{}', b = REPEAT(x'ab', 99) WHERE id = 3", "x".repeat(199));
        let writes = [
            "UPDATE t SET v = 11, s = 'é\\n', b = NULL, at = '2024-03-01 00:00:00' WHERE id = 1",
            "DELETE FROM t WHERE id = 2",
            &long,
            "UPDATE t SET v = 41 WHERE id = 4",
            "INSERT INTO t VALUES (5, 50, '', '', NULL, 500)",
        ];
        let behind = [
            "UPDATE t SET v = 99, s = NULL WHERE id = 1",
            "INSERT INTO t VALUES (2, 21, 'again', NULL, NULL, 200)",
            "DELETE FROM t WHERE id = 3",
            "DELETE FROM t WHERE id = 5",
        ];
        let (xid, b) = blocked(&schema, kind, &writes, &behind).await;
        let page = rows(&schema, &xid, &b, "");
        let counts =
            ["in_the_way", "as_left", "as_before", "unknown", "more"].map(|count| page[count].clone());
        assert_eq!(counts, [3, 1, 1, 0, 0].map(Value::from), "{kind:?}: {page}");
        let shown = page["rows"].as_array().unwrap();
        let heads: Vec<_> = shown.iter().map(|row| (&row["key"], row["state"].as_str().unwrap())).collect();
        let (one, two, three) = (json!("1"), json!("2"), json!("3"));
        assert_eq!(heads, [(&one, "changed"), (&two, "inserted"), (&three, "deleted")], "{kind:?}");
        assert!(shown.iter().all(|row| row["table"] == "shop_resolved_rows.t"), "{page}");
        assert_eq!(column(&shown[0], "v"), json!(["10", "11", "99", true]), "{kind:?}");
        assert_eq!(column(&shown[0], "s"), json!(["'one'", "'é '", null, true]), "{kind:?}");
        assert_eq!(column(&shown[0], "b"), json!(["x'00ff'", null, null, false]), "{kind:?}");
        let at = column(&shown[0], "at");
        assert_eq!(at[0], "'2024-02-29 12:00:00.500'", "{kind:?}: {at}");
        assert_eq!(column(&shown[1], "s"), json!([null, null, "'again'", true]), "{kind:?}");
        // A missing row differs from NULL.
        assert!(
            shown[1]["columns"][0].get("after").is_none() && shown[2]["columns"][0].get("current").is_none()
        );
        let long = column(&shown[2], "s");
        assert_eq!(long[1], format!("'{}…' (199 characters)", "x".repeat(120)), "{kind:?}");
        let bytes = column(&shown[2], "b");
        assert!(bytes[1].as_str().unwrap().ends_with("ab…' (99 bytes)"), "{kind:?}: {bytes}");

        assert_eq!(rows(&schema, &xid, &b, "?limit=1")["more"], 2);
        let all = rows(&schema, &xid, &b, "?all=true");
        assert_eq!(all["rows"].as_array().unwrap().len(), 5, "{all}");
        assert_eq!(column(&all["rows"][3], "v"), json!(["40", "41", "41", false]));

        let server = schema.fixture.coordinator.url();
        let (code, out, _) = atone(&server, &["tx", "show", &xid]).unwrap();
        let lines: Vec<String> =
            out.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        for wanted in [
            "3 rows with a dirty write, 1 row as the branch left them, 1 row as before the branch",
            "shop_resolved_rows.t 1 was changed by someone else",
            "* v 10 11 99",
            "* s 'one' 'é ' NULL",
            "id 3 3 -",
        ] {
            assert!(
                code == 0 && lines.iter().any(|line| line == wanted),
                "{kind:?}: no '{wanted}' in\n{out}"
            );
        }
        let (_, out, _) = atone(&server, &["tx", "show", &xid, "--rows", "2"]).unwrap();
        assert!(out.contains("and 1 more"), "{out}");

        // The recorded values are shown even if the table was altered.
        let mut outsider = schema.direct(kind).await;
        outsider.query_drop("ALTER TABLE t DROP COLUMN s").await.unwrap();
        let page = rows(&schema, &xid, &b, "");
        assert_eq!((&page["unknown"], &page["in_the_way"]), (&json!(5), &json!(0)), "{page}");
        assert!(page["trouble"].as_str().unwrap().contains("column s was changed or dropped"), "{page}");
        assert_eq!(column(&page["rows"][0], "v"), json!(["10", "11", null, false]));
        assert_eq!(resolve(&schema, &xid, &b, "--keep-current").0, 0);
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
    }
}

/// A branch's writes, and the dirty write that bypasses the proxy.
const CASES: [(&[&str], &[&str]); 8] = [
    (&["UPDATE t SET v = 11 WHERE id = 1"], &["UPDATE t SET v = 99, s = 'x' WHERE id = 1"]),
    (&["UPDATE t SET v = 11 WHERE id = 1"], &["DELETE FROM t WHERE id = 1"]),
    (&["DELETE FROM t WHERE id = 2"], &["INSERT INTO t VALUES (2, 21, 'again', NULL, NULL, 210)"]),
    (
        &["INSERT INTO t VALUES (5, 50, NULL, NULL, NULL, 500)"],
        &["UPDATE t SET v = 51, u = NULL WHERE id = 5"],
    ),
    (&["UPDATE t SET id = 9 WHERE id = 1"], &["UPDATE t SET v = 99 WHERE id = 9"]),
    (
        &["UPDATE t SET id = 9 WHERE id = 1"],
        &["INSERT INTO t VALUES (1, 77, NULL, NULL, NULL, NULL)", "UPDATE t SET v = 99 WHERE id = 9"],
    ),
    (
        &[
            "UPDATE t SET v = 11 WHERE id = 1",
            "UPDATE t SET v = 12 WHERE id = 1",
            "DELETE FROM t WHERE id = 3",
        ],
        &["UPDATE t SET v = 99 WHERE id = 1"],
    ),
    (
        &[
            "UPDATE t SET u = 0 WHERE id = 1",
            "UPDATE t SET u = 100 WHERE id = 2",
            "UPDATE t SET u = 200 WHERE id = 1",
        ],
        &["UPDATE t SET v = 99, u = 101 WHERE id = 2"],
    ),
];

/// For each case, the part of its dirty write that concerns only columns which the branch has not changed.
const KEPT: [Option<&str>; 8] = [
    Some("UPDATE t SET s = 'x' WHERE id = 1"),
    None,
    None,
    None,
    Some("UPDATE t SET v = 99 WHERE id = 1"),
    None,
    None,
    Some("UPDATE t SET v = 99 WHERE id = 2"),
];

#[tokio::test]
async fn restore_overwrites_what_the_branch_has_changed() {
    for ((writes, behind), kept) in CASES.into_iter().zip(KEPT) {
        let schema = schema("resolved_restore", TABLES).await;
        for kind in Kind::mysql_servers() {
            if let Some(kept) = kept {
                schema.direct(kind).await.query_drop(kept).await.unwrap();
            }
            let expected = schema.dump(kind).await;
            schema.prepare(kind, TABLES).await.unwrap();
            let (xid, b) = blocked(&schema, kind, writes, behind).await;
            let (code, out) = resolve(&schema, &xid, &b, "--restore");
            assert!(
                code == 0 && out.contains("is done (restore)"),
                "{kind:?}: {writes:?}, {behind:?}: {out}"
            );
            assert_eq!(schema.dump(kind).await, expected, "{kind:?}: {writes:?}, {behind:?}");
            assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
        }
    }
}

#[tokio::test]
async fn keep_leaves_all_rows_of_the_branch() {
    for (writes, behind) in CASES {
        let schema = schema("resolved_keep", TABLES).await;
        for kind in Kind::mysql_servers() {
            let (xid, b) = blocked(&schema, kind, writes, behind).await;
            let strange = schema.dump(kind).await;
            let (code, out) = resolve(&schema, &xid, &b, "--keep-current");
            assert!(code == 0 && out.contains("is done (keep-current)"), "{kind:?}: {out}");
            assert_eq!(schema.dump(kind).await, strange, "{kind:?}: {writes:?}, {behind:?}");
            assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
            let (_, body) = schema.fixture.api().transaction(&xid).unwrap();
            assert!(body.to_string().contains("keep-current by anna: counted by hand"), "{body}");
            // Its locks are released.
            let mut app = schema.tagging(kind).await;
            app.begin_global().await.unwrap();
            app.query_drop("UPDATE t SET v = v + 1").await.unwrap();
            assert_eq!(app.commit_global().await.unwrap(), "committed");
        }
    }
}

#[tokio::test]
async fn retry_succeeds_only_after_the_row_is_fixed() {
    let schema = schema("resolved_retry", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let (writes, behind) = (["UPDATE t SET v = 11 WHERE id = 1"], ["UPDATE t SET v = 99 WHERE id = 1"]);
        let (xid, b) = blocked(&schema, kind, &writes, &behind).await;
        let (code, out) = resolve(&schema, &xid, &b, "--retry");
        assert!(code == 1 && out.contains("was changed by someone else (v)"), "{kind:?}: {out}");
        assert!(!schema.fixture.api().locks(&format!("xid={xid}")).unwrap().is_empty(), "it keeps its locks");
        let mut outsider = schema.direct(kind).await;
        outsider.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        let (code, out) = resolve(&schema, &xid, &b, "--retry");
        assert!(code == 0 && out.contains("is done (retry)"), "{kind:?}: {out}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
        let (code, out) = resolve(&schema, &xid, &b, "--restore");
        assert!(code == 1 && out.contains("already done"), "{kind:?}: {out}");
        let (_, audit, _) = atone(&schema.fixture.coordinator.url(), &["audit", "--xid", &xid]).unwrap();
        let deeds: Vec<_> = audit.lines().skip(1).collect();
        assert!(
            deeds.len() == 3 && deeds[1].contains("resolve retry") && deeds[1].contains("anna"),
            "{audit}"
        );
    }
}

#[tokio::test]
async fn a_unique_conflict_blocks_restore_without_changes() {
    let schema = schema("resolved_taken", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let writes = ["UPDATE t SET v = 11 WHERE id = 1", "DELETE FROM t WHERE id = 2"];
        let behind =
            ["UPDATE t SET v = 99 WHERE id = 1", "INSERT INTO t VALUES (8, 80, NULL, NULL, NULL, 200)"];
        let (xid, b) = blocked(&schema, kind, &writes, &behind).await;
        let strange = schema.dump(kind).await;
        for _ in 0..2 {
            let (code, out) = resolve(&schema, &xid, &b, "--restore");
            assert!(code == 1 && out.contains("Duplicate entry") && out.contains("1062"), "{kind:?}: {out}");
            assert_eq!(schema.dump(kind).await, strange, "{kind:?}: nothing was changed");
            assert_eq!(schema.fixture.api().status(&xid).unwrap(), "blocked");
        }
        let mut outsider = schema.direct(kind).await;
        outsider.query_drop("DELETE FROM t WHERE id = 8").await.unwrap();
        assert_eq!(resolve(&schema, &xid, &b, "--restore").0, 0);
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
    }
}

#[tokio::test]
#[ignore = "extended tier"]
async fn other_branches_are_still_undone() {
    for way in ["--restore", "--keep-current"] {
        let schema = schema("resolved_others", TABLES).await;
        let before = schema.dump(Kind::Maria).await;
        let before_here = schema.dump(Kind::MySql).await;
        let (mut orders, mut accounts) = both(&schema).await;
        let xid = sql::begin(&mut orders).await.unwrap();
        sql::join(&mut accounts, &xid).await.unwrap();
        // Two branches in this database and one in the other.
        orders.query_drop("UPDATE t SET v = 31 WHERE id = 3").await.unwrap();
        orders.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        accounts.query_drop("UPDATE t SET v = 0").await.unwrap();
        let mut outsider = schema.direct(Kind::MySql).await;
        outsider.query_drop("UPDATE t SET v = 99 WHERE id = 1").await.unwrap();
        assert_eq!(sql::rollback(&mut orders).await.unwrap(), "blocked");
        wait::until("the branch on MariaDB is undone", async || {
            let now = schema.dump(Kind::Maria).await;
            if now == before { Ok(()) } else { Err(now) }
        })
        .await;
        let b = branch(&schema, &xid, Kind::MySql);
        assert_eq!(resolve(&schema, &xid, &b, way).0, 0);
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
        let left: Vec<(i32, i32)> = outsider.query("SELECT id, v FROM t WHERE id IN (1, 3)").await.unwrap();
        // The older branch in this database is undone after it.
        let one = if way == "--restore" { 10 } else { 99 };
        assert_eq!(left, [(1, one), (3, 30)], "{way}");
        assert_eq!(schema.dump(Kind::Maria).await, before, "{way}");
        assert!(way != "--restore" || schema.dump(Kind::MySql).await == before_here);
    }
}

#[tokio::test]
async fn many_and_wide_rows_are_shown_up_to_a_limit() {
    let columns: Vec<String> = (0..50).map(|n| format!("c{n} VARCHAR(200)")).collect();
    let values = vec!["REPEAT('y', 200)"; 50].join(", ");
    let tables = format!(
        "CREATE TABLE many (id INT PRIMARY KEY, v INT);
INSERT INTO many WITH RECURSIVE n AS (SELECT 1 AS id UNION ALL SELECT id + 1 FROM n WHERE id < 900) SELECT id, 0 FROM n;
INSERT INTO many SELECT id + 1000, 0 FROM many;
CREATE TABLE wide (id INT PRIMARY KEY, {});
INSERT INTO wide SELECT id, {values} FROM many WHERE id <= 200;
",
        columns.join(", ")
    );
    let schema = schema("resolved_many", &tables).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let writes = ["UPDATE many SET v = 1"];
        let (xid, b) = blocked(&schema, kind, &writes, &["UPDATE many SET v = 2"]).await;
        for (query, reported) in [("", 20), ("?limit=1", 1), ("?limit=10000", 1000)] {
            let page = rows(&schema, &xid, &b, query);
            assert_eq!(page["rows"].as_array().unwrap().len(), reported, "{kind:?}: {query}");
            assert_eq!(
                (&page["in_the_way"], &page["more"]),
                (&json!(1800), &json!(1800 - reported)),
                "{kind:?}"
            );
        }
        assert_eq!(resolve(&schema, &xid, &b, "--restore").0, 0, "{kind:?}");

        let writes = ["UPDATE wide SET c0 = 'a'"];
        let (xid, b) = blocked(&schema, kind, &writes, &["UPDATE wide SET c0 = 'b'"]).await;
        let page = rows(&schema, &xid, &b, "?limit=1000");
        let reported = page["rows"].as_array().unwrap().len() as u64;
        assert!(
            (10..150).contains(&reported) && page["more"] == 200 - reported,
            "{kind:?}: {reported}, {}",
            page["more"]
        );
        assert!(page.to_string().len() < 4 << 20, "{kind:?}: {}", page.to_string().len());
        assert_eq!(resolve(&schema, &xid, &b, "--restore").0, 0, "{kind:?}");
        assert_eq!(schema.dump(kind).await, before, "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}
