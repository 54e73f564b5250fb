//! What the server's replies to a pipeline contained.
//!
//! A *captured* statement is a write or locking read to which the proxy has added columns with its rows. The captured statements
//! of a round trip are numbered in order. Below, "write" stands for either kind, and a write's index is that number.
//!
//! A *pipeline* is the messages that the proxy sends in one round trip: the client's, mixed with its own queries. The *reply* is
//! what the client gets of the answers.

use atone_proxy_branch::Before;
use atone_proxy_io::{
    memory::{Charge, Overflow, reserve},
    wire::postgres::{Message, Rows},
};
use atone_proxy_isolation::BUFFER_LIMIT;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The reply to a read, held back until its check.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// Its messages, as the server has sent them.
    pub frames: Vec<u8>,
    /// The offset of its CommandComplete.
    pub complete: Option<usize>,
    /// Why the reply was discarded.
    pub overflow: Option<Overflow>,
    /// The results of the proxy's queries that belong to the read's check, before and after the read.
    pub query_results: Vec<Rows>,
    /// The client has got a part of the reply.
    pub has_begun: bool,
    /// The read has ended with the pipeline's error, after it had begun to run.
    pub has_failed: bool,
    /// The reply needs no further check: it has had one, or the session does not use `read_committed`.
    pub passed: bool,
}

impl Held {
    /// Appends messages, and charges them to the memory budget. If they do not fit, the whole reply is discarded.
    pub(crate) fn extend(&mut self, frames: &[u8], charge: &mut Charge) {
        if self.overflow.is_some() {
            return;
        }
        let size = self.frames.len() + frames.len();
        self.overflow = overflow_of(size, size, charge);
        if self.overflow.is_some() {
            self.frames = Vec::new();
        } else {
            reserve(&mut self.frames, frames.len());
            self.frames.extend(frames);
        }
    }
}

/// Why a reply of `result` bytes cannot be buffered: it exceeds the limit, or the memory budget has no room. `None` if it can.
/// `all` is the size of all buffers that `charge` pays for. The charge rises to that size, and is released after an overflow.
pub(super) fn overflow_of(result: usize, all: usize, charge: &mut Charge) -> Option<Overflow> {
    let overflow = if result > BUFFER_LIMIT {
        Overflow::Limit
    } else if charge.raise_to(all).is_err() {
        Overflow::Budget
    } else {
        return None;
    };
    charge.release();
    Some(overflow)
}

/// A row returned by a write or locking read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CapturedRow {
    /// The index of the write.
    pub write: usize,
    /// The OID of the table that the statement named.
    pub target: u32,
    /// The OID of the row's table or partition.
    pub found: u32,
    /// The row in binary format.
    pub row: Vec<u8>,
    /// The row before the statement, in the same format.
    pub old: Before<Vec<u8>>,
    /// Set if the statement was rewritten to return its stamp.
    pub stamp: Option<Stamp>,
}

/// Two values that a rewritten statement returns beside its rows. The first changes after DDL on its table, and the second saves
/// a query for the setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// When the server last analysed the prepared statement. See [`atone_undo_log::images::postgres::STAMP`].
    pub analysed: Option<u64>,
    /// The value of `atone.lock_wait`, or an empty text.
    pub lock_wait: String,
}

impl Stamp {
    /// Reads the texts that the server returns for the two.
    pub(crate) fn read(analysed: &str, lock_wait: &str) -> Self {
        Self { analysed: u64::from_str_radix(analysed, 16).ok(), lock_wait: lock_wait.to_owned() }
    }
}

impl CapturedRow {
    /// The row, and its old version if there is one.
    pub(crate) fn records(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(&*self.row).chain(self.old.row().map(Vec::as_slice))
    }
}

/// The part of a write's reply that waits for another Execute, because the client's Execute has asked for fewer rows.
#[derive(Debug, Default, Clone)]
pub(crate) struct Unfetched {
    /// The number of rows already sent.
    pub given: usize,
    /// The remaining messages. The last is the CommandComplete.
    pub frames: VecDeque<Vec<u8>>,
}

/// The result of one round trip.
#[derive(Debug, Default)]
pub(crate) struct RunResult {
    /// The rows of each of the proxy's queries, except those that are in `held`.
    pub kept: Vec<Rows>,
    /// The captured rows.
    pub captured: Vec<CapturedRow>,
    /// For each write and table OID: the number of rows beyond `Pipeline::max_captured`, which were only counted.
    pub overflow: BTreeMap<usize, BTreeMap<u32, u64>>,
    /// The write or locking read whose rows could not be buffered, and why. Its rows and all later ones are missing.
    pub unbuffered: Option<(usize, Overflow)>,
    /// The writes and locking reads that have completed, in order.
    pub writes: Vec<CompletedWrite>,
    /// Per write: the rows that the client has not requested yet.
    pub unfetched: BTreeMap<usize, Unfetched>,
    /// Locking reads with more rows to fetch.
    pub suspended: BTreeSet<usize>,
    /// The first error. The server has skipped everything after it.
    pub error: Option<FirstError>,
    /// The status of ReadyForQuery, if one arrived.
    pub ready: Option<u8>,
    /// The offset of the client's last CommandComplete in the reply.
    pub last_complete: Option<usize>,
    /// Set if the client's last complete statement has committed or prepared its transaction.
    pub ending: Option<Ending>,
    /// The end of each of the client's statements.
    pub completions: Vec<Completion>,
    /// How many of the client's Parse and Close messages succeeded.
    pub named: usize,
    /// For each statement that the proxy has described for itself: its ParameterDescription, and its RowDescription or NoData.
    pub descriptions: Vec<Vec<u8>>,
    /// The name and value of each setting that a ParameterStatus has reported.
    pub parameters: Vec<(String, String)>,
    /// The server warned that the commit may not be replicated.
    pub may_be_unreplicated: bool,
    /// The error is the reply to the client's COMMIT.
    pub is_commit_refused: bool,
    /// The proxy has kept the client's Parse from the server, and has sent a Describe in its place (`super::withheld_parse`). The
    /// error is the reply to that Describe.
    pub fails_withheld_parse: bool,
    /// The notices of deferred triggers, which are not in the reply yet.
    pub commit_notices: Vec<u8>,
    /// Part of the reply was already sent to the client.
    pub flushed: bool,
    /// The buffered reply of a checked read.
    pub held: Held,
}

/// A write or locking read whose reply has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompletedWrite {
    /// Its position among the captured statements of the round trip.
    pub index: usize,
    /// The offset of its result in the client's reply.
    pub reply_offset: usize,
    /// The row count in its command tag.
    pub row_count: u64,
}

/// The first ErrorResponse of a round trip.
#[derive(Debug, Clone)]
pub(crate) struct FirstError {
    pub message: Message,
    /// It is in the client's reply. Otherwise it answers one of the proxy's own messages.
    pub is_forwarded: bool,
}

/// What a command tag says of the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Committed,
    Prepared,
}

/// The end of one Execute.
#[derive(Debug)]
pub(crate) struct Completion {
    /// The completion's offset in the reply, or 0 if the client has it already.
    pub offset: usize,
    /// The row count in its command tag.
    pub rows: Option<u64>,
}
