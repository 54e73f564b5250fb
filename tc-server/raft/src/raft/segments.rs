//! The Raft log's segment files, `log/<first frame>.log`. The newest is appended to, and is zero-filled ahead of its frames.
//!
//! A segment starts with `version 1 | "ATONELG" 7 | first frame 8 | crc32 4` (sizes in bytes). Its first
//! frame repeats the vote and the purge point, so that older segments can be deleted whole. At startup a torn
//! tail of the newest segment is cut off. Any other damage stops the node, because acknowledged entries may
//! be missing.
//!
//! A *frame* is one checksummed write with a sequence number (see `frame`). It holds *records*, such as log entries or the node's
//! vote. It is *torn* if a crash has left it incomplete. The *purge point* is the last entry that may be dropped because a
//! snapshot covers it.

use super::recover::{LogError, Old, Recovered, head, io_at, recover};
use super::{LogId, Record, Vote, frame};
use atone_protocol::failpoint;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A new segment starts once the current one exceeds this size. Segments are deleted whole, so the log on disk exceeds what is
/// needed by up to this much.
const SEGMENT: u64 = 16 << 20;
/// Bytes of zeros written ahead at once. A sync within written space needs no metadata update.
const AHEAD: u64 = 4 << 20;
/// One write of zeros. It is small because Linux caches a large write in large groups of pages (folios), and ext4
/// then visits every block of the group for each append and sync.
static ZEROS: [u8; 32 << 10] = [0; 32 << 10];

/// The open log, owned by the writer thread.
#[derive(Debug)]
pub struct Segments {
    directory: PathBuf,
    /// The closed segments, oldest first.
    old: Vec<Old>,
    /// The open segment.
    path: PathBuf,
    file: File,
    /// The offset for the next frame.
    end: u64,
    /// The offset up to which the file is written, with frames or zeros.
    allocated: u64,
    /// The sequence number of the next frame.
    next: u64,
    /// The largest log index of an entry in the open segment.
    max_index: u64,
    /// The latest vote. It and the purge point below are repeated at the start of each new segment.
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// The encoded frame that is being written. It is kept to save allocations.
    buffer: Vec<u8>,
}

impl Segments {
    /// Reads all segments of `directory`, cuts a torn tail, and is ready to append.
    pub fn open(directory: &Path) -> Result<(Self, Recovered), LogError> {
        fs::create_dir_all(directory).map_err(io_at(directory))?;

        // `recovered` is the log's content. `old` has every segment, each with the byte range of its last intact frame. The last
        // of them is reopened for appending.
        let (recovered, mut old, next) = recover(directory)?;
        let vote = recovered.vote;
        let purged = recovered.purged;
        let mut outdated = false;
        let mut segments = match old.pop() {
            Some((last, frame)) => {
                let end = frame.end;
                let old = old.into_iter().map(|(old, _)| old).collect();
                let file =
                    OpenOptions::new().read(true).write(true).open(&last.path).map_err(io_at(&last.path))?;

                // Cut off the tail, so that only zeros can follow new frames.
                file.set_len(end).map_err(io_at(&last.path))?;
                write_again(&file, frame).map_err(io_at(&last.path))?;
                file.sync_all().map_err(io_at(&last.path))?;
                outdated = !last.current;
                Self {
                    directory: directory.to_owned(),
                    old,
                    path: last.path,
                    file,
                    end,
                    allocated: end,
                    next: next.unwrap_or(1),
                    max_index: last.max_index,
                    vote,
                    purged,
                    buffer: Vec::new(),
                }
            }
            None => Self::create(directory, Vec::new(), 1, vote, purged).map_err(io_at(directory))?,
        };

        // `outdated` says that the newest segment has an older format version. New records go into a segment with the new
        // version, so that an older release rejects it cleanly.
        if outdated {
            let path = segments.path.clone();
            segments.rotate().map_err(io_at(&path))?;
        }
        Ok((segments, recovered))
    }

    /// Creates a segment whose first frame has the sequence number `first`, and makes it durable.
    fn create(
        directory: &Path,
        old: Vec<Old>,
        first: u64,
        vote: Option<Vote>,
        purged: Option<LogId>,
    ) -> io::Result<Self> {
        let path = directory.join(format!("{first:020}.log"));
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
        let mut records = Vec::new();
        for record in vote.map(Record::Vote).into_iter().chain(purged.map(Record::Purged)) {
            records = frame::encode_record(&record, records).map_err(io::Error::other)?;
        }
        let mut bytes = head(first).to_vec();
        frame::encode(first, &records, &mut bytes);
        file.write_all_at(&bytes, 0)?;
        file.sync_all()?;
        File::open(directory)?.sync_all()?;
        let end = bytes.len() as u64;
        Ok(Self {
            directory: directory.to_owned(),
            old,
            path,
            file,
            end,
            allocated: end,
            next: first + 1,
            max_index: 0,
            vote,
            purged,
            buffer: Vec::new(),
        })
    }

    /// Makes one frame of encoded records durable. `max_index` is the largest index among them, 0 for none.
    pub fn append(&mut self, records: &[u8], max_index: u64) -> io::Result<()> {
        if self.end > SEGMENT {
            self.rotate()?;
        }
        self.buffer.clear();
        frame::encode(self.next, records, &mut self.buffer);
        let end = self.end + self.buffer.len() as u64;
        if end > self.allocated {
            for at in (end..end + AHEAD).step_by(ZEROS.len()) {
                self.file.write_all_at(&ZEROS, at)?;
            }
            self.allocated = end + AHEAD;
        }
        self.file.write_all_at(&self.buffer, self.end)?;

        // A test can make the sync fail here.
        failpoint::fail("tc.log_sync")?;
        self.file.sync_data()?;

        // One huge frame must not keep its memory.
        self.buffer.shrink_to(AHEAD as usize);
        self.end = end;
        self.next += 1;
        self.max_index = self.max_index.max(max_index);
        Ok(())
    }

    /// Notes the latest vote, which the first frame of the next segment repeats.
    pub fn note_vote(&mut self, vote: Vote) {
        self.vote = Some(vote);
    }

    /// Deletes the segments that lie wholly before the purge point. Call it once that point is durable.
    pub fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.purged = Some(upto);
        let gone = self.old.iter().take_while(|old| old.max_index <= upto.index).count();
        for old in self.old.drain(..gone) {
            fs::remove_file(&old.path)?;
        }
        if gone > 0 { File::open(&self.directory)?.sync_all() } else { Ok(()) }
    }

    /// Closes the open segment, and starts a new one.
    fn rotate(&mut self) -> io::Result<()> {
        self.file.set_len(self.end)?;
        self.file.sync_all()?;
        let mut old = std::mem::take(&mut self.old);
        old.push(Old { path: self.path.clone(), max_index: self.max_index, current: true });
        *self = Self::create(&self.directory.clone(), old, self.next, self.vote, self.purged)?;
        Ok(())
    }
}

/// Rewrites the last frame, which may be in the page cache but not on disk. After a failed fsync, Linux marks
/// the pages clean and still returns them to readers.
fn write_again(file: &File, frame: Range<u64>) -> io::Result<()> {
    let mut bytes = vec![0; (frame.end - frame.start) as usize];
    file.read_exact_at(&mut bytes, frame.start)?;
    file.write_all_at(&bytes, frame.start)
}
