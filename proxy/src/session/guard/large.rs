//! Commands outside global transactions that are too large to be held without need.

use super::touched::{Mark, Touched};
use crate::{
    backend::Reach,
    session::{End, STATEMENT_LIMIT, Session},
    wire::{
        command,
        packet::{HEADER, MAX_PAYLOAD, header},
        scan,
    },
};
use bytes::Bytes;

/// Of a large command so much is looked at first.
const BEGINNING: usize = 256;

/// What becomes of a large command.
pub(in crate::session) enum Large {
    /// It is passed on as it arrives.
    Passed,
    /// It is held in one piece, as smaller ones are.
    Held,
    /// It is passed on as it arrives, and may have written anything.
    Guarded,
    /// The same, and may commit on its way.
    Fenced,
}

impl Session {
    /// Its first bytes tell.
    pub(in crate::session) async fn look_at_large(&mut self, length: usize) -> Result<Large, End> {
        if !self.guarding() {
            return Ok(Large::Passed);
        }
        self.client.fill_to(HEADER + BEGINNING).await?;
        let payload = Bytes::copy_from_slice(&self.client.arrived()[HEADER..HEADER + BEGINNING]);
        Ok(match payload[0] {
            command::QUERY | command::STMT_PREPARE | command::STMT_EXECUTE | command::STMT_BULK_EXECUTE
                if length < MAX_PAYLOAD =>
            {
                Large::Held
            }
            command::QUERY if self.can_be_held().await? => Large::Held,
            command::QUERY => Large::Fenced,
            command::STMT_EXECUTE | command::STMT_BULK_EXECUTE => Large::Guarded,
            command::STMT_PREPARE => {
                self.statements.overlooked = true;
                Large::Passed
            }
            command::STMT_SEND_LONG_DATA => {
                self.statements.too_long(&payload);
                Large::Passed
            }
            _ => Large::Passed,
        })
    }

    /// Reads on until that is known.
    async fn can_be_held(&mut self) -> Result<bool, End> {
        for at in (0..STATEMENT_LIMIT / MAX_PAYLOAD).map(|frame| frame * (HEADER + MAX_PAYLOAD)) {
            self.client.fill_to(at + HEADER).await?;
            if header(&self.client.arrived()[at..]).is_some_and(|(length, _)| length < MAX_PAYLOAD) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// A text that nobody has read runs behind a fence around the whole resource.
    pub(in crate::session) async fn fence_large(&mut self, length: usize) -> Result<(), End> {
        match self.fence_behind_check(Reach::Everything).await? {
            Ok(fence) => {
                self.tables_locked = false;
                let relayed = self.relay_large(length).await;
                self.lift(fence, relayed).await?;
                // It may have left a local transaction open, and ended in an error.
                self.ask_status(0).await
            }
            Err(failure) => {
                self.pass_over().await?;
                self.fail(&failure).await
            }
        }
    }

    /// Reads a command to its end, frame by frame, and keeps nothing.
    async fn pass_over(&mut self) -> Result<(), End> {
        loop {
            self.client.fill_to(HEADER).await?;
            let (length, sequence) = header(self.client.arrived()).unwrap_or_default();
            self.client.fill_to(HEADER + length).await?;
            self.client.take(HEADER + length);
            if length < MAX_PAYLOAD {
                self.answer = sequence.wrapping_add(1);
                return Ok(());
            }
        }
    }

    /// No key of the resource may be locked.
    pub(in crate::session) async fn guard_large(&mut self, length: usize) -> Result<(), End> {
        let mut touched = Touched::default();
        touched.add(vec![Mark::Reach(Reach::Everything)]);
        if self.tables_locked {
            // It has to be read before it can be refused: that would take as much memory as it is long.
            self.tables_locked = false;
        }
        if !self.autocommits() {
            self.touched.add(vec![Mark::Reach(Reach::Everything)]);
            return self.relay_large(length).await;
        }
        self.prepared_in_text.clear();
        self.note_effect(scan::Effect::Everything, None);
        self.statements.forget_types();
        self.backside.found = None;
        let (relayed, end, passed) = self.run_large_behind_begin(length).await?;
        if passed {
            touched.clear();
        }
        let failed = relayed.outcome.error.is_some();
        self.finish_relayed(&touched, Vec::new(), end.sequence, &end.payload, failed).await
    }
}
