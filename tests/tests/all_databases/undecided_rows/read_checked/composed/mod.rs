//! Generated loads. Each is composed of `parts`: how the key reaches its table, whether it is named, and how it is returned.
//!
//! Each read runs twice, in a transaction that then writes. The rollback of a change to the loaded row must fail that transaction.
//! A change to another row must neither delay nor fail it.

mod parts;
mod read;
mod tables;

use super::fixture::{Fixture, ReaderError, commit_globally, roll_back};
use super::selection::{Protocol, Scope};
use crate::undecided_rows::client::Client;
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::servers::Database;
use atone_tests::wait;
use parts::Lock;
use read::Read;
use tables::{KeyType, NEW_LABEL, Row};

/// How many reads share one undecided change. Each has its own connection and transaction.
const BATCH_SIZE: usize = 12;

pub(crate) async fn a_composed_read_loads_its_row_and_no_other(database: Database) {
    let (fixture, mut direct) =
        Fixture::on(database, &["CREATE TABLE report (nr INT PRIMARY KEY)"], "").await;
    let kind = fixture.kind;
    let reads = Read::all(kind);
    assert!(!reads.is_empty(), "no read matches ATONE_SCENARIO");
    let mut sessions = Sessions::open(&fixture).await;
    let mut failures = Failures::default();
    for key_type in KeyType::all(kind) {
        for definition in key_type.definitions(kind) {
            direct.must(&definition).await;
        }
        // Two claims at once would skip each other's book.
        for (lock, batch_size) in [(Lock::Nothing, BATCH_SIZE), (Lock::Book, 1)] {
            let is_alike = |read: &Read| read.key_type == key_type && read.query.lock == lock;
            for batch in Vec::from_iter(reads.iter().copied().filter(is_alike)).chunks(batch_size) {
                for row in [Row::Loaded, Row::Other] {
                    let results = Box::pin(sessions.run_batch(&fixture, batch, row)).await;
                    for (read, result) in batch.iter().zip(results) {
                        failures.record(format!("{read}\n    beside a change of the row {row:?}"), result);
                    }
                }
            }
        }
    }
    failures.assert_none();
}

/// The connections that all batches use.
struct Sessions {
    writer: Client,
    readers: Vec<Client>,
    /// The key of the last report that a reader has tried to store.
    last_report: usize,
}

impl Sessions {
    async fn open(fixture: &Fixture) -> Self {
        let mut readers = Vec::new();
        for number in 0..BATCH_SIZE {
            let mut reader = fixture.client(number % fixture.proxies.len()).await;
            reader.set_lock_wait(wait::SHORT_LOCK_WAIT_MS).await;
            readers.push(reader);
        }
        Self { writer: fixture.client(0).await, readers, last_report: 0 }
    }

    /// Changes the row, runs the reads, rolls the change back, and has each reader store a report. Returns a result for each read.
    async fn run_batch(&mut self, fixture: &Fixture, reads: &[Read], changed: Row) -> Vec<Checked> {
        self.writer.begin_global().await;
        self.writer.run(&reads[0].key_type.change(changed)).await.unwrap();
        let mut loads = Vec::new();
        for (reader, read) in self.readers.iter_mut().zip(reads) {
            loads.push(fixture.without_wait(&self.writer, load(fixture, reader, *read, changed)).await);
        }
        roll_back(&mut self.writer).await.unwrap();

        let mut results = Vec::new();
        for ((reader, read), loaded) in self.readers.iter_mut().zip(reads).zip(loads) {
            self.last_report += 1;
            let stored = store(reader, self.last_report).await;
            reader.decide(false).await.unwrap();
            results.push(loaded.and(match changed {
                Row::Loaded => ReaderError::Undone.check(fixture.kind, stored),
                Row::Other if stored.is_ok() || read.rules_out_other_rows() => stored,
                Row::Other => ReaderError::Undone.check(fixture.kind, stored),
            }));
        }
        results
    }
}

/// Begins the reader's transaction, and runs the read.
async fn load(fixture: &Fixture, reader: &mut Client, read: Read, changed: Row) -> Checked {
    reader.prepared = read.protocol == Protocol::Prepared;
    if read.scope == Scope::Global {
        reader.begin_global().await;
    }
    reader.must("BEGIN").await;
    let answer = reader.run(&read.sql()).await?;
    same("it finds a row", answer.count > 0, true)?;
    // On PostgreSQL, the client reads only the integers of a prepared statement's result.
    if reader.prepared && fixture.kind.is_postgres() {
        return Ok(());
    }
    same("it shows the change", answer.rows.concat().concat().contains(NEW_LABEL), changed == Row::Loaded)
}

/// Writes a report, and commits locally and then globally.
async fn store(reader: &mut Client, report: usize) -> Checked {
    reader.prepared = false;
    reader.run(&format!("INSERT INTO report VALUES ({report}) | COMMIT")).await?;
    commit_globally(reader).await
}
