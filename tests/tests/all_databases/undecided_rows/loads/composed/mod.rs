//! Generated loads. Each is composed of `parts`: how the key reaches its table, whether it is named, and how it is returned.
//!
//! Each read runs beside a change of its row, and beside one of another row. It must return what it does after the rollback, or wait.

mod parts;
mod read;
mod tables;

use super::fixture::{Fixture, IMPATIENT_READS, is_retryable, roll_back};
use super::selection::{Protocol, Scope};
use crate::undecided_rows::client::{Answer, Client};
use crate::undecided_rows::{Checked, Failures, same};
use atone_tests::servers::Database;
use parts::Lock;
use read::Read;
use tables::{KeyType, NEW_LABEL, Row};

/// How many reads share one undecided change. Each has its own connection and transaction.
const BATCH_SIZE: usize = 12;

pub(crate) async fn a_composed_read_returns_the_committed_row(database: Database) {
    let (fixture, mut direct) = Fixture::on(database, &[], IMPATIENT_READS).await;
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
                    let results = Box::pin(sessions.run_batch(batch, row)).await;
                    for (read, result) in batch.iter().zip(results) {
                        failures.record(format!("{read}\n    beside a change of the row {row:?}"), result);
                    }
                }
            }
        }
    }
    failures.assert_none();
    let Sessions { answered, waited, .. } = sessions;
    assert!(
        answered > waited,
        "beside a change of their rows, {answered} reads are answered and {waited} wait"
    );
}

/// The connections that all batches use.
struct Sessions {
    writer: Client,
    readers: Vec<Client>,
    /// How many reads of the changed row have been answered at once, and how many would have waited.
    answered: usize,
    waited: usize,
}

impl Sessions {
    async fn open(fixture: &Fixture) -> Self {
        let mut readers = Vec::new();
        for number in 0..BATCH_SIZE {
            let mut reader = fixture.client(number % fixture.proxies.len()).await;
            reader.set_lock_wait(0).await;
            readers.push(reader);
        }
        Self { writer: fixture.client(0).await, readers, answered: 0, waited: 0 }
    }

    /// Changes the row, runs the reads, rolls the change back, and runs them again. Returns a result for each read.
    async fn run_batch(&mut self, reads: &[Read], changed: Row) -> Vec<Checked> {
        self.writer.begin_global().await;
        self.writer.run(&reads[0].key_type.change(changed)).await.unwrap();
        let mut loads = Vec::new();
        for (reader, read) in self.readers.iter_mut().zip(reads) {
            loads.push(load(reader, *read).await);
        }
        roll_back(&mut self.writer).await.unwrap();

        let mut results = Vec::new();
        for ((reader, read), loaded) in self.readers.iter_mut().zip(reads).zip(loads) {
            let committed = load(reader, *read).await;
            results.push(match (loaded, committed) {
                (Err(error), Ok(_)) if is_retryable(&error) => {
                    self.waited += usize::from(changed == Row::Loaded);
                    Ok(())
                }
                (Err(error), _) | (_, Err(error)) => Err(error),
                (Ok(loaded), Ok(committed)) => {
                    self.answered += usize::from(changed == Row::Loaded);
                    same("its result", loaded, committed)
                }
            });
        }
        results
    }
}

/// Runs the read in a transaction of its own.
async fn load(reader: &mut Client, read: Read) -> Checked<Answer> {
    reader.prepared = read.protocol == Protocol::Prepared;
    if read.scope == Scope::Global {
        reader.begin_global().await;
    }
    let answer = reader.transaction(&read.sql()).await;
    reader.decide(false).await?;
    let answer = answer?;
    same("it finds a row", answer.count > 0, true)?;
    same("it shows the change", answer.rows.concat().concat().contains(NEW_LABEL), false)?;
    Ok(answer)
}
