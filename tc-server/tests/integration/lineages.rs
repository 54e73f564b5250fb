//! Two databases under one name: a branch's tasks go only to proxies of the database it ran on.

use crate::common::*;
use atone_protocol::{Lineage, Register, Task, TaskKind, TaskOutcome, TxStatus, Xid};
use atone_proxy_coordinator_client::{CallError, Client};
use serde_json::json;
use std::time::Duration;

/// A branch on a database.
fn on(lineage: u64, xid: Xid, n: u64) -> Register {
    Register { lineage: Lineage::new(lineage), ..register(xid, branch(), &[n], Duration::ZERO) }
}

fn done(task: &Task) -> TaskOutcome {
    if task.kind == TaskKind::Resolve { TaskOutcome::Committed } else { TaskOutcome::Done }
}

/// What a proxy sends for a new, empty database.
fn knows_nothing(task: &Task) -> TaskOutcome {
    if task.kind == TaskKind::Resolve { TaskOutcome::Guarded } else { TaskOutcome::Done }
}

fn proxy(grpc: &str, primary: &str, lineage: u64) -> Proxy {
    Proxy::of(grpc, &["orders"], primary, Lineage::new(lineage))
}

async fn connected(client: &Client) {
    while !client.connected() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn another_database_of_a_name_that_is_served_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let grpc = running.grpc.to_string();
    let (first, _tasks) = proxy(&grpc, "p1", 0xa1).answering(done);
    let xid = begin(&first).await;
    first.register(on(0xa1, xid, 1)).await.unwrap();
    // A second proxy for the same database is accepted.
    let same = proxy(&grpc, "p1", 0xa1);
    assert_eq!(same.client.status(xid).await.unwrap().unwrap().0, TxStatus::Active);
    let second = proxy(&grpc, "p2", 0xb2);
    let why = second.client.commit(xid).await.unwrap_err();
    let CallError::Unavailable(why) = why else { panic!("{why}") };
    for word in
        ["orders", "p1:3306", "p2:3306", "00000000000000a1", "00000000000000b2", "duplicate resource name"]
    {
        assert!(why.contains(word), "no {word} in: {why}");
    }
    assert_eq!(first.commit(xid).await, Ok(TxStatus::Committed));
    running.stop().await;
}

/// A proxy that was refused for a duplicate name does not take the name as soon as it is free.
#[tokio::test]
async fn a_name_stays_reserved_during_a_short_disconnect() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let grpc = running.grpc.to_string();
    let first = proxy(&grpc, "p1", 0xa1);
    connected(&first.client).await;
    let stranger = proxy(&grpc, "p2", 0xb2);
    until("the stranger is refused", async || {
        stranger.client.trouble().filter(|why| why.contains("duplicate resource name"))
    })
    .await;
    first.kill();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let again = proxy(&grpc, "p1", 0xa1);
    begin(&again.client).await;
    assert!(!stranger.client.connected());
    running.stop().await;
}

#[tokio::test]
async fn a_branch_waits_for_its_own_database() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let grpc = running.grpc.to_string();
    let ledger = Proxy::new(&grpc, &["ledger"], "x");
    let client = ledger.client.clone();
    let first = proxy(&grpc, "p1", 0xa1);
    connected(&first.client).await;
    let xid = begin(&client).await;
    let known = on(0xa1, xid, 1);
    client.register(known.clone()).await.unwrap();
    // A branch without a lineage goes to any database of that name.
    let unknown =
        Register { lineage: None, ..register(begin(&client).await, branch(), &[2], Duration::ZERO) };
    client.register(unknown.clone()).await.unwrap();
    first.kill();
    let (second, _tasks) = proxy(&grpc, "p2", 0xb2).answering(knows_nothing);
    connected(&second).await;
    // A branch of the second database does not wait for the first.
    let here = on(0xb2, begin(&client).await, 3);
    client.register(here.clone()).await.unwrap();
    assert_eq!(client.rollback(here.xid, "asked", LONG).await, Ok(TxStatus::RolledBack));
    assert_eq!(client.rollback(unknown.xid, "asked", LONG).await, Ok(TxStatus::RolledBack));
    // The commit sends no task to the wrong database, and says why it waits.
    let why = client.commit(xid).await.unwrap_err().to_string();
    for word in ["orders", "00000000000000a1", "p2:3306", "rename that database", "UPDATE atone.lineage"] {
        assert!(why.contains(word), "no {word} in: {why}");
    }
    assert_eq!(client.status(xid).await.unwrap().unwrap().0, TxStatus::Active);
    // The first database's proxy returns, and the second's is gone.
    running.stop().await;
    let running = start_again(directory.path(), &grpc).await;
    let (first, _tasks) = proxy(&running.grpc.to_string(), "p1", 0xa1).answering(done);
    assert_eq!(first.commit(xid).await, Ok(TxStatus::Committed));
    running.stop().await;
}

