//! Multi-statement queries outside BEGIN … COMMIT.
//!
//! The server treats them as an implicit block: VACUUM is refused, LOCK TABLE and DECLARE CURSOR work, and a
//! procedure cannot commit. Run one by one in the extended protocol they are no block, so the proxy opens one
//! where the difference could show.

use super::{
    End, Session,
    pipeline::{Pipeline, ReplyAction},
    prepared::Prepared,
    scan::{first_word, prepares_transaction},
};
use crate::wire::postgres::{
    Bind, build,
    message::{HEADER, LIMIT, Message, parameter},
};
use atone_undo_log::postgres::{Class, Counted};
use std::{io, sync::Arc};

/// A statement with no effect.
const NOTHING: &str = "SELECT WHERE false";

impl Session {
    /// Prepares for the first statement in `rest`, at the start and around each transaction control statement.
    /// Returns false if it has been handled.
    pub async fn next_of_text(&mut self, rest: &[Arc<Prepared>]) -> Result<bool, End> {
        let Some(next) = rest.first().filter(|_| !self.state.block) else { return Ok(true) };
        match next.class() {
            Class::Begin => {
                if self.state.text_block {
                    // The proxy's block becomes the client's, unless it has failed.
                    self.send().await?;
                }
                Ok(!self.state.skipping)
            }
            Class::Rollback { chain: false } => {
                self.send().await?;
                if self.state.text_block && !self.state.skipping {
                    self.writes.branch = None;
                    self.writes.counters.forget();
                    self.end_block("ROLLBACK", ReplyAction::Drop);
                    self.send().await?;
                    self.state.text_block = false;
                }
                Ok(!self.state.skipping)
            }
            Class::Savepoint(_)
            | Class::RollbackTo(_)
            | Class::Release(_)
            | Class::Rollback { chain: true }
            | Class::Commit { chain: true } => {
                self.out_of_block(&next.text).await?;
                Ok(false)
            }
            Class::Commit { chain: false } => {
                self.commit_without_block().await?;
                Ok(false)
            }
            Class::Unsupported(_) if ends_block(next) && self.checks_local_writes() => {
                self.open_prepared().await?;
                self.send().await?;
                if !self.state.skipping {
                    self.reply.bytes.append(&mut self.state.no_block);
                    // Treat the proxy's block as the client's.
                    (self.state.text_block, self.state.block) = (false, true);
                    self.simple(next).await?;
                    self.send().await?;
                    if self.state.skipping {
                        (self.state.text_block, self.state.block) = (true, false);
                    }
                }
                Ok(false)
            }
            // In a global transaction it is refused, and the earlier statements are rolled back.
            Class::Unsupported(_) if ends_block(next) => Ok(true),
            _ if ends_block(next) => {
                if self.state.text_block {
                    self.commit_block().await?;
                }
                Ok(!self.state.skipping)
            }
            _ => {
                let (stretch, end) = rest.split_at(rest.iter().position(ends_block).unwrap_or(rest.len()));
                let prepared = matches!(end.first().map(|end| end.class()), Some(Class::Unsupported(_)));
                if prepared && self.checks_local_writes() {
                    self.open_prepared().await?;
                } else if !self.state.text_block && stretch.iter().any(needs_block) {
                    self.end_block("BEGIN", ReplyAction::Drop);
                    self.state.text_block = true;
                }
                Ok(!self.state.skipping)
            }
        }
    }

    /// Opens a block for statements that end in PREPARE TRANSACTION without a BEGIN. The server prepares
    /// those, with a notice that there is no block.
    async fn open_prepared(&mut self) -> Result<(), End> {
        if self.state.text_block {
            return Ok(());
        }
        self.send().await?;
        // After other statements of a pipeline, provoking the notice would commit them.
        let first = !self.state.executed && self.writes.branch.is_none();
        if !self.state.skipping && first {
            let at = self.reply.bytes.len();
            self.emit_no_block_notice(false).await?;
            self.state.no_block = self.reply.bytes.split_off(at);
        }
        self.end_block("BEGIN", ReplyAction::Drop);
        self.state.text_block = true;
        Ok(())
    }

    /// Queues a statement that begins or ends the proxy's block.
    pub fn end_block(&mut self, sql: &str, action: ReplyAction) {
        let name = self.server.own_name();
        queue_internal(&mut self.pipeline, &name, sql, action);
    }

    /// Queues the COMMIT of the proxy's block before the Sync. Its error counts as the query's.
    pub fn queue_block_commit(&mut self) {
        if self.state.text_block && !self.state.skipping {
            self.end_block("COMMIT", ReplyAction::Commits);
        }
    }

    /// Commits the proxy's block before the client's own transaction control statement.
    async fn commit_block(&mut self) -> Result<(), End> {
        let name = self.server.own_name();
        self.pipeline.parse(&name, "COMMIT", &[], ReplyAction::Drop);
        self.pipeline.bind(&bind_of(&name), ReplyAction::Drop);
        let mut frame = Vec::new();
        build::execute(&mut frame, &name, 0);
        self.commit(&frame, false).await?;
        if !self.state.skipping {
            self.state.text_block = false;
            self.pipeline.close(b'S', &name);
        }
        Ok(())
    }

