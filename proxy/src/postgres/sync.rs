//! Sync, which ends an implicit local transaction; and ending one without the client having said so.

use super::{
    End, FAILED, IDLE, Session,
    capture::{commit::FailedCommit, counters::InternalQuery},
    pipeline::{Pipeline, ReplyAction, RunResult},
};
use crate::wire::postgres::{Bind, build, header, message::Message};
use std::io;

/// An error that the client is to meet with its next statement, since none is under way that could tell it.
pub struct Due {
    /// As the server says it.
    pub frame: Vec<u8>,
    /// A Sync must not look like a success either.
    pub at_sync: bool,
}

/// Where the first result of a statement begins among these messages.
fn before_results(messages: &[u8]) -> usize {
    let mut at = 0;
    while let Some(Ok((tag, length))) = header(&messages[at..]) {
        if !b"123tTnNSA".contains(&tag) {
            break;
        }
        at += length;
    }
    at
}

/// So many statements are said to be prepared.
fn parsed(mut messages: &[u8]) -> usize {
    let mut parsed = 0;
    while let Some(Ok((tag, length))) = header(messages) {
        parsed += usize::from(tag == b'1');
        messages = messages.get(length..).unwrap_or_default();
    }
    parsed
}

impl Session {
    /// Is there an error that this message meets?
    pub fn is_due(&mut self, message: &Message) -> bool {
        let Some(due) = &self.state.due else { return false };
        match message.tag {
            b'P' | b'D' | b'E' | b'Q' | b'F' => true,
            b'S' => due.at_sync,
            b'B' if !due.at_sync => {
                // What is missing is told first, and ends the local transaction as well.
                let known = |bind: Bind| self.statements.statement(&bind.statement).is_some();
                let met = self.statements.incomplete || Bind::read(message.body()).is_some_and(known);
                self.state.due = self.state.due.take().filter(|_| met);
                met
            }
            b'B' => true,
            _ => false,
        }
    }

    /// The client meets it.
    pub async fn on_due(&mut self, tag: u8) -> Result<(), End> {
        self.send().await?;
        if let Some(due) = self.state.due.take().filter(|_| !self.state.skipping) {
            self.reply.bytes.extend(due.frame);
            self.state.skipping = true;
        }
        match tag {
            b'Q' | b'F' | b'S' => self.on_sync().await,
            _ => Ok(()),
        }
    }

    /// Sync, from the client or at the end of its Query: the implicit local transaction ends.
    pub async fn on_sync(&mut self) -> Result<(), End> {
        if let Some(ready) = self.state.synced.take().filter(|_| !self.state.poisoned) {
            // It went with what ended the local transaction.
            self.after_sync(Some(ready));
            build::ready(&mut self.reply.bytes, self.state.status);
            self.state.querying = false;
            return self.flush_reply().await;
        }
        if self.state.block && !self.state.text_block && !self.state.skipping && !self.state.pipelined() {
            // It ends nothing, and goes with what was gathered.
            self.queue_release();
            return self.sync().await;
        }
        if !self.state.skipping && !self.state.block && self.unaccounted() {
            self.check_counters().await?;
        }
        if !self.state.skipping && !self.state.block {
            self.count_what_is_deferred().await;
        }
        if !self.state.skipping && !self.state.block && self.expects_counts() {
            if !self.writes.may_have_written() && !self.checks_local_writes() {
                // Proven and ended in one go.
                self.queue_counters(InternalQuery::Proof);
                return self.sync().await;
            }
            // Outside a block some versions write a warning into their log.
            if !self.checks_local_writes() || self.may_defer().await {
                self.fire_deferred();
            }
            self.queue_counters(InternalQuery::Counts);
        }
        if self.flush_speculation().await? {
            return Box::pin(self.on_sync()).await;
        }
        let written = self.writes.has_changes();
        if !self.state.skipping && !self.state.block && written {
            return self.commit_at_sync().await;
        }
        self.sync().await
    }

