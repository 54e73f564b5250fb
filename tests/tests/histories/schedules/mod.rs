//! Schedule tests, in the manner of PostgreSQL's isolation tester. Two to four sessions run random statements through
//! the proxy in a seeded order. The committed transactions must give the same answers and rows on direct connections.
//!
//! The tests in `mixed` cover many statement forms. Those in `undecided` keep transactions undecided while others search
//! for their rows, and accept no needless lock error. Those in `faults` do the same through an election among three coordinators.
//! `written` has the schedules with a documented lock error or wait.
//! `stored_reads` has its own schedules and oracle, for transactions that store what they have read. So has `xa`, for XA branches.
//! `blind` runs schedules through proxies that cannot read any query.
//!
//! `ATONE_SCHEDULES` sets the number of schedules per test, and `ATONE_SCHEDULE_FROM` the first seed (default 1).
//! `ATONE_SCHEDULE_SEED` runs and prints a single schedule. `ATONE_SCHEDULE_SHRINK` sets how many failures are shrunk.
//! `ATONE_SCHEDULE_RELEASE` names a directory with the programs of an earlier release, for a comparison.

mod blind;
mod client;
mod coordinators;
mod executor;
mod fixture;
mod generate;
mod halves;
mod holds;
mod lock_views;
mod oracle;
mod replay;
mod schedule;
mod shrink;
mod statements;
mod stored_reads;
mod trace;
mod written;
mod xa;

use atone_tests::servers::Kind;
use atone_tests::servers::binaries::Profile;
use atone_tests::tier;
use fixture::Fixture;
use oracle::{Failure, ReplayVerdict};
use schedule::Schedule;
use std::collections::BTreeMap;

/// By default only the first failures are shrunk and printed. The others are listed by seed.
const MAX_SHRUNK: u64 = 3;
const MAX_REFUSED_PERCENT: u64 = 5;
const MAX_RACED_PERCENT: u64 = 1;
const MAX_UNRESERVED_PERCENT: u64 = 1;
/// The seeds of the extended tier end here. Up to this seed, exactly the schedules in [`REFUSED_SEEDS`] are refused.
const LAST_LISTED_SEED: u64 = 24;
/// For a generator and a server: the seeds with a refusal. All others have none.
const REFUSED_SEEDS: &[(&str, Kind, &[u64])] = &[];

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

/// The seeds that a test runs, unless the environment names others.
fn seeds(default_count: u64) -> std::ops::Range<u64> {
    if let Some(seed) = number("ATONE_SCHEDULE_SEED") {
        return seed..seed + 1;
    }
    let first = number("ATONE_SCHEDULE_FROM").unwrap_or(1);
    first..first + number("ATONE_SCHEDULES").unwrap_or(default_count)
}

/// How one schedule has ended.
struct Outcome {
    seed: u64,
    verdict: &'static str,
    has_waited: bool,
    has_failed: bool,
}

/// Runs the schedules of these seeds on new servers, and prints those that are not plainly equal.
async fn check_seeds(
    kind: Kind,
    generate: fn(Kind, u64) -> Schedule,
    seeds: std::ops::Range<u64>,
) -> Vec<Outcome> {
    let release = std::env::var_os("ATONE_SCHEDULE_RELEASE").map(std::path::PathBuf::from);
    let profile =
        release.map_or(Profile::Debug, |folder| Profile::Previous(Box::leak(folder.into_boxed_path())));
    let nodes = if generate(kind, 1).fault.is_some() { 3 } else { 1 };
    let mut fixture = Fixture::start(kind, profile, nodes).await.expect("the servers start");
    let single = number("ATONE_SCHEDULE_SEED");
    let max_shrunk = number("ATONE_SCHEDULE_SHRINK").unwrap_or(MAX_SHRUNK);
    let mut outcomes = Vec::new();
    let mut failed = Vec::new();
    for seed in seeds {
        let schedule = generate(kind, seed);
        if single.is_none() && written::has(&schedule) {
            continue;
        }
        let (trace, verdict) = oracle::check(&mut fixture, &schedule).await;
        if single.is_some() {
            println!("{}\n{trace}\n{}", schedule.preamble(), written::text_of(&schedule));
        }
        let has_waited = trace.events.iter().any(trace::Event::waited);
        let name = verdict.name();
        match verdict {
            ReplayVerdict::Equal | ReplayVerdict::EqualSerially | ReplayVerdict::Conflict => {}
            ReplayVerdict::Cycle
            | ReplayVerdict::UndoneRead
            | ReplayVerdict::OldSnapshot
            | ReplayVerdict::UnreservedValue
            | ReplayVerdict::Raced => {
                println!("{kind:?}, seed {seed}: {name}");
            }
            ReplayVerdict::Refused(why) => println!("{kind:?}, seed {seed}: refused: {why}"),
            ReplayVerdict::Failed(failure, report) => {
                failed.push(seed);
                let shrunk = if failed.len() as u64 <= max_shrunk {
                    shrink::shrink(&mut fixture, schedule, failure, report).await
                } else {
                    String::new()
                };
                println!("=== {kind:?}, {name}: ATONE_SCHEDULE_SEED={seed}\n{shrunk}");
            }
        }
        outcomes.push(Outcome { seed, verdict: name, has_waited, has_failed: failed.contains(&seed) });
    }
    outcomes
}

