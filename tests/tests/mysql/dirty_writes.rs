//! A row changed without the proxy: the rollback blocks, keeps its locks and reports the row until an
//! operator fixes it.

use crate::case::schema;
use atone_tests::api::atone;
use atone_tests::servers::Kind;
use atone_tests::wait;
use mysql_async::prelude::Queryable;

const TABLES: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT);
INSERT INTO t VALUES (1, 10), (2, 20);
";

#[tokio::test]
async fn a_dirty_row_blocks_until_it_is_fixed() {
    let schema = schema("dirty", TABLES).await;
    let api = schema.fixture.api();
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.tagging(kind).await;
        let xid = conn.begin_global().await.unwrap();
        conn.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        let mut outsider = schema.direct(kind).await;
        outsider.query_drop("UPDATE t SET v = 99 WHERE id = 1").await.unwrap();
        assert_eq!(conn.roll_back_global().await.unwrap(), "blocked", "{kind:?}");

        let (_, body) = api.transaction(&xid).unwrap();
        assert_eq!(body["status"], "blocked", "{body}");
        let branch = &body["branches"][0];
        assert_eq!(branch["status"], "blocked", "{body}");
        assert_eq!(branch["resource"], kind.resource());
        assert!(branch["reason"].as_str().is_some_and(|reason| !reason.is_empty()), "{body}");
        assert!(
            !api.locks(&format!("xid={xid}")).unwrap().is_empty(),
            "a blocked transaction keeps its locks"
        );
        let (code, shown, _) = atone(&schema.fixture.coordinator.url(), &["tx", "show", &xid]).unwrap();
        assert!(code == 0 && shown.contains("blocked") && shown.contains(&xid), "{code}\n{shown}");
        let value: Option<i32> = outsider.query_first("SELECT v FROM t WHERE id = 1").await.unwrap();
        assert_eq!(value, Some(99), "the stranger's value stays");

        outsider.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        wait::until("the rollback completes after the fix", async || {
            let (_, body) = api.rollback(&xid).map_err(|error| error.to_string())?;
            if body["status"] == "rolled_back" { Ok(()) } else { Err(body.to_string()) }
        })
        .await;
        assert_eq!(schema.dump(kind).await, before);
        assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
    }
}

#[tokio::test]
async fn an_already_restored_row_is_not_dirty() {
    let schema = schema("dirty_undone", TABLES).await;
    for kind in Kind::mysql_servers() {
        let before = schema.dump(kind).await;
        let mut conn = schema.tagging(kind).await;
        let xid = conn.begin_global().await.unwrap();
        conn.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        conn.query_drop("INSERT INTO t VALUES (3, 30)").await.unwrap();
        conn.query_drop("DELETE FROM t WHERE id = 2").await.unwrap();
        let mut outsider = schema.direct(kind).await;
        outsider.query_drop("UPDATE t SET v = 10 WHERE id = 1").await.unwrap();
        outsider.query_drop("DELETE FROM t WHERE id = 3").await.unwrap();
        outsider.query_drop("INSERT INTO t VALUES (2, 20)").await.unwrap();
        assert_eq!(conn.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump(kind).await, before);
        schema.wait_until_idle(&xid).await;
    }
}

#[tokio::test]
async fn deleted_and_reinserted_rows_are_dirty() {
    let schema = schema("dirty_gone", TABLES).await;
    let api = schema.fixture.api();
    for kind in Kind::mysql_servers() {
        for (write, behind, fix) in [
            (
                "UPDATE t SET v = 11 WHERE id = 1",
                "DELETE FROM t WHERE id = 1",
                "INSERT INTO t VALUES (1, 11)",
            ),
            ("DELETE FROM t WHERE id = 2", "INSERT INTO t VALUES (2, 21)", "DELETE FROM t WHERE id = 2"),
            (
                "INSERT INTO t VALUES (3, 30)",
                "UPDATE t SET v = 31 WHERE id = 3",
                "UPDATE t SET v = 30 WHERE id = 3",
            ),
        ] {
            let before = schema.dump(kind).await;
            let mut conn = schema.tagging(kind).await;
            let xid = conn.begin_global().await.unwrap();
            conn.query_drop(write).await.unwrap();
            let mut outsider = schema.direct(kind).await;
            outsider.query_drop(behind).await.unwrap();
            assert_eq!(conn.roll_back_global().await.unwrap(), "blocked", "{kind:?}: {write}, {behind}");
            outsider.query_drop(fix).await.unwrap();
            wait::until("the rollback completes after the fix", async || {
                let (_, body) = api.rollback(&xid).map_err(|error| error.to_string())?;
                if body["status"] == "rolled_back" { Ok(()) } else { Err(body.to_string()) }
            })
            .await;
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: {write}, {behind}");
        }
    }
}

