//! The log writer: one thread that batches queued records, syncs once and notifies their senders.
//!
//! Votes, entries, truncations and purges share one queue, so they become durable in order. After an error
//! nothing more is written, every job fails, and the node stops.
//!
//! A *frame* is one checksummed write, and a *segment* is one file of the log. The *purge point* is the last entry that may be
//! dropped because a snapshot covers it.

use super::frame;
use super::segments::Segments;
use super::{LogId, Record, TypeConfig, Vote};
use openraft::storage::IOFlushed;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Capacity of the job queue. openraft has only a few jobs in flight.
const QUEUE: usize = 1024;
/// Approximate maximum bytes in one frame.
const GATHER: usize = 4 << 20;
/// A working disk needs less than this for a write, and for each further MiB of it.
const WRITE_TIME: Duration = Duration::from_millis(500);

/// The time by which the running write should be durable. It tells a stalled disk from a large entry.
#[derive(Default)]
pub(super) struct WriteDeadline(Mutex<Option<Instant>>);

impl WriteDeadline {
    fn set(&self, deadline: Option<Instant>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = deadline;
    }

    pub(super) fn has_passed(&self) -> bool {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_some_and(|deadline| deadline < Instant::now())
    }
}

/// Who is notified when a job has been written.
pub(super) enum Done {
    /// openraft's callback for appended entries.
    Entries(IOFlushed<TypeConfig>),
    /// The caller that waits for a vote, a truncation or a purge.
    Other(oneshot::Sender<io::Result<()>>),
    /// Stops the writer and closes the files.
    Stop(oneshot::Sender<()>),
}

/// Records to write, and who waits for them.
pub(super) struct Job {
    /// The encoded records.
    pub records: Vec<u8>,
    /// The largest log index of an entry among the records, or 0 if they have no entry.
    pub max_index: u64,
    /// The vote among the records, which each new segment repeats.
    pub vote: Option<Vote>,
    /// The purge point among the records. Once it is durable, the segments before it are deleted.
    pub purge: Option<LogId>,
    pub done: Done,
}

impl Job {
    /// The job for a record that is not an entry, and the receiver of its result.
    pub(super) fn of(record: &Record) -> io::Result<(Self, oneshot::Receiver<io::Result<()>>)> {
        let records = frame::encode_record(record, Vec::new()).map_err(io::Error::other)?;
        let (done, durable) = oneshot::channel();
        let vote = if let Record::Vote(vote) = record { Some(*vote) } else { None };
        let purge = if let Record::Purged(id) = record { Some(*id) } else { None };
        Ok((Self { records, max_index: 0, vote, purge, done: Done::Other(done) }, durable))
    }
}

/// Runs blocking disk work. The simulation substitutes its own.
pub trait Disk: Send + Sync {
    /// Runs the log's writer until it has nothing more to write.
    fn write(&self, writer: Writer) -> io::Result<()>;

    /// Runs blocking work off the async threads.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>);
}

/// The real implementation: a dedicated thread for the log, and tokio's blocking pool for the rest.
pub struct Threads;

impl Disk for Threads {
    fn write(&self, mut writer: Writer) -> io::Result<()> {
        let run = move || {
            while let Some(batch) = writer.wait() {
                if !writer.write(batch) {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("atone-log".to_owned()).spawn(run).map(drop)
    }

    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        tokio::task::spawn_blocking(work);
    }
}

/// Runs blocking work on `disk` and awaits its result.
pub(super) async fn run_blocking<T: Send + 'static>(
    disk: &dyn Disk,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (done, result) = oneshot::channel();
    disk.run_blocking(Box::new(move || drop(done.send(work()))));
    result.await.map_err(|_| io::Error::other("the disk task was cancelled"))
}

/// The records of one write and sync.
pub struct Batch {
    records: Vec<u8>,
    jobs: Vec<Job>,
}

/// Writes the log. Its owner alternates between waiting for a batch and writing it.
pub struct Writer {
    /// The log's files. `None` once the writer has stopped.
    segments: Option<Segments>,
    queue: mpsc::Receiver<Job>,
    /// The error that stopped all writing.
    failure: Option<(io::ErrorKind, String)>,
    pub(super) deadline: Arc<WriteDeadline>,
}

impl Writer {
    /// A writer and the sender for its jobs.
    pub(super) fn new(segments: Segments) -> (Self, mpsc::Sender<Job>) {
        let (jobs, queue) = mpsc::channel(QUEUE);
        (Self { segments: Some(segments), queue, failure: None, deadline: Arc::default() }, jobs)
    }

    /// Blocks until there is a batch; `None` when all senders are gone.
    fn wait(&mut self) -> Option<Batch> {
        let first = self.queue.blocking_recv()?;
        Some(self.gather(first))
    }

    /// Awaits the next batch; `None` when all senders are gone.
    pub async fn next(&mut self) -> Option<Batch> {
        let first = self.queue.recv().await?;
        Some(self.gather(first))
    }

    /// Adds the waiting jobs to the first, and sets the deadline of their write.
    fn gather(&mut self, mut first: Job) -> Batch {
        let mut records = std::mem::take(&mut first.records);
        let mut jobs = vec![first];
        while records.len() < GATHER
            && let Ok(mut job) = self.queue.try_recv()
        {
            records.append(&mut job.records);
            jobs.push(job);
        }
        let mebibytes = (records.len() >> 20) as u32;
        self.deadline.set(Some(Instant::now() + WRITE_TIME * (1 + mebibytes)));
        Batch { records, jobs }
    }

    /// Writes and syncs a batch, and notifies its senders. Returns false once it has stopped and closed the
    /// files.
    pub fn write(&mut self, batch: Batch) -> bool {
        if let Some(segments) = self.segments.as_mut().filter(|_| self.failure.is_none())
            && let Err(error) = write(segments, &batch.records, &batch.jobs)
        {
            self.record_failure(&error);
        }
        self.notify(batch)
    }

    /// Fails a batch with a simulated disk error. Returns false if the writer has stopped, as `write` does.
    pub fn fail(&mut self, batch: Batch, error: &io::Error) -> bool {
        self.record_failure(error);
        self.notify(batch)
    }

    fn record_failure(&mut self, error: &io::Error) {
        tracing::error!("cannot write the Raft log; stopping this node: {error}");
        self.failure = Some((error.kind(), error.to_string()));
    }

    /// Gives each job its result. Returns false if one of them has stopped the writer.
    fn notify(&mut self, batch: Batch) -> bool {
        self.deadline.set(None);
        let mut stopped = None;
        for job in batch.jobs {
            let result = match &self.failure {
                None => Ok(()),
                Some((kind, why)) => Err(io::Error::new(*kind, why.clone())),
            };
            match job.done {
                Done::Entries(flushed) => flushed.io_completed(result),
                Done::Other(done) => drop(done.send(result)),
                Done::Stop(done) => stopped = Some(done),
            }
        }
        let Some(stopped) = stopped else { return true };
        self.segments = None;
        let _ = stopped.send(());
        false
    }
}

/// Makes a batch durable as one frame, and then applies the votes and purges among its jobs to the segments.
fn write(segments: &mut Segments, records: &[u8], batch: &[Job]) -> io::Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let max_index = batch.iter().map(|job| job.max_index).max().unwrap_or_default();
    segments.append(records, max_index)?;
    for job in batch {
        if let Some(vote) = job.vote {
            segments.note_vote(vote);
        }
        if let Some(purge) = job.purge {
            segments.purge(purge)?;
        }
    }
    Ok(())
}
