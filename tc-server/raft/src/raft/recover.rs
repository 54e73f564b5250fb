//! Log recovery at startup: reads the segments, and tells a torn tail from corruption.
//!
//! The log is a series of files, its *segments*. A segment is a header followed by *frames*. A frame is one checksummed write,
//! which holds *records* such as entries and votes. A crash can leave the last frame incomplete, or *torn*. That write was never
//! acknowledged, so it is discarded.
//!
//! After a failed fsync, Linux still returns pages that never reached the disk. So the last frame may read as intact without
//! being durable. The caller therefore writes it again, and gets its byte range from here.

use super::frame::{self, Damage};
use super::{LogEntry, LogId, Record, Vote};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The version of new segments. An older one has a subset of the same records.
const VERSION: u8 = crate::state::FORMAT;
const MAGIC: &[u8; 7] = b"ATONELG";
/// The size of a segment's header.
const HEAD: usize = 20;

/// Advice for a damaged data directory. A copy of another node's directory would make two processes vote as
/// one node.
pub(super) const REPLACE_NODE: &str = "Empty the data directory, start the node with join = true, and run atone cluster add, which \
     replaces its old id; never use a copy of another node's directory. A single-node \
     coordinator needs its newest data";

/// Why the log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// An I/O error.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Durable data is missing or corrupt.
    #[error(
        "the log {} is damaged at byte {at}: {what}. {remedy}",
        path.display(),
        remedy = REPLACE_NODE
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The byte offset.
        at: u64,
        /// What is wrong.
        what: &'static str,
    },
    /// Written by a newer Atone.
    #[error("the log {} has format version {version}; this release reads up to version {VERSION}", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// Its format version.
        version: u8,
    },
}

/// The contents of the log.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The latest vote.
    pub vote: Option<Vote>,
    /// Entries up to this one are in a snapshot.
    pub purged: Option<LogId>,
    /// The entries after `purged`, without gaps.
    pub entries: BTreeMap<u64, LogEntry>,
}

/// A segment that is no longer written. `recover` describes every existing segment in this way, also the newest.
#[derive(Debug)]
pub(super) struct Old {
    pub path: PathBuf,
    /// The largest index of an entry in it.
    pub max_index: u64,
    /// It has the current format version.
    pub current: bool,
}

pub(super) fn io_at(path: &Path) -> impl FnOnce(io::Error) -> LogError + '_ {
    move |source| LogError::Io { path: path.to_owned(), source }
}

/// The header of a new segment whose first frame has the sequence number `first`.
pub(super) fn head(first: u64) -> [u8; HEAD] {
    head_of(VERSION, first)
}

/// A segment's header: `version 1 | magic 7 | first sequence number 8 | crc32 4`, with sizes in bytes.
fn head_of(version: u8, first: u64) -> [u8; HEAD] {
    let mut head = [0; HEAD];
    head[0] = version;
    head[1..8].copy_from_slice(MAGIC);
    head[8..16].copy_from_slice(&first.to_le_bytes());
    let crc = crc32fast::hash(&head[..16]);
    head[16..].copy_from_slice(&crc.to_le_bytes());
    head
}

impl Recovered {
    /// Replays one record. Returns the index of an appended entry, and 0 for any other record.
    fn add(&mut self, record: Record) -> Result<u64, &'static str> {
        match record {
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Append(entry) => {
                let index = entry.log_id.index;
                if let Some((last, _)) = self.entries.last_key_value()
                    && index != last + 1
                {
                    return Err("entries are missing");
                }
                self.entries.insert(index, entry);
                return Ok(index);
            }
            Record::Truncate(index) => drop(self.entries.split_off(&index)),
            Record::Purged(id) => {
                self.entries = self.entries.split_off(&(id.index + 1));
                self.purged = Some(id);
            }
        }
        Ok(0)
    }
}

