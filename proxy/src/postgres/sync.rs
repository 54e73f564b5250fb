//! Sync, which ends an implicit transaction, and rollbacks that the client did not request.

use super::{
    End, FAILED, IDLE, Session,
    capture::{commit::FailedCommit, counters::InternalQuery},
    pipeline::{Pipeline, ReplyAction, RunResult},
};
use crate::{
    config::Mode,
    wire::postgres::{Bind, build, header, message::Message},
};
use std::io;

/// An error for the client's next statement, because none is running that could report it.
pub struct Due {
    /// The ErrorResponse.
    pub frame: Vec<u8>,
    /// A lone Sync gets the error too.
    pub at_sync: bool,
}

/// The offset of the first statement result in these messages.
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

/// The number of ParseComplete messages.
fn parsed(mut messages: &[u8]) -> usize {
    let mut parsed = 0;
    while let Some(Ok((tag, length))) = header(messages) {
        parsed += usize::from(tag == b'1');
        messages = messages.get(length..).unwrap_or_default();
    }
    parsed
}

impl Session {
    /// Whether this message must get the pending error.
    pub fn is_due(&mut self, message: &Message) -> bool {
        let Some(due) = &self.state.due else { return false };
        match message.tag {
            b'P' | b'D' | b'E' | b'Q' | b'F' => true,
            b'S' => due.at_sync,
            b'B' if !due.at_sync => {
                // A Bind of an unknown statement gets the server's own error, which also ends the
                // transaction.
                let known = |bind: Bind| self.statements.statement(&bind.statement).is_some();
                let met = self.statements.incomplete || Bind::read(message.body()).is_some_and(known);
                self.state.due = self.state.due.take().filter(|_| met);
                met
            }
            b'B' => true,
            _ => false,
        }
    }

    /// Sends the pending error.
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

    /// Handles a Sync, or the end of a simple Query. An implicit transaction commits here.
    pub async fn on_sync(&mut self) -> Result<(), End> {
        if let Some(ready) = self.state.synced.take().filter(|_| !self.state.poisoned) {
            // The Sync was already sent with the statement that ended the transaction.
            self.after_sync(Some(ready));
            build::ready(&mut self.reply.bytes, self.state.status);
            self.state.querying = false;
            return self.flush_reply().await;
        }
        if self.state.block && !self.state.text_block && !self.state.skipping && !self.state.pipelined() {
            // In a block it commits nothing, so it goes with the queued messages.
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
                // Prove that nothing was written, and commit, in one round trip.
                self.queue_counters(InternalQuery::Proof);
                return self.sync().await;
            }
            // Outside a block, some server versions log a warning for SET CONSTRAINTS.
            let captured = !self.checks_local_writes() && self.resource.backend.mode() != Mode::Xa;
            if captured || self.may_defer().await {
                self.fire_deferred();
            }
            self.queue_counters(InternalQuery::Counts);
        } else if !self.state.skipping && !self.state.block && self.defers_uncounted().await {
            self.fire_deferred();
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

    /// Commits an implicit transaction that has written.
    pub async fn commit_at_sync(&mut self) -> Result<(), End> {
        self.binding.finish_write(self.writes.branch.is_some());
        let Some(branch) = self.writes.branch.take() else { return self.sync().await };
        // The client gets the last statement's result only after the commit.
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
                if !lost && self.queue_replay().await {
                    self.after_sync(Some(IDLE));
                    self.state.querying = false;
                    return Ok(());
                }
                let mut internal = 0;
                if by_database && !self.binding.is_bound() {
                    // The server's own error takes its usual place.
                    held.truncate(complete.filter(|_| self.state.querying).unwrap_or(held.len()));
                } else {
                    // Keep the ParseComplete messages, which stay true and which clients remember. Drop the
                    // results.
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
                    // The client does not learn that these were prepared, and will prepare them again.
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

    /// Sends the Sync, and then ReadyForQuery to the client.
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
            // A failed multi-statement query leaves no transaction open.
            ready = self.query_alone("ROLLBACK").await?.ready;
        }
        if self.state.skipping && ready == Some(IDLE) && self.queue_replay().await {
            self.reply.bytes.clear();
            self.reply.complete = None;
            self.after_sync(ready);
            self.state.querying = false;
            return Ok(());
        }
        self.after_sync(ready);
        build::ready(&mut self.reply.bytes, self.state.status);
        self.state.querying = false;
        self.flush_reply().await
    }

    /// Runs the queue, together with the client's Sync if that comes next.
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
        self.unchecked.clear();
        self.defined();
        self.statements.behind.clear();
        self.statements.pending_names.clear();
        self.statements.recoded = false;
        self.skip_locked.bound_unseen = false;
        if self.targets.speculative.take().is_some() {
            self.targets.clear();
        }
        self.writes.running.clear();
        self.writes.to_check.clear();
        let writes = self.writes.may_have_changed_rows();
        self.binding.open_branch.after_statement(self.state.block, writes, &mut self.client);
        if !self.state.block {
            self.targets.ended();
            self.writes.branch = None;
            self.writes.marks = Default::default();
            self.writes.counters.forget();
            self.statements.end_of_transaction();
        }
    }

