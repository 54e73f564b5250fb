//! A transaction ends with the process that began it, and only then. Each has a timeout of 600 s, which no test reaches.

use super::FAMILIES;
use super::service::{
    DJANGO, FASTAPI, FLASK, GO, Package, SEQUELIZE, SPRING, Service, Stack, block, folder, leaf,
};
use atone_tests::api::Api;
use atone_tests::install::examples;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::process::Process;
use atone_tests::servers::temp_dir::TempDir;
use atone_tests::servers::{Coordinator, Kind};
use atone_tests::{load, wait};
use serde_json::json;
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

/// Longer than the 5 s for which the leader waits for an owner.
const BEYOND_GRACE: Duration = Duration::from_secs(8);

/// An open transaction, and the process that began it.
struct Begun {
    pid: u32,
    xid: String,
}

impl Begun {
    /// Reads a line `began PID XID`.
    fn parse(line: &str) -> Option<Self> {
        let (pid, xid) = line.strip_prefix("began ")?.split_once(' ')?;
        Some(Self { pid: pid.parse().ok()?, xid: xid.to_owned() })
    }

    fn signal(&self, name: &str) {
        let script = format!("kill -{name} {}", self.pid);
        assert!(Command::new("sh").args(["-c", &script]).status().unwrap().success(), "{script}");
    }

    fn assert_active(&self, api: &Api, when: &str) {
        let shown = api.transaction(&self.xid).unwrap().1;
        assert_eq!(shown["status"], "active", "{when}: {shown}");
    }

    async fn assert_ends_with_owner(&self, api: &Api) {
        let start = Instant::now();
        let shown = wait::until("the transaction is rolled back", async || {
            let shown = api.transaction(&self.xid).unwrap().1;
            if shown["status"] == "rolled_back" { Ok(shown) } else { Err(shown) }
        })
        .await;
        println!("rolled back {:.1} s after its owner's end", start.elapsed().as_secs_f64());
        let reason = shown["reason"].as_str().unwrap_or_default();
        assert!(reason.contains(&format!("its owner {}@", self.pid)), "{shown}");
    }
}

fn active_xids(api: &Api) -> Vec<String> {
    let page = api.get("/v1/transactions?status=active").unwrap().1;
    let transactions = page["transactions"].as_array().unwrap();
    transactions.iter().map(|one| one["xid"].as_str().unwrap().to_owned()).collect()
}

/// Makes the service write this entry in a block that does not end. Also returns the request's connection.
async fn hold_entry(stack: &mut Stack, service: &Service, entry: usize) -> (Begun, TcpStream) {
    let earlier = active_xids(&stack.api);
    let steps = [leaf("write", "autocommit", entry), leaf("sleep", "", 600_000)];
    let long_block = json!({ "op": "transaction", "text": "long", "number": 0, "steps": steps });
    let request = service.send_without_waiting(&[long_block]);
    // The entry is visible before the write has returned. A proxy's restart in between would fail the block.
    wait::until("the block sleeps", async || {
        let log = service.process.log();
        if log.contains("sleeping for 600000 ms") { Ok(()) } else { Err(log) }
    })
    .await;
    assert!(stack.entries(service.kind).await.contains(&entry));
    let xid = active_xids(&stack.api).into_iter().find(|xid| !earlier.contains(xid)).unwrap();
    (Begun { pid: service.process.pid(), xid }, request)
}

async fn only_a_kill_ends_the_transaction(package: &'static Package) {
    let _alone = load::run_alone();
    for kind in FAMILIES {
        // An embedded coordinator would forget the owner's connection in the proxy's restart.
        let coordinator = Coordinator::start(Profile::Debug).unwrap();
        let mut stack = Stack::start_with(&[kind], Some(&coordinator)).await;

        let mut without_ownership = stack.serve_with(package, kind, &[("OWNERSHIP", 0)]);
        let (unowned, _unowned_request) = hold_entry(&mut stack, &without_ownership, 1).await;
        without_ownership.process.kill9();

        let mut service = stack.serve(package, kind);
        // On a busy machine, the first block may begin before the first announcement.
        assert_eq!(service.send(None, &[block(0, vec![leaf("sleep", "", 2000)])]).0, 200);
        let (owned, _owned_request) = hold_entry(&mut stack, &service, 2).await;
        owned.signal("STOP");
        tokio::time::sleep(BEYOND_GRACE).await;
        owned.assert_active(&stack.api, "while the process is paused");
        owned.signal("CONT");

        stack.proxy.stop().unwrap();
        stack.proxy.restart().unwrap();
        tokio::time::sleep(BEYOND_GRACE).await;
        owned.assert_active(&stack.api, "after the proxy's restart");

        // The new proxy sees this end only if the package has reopened its connection.
        service.process.kill9();
        owned.assert_ends_with_owner(&stack.api).await;

        unowned.assert_active(&stack.api, "with ownership off");
        stack.api.rollback(&unowned.xid).unwrap();
        assert!(stack.take_books(kind).await.entries.is_empty(), "{kind:?}");
    }
}

/// Runs a program that reaches its end with an open transaction. Each of its forked children has another, and lives on.
async fn exits_by_itself(command: &mut Command, kind: Kind, children: usize) {
    let stack = Stack::start(&[kind]).await;
    let logs = TempDir::new("abandon").unwrap();
    command.env("FAMILY", if kind.is_postgres() { "postgres" } else { "mysql" });
    let port = stack.proxy_port(kind).to_string();
    command.env("PROXY_PORT", &port).env("DECISION_PORT", &port).env("POOL_SIZE", "1");
    let mut process = Process::start("program", command, &logs.join("log")).unwrap();
    assert!(process.wait_for_end().unwrap().success(), "{}", process.log());
    let begun = wait::until("each process has begun", async || {
        let log = process.log();
        let begun: Vec<Begun> = log.lines().filter_map(Begun::parse).collect();
        if begun.len() == 1 + children && log.ends_with('\n') { Ok(begun) } else { Err(log) }
    })
    .await;
    begun[0].assert_ends_with_owner(&stack.api).await;
    for child in &begun[1..] {
        child.assert_active(&stack.api, "after the parent's end");
        child.signal("KILL");
        child.assert_ends_with_owner(&stack.api).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn spring() {
    only_a_kill_ends_the_transaction(&SPRING).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn django() {
    only_a_kill_ends_the_transaction(&DJANGO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn sqlalchemy() {
    only_a_kill_ends_the_transaction(&FLASK).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn asynchronous_sqlalchemy() {
    only_a_kill_ends_the_transaction(&FASTAPI).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn node() {
    only_a_kill_ends_the_transaction(&SEQUELIZE).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn go() {
    only_a_kill_ends_the_transaction(&GO).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn java_exits() {
    let _alone = load::run_alone();
    for kind in FAMILIES {
        let mut command = (SPRING.command)().unwrap();
        exits_by_itself(command.arg("abandon"), kind, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn node_exits() {
    let _alone = load::run_alone();
    for kind in FAMILIES {
        let mut command = examples::node(folder("node").as_ref(), "abandon.cjs").unwrap();
        exits_by_itself(&mut command, kind, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn python_exits_and_its_fork_is_another_owner() {
    let _alone = load::run_alone();
    for kind in FAMILIES {
        for way in ["django", "sqlalchemy", "asyncio"] {
            let mut command = examples::python_script(&folder("python"), "abandon.py").unwrap();
            exits_by_itself(command.arg(way), kind, 1).await;
        }
    }
}
