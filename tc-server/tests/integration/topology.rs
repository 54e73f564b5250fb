//! What the log holds of open branches and primaries.

use crate::common::{Proxy, begin, branch, start};
use crate::stored_forms::{T0, golden, image, is_read};
use atone_protocol::open_branches::{BranchEnd, OpenBranch};
use atone_protocol::{Lineage, TxStatus, Xid};
use atone_tc_server::state::{Command, Entry, Primary, Reporter, TopologyChange};

#[test]
fn the_topology_in_version_6_is_read_for_ever() {
    let (xid, reporter) = (Xid::new(T0, 1), Reporter { name: "proxy".into(), tenant: "acme".into() });
    let primary =
        Primary { server: "p1".into(), addresses: vec!["db:3306".into()], copies: vec!["p2".into()] };
    let entries = vec![
        Entry::Upgrade { format: 6 },
        Entry::Begin { xid, name: String::new(), timeout_ms: 1_000 },
        Entry::RollbackOnly { xid, reason: "lost".into() },
        Entry::Topology(TopologyChange::AddReporter(1, reporter)),
        Entry::Topology(TopologyChange::RemoveReporter(2)),
        Entry::Topology(TopologyChange::Primary("orders".into(), Lineage::new(7), primary)),
    ];
    let sample = golden("entries-v6-topology.hex", &postcard::to_stdvec(&entries).unwrap());
    assert_eq!(postcard::from_bytes::<Vec<Entry>>(&sample).unwrap(), entries);
    let image = image(&[Command { at: T0, entries }]);
    is_read(&golden("snapshot-v6-topology.hex", &image.encode().unwrap()), &image);
}

#[tokio::test]
async fn another_tenants_open_branch_neither_delays_nor_fails_a_commit() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let [own, other] = ["a", "b"].map(|tenant| Proxy::for_tenant(&running.grpc.to_string(), None, tenant));
    let xid = begin(&own.client).await;
    let keys = [(xid, branch()), (xid, branch())];
    for key in keys {
        other.client.open_branch(OpenBranch { key, resource: "orders".into(), session: 1 }).await.unwrap();
    }
    other.client.close_branch(keys[0], BranchEnd::Lost).await;
    assert_eq!(own.client.commit(xid).await, Ok(TxStatus::Committed));
    running.stop().await;
}
