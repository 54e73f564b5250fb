//! A cluster of real processes that are killed, restarted, added, removed, wiped and restored.

use crate::common::load::Load;
use crate::common::process::{Coordinator, atone, printed, refused};
use crate::common::*;
use atone_protocol::wire::{self, peers_client::PeersClient};
use atone_tc_server::raft::{Directory, PeerMessage, PeerReply, PeerRequest, decode, encode};
use atone_tc_server_raft::raft::{AppendReply, AppendRequest, Vote};
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// The nodes by index. Each keeps its address across restarts.
struct Nodes {
    directories: Vec<TempDir>,
    running: Vec<Option<Coordinator>>,
    grpc: Vec<String>,
}

impl Nodes {
    /// Starts all nodes with `join = true`, and runs `atone cluster init`.
    fn begin(count: usize) -> Self {
        Self::called("127.0.0.1", count)
    }

    /// Adds the other nodes under this host name.
    fn called(host: &str, count: usize) -> Self {
        let directories: Vec<_> = (0..count).map(|_| tempfile::tempdir().unwrap()).collect();
        let running: Vec<_> =
            directories.iter().map(|at| Coordinator::joining(at.path(), "127.0.0.1:0")).collect();
        let mut grpc: Vec<_> = running.iter().map(|node| node.grpc.clone()).collect();
        grpc[1..].iter_mut().for_each(|grpc| *grpc = grpc.replace("127.0.0.1", host));
        let mut arguments = vec!["cluster", "init"];
        arguments.extend(grpc[1..].iter().map(String::as_str));
        let begun = printed(&atone(&running[0].http, &arguments));
        assert!(begun.ends_with(&format!("created with {count} nodes\n")), "{begun}");
        Self { directories, running: running.into_iter().map(Some).collect(), grpc }
    }

    /// The HTTP address of any running node. The CLI finds the leader from there.
    fn http(&self) -> String {
        let all: Vec<_> = self.running.iter().flatten().map(|node| node.http.clone()).collect();
        all.join(",")
    }

