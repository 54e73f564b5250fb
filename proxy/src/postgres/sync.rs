//! Sync, which ends an implicit local transaction; and ending one without the client having said so.

use super::{
    End, FAILED, IDLE, Session,
    capture::{commit::Unsettled, counters::Question},
    pipeline::{Fate, Pipeline, Ran},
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
fn before_results(said: &[u8]) -> usize {
    let mut at = 0;
    while let Some(Ok((tag, length))) = header(&said[at..]) {
        if !b"123tTnNSA".contains(&tag) {
            break;
        }
        at += length;
    }
    at
}

/// So many statements are said to be prepared.
fn parsed(mut said: &[u8]) -> usize {
    let mut parsed = 0;
    while let Some(Ok((tag, length))) = header(said) {
        parsed += usize::from(tag == b'1');
        said = said.get(length..).unwrap_or_default();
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
                let met = self.statements.forgetful || Bind::read(message.body()).is_some_and(known);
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
            return self.hand_over().await;
        }
        if self.state.block && !self.state.text_block && !self.state.skipping && !self.state.pipelined() {
            // It ends nothing, and goes with what was gathered.
            self.gather_release();
            return self.sync().await;
        }
        if !self.state.skipping && !self.state.block && self.unaccounted() {
            self.check_counters().await?;
        }
        if !self.state.skipping && !self.state.block {
            self.count_what_is_deferred().await;
        }
        if !self.state.skipping && !self.state.block && self.expects_counts() {
            if !self.writes.guard_is_up() && !self.guarding() {
                // Proven and ended in one go.
                self.ask_counters(Question::Proof);
                return self.sync().await;
            }
            // Outside a block some versions write a warning into their log.
            if !self.guarding() || self.may_defer().await {
                self.fire_deferred();
            }
            self.ask_counters(Question::Counts);
        }
        if self.disappointed().await? {
            return Box::pin(self.on_sync()).await;
        }
        let written = self.writes.has_changes();
        if !self.state.skipping && !self.state.block && written {
            return self.settle_at_sync().await;
        }
        self.sync().await
    }

    /// The Sync of an implicit local transaction that has written.
    pub async fn settle_at_sync(&mut self) -> Result<(), End> {
        self.binding.finish_write(self.writes.branch.is_some());
        let Some(branch) = self.writes.branch.take() else { return self.sync().await };
        // The result of the last statement is the client's only when the commit is done.
        let mut held = std::mem::take(&mut self.reply.bytes);
        let complete = self.reply.complete.take();
        match self.settle(branch, None).await? {
            Ok(said) => {
                self.reply.bytes = held;
                self.reply.bytes.extend(&said);
                self.after_sync(Some(IDLE));
            }
            Err(_) if self.state.due.is_some() => {
                held.append(&mut self.reply.bytes);
                self.reply.bytes = held;
                self.after_sync(Some(IDLE));
            }
            Err(Unsettled { told, lost, by_database }) => {
                let mut unheard = 0;
                if by_database && !self.binding.is_bound() {
                    // What the database says itself stands where it always does.
                    held.truncate(complete.filter(|_| self.state.querying).unwrap_or(held.len()));
                } else {
                    // That a statement is prepared stays true, and clients remember it; what it did is void.
                    let kept = if self.state.querying { 0 } else { before_results(&held) };
                    unheard = parsed(&held[kept..]);
                    held.truncate(kept);
                }
                let heard_last = parsed(&self.reply.bytes) + parsed(&told);
                held.append(&mut self.reply.bytes);
                self.reply.bytes = held;
                self.reply.bytes.extend(told);
                if lost {
                    return Err(End::Done);
                }
                let behind = std::mem::take(&mut self.statements.behind);
                for name in behind.iter().rev().skip(heard_last).take(unheard).filter(|name| !name.is_empty())
                {
                    // The client does not hear of these, and will prepare them again.
                    self.pipeline.close(b'S', name);
                    self.statements.close(b'S', name.as_bytes());
                }
                self.run_unheard().await?;
                self.after_sync(Some(IDLE));
            }
        }
        build::ready(&mut self.reply.bytes, self.state.status);
        self.state.querying = false;
        let answer = std::mem::take(&mut self.reply.bytes);
        Ok(self.client.write(&answer).await?)
    }

    /// Sends the Sync, and tells the client that we are ready.
    pub async fn sync(&mut self) -> Result<(), End> {
        self.gather_end_of_block();
        if self.state.queried && !self.state.skipping {
            self.pipeline.query_nothing();
        }
        self.pipeline.sync(Fate::Drop);
        self.state.poisoned = false;
        let mut ran = self.run_pipeline().await?;
        let mut ready = ran.ready.take();
        match self.state.skipping {
            true => self.hear(&mut ran),
            false => self.absorb(ran).await?,
        }
        if self.state.block && self.was_wrong(true).await? {
            return Box::pin(self.on_sync()).await;
        }
        if std::mem::take(&mut self.state.poisoned) {
            self.pipeline.sync(Fate::Drop);
            let ran = self.run_unheard().await?;
            ready = ran.ready;
        }
        if self.state.text_block && ready.is_some_and(|status| status != IDLE) {
            // A text that failed leaves nothing open.
            ready = self.ask_alone("ROLLBACK").await?.ready;
        }
        self.after_sync(ready);
        build::ready(&mut self.reply.bytes, self.state.status);
        self.state.querying = false;
        self.hand_over().await
    }

    /// Sends what was gathered, with the Sync that follows, if nothing else does.
    pub async fn send_last(&mut self) -> Result<(), End> {
        if !self.state.last || self.state.text_block || self.state.pipelined() {
            return self.send().await;
        }
        self.pipeline.sync(Fate::Drop);
        let ran = self.run_pipeline().await?;
        let ready = ran.ready;
        self.absorb(ran).await?;
        self.state.synced = ready;
        Ok(())
    }

    pub fn after_sync(&mut self, ready: Option<u8>) {
        self.state.synchronized(ready);
        self.defined();
        self.statements.behind.clear();
        self.statements.unanswered.clear();
        self.statements.recoded = false;
        self.skip_locked.bound_unseen = false;
        if self.targets.presumed.take().is_some() {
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
    pub async fn end_behind_back(&mut self) -> Result<(), End> {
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
            self.ask_alone("BEGIN").await?;
            self.pipeline.poison();
            self.pipeline.sync(Fate::Drop);
            let ran = self.run_unheard().await?;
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
        self.pipeline.sync(Fate::Drop);
        self.state.poisoned = false;
        let ran = self.run_unheard().await?;
        if ran.ready.is_some_and(|status| status != IDLE) {
            self.ask_alone("ROLLBACK").await?;
        }
        self.statements.end_of_transaction();
        Ok(())
    }

    /// What the server says of the session, whatever was run: its settings, and which names of the client's were dealt with.
    pub fn hear(&mut self, ran: &mut Ran) {
        self.reported(std::mem::take(&mut ran.parameters));
        self.statements.names_answered(std::mem::take(&mut ran.named), ran.error.is_some());
    }

    /// Sends what was gathered, which is ours: the client hears only what the server says unasked.
    pub async fn run_unheard(&mut self) -> io::Result<Ran> {
        let mut pipeline = std::mem::take(&mut self.pipeline);
        let ran = self.unheard(&mut pipeline).await;
        self.pipeline = pipeline;
        ran
    }

    /// The same of what was gathered elsewhere.
    pub async fn unheard(&mut self, pipeline: &mut Pipeline) -> io::Result<Ran> {
        let mut said = Vec::new();
        let mut ran = pipeline.run(&mut self.server.packets, &mut self.client, &mut said).await?;
        self.hear(&mut ran);
        self.pass_unasked(&said);
        Ok(ran)
    }

    /// Settings and notifications among these messages are the client's, whatever becomes of the others.
    pub fn pass_unasked(&mut self, mut said: &[u8]) {
        while let Some(Ok((tag, length))) = header(said) {
            let Some((frame, rest)) = said.split_at_checked(length) else { break };
            if matches!(tag, b'S' | b'A') {
                self.reply.bytes.extend(frame);
            }
            said = rest;
        }
    }

    /// A statement of ours, alone.
    pub async fn ask_alone(&mut self, sql: &str) -> Result<Ran, End> {
        use Fate::{Drop, Keep};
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
        let ran = self.run_unheard().await?;
        self.state.status = ran.ready.unwrap_or(self.state.status);
        Ok(ran)
    }
}
