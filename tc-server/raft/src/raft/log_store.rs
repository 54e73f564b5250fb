//! openraft's log storage. Entries are kept in memory until they are *purged*, which is possible once a snapshot covers them. All
//! reads come from memory. The *writer* is the thread that makes entries durable, and gets them as `Job`s. A `Record` is what it
//! writes: an entry, a vote, a truncation or a purge.

use super::frame::encode_record;
use super::recover::Recovered;
use super::writer::{Done, Job};
use super::{LogEntry, LogId, Record, TypeConfig, Vote};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogIdOptionExt, LogState, OptionalSend, RaftLogReader};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{mpsc, oneshot};

/// Approximate maximum bytes sent to a follower at once.
const MESSAGE: usize = 1 << 20;

/// The initial size of the buffer for appended entries. Most encoded entries fit into it.
const USUAL_RECORD: usize = 2 << 10;
/// An entry of this many bytes is slow to decode, and far quicker to clone.
const LARGE_RECORD: usize = 256 << 10;

/// The part of the log that is kept in memory.
struct Memory {
    vote: Option<Vote>,
    /// The last entry that was dropped because a snapshot covers it.
    purged: Option<LogId>,
    /// The entries by log index.
    entries: BTreeMap<u64, StoredEntry>,
    /// The entry that was appended last, in decoded form, unless it is large. Its first reader takes it, and need not decode it.
    newest: Option<LogEntry>,
    /// The large entry that was appended or read last. openraft reads an entry again for each attempt to reach a
    /// follower, and decoding it each time would take all of the leader's CPU.
    large: Option<Arc<LogEntry>>,
}

/// An entry in encoded form, which is much smaller than the decoded one.
#[derive(Clone)]
struct StoredEntry {
    id: LogId,
    record: Arc<[u8]>,
}

impl StoredEntry {
    fn entry(&self) -> io::Result<LogEntry> {
        match postcard::from_bytes(&self.record) {
            Ok(Record::Append(entry)) => Ok(entry),
            Ok(_) | Err(_) => Err(io::Error::other("cannot decode a log entry")),
        }
    }
}

/// Cheap to clone; all clones are one log.
#[derive(Clone)]
pub(super) struct LogStore {
    memory: Arc<Mutex<Memory>>,
    /// The queue of the writer thread.
    jobs: mpsc::Sender<Job>,
    /// Bytes of entries that no snapshot covers: roughly what a restart must apply. The node resets it when it starts a snapshot.
    pub written: Arc<AtomicU64>,
    /// The index of the last entry that the state has applied.
    pub applied: Arc<AtomicU64>,
    /// The data directory.
    pub directory: Arc<Path>,
}

impl LogStore {
    /// Makes the store from the log that was read from disk at the start. `covered` is the index of the last entry in the
    /// snapshot.
    pub(super) fn new(
        recovered: Recovered,
        jobs: mpsc::Sender<Job>,
        covered: u64,
        directory: &Path,
    ) -> Result<Self, postcard::Error> {
        let Recovered { vote, purged, entries } = recovered;
        let kept = |(index, entry): (u64, LogEntry)| {
            let id = entry.log_id;
            let record = encode_record(&Record::Append(entry), Vec::new())?.into();
            Ok((index, StoredEntry { id, record }))
        };
        let entries = entries.into_iter().map(kept).collect::<Result<BTreeMap<_, _>, postcard::Error>>()?;
        let behind = entries.range(covered + 1..).map(|(_, entry)| entry.record.len() as u64).sum();
        let memory = Arc::new(Mutex::new(Memory { vote, purged, entries, newest: None, large: None }));
        let written = Arc::new(AtomicU64::new(behind));
        let applied = Arc::default();
        Ok(Self { memory, jobs, written, applied, directory: directory.into() })
    }

    /// The index of the newest entry that is not within the last `kept` bytes of the log. A purge up to that entry leaves at most
    /// those bytes. `None` if the whole log is within them.
    pub(super) fn surplus(&self, kept: usize) -> Option<u64> {
        let memory = self.memory();
        let mut bytes = 0;
        let mut newest = memory.entries.iter().rev();
        let beyond = newest.find(|(_, entry)| {
            bytes += entry.record.len();
            bytes > kept
        });
        beyond.map(|(index, _)| *index)
    }

