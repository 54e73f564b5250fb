//! Commands outside global transactions that are too large to be held without need.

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

/// Of a large command so much is looked at first.
const PREFIX_LENGTH: usize = 256;
/// The most that `max_allowed_packet` can be.
const MAX_LENGTH: usize = 1 << 30;

/// What becomes of a large command.
pub enum Large {
    /// It is passed on as it arrives.
    Passed,
    /// It is held in one piece, as smaller ones are.
    Held,
    /// It is passed on as it arrives, and may have written anything.
    Guarded,
    /// It is held but not read, and may write and commit anything.
    Fenced,
}

impl Session {
    /// Its first bytes tell.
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

    /// Until all of a command has come, so that no fence stands while a client dawdles: its bytes, and the number of its last frame.
    async fn await_whole(&mut self) -> Result<(usize, u8), End> {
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
        Err(io::Error::new(io::ErrorKind::InvalidData, "a text larger than any server takes").into())
    }

    /// A text that nobody has read runs behind a fence around the whole resource.
    pub async fn fence_large(&mut self, length: usize) -> Result<(), End> {
        match self.check_and_fence(Reach::Everything).await? {
            Ok(fence) => {
                self.state.tables_locked = false;
                let relayed = self.relay_large(length).await;
                self.lift(fence, relayed).await?;
                // It may have left a local transaction open, and ended in an error.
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

    /// No key of the resource may be locked.
    pub async fn run_large_checked(&mut self, length: usize) -> Result<(), End> {
        let mut local_writes = WriteSet::default();
        local_writes.add(vec![WriteEntry::Reach(Reach::Everything)]);
        if self.state.tables_locked {
            // It has to be read before it can be refused: that would take as much memory as it is long.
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
