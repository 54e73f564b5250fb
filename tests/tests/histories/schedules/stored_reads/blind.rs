//! The schedules through proxies that take the outline of every query for `Unknown`. A transaction may then fail
//! for a change that it has not read. Nothing excuses a read of an undone change.

use super::executor::Outcome;
use super::fixture::Fixture;
use super::generate::Schedule;
use super::oracle;
use crate::schedules::blind::assert_blind;
use crate::schedules::seeds;
use atone_tests::servers::Database;
use atone_tests::servers::atone::Outline;
use atone_tests::servers::binaries::Profile;
use atone_tests::tier;
use futures_util::future::join_all;

/// The schedules mostly wait, so this many run at once.
const BATCH_SIZE: usize = 6;

pub(crate) async fn no_undone_value_is_stored(database: Database) {
    let _programs = crate::programs(Profile::Debug).await;
    let kind = database.kind();
    let mut fixture = Fixture::on(database, Profile::Debug, 1, Outline::Blind).expect("the servers start");
    let schedules = Vec::from_iter(seeds(tier::pick(12, 300)).map(Schedule::blind));
    fixture.add_lanes(schedules.len().min(BATCH_SIZE)).await.expect("the tables are created");

    let mut failures = 0;
    let mut readers_of_changes = 0;
    for batch in schedules.chunks(BATCH_SIZE) {
        let runs = fixture.lanes.iter_mut().zip(batch).map(|(lane, schedule)| lane.run(schedule));
        for run in join_all(runs).await {
            // A read that meets an undecided change shows it only if the commit comes within its short lock wait.
            let met_change = |outcome: &&Outcome| outcome.was_denied_read || !outcome.seen.is_empty();
            readers_of_changes += run.outcomes.iter().filter(met_change).count();
            if let Err(why) = oracle::check_nothing_came_back(&run.outcomes, &run.stored) {
                failures += 1;
                println!("=== {kind:?}, {}", run.report(&why));
            }
        }
    }

    let count = schedules.len();
    println!("{kind:?}: {readers_of_changes} readers have met a change in {count} schedules");
    assert_eq!(failures, 0, "{kind:?}: of {count} schedules");
    assert!(readers_of_changes >= count / 10, "{kind:?}: too few loads for a meaningful check");
    assert_blind(&fixture.proxies, kind);
}
