//! Crashes at random times under several clients. `ATONE_SEED` repeats the random choices, but not their timing.

use crate::crash_mysql::bank::{ACCOUNTS, Attempt, Bank, End, Ports, transfer};
use atone_tests::servers::Durability;
use atone_tests::wait;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

const CLIENTS: u64 = 4;
const CRASHES: usize = 8;

#[derive(Default)]
struct Progress {
    commits: AtomicUsize,
    over: AtomicBool,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended tier"]
async fn random_crashes() {
    let seed = std::env::var("ATONE_SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or_else(rand::random::<u64>);
    println!("ATONE_SEED={seed}");
    let mut random = SmallRng::seed_from_u64(seed);
    let bank = &mut Bank::open(Durability::Lazy).await.expect("the servers start");
    let progress = Arc::new(Progress::default());
    let clients: Vec<_> = (0..CLIENTS)
        .map(|client| {
            tokio::spawn(work(bank.ports(), SmallRng::seed_from_u64(seed ^ (client + 1)), progress.clone()))
        })
        .collect();
    for crash in 0..CRASHES {
        if crash == CRASHES / 2 {
            // On a slow machine, the locks of lost sessions could otherwise outlast all pauses.
            let before = progress.commits.load(Relaxed);
            wait::until("a transfer commits between two crashes", async || {
                (progress.commits.load(Relaxed) > before).then_some(()).ok_or(before)
            })
            .await;
        }
        tokio::time::sleep(Duration::from_millis(random.random_range(100..700))).await;
        // A proxy crash loses the sessions, and a coordinator crash loses the leader's memory. A power cut loses both.
        let (proxy, coordinator) = [(true, false), (false, true), (true, true)][random.random_range(0..3)];
        if proxy {
            bank.fixture.proxy.kill9();
        }
        if coordinator {
            bank.fixture.coordinator.kill9();
            bank.fixture.coordinator.restart().unwrap();
        }
        if proxy {
            bank.fixture.proxy.restart().unwrap();
        }
    }
    progress.over.store(true, Relaxed);
    for client in clients {
        bank.attempts.extend(client.await.expect("the client does not panic"));
    }
    let committed = bank.attempts.iter().filter(|one| one.reported.as_deref() == Some("committed")).count();
    println!("{} transfers began, {committed} were acknowledged as committed", bank.attempts.len());
    bank.check_invariants(&format!("random crashes of seed {seed}")).await;
    assert!(committed > 0, "no transfer ever committed between the crashes");
}

/// A client that runs transfers until it is stopped.
async fn work(ports: Ports, mut random: SmallRng, progress: Arc<Progress>) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    while !progress.over.load(Relaxed) {
        let end = [End::Commit, End::Commit, End::Commit, End::Rollback, End::Disconnect]
            [random.random_range(0..5)];
        match transfer(ports, random.random_range(0..ACCOUNTS), end).await {
            Some(attempt) => {
                progress
                    .commits
                    .fetch_add((attempt.reported.as_deref() == Some("committed")).into(), Relaxed);
                attempts.push(attempt);
            }
            None => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
    attempts
}
