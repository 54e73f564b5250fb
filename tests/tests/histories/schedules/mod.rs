//! Schedule tests, in the manner of PostgreSQL's isolation tester. Two or three sessions run random statements through
//! the proxy in a seeded order. The same steps on direct connections must give the same answers and rows.
//!
//! `ATONE_SCHEDULES` sets the number of schedules per server, and `ATONE_SCHEDULE_FROM` the first seed (default 1).
//! `ATONE_SCHEDULE_SEED` runs and prints a single schedule.

mod client;
mod executor;
mod fixture;
mod generate;
mod lock_views;
mod oracle;
mod schedule;
mod shrink;
mod statements;
mod trace;

use atone_tests::servers::Kind;
use atone_tests::servers::binaries::Profile;
use atone_tests::tier;
use fixture::Fixture;
use oracle::Verdict;
use std::collections::BTreeMap;

/// Only the first failures are shrunk and printed. The others are listed by seed.
const MAX_SHRUNK: usize = 3;
const MAX_REFUSED_PERCENT: u64 = 5;
const MAX_RACED_PERCENT: u64 = 1;
/// A shorter run is too small a sample for a percentage. It gets the allowance of this many schedules.
const MIN_SAMPLE: u64 = 100;

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

async fn run(kind: Kind) {
    let _programs = crate::programs(Profile::Debug).await;
    let mut fixture = Fixture::start(kind).await.expect("the servers start");
    let single = number("ATONE_SCHEDULE_SEED");
    let first = single.or(number("ATONE_SCHEDULE_FROM")).unwrap_or(1);
    let count = single.map(|_| 1).or(number("ATONE_SCHEDULES")).unwrap_or(tier::pick(36, 1000));
    let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut failed, mut waited) = (Vec::new(), 0);
    for seed in first..first + count {
        let schedule = generate::schedule(kind, seed);
        let (trace, verdict) = oracle::check(&mut fixture, &schedule).await;
        if single.is_some() {
            println!("{}\n{trace}", schedule.preamble());
        }
        waited += u64::from(trace.events.iter().any(trace::Event::waited));
        *totals.entry(verdict.name()).or_default() += 1;
        match verdict {
            Verdict::Equal
            | Verdict::EqualSerially
            | Verdict::Conflict
            | Verdict::ReadUndecided
            | Verdict::DirectDeadlock => {}
            Verdict::Raced => println!("{kind:?}, seed {seed}: raced"),
            Verdict::Refused(why) => println!("{kind:?}, seed {seed}: refused: {why}"),
            Verdict::Different(report) => {
                failed.push(seed);
                println!("=== {kind:?} differs: ATONE_SCHEDULE_SEED={seed}");
                if failed.len() <= MAX_SHRUNK {
                    println!("{}", shrink::shrink(&mut fixture, schedule, report).await);
                }
            }
        }
    }
    println!("{kind:?}: {count} schedules, {waited} with a lock wait: {totals:?}");
    assert!(failed.is_empty(), "{kind:?}: {} of {count} schedules differ: seeds {failed:?}", failed.len());
    for (name, percent) in [("refused", MAX_REFUSED_PERCENT), ("raced", MAX_RACED_PERCENT)] {
        let total = totals.get(name).copied().unwrap_or(0);
        assert!(total * 100 <= percent * count.max(MIN_SAMPLE), "{kind:?}: {total} of {count} {name}");
    }
    assert!(waited >= count / 10, "{kind:?}: too few lock waits for a meaningful check");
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
