//! Loads of an offer that ends before the reader commits. The condition no longer holds then, but the row was loaded all the same.

use super::fixture::{Fixture, ReaderError, roll_back};
use crate::undecided_rows::client::Client;
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::servers::Database;
use atone_tests::wait;
use std::time::Duration;

const TABLES: [&str; 3] = [
    "CREATE TABLE offer (id INT PRIMARY KEY, price INT, ends TIMESTAMP(3) NULL)",
    "INSERT INTO offer VALUES (1, 10, NULL)",
    "CREATE TABLE report (nr INT PRIMARY KEY, total INT)",
];
/// The first names the key, and the second returns it.
const LOADS: [&str; 2] = [
    "SELECT price FROM offer WHERE id = 1 AND ends > <now>",
    "SELECT price, id FROM offer WHERE ends > <now>",
];
/// How long the offer lasts at first. That doubles whenever a busy machine loads it too late.
const FIRST_DURATION: Duration = Duration::from_millis(400);

pub(crate) async fn a_condition_counts_as_it_stood_at_the_read(database: Database) {
    let (fixture, mut direct) = Fixture::on(database, &TABLES, "").await;
    let now = if fixture.kind.is_postgres() { "NOW()" } else { "NOW(3)" };
    // The first global write to a table is slow.
    fixture.writer("UPDATE offer SET price = 11 WHERE id = 1").await.decide(false).await.unwrap();
    let mut failures = Failures::default();
    for load in LOADS.map(|load| load.replace("<now>", now)) {
        failures.record(&load, Box::pin(check(&fixture, &mut direct, &load, now)).await);
    }
    failures.assert_none();
}

async fn check(fixture: &Fixture, direct: &mut Client, load: &str, now: &str) -> Checked {
    direct.must("DELETE FROM report").await;
    // One commits before the writer's rollback, and the other after it.
    let mut readers = [fixture.client(0).await, fixture.client(1).await];
    let mut writer = fixture.client(0).await;
    let mut duration = FIRST_DURATION;
    loop {
        let seconds = duration.as_secs_f64();
        let interval =
            if fixture.kind.is_postgres() { format!("'{seconds} s'") } else { format!("{seconds} SECOND") };
        direct.must(&format!("UPDATE offer SET ends = {now} + INTERVAL {interval}")).await;
        writer.begin_global().await;
        writer.run("UPDATE offer SET price = 77 WHERE id = 1").await?;
        if all_find_the_offer(&mut readers, load).await? {
            break;
        }
        roll_back(&mut writer).await?;
        duration *= 2;
        assert!(duration < wait::TIMEOUT, "the readers never find the offer");
    }
    wait::until("the offer has ended", async || same("the offers", direct.must(load).await.len(), 0)).await;

    let [early, late] = &mut readers;
    let early_commit = early.run("INSERT INTO report VALUES (1, 77) | COMMIT");
    let early_result = fixture.beside(&mut writer, early_commit, roll_back).await?;
    let late_result = late.run("INSERT INTO report VALUES (2, 77) | COMMIT").await;
    ReaderError::Undone
        .check(fixture.kind, early_result)
        .map_err(|why| format!("before the rollback: {why}"))?;
    ReaderError::Undone.check(fixture.kind, late_result).map_err(|why| format!("after the rollback: {why}"))
}

/// Runs the load in a new transaction of each reader.
async fn all_find_the_offer(readers: &mut [Client], load: &str) -> Checked<bool> {
    for reader in readers {
        let answer = reader.run(&format!("ROLLBACK | BEGIN | {load}")).await?;
        let Some(row) = answer.rows.first() else { return Ok(false) };
        same("the price", row[0].as_str(), "77")?;
    }
    Ok(true)
}