    /// The Sync of an implicit local transaction that has written.
    pub async fn commit_at_sync(&mut self) -> Result<(), End> {
        self.binding.finish_write(self.writes.branch.is_some());
        let Some(branch) = self.writes.branch.take() else { return self.sync().await };
        // The result of the last statement is the client's only when the commit is done.
        let mut held = std::mem::take(&mut self.reply.bytes);
        let complete = self.reply.complete.take();
        match self.commit_branch(branch, None).await? {
            Ok(messages) => {
                self.reply.bytes = held;
                self.reply.bytes.extend(&messages);
                self.after_sync(Some(IDLE));
            }
            Err(_) if self.state.due.is_some() => {
                held.append(&mut self.reply.bytes);
                self.reply.bytes = held;
                self.after_sync(Some(IDLE));
            }
            Err(FailedCommit { response, lost, by_database }) => {
                let mut internal = 0;
                if by_database && !self.binding.is_bound() {
                    // What the database says itself stands where it always does.
                    held.truncate(complete.filter(|_| self.state.querying).unwrap_or(held.len()));
                } else {
                    // That a statement is prepared stays true, and clients remember it; what it did is void.
                    let kept = if self.state.querying { 0 } else { before_results(&held) };
                    internal = parsed(&held[kept..]);
                    held.truncate(kept);
                }
                let heard_last = parsed(&self.reply.bytes) + parsed(&response);
                held.append(&mut self.reply.bytes);
                self.reply.bytes = held;
                self.reply.bytes.extend(response);
                if lost {
                    return Err(End::Done);
                }
                let behind = std::mem::take(&mut self.statements.behind);
                for name in
                    behind.iter().rev().skip(heard_last).take(internal).filter(|name| !name.is_empty())
                {
                    // The client does not hear of these, and will prepare them again.
                    self.pipeline.close(b'S', name);
                    self.statements.close(b'S', name.as_bytes());
                }
                self.run_internal().await?;
                self.after_sync(Some(IDLE));
            }
        }
        build::ready(&mut self.reply.bytes, self.state.status);
        self.state.querying = false;
        let reply = std::mem::take(&mut self.reply.bytes);
        Ok(self.client.write(&reply).await?)
    }

    /// Sends the Sync, and tells the client that we are ready.
    pub async fn sync(&mut self) -> Result<(), End> {
        self.queue_block_commit();
        if self.state.queried && !self.state.skipping {
            self.pipeline.query_nothing();
        }
        self.pipeline.sync(ReplyAction::Drop);
        self.state.poisoned = false;
        let mut ran = self.run_pipeline().await?;
        let mut ready = ran.ready.take();
        match self.state.skipping {
            true => self.observe(&mut ran),
            false => self.process_results(ran).await?,
        }
        if self.state.block && self.retry_if_mispredicted(true).await? {
            return Box::pin(self.on_sync()).await;
        }
        if std::mem::take(&mut self.state.poisoned) {
            self.pipeline.sync(ReplyAction::Drop);
            let ran = self.run_internal().await?;
            ready = ran.ready;
        }
        if self.state.text_block && ready.is_some_and(|status| status != IDLE) {
            // A text that failed leaves nothing open.
            ready = self.query_alone("ROLLBACK").await?.ready;
        }
        self.after_sync(ready);
        build::ready(&mut self.reply.bytes, self.state.status);
        self.state.querying = false;
        self.flush_reply().await
    }

    /// Sends what was gathered, with the Sync that follows, if nothing else does.
    pub async fn send_last(&mut self) -> Result<(), End> {
        if !self.state.last || self.state.text_block || self.state.pipelined() {
            return self.send().await;
        }
        self.pipeline.sync(ReplyAction::Drop);
        let ran = self.run_pipeline().await?;
        let ready = ran.ready;
        self.process_results(ran).await?;
        self.state.synced = ready;
        Ok(())
    }

    pub fn after_sync(&mut self, ready: Option<u8>) {
        self.state.synchronized(ready);
        self.defined();
        self.statements.behind.clear();
        self.statements.pending_names.clear();
        self.statements.recoded = false;
        self.skip_locked.bound_unseen = false;
        if self.targets.speculative.take().is_some() {
            self.targets.clear();
        }
        self.writes.running.clear();
        if !self.state.block {
            self.targets.ended();
            self.writes.branch = None;
            self.writes.counters.forget();
            self.statements.end_of_transaction();
        }
    }

