//! The listener for Seata's clients.

use crate::common::process::{atone, printed};
use crate::common::seata::*;
use crate::common::{config, get, http, post, until};
use atone_tc_server::{Config, Running};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;

async fn start_node(keys: &str, join: bool) -> (Running, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let seata = Some(toml::from_str(&format!("listen = 0\n{keys}")).unwrap());
    (atone_tc_server::start(Config { seata, join, ..config(directory.path()) }).await.unwrap(), directory)
}

async fn start(keys: &str) -> (Running, TempDir) {
    start_node(keys, false).await
}

async fn pair(node: &Running) -> (Client, Client) {
    (Client::new(node, "2.0.0", "front").await, Client::new(node, "2.0.0", "orders").await)
}

async fn cli(node: &Running, line: &str) -> String {
    let (http, line) = (node.http.to_string(), line.to_owned());
    tokio::task::spawn_blocking(move || printed(&atone(&http, &Vec::from_iter(line.split(' ')))))
        .await
        .unwrap()
}

#[tokio::test]
async fn a_rollback_goes_newest_first_and_keeps_its_locks_while_blocked() {
    let (node, _directory) = start("").await;
    let (mut tm, mut rm) = pair(&node).await;
    let (xid, other) = (tm.begin().await, tm.begin().await);
    let (old, new) =
        (rm.register(&xid, AT, "t:1").await.unwrap(), rm.register(&xid, AT, "t:1,2").await.unwrap());
    assert_eq!(rm.register(&other, AT, "T:2").await, Err(2));
    for (asker, free) in [(&*xid, 1), (&other, 0), ("", 0)] {
        assert_eq!(rm.ask(&branch(21, asker, AT, "t:2")).await, [0, 22, 1, 0, 0, free]);
    }
    let answers = async {
        for (id, status) in [(new, 9), (new, 8), (old, 10)] {
            rm.finish(5, id, "data", status).await;
        }
    };
    assert_eq!(tokio::join!(tm.end(9, &xid), answers).0, (10, 12));
    for (version, code) in [("1.4.2", 2), ("1.6.1", 19), ("2.6.0", 20)] {
        assert_eq!(Client::new(&node, version, "other").await.register(&other, AT, "t:1").await, Err(code));
    }
    let path = format!("/v1/transactions/{xid}/branches/{:016x}/resolve", u64::from_be_bytes(old));
    let resolve =
        async |how| post(&node, &path, &format!(r#"{{"how":"{how}","by":"dba","reason":"fixed"}}"#)).await.0;
    assert_eq!(resolve("restore").await, 409);
    assert_eq!(tokio::join!(resolve("retry"), rm.finish(5, old, "data", 8)).0, 200);
    assert_eq!((tm.end(15, &xid).await, rm.register(&xid, AT, "t:1").await), ((16, 11), Err(11)));
    rm.register(&other, AT, "t:1,2").await.unwrap();
}

#[tokio::test]
async fn a_lock_is_granted_behind_a_commit_that_is_being_logged_and_only_once() {
    let (node, _directory) = start("").await;
    let (mut tm, mut rm) = pair(&node).await;
    let (holder, next, third) = (tm.begin().await, tm.begin().await, tm.begin().await);
    rm.register(&holder, AT, "t:1").await.unwrap();
    let requests = [about(7, &holder), branch(11, &next, AT, "t:1"), branch(11, &third, AT, "t:1")].concat();
    let length = (2 + requests.len() as u32).to_be_bytes();
    let reply = tm.ask(&[&[0, 59][..], &length, &[0, 3], &requests].concat()).await;
    assert_eq!(reply[8..17], [0, 8, 1, 0, 9, 0, 12, 1, 0], "committed, and then registered");
    assert_eq!((&reply[25..28], reply[reply.len() - 9]), (&[0, 12, 0][..], 2), "a lock conflict");
}

#[tokio::test]
async fn a_refused_commit_gets_an_answer_for_which_the_client_throws() {
    let (node, _directory) = start("").await;
    for (version, rolled_back, unknown) in
        [("1.5.2", (10, 0), (10, 0)), ("1.6.1", (8, 13), (10, 0)), ("2.6.0", (8, 13), (8, 15))]
    {
        let mut tm = Client::new(&node, version, "front").await;
        let xid = tm.begin().await;
        assert_eq!((tm.end(9, &xid).await, tm.end(7, &xid).await), ((10, 11), rolled_back));
        assert_eq!(tm.end(7, &crate::common::xid().to_string()).await, unknown);
        assert_eq!(tm.end(7, "127.0.0.1:8091:42").await, (10, 0));
    }
}

#[tokio::test]
async fn reports_replace_the_data_and_keep_a_failed_xa_branch_from_committing() {
    let (node, _directory) = start("").await;
    let (mut tm, mut rm) = pair(&node).await;
    for (mode, reported, task, answer) in [(TCC, 1, 3, 5), (XA, 3, 5, 12), (XA, 2, 3, 5)] {
        let xid = tm.begin().await;
        let id = rm.register(&xid, mode, "").await.unwrap();
        let report =
            [vec![0, 13], text(&xid), id.to_vec(), vec![reported], text(""), long_text("new"), vec![0]];
        assert_eq!(rm.ask(&report.concat()).await, [0, 14, 1, 0]);
        assert_eq!(tokio::join!(tm.end(7, &xid), rm.finish(task, id, "new", answer)).0, (8, 9));
        assert_eq!(get(&node, &format!("/v1/transactions/{xid}")).await.1["branches"][0]["status"], "done");
    }
}

#[tokio::test]
async fn a_client_is_told_to_purge_old_undo_records_after_three_minutes() {
    let (node, _directory) = start("").await;
    let skip = async |seconds| {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
    };
    let mut rm = Client::new(&node, "2.0.0", "orders").await;
    let mut received = Vec::new();
    for _ in 0..100 {
        skip(2).await;
        rm.0.write_all(&frame(3, b"ping", &[])).await.unwrap();
        while let Some((_, body)) = rm.read().await.filter(|(id, _)| id != b"ping") {
            received.push(body);
        }
    }
    assert_eq!(received, [[vec![0, 111, AT], text(URL), vec![0, 7]].concat()]);
}

#[tokio::test]
async fn merged_requests_are_answered_with_and_without_ids() {
    let (node, _directory) = start("").await;
    let mut tm = Client::new(&node, "2.0.0", "front").await;
    let status = about(15, &tm.begin().await);
    assert_eq!(
        tm.ask(&[&[0, 59, 0, 0, 0, 66, 0, 2][..], &status, &status].concat()).await,
        b"\0\x3c\0\0\0\x0c\0\x02\0\x10\x01\0\x01\0\x10\x01\0\x01"
    );
    assert_eq!(
        tm.ask(&[&[0, 59, 0, 0, 0, 38, 0, 1][..], &status, b"part"].concat()).await,
        b"\0\x79\0\0\0\x0b\0\x01\0\x10\x01\0\x01part"
    );
}

#[tokio::test]
async fn operators_see_clients_and_locks_but_no_password() {
    let (node, directory) = start("tenant = 'acme'").await;
    let (mut tm, mut rm) = pair(&node).await;
    let xid = tm.begin().await;
    rm.register(&xid, AT, "stock:7").await.unwrap();
    for line in ["seata clients", "locks list", &format!("tx show {xid}")] {
        let shown = cli(&node, line).await;
        assert!(shown.contains("seata:jdbc:mysql://app:@db/shop") && !shown.contains("hunter2"), "{shown}");
    }
    let metrics = http("GET", format!("http://{}/metrics", node.http), None).await.1;
    assert!(
        metrics.contains("atone_seata_connections 2\n")
            && metrics.contains("atone_seata_requests_total{outcome=\"ok\"} 2\n"),
        "{metrics}"
    );
    let foreign = post(&node, "/v1/transactions", "{}").await.1;
    assert_eq!(rm.register(foreign["xid"].as_str().unwrap(), AT, "t:1").await, Err(10));
    node.stop().await;
    let is_stored = |text| {
        std::process::Command::new("grep")
            .args(["-rq", text])
            .arg(directory.path())
            .status()
            .unwrap()
            .success()
    };
    assert_eq!(["db/shop", "hunter2"].map(is_stored), [true, false]);
}

#[tokio::test]
async fn bad_input_closes_only_its_own_connection() {
    let (node, _directory) = start("").await;
    let mut good = Client::new(&node, "2.0.0", "front").await;
    let changed = |at: usize, byte| {
        let mut bytes = frame(0, b"test", &hello("2.0.0", "bad"));
        bytes[at] = byte;
        bytes
    };
    for (bytes, reason) in [
        (b"GET /".to_vec(), None),
        (changed(3, 0x7f), None),
        (changed(8, 3), None),
        (changed(18, 0x7f), None),
        (frame(0, b"test", &about(15, "unregistered")), None),
        (changed(10, 2), Some("transport.serialization")),
        (changed(11, 1), Some("transport.compressor")),
        (frame(0, b"test", &hello("1.1.0", "go")), Some("Java client")),
    ] {
        let mut bad = Client::open(&node).await;
        bad.0.write_all(&bytes).await.unwrap();
        if let Some(reason) = reason {
            assert!(String::from_utf8_lossy(&bad.read().await.unwrap().1).contains(reason));
        }
        assert_eq!(bad.read().await, None);
    }
    let xid = good.begin().await;
    assert!(String::from_utf8_lossy(&good.ask(&branch(11, &xid, 2, "")).await).contains("saga modes"));
    let begin_saga = [vec![0, 1, 0, 0, 0x17, 0x70], text("$Saga_order")].concat();
    assert!(String::from_utf8_lossy(&good.ask(&begin_saga).await).contains("saga modes"));
    good.0.write_all(&frame(3, b"ping", &[])).await.unwrap();
    assert_eq!(good.read().await, Some((b"ping".to_vec(), Vec::new())));
}

#[tokio::test]
async fn connections_are_limited_by_address_and_number() {
    let (closed, _directory) = start("allow_from = ['192.0.2.0/24']").await;
    let (full, _directory) = start("allow_from = 'localhost'\nmax_connections = 2").await;
    let _admitted = pair(&full).await;
    for node in [closed, full] {
        let mut refused = Client::open(&node).await;
        let _ = refused.0.write_all(&frame(3, b"ping", &[])).await;
        assert_eq!(refused.read().await, None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_relay_both_ways_and_a_new_leader_finds_another_client() {
    let (first, second, third) =
        tokio::join!(start_node("", true), start_node("", true), start_node("", true));
    cli(&first.0, &format!("cluster init {} {}", second.0.grpc, third.0.grpc)).await;
    let (mut tm, mut rm) = pair(&second.0).await;
    let xid = tm.begin().await;
    let id = rm.register(&xid, AT, "t:1").await.unwrap();
    assert_eq!(tokio::join!(tm.end(9, &xid), rm.finish(5, id, "data", 8)).0, (10, 11));

    let xid = tm.begin().await;
    let id = rm.register(&xid, TCC, "").await.unwrap();
    drop(rm);
    let mut restarted = Client::new(&third.0, "2.0.0", "orders").await;
    until("the old connection is gone", || async {
        let clients = get(&first.0, "/v1/seata/clients").await.1;
        (clients["clients"].as_array()?.len() == 2).then_some(())
    })
    .await;
    first.0.stop().await;
    assert_eq!(tokio::join!(tm.end(7, &xid), restarted.finish(3, id, "data", 5)).0, (8, 9));
}
