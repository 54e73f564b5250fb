//! Lets a long result of a checked read reach the client before its end.
//!
//! The rows so far may leave whenever no undecided change concerns the read. Once a row has shown that the snapshot is taken, no
//! later change can be in it, and the rest passes without a check. Not every row shows that: `SELECT 1 UNION ALL SELECT n FROM t`
//! may return its first row before it reads `t`.
//!
//! The client's socket holds the reply back, and asks a `Filter` what it may release whenever that filter `is_due`. `CheckedRows`
//! is the filter for a read's first run. `RetypedRows` is the one for a read that is answered from before images. The *lock view*
//! is the proxy's copy of the global locks.

use crate::{
    link::Link,
    statement::Statement,
    transaction::{Reading, RowsRead},
};
use atone_protocol::Xid;
use atone_proxy_branch::resource::Resource;
use atone_proxy_coordinator_client::view::Window;
use atone_proxy_io::{
    net::Filter,
    wire::mysql::{
        packet::{HEADER, MAX_PAYLOAD},
        result_rows::{RowFormat, head_of, whole_frames},
        retyped::Retyper,
    },
};
use atone_proxy_isolation::{STREAMED_PART, writer_wait::RowLocks};
use futures_util::future::BoxFuture;
use std::sync::Arc;

/// The filter for the reply to a read as the client has sent it.
pub(super) struct CheckedRows {
    resource: Arc<Resource>,
    /// The tables that the statement reads, with their conditions.
    rows: Arc<RowsRead>,
    /// The reader's global transaction, whose own undecided changes it may see.
    xid: Option<Xid>,
    /// The period in which the read's snapshot is taken. `None` if the rows must not pass, whatever the lock view says.
    window: Option<Window>,
    format: RowFormat,
    /// The connection's protocol flags, on which the layout of a result depends.
    capabilities: u32,
    /// The query has one block, with no WITH clause or set operator. So any value of its tables comes from its only snapshot.
    is_one_block: bool,
    /// The number of held bytes at which the next check is due.
    due_at: usize,
    /// A copy of the column definitions and the first row. It is empty if the reply was too short for a check before its end.
    pub start: Vec<u8>,
    /// The sequence id after the packets that the client has got, if it has any.
    pub next_sequence: Option<u8>,
    /// The read has passed its check for good, so all further bytes go to the client.
    pub is_open: bool,
}

pub(super) fn format_of(statement: &Statement) -> RowFormat {
    if statement.command.is_query() { RowFormat::Text } else { RowFormat::Binary }
}

impl CheckedRows {
    pub(super) fn new(link: &Link, reading: &Reading, statement: &Statement, window: Option<Window>) -> Self {
        Self {
            resource: link.resource.clone(),
            rows: reading.rows.clone(),
            xid: reading.xid,
            window,
            format: format_of(statement),
            capabilities: link.server.capabilities(),
            // Each table must also stand in the read's own text, and not behind a view or a function.
            is_one_block: reading.rows.rows.are_all_named()
                && statement.plan().outline().is_ok_and(|outline| outline.sole_block().is_some()),
            due_at: STREAMED_PART,
            start: Vec::new(),
            next_sequence: None,
            is_open: false,
        }
    }

    /// Takes the bytes out of `held` that may go to the client now.
    async fn take_checked(&mut self, held: &mut Vec<u8>) -> Vec<u8> {
        if self.is_open {
            return std::mem::take(held);
        }
        if self.start.is_empty() {
            // Keep the column definitions and the first row.
            let length = head_of(held, self.capabilities)
                .and_then(|head| Some(head.len() + whole_frames(&held[head.len()..]).next()?.len()));
            let Some(length) = length else { return Vec::new() };
            self.start = held[..length].to_vec();
        }

        // If nothing may pass now, the next check comes when twice as much is held. That keeps the number of checks low.
        self.due_at = 2 * held.len();
        let undecided = &self.resource.undecided;
        let Some(window) = self.window else { return Vec::new() };

        // Nothing passes while an undecided change concerns the read, or once the reader's own global transaction has rolled
        // back.
        if !self
            .rows
            .finding(undecided, self.xid, window, RowLocks::None)
            .await
            .lets_rows_pass(undecided, self.xid)
        {
            return Vec::new();
        }

        // A value from one of its tables in the first row shows that the snapshot is taken. The rest then needs no check.
        if self.is_one_block && self.rows.has_snapshot_in(&self.start, self.capabilities, self.format) {
            self.is_open = true;
            self.due_at = 0;
            return std::mem::take(held);
        }

        // An error may still have to follow these rows, so the reply's end must stay back.
        let Some((end, sequence)) = last_releasable_packet(held) else { return Vec::new() };
        self.next_sequence = Some(sequence.wrapping_add(1));
        self.due_at = held.len() - end + STREAMED_PART;
        held.drain(..end).collect()
    }
}

/// The end offset and the sequence id of the last whole packet in `held`, leaving out one that may end the reply.
fn last_releasable_packet(held: &[u8]) -> Option<(usize, u8)> {
    let mut last = None;
    let mut end = 0;
    let mut starts_packet = true;
    for frame in whole_frames(held) {
        end += frame.len();

        // A reply ends with a packet that starts with 0xfe or 0xff, and has nothing behind it.
        let may_end_reply =
            starts_packet && matches!(frame.get(HEADER), Some(0xfe | 0xff)) && end == held.len();
        if may_end_reply {
            break;
        }

        // A frame of the maximum length continues in the next.
        let ends_packet = frame.len() - HEADER < MAX_PAYLOAD;
        if ends_packet {
            last = Some((end, frame[HEADER - 1]));
        }
        starts_packet = ends_packet;
    }
    last
}

impl Filter for CheckedRows {
    fn is_due(&self, held: usize) -> bool {
        held >= self.due_at
    }

    fn release<'a>(&'a mut self, held: &'a mut Vec<u8>) -> BoxFuture<'a, Vec<u8>> {
        Box::pin(self.take_checked(held))
    }
}

/// The filter for the reply to a read that was rewritten to use before images. The rewrite may change the types of its columns,
/// so the filter converts the rows to the types of the client's own read.
pub(super) struct RetypedRows {
    /// `None` once a row could not be converted.
    retyper: Option<Retyper>,
    /// Rows may leave before the reply ends. That is so if the read's snapshot was taken and checked before it ran, so that no
    /// check follows it.
    streams: bool,
    /// The sequence id after the packets that the client has got, if it has any.
    pub next_sequence: Option<u8>,
}

impl RetypedRows {
    pub(super) fn new(retyper: Retyper, streams: bool) -> Self {
        Self { retyper: Some(retyper), streams, next_sequence: None }
    }

    /// Converts the whole frames among these. `None` if that fails, or has failed before.
    pub(super) fn convert(&mut self, held: &mut Vec<u8>) -> Option<Vec<u8>> {
        let converted = self.retyper.as_mut().and_then(|retyper| retyper.convert(held));
        if converted.is_none() {
            self.retyper = None;
            held.clear();
        }
        converted
    }
}

impl Filter for RetypedRows {
    fn is_due(&self, held: usize) -> bool {
        self.streams && held >= STREAMED_PART
    }

    fn release<'a>(&'a mut self, held: &'a mut Vec<u8>) -> BoxFuture<'a, Vec<u8>> {
        let converted = self.convert(held).unwrap_or_default();
        self.next_sequence = whole_frames(&converted)
            .last()
            .map(|frame| frame[HEADER - 1].wrapping_add(1))
            .or(self.next_sequence);
        Box::pin(std::future::ready(converted))
    }
}
