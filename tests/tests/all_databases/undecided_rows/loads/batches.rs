//! Loads beside a batch that has left thousands of other rows undecided.

use super::fixture::Fixture;
use super::forms::Key;
use crate::undecided_rows::client::Client;
use atone_tests::servers::binaries::Profile;
use atone_tests::servers::{Kind, Proxy, RoundTripCounter};

/// The batch changes the rows from 1 to this one. Row 0 stays decided.
const BATCH_ROWS: usize = 5_000;
const REPORT: [&str; 2] =
    ["CREATE TABLE report (id INT PRIMARY KEY, total INT)", "INSERT INTO report VALUES (1, 0)"];
const STORE: &str = "UPDATE report SET total = total + 1 WHERE id = 1";
/// Background queries can only raise a count, so the lowest of several is exact.
const RUNS: usize = 15;

async fn create_table(direct: &mut Client, kind: Kind, table: &str, key: Key, description_bytes: usize) {
    let columns = format!(
        "id {} PRIMARY KEY, sku VARCHAR(20) NOT NULL UNIQUE, nr INT, price INT, description TEXT",
        key.column_type(kind)
    );
    let row =
        |nr| format!("({}, 'sku{nr}', {nr}, 10, REPEAT('x', {description_bytes}))", key.value(kind, nr));
    let rows = Vec::from_iter((0..=BATCH_ROWS).map(row)).join(", ");
    direct
        .run(&format!("CREATE TABLE {table} ({columns}) | INSERT INTO {table} VALUES {rows}"))
        .await
        .unwrap();
}

/// The round trips of a load on all of the proxy's database connections: as text and prepared, local and global, and both alone and
/// in a transaction that writes.
async fn round_trips(counter: &RoundTripCounter, reader: &mut Client, load: &str) -> Vec<usize> {
    let mut counts = Vec::new();
    for (prepared, is_global) in [(false, false), (false, true), (true, false), (true, true)] {
        reader.prepared = prepared;
        if is_global {
            reader.begin_global().await;
        }
        for script in [load.to_owned(), format!("BEGIN | {load} | {STORE} | COMMIT")] {
            let mut lowest = usize::MAX;
            for _ in 0..RUNS {
                let before = counter.total();
                reader.run(&script).await.unwrap();
                if prepared {
                    // The PostgreSQL driver closes a statement in the background. This query waits for that, so each run counts its own Close.
                    reader.must("SELECT 1").await;
                }
                lowest = lowest.min(counter.total() - before);
            }
            counts.push(lowest);
        }
        reader.decide(true).await.unwrap();
    }
    counts
}

pub(crate) async fn a_load_by_an_integer_or_uuid_sends_no_further_query(kind: Kind) {
    let (fixture, mut direct) = Fixture::start(kind, &REPORT).await;
    // Both measurements write an enlisted table.
    fixture.writer(STORE).await.decide(true).await.unwrap();
    let counter = RoundTripCounter::to(fixture.database.port()).unwrap();
    let coordinator = fixture.coordinator.grpc();
    let proxy = Proxy::start_at(Profile::Debug, Some(&coordinator), &[(kind, counter.port())], "").unwrap();
    for (table, key) in [("by_integer", Key::Integer), ("by_uuid", Key::Uuid)] {
        create_table(&mut direct, kind, table, key, 0).await;
        let mut reader = Client::open(kind, proxy.port(kind)).await;
        let loads = ["*", "price"]
            .map(|columns| format!("SELECT {columns} FROM {table} WHERE id = {}", key.value(kind, 0)));
        let alone = round_trips(&counter, &mut reader, &loads[0]).await;
        assert_eq!(alone[0], 1, "{}", loads[0]);
        let mut batch = fixture.writer(&format!("UPDATE {table} SET price = 77 WHERE nr > 0")).await;
        for load in loads {
            assert_eq!(round_trips(&counter, &mut reader, &load).await, alone, "{load}");
        }
        batch.decide(true).await.unwrap();
    }
}

pub(crate) async fn a_load_by_text_concerns_only_its_row(kind: Kind) {
    let (fixture, mut direct) = Fixture::start(kind, &REPORT).await;
    create_table(&mut direct, kind, "product", Key::Text, 2_000).await;
    let mut batch = fixture.writer("UPDATE product SET price = 77 WHERE nr > 0").await;
    let loads = |row: usize| {
        [
            format!("SELECT price FROM product WHERE id = {}", Key::Text.value(kind, row)),
            format!("SELECT price FROM product WHERE sku = {{'sku{row}'}}"),
            format!("SELECT * FROM product WHERE nr = {{{row}}}"),
        ]
    };
    for proxy in [0, 1] {
        let mut reader = fixture.client(proxy).await;
        reader.prepared = proxy == 1;
        for load in loads(0) {
            fixture
                .without_wait(&batch, reader.transaction(&format!("{load} | {STORE}")))
                .await
                .expect(&load);
        }
        // A row of the batch is not overlooked.
        reader.set_lock_wait(0).await;
        for load in loads(BATCH_ROWS) {
            let values = reader.run(&load).await.expect(&load).rows.concat();
            assert!(values.contains(&"10".to_owned()) && !values.contains(&"77".to_owned()), "{load}");
        }
    }
    batch.decide(true).await.unwrap();
}
