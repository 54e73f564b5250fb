//! The real binaries: `kill -9` under load, a full disk, the CLI and startup errors.

use crate::common::load::Load;
use crate::common::process::{Coordinator, atone, printed};
use crate::common::*;
use atone_protocol::{TaskOutcome, TxStatus};
use atone_proxy_coordinator_client::CallError;
use std::process::Command;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_9_under_load_loses_nothing_that_was_answered() {
    let directory = tempfile::tempdir().unwrap();
    let mut coordinator = Coordinator::spawn(directory.path(), "127.0.0.1:0");
    let grpc = coordinator.grpc.clone();
    let load = Load::begin(std::slice::from_ref(&grpc));
    // Three crashes, each after a number of answers rather than a time.
    for death in 1..=3 {
        load.until(death * 150).await;
        coordinator.kill();
        coordinator = Coordinator::spawn(directory.path(), &grpc);
    }
    load.until(600).await;
    coordinator.kill();
    let acknowledged = load.end();
    let coordinator = Coordinator::spawn(directory.path(), &grpc);
    acknowledged.holds_at(&coordinator.http).await;
}

/// Aborts at `failpoint`, restarts, and finishes the transaction.
async fn survives(failpoint: &str) {
    let directory = tempfile::tempdir().unwrap();
    let coordinator = Coordinator::spawn_with(directory.path(), "127.0.0.1:0", failpoint);
    let grpc = coordinator.grpc.clone();
    let (client, mut tasks) = Proxy::new(&grpc, &["orders"], "p1").answering(|task| match task.kind {
        atone_protocol::TaskKind::Resolve => TaskOutcome::Committed,
        _ => TaskOutcome::Done,
    });
    let work = tokio::spawn(async move {
        let (xid, b) = (begin(&client).await, branch());
        assert_eq!(client.register(register(xid, b, &[1], Duration::ZERO)).await, Ok(1));
        client.report_committed(xid, b, "orders", "p1");
        assert_eq!(client.commit(xid).await, Ok(TxStatus::Committed));
    });
    // The process aborts itself, and the calls continue with its successor.
    coordinator.ended().await;
    let _coordinator = Coordinator::spawn(directory.path(), &grpc);
    work.await.unwrap();
    // Phase two resumes where it was.
    let mut kind = None;
    while kind != Some(atone_protocol::TaskKind::Forget) {
        kind = tokio::time::timeout(LONG, tasks.recv()).await.unwrap().map(|task| task.kind);
    }
}

#[tokio::test]
async fn a_death_around_registering_is_no_death_of_the_transaction() {
    survives("tc.before_register=abort").await;
    survives("tc.after_register=abort").await;
}

#[tokio::test]
async fn a_death_around_deciding_is_no_death_of_the_transaction() {
    survives("tc.before_decide=abort").await;
    survives("tc.after_decide=abort").await;
}

#[tokio::test]
async fn a_death_before_dispatch_is_no_death_of_the_transaction() {
    survives("tc.before_dispatch=abort").await;
}

#[tokio::test]
async fn a_full_disk_ends_the_process_and_what_was_answered_is_there_afterwards() {
    let directory = tempfile::tempdir().unwrap();
    // Files are limited to 6 MiB: enough for the log's first zero fill, but not the second.
    let mut limited = Command::new("bash");
    limited.args(["-c", "trap '' XFSZ; ulimit -f 6144; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_atone-tc")]);
    let coordinator = Coordinator::run(limited, directory.path(), ("127.0.0.1:0", ""), "");
    let grpc = coordinator.grpc.clone();
    let proxy = Proxy::new(&grpc, &["orders"], "p1");
    let client = proxy.client.clone();
    let mut registered = Vec::new();
    let refused = loop {
        let xid = begin(&client).await;
        let mut large = register(xid, branch(), &[registered.len() as u64], Duration::ZERO);
        large.keys[0] = padded(&large.keys[0], 900_000);
        let client = client.clone();
        let call = tokio::spawn(async move { client.register(large).await });
        match call.await.unwrap() {
            Ok(_) => registered.push(xid),
            Err(error) => break error,
        }
    };
    assert!(matches!(refused, CallError::Unavailable(_)), "{refused}");
    assert!(!registered.is_empty());
    assert_eq!(coordinator.ended().await.code(), Some(1));
    let _coordinator = Coordinator::spawn(directory.path(), &grpc);
    for xid in registered {
        assert_eq!(client.status(xid).await.unwrap().unwrap().0, TxStatus::Active);
    }
}