    /// The global transaction is being rolled back: an open local one is in its way.
    pub async fn abort_for_global_rollback(&mut self) -> Result<(), End> {
        let Some(error) = self.binding.acknowledge_rollback() else { return Ok(()) };
        // The client has been told that it is ready, and may say anything.
        let queried = self.state.queried;
        self.abandon().await?;
        if !self.state.block && queried {
            self.state.due = Some(Due { frame: error.response(), at_sync: true });
        } else if !self.state.block {
            // The Sync that the client will send must not look like a success.
            self.reply.error(&error);
            self.state.skipping = true;
        } else {
            // The client ends it itself: what it says until then fails, as after any error.
            self.query_alone("BEGIN").await?;
            self.pipeline.poison();
            self.pipeline.sync(ReplyAction::Drop);
            let ran = self.run_internal().await?;
            self.state.status = ran.ready.unwrap_or(FAILED);
            self.state.ended = Some(error);
        }
        Ok(())
    }

    /// Rolls the local transaction back; an implicit one too, which a Sync alone would commit.
    pub async fn abandon(&mut self) -> Result<(), End> {
        self.send().await?;
        (self.writes.branch, self.state.text_block, self.state.executed, self.state.queried) =
            (None, false, false, false);
        self.writes.running.clear();
        self.writes.counters.forget();
        self.pipeline.poison();
        self.pipeline.sync(ReplyAction::Drop);
        self.state.poisoned = false;
        let ran = self.run_internal().await?;
        if ran.ready.is_some_and(|status| status != IDLE) {
            self.query_alone("ROLLBACK").await?;
        }
        self.statements.end_of_transaction();
        Ok(())
    }

    /// What the server says of the session, whatever was run: its settings, and which names of the client's were dealt with.
    pub fn observe(&mut self, ran: &mut RunResult) {
        self.reported(std::mem::take(&mut ran.parameters));
        self.statements.names_answered(std::mem::take(&mut ran.named), ran.error.is_some());
    }

    /// Sends what was gathered, which is ours: the client hears only what the server says unasked.
    pub async fn run_internal(&mut self) -> io::Result<RunResult> {
        let mut pipeline = std::mem::take(&mut self.pipeline);
        let ran = self.internal(&mut pipeline).await;
        self.pipeline = pipeline;
        ran
    }

    /// The same of what was gathered elsewhere.
    pub async fn internal(&mut self, pipeline: &mut Pipeline) -> io::Result<RunResult> {
        let mut messages = Vec::new();
        let mut ran = pipeline.run(&mut self.server.packets, &mut self.client, &mut messages).await?;
        self.observe(&mut ran);
        self.forward_async(&messages);
        Ok(ran)
    }

    /// Settings and notifications among these messages are the client's, whatever becomes of the others.
    pub fn forward_async(&mut self, mut messages: &[u8]) {
        while let Some(Ok((tag, length))) = header(messages) {
            let Some((frame, rest)) = messages.split_at_checked(length) else { break };
            if matches!(tag, b'S' | b'A') {
                self.reply.bytes.extend(frame);
            }
            messages = rest;
        }
    }

    /// A statement of ours, alone.
    pub async fn query_alone(&mut self, sql: &str) -> Result<RunResult, End> {
        use ReplyAction::{Drop, Keep};
        let name = self.server.own_name();
        let bind = Bind {
            portal: name.clone().into_bytes(),
            statement: name.clone().into_bytes(),
            formats: Vec::new(),
            values: Vec::new(),
            results: Vec::new(),
        };
        self.pipeline.parse(&name, sql, &[], Drop);
        self.pipeline.bind(&bind, Drop);
        self.pipeline.execute(&name, Keep);
        self.pipeline.close(b'S', &name);
        self.pipeline.sync(Drop);
        let ran = self.run_internal().await?;
        self.state.status = ran.ready.unwrap_or(self.state.status);
        Ok(ran)
    }
}
