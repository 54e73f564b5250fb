//! A seeded differential test of the undo on MySQL and MariaDB, with values that the server converts, triggers and time zones.
//!
//! Each write runs directly and in a global transaction. It is refused with nothing changed, or it stores the same values and is
//! then undone exactly. `atone check` must have named each trigger that causes a refusal, and supported forms must be accepted.
//!
//! `expressions` does the same for a table's own expressions, cascades and copying triggers, and on PostgreSQL too. `catalog`
//! takes its types and options from the server, and so also finds what no list here has.
//!
//! One seed gives one batch of tables. `ATONE_UNDO_WRITES` sets the number of writes per server, and `ATONE_UNDO_FROM` the first
//! seed. `ATONE_UNDO_RELEASE` names a directory with other programs to test.

mod catalog;
mod check;
mod expressions;
mod fixture;
mod tables;
mod triggers;
mod values;
mod writes;

use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Database, Kind, Release};
use atone_tests::tier;
use check::{Checker, Counts};
use fixture::{Fixture, TIME_ZONES};
use rand::prelude::*;
use tables::Table;
use writes::Transaction;

const TABLES_PER_BATCH: usize = 10;
const WRITES_PER_TABLE: usize = 20;

/// The run stops after the batch in which this many tables have failed.
const MAX_FAILURES: usize = 10;

fn number(name: &str) -> Option<usize> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is no number: {text}")))
}

fn profile() -> Profile {
    match std::env::var("ATONE_UNDO_RELEASE") {
        Ok(dir) => Profile::Prebuilt(std::path::Path::new(dir.leak())),
        Err(_) => Profile::Debug,
    }
}

async fn run(database: Database) {
    let profile = profile();
    let _programs = crate::programs(profile).await;
    let kind = database.kind();
    let mut fixture = Fixture::start(database, profile).await;
    let first = number("ATONE_UNDO_FROM").unwrap_or(1);
    let writes = number("ATONE_UNDO_WRITES").unwrap_or(tier::pick(400, 10_000));
    let mut counts = Counts::default();
    let mut failures = Vec::new();
    for seed in first.. {
        failures.extend(run_batch(&mut fixture, seed, &mut counts).await);
        if counts.writes() >= writes || failures.len() >= MAX_FAILURES {
            break;
        }
    }
    println!("{kind:?}: {counts:?}");
    assert!(failures.is_empty(), "{} tables fail on {kind:?}:\n{}", failures.len(), failures.join("\n"));
    assert!(counts.undone > counts.writes() / 3, "too few writes were undone for a meaningful check");
}

/// Creates and tests the tables of one seed. Returns a report for each table that fails.
async fn run_batch(fixture: &mut Fixture, seed: usize, counts: &mut Counts) -> Vec<String> {
    let rng = &mut StdRng::seed_from_u64(seed as u64);
    let schema = format!("shop_{seed}");
    let zone = TIME_ZONES.choose(rng).unwrap();
    let is_converted = seed.is_multiple_of(3);
    let tables = Vec::from_iter(
        (0..TABLES_PER_BATCH).map(|at| Table::generate(rng, fixture.kind(), at, is_converted)),
    );
    fixture.create(&schema, zone, &tables).await;
    if is_converted {
        fixture.convert_triggers();
    }
    let warnings = fixture.warnings();

    let mut failures = Vec::new();
    for table in &tables {
        // Each table has its own generator, so that a failure does not change the writes to later ones.
        let rng = &mut StdRng::from_rng(rng);
        let mut checker = Checker::connect(fixture, &schema, table, &warnings).await;
        let wanted = counts.writes() + WRITES_PER_TABLE;
        while counts.writes() < wanted {
            let transaction = Transaction::generate(rng, table);
            if let Err(what) = checker.check(&transaction, counts).await {
                println!("seed {seed}, {}: {what}", table.name);
                failures.push(format!(
                    "=== ATONE_UNDO_FROM={seed} ATONE_UNDO_WRITES=1: {what}\nSET GLOBAL time_zone = '{zone}';\n{table}{transaction}"
                ));
                break;
            }
        }
    }
    fixture.drop_schema(&schema).await;
    failures
}

#[tokio::test]
async fn mariadb() {
    run(Database::start(Kind::Maria).unwrap()).await;
}

#[tokio::test]
async fn mysql_9() {
    run(Database::start(Kind::MySql).unwrap()).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mysql_8_0() {
    run(Database::start_release(Release::MySql80, &[]).unwrap()).await;
}
