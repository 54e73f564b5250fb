//! Planted bugs (`atone_protocol::planted`). The checker must find each one, and not only through a blocked rollback.

use crate::fixture::Fixture;
use crate::lists::{self, Shape};
use crate::{programs, seed};
use atone_tests::history::{Kind as Anomaly, check};
use atone_tests::servers::Kind;
use atone_tests::servers::binaries::Profile;
use std::collections::BTreeMap;

/// The most attempts per bug. Most need one to five. Each uses new tables, because a blocked transaction keeps its
/// locks.
const ATTEMPTS: u64 = 30;

/// The anomalies from writing over undecided data that is then rolled back.
const DIRTY: [Anomaly; 3] = [Anomaly::G1a, Anomaly::DirtyUpdate, Anomaly::Blocked];

/// The anomalies that occur even if everything commits: violations of serializability.
const CYCLES: [Anomaly; 7] = [
    Anomaly::G0,
    Anomaly::G1b,
    Anomaly::G1c,
    Anomaly::GSingle,
    Anomaly::LostUpdate,
    Anomaly::LostAppend,
    Anomaly::Internal,
];

/// A workload with many rollbacks.
const ROLLING_BACK: Shape = Shape { clients: 4, each: 15, lists: 2, rollbacks: 40, pause: 60, crashes: 0 };

/// Reservations keep writers apart before the lock check runs, and so would hide a bug in it.
const NO_RESERVATIONS: &str = "proxy.reserve=fail";

/// Runs with this bug until all of `DIRTY` and one of `any` are found. Every second attempt has no voluntary rollbacks.
async fn is_found(bug: &'static str, failpoints: &str, committing: Shape, any: &[Anomaly]) {
    let _programs = programs(Profile::Planted(bug)).await;
    let seed = seed();
    let kinds = [Kind::Maria, Kind::Pg15];
    let mut fixture = Fixture::start(Profile::Planted(bug), kinds, failpoints).expect("the servers start");
    let mut found: BTreeMap<Anomaly, usize> = BTreeMap::new();
    for attempt in 0..ATTEMPTS {
        // A blocked transaction excludes all others, so some anomalies appear only without rollbacks.
        let shape = if attempt % 2 == 0 { ROLLING_BACK } else { committing };
        let history = lists::run(&mut fixture, &format!("{bug}_{attempt}"), shape, seed ^ attempt).await;
        for anomaly in check(&history) {
            let count = found.entry(anomaly.kind).or_default();
            if *count == 0 {
                println!("{anomaly}");
            }
            *count += 1;
        }
        println!("{bug}, after attempt {attempt}: {found:?}");
        let some = any.is_empty() || any.iter().any(|kind| found.contains_key(kind));
        if some && DIRTY.iter().all(|kind| found.contains_key(kind)) {
            return;
        }
    }
    panic!(
        "ATONE_HISTORY_SEED={seed}: of {bug} only these were found: {found:?}; not all of {DIRTY:?} and one of {any:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn check_before_the_row_lock() {
    // The bug checks whole tables, and rarely finds one free.
    let shape = Shape { lists: 1, rollbacks: 0, ..ROLLING_BACK };
    is_found("check_before_row_lock", NO_RESERVATIONS, shape, &CYCLES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn release_at_the_rollback_decision() {
    // The window lies between the decision and the undo. Commits are unaffected, so there is no other anomaly to find.
    is_found("release_at_rollback_decision", "tc.before_dispatch=pause:150", ROLLING_BACK, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier"]
async fn stale_lock_read() {
    let shape = Shape { each: 20, rollbacks: 0, pause: 30, ..ROLLING_BACK };
    is_found("stale_lock_read", NO_RESERVATIONS, shape, &CYCLES).await;
}