#[tokio::test]
async fn an_unreachable_coordinator_means_an_unknown_outcome() {
    let proxy = Proxy::new("127.0.0.1:1", &["orders"], "p1");
    let error = proxy.client.failed(xid(), branch()).await.unwrap_err();
    assert!(matches!(&error, CallError::Unavailable(why) if why.contains("127.0.0.1:1")), "{error}");
}

#[tokio::test]
async fn the_command_line_shows_and_decides() {
    let directory = tempfile::tempdir().unwrap();
    let coordinator = Coordinator::spawn(directory.path(), "127.0.0.1:0");
    let http = coordinator.http.as_str();
    assert!(printed(&atone(http, &["tx", "list"])).contains("no transactions"));
    let xid = printed(&atone(http, &["tx", "begin", "--name", "order"])).trim().to_owned();
    let list = printed(&atone(http, &["tx", "list", "--status", "active"]));
    assert!(list.contains("XID") && list.contains(&xid) && list.contains("order"), "{list}");
    let json: serde_json::Value =
        serde_json::from_str(&printed(&atone(http, &["--json", "tx", "show", &xid]))).unwrap();
    assert_eq!(json["status"], "active");
    assert_eq!(printed(&atone(http, &["tx", "commit", &xid])), format!("{xid} committed\n"));
    let refused = atone(http, &["tx", "rollback", &xid]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("already committed"), "{refused:?}");
    assert!(printed(&atone(http, &["tx", "show", &xid])).contains("finished"));
    assert!(printed(&atone(http, &["locks", "list", "--table", "item", "--key", "42"])).contains("no locks"));
    assert!(printed(&atone(http, &["health"])).contains("\ncoordinator: ready (node 1, leader 1)"));
    let silent = atone("127.0.0.1:1", &["health"]);
    assert_eq!(silent.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&silent.stderr).contains("127.0.0.1:1"), "{silent:?}");
}

#[test]
fn startup_errors_name_file_key_and_fix() {
    let directory = tempfile::tempdir().unwrap();
    let run = |text: &str| {
        let file = directory.path().join("bad.toml");
        std::fs::write(&file, text).unwrap();
        let output =
            Command::new(env!("CARGO_BIN_EXE_atone-tc")).arg("--config").arg(&file).output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains("bad.toml"), "{error}");
        error
    };
    assert!(run("lisen = 1").contains("lisen"));
    assert!(run("listen = \"127.0.0.1:99999\"").contains("listen"));
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let error = run(&format!("http = \"{}\"\nlisten = \"127.0.0.1:0\"", taken.local_addr().unwrap()));
    assert!(error.contains("http =") && error.contains("choose a free address"), "{error}");
    let usage = Command::new(env!("CARGO_BIN_EXE_atone-tc")).arg("--nonsense").output().unwrap();
    assert_eq!(usage.status.code(), Some(2));
}

#[tokio::test]
async fn sigterm_ends_it_in_good_order() {
    let directory = tempfile::tempdir().unwrap();
    let coordinator = Coordinator::spawn(directory.path(), "127.0.0.1:0");
    let proxy = Proxy::new(&coordinator.grpc, &["orders"], "p1");
    begin(&proxy.client).await;
    coordinator.signal("TERM");
    let status = coordinator.ended().await;
    assert_eq!(status.code(), Some(0));
}