async fn run(kind: Kind, generator: &str, generate: fn(Kind, u64) -> Schedule) {
    let _programs = crate::programs(Profile::Debug).await;
    let outcomes = if generate(kind, 1).fault.is_some() {
        let check = async |seeds| check_seeds(kind, generate, seeds).await;
        halves::run(seeds(tier::pick(8, 1000)), check).into_iter().flatten().collect()
    } else {
        check_seeds(kind, generate, seeds(tier::pick(LAST_LISTED_SEED, 1000))).await
    };

    let count = outcomes.len() as u64;
    let waited = outcomes.iter().filter(|outcome| outcome.has_waited).count() as u64;
    let failed =
        Vec::from_iter(outcomes.iter().filter(|outcome| outcome.has_failed).map(|outcome| outcome.seed));
    let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
    for outcome in &outcomes {
        *totals.entry(outcome.verdict).or_default() += 1;
    }
    println!("{kind:?}: {count} schedules, {waited} with a lock wait: {totals:?}");
    assert!(failed.is_empty(), "{kind:?}: {} of {count} schedules fail: seeds {failed:?}", failed.len());
    check_refusals(kind, generator, &outcomes);
    for (name, percent) in [("raced", MAX_RACED_PERCENT), ("unreserved value", MAX_UNRESERVED_PERCENT)] {
        let total = totals.get(name).copied().unwrap_or(0);
        assert!(total <= (count * percent).div_ceil(100), "{kind:?}: {total} of {count} {name}");
    }
    assert!(waited >= count / 10, "{kind:?}: too few lock waits for a meaningful check");
}

/// Compares the first seeds with their list. Of the later ones, only a small share may be refused.
fn check_refusals(kind: Kind, generator: &str, outcomes: &[Outcome]) {
    let (first, later): (Vec<_>, Vec<_>) =
        outcomes.iter().partition(|outcome| outcome.seed <= LAST_LISTED_SEED);
    let refused_among = |outcomes: &[&Outcome]| -> Vec<u64> {
        outcomes.iter().filter(|outcome| outcome.verdict == "refused").map(|outcome| outcome.seed).collect()
    };

    let is_listed = |seed: &u64| {
        REFUSED_SEEDS
            .iter()
            .any(|(name, server, seeds)| *name == generator && *server == kind && seeds.contains(seed))
    };
    let listed = Vec::from_iter(first.iter().map(|outcome| outcome.seed).filter(is_listed));
    assert_eq!(refused_among(&first), listed, "{kind:?}: the refused seeds of {generator}");

    let refused = refused_among(&later);
    let allowed = (later.len() as u64 * MAX_REFUSED_PERCENT).div_ceil(100);
    assert!(
        refused.len() as u64 <= allowed,
        "{kind:?}: of {} later seeds, {refused:?} are refused",
        later.len()
    );
}

/// One test per server, for the generator of this name.
macro_rules! tests {
    ($generator:ident) => {
        mod $generator {
            use super::{Kind, generate, run};

            #[tokio::test]
            async fn mysql_9() {
                run(Kind::MySql, stringify!($generator), generate::$generator).await;
            }

            #[tokio::test]
            #[ignore = "full tier"]
            async fn mariadb() {
                run(Kind::Maria, stringify!($generator), generate::$generator).await;
            }

            #[tokio::test]
            async fn postgresql_15() {
                run(Kind::Pg15, stringify!($generator), generate::$generator).await;
            }

            #[tokio::test]
            #[ignore = "full tier"]
            async fn postgresql_18() {
                run(Kind::Pg18, stringify!($generator), generate::$generator).await;
            }
        }
    };
}

tests!(mixed);
tests!(undecided);
tests!(faults);

/// A claim that starts without a leader waits for the new one, and then skips the undecided jobs. It does not wait for their decision.
#[tokio::test]
async fn a_claim_skips_undecided_jobs_through_an_election() {
    let _programs = crate::programs(Profile::Debug).await;
    let mut fixture = Fixture::start(Kind::Pg15, Profile::Debug, 3).await.expect("the servers start");
    let (trace, verdict) = oracle::check(&mut fixture, &generate::faults(Kind::Pg15, 286)).await;
    let (election, _) = trace.election.expect("the schedule has an election");
    let is_claim = |event: &trace::Event| event.start == election && event.claim.is_some();
    assert!(trace.events.iter().any(is_claim), "this seed has no claim at its election any more:\n{trace}");
    if let ReplayVerdict::Failed(_, report) = verdict {
        panic!("{report}");
    }
}