/// On another port, so that only the intended proxy reconnects.
async fn start_again(directory: &std::path::Path, before: &str) -> atone_tc_server::Running {
    let running = start(directory).await;
    assert_ne!(running.grpc.to_string(), before);
    running
}

#[tokio::test]
async fn an_operator_ends_a_branch_whose_database_is_gone() {
    let directory = tempfile::tempdir().unwrap();
    let running = start(directory.path()).await;
    let grpc = running.grpc.to_string();
    let first = proxy(&grpc, "p1", 0xa1);
    let client = first.client.clone();
    let xid = begin(&client).await;
    let register = on(0xa1, xid, 1);
    client.register(register.clone()).await.unwrap();
    let page = format!("/v1/transactions/{xid}/branches/{}/resolve", register.branch);
    let gone = json!({ "how": "gone", "by": "anna", "reason": "sold" }).to_string();
    let refused = async |word: &str| {
        let (code, answer) = post(&running, &page, &gone).await;
        assert!(code == 409 && answer["error"].as_str().unwrap().contains(word), "{answer}");
    };
    refused("a connected proxy serves").await;
    first.kill();
    let second = proxy(&grpc, "p2", 0xb2);
    connected(&second.client).await;
    refused("not decided").await;
    let status = second.client.rollback(xid, "asked", Duration::ZERO).await;
    assert_eq!(status, Ok(TxStatus::RollingBack));
    let (_, shown) = get(&running, &format!("/v1/transactions/{xid}")).await;
    let waits = &shown["branches"][0];
    assert_eq!(waits["lineage"], "00000000000000a1");
    let why = waits["reason"].as_str().unwrap();
    assert!(why.contains("another database") && why.contains("atone tx resolve --gone"), "{why}");
    assert_eq!(shown["locks"].as_array().unwrap().len(), 1);
    let (code, answer) = post(&running, &page, &gone).await;
    assert_eq!(
        (code, &answer["status"], &answer["branch_status"]),
        (200, &json!("rolled_back"), &json!("done"))
    );
    // Repeating the resolution gives the same answer. A different one is too late.
    assert_eq!(post(&running, &page, &gone).await.0, 200);
    let late = json!({ "how": "retry", "by": "anna", "reason": "found" }).to_string();
    assert_eq!(post(&running, &page, &late).await.0, 409);
    let (_, shown) = get(&running, &format!("/v1/transactions/{xid}")).await;
    assert_eq!(shown["locks"], json!([]));
    let (_, audit) = get(&running, &format!("/v1/audit?xid={xid}")).await;
    assert!(audit["audit"].to_string().contains("resolve gone"), "{audit}");
    running.stop().await;
}

#[test]
fn an_identity_is_written_as_it_is_read() {
    let lineage = Lineage::new(0xfe).unwrap();
    assert_eq!(lineage.to_string(), "00000000000000fe");
    assert_eq!(lineage.to_string().parse(), Ok(lineage));
    for wrong in ["", "fe", "0000000000000000", "+0000000000000fe", "00000000000000fe0"] {
        assert!(wrong.parse::<Lineage>().is_err(), "{wrong}");
    }
}
