//! Portals of writes and locking reads. The client's portal is bound but never executed; the proxy runs its
//! own, with extra columns. A write runs completely at its first Execute, and its rows are handed out as
//! requested. A read locks only the rows that it returns.

use super::write::{Asked, Running};
use crate::{
    postgres::{End, Session, pipeline::ReplyAction, prepared::Prepared},
    wire::postgres::{
        Bind, build,
        message::{HEADER, command_tag},
    },
};
use atone_undo_log::postgres::Class;
use std::{collections::VecDeque, sync::Arc};

impl Session {
    /// Executes a portal with capture, or continues it.
    pub async fn run_portal(
        &mut self,
        portal: &[u8],
        prepared: &Arc<Prepared>,
        bind: &Bind,
        (most, done): (i32, bool),
    ) -> Result<(), End> {
        if self.state.skipping {
            return Ok(());
        }
        let most = usize::try_from(most).unwrap_or(0);
        if done {
            if self.more_of_read(portal, most).await? {
                return Ok(());
            }
            return self.go_on(portal, most).await;
        }
        if let Some(portal) = self.statements.portal(portal) {
            portal.done = Some(VecDeque::new());
        }
        self.write(prepared, bind, Asked::Execute { most }).await
    }

    /// Sends more buffered rows of a completed write.
    async fn go_on(&mut self, portal: &[u8], most: usize) -> Result<(), End> {
        self.send().await?;
        let Some(rest) = self.statements.portal(portal).and_then(|p| p.done.as_mut()) else { return Ok(()) };
        // The last message is the CommandComplete.
        let rows = rest.len().saturating_sub(1);
        let now = if most == 0 || rows < most { rest.len() } else { most };
        for (given, frame) in rest.drain(..now).enumerate() {
            if frame.first() == Some(&b'C') {
                // The tag counts only the rows of this Execute.
                let tag = command_tag(frame.get(HEADER..).unwrap_or_default());
                let verb = tag.rsplit_once(' ').map_or(tag, |(verb, _)| verb);
                build::complete(&mut self.reply.bytes, &format!("{verb} {given}"));
                return Ok(());
            }
            self.reply.bytes.extend(frame);
        }
        build::suspended(&mut self.reply.bytes);
        Ok(())
    }

    /// Fetches more rows of a locking read. Returns false if the portal is not one, or is exhausted.
    async fn more_of_read(&mut self, name: &[u8], most: usize) -> Result<bool, End> {
        // The previous Execute may have exhausted it.
        self.send().await?;
        let Some(portal) = self.statements.portal(name) else { return Ok(false) };
        let (Some(own), Class::Locking(Some(locking))) = (&portal.own, portal.prepared.class()) else {
            return Ok(self.state.skipping);
        };
        if self.state.skipping {
            return Ok(true);
        }
        let capture =
            ReplyAction::Capture { write: self.writes.running.len(), most, reads: locking.tables.len() };
        self.pipeline.execute_some(&own.name, most, capture);
        let (statement, entries) = (portal.prepared.clone(), own.entries.clone());
        self.writes.running.push(Running { statement, portal: name.to_vec(), entries, uncounted: false });
        Ok(true)
    }
}
