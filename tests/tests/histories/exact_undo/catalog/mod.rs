//! A seeded test of the undo whose types, character sets, options and settings come from the server's own catalog.
//!
//! It makes random tables and writes, as text and with parameters of every wire type. Each write is refused, or its rollback leaves the
//! table as it was: the same raw bytes, the same types inside JSON, and indexes that the server finds sound. A blocked rollback fails
//! the test. So do more than one refusal in ten among the writes to tables that `atone check` calls plain.
//!
//! One seed gives one batch of tables. `ATONE_UNDO_SECONDS` runs further seeds for that long.

mod mysql;
mod postgres;

use super::number;
use atone_tests::servers::binaries::{Profile, binaries};
use atone_tests::servers::{Database, Kind, Proxy, Release};
use atone_tests::tier;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::{Duration, Instant};

const TABLES_PER_BATCH: usize = 12;
const TRANSACTIONS_PER_TABLE: usize = 12;

/// The run stops after the batch in which this many tables have failed.
const MAX_FAILURES: usize = 20;

/// What a run has seen.
#[derive(Default)]
struct Tally {
    /// The transactions that have changed rows, and were undone.
    undone: usize,
    transactions: usize,
    /// The writes to plain tables that pass on a direct connection.
    plain_writes: usize,
    /// How many of those were refused, by the start of the message without its numbers.
    plain_refusals: BTreeMap<String, usize>,
    /// The seed and the fault of each table that has failed.
    failures: Vec<String>,
}

impl Tally {
    /// Counts the writes of one transaction that pass directly. A refusal counts once, although it may take earlier writes back.
    fn count_writes(&mut self, is_plain: bool, writes: usize, refusals: &[String]) {
        if !is_plain {
            return;
        }
        self.plain_writes += writes;
        for message in refusals {
            let kind = message.chars().filter(|char| !char.is_ascii_digit()).take(150).collect();
            *self.plain_refusals.entry(kind).or_default() += 1;
        }
    }

    fn fail(&mut self, seed: usize, what: &str, script: &[String]) {
        let lines = Vec::from_iter(script.iter().map(|line| String::from_iter(line.chars().take(600))));
        let what = String::from_iter(what.chars().take(1500));
        // A long run shows its failures at once.
        println!("=== ATONE_UNDO_FROM={seed}: {what}\n{};", lines.join(";\n"));
        self.failures.push(format!("seed {seed}: {what}"));
    }

    fn assert_passed(&self, kind: Kind) {
        let refused: usize = self.plain_refusals.values().sum();
        println!(
            "{kind:?}: {} of {} transactions changed rows and were undone; {refused} of {} writes to plain tables were refused: {:#?}",
            self.undone, self.transactions, self.plain_writes, self.plain_refusals
        );
        assert!(
            self.failures.is_empty(),
            "{} tables fail on {kind:?}:\n{}",
            self.failures.len(),
            self.failures.join("\n")
        );
        assert!(
            self.undone > self.transactions / 4,
            "too few transactions have changed rows for a meaningful check"
        );
        assert!(self.plain_writes > self.transactions / 4, "too few tables are plain for a meaningful check");
        assert!(refused * 10 <= self.plain_writes, "too many writes to plain tables were refused");
    }
}

/// Runs `batch` for each seed of the run, and judges the whole.
async fn run_seeds(kind: Kind, mut batch: impl AsyncFnMut(usize, &mut Tally)) {
    let first = number("ATONE_UNDO_FROM").unwrap_or(1);
    let begun = Instant::now();
    let mut tally = Tally::default();
    for seed in first.. {
        batch(seed, &mut tally).await;
        let is_over = match number("ATONE_UNDO_SECONDS") {
            Some(seconds) => begun.elapsed() >= Duration::from_secs(seconds as u64),
            None => seed + 1 - first >= tier::pick(3, 100),
        };
        if is_over || tally.failures.len() >= MAX_FAILURES {
            println!("{kind:?}: seeds {first} to {seed}");
            break;
        }
    }
    tally.assert_passed(kind);
}

/// The tables that `atone check` calls plain, as `schema.table`. An earlier release calls none so.
fn plain_tables(profile: Profile, proxy: &Proxy) -> BTreeSet<String> {
    let mut atone = Command::new(binaries(profile).unwrap().atone);
    let output = atone.args(["check", "--json", "--config"]).arg(proxy.config()).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let database = &report["databases"][0];
    assert!(database["gaps"].is_array(), "{report}");
    let verdicts = database["verdicts"].as_array().into_iter().flatten();
    verdicts
        .filter(|one| one["verdict"] == "plain")
        .map(|one| one["table"].as_str().unwrap().to_owned())
        .collect()
}

/// Describes the rows that only one of two sorted states has.
fn difference(before: &[String], after: &[String]) -> String {
    let only = |rows: &[String], others: &[String]| {
        let own = rows.iter().filter(|row| !others.contains(row));
        Vec::from_iter(own.map(|row| String::from_iter(row.chars().take(300))))
    };
    let (missing, extra) = (only(before, after), only(after, before));
    format!(
        "the undo is not exact: {} rows became {}; missing {missing:?}, extra {extra:?}",
        before.len(),
        after.len()
    )
}

#[tokio::test]
async fn mariadb() {
    mysql::run(Database::start(Kind::Maria).unwrap()).await;
}

#[tokio::test]
async fn mysql_9() {
    mysql::run(Database::start(Kind::MySql).unwrap()).await;
}

#[tokio::test]
#[ignore = "full tier"]
async fn mysql_8_0() {
    mysql::run(Database::start_release(Release::MySql80, &[]).unwrap()).await;
}

#[tokio::test]
async fn postgresql_15() {
    postgres::run(Database::start(Kind::Pg15).unwrap()).await;
}

#[tokio::test]
async fn postgresql_18() {
    postgres::run(Database::start(Kind::Pg18).unwrap()).await;
}
