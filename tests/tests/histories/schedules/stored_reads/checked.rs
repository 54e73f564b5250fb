//! The schedules at `read_checked`, with slow writers, cycles and elections. Nothing excuses a commit that rests on an undone load.
//!
//! They mostly wait, so they run in batches. An election hits all schedules of its batch, each at another step.

use super::executor::Outcome;
use super::fixture::{Fixture, Run};
use super::generate::{Isolation, Schedule};
use super::oracle::{self, CommitError};
use crate::schedules::schedule::{Election, Statement};
use crate::schedules::trace::Answer;
use crate::schedules::{MIN_SAMPLE, seeds};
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
    undone_loads: u64,
    timeouts: u64,
    cycles: u64,
}

impl Totals {
    fn judge(&mut self, run: &Run, had_election: bool) -> Result<(), String> {
        oracle::check_nothing_came_back(&run.outcomes, &run.stored, 0)?;
        if !had_election {
            oracle::check_no_sign_of_an_outage(&run.outcomes)?;
        }
        self.undone_loads += oracle::check_errors(&run.outcomes)?;
        for outcome @ Outcome { number, committed, seen, .. } in &run.outcomes {
            self.committed_readers += u64::from(*committed && !seen.is_empty());
            match CommitError::of(outcome) {
                Some(CommitError::Timeout) if outcome.is_impatient => self.timeouts += 1,
                Some(CommitError::Timeout) => {
                    return Err(format!("transaction {number} timed out, although no writer is that slow"));
                }
                Some(CommitError::Cycle) => self.cycles += 1,
                None => {}
            }
        }
        Ok(())
    }
}

async fn start(kind: Kind, lanes: usize) -> Fixture {
    let mut fixture = Fixture::start(kind, Profile::Debug, Isolation::Checked, 3).expect("the servers start");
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
                lane.run(&Schedule::checked(*seed)).await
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
    let is_meaningful = totals.undone_loads.min(totals.committed_readers) >= count / 20
        && totals.timeouts.min(totals.cycles) >= count / MIN_SAMPLE;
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

/// The reader loads through one proxy, and stores through the other. So only the coordinators know its dependency.
#[tokio::test]
async fn a_dependency_survives_an_election() {
    let _programs = crate::programs(Profile::Debug).await;
    for kind in tier::sample(&[Kind::Pg15], &[Kind::Maria, Kind::Pg15]) {
        let mut fixture = start(kind, 1).await;
        let lane = &mut fixture.lanes[0];
        lane.owner.must("INSERT INTO source VALUES (1, 1, 0, 0)").await;
        let [[writer, _], [storer, loader], ..] = &mut lane.connections[..] else {
            panic!("too few connections")
        };
        for election in [Election::ByTransfer, Election::AfterCrash] {
            let create = "SELECT atone_create('election', 600000)";
            let writer_xid = writer.must(create).await.concat().concat();
            let reader_xid = storer.must(create).await.concat().concat();
            writer.must(&tagged("UPDATE source SET v = 7 WHERE id = 1", &writer_xid)).await;
            assert_eq!(loader.must(&tagged("SELECT id, v FROM source", &reader_xid)).await, [["1", "7"]]);

            fixture.coordinators.elect(election);
            fixture.coordinators.recover();
            storer.must(&tagged("INSERT INTO target VALUES (1, 1, 7, 0)", &reader_xid)).await;
            writer.roll_back_globally(&writer_xid).await;
            let answer = storer.run(&Statement::plain(format!("SELECT atone_commit('{reader_xid}')"))).await;
            let names_writer =
                matches!(&answer, Answer::Error { message, .. } if message.contains(&writer_xid[..12]));
            assert!(answer.has_code(&["1213", "40001"]) && names_writer, "{kind:?}, {election:?}: {answer}");
            storer.roll_back_globally(&reader_xid).await;
            assert!(lane.owner.must("SELECT id FROM target").await.is_empty());
        }
    }
}
