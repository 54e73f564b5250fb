//! Large commands outside global transactions, which are buffered only if necessary.

use super::write_set::{WriteEntry, WriteSet};
use crate::{
    backend::Reach,
    mysql::{End, STATEMENT_LIMIT, Session},
    wire::mysql::{
        command,
        packet::{HEADER, MAX_PAYLOAD, header},
        scan,
    },
};
use bytes::Bytes;
use std::io;

/// How much of a large command is inspected first.
const PREFIX_LENGTH: usize = 256;
/// The maximum of `max_allowed_packet`.
const MAX_LENGTH: usize = 1 << 30;

/// How a large command is handled.
pub enum Large {
    /// Streamed.
    Passed,
    /// Buffered and analysed like a small one.
    Held,
    /// Streamed, and assumed to write any table.
    Guarded,
    /// Buffered but not analysed, and assumed to write and commit anything.
    Fenced,
}

impl Session {
    /// Classifies a large command by its first bytes.
    pub async fn classify_large(&mut self, length: usize) -> Result<Large, End> {
        if !self.checks_local_writes() {
            return Ok(Large::Passed);
        }
        self.client.fill_to(HEADER + PREFIX_LENGTH).await?;
        let payload = Bytes::copy_from_slice(&self.client.arrived()[HEADER..HEADER + PREFIX_LENGTH]);
        Ok(match payload[0] {
            command::QUERY | command::STMT_PREPARE | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE
                if length < MAX_PAYLOAD =>
            {
                Large::Held
            }
            command::QUERY if self.await_whole().await?.0 <= STATEMENT_LIMIT => Large::Held,
            command::QUERY => Large::Fenced,
            command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => Large::Guarded,
            command::STMT_PREPARE => {
                self.statements.has_oversized = true;
                Large::Passed
            }
            command::STMT_SEND_LONG_DATA => {
                self.statements.too_long(&payload);
                Large::Passed
            }
            _ => Large::Passed,
        })
    }

    /// Buffers the whole command, so that a slow client cannot prolong a fence. Returns its size and last
    /// sequence id.
    pub async fn await_whole(&mut self) -> Result<(usize, u8), End> {
        let mut bytes = 0;
        while bytes <= MAX_LENGTH {
            self.client.fill_to(bytes + HEADER).await?;
            let (length, sequence) = header(&self.client.arrived()[bytes..]).unwrap_or_default();
            bytes += HEADER + length;
            self.client.fill_to(bytes).await?;
            if length < MAX_PAYLOAD {
                return Ok((bytes, sequence));
            }
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "the query exceeds 1 GiB").into())
    }

    /// Runs an unanalysed query behind a fence around the whole database.
    pub async fn fence_large(&mut self, length: usize) -> Result<(), End> {
        match self.check_and_fence(Reach::Everything).await? {
            Ok(fence) => {
                self.state.tables_locked = false;
                let relayed = self.relay_large(length).await;
                self.lift(fence, relayed).await?;
                // It may have failed and left a transaction open.
                self.refresh_status(0).await
            }
            Err(failure) => {
                let (bytes, sequence) = self.await_whole().await?;
                self.client.take(bytes);
                self.state.reply_sequence = sequence.wrapping_add(1);
                self.fail(&failure).await
            }
        }
    }

    /// Streams a command that may write anything. No key in the database may be locked.
    pub async fn run_large_checked(&mut self, length: usize) -> Result<(), End> {
        let mut local_writes = WriteSet::default();
        local_writes.add(vec![WriteEntry::Reach(Reach::Everything)]);
        if self.state.tables_locked {
            // A check before the statement would have to buffer it in order to refuse it.
            self.state.tables_locked = false;
        }
        if !self.state.autocommits() {
            self.local_writes.add(vec![WriteEntry::Reach(Reach::Everything)]);
            return self.relay_large(length).await;
        }
        self.statements.by_name.clear();
        self.settings.note_effect(scan::Effect::Everything, None);
        self.statements.forget_types();
        self.server.found = None;
        let (relayed, end, passed) = self.run_large_in_transaction(length).await?;
        if passed {
            local_writes.clear();
        }
        let failed = relayed.outcome.error.is_some();
        self.finish_relayed(&local_writes, Vec::new(), end.sequence, &end.payload, failed).await
    }
}