    /// `None` while no node can answer.
    fn status(&self) -> Option<Value> {
        let output = atone(&self.http(), &["--json", "cluster", "status"]);
        output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    /// The index of the node that leads, once there is one.
    async fn leader(&self) -> usize {
        let look = || async {
            let status = self.status()?;
            let nodes = status["nodes"].as_array().unwrap();
            let leader = nodes.iter().find(|node| node["leads"] == true)?;
            let index = self.grpc.iter().position(|grpc| leader["address"] == **grpc).unwrap();
            self.running[index].is_some().then_some(index)
        };
        until("a leader", look).await
    }

    fn ids(&self) -> Vec<u64> {
        let status = self.status().unwrap();
        status["nodes"].as_array().unwrap().iter().map(|node| node["node"].as_u64().unwrap()).collect()
    }

    async fn term(&self, index: usize) -> u64 {
        term_of(&self.directories[index].path().join("data"), &self.grpc[index]).await
    }

    fn kill(&mut self, index: usize) {
        self.running[index].take().unwrap().kill();
    }

    fn start(&mut self, index: usize) {
        self.running[index] = Some(Coordinator::joining(self.directories[index].path(), &self.grpc[index]));
    }

    /// Waits until all nodes are up and have caught up.
    async fn whole(&self) {
        let look = || async {
            let status = self.status()?;
            let nodes = status["nodes"].as_array().unwrap().clone();
            // Under load the newest entries are always in flight.
            let follows = |node: &Value| node["behind"].as_u64().is_some_and(|behind| behind < 100);
            let there = |node: &Value| node["state"] == "up" && node["role"] == "voter" && follows(node);
            nodes.iter().all(there).then_some(())
        };
        until("all nodes follow", look).await;
    }
}

/// A node reveals its term when it rejects a leader of an earlier one.
pub(crate) async fn term_of(data_dir: &Path, grpc: &str) -> u64 {
    let me = Directory::read_identity(data_dir).unwrap().unwrap();
    let (vote, entries) = (Vote::new_committed(0, 0), Vec::new());
    let ask = PeerRequest::Append(AppendRequest { vote, entries, prev_log_id: None, leader_commit: None });
    let body = encode(&PeerMessage { cluster: me.cluster, from: 9, to: me.node, request: ask });
    let mut peer = PeersClient::connect(format!("http://{grpc}")).await.unwrap();
    match decode(&peer.ask(wire::PeerMessage { body }).await.unwrap().into_inner().body).unwrap() {
        PeerReply::Append(Ok(AppendReply::HigherVote(vote))) => vote.leader_id.term,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_die_under_load_and_nothing_that_was_answered_is_lost() {
    let mut nodes = Nodes::begin(3);
    let load = Load::begin(&nodes.grpc);
    load.until(100).await;
    load.stall();
    for _ in 0..3 {
        let leader = nodes.leader().await;
        nodes.kill(leader);
        let before = load.count();
        load.until(before + 100).await;
        println!("a leader died: nothing was answered for {:?}", load.stall());
        nodes.start(leader);
        nodes.whole().await;
    }
    let acknowledged = load.end();
    let leader = nodes.leader().await;
    acknowledged.holds_at(&nodes.running[leader].as_ref().unwrap().http).await;
}

/// It must apply its log first, and its heartbeats would stop the others from electing a node that is ready.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_started_again_at_once_does_not_keep_the_lead_unelected() {
    let mut nodes = Nodes::begin(3);
    let load = Load::begin(&nodes.grpc);
    load.until(100).await;
    let leader = nodes.leader().await;
    let term = nodes.term(leader).await;
    nodes.kill(leader);
    nodes.start(leader);
    load.until(load.count() + 100).await;
    let acknowledged = load.end();
    let leader = nodes.leader().await;
    assert!(nodes.term(leader).await > term);
    acknowledged.holds_at(&nodes.running[leader].as_ref().unwrap().http).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_survive_the_death_of_two() {
    let mut nodes = Nodes::begin(5);
    let load = Load::begin(&nodes.grpc);
    load.until(50).await;
    let leader = nodes.leader().await;
    nodes.kill(leader);
    nodes.kill((leader + 1) % 5);
    let before = load.count();
    load.until(before + 100).await;
    let acknowledged = load.end();
    let leader = nodes.leader().await;
    acknowledged.holds_at(&nodes.running[leader].as_ref().unwrap().http).await;
}

/// Liveness is for supervisors, readiness for load balancers.
#[tokio::test]
async fn a_node_that_waits_for_a_cluster_is_alive_and_not_ready() {
    let directory = tempfile::tempdir().unwrap();
    let node = Coordinator::joining(directory.path(), "127.0.0.1:0");
    let status = async |page: &str| http("GET", format!("http://{}{page}", node.http), None).await.0;
    assert_eq!((status("/v1/health/alive").await, status("/v1/health").await), (200, 503));
}

/// A node knows only its listen address, which others may be unable to reach.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_keep_the_addresses_that_they_were_given() {
    let nodes = Nodes::called("localhost", 3);
    for next in [1, 2, 0] {
        let node = (next + 1).to_string();
        printed(&atone(&nodes.http(), &["cluster", "transfer-leader", &node]));
        let leads = || async { (nodes.leader().await == next).then_some(()) };
        until("another node leads", leads).await;
    }
    let status = nodes.status().unwrap();
    let addresses: Vec<_> = status["nodes"].as_array().unwrap().iter().map(|node| &node["address"]).collect();
    assert_eq!(addresses, nodes.grpc.iter().collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_under_load_loses_nothing() {
    let mut nodes = Nodes::begin(3);
    let load = Load::begin(&nodes.grpc);
    load.until(100).await;
    for index in 0..3 {
        load.stall();
        let node = nodes.running[index].take().unwrap();
        node.signal("TERM");
        assert_eq!(node.ended().await.code(), Some(0));
        nodes.start(index);
        let before = load.count();
        load.until(before + 100).await;
        nodes.whole().await;
        println!("node {} was restarted: nothing was answered for {:?}", index + 1, load.stall());
    }
    let acknowledged = load.end();
    let leader = nodes.leader().await;
    acknowledged.holds_at(&nodes.running[leader].as_ref().unwrap().http).await;
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_come_and_go_and_one_from_a_backup_is_refused() {
    let mut nodes = Nodes::begin(3);
    let proxy = Proxy::among(&nodes.grpc, &["orders"], "p1", None);
    begin(&proxy.client).await;
    nodes.whole().await;

    // Take a backup that will be stale.
    let backup = tempfile::tempdir().unwrap();
    nodes.kill(2);
    let data = nodes.directories[2].path().join("data");
    copy(&data, backup.path());
    nodes.start(2);
    for _ in 0..20 {
        begin(&proxy.client).await;
    }
    nodes.whole().await;
    // Its peers know which entries it had acknowledged.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    nodes.kill(2);
    std::fs::remove_dir_all(&data).unwrap();
    copy(&backup.path().join("data"), &data);
    let error = refused(nodes.directories[2].path(), &nodes.grpc[2]);
    assert!(error.contains("restored from a backup") && error.contains("atone cluster add"), "{error}");

    // With an empty directory, it rejoins under a new id.
    std::fs::remove_dir_all(&data).unwrap();
    nodes.start(2);
    let lost = nodes.status().unwrap();
    assert_eq!(lost["nodes"][2]["state"], "lost its data", "{lost}");
    // It knows no leader, so the CLI goes on to the next server.
    let emptied_first = format!("{},{}", nodes.running[2].as_ref().unwrap().http, nodes.http());
    assert!(printed(&atone(&emptied_first, &["health"])).contains("\ncoordinator: ready"));
    let added = printed(&atone(&emptied_first, &["cluster", "add", &nodes.grpc[2]]));
    assert_eq!(added, format!("{} added as node 4, in place of node 3\n", nodes.grpc[2]));
    nodes.whole().await;
    assert_eq!(nodes.ids(), [1, 2, 4]);
    let again = atone(&nodes.http(), &["cluster", "add", &nodes.grpc[2]]);
    assert!(
        String::from_utf8_lossy(&again.stderr).contains("is already node 4 of this cluster"),
        "{again:?}"
    );

    // Leadership moves to the named node, and the leader itself can be removed.
    assert_eq!(
        printed(&atone(&nodes.http(), &["cluster", "transfer-leader", "4"])),
        "node 4 is the leader\n"
    );
    begin(&proxy.client).await;
    assert!(printed(&atone(&nodes.http(), &["cluster", "remove", "4"])).starts_with("node 4 removed"));
    begin(&proxy.client).await;
    let left = nodes.running[2].take().unwrap();
    assert_eq!(left.ended().await.code(), Some(1));
    let error = refused(nodes.directories[2].path(), &nodes.grpc[2]);
    assert!(error.contains("was removed from its cluster"), "{error}");
    assert_eq!(nodes.status().unwrap()["nodes"].as_array().unwrap().len(), 2);
    let audit = printed(&atone(&nodes.http(), &["audit"]));
    assert!(audit.contains("cluster remove"), "{audit}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_data_replaces_its_old_id_under_another_spelling_of_its_address() {
    let mut nodes = Nodes::called("localhost", 3);
    let numeric = nodes.grpc[2].replace("localhost", "127.0.0.1");
    nodes.kill(2);
    std::fs::remove_dir_all(nodes.directories[2].path().join("data")).unwrap();
    nodes.grpc[2].clone_from(&numeric);
    nodes.start(2);
    printed(&atone(&nodes.http(), &["cluster", "add", &numeric]));
    nodes.whole().await;
    assert_eq!(nodes.ids(), [1, 2, 4]);
}

/// The leader goes on sending heartbeats to the follower that is left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_is_healthy_without_a_quorum_and_each_says_why() {
    let mut nodes = Nodes::begin(4);
    let leader = nodes.leader().await;
    nodes.kill((leader + 1) % 4);
    nodes.kill((leader + 2) % 4);
    let health =
        async |node: &Coordinator| http("GET", format!("http://{}/v1/health", node.http), None).await;
    let former_leader = nodes.running[leader].as_ref().unwrap();
    until("the leader misses its quorum", || async { (health(former_leader).await.0 == 503).then_some(()) })
        .await;
    for node in nodes.running.iter().flatten() {
        let said = atone(&node.http, &["health"]);
        assert_eq!(said.status.code(), Some(1), "{said:?}");
        assert!(String::from_utf8_lossy(&said.stderr).contains("no quorum: 2 of 4 voters"), "{said:?}");
    }
}

/// A rolling restart stops the next node as soon as this one is ready.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_is_ready_only_with_the_entries_that_it_has_missed() {
    let mut nodes = Nodes::begin(3);
    let leader = nodes.leader().await;
    let follower = (leader + 1) % 3;
    nodes.kill(follower);
    let load = Load::begin(&nodes.grpc);
    load.until(500).await;
    load.end();
    let applied = |status: Value, node: usize| status["nodes"][node]["applied"].as_u64().unwrap();
    let committed = applied(nodes.status().unwrap(), leader);

    nodes.start(follower);
    let address = &nodes.running[follower].as_ref().unwrap().http;
    let health = || http("GET", format!("http://{address}/v1/health"), None);
    until("it is ready", || async { (health().await.0 == 200).then_some(()) }).await;
    assert!(applied(get_from(address, "/v1/cluster").await, follower) >= committed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decisions_need_a_quorum_and_resume_with_one() {
    let mut nodes = Nodes::begin(3);
    let proxy = Proxy::among(&nodes.grpc, &["orders"], "p1", None);
    let xid = begin(&proxy.client).await;
    let leader = nodes.leader().await;
    let others: Vec<_> = (0..3).filter(|index| *index != leader).collect();
    for node in nodes.running.iter().flatten() {
        let (_, text) = http("GET", format!("http://{}/metrics", node.http), None).await;
        assert!(text.contains("atone_transactions_begun_total"), "{text}");
    }
    others.iter().for_each(|index| nodes.kill(*index));
    let error = proxy.client.commit(xid).await.unwrap_err();
    assert!(matches!(error, atone_proxy_coordinator_client::CallError::Unavailable(_)), "{error}");
    let refused = atone(&nodes.http(), &["tx", "list"]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("has no leader"), "{refused:?}");
    assert!(
        !atone(&nodes.http(), &["health"]).status.success(),
        "the one that is left takes itself for the leader"
    );
    // All nodes stopped at once, as in a power cut. They admit each other again.
    nodes.kill(leader);
    (0..3).for_each(|index| nodes.start(index));
    assert_eq!(proxy.client.commit(xid).await, Ok(atone_protocol::TxStatus::Committed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_power_cut_what_was_being_undone_is_taken_up() {
    let mut nodes = Nodes::begin(3);
    let proxy = Proxy::among(&nodes.grpc, &[], "", None);
    for _ in 0..500 {
        begin(&proxy.client).await;
    }
    // Decided in the last entries of the log, which are applied again only when the next leader has a majority.
    let (undone, b) = (begin(&proxy.client).await, branch());
    proxy.client.register(register(undone, b, &[1], std::time::Duration::ZERO)).await.unwrap();
    let decided = proxy.client.rollback(undone, "asked", std::time::Duration::ZERO).await;
    assert_eq!(decided, Ok(atone_protocol::TxStatus::RollingBack));
    proxy.kill();
    (0..3).for_each(|index| nodes.kill(index));
    let mut proxy = Proxy::among(&nodes.grpc, &["orders"], "p1", None);
    // The outage outlasts the proxy's first probe.
    let restart = async {
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        (0..3).for_each(|index| nodes.start(index));
    };
    assert_eq!(tokio::join!(proxy.task(), restart).0.branch, b);
}

/// A node in this process that takes snapshots early.
async fn forgetful(directory: &Path, join: bool) -> atone_tc_server::Running {
    let config = atone_tc_server::Config { join, snapshot_after: 100_000, ..config(directory) };
    atone_tc_server::start(config).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_node_gets_a_snapshot_and_then_takes_its_own() {
    let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let one = forgetful(first.path(), false).await;
    let proxy = Proxy::new(&one.grpc.to_string(), &["orders"], "p1");
    let client = proxy.client.clone();
    // On a busy machine, the large registrations outlast the default timeout.
    let xid = xid();
    client.begin(xid, "test", std::time::Duration::from_secs(600)).await.unwrap();
    // The first 100 entries exceed the megabyte of log that is kept after a snapshot. Each is small enough for a
    // debug build on a busy machine to replicate within the append timeout.
    let large = |n: u64| {
        let mut register = register(xid, branch(), &[n], std::time::Duration::ZERO);
        register.keys[0] = padded(&register.keys[0], 25_000);
        register
    };
    for n in 0..100 {
        client.register(large(n)).await.unwrap();
    }
    let log_is_short = || async {
        let files = std::fs::read_dir(first.path()).unwrap().flatten();
        files.into_iter().any(|file| file.file_name() == "snapshot").then_some(())
    };
    until("a snapshot", log_is_short).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;

    let two = forgetful(second.path(), true).await;
    let body = format!("{{\"nodes\": [\"{}\"]}}", two.grpc);
    let (code, page) = post(&one, "/v1/cluster/nodes", &body).await;
    assert_eq!((code, &page["node"]), (200, &serde_json::json!(2)), "{page}");
    let snapshot = second.path().join("snapshot");
    let came = std::fs::metadata(&snapshot).expect("it came as a snapshot").len();
    for n in 100..250 {
        client.register(large(n)).await.unwrap();
    }
    // A follower must purge its log too.
    let made = || async { (std::fs::metadata(&snapshot).ok()?.len() > came).then_some(()) };
    until("a snapshot of its own", made).await;
    let follows = || async { (get(&one, "/v1/cluster").await.1["nodes"][1]["behind"] == 0).then_some(()) };
    until("the second node has everything", follows).await;
    one.stop().await;
    two.stop().await;
}

#[tokio::test]
async fn a_cluster_begins_though_its_founder_is_elected_anew() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [founder, other] = directories.each_ref().map(|at| Coordinator::joining(at.path(), "127.0.0.1:0"));
    let mut peer = PeersClient::connect(format!("http://{}", founder.grpc)).await.unwrap();
    other.signal("STOP");
    let (server, address) = (founder.http.clone(), other.grpc.clone());
    let init = tokio::task::spawn_blocking(move || atone(&server, &["cluster", "init", &address]));
    let health = || http("GET", format!("http://{}/v1/health", founder.http), None);
    until("it leads", || async { (health().await.0 == 200).then_some(()) }).await;
    let me = Directory::read_identity(&directories[0].path().join("data")).unwrap().unwrap();
    // It sees a later term, and wins the next election.
    let (vote, entries) = (Vote::new_committed(5, 9), Vec::new());
    let ask = PeerRequest::Append(AppendRequest { vote, entries, prev_log_id: None, leader_commit: None });
    let body = encode(&PeerMessage { cluster: me.cluster, from: 9, to: me.node, request: ask });
    peer.ask(wire::PeerMessage { body }).await.unwrap();
    other.signal("CONT");
    assert!(printed(&init.await.unwrap()).ends_with("created with 2 nodes\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_answers_for_the_cluster_after_a_change_of_leader() {
    use crate::activity::{blocking, origin, write};
    let nodes = Nodes::begin(3);
    let client = blocking(Proxy::among(&nodes.grpc, &["orders"], "p1", None));
    let xid = begin(&client).await;
    write(&client, xid, 1, origin("shop")).await;
    let rollback = ["tx", "rollback", &xid.to_string(), "--reason", "on the first leader"];
    assert_eq!(atone(&nodes.http(), &rollback).status.code(), Some(3));
    // The leader logs the origins of a blocked transaction with its next sample.
    let history = || async {
        get_from(&nodes.running[0].as_ref().unwrap().http, "/v1/overview").await["history"].take()
    };
    let samples = history().await.as_array().unwrap().len();
    until("two more samples", || async { (history().await.as_array()?.len() >= samples + 2).then_some(()) })
        .await;
    printed(&atone(&nodes.http(), &["cluster", "transfer-leader"]));

    for node in nodes.running.iter().flatten() {
        let health = until("the proxy is listed", || async {
            let health = String::from_utf8(atone(&node.http, &["health"]).stdout).unwrap();
            health.contains("  orders\n").then_some(health)
        });
        assert!(health.await.contains(&xid.to_string()));
        let audit = printed(&atone(&node.http, &["audit", "--xid", &xid.to_string()]));
        assert!(
            audit.matches("on the first leader").count() == 1 && !audit.contains("incomplete"),
            "{audit}"
        );
        assert_eq!(
            get_from(&node.http, &format!("/v1/transactions/{xid}")).await["branches"][0]["account"],
            "shop"
        );
    }

    let mut nodes = nodes;
    nodes.kill(0);
    let audit = printed(&atone(&nodes.http(), &["audit"]));
    assert!(audit.contains("incomplete: node 1"), "{audit}");
}

/// GETs as the console does: without following redirects.
async fn get_from(http: &str, path: &str) -> Value {
    let agent = ureq::Agent::config_builder().max_redirects(0).build().new_agent();
    let request = agent.get(format!("http://{http}{path}")).header("Atone-Forward", "true");
    tokio::task::spawn_blocking(|| request.call().unwrap().body_mut().read_json().unwrap()).await.unwrap()
}

/// A pool may send `atone_create` through one proxy, and the first write through another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_xid_is_known_to_every_proxy_through_a_transfer_of_leadership() {
    let nodes = Nodes::begin(3);
    let proxies = [(); 2].map(|()| Proxy::among(&nodes.grpc, &["orders"], "p1", None));
    let servers = nodes.http();
    let transfers = tokio::task::spawn_blocking(move || {
        for _ in 0..8 {
            std::thread::sleep(Duration::from_millis(200));
            printed(&atone(&servers, &["cluster", "transfer-leader"]));
        }
    });
    let begin_and_look_up = async |creator: &Proxy, other: &Proxy| {
        while !transfers.is_finished() {
            let xid = xid();
            creator.client.begin_pipelined(xid, "", Duration::ZERO).await.unwrap();
            assert!(other.client.status(xid).await.unwrap().is_some());
        }
    };
    tokio::join!(begin_and_look_up(&proxies[0], &proxies[1]), begin_and_look_up(&proxies[1], &proxies[0]));
    transfers.await.unwrap();
}
