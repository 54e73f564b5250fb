//! Randomised tests. Histories of global and local transactions on both protocols are checked for isolation anomalies
//! (see `atone_tests::history`). `planted` shows that the checker finds real bugs. `property` tests random SQL.
//! `schedules` compares interleaved sessions with direct connections. `exact_undo` tests converted values and triggers.
//! `ledger` checks plain reads through three proxies, with faults.
//! `undecided` compares a write beside an undecided change with one database on which that transaction is still open.
//!
//! `ATONE_HISTORY_SEED` repeats a history's random choices, but not their timing.

mod bank;
mod exact_undo;
mod fixture;
mod ledger;
mod link;
mod lists;
mod outcomes;
mod planted;
mod property;
mod schedules;
mod stats;
mod steps;
mod undecided;

use atone_tests::history::{Anomaly, History, Outcome, check};
use atone_tests::servers::Kind;
use atone_tests::servers::binaries::{Profile, binaries};
use fixture::Fixture;
use lists::Shape;
use stats::Stats;
use tokio::sync::{OnceCell, RwLock, RwLockReadGuard};

/// The planted build briefly replaces the normal binaries. It does not run while this guard is held.
async fn programs(profile: Profile) -> RwLockReadGuard<'static, ()> {
    static PROGRAMS: RwLock<()> = RwLock::const_new(());
    static PLANTED: OnceCell<()> = OnceCell::const_new();
    if let Profile::Planted(_) = profile {
        let build = async || {
            let _nobody_runs = PROGRAMS.write().await;
            binaries(profile).map(drop)
        };
        PLANTED.get_or_try_init(build).await.expect("the programs can be built");
    }
    PROGRAMS.read().await
}

fn seed() -> u64 {
    let given = std::env::var("ATONE_HISTORY_SEED").ok();
    let seed = given.and_then(|seed| seed.parse().ok()).unwrap_or_else(rand::random::<u64>);
    println!("ATONE_HISTORY_SEED={seed}");
    seed
}

/// Fails if there are anomalies, and saves the history to a file.
fn assert_clean(name: &str, seed: u64, history: &History, anomalies: &[Anomaly]) {
    if anomalies.is_empty() {
        return;
    }
    let path = format!("{}/{name}-{seed}.history", env!("CARGO_TARGET_TMPDIR"));
    std::fs::write(&path, history.to_string()).expect("the history can be kept");
    let reported: Vec<String> = anomalies.iter().take(10).map(Anomaly::to_string).collect();
    let count = anomalies.len();
    panic!("ATONE_HISTORY_SEED={seed}, {path}: {count} anomalies\n{}", reported.join("\n"));
}

async fn lists_are_clean(name: &str, kinds: [Kind; 2], shape: Shape, failpoints: &str) {
    let _programs = programs(Profile::Debug).await;
    let seed = seed();
    let mut fixture = Fixture::start(Profile::Debug, kinds, failpoints).expect("the servers start");
    let history = lists::run(&mut fixture, name, shape, seed).await;
    assert_clean(name, seed, &history, &check(&history));
    Stats::of(&history).assert_coverage(shape);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists() {
    let shape = Shape { clients: 6, each: 50, lists: 12, rollbacks: 17, pause: 15, crashes: 0 };
    lists_are_clean("lists", [Kind::Maria, Kind::Pg15], shape, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_row() {
    let shape = Shape { clients: 4, each: 40, lists: 1, rollbacks: 17, pause: 15, crashes: 0 };
    lists_are_clean("hot_row", [Kind::MySql, Kind::Pg18], shape, "").await;
}

/// Failpoints widen each window in which another transaction could interleave.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pauses() {
    let shape = Shape { clients: 6, each: 25, lists: 10, rollbacks: 30, pause: 15, crashes: 0 };
    let places = [
        "proxy.after_register=pause:10",
        "proxy.before_local_commit=pause:10",
        "proxy.after_local_commit=pause:10",
        "proxy.phase_two_before_commit=pause:40",
        "proxy.phase_two_after_commit=pause:40",
        "tc.after_decide=pause:20",
        "tc.before_dispatch=pause:60",
    ];
    lists_are_clean("pauses", [Kind::MySql, Kind::Pg18], shape, &places.join(";")).await;
}

/// The proxy, the coordinator or both crash, so that many commits have an unknown outcome.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashes() {
    let shape = Shape { clients: 6, each: 50, lists: 8, rollbacks: 17, pause: 15, crashes: 7 };
    lists_are_clean("deaths", [Kind::Maria, Kind::Pg15], shape, "").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bank() {
    let _programs = programs(Profile::Debug).await;
    let seed = seed();
    let fixture = Fixture::start(Profile::Debug, [Kind::Maria, Kind::Pg15], "").expect("the servers start");
    let (clients, each) = (6, 50);
    let bank = bank::run(&fixture, "bank", clients, each, seed).await;
    let ended = |outcome| bank.transfers.iter().filter(|transfer| transfer.outcome == outcome).count();
    let (committed, rolled_back) = (ended(Outcome::Committed), ended(Outcome::RolledBack));
    let audits = bank.audits.len();
    println!("bank: {committed} transfers committed, {rolled_back} were rolled back, {audits} audits");
    let wrong: Vec<String> = bank.check().iter().map(Anomaly::to_string).collect();
    assert!(wrong.is_empty(), "ATONE_HISTORY_SEED={seed}:\n{}", wrong.join("\n"));
    let all = clients as usize * each as usize;
    let enough = committed >= all / 5 && rolled_back >= all / 20 && audits >= all / 100;
    assert!(enough, "of {all} transactions: too few for a meaningful check");
}
