//! The schedules, with slow writers, cycles and elections. Nothing excuses a read of an undone change.
//!
//! They mostly wait, so they run in batches. An election hits all schedules of its batch, each at another step.

use super::fixture::{Fixture, Run};
use super::generate::Schedule;
use super::oracle::{self};
use crate::schedules::schedule::Election;
use crate::schedules::seeds;
use atone_tests::form::tagged;
use atone_tests::servers::Kind;
use atone_tests::servers::binaries::Profile;
use atone_tests::tier;
use futures_util::future::join_all;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

const BATCH_SIZE: usize = 20;
/// The elections of successive batches.
const ELECTIONS: [Option<Election>; 4] = [None, Some(Election::AfterCrash), None, Some(Election::ByTransfer)];
/// The time between the starts of two schedules in a batch. The election comes when the last starts.
const START_INTERVAL: Duration = Duration::from_millis(40);

/// How the transactions of the clean schedules have ended.
#[derive(Debug, Default)]
struct Totals {
    /// Commits after a load of another transaction's change.
    committed_readers: u64,
    /// Transactions that were rolled back, and those of them that got an error.
    undone: u64,
    failed: u64,
}

impl Totals {
    fn judge(&mut self, run: &Run, had_election: bool) -> Result<(), String> {
        oracle::check_nothing_came_back(&run.outcomes, &run.stored)?;
        if !had_election {
            oracle::check_no_sign_of_an_outage(&run.outcomes)?;
        }
        for outcome in &run.outcomes {
            self.committed_readers += u64::from(outcome.committed && !outcome.seen.is_empty());
            self.undone += u64::from(!outcome.committed);
            self.failed += u64::from(outcome.error.is_some());
        }
        Ok(())
    }
}

async fn start(kind: Kind, lanes: usize) -> Fixture {
    let mut fixture = Fixture::start(kind, Profile::Debug, 3).expect("the servers start");
    fixture.add_lanes(lanes).await.expect("the tables are created");
    fixture
}

/// Runs one schedule in each lane. The election blocks, so it gets a thread.
fn run_batch(
    fixture: &mut Fixture,
    runtime: &Runtime,
    seeds: &[u64],
    election: Option<Election>,
) -> Vec<Run> {
    let Fixture { lanes, coordinators, .. } = fixture;
    std::thread::scope(|scope| {
        if let Some(election) = election {
            scope.spawn(move || {
                std::thread::sleep(START_INTERVAL * seeds.len() as u32);
                coordinators.elect(election);
                coordinators.recover();
            });
        }
        runtime.block_on(join_all(lanes.iter_mut().zip(seeds).zip(0..).map(
            async |((lane, seed), position)| {
                tokio::time::sleep(START_INTERVAL * position).await;
                lane.run(&Schedule::new(*seed)).await
            },
        )))
    })
}

fn run(kind: Kind) {
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime starts");
    let _programs = runtime.block_on(crate::programs(Profile::Debug));
    let seeds = Vec::from_iter(seeds(tier::pick(24, 1000)));
    let mut fixture = runtime.block_on(start(kind, seeds.len().min(BATCH_SIZE)));
    let mut totals = Totals::default();
    let mut failures = 0;
    for (batch, election) in seeds.chunks(BATCH_SIZE).zip(ELECTIONS.into_iter().cycle()) {
        let leader = fixture.coordinators.leader();
        let runs = run_batch(&mut fixture, &runtime, batch, election);
        // A busy machine can cause an election too.
        let had_election = election.is_some() || fixture.coordinators.leader() != leader;
        for run in runs {
            if let Err(why) = totals.judge(&run, had_election) {
                failures += 1;
                println!("=== {kind:?}, election: {election:?}, {}", run.report(&why));
            }
        }
    }

    let count = seeds.len() as u64;
    println!("{kind:?}: {count} schedules, {totals:?}");
    assert_eq!(failures, 0, "{kind:?}: of {count} schedules");
    let is_meaningful = (totals.undone - totals.failed).min(totals.committed_readers) >= count / 10;
    assert!(is_meaningful, "{kind:?}: too few for a meaningful check: {totals:?}");
}

#[test]
fn mysql_9() {
    run(Kind::MySql);
}

#[test]
#[ignore = "full tier"]
fn mariadb() {
    run(Kind::Maria);
}

#[test]
fn postgresql_15() {
    run(Kind::Pg15);
}

#[test]
#[ignore = "full tier"]
fn postgresql_18() {
    run(Kind::Pg18);
}

/// The reader loads through another proxy than the writer's. The undecided change stays hidden from it through an election.
#[tokio::test]
async fn a_change_stays_hidden_through_an_election() {
    let _programs = crate::programs(Profile::Debug).await;
    for kind in tier::sample(&[Kind::Pg15], &[Kind::Maria, Kind::Pg15]) {
        let mut fixture = start(kind, 1).await;
        let lane = &mut fixture.lanes[0];
        lane.owner.must("INSERT INTO source VALUES (1, 1, 0, 0)").await;
        let [[writer, _], [_, loader], ..] = &mut lane.connections[..] else { panic!("too few connections") };
        for election in [Election::ByTransfer, Election::AfterCrash] {
            let create = "SELECT atone_create('election', 600000)";
            let writer_xid = writer.must(create).await.concat().concat();
            let reader_xid = loader.must(create).await.concat().concat();
            writer.must(&tagged("UPDATE source SET v = 7 WHERE id = 1", &writer_xid)).await;
            let load = tagged("SELECT id, v FROM source", &reader_xid);
            assert_eq!(loader.must(&load).await, [["1", "0"]]);

            fixture.coordinators.elect(election);
            fixture.coordinators.recover();
            assert_eq!(loader.must(&load).await, [["1", "0"]], "{kind:?}, {election:?}");
            writer.roll_back_globally(&writer_xid).await;
            loader.roll_back_globally(&reader_xid).await;
        }
    }
}

/// With this bug, a read that has waited for an undo is not repeated. The oracle must notice.
#[tokio::test]
#[ignore = "full tier"]
async fn planted_forget_undone_reads() {
    const ATTEMPTS: u64 = 100;
    let profile = Profile::Planted("forget_undone_reads");
    let _programs = crate::programs(profile).await;
    'servers: for kind in [Kind::Maria, Kind::Pg15] {
        let mut fixture = Fixture::start(kind, profile, 1).expect("the servers start");
        fixture.add_lanes(1).await.expect("the tables are created");
        for seed in 1..=ATTEMPTS {
            let run = fixture.lanes[0].run(&Schedule::new(seed)).await;
            if let Err(why) = oracle::check_nothing_came_back(&run.outcomes, &run.stored) {
                assert!(why.contains("has read an undone change"), "{}", run.report(&why));
                continue 'servers;
            }
        }
        panic!("{kind:?}: all {ATTEMPTS} schedules are clean");
    }
}
