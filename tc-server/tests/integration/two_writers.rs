//! The leader reports a table that both Seata's client and a proxy write, and not one that has moved.

use crate::common::process::{atone, printed};
use crate::common::seata::{AT, Client};
use crate::common::{Proxy, begin, branch, config, get, http, register, until};
use atone_protocol::{LockKey, Register, TaskOutcome, Xid};
use atone_tc_server::{Config, Running};
use std::path::Path;
use std::time::Duration;

async fn start(directory: &Path) -> Running {
    let seata = Some(toml::from_str("listen = 0").unwrap());
    atone_tc_server::start(Config { seata, ..config(directory) }).await.unwrap()
}

fn connect_proxy(node: &Running) -> atone_proxy_coordinator_client::Client {
    Proxy::new(&node.grpc.to_string(), &["orders"], "p1").answering(|_| TaskOutcome::Done).0
}

/// Leaves an undecided branch of the proxy on a table.
async fn proxy_writes(proxy: &atone_proxy_coordinator_client::Client, table: &str) -> Xid {
    let xid = begin(proxy).await;
    let keys = vec![LockKey::new(table, "PRIMARY", xid.to_string().as_bytes(), "1")];
    proxy.register(Register { keys, ..register(xid, branch(), &[], Duration::ZERO) }).await.unwrap();
    xid
}

/// Leaves an undecided branch of Seata's client.
async fn seata_writes(client: &mut Client, keys: &str) -> (String, [u8; 8]) {
    let xid = client.begin().await;
    let id = client.register(&xid, AT, keys).await.unwrap();
    (xid, id)
}

async fn seata_commits(node: &Running, application: &str, keys: &str) -> Client {
    let mut client = Client::new(node, "2.0.0", application).await;
    let (xid, id) = seata_writes(&mut client, keys).await;
    let mut tm = Client::new(node, "2.0.0", "front").await;
    assert_eq!(tokio::join!(tm.end(7, &xid), client.finish(3, id, "data", 5)).0, (8, 9));
    client
}

async fn reported(node: &Running) -> Vec<String> {
    let health = get(node, "/v1/health").await.1;
    let problems = health["problems"].as_array().unwrap().iter();
    let tables = problems.filter(|problem| problem["kind"] == "two_writers");
    tables.map(|problem| problem["table"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn a_write_beside_the_others_lock_is_reported_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let proxy = connect_proxy(&node);
    for table in ["shop.a", "shop.item", "shop.z", "archive.stock"] {
        proxy_writes(&proxy, table).await;
    }
    let mut billing = Client::new(&node, "2.0.0", "billing").await;
    seata_writes(&mut billing, "stock:1;line:1").await;
    assert_eq!(reported(&node).await, [""; 0]);

    seata_writes(&mut billing, "invoice:1;ITEM:2").await;
    assert_eq!(reported(&node).await, ["shop.item"]);
    proxy_writes(&proxy, "shop.stock").await;
    assert_eq!(reported(&node).await, ["shop.item", "shop.stock"]);

    let metrics = http("GET", format!("http://{}/metrics", node.http), None).await.1;
    let series = "atone_tables_with_two_writers{database=\"orders\",table=\"shop.item\"} 1\n";
    assert!(metrics.contains(series), "{metrics}");
    let server = node.http.to_string();
    let shown = tokio::task::spawn_blocking(move || printed(&atone(&server, &["health"]))).await.unwrap();
    for part in ["TWO WRITERS: shop.item in 'orders'", "billing (jdbc:mysql://app:@db/shop)", "or none"] {
        assert!(shown.contains(part), "{shown}");
    }
}

#[tokio::test]
async fn writers_that_take_turns_are_reported_unless_the_application_has_moved() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let proxy = connect_proxy(&node);
    let _stays = seata_commits(&node, "billing", "item:1").await;
    drop(seata_commits(&node, "warehouse", "stock:1").await);
    until("only one application is connected", || async {
        let clients = get(&node, "/v1/seata/clients").await.1;
        (clients["clients"].as_array()?.len() == 1).then_some(())
    })
    .await;

    // The leader decides about the first table no later than about the second.
    proxy_writes(&proxy, "shop.stock").await;
    proxy_writes(&proxy, "shop.item").await;
    let tables =
        until("a report", || async { Some(reported(&node).await).filter(|tables| !tables.is_empty()) });
    assert_eq!(tables.await, ["shop.item"]);
}

#[tokio::test]
async fn the_way_back_and_a_shared_lock_are_not_reported() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let proxy = connect_proxy(&node);
    let xid = proxy_writes(&proxy, "shop.item").await;
    crate::common::post(
        &node,
        &format!("/v1/transactions/{xid}/rollback"),
        r#"{"by":"dba","reason":"test"}"#,
    )
    .await;
    until("the rollback has finished", || async {
        (get(&node, &format!("/v1/transactions/{xid}")).await.1["status"] == "rolled_back").then_some(())
    })
    .await;
    let shared = vec![LockKey::new("shop.customer", "exists (id)", b"1", "1")];
    let child = register(begin(&proxy).await, branch(), &[], Duration::ZERO);
    proxy.register(Register { shared, ..child }).await.unwrap();

    seata_writes(&mut Client::new(&node, "2.0.0", "billing").await, "item:1;customer:1").await;
    assert_eq!(reported(&node).await, [""; 0]);
}

#[tokio::test]
async fn a_new_leader_knows_the_writers_of_unfinished_branches() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    seata_writes(&mut Client::new(&node, "2.0.0", "billing").await, "item:1").await;
    node.stop().await;

    let node = start(directory.path()).await;
    proxy_writes(&connect_proxy(&node), "shop.item").await;
    assert_eq!(reported(&node).await, ["shop.item"]);
}
