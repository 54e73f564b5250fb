//! Plain reads beside steady commits and rollbacks, through three proxies, while a proxy and the coordinator crash, and
//! while one proxy is cut off from the coordinator.
//!
//! * Auditors add up all accounts, while transfers move money in two branches. A wrong total shows an aborted, intermediate or
//!   fractured read.
//! * Editors load a list and save it with one more entry, under a lock that ends with their local commit. A missing entry shows that a
//!   stale read has overwritten a commit.
//!
//! Each rule for reads has a planted bug, which this test must find.

mod clients;

use crate::{programs, seed};
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::database::{APP, SERVICE};
use atone_tests::servers::{Coordinator, Database, Forwarder, Kind, Proxy};
use atone_tests::session::Session;
use atone_tests::tier;
use clients::{ACCOUNTS, BALANCE, Client, Findings, Shared};
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

/// Many transactions stay undecided for longer, so that reads both wait for decisions and use before images.
const KEYS: &str = "read_wait_ms = 20";
/// The time between two faults.
const CALM: Duration = Duration::from_secs(2);
/// Longer than reads wait for a new leader.
const OUTAGE: Duration = Duration::from_secs(7);
/// A round lasts a fixed time, in which a slow machine may complete no edit. The workload then goes on for further rounds.
const MAX_EXTRA_ROUNDS: usize = 4;

async fn create_tables(database: &Database) -> Session {
    let (kind, port) = (database.kind(), database.port());
    let (home, owner) = if kind.is_postgres() { ("public", "AUTHORIZATION app") } else { ("mysql", "") };
    let mut admin = Session::open_as(SERVICE, kind, port, home).await.unwrap();
    admin.query(&format!("CREATE SCHEMA shop {owner}")).await.unwrap();
    let mut direct = Session::open_as(APP, kind, port, "shop").await.unwrap();
    let accounts = Vec::from_iter((0..ACCOUNTS).map(|id| format!("({id}, {BALANCE})"))).join(", ");
    for sql in [
        "CREATE TABLE account (id INT PRIMARY KEY, balance INT NOT NULL)",
        &format!("INSERT INTO account VALUES {accounts}"),
        "CREATE TABLE list (id INT PRIMARY KEY, entries TEXT NOT NULL)",
        "INSERT INTO list VALUES (1, '')",
    ] {
        direct.query(sql).await.unwrap();
    }
    direct
}

/// Cuts one proxy off while the others go on. Then kills a proxy, and then the coordinator: once for a moment, and once for so
/// long that reads go on without it. `links` connect the proxies to the coordinator.
async fn cause_faults(
    coordinator: &mut Coordinator,
    proxies: &mut [Proxy; 3],
    links: &[Forwarder; 3],
    round: usize,
) {
    sleep(CALM).await;
    links[round % 3].cut(true);
    sleep(OUTAGE + CALM).await;
    links[round % 3].cut(false);
    sleep(CALM).await;
    tokio::task::block_in_place(|| {
        proxies[round % 3].kill9();
        proxies[round % 3].restart().unwrap();
    });
    for downtime in [Duration::ZERO, OUTAGE] {
        sleep(CALM).await;
        coordinator.kill9();
        sleep(downtime).await;
        tokio::task::block_in_place(|| coordinator.restart().unwrap());
    }
    sleep(CALM * 2).await;
}

/// Runs the workload for this many rounds of faults, or until the first wrong total.
async fn run(kind: Kind, profile: Profile, rounds: usize) -> Findings {
    let _programs = programs(profile).await;
    let database = Database::lease(kind).unwrap();
    let mut direct = create_tables(&database).await;
    let mut coordinator = Coordinator::start(profile).unwrap();
    let links = [(); 3].map(|()| Forwarder::to_address(&coordinator.grpc()).unwrap());
    let mut proxies = links
        .each_ref()
        .map(|link| Proxy::start_with(profile, Some(&link.address()), &[&database], KEYS).unwrap());

    let (shared, seed) = (std::sync::Arc::new(Shared::default()), seed());
    let clients = Vec::from_iter((0..9).map(|number| {
        let client = Client::new(kind, proxies[number % 3].port(kind), seed ^ number as u64, shared.clone());
        match number / 3 {
            0 => tokio::spawn(client.transfer()),
            1 => tokio::spawn(client.audit()),
            _ => tokio::spawn(client.edit()),
        }
    }));
    for round in 0..rounds + MAX_EXTRA_ROUNDS {
        let has_enough = round >= rounds && shared.findings().has_each_outcome();
        if has_enough || !shared.findings().wrong.is_empty() {
            break;
        }
        cause_faults(&mut coordinator, &mut proxies, &links, round).await;
    }
    shared.is_over.store(true, Ordering::Relaxed);
    join_all(clients).await.into_iter().for_each(|ended| ended.expect("no client panics"));

    let mut findings = std::mem::take(&mut *shared.findings());
    let list = direct.query("SELECT entries FROM list").await.unwrap().concat().concat();
    let stored = BTreeSet::from_iter(list.split_terminator(',').map(str::to_owned));
    let lost = Vec::from_iter(
        findings.entries.difference(&stored).map(|entry| format!("the committed entry {entry} is lost")),
    );
    let kept = Vec::from_iter(
        stored.difference(&findings.entries).map(|entry| format!("the undone entry {entry} is stored")),
    );
    findings.wrong.extend([lost, kept].concat());
    findings
}

async fn is_clean(kind: Kind) {
    let findings = run(kind, Profile::Debug, tier::pick(1, 12)).await;
    let Findings { wrong, entries, audits, commits, rollbacks } = &findings;
    let counts =
        format!("{audits} audits, {} entries, {commits} commits, {rollbacks} rollbacks", entries.len());
    println!("{kind:?}: {counts}");
    assert!(wrong.is_empty(), "{kind:?}:\n{}", wrong.join("\n"));
    assert!(findings.has_each_outcome(), "too few for a meaningful check: {counts}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb() {
    is_clean(Kind::Maria).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_15() {
    is_clean(Kind::Pg15).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn each_planted_bug_is_found() {
    for (bug, kind, symptom) in [
        ("forget_undone_reads", Kind::Pg15, "has counted"),
        ("unconfirmed_images", Kind::Pg15, "has counted"),
        ("forget_hidden_transactions", Kind::Maria, "has counted"),
        ("allow_stale_saves", Kind::Maria, "is lost"),
        ("unchecked_outage", Kind::Maria, "has counted"),
    ] {
        let rounds = if symptom == "is lost" { 1 } else { 6 };
        let wrong = run(kind, Profile::Planted(bug), rounds).await.wrong;
        assert!(wrong.iter().any(|what| what.contains(symptom)), "{bug} was not found: {wrong:?}");
    }
}
