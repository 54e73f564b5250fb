//! Schedules through proxies that take the outline of every query for `Unknown`. A statement may then wait, get a lock error or be
//! refused. The committed transactions must still give the answers and rows of one database.

use super::executor::Route;
use super::fixture::Fixture;
use super::schedule::{Reads, Schedule, Step};
use super::{generate, oracle, seeds};
use atone_tests::servers::atone::Outline;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::{tier, wait};

async fn committed_transactions_equal_those_of_one_database(database: Database) {
    let _programs = crate::programs(Profile::Debug).await;
    let mut fixture =
        Fixture::on(database, Profile::Debug, 1, Outline::Blind).await.expect("the servers start");
    fixture.set_lock_wait(wait::SHORT_LOCK_WAIT_MS).await;
    let kind = fixture.kind;
    let mut failed = Vec::new();
    for seed in seeds(tier::pick(5, 100)) {
        for schedule in [generate::mixed(kind, seed), generate::undecided(kind, seed)].map(with_waiting_reads)
        {
            let trace = fixture.run(Route::Proxy, &schedule, schedule.steps.clone()).await;
            if let Err(detail) = oracle::judge_rows(&mut fixture, &schedule, &trace).await {
                let preamble = schedule.preamble();
                println!(
                    "=== {kind:?}: ATONE_SCHEDULE_SEED={seed}\n{preamble}\n-- Through the proxy:\n{trace}{detail}"
                );
                failed.push(seed);
            }
        }
    }
    assert!(failed.is_empty(), "{kind:?}: the seeds {failed:?} fail");
    assert_blind(&fixture.proxies, kind);
}

/// Runs a schedule with plain reads at `read_committed`. At `read_checked`, its global commits would wait for dependencies, and the
/// executor starts no step beside such a wait. The schedules of `stored_reads` cover that level.
fn with_waiting_reads(schedule: Schedule) -> Schedule {
    let is_plain_read =
        |step: &Step| step.statement().is_some_and(|statement| statement.reads == Reads::Plain);
    let read_committed = schedule.read_committed || schedule.steps.iter().any(is_plain_read);
    Schedule { read_committed, ..schedule }
}

/// A proxy that is not blind can read all statements of the schedules, and so counts none.
pub(crate) fn assert_blind(proxies: &[Proxy], kind: Kind) {
    let counts = proxies.iter().map(|proxy| proxy.unknown_statements(kind).expect("the proxy has metrics"));
    assert!(counts.sum::<u64>() > 0, "{kind:?}: no statement was unknown, so the proxies are not blind");
}

/// The tests for one server.
macro_rules! tests {
    ($(#[$tier:meta])* $server:ident: $start:expr) => {
        mod $server {
            use atone_tests::servers::{self, Database};

            #[tokio::test]
            $(#[$tier])*
            async fn committed_transactions_equal_those_of_one_database() {
                super::committed_transactions_equal_those_of_one_database($start.unwrap()).await;
            }

            #[tokio::test]
            $(#[$tier])*
            async fn no_undone_value_is_stored() {
                crate::schedules::stored_reads::blind::no_undone_value_is_stored($start.unwrap()).await;
            }
        }
    };
}

tests!(mariadb: Database::lease(servers::Kind::Maria));
tests!(postgresql_15: Database::lease(servers::Kind::Pg15));
tests!(#[ignore = "full tier"] mysql_8_0: Database::start_release(servers::database::Release::MySql80, &[]));
tests!(#[ignore = "full tier"] mysql_9: Database::lease(servers::Kind::MySql));
tests!(#[ignore = "full tier"] postgresql_18: Database::lease(servers::Kind::Pg18));
