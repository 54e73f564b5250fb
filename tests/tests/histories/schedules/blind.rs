//! Schedules through proxies that take the outline of every query for `Unknown`. A statement may then wait, get a lock error or be
//! refused. The committed transactions must still give the answers and rows of one database.

use super::executor::Route;
use super::fixture::Fixture;
use super::schedule::{Scope, Step};
use super::trace::{Answer, Event, Trace};
use super::{generate, oracle, seeds};
use atone_tests::servers::atone::Outline;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Proxy};
use atone_tests::{tier, wait};

/// Refusals change no row, so the comparison alone would pass if all writes were refused.
const MIN_COMMITTED_PERCENT: usize = 50;

async fn committed_transactions_equal_those_of_one_database(database: Database) {
    let _programs = crate::programs(Profile::Debug).await;
    let mut fixture =
        Fixture::on(database, Profile::Debug, 1, Outline::Blind).await.expect("the servers start");
    fixture.lock_wait_ms = wait::SHORT_LOCK_WAIT_MS;
    let kind = fixture.kind;
    let mut failed = Vec::new();
    let mut planned = 0;
    let mut committed = 0;
    for seed in seeds(tier::pick(5, 100)) {
        for schedule in [generate::mixed(kind, seed), generate::undecided(kind, seed)] {
            let trace = fixture.run(Route::Proxy, &schedule, schedule.steps.clone()).await;
            planned += schedule.steps.iter().filter(|step| is_write_to_commit(step)).count();
            committed += committed_writes(&trace);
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
    println!("{kind:?}: {committed} of {planned} writes have committed");
    assert!(
        committed * 100 >= planned * MIN_COMMITTED_PERCENT,
        "{kind:?}: only {committed} of {planned} writes have committed"
    );
    assert_blind(&fixture.proxies, kind);
}

/// Whether the step is a write in a transaction that the schedule does not roll back globally.
fn is_write_to_commit(step: &Step) -> bool {
    let writes = step.statement().is_some_and(|statement| !statement.template.starts_with("SELECT"));
    writes && step.transaction.scope != Scope::GlobalRollback
}

/// How many writes have succeeded in transactions that have committed.
fn committed_writes(trace: &Trace) -> usize {
    let has_committed = |event: &&Event| {
        is_write_to_commit(&event.step)
            && matches!(event.answer, Answer::Done { .. })
            && !trace.is_undone(event.number())
    };
    trace.events.iter().filter(has_committed).count()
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