/// If the table was altered, the rollback either blocks or restores the rows exactly.
#[tokio::test]
async fn a_table_that_changed_in_between() {
    let schema = schema("dirty_shape", TABLES).await;
    let api = schema.fixture.api();
    for kind in Kind::mysql_servers() {
        for (change, back, word) in [
            ("ALTER TABLE t DROP COLUMN v", None, "column v"),
            ("ALTER TABLE t RENAME COLUMN v TO w", Some("ALTER TABLE t RENAME COLUMN w TO v"), "column v"),
            ("ALTER TABLE t MODIFY v VARCHAR(20)", Some("ALTER TABLE t MODIFY v INT"), "column v"),
            ("RENAME TABLE t TO t2", Some("RENAME TABLE t2 TO t"), "no longer exists"),
            ("DROP TABLE t", None, "no longer exists"),
        ] {
            schema.prepare(kind, TABLES).await.unwrap();
            let before = schema.dump(kind).await;
            let mut app = schema.tagging(kind).await;
            let xid = app.begin_global().await.unwrap();
            app.query_drop("BEGIN").await.unwrap();
            app.query_drop("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
            app.query_drop("DELETE FROM t WHERE id = 2").await.unwrap();
            app.query_drop("COMMIT").await.unwrap();
            let mut outsider = schema.direct(kind).await;
            outsider.query_drop(change).await.unwrap();
            let strange = schema.dump(kind).await;
            assert_eq!(app.roll_back_global().await.unwrap(), "blocked", "{kind:?}: {change}");
            let (_, body) = api.transaction(&xid).unwrap();
            let branch = &body["branches"][0];
            assert!(branch["reason"].as_str().unwrap().contains(word), "{kind:?}: {change}: {body}");

            let page =
                format!("/v1/transactions/{xid}/branches/{}/resolve", branch["branch"].as_str().unwrap());
            // A forced restore skips a missing column. Otherwise it fails too.
            if !change.contains("COLUMN") {
                let force = serde_json::json!({ "how": "restore", "by": "anna", "reason": "it was so" });
                let (code, answer) = api.post(&page, &force).unwrap();
                assert!(
                    code == 409 && answer.to_string().contains(word),
                    "{kind:?}: {change}: {code} {answer}"
                );
            }
            assert_eq!(schema.dump(kind).await, strange, "{kind:?}: {change}");
            let Some(back) = back else {
                let keep = serde_json::json!({ "how": "keep-current", "by": "anna", "reason": "it is gone" });
                assert_eq!(api.post(&page, &keep).unwrap().0, 200);
                assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
                assert_eq!(schema.dump(kind).await, strange, "{kind:?}: {change}");
                continue;
            };
            outsider.query_drop(back).await.unwrap();
            wait::until("the rollback completes after the fix", async || {
                let (_, body) = api.rollback(&xid).map_err(|error| error.to_string())?;
                if body["status"] == "rolled_back" { Ok(()) } else { Err(format!("{change}: {body}")) }
            })
            .await;
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: {change}");
        }
    }
}

/// ENUM and SET values are stored as numbers, which change meaning when the labels are reordered.
#[tokio::test]
async fn labels_in_another_order_are_another_type_and_more_labels_are_not() {
    const LABELLED: &str = "CREATE TABLE t (id INT PRIMARY KEY, e ENUM('new','it''s \\\\ paid') NOT NULL, s SET('a','b'), v INT);
INSERT INTO t VALUES (1, 'new', 'a,b', 0), (2, 'it''s \\\\ paid', 'b', 0);
";
    let schema = schema("dirty_labels", LABELLED).await;
    let api = schema.fixture.api();
    for kind in Kind::mysql_servers() {
        for (change, blocks) in [
            ("ALTER TABLE t MODIFY e ENUM('it''s \\\\ paid','new') NOT NULL", true),
            ("ALTER TABLE t MODIFY s SET('b','a')", true),
            (
                "ALTER TABLE t MODIFY e ENUM('new','it''s \\\\ paid','sent') NOT NULL, MODIFY s SET('a','b','c')",
                false,
            ),
        ] {
            for write in ["DELETE FROM t", "UPDATE t SET v = 1"] {
                schema.prepare(kind, LABELLED).await.unwrap();
                let before = schema.dump(kind).await;
                let mut app = schema.tagging(kind).await;
                let xid = app.begin_global().await.unwrap();
                app.query_drop(write).await.unwrap();
                schema.direct(kind).await.query_drop(change).await.unwrap();
                let status = app.roll_back_global().await.unwrap();
                assert_eq!(
                    status,
                    if blocks { "blocked" } else { "rolled_back" },
                    "{kind:?}: {change}: {write}"
                );
                if blocks {
                    let (_, body) = api.transaction(&xid).unwrap();
                    let branch = &body["branches"][0];
                    assert!(branch["reason"].as_str().unwrap().contains("was changed or dropped"), "{body}");
                    let page =
                        format!("/v1/transactions/{xid}/branches/{}", branch["branch"].as_str().unwrap());
                    // The values are shown with their original labels.
                    let (_, rows) = api.get(&format!("{page}/rows")).unwrap();
                    let columns = &rows["rows"][1]["columns"];
                    assert_eq!(columns[1]["before"], "'it's \\ paid'", "{kind:?}: {rows}");
                    assert_eq!(rows["rows"][0]["columns"][2]["before"], "'a,b'", "{kind:?}: {rows}");
                    let keep = serde_json::json!({ "how": "keep-current", "by": "anna", "reason": "a test" });
                    assert_eq!(api.post(&format!("{page}/resolve"), &keep).unwrap().0, 200);
                } else {
                    let now = schema.dump(kind).await;
                    assert_eq!(
                        now.replace(",sent", ""),
                        before.replace(",sent", ""),
                        "{kind:?}: {change}: {write}"
                    );
                }
                schema.wait_until_idle(&xid).await;
            }
        }
    }
}

/// A row is identified by key comparison. After a collation change it must not be treated as deleted.
#[tokio::test]
async fn a_changed_key_collation_is_not_a_missing_row() {
    const KEYED: &str =
        "CREATE TABLE t (id VARCHAR(20) CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci PRIMARY KEY, v INT);
INSERT INTO t VALUES ('One', 1);
";
    let schema = schema("dirty_collation", KEYED).await;
    let api = schema.fixture.api();
    for kind in Kind::mysql_servers() {
        for write in [
            "INSERT INTO t VALUES ('Two', 2)",
            "UPDATE t SET v = 9 WHERE id = 'one'",
            "UPDATE t SET id = 'Zwei' WHERE id = 'one'",
        ] {
            schema.prepare(kind, KEYED).await.unwrap();
            let before = schema.dump(kind).await;
            let mut app = schema.tagging(kind).await;
            let xid = app.begin_global().await.unwrap();
            app.query_drop(write).await.unwrap();
            let mut outsider = schema.direct(kind).await;
            let change = |collation: &str| {
                format!("ALTER TABLE t MODIFY id VARCHAR(20) CHARACTER SET utf8mb4 COLLATE {collation}")
            };
            outsider.query_drop(change("utf8mb4_bin")).await.unwrap();
            assert_eq!(app.roll_back_global().await.unwrap(), "blocked", "{kind:?}: {write}");
            let (_, body) = api.transaction(&xid).unwrap();
            let branch = &body["branches"][0];
            assert!(branch["reason"].as_str().unwrap().contains("compare"), "{kind:?}: {write}: {body}");
            let page = format!("/v1/transactions/{xid}/branches/{}/rows", branch["branch"].as_str().unwrap());
            let (_, rows) = api.get(&page).unwrap();
            assert!(rows["trouble"].as_str().unwrap().contains("compare"), "{kind:?}: {write}: {rows}");
            outsider.query_drop(change("utf8mb4_general_ci")).await.unwrap();
            assert_eq!(api.rollback(&xid).unwrap().1["status"], "rolled_back", "{kind:?}: {write}");
            assert_eq!(schema.dump(kind).await, before, "{kind:?}: {write}");
            schema.wait_until_idle(&xid).await;
        }
    }
}
