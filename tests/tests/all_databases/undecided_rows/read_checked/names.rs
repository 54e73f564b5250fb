//! PostgreSQL: loads that the proxy's caches cannot know of, and loads before an error in the same batch.

use super::fixture::{Fixture, ReaderError, commit_globally};
use crate::undecided_rows::Checked;
use crate::undecided_rows::client::Client;
use atone_tests::servers::Kind;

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

async fn store(reader: &mut Client) -> Checked {
    reader.run("INSERT INTO shop.report VALUES (1, 77)").await?;
    reader.run("COMMIT").await?;
    commit_globally(reader).await
}

/// Rolls the writer back. The reader must then be unable to store anything.
async fn assert_fails_after_undo(mut writer: Client, mut reader: Client) {
    writer.decide(false).await.unwrap();
    ReaderError::Undone.check(Kind::Pg15, store(&mut reader).await).unwrap();
    reader.must("ROLLBACK").await;
    reader.decide(false).await.unwrap();
}

#[tokio::test]
async fn a_new_partition_is_checked_at_once() {
    let (fixture, mut direct) = Fixture::start(Kind::Pg15, &TABLES).await;
    for id in 0..4 {
        let mut reader = begin(&fixture, id % 2 == 1).await;
        direct.must(&format!("CREATE TABLE part_{id} PARTITION OF parted FOR VALUES IN ({id})")).await;
        let writer = fixture.writer(&format!("INSERT INTO parted VALUES ({id}, 77)")).await;
        assert_eq!(reader.run(&format!("SELECT * FROM part_{id}")).await.unwrap().count, 1);
        assert_fails_after_undo(writer, reader).await;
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
            reader.run("UPDATE product SET price = 11 WHERE id = 1").await.unwrap();
            reader.must("SELECT * FROM switch").await;
            let writer = fixture.writer("UPDATE outlet.product SET price = 77 WHERE id = 1").await;
            assert_eq!(reader.run(load).await.unwrap().rows, [["77"]]);
            assert_fails_after_undo(writer, reader).await;
        }
    }
}

#[tokio::test]
async fn a_load_counts_although_its_batch_fails_later() {
    let (fixture, _direct) = Fixture::start(Kind::Pg15, &TABLES).await;
    // The first batch is relayed, and the second is intercepted.
    for failing in ["SELECT 1 / 0", "INSERT INTO report VALUES (NULL, 0)"] {
        for is_global in [false, true] {
            let writer = fixture.writer(REPRICE).await;
            let mut reader = begin(&fixture, is_global).await;
            reader.run("SAVEPOINT s").await.unwrap();
            reader.send(&format!("SELECT price FROM product WHERE id = 1; {failing}")).await.unwrap_err();
            reader.must("ROLLBACK TO s").await;
            assert_fails_after_undo(writer, reader).await;
        }
    }

    // A read that fails by itself has loaded nothing.
    let mut writer = fixture.writer(REPRICE).await;
    let mut reader = begin(&fixture, false).await;
    reader.must("SAVEPOINT s").await;
    reader.send("SELECT price / 0 FROM product WHERE id = 1").await.unwrap_err();
    reader.must("ROLLBACK TO s").await;
    writer.decide(false).await.unwrap();
    store(&mut reader).await.unwrap();
}
