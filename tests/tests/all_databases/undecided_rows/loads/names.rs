//! PostgreSQL: loads that the proxy's caches cannot know of, and loads before an error in the same batch.

use super::fixture::{Fixture, is_retryable, roll_back};
use crate::undecided_rows::Checked;
use crate::undecided_rows::client::Client;
use atone_tests::servers::Kind;
use atone_tests::session::Rows;

const TABLES: [&str; 4] = [
    "CREATE TABLE product (id INT PRIMARY KEY, price INT)",
    "INSERT INTO product VALUES (1, 10)",
    "CREATE TABLE report (id INT PRIMARY KEY, total INT)",
    "CREATE TABLE parted (id INT PRIMARY KEY, price INT) PARTITION BY LIST (id)",
];
const REPRICE: &str = "UPDATE product SET price = 77 WHERE id = 1";

async fn begin(fixture: &Fixture, is_global: bool) -> Client {
    let mut reader = fixture.client(1).await;
    if is_global {
        reader.begin_global().await;
    }
    reader.must("BEGIN").await;
    reader
}

/// Runs a load that must wait for the writer, which then rolls back. Returns the rows.
async fn rows_after_undo(
    fixture: &Fixture,
    mut writer: Client,
    mut reader: Client,
    load: &str,
) -> Checked<Rows> {
    let answer = fixture.once_waiting(&mut writer, reader.run(load), roll_back).await.unwrap();
    reader.must("ROLLBACK").await;
    reader.decide(false).await.unwrap();
    answer.map(|answer| answer.rows)
}

#[tokio::test]
async fn a_new_partition_is_checked_at_once() {
    let (fixture, mut direct) = Fixture::start(Kind::Pg15, &TABLES).await;
    for id in 0..4 {
        let reader = begin(&fixture, id % 2 == 1).await;
        direct.must(&format!("CREATE TABLE part_{id} PARTITION OF parted FOR VALUES IN ({id})")).await;
        let writer = fixture.writer(&format!("INSERT INTO parted VALUES ({id}, 77)")).await;
        let rows = rows_after_undo(&fixture, writer, reader, &format!("SELECT * FROM part_{id}")).await;
        assert_eq!(rows, Ok(Rows::new()));
    }
}

#[tokio::test]
async fn a_search_path_that_a_view_sets_is_noticed() {
    let (fixture, mut direct) = Fixture::start(Kind::Pg15, &TABLES).await;
    for definition in [
        "CREATE SCHEMA outlet",
        "CREATE TABLE outlet.product (id INT PRIMARY KEY, price INT)",
        "INSERT INTO outlet.product VALUES (1, 10)",
        "CREATE VIEW switch AS SELECT set_config('search_path', 'outlet', false)",
    ] {
        direct.must(definition).await;
    }
    // The description of the second result names no table.
    for load in ["SELECT price FROM product WHERE id = 1", "SELECT price + 0 FROM product WHERE id = 1"] {
        for is_global in [false, true] {
            let mut reader = begin(&fixture, is_global).await;
            // This write caches what the name means at first.
            reader.run("UPDATE product SET price = 11 WHERE id = 1 | COMMIT | BEGIN").await.unwrap();
            reader.must("SELECT * FROM switch").await;
            let writer = fixture.writer("UPDATE outlet.product SET price = 77 WHERE id = 1").await;
            assert_eq!(rows_after_undo(&fixture, writer, reader, load).await.unwrap(), [["10"]]);
        }
    }
}

#[tokio::test]
async fn a_load_waits_although_its_batch_fails_later() {
    let (fixture, _direct) = Fixture::start(Kind::Pg15, &TABLES).await;
    for failing in ["SELECT 1 / 0", "INSERT INTO report VALUES (NULL, 0)"] {
        for is_global in [false, true] {
            let writer = fixture.writer(REPRICE).await;
            let reader = begin(&fixture, is_global).await;
            let batch = format!("SELECT price FROM product WHERE id = 1; {failing}");
            let error = rows_after_undo(&fixture, writer, reader, &batch).await.unwrap_err();
            assert!(!is_retryable(&error), "{error}");
        }
    }
}
