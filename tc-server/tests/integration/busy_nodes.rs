//! Nodes whose worker threads are all blocked, as by the work of a very large transaction.

use crate::cluster::term_of;
use crate::common::process::{atone, printed};
use crate::common::{Proxy, begin, config};
use atone_protocol::TxStatus;
use atone_tc_server::{Config, Running};
use std::time::Duration;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

/// Longer than an election timeout, and than a proxy's wait for the reply to a ping.
const BUSY: Duration = Duration::from_millis(3_500);

fn one_worker() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn start_on(workers: &Runtime, directory: &TempDir) -> Running {
    workers.block_on(atone_tc_server::start(Config { join: true, ..config(directory.path()) })).unwrap()
}

#[test]
fn busy_nodes_keep_their_leader_and_its_proxies() {
    let directories = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let leader_workers = one_worker();
    let follower_workers = one_worker();
    let nodes = [
        start_on(&leader_workers, &directories[0]),
        start_on(&follower_workers, &directories[1]),
        start_on(&follower_workers, &directories[2]),
    ];
    let grpc = nodes.each_ref().map(|node| node.grpc.to_string());
    printed(&atone(&nodes[0].http.to_string(), &["cluster", "init", &grpc[1], &grpc[2]]));

    one_worker().block_on(async {
        let proxy = Proxy::among(&grpc, &["orders"], "p1", None);
        for (who, workers) in [("the leader", &leader_workers), ("the followers", &follower_workers)] {
            let xid = begin(&proxy.client).await;
            let term = term_of(directories[1].path(), &grpc[1]).await;

            let work = workers.spawn(async { std::thread::sleep(BUSY) });
            while !work.is_finished() {
                assert!(proxy.client.connected(), "work on {who} has ended the proxy's stream");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }

            assert_eq!(proxy.client.commit(xid).await, Ok(TxStatus::Committed));
            assert_eq!(term_of(directories[1].path(), &grpc[1]).await, term, "after work on {who}");
        }
    });
}