/// One proxy reaches the new leader first, and locks a row there. A write through the other proxy waits for that row without its
/// row lock, so the rollback does not fail it.
#[tokio::test]
async fn a_proxy_that_finds_the_new_leader_late_waits_for_its_locks() {
    /// Chance decides which proxy is first. Each round has new proxies, because a lease makes the first wait for the second.
    const ROUNDS: usize = 6;
    let _programs = crate::programs(Profile::Debug).await;
    for _ in 0..ROUNDS {
        let mut fixture = Fixture::start(Kind::Maria, Profile::Debug, 3).await.expect("the servers start");
        let (trace, verdict) = oracle::check(&mut fixture, &generate::faults(Kind::Maria, 689)).await;
        assert!(trace.events.iter().any(trace::Event::waited), "this seed has no wait any more:\n{trace}");
        assert!(matches!(verdict, ReplayVerdict::Equal), "{}:\n{trace}", verdict.name());
    }
}

/// Tests the oracle. Two transactions update two rows in opposite orders. They run one after the other, and their trace is then
/// changed to say that they took turns, so that its replay deadlocks.
#[tokio::test]
async fn a_deadlock_in_the_replay_excuses_no_wrong_row() {
    const SCHEDULE: &str = "seed: 0
table: c
table: b
setup: INSERT INTO c VALUES (1, 0, 0, NULL), (2, 0, 0, NULL)
session: READ COMMITTED
session: READ COMMITTED
step: 0 t1 s0 Local | BEGIN
step: 2 t1 s0 Local Locked | UPDATE c SET n = n + 1 WHERE id = 1
step: 4 t1 s0 Local Locked | UPDATE c SET n = n + 1 WHERE id = 2
step: 6 t1 s0 Local | COMMIT
step: 1 t2 s1 Local | BEGIN
step: 3 t2 s1 Local Locked | UPDATE c SET n = n + 1 WHERE id = 2
step: 5 t2 s1 Local Locked | UPDATE c SET n = n + 1 WHERE id = 1
step: 7 t2 s1 Local | COMMIT";
    let _programs = crate::programs(Profile::Debug).await;
    let mut fixture = Fixture::start(Kind::Pg15, Profile::Debug, 1).await.expect("the servers start");
    let schedule = written::read(Kind::Pg15, SCHEDULE);
    let (mut trace, _) = oracle::check(&mut fixture, &schedule).await;
    trace.events.sort_by_key(|event| event.step.id);
    for event in &mut trace.events {
        event.start = event.step.id;
        event.end = event.step.id;
    }
    assert!(matches!(oracle::judge(&mut fixture, &schedule, &trace).await, Ok(ReplayVerdict::EqualSerially)));

    trace.tables.get_mut("c").expect("the table")[0][1] = "7".to_owned();
    let judged = oracle::judge(&mut fixture, &schedule, &trace).await;
    assert!(judged.is_err_and(|finding| finding.failure == Failure::Different));
}

/// The sessions run at the default level. A load waits briefly for the writer of its row, and returns what the undo has restored.
#[tokio::test]
async fn a_schedule_does_not_read_an_undone_change() {
    const SCHEDULE: &str = "seed: 0
table: c
table: b
setup: INSERT INTO c VALUES (1, 0, 0, NULL), (2, 0, 0, NULL)
session: READ COMMITTED
session: READ COMMITTED
step: 0 t1 s0 GlobalRollback autocommit held Locked | UPDATE c SET n = 1, w = 1 WHERE id = 1
step: 1 t2 s1 GlobalCommit autocommit Plain | SELECT id, n FROM c WHERE id = 1
step: 2 t2 s1 GlobalCommit autocommit Locked | UPDATE c SET n = 1, w = 2 WHERE id = 2
step: 3 t2 s1 GlobalCommit autocommit | decide
step: 4 t1 s0 GlobalRollback autocommit held | decide";
    let _programs = crate::programs(Profile::Debug).await;
    let mut fixture = Fixture::start(Kind::Pg15, Profile::Debug, 1).await.expect("the servers start");
    let (trace, verdict) = oracle::check(&mut fixture, &written::read(Kind::Pg15, SCHEDULE)).await;
    let commit = trace.of(2).last().expect("the reader has steps");
    assert!(commit.answer.is_value("committed") && trace.to_string().contains("; (1, 0)\n"), "{trace}");
    assert!(matches!(verdict, ReplayVerdict::Equal), "{}:\n{trace}", verdict.name());
}

/// With this bug, statements do not wait for the rows that an undecided change hides. A replay must differ.
#[tokio::test]
#[ignore = "full tier"]
async fn planted_ignore_hidden_rows() {
    const ATTEMPTS: u64 = 100;
    let profile = Profile::Planted("ignore_hidden_rows");
    let _programs = crate::programs(profile).await;
    'servers: for kind in [Kind::Maria, Kind::Pg15] {
        let mut fixture = Fixture::start(kind, profile, 1).await.expect("the servers start");
        for seed in 1..=ATTEMPTS {
            let (_, verdict) = oracle::check(&mut fixture, &generate::undecided(kind, seed)).await;
            if let ReplayVerdict::Failed(Failure::Different, report) = verdict {
                println!("{report}");
                continue 'servers;
            }
        }
        panic!("{kind:?}: none of {ATTEMPTS} schedules differs");
    }
}
