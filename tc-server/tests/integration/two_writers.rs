//! Seata's client and a proxy never hold rows of one table at the same time. The leader reports a table that both write, and not one
//! that has moved.

use crate::common::process::{atone, printed};
use crate::common::seata::{self, AT, Client};
use crate::common::{Proxy, begin, branch, config, get, http, register, until};
use atone_protocol::{LockKey, Refusal, Register, TaskOutcome, Xid};
use atone_proxy_coordinator_client::CallError;
use atone_tc_server::{Config, Running};
use std::path::Path;
use std::time::Duration;

/// Seata's `LockKeyConflict`.
const LOCK_CONFLICT: u8 = 2;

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
    proxy.register(write(xid, table, Duration::ZERO)).await.unwrap();
    xid
}

/// A proxy's branch on a row of its own.
fn write(xid: Xid, table: &str, wait: Duration) -> Register {
    let keys = vec![LockKey::new(table, "PRIMARY", xid.to_string().as_bytes(), "1")];
    Register { keys, ..register(xid, branch(), &[], wait) }
}

/// The transaction for whose sake a proxy's branch on this table is refused.
async fn proxy_is_refused(proxy: &atone_proxy_coordinator_client::Client, table: &str) -> String {
    let error = proxy.register(write(begin(proxy).await, table, Duration::ZERO)).await.unwrap_err();
    assert!(error.to_string().contains("move all writers of the table behind the proxy"), "{error}");
    let CallError::Refused(Refusal::Conflict { key, holder, .. }) = error else { panic!("{error}") };
    assert_eq!(key.table(), table);
    holder.to_string()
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
async fn a_write_beside_the_others_lock_is_refused_and_reported() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let proxy = connect_proxy(&node);
    for table in ["shop.a", "shop.item", "shop.z", "archive.stock"] {
        proxy_writes(&proxy, table).await;
    }
    let mut billing = Client::new(&node, "2.0.0", "billing").await;
    let (xid, _) = seata_writes(&mut billing, "stock:1;line:1").await;
    assert_eq!(reported(&node).await, [""; 0]);

    assert_eq!(billing.register(&xid, AT, "invoice:1;ITEM:2").await, Err(LOCK_CONFLICT));
    assert_eq!(reported(&node).await, ["shop.item"]);
    assert_eq!(proxy_is_refused(&proxy, "shop.stock").await, xid);
    assert_eq!(reported(&node).await, ["shop.item", "shop.stock"]);
    // A refused branch has locked none of its tables.
    proxy_writes(&proxy, "shop.invoice").await;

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
    let (xid, _) = seata_writes(&mut Client::new(&node, "2.0.0", "billing").await, "item:1").await;
    node.stop().await;

    let node = start(directory.path()).await;
    assert_eq!(proxy_is_refused(&connect_proxy(&node), "shop.item").await, xid);
    assert_eq!(reported(&node).await, ["shop.item"]);
}

#[tokio::test]
async fn a_proxys_branch_waits_for_the_commit_of_seatas() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let proxy = connect_proxy(&node);
    let (xid, _) = seata_writes(&mut Client::new(&node, "2.0.0", "billing").await, "item:1").await;
    let waiting = write(begin(&proxy).await, "shop.item", Duration::from_secs(3));
    let commit = async {
        until("the branch waits", || async { reported(&node).await.pop() }).await;
        assert_eq!(Client::new(&node, "2.0.0", "front").await.end(7, &xid).await, (8, 9));
    };
    assert_eq!(tokio::join!(proxy.register(waiting), commit).0, Ok(1));
}

#[tokio::test]
async fn one_transaction_may_write_a_table_both_ways() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let proxy = connect_proxy(&node);
    let xid = proxy_writes(&proxy, "shop.item").await;
    Client::new(&node, "2.0.0", "billing").await.register(&xid.to_string(), AT, "item:1").await.unwrap();
    proxy.register(write(xid, "shop.item", Duration::ZERO)).await.unwrap();
}

#[tokio::test]
async fn a_counter_lock_holds_its_table_too() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let proxy = connect_proxy(&node);
    let shared = vec![LockKey::new("shop.item", "PRIMARY", b"1", "1")];
    let counter_update = register(begin(&proxy).await, branch(), &[], Duration::ZERO);
    proxy.register(Register { shared, ..counter_update }).await.unwrap();
    let mut billing = Client::new(&node, "2.0.0", "billing").await;
    let xid = billing.begin().await;
    assert_eq!(billing.register(&xid, AT, "item:1").await, Err(LOCK_CONFLICT));
}

#[tokio::test]
async fn of_two_simultaneous_branches_one_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let proxy = connect_proxy(&node);
    let mut billing = Client::new(&node, "2.0.0", "billing").await;
    for round in 0..10 {
        let of_proxy = write(begin(&proxy).await, &format!("shop.t{round}"), Duration::ZERO);
        let xid = billing.begin().await;
        let keys = format!("t{round}:1");
        let (of_proxy, of_seata) = tokio::join!(proxy.register(of_proxy), billing.register(&xid, AT, &keys));
        assert_ne!(of_proxy.is_ok(), of_seata.is_ok(), "{of_proxy:?} and {of_seata:?}");
    }
}

#[tokio::test]
async fn a_lock_query_finds_the_table_of_a_proxys_branch_locked() {
    let directory = tempfile::tempdir().unwrap();
    let node = start(directory.path()).await;
    let proxy = connect_proxy(&node);
    proxy_writes(&proxy, "shop.item").await;
    let mut billing = Client::new(&node, "2.0.0", "billing").await;
    for (keys, is_free) in [("stock:1", 1), ("item:1", 0)] {
        assert_eq!(billing.ask(&seata::branch(21, "", AT, keys)).await.last(), Some(&is_free), "{keys}");
    }
}
