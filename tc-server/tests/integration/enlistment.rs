//! Leases on the enlisted tables, and begins that do not wait for the log.

use crate::common::*;
use crate::stored_forms::{T0, golden, image, is_read, signed};
use atone_protocol::enlistment::{LeaseRequest, enlisted_name};
use atone_protocol::{Refusal, TxStatus};
use atone_proxy_coordinator_client::CallError;
use atone_tc_server::raft::Image;
use atone_tc_server::state::{Command, EnlistmentChange, Entry};
use std::time::Duration;

fn lease(seen: u64) -> LeaseRequest {
    LeaseRequest { resource: "orders".into(), holder: 7, seen, busy: Vec::new() }
}

#[tokio::test]
async fn a_register_enlists_its_table_and_outlasts_a_dead_holder() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let client = Proxy::new(&running.grpc.to_string(), &["orders"], "p1");
    let client = &client.client;
    let xid = begin(client).await;
    let first = until("a lease is granted", async || client.lease(lease(0)).await.ok()).await;
    assert!(first.tables.is_empty());
    assert_eq!(client.register(register(xid, branch(), &[1], Duration::ZERO)).await, Ok(1));
    let next = until("a new lease is granted", async || client.lease(lease(first.version)).await.ok()).await;
    assert_eq!(next.tables, [enlisted_name(key(1).table())]);
    running.stop().await;
}

#[tokio::test]
async fn an_accepted_begin_is_known_at_once_and_only_to_its_tenant() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let [one, other, foreign] =
        ["a", "a", "b"].map(|tenant| Proxy::for_tenant(&running.grpc.to_string(), None, tenant));
    for proxy in [&one, &other, &foreign] {
        begin(&proxy.client).await;
    }
    for _ in 0..20 {
        let xid = xid();
        one.client.begin_pipelined(xid, "test", LONG).await.unwrap();
        let (status, stolen) = tokio::join!(other.client.status(xid), foreign.client.commit(xid));
        assert_eq!(status, Ok(Some((TxStatus::Active, String::new()))));
        assert_eq!(stolen, Err(CallError::Refused(Refusal::Unknown)));
        let xid = crate::common::xid();
        one.client.begin_pipelined(xid, "test", LONG).await.unwrap();
        assert_eq!(get(&running, &format!("/v1/transactions/{xid}")).await.1["status"], "active");
    }
    running.stop().await;
}

#[test]
fn enlistments_in_version_5_are_read_for_ever() {
    let changes = [
        EnlistmentChange::Lease(7),
        EnlistmentChange::Lease(8),
        EnlistmentChange::Enlist(vec!["pending".into(), "ready".into()]),
        EnlistmentChange::LeaseEnded(8),
        EnlistmentChange::Acknowledged(vec![("ready".into(), 4)]),
        EnlistmentChange::Retire,
    ];
    let entries = Vec::from(changes.map(|change| Entry::Enlistment { resource: "orders".into(), change }));
    let sample = golden("entries-v5-enlistments.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let image = image(&[signed(), Command { at: T0, entries }]);
    let sample = golden("snapshot-v5-enlistments.hex", &image.encode().unwrap());
    is_read(&sample, &image);
    let set = Image::decode(&sample).unwrap().state.enlistments()["orders"].clone();
    assert!(set.is_ready("ready") && !set.is_ready("pending") && set.holders == [7].into(), "{set:?}");
}
