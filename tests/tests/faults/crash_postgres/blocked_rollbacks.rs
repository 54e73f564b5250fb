//! An operator's resolution of a blocked branch survives crashes.

use crate::crash_postgres::bank::Bank;
use atone_tests::postgres::{PgFixture, PgSchema};
use atone_tests::servers::Kind;
use serde_json::json;

const NAME: &str = "resolved";
const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 10), (2, 20)";

fn schema(fixture: &PgFixture, kind: Kind) -> PgSchema<'_> {
    PgSchema::new(fixture, kind, NAME)
}

/// Creates a blocked transaction, and returns its xid and its only branch.
async fn blocked(schema: &PgSchema<'_>) -> (String, String) {
    let mut app = schema.raw(true).await.unwrap();
    let xid = app.one("SELECT atone_begin()").await.unwrap();
    app.query("UPDATE t SET v = v + 1").await.unwrap();
    schema.raw(false).await.unwrap().query("UPDATE t SET v = 99 WHERE id = 1").await.unwrap();
    assert_eq!(app.one("SELECT atone_rollback()").await.unwrap(), "blocked");
    let (_, body) = schema.fixture.api().transaction(&xid).unwrap();
    (xid, body["branches"][0]["branch"].as_str().unwrap().to_owned())
}

/// The proxy dies during the resolution, just before or just after its local commit. The coordinator then dies before
/// the proxy is back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn a_resolution_survives_proxy_and_coordinator_crashes() {
    let bank = &mut Bank::open().await.expect("the servers start");
    for (kind, how, place) in [
        (Kind::Pg15, "restore", "proxy.phase_two_before_commit"),
        (Kind::Pg18, "restore", "proxy.phase_two_after_commit"),
        (Kind::Pg18, "keep-current", "proxy.phase_two_before_commit"),
        (Kind::Pg15, "keep-current", "proxy.phase_two_after_commit"),
    ] {
        let reported = format!("{kind:?}, {how}, {place}");
        let before = bank.fixture.schema(kind, NAME, TABLE).await.dump().await;
        let (xid, branch) = blocked(&schema(&bank.fixture, kind)).await;
        let strange = schema(&bank.fixture, kind).dump().await;
        bank.fixture.proxy.restart_with(&format!("{place}=abort")).unwrap();
        let api = bank.fixture.api();
        let page = format!("/v1/transactions/{xid}/branches/{branch}/resolve");
        let asked = tokio::task::spawn_blocking(move || {
            api.post(&page, &json!({ "how": how, "by": "anna", "reason": "counted by hand" }))
        });
        bank.fixture.proxy.wait_for_end().unwrap_or_else(|error| panic!("{reported}: {error}"));
        let right = if how == "restore" { &before } else { &strange };
        let left = if place.ends_with("before_commit") { &strange } else { right };
        assert_eq!(&schema(&bank.fixture, kind).dump().await, left, "{reported}: nothing is half done");
        bank.fixture.coordinator.restart().unwrap();
        // The reply may be lost with the coordinator.
        let _ = asked.await.expect("the request does not panic");
        let (_, body) = bank.fixture.api().transaction(&xid).unwrap();
        let word = if how == "restore" { "restoring" } else { "keeping" };
        assert_eq!(body["branches"][0]["status"], word, "{reported}: {body}");
        bank.fixture.proxy.restart().unwrap();
        assert_eq!(schema(&bank.fixture, kind).wait_until_idle(&xid).await, "rolled_back", "{reported}");
        assert_eq!(&schema(&bank.fixture, kind).dump().await, right, "{reported}");
    }
}
