//! A row changed without the proxy: the rollback blocks, keeps its locks and reports the row until an
//! operator fixes it.

use super::case::{TABLE, error_of, schema};
use atone_tests::api::atone;
use atone_tests::servers::Kind;
use atone_tests::wait;

#[tokio::test]
async fn a_dirty_row_blocks_until_it_is_fixed() {
    for kind in Kind::postgres_versions() {
        for (write, behind, fix) in [
            (
                "UPDATE t SET v = 11 WHERE id = 2",
                "UPDATE t SET v = 99 WHERE id = 2",
                "UPDATE t SET v = 11 WHERE id = 2",
            ),
            (
                "UPDATE t SET v = 11 WHERE id = 2",
                "DELETE FROM t WHERE id = 2",
                "INSERT INTO t VALUES (2, 11)",
            ),
            ("DELETE FROM t WHERE id = 2", "INSERT INTO t VALUES (2, 21)", "DELETE FROM t WHERE id = 2"),
            (
                "INSERT INTO t VALUES (4, 30)",
                "UPDATE t SET v = 31 WHERE id = 4",
                "UPDATE t SET v = 30 WHERE id = 4",
            ),
        ] {
            let schema = schema(kind, "dirty", TABLE).await;
            let api = schema.fixture.api();
            let before = schema.dump().await;
            let (mut app, mut outsider) = (schema.raw(true).await.unwrap(), schema.raw(false).await.unwrap());
            let xid = app.begin_global().await.unwrap();
            assert_eq!(error_of(&mut app, write).await, Default::default(), "{kind:?}: {write}");
            outsider.query(behind).await.unwrap();
            let strange = schema.dump().await;
            assert_eq!(app.roll_back_global().await.unwrap(), "blocked", "{kind:?}: {write}, {behind}");
            assert_eq!(schema.dump().await, strange, "{kind:?}: the stranger's change stays");

            let (_, body) = api.transaction(&xid).unwrap();
            let branch = &body["branches"][0];
            assert_eq!(
                (&body["status"], &branch["status"]),
                (&"blocked".into(), &"blocked".into()),
                "{body}"
            );
            assert_eq!(branch["resource"], kind.resource());
            assert!(
                branch["reason"].as_str().is_some_and(|reason| reason.contains("shop_dirty.t")),
                "{body}"
            );
            assert!(!api.locks(&format!("xid={xid}")).unwrap().is_empty(), "{kind:?}: it keeps its locks");
            let (code, shown, _) = atone(&schema.fixture.coordinator.url(), &["tx", "show", &xid]).unwrap();
            assert!(
                code == 0 && shown.contains("blocked") && shown.contains("shop_dirty.t"),
                "{code}\n{shown}"
            );

            outsider.query(fix).await.unwrap();
            wait::until("the rollback completes after the fix", async || {
                let (_, body) = api.rollback(&xid).map_err(|error| error.to_string())?;
                if body["status"] == "rolled_back" { Ok(()) } else { Err(body.to_string()) }
            })
            .await;
            assert_eq!(schema.dump().await, before, "{kind:?}: {write}, {behind}");
            assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
        }
    }
}

#[tokio::test]
async fn an_already_restored_row_is_not_dirty() {
    for kind in Kind::postgres_versions() {
        let schema = schema(kind, "dirty_undone", TABLE).await;
        let before = schema.dump().await;
        let (mut app, mut outsider) = (schema.raw(true).await.unwrap(), schema.raw(false).await.unwrap());
        let xid = app.begin_global().await.unwrap();
        app.query("UPDATE t SET v = 11 WHERE id = 1").await.unwrap();
        app.query("INSERT INTO t VALUES (4, 40)").await.unwrap();
        app.query("DELETE FROM t WHERE id = 2").await.unwrap();
        outsider.query("UPDATE t SET v = 10 WHERE id = 1").await.unwrap();
        outsider.query("DELETE FROM t WHERE id = 4").await.unwrap();
        outsider.query("INSERT INTO t VALUES (2, 20)").await.unwrap();
        assert_eq!(app.roll_back_global().await.unwrap(), "rolled_back", "{kind:?}");
        assert_eq!(schema.dump().await, before, "{kind:?}");
        schema.wait_until_idle(&xid).await;
    }
}

/// If the table was altered, the rollback blocks and reports the change, or restores the rows exactly under
/// the new names and types.
#[tokio::test]
async fn a_table_that_changed_in_between() {
    for kind in Kind::postgres_versions() {
        for (change, back, word) in [
            ("ALTER TABLE t DROP v", None, "column v"),
            ("ALTER TABLE t RENAME v TO w", Some("ALTER TABLE t RENAME w TO v"), "column v"),
            ("ALTER TABLE t ALTER v TYPE smallint", Some("ALTER TABLE t ALTER v TYPE int"), "column v"),
            ("ALTER TABLE t RENAME TO t2", Some("ALTER TABLE t2 RENAME TO t"), "no longer exists"),
            ("DROP TABLE t CASCADE", None, "no longer exists"),
        ] {
            let schema = schema(kind, "dirty_shape", TABLE).await;
            let before = schema.dump().await;
            let (mut app, mut outsider) = (schema.raw(true).await.unwrap(), schema.raw(false).await.unwrap());
            let xid = app.begin_global().await.unwrap();
            for write in ["BEGIN", "UPDATE t SET v = 11 WHERE id = 1", "DELETE FROM t WHERE id = 3", "COMMIT"]
            {
                assert_eq!(
                    error_of(&mut app, write).await,
                    Default::default(),
                    "{kind:?}: {change}: {write}"
                );
            }
            assert_eq!(error_of(&mut outsider, change).await, Default::default(), "{kind:?}: {change}");
            let status = app.roll_back_global().await.unwrap();
            assert!(["rolled_back", "blocked"].contains(&status.as_str()), "{kind:?}: {change}: {status}");
            let branch = schema.fixture.api().transaction(&xid).unwrap().1["branches"][0].clone();
            let exact = ["RENAME", "TYPE"].iter().any(|word| change.contains(word));
            let reported = status == "blocked" && branch["reason"].as_str().unwrap().contains(word);
            assert!(reported || exact && status == "rolled_back", "{kind:?}: {change}: {status}, {branch}");
            let Some(back) = back else {
                let page =
                    format!("/v1/transactions/{xid}/branches/{}/resolve", branch["branch"].as_str().unwrap());
                let keep = serde_json::json!({ "how": "keep-current", "by": "anna", "reason": "it is gone" });
                assert_eq!(schema.fixture.api().post(&page, &keep).unwrap().0, 200, "{kind:?}: {change}");
                assert_eq!(schema.wait_until_idle(&xid).await, "rolled_back");
                continue;
            };
            assert_eq!(error_of(&mut outsider, back).await, Default::default(), "{kind:?}: {back}");
            wait::until("the rollback completes after the fix", async || {
                let (_, body) = schema.fixture.api().rollback(&xid).map_err(|error| error.to_string())?;
                if body["status"] == "rolled_back" { Ok(()) } else { Err(format!("{change}: {body}")) }
            })
            .await;
            assert_eq!(schema.dump().await, before, "{kind:?}: {change}");
        }
    }
}