    /// A COMMIT without a block: commits the earlier statements, then provokes the server's notice. The
    /// notice must come from a multi-statement query, because it names its source location.
    async fn commit_without_block(&mut self) -> Result<(), End> {
        // This hides the result of the real COMMIT from the client.
        self.state.text_block = true;
        self.commit_block().await?;
        self.send().await?;
        if self.state.skipping {
            return Ok(());
        }
        self.emit_no_block_notice(true).await
    }

    /// Sends COMMIT as the second of two statements.
    async fn emit_no_block_notice(&mut self, tagged: bool) -> Result<(), End> {
        self.send_query(&format!("{NOTHING};COMMIT\0")).await?;
        let mut first = true;
        loop {
            let Message { tag, frame } = self.server.packets.message(LIMIT).await?;
            match tag {
                b'Z' => return Ok(()),
                b'T' if first => {}
                b'C' if std::mem::take(&mut first) || !tagged => {}
                b'S' => self.observe_text(&frame),
                b'N' | b'A' | b'C' => self.reply.bytes.extend(&frame),
                b'E' => {
                    self.reply.bytes.extend(&frame);
                    self.state.skipping = true;
                }
                _ => {
                    return Err(
                        io::Error::new(io::ErrorKind::InvalidData, "unexpected reply to COMMIT").into()
                    );
                }
            }
        }
    }

    /// Runs a statement that the server refuses outside a block, in the simple protocol so that the error has
    /// the same source location. The earlier statements of the query are rolled back.
    async fn out_of_block(&mut self, text: &str) -> Result<(), End> {
        self.send().await?;
        if self.state.skipping {
            return Ok(());
        }
        self.abandon().await?;
        self.send_query(&format!("{text}\n;EXECUTE \"atone refused the statement before\"\0")).await?;
        loop {
            let Message { tag, frame } = self.server.packets.message(LIMIT).await?;
            match tag {
                b'Z' => break,
                b'S' => self.observe_text(&frame),
                b'E' | b'N' | b'A' => self.reply.bytes.extend(&frame),
                _ => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "the server accepted a statement that needs a block",
                    )
                    .into());
                }
            }
        }
        self.state.skipping = true;
        Ok(())
    }

    /// Records and forwards a ParameterStatus.
    pub fn observe_text(&mut self, frame: &[u8]) {
        self.reported(parameter(&frame[HEADER..]));
        self.reply.bytes.extend(frame);
    }

    /// Sends a simple Query.
    pub async fn send_query(&mut self, query: &str) -> Result<(), End> {
        let mut frame = vec![b'Q'];
        frame.extend((query.len() as u32 + 4).to_be_bytes());
        frame.extend(query.as_bytes());
        Ok(self.server.packets.write(&frame).await?)
    }
}

/// Queues Parse, Bind, Execute and Close for one of the proxy's own statements.
pub fn queue_internal(pipeline: &mut Pipeline, name: &str, sql: &str, action: ReplyAction) {
    pipeline.parse(name, sql, &[], ReplyAction::Drop);
    pipeline.bind(&bind_of(name), ReplyAction::Drop);
    pipeline.execute(name, action);
    pipeline.close(b'S', name);
}

fn bind_of(name: &str) -> Bind {
    Bind {
        portal: name.as_bytes().to_vec(),
        statement: name.as_bytes().to_vec(),
        formats: Vec::new(),
        values: Vec::new(),
        results: Vec::new(),
    }
}

/// Whether it begins or ends a block, or needs one.
pub fn ends_block(prepared: &Arc<Prepared>) -> bool {
    match prepared.class() {
        Class::Begin
        | Class::Commit { .. }
        | Class::Rollback { .. }
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_) => true,
        Class::Unsupported(_) => prepares_transaction(&prepared.text),
        Class::Empty
        | Class::Read
        | Class::Locking(_)
        | Class::Session
        | Class::Write(_)
        | Class::Counted(_)
        | Class::DiscardAll
        | Class::ResetAll
        | Class::Control(_) => false,
    }
}

/// Whether it may behave differently inside a block.
fn needs_block(prepared: &Arc<Prepared>) -> bool {
    let word = first_word(prepared.text.as_bytes());
    let is = |words: &[&[u8]]| words.iter().any(|w| word.eq_ignore_ascii_case(w));
    match prepared.class() {
        Class::Unsupported(_) | Class::DiscardAll | Class::Counted(Counted::Procedure) => true,
        Class::Read | Class::Counted(_) | Class::Locking(_) => is(&[b"DECLARE"]),
        Class::Session => is(&[b"LOCK", b"SET"]),
        Class::Empty
        | Class::Write(_)
        | Class::ResetAll
        | Class::Control(_)
        | Class::Begin
        | Class::Commit { .. }
        | Class::Rollback { .. }
        | Class::Savepoint(_)
        | Class::RollbackTo(_)
        | Class::Release(_) => false,
    }
}