    /// Rolls the local transaction back, because its global transaction is rolling back.
    pub async fn abort_for_global_rollback(&mut self) -> Result<(), End> {
        let Some(error) = self.binding.acknowledge_rollback() else { return Ok(()) };
        // After a Query the client has had ReadyForQuery, and may send anything.
        let queried = self.state.queried;
        self.abandon().await?;
        if !self.state.block && queried {
            self.state.due = Some(Due { frame: error.response(), at_sync: true });
        } else if !self.state.block {
            // The client's coming Sync must not look like a success.
            self.reply.error(&error);
            self.state.skipping = true;
        } else {
            // Leave a failed block, as after any error. The client ends it.
            self.query_alone("BEGIN").await?;
            self.pipeline.poison();
            self.pipeline.sync(ReplyAction::Drop);
            let ran = self.run_internal().await?;
            self.state.status = ran.ready.unwrap_or(FAILED);
            self.state.ended = Some(error);
        }
        Ok(())
    }

    /// Rolls the local transaction back. An implicit one must be made to fail, since a Sync would commit it.
    pub async fn abandon(&mut self) -> Result<(), End> {
        self.send().await?;
        (self.writes.branch, self.state.text_block, self.state.executed, self.state.queried) =
            (None, false, false, false);
        self.binding.open_branch.roll_back(&mut self.client);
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

    /// Records the session state in a result: settings, and which Parse and Close messages succeeded.
    pub fn observe(&mut self, ran: &mut RunResult) {
        self.reported(std::mem::take(&mut ran.parameters));
        self.statements.names_answered(std::mem::take(&mut ran.named), ran.error.is_some());
    }

    /// Runs the queue as the proxy's own. The client gets only asynchronous messages.
    pub async fn run_internal(&mut self) -> io::Result<RunResult> {
        let mut pipeline = std::mem::take(&mut self.pipeline);
        let ran = self.internal(&mut pipeline).await;
        self.pipeline = pipeline;
        ran
    }

    /// Like [`Self::run_internal`], for another pipeline.
    pub async fn internal(&mut self, pipeline: &mut Pipeline) -> io::Result<RunResult> {
        let mut messages = Vec::new();
        let mut ran = pipeline.run(&mut self.server.packets, &mut self.client, &mut messages).await?;
        self.observe(&mut ran);
        self.forward_async(&messages);
        Ok(ran)
    }

    /// Forwards the ParameterStatus and NotificationResponse messages among these.
    pub fn forward_async(&mut self, mut messages: &[u8]) {
        while let Some(Ok((tag, length))) = header(messages) {
            let Some((frame, rest)) = messages.split_at_checked(length) else { break };
            if matches!(tag, b'S' | b'A') {
                self.reply.bytes.extend(frame);
            }
            messages = rest;
        }
    }

    /// Runs one of the proxy's own statements, with a Sync.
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
