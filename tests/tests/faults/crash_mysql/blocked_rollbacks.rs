//! An operator's resolution of a blocked branch survives crashes.

use crate::crash_mysql::bank::Bank;
use atone_tests::fixture::{Fixture, Schema};
use atone_tests::servers::{Durability, Kind};
use atone_tests::{sql, wait};
use mysql_async::prelude::Queryable;
use serde_json::json;

const SCHEMA: &str = "shop_resolved";
const TABLE: &str = "CREATE TABLE t (id INT PRIMARY KEY, v INT);
INSERT INTO t VALUES (1, 10), (2, 20);
";

fn schema(fixture: &Fixture) -> Schema<'_> {
    Schema::new(fixture, SCHEMA)
}

/// Creates a blocked transaction, and returns its xid and its only branch.
async fn blocked(schema: &Schema<'_>, kind: Kind) -> (String, String) {
    let mut app = schema.app(kind).await;
    let xid = sql::begin(&mut app).await.unwrap();
    app.query_drop("UPDATE t SET v = v + 1").await.unwrap();
    let mut outsider = schema.direct(kind).await;
    outsider.query_drop("UPDATE t SET v = 99 WHERE id = 1").await.unwrap();
    assert_eq!(sql::rollback(&mut app).await.unwrap(), "blocked", "{kind:?}");
    let (_, body) = schema.fixture.api().transaction(&xid).unwrap();
    (xid, body["branches"][0]["branch"].as_str().unwrap().to_owned())
}

/// The proxy dies during the resolution, just before or just after its local commit. The coordinator then dies before
/// the proxy is back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn a_resolution_survives_proxy_and_coordinator_crashes() {
    let bank = &mut Bank::open(Durability::Lazy).await.expect("the servers start");
    for (kind, how, place) in [
        (Kind::MySql, "restore", "proxy.phase_two_before_commit"),
        (Kind::Maria, "restore", "proxy.phase_two_after_commit"),
        (Kind::Maria, "keep-current", "proxy.phase_two_before_commit"),
        (Kind::MySql, "keep-current", "proxy.phase_two_after_commit"),
    ] {
        let reported = format!("{kind:?}, {how}, {place}");
        schema(&bank.fixture).prepare(kind, TABLE).await.unwrap();
        let before = schema(&bank.fixture).dump(kind).await;
        let (xid, branch) = blocked(&schema(&bank.fixture), kind).await;
        let strange = schema(&bank.fixture).dump(kind).await;
        bank.fixture.proxy.restart_with(&format!("{place}=abort")).unwrap();
        let api = bank.fixture.api();
        let page = format!("/v1/transactions/{xid}/branches/{branch}/resolve");
        let asked = tokio::task::spawn_blocking(move || {
            api.post(&page, &json!({ "how": how, "by": "anna", "reason": "counted by hand" }))
        });
        bank.fixture.proxy.wait_for_end().unwrap_or_else(|error| panic!("{reported}: {error}"));
        let right = if how == "restore" { &before } else { &strange };
        let left = if place.ends_with("before_commit") { &strange } else { right };
        assert_eq!(&schema(&bank.fixture).dump(kind).await, left, "{reported}: nothing is half done");
        bank.fixture.coordinator.restart().unwrap();
        // The reply may be lost with the coordinator.
        let _ = asked.await.expect("the request does not panic");
        let (_, body) = bank.fixture.api().transaction(&xid).unwrap();
        let word = if how == "restore" { "restoring" } else { "keeping" };
        assert_eq!(body["branches"][0]["status"], word, "{reported}: {body}");
        bank.fixture.proxy.restart().unwrap();
        assert_eq!(schema(&bank.fixture).wait_until_idle(&xid).await, "rolled_back", "{reported}");
        assert_eq!(&schema(&bank.fixture).dump(kind).await, right, "{reported}");
        wait::until("the rows are free", async || {
            let locks = bank.fixture.api().locks("limit=10").map_err(|error| error.to_string())?;
            if locks.is_empty() { Ok(()) } else { Err(format!("{locks:?}")) }
        })
        .await;
    }
}
