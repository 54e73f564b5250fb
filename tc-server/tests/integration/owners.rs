//! Which reports about an owner end its transactions, and how an owner is stored.

use crate::common::{LONG, Proxy, start, xid};
use crate::stored_forms::{T0, golden, image, is_read};
use atone_protocol::owners::{Presence, rollback_reason};
use atone_protocol::{TxStatus, Xid};
use atone_tc_server::state::{Command, Entry};
use std::time::Duration;

async fn begin(proxy: &Proxy, owner: &str) -> Xid {
    let xid = xid();
    proxy.client.begin_as("", Some(owner), xid, "", 10 * LONG).await.unwrap();
    xid
}

async fn await_rollback(proxy: &Proxy, xid: Xid) -> String {
    let poll = async {
        loop {
            if let Some((TxStatus::RolledBack, reason)) = proxy.client.status(xid).await.unwrap() {
                return reason;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(LONG, poll).await.expect("a rollback")
}

#[tokio::test]
async fn only_the_end_of_its_last_session_by_the_client_ends_an_owner() {
    let directory = tempfile::tempdir().unwrap();
    let coordinator = start(directory.path()).await;
    let [one, other, lost, foreign] =
        ["", "", "", "foreign"].map(|tenant| Proxy::for_tenant(&coordinator.grpc.to_string(), None, tenant));

    let mut kept = Vec::new();
    for (owner, proxies) in [
        ("unannounced", vec![]),
        ("two-sessions", vec![&one, &one]),
        ("two-proxies", vec![&one, &other]),
        ("other-tenant", vec![&foreign]),
        ("returning", vec![&one]),
    ] {
        proxies.iter().for_each(|proxy| proxy.client.announce_owner(owner));
        kept.push((owner, begin(&one, owner).await));
        proxies.first().inspect(|proxy| proxy.client.withdraw_owner(owner.to_owned(), Presence::ClientEnded));
    }
    lost.client.announce_owner("lost-proxy");
    kept.push(("lost-proxy", begin(&lost, "lost-proxy").await));
    kept.push(("gateway", begin(&one, one.client.gateway_owner()).await));
    other.client.announce_owner("returning");
    let gateway = lost.client.gateway_owner().to_owned();
    let of_gateway = begin(&lost, &gateway).await;
    drop(lost);

    // This owner is the last to go, so the grace periods of all others end before its own.
    one.client.announce_owner("dead");
    let of_dead = begin(&other, "dead").await;
    one.client.withdraw_owner("dead".to_owned(), Presence::ClientEnded);
    assert_eq!(await_rollback(&one, of_dead).await, "its owner dead is gone");
    assert_eq!(await_rollback(&one, of_gateway).await, rollback_reason(&gateway));
    for (owner, xid) in kept {
        assert_eq!(one.client.commit(xid).await, Ok(TxStatus::Committed), "{owner}");
    }
}

#[test]
fn owners_in_version_9_are_read_for_ever() {
    let xid = Xid::new(T0, 1);
    let entries = vec![
        Entry::Upgrade { format: 9 },
        Entry::BeginOwned {
            xid,
            name: "order".into(),
            timeout_ms: 1_000,
            tenant: "shop".into(),
            creator: "app on orders".into(),
            owner: "7@web:1f".into(),
        },
    ];
    let sample = golden("entries-v9-owners.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let image = image(&[Command { at: T0, entries }]);
    assert_eq!(image.state.transaction(xid).unwrap().owner(), Some("7@web:1f"));
    assert_eq!(image.state.creator(xid), Some("app on orders"));
    is_read(&golden("snapshot-v9-owners.hex", &image.encode().unwrap()), &image);
}