/// Reads all segments. Returns the log, each segment with the byte range of its last intact frame, and the sequence number of the
/// next frame. That number is `None` if there is no segment.
#[allow(clippy::type_complexity)]
pub(super) fn recover(
    directory: &Path,
) -> Result<(Recovered, Vec<(Old, Range<u64>)>, Option<u64>), LogError> {
    let mut recovered = Recovered::default();
    let mut old = Vec::new();
    let mut next = None;
    let files = list(directory)?;
    for (place, (first, path)) in files.iter().enumerate() {
        let newest = place + 1 == files.len();
        let damaged = |at, what| LogError::Damaged { path: path.clone(), at, what };

        // Frames are numbered without gaps across segments, and a segment's file is named after its first frame.
        if next.is_some_and(|next| next != *first) {
            return Err(damaged(0, "the previous segment is missing or truncated"));
        }

        // Check the header. It must be intact, have a known version, and agree with the file's name.
        let bytes = fs::read(path).map_err(io_at(path))?;
        let version = bytes.first().copied().filter(|version| (1..=VERSION).contains(version));
        let is_valid =
            version.is_some_and(|version| bytes.get(..HEAD) == Some(&head_of(version, *first)[..]));
        if !is_valid {
            // `end` is the offset after the last intact frame, so it is 0 if there is none.
            let body = bytes.get(HEAD..).unwrap_or_default();
            let has_no_frame = || frame::read(body, *first).is_ok_and(|frames| frames.end == 0);
            match bytes.first() {
                // The newest segment has neither a header nor a frame. The crash happened while it was created, so nothing in it
                // was acknowledged.
                _ if newest && has_no_frame() && !has_intact_header(&bytes) => {
                    fs::remove_file(path).map_err(io_at(path))?;
                    continue;
                }
                // The header is intact, so a later release has written it.
                Some(version) if !(1..=VERSION).contains(version) && has_intact_header(&bytes) => {
                    return Err(LogError::Version { path: path.clone(), version: *version });
                }
                Some(_) | None => return Err(damaged(0, "invalid segment header")),
            }
        }

        // Read the frames. Only the newest segment may end in a torn one. `frames.last` and `frames.end` are the start and the
        // end of the last intact frame, counted from the end of the header.
        let frames = frame::read(&bytes[HEAD..], *first).map_err(|damage| match damage {
            Damage::Middle(at) => damaged((HEAD + at) as u64, "a corrupt frame is followed by intact ones"),
            Damage::Unreadable(at) => damaged((HEAD + at) as u64, "unknown record type"),
        })?;
        if frames.torn && !newest {
            return Err(damaged(
                (HEAD + frames.end) as u64,
                "the segment is truncated, but a later one exists",
            ));
        }
        let end = (HEAD + frames.end) as u64;
        if frames.torn {
            tracing::warn!(path = %path.display(), end, "discarded a torn, unacknowledged write at the end of the log");
        }

        // Replay the records.
        let mut max_index = 0;
        for record in frames.records {
            max_index = max_index.max(recovered.add(record).map_err(|what| damaged(end, what))?);
        }
        next = Some(frames.next);
        let current = version == Some(VERSION);
        old.push((Old { path: path.clone(), max_index, current }, (HEAD + frames.last) as u64..end));
    }

    // The first entry must follow the last one that was purged, which means dropped because a snapshot covers it.
    if let (Some(purged), Some((first, _))) = (recovered.purged, recovered.entries.first_key_value())
        && *first > purged.index + 1
    {
        let what = "entries after the snapshot are missing";
        return Err(LogError::Damaged { path: directory.to_owned(), at: 0, what });
    }
    Ok((recovered, old, next))
}

/// Whether the header is intact, whatever its version.
fn has_intact_header(bytes: &[u8]) -> bool {
    bytes.len() >= HEAD
        && &bytes[1..8] == MAGIC
        && bytes[16..HEAD] == crc32fast::hash(&bytes[..16]).to_le_bytes()
}

/// The segment files in order, each with the sequence number of its first frame.
fn list(directory: &Path) -> Result<Vec<(u64, PathBuf)>, LogError> {
    let mut files = Vec::new();
    for file in fs::read_dir(directory).map_err(io_at(directory))? {
        let path = file.map_err(io_at(directory))?.path();
        let stem = path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse().ok());
        match stem {
            Some(first) if path.extension().is_some_and(|extension| extension == "log") => {
                files.push((first, path));
            }
            Some(_) | None => {
                tracing::warn!(path = %path.display(), "ignoring a file that is not a log segment")
            }
        }
    }
    files.sort();
    Ok(files)
}
