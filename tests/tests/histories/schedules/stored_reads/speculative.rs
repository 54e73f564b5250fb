//! The schedules at `read_speculative`. Searches count there too. A commit may go on in a cycle or at its timeout, so one that rests on
//! an undone change passes if the metric `atone_dependent_commits_total` has counted it.

use super::fixture::Fixture;
use super::generate::{Isolation, Schedule};
use super::oracle;
use crate::schedules::{MIN_SAMPLE, halves, seeds};
use atone_tests::servers::Kind;
use atone_tests::servers::binaries::Profile;
use atone_tests::{Result, tier};
use std::time::Duration;

/// The metric excuses a commit. So it must count few, or the oracle would check nothing.
const MAX_COUNTED_PERCENT: u64 = 10;

/// What a clean schedule adds to the totals.
#[derive(Default)]
struct Counts {
    failed_for_a_read: u64,
    counted_commits: u64,
}

/// The metric does not tell schedules apart, so a fixture runs one at a time.
async fn start(kind: Kind, profile: Profile) -> Result<Fixture> {
    let mut fixture = Fixture::start(kind, profile, Isolation::Speculative, 1)?;
    fixture.add_lanes(1).await?;
    Ok(fixture)
}

/// How many commits have gone on in a cycle or at the timeout.
fn counted_commits(fixture: &Fixture) -> u64 {
    let value = |outcome: &str| {
        let name = format!("atone_dependent_commits_total{{outcome=\"{outcome}\"}}");
        fixture.coordinators.until_answered(|_, api| api.counter(&name).ok())
    };
    value("cycle") + value("timeout")
}

/// Runs and judges one schedule. The error is a report with all statements.
async fn check(fixture: &mut Fixture, schedule: &Schedule) -> std::result::Result<Counts, String> {
    let counted_before = counted_commits(fixture);
    let run = fixture.lanes[0].run(schedule).await;
    let counted_commits = counted_commits(fixture) - counted_before;
    let report = |why: String| run.report(&why);
    oracle::check_nothing_came_back(&run.outcomes, &run.stored, counted_commits).map_err(report)?;
    oracle::check_no_sign_of_an_outage(&run.outcomes).map_err(report)?;
    let failed_for_a_read = oracle::check_errors(&run.outcomes).map_err(report)?;
    Ok(Counts { failed_for_a_read, counted_commits })
}

async fn run(kind: Kind) {
    let _programs = crate::programs(Profile::Debug).await;
    let seeds = seeds(tier::pick(24, 1000));
    let count = seeds.end - seeds.start;
    let results = halves::run(seeds, async |seeds| {
        let mut fixture = start(kind, Profile::Debug).await.expect("the servers start");
        let mut results = Vec::new();
        for seed in seeds {
            results.push(check(&mut fixture, &Schedule::speculative(seed)).await);
        }
        results
    });

    let mut total = Counts::default();
    let mut failures = 0;
    for result in results.into_iter().flatten() {
        match result {
            Ok(counts) => {
                total.failed_for_a_read += counts.failed_for_a_read;
                total.counted_commits += counts.counted_commits;
            }
            Err(report) => {
                failures += 1;
                println!("=== {kind:?}, {report}");
            }
        }
    }
    let Counts { failed_for_a_read, counted_commits } = total;
    println!(
        "{kind:?}: {count} schedules, {failed_for_a_read} errors for a read, {counted_commits} counted commits"
    );
    assert_eq!(failures, 0, "{kind:?}: of {count} schedules");
    assert!(failed_for_a_read >= count / 20, "{kind:?}: too few undone reads for a meaningful check");
    assert!(counted_commits * 100 <= MAX_COUNTED_PERCENT * count.max(MIN_SAMPLE), "{kind:?}");
}

#[tokio::test]
async fn mysql_9() {
    run(Kind::MySql).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mariadb() {
    run(Kind::Maria).await;
}

#[tokio::test]
async fn postgresql_15() {
    run(Kind::Pg15).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn postgresql_18() {
    run(Kind::Pg18).await;
}

/// With this bug, a read forgets a change as soon as it is undone. The oracle must notice.
#[tokio::test]
#[ignore = "full tier"]
async fn planted_forget_undone_reads() {
    const ATTEMPTS: u64 = 100;
    /// The bug shows only if a rollback ends before the reader's next step. On a busy machine, that takes longer than the usual wait.
    const STEP_WAIT: Duration = Duration::from_secs(1);
    let profile = Profile::Planted("forget_undone_reads");
    let _programs = crate::programs(profile).await;
    'servers: for kind in [Kind::Maria, Kind::Pg15] {
        let mut fixture = start(kind, profile).await.expect("the servers start");
        for seed in 1..=ATTEMPTS {
            let schedule = Schedule { step_wait: STEP_WAIT, ..Schedule::speculative(seed) };
            if let Err(report) = check(&mut fixture, &schedule).await {
                assert!(report.contains("after reading an undone change"), "{report}");
                continue 'servers;
            }
        }
        panic!("{kind:?}: all {ATTEMPTS} schedules are clean");
    }
}