    /// Stops the writer, and returns once everything queued is durable.
    pub(super) async fn close(&self) {
        let (done, stopped) = oneshot::channel();
        let stop = Job { records: Vec::new(), max_index: 0, vote: None, purge: None, done: Done::Stop(done) };
        if self.jobs.send(stop).await.is_ok() {
            let _ = stopped.await;
        }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Decodes an entry. A large one is taken from the cache, or put into it.
    fn decode(&self, stored: &StoredEntry) -> io::Result<LogEntry> {
        if stored.record.len() < LARGE_RECORD {
            return stored.entry();
        }
        let cached = self.memory().large.clone();
        if let Some(entry) = cached.filter(|entry| entry.log_id == stored.id) {
            return Ok(LogEntry::clone(&entry));
        }
        let entry = stored.entry()?;
        self.memory().large = Some(Arc::new(entry.clone()));
        Ok(entry)
    }

    /// Hands a job to the writer, and does not wait for the write.
    async fn queue(&self, job: Job) -> io::Result<()> {
        self.written.fetch_add(job.records.len() as u64, Ordering::Relaxed);
        self.jobs.send(job).await.map_err(|_| io::Error::other("the log writer has stopped"))
    }

    /// Writes one record, and waits until it is durable.
    async fn durable(&self, record: Record) -> io::Result<()> {
        let (job, durable) = Job::of(&record)?;
        self.queue(job).await?;
        let ended = |_| io::Error::other("the log writer has stopped");
        durable.await.map_err(ended).and_then(|written| written)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    /// Returns as many entries as fit into one message, and at least one unless the log has been truncated before `start`.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        let fitting = {
            let memory = self.memory();
            let last_index = memory.entries.keys().next_back().copied().or(memory.purged.map(|id| id.index));
            let mut bytes = 0;
            let fits = |(_, kept): &(&u64, &StoredEntry)| {
                let first = bytes == 0;
                bytes += kept.record.len();
                first || bytes <= MESSAGE
            };
            match memory.entries.range(start..end).next() {
                Some((first, _)) if *first == start => {
                    memory.entries.range(start..end).take_while(fits).count() as u64
                }
                None if start >= end => 0,
                // A deposed leader's replication may still ask for entries that the new leader has truncated. openraft takes an
                // empty result as a heartbeat, while an error would stop the node.
                None if last_index.is_none_or(|last| start > last) => 0,
                // openraft does not purge the entries that a reader may want.
                _ => return Err(io::Error::other(format!("the log lacks entry {start}"))),
            }
        };
        self.try_get_log_entries(start..start + fitting).await
    }

    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        let kept: Vec<StoredEntry> = {
            let mut memory = self.memory();
            let kept: Vec<_> = memory.entries.range(range).map(|(_, kept)| kept.clone()).collect();

            // A read of just the newest entry takes its decoded form, if no earlier read has.
            if let [only] = &kept[..]
                && let Some(newest) = memory.newest.take_if(|newest| newest.log_id == only.id)
            {
                return Ok(vec![newest]);
            }
            kept
        };
        kept.iter().map(|stored| self.decode(stored)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let memory = self.memory();
        let last = memory.entries.last_key_value().map(|(_, kept)| kept.id);
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: last.or(memory.purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.durable(Record::Vote(*vote)).await?;
        self.memory().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::with_capacity(USUAL_RECORD);
        let mut max_index = 0;
        for entry in entries {
            let id = entry.log_id;
            let begins = records.len();
            let record = Record::Append(entry);
            records = encode_record(&record, records).map_err(io::Error::other)?;
            max_index = max_index.max(id.index);
            let mut memory = self.memory();
            memory.entries.insert(id.index, StoredEntry { id, record: records[begins..].into() });

            // Keep the decoded entry for the reads that follow. The pattern always matches, and only takes the entry back.
            if let Record::Append(entry) = record {
                if records.len() - begins < LARGE_RECORD {
                    memory.newest = Some(entry);
                } else {
                    memory.large = Some(Arc::new(entry));
                }
            }
        }
        let done = Done::Entries(callback);
        self.queue(Job { records, max_index, vote: None, purge: None, done }).await
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        let from = last_kept.next_index();

        // Raft never truncates committed entries. If it tries, one of the two nodes has lost its log.
        // The test is `from <= applied`, except that an `applied` of 0 does not count: it is 0 also before the first entry is
        // applied.
        if (1..=self.applied.load(Ordering::Relaxed)).contains(&from.max(1)) {
            let why = format!(
                "the leader's log does not have entry {from}, which this node has applied: one of the two data directories was \
                 restored from an old backup"
            );
            return Err(io::Error::other(why));
        }
        drop(self.memory().entries.split_off(&from));
        self.durable(Record::Truncate(from)).await
    }

    /// openraft calls this only once a snapshot with these entries is on disk.
    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        {
            let mut memory = self.memory();
            memory.entries = memory.entries.split_off(&(upto.index + 1));
            memory.purged = Some(upto);
            memory.large = None;
        }
        self.durable(Record::Purged(upto)).await
    }
}

#[cfg(test)]
mod tests {
    use super::{LogStore, Recovered, mpsc};
    use crate::raft::log_id;
    use openraft::{Entry, EntryPayload, RaftLogReader};
    use std::path::Path;
    use std::sync::atomic::Ordering;

    /// Entries that a snapshot covers are kept for followers, but do not count toward the next snapshot.
    #[test]
    fn a_node_that_starts_counts_only_what_it_has_to_apply() {
        let written = |covered| {
            let entry = |index| Entry { log_id: log_id(1, 1, index), payload: EntryPayload::Blank };
            let entries = (1..=100).map(|index| (index, entry(index))).collect();
            let recovered = Recovered { entries, ..Recovered::default() };
            let log = LogStore::new(recovered, mpsc::channel(1).0, covered, Path::new("."));
            log.unwrap().written.load(Ordering::Relaxed)
        };
        assert_eq!((written(0), written(90), written(100)), (10 * written(90), written(90), 0));
    }

    #[tokio::test]
    async fn a_read_of_truncated_entries_is_empty_and_one_of_purged_entries_fails() {
        let entry = |index| Entry { log_id: log_id(1, 1, index), payload: EntryPayload::Blank };
        let entries = (5..=8).map(|index| (index, entry(index))).collect();
        let recovered = Recovered { entries, ..Recovered::default() };
        let mut log = LogStore::new(recovered, mpsc::channel(1).0, 0, Path::new(".")).unwrap();
        for (start, count) in [(2, None), (4, None), (5, Some(4)), (8, Some(1)), (9, Some(0)), (12, Some(0))]
        {
            let read = log.limited_get_log_entries(start, 20).await;
            assert_eq!(read.ok().map(|entries| entries.len()), count, "from {start}");
        }
    }
}
