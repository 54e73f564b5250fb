//! Sorts the server's replies to a pipeline: into the client's reply, into the proxy's [`RunResult`], or away. The `ReplyAction`
//! of the message that they answer decides where. `Expected` is the kind of that message, such as Parse or Execute.
//!
//! A *captured* statement is a write or locking read with extra columns, which go to the `RunResult`. A *held* reply is that of a
//! read which is not checked yet. It collects in `RunResult::held`, apart from the client's reply. A *gate* is the proxy's query
//! for `atone.isolation` before such a read. If the level needs no check, it sets `held.passed`, and the reply goes straight to
//! the client.
//!
//! The message tags:
//!
//! * `1` ParseComplete, `3` CloseComplete, `Z` ReadyForQuery.
//! * `t` ParameterDescription, `T` RowDescription, `D` DataRow.
//! * `C` CommandComplete, `I` EmptyQueryResponse.
//! * `G` CopyInResponse, `H` CopyOutResponse, `d` CopyData, `c` CopyDone.
//! * `S` ParameterStatus, `A` NotificationResponse.

use super::{
    columns::{split_description, split_row},
    end::invalid,
    reply_action::{Expected, ReplyAction},
    run_result::{CompletedWrite, Completion, Ending, FirstError, RunResult, overflow_of},
};
use atone_proxy_config::Isolation;
use atone_proxy_io::{
    memory::{Charge, reserve},
    wire::postgres::{Fault, Message, Rows, build, command_tag, messages, parameter, row, rows_of, text_at},
};
use bytes::Bytes;
use std::io;

const NO_DATA: &[u8] = b"n\0\0\0\x04";
const PARSE_COMPLETE: &[u8] = b"1\0\0\0\x04";

/// no_active_sql_transaction
const NO_ACTIVE_TRANSACTION: &str = "25P01";

/// The replies of one round trip so far.
pub(crate) struct Replies<'a> {
    /// The messages for the client.
    reply: &'a mut Vec<u8>,
    /// What the proxy keeps of the replies.
    ran: RunResult,
    /// The most captured rows to keep. Further ones are only counted.
    max_captured: Option<usize>,
    /// The rows of the proxy's running query.
    rows: Rows,
    /// A RowDescription that the client gets only with the statement's first row or its end. After an error it gets none, as from
    /// the server.
    withheld: Vec<u8>,
    /// The last ParameterDescription that the client has not asked for.
    parameter_types: Bytes,
    /// The offset in `reply` at which the result of the running captured statement starts, once it has. A failed check cuts the
    /// reply there.
    start: Option<usize>,
    /// The size of the captured rows.
    captured_bytes: usize,
    /// The size of the rows that wait for another Execute.
    unfetched_bytes: usize,
    /// The session's share of the proxy's memory budget, for what it buffers.
    charge: Charge,
}

impl<'a> Replies<'a> {
    pub(crate) fn new(reply: &'a mut Vec<u8>, max_captured: Option<usize>, charge: Charge) -> Self {
        Self {
            reply,
            ran: RunResult::default(),
            max_captured,
            rows: Vec::new(),
            withheld: Vec::new(),
            parameter_types: Bytes::new(),
            start: None,
            captured_bytes: 0,
            unfetched_bytes: 0,
            charge,
        }
    }

    /// The messages for the client that have not been sent yet.
    pub(crate) fn buffered(&self) -> &[u8] {
        self.reply
    }

    /// Records that the client's part of the replies has been sent early. The offsets into that buffer are reset.
    pub(crate) fn flushed(&mut self) {
        self.reply.clear();
        if self.start.is_some() {
            self.start = Some(0);
        }
        self.ran.last_complete = None;
        self.ran.flushed = true;

        // The completions from before an earlier flush have the offset 0 already.
        for completion in self.ran.completions.iter_mut().rev().take_while(|completion| completion.offset > 0)
        {
            completion.offset = 0;
        }
    }

    pub(crate) fn finish(self) -> (RunResult, Charge) {
        (self.ran, self.charge)
    }

    /// Turns `Hold` into `Pass` once the held reply needs no further check. That is so if the last [`ReplyAction::Gate`] has
    /// found another level than `read_committed`, or after `release_held` has covered the whole read.
    pub(crate) fn gated(&self, action: ReplyAction) -> ReplyAction {
        if action == ReplyAction::Hold && self.ran.held.passed { ReplyAction::Pass } else { action }
    }

    /// The size of the held reply so far. It is 0 once that reply has ended, because the session then checks it as a whole.
    pub(crate) fn held_bytes(&self) -> usize {
        if self.ran.held.complete.is_some() { 0 } else { self.ran.held.frames.len() }
    }

    /// Gives the client what is held so far. `proves_snapshot`: the read has only one snapshot. A row shows that it has been
    /// taken, so the check that has just passed covers the rest too, which then passes directly.
    pub(crate) fn release_held(&mut self, proves_snapshot: bool) {
        let held = &mut self.ran.held;
        let has_row = messages(&held.frames).any(|(tag, _)| matches!(tag, b'D' | b'd'));
        held.has_begun = true;
        held.passed |= proves_snapshot && has_row;
        self.reply.append(&mut held.frames);
    }

    /// Forwards, holds or drops a notice. Returns whether it comes from the client's running statement and was added to its
    /// reply.
    pub(crate) fn notice(&mut self, message: &Message, expected: Expected, action: ReplyAction) -> bool {
        let notice = Fault::read(message.body());
        // The server warns if the commit's wait for a synchronous replica was cancelled. The warning's text depends on the
        // server's language, but its routine does not.
        self.ran.may_be_unreplicated |= notice.routine == "SyncRepWaitForLSN";

        // The proxy runs a COMMIT or SET CONSTRAINTS for the client, so the notices are those of the client's deferred
        // triggers.
        if action.runs_deferred_triggers(expected) {
            // The proxy's own statement may also warn that there is no block.
            if notice.state != NO_ACTIVE_TRANSACTION {
                let notices = if action == ReplyAction::Commits {
                    &mut self.ran.commit_notices
                } else {
                    &mut *self.reply
                };
                notices.extend(&message.frame);
            }
        } else if action == ReplyAction::Hold {
            self.ran.held.extend(&message.frame, &mut self.charge);
        } else if action.forwards_notices() || expected == Expected::Sync {
            self.reply.extend(&message.frame);
            return true;
        }
        false
    }

    /// Records an ErrorResponse, and forwards it unless it answers one of the proxy's own messages.
    pub(crate) fn error(&mut self, message: Message, expected: Expected, action: ReplyAction) {
        // An error at the Sync comes from the client's deferred constraints.
        let is_forwarded = expected == Expected::Sync || !action.is_ours();
        if is_forwarded {
            self.reply.extend(&message.frame);
        }
        self.ran.is_commit_refused = action == ReplyAction::Commits;
        self.ran.fails_withheld_parse = action == ReplyAction::AnswerParse;
        self.ran.held.has_failed = action == ReplyAction::Hold;
        self.ran.error = Some(FirstError { message, is_forwarded });
        self.rows.clear();
    }

    /// Handles a message within a reply, such as a row. Notices and errors have their own methods, and `end` takes the last
    /// message.
    pub(crate) fn part(
        &mut self,
        message: &Message,
        expected: Expected,
        action: ReplyAction,
    ) -> io::Result<()> {
        match (message.tag, expected) {
            (b'D', Expected::Execute) => return self.row(message, action),
            // `Nothing` is an empty Query of the proxy. Its reply ends with the ReadyForQuery that follows.
            (b'I', Expected::Nothing) => {}
            (b't', Expected::DescribeStatement) if action != ReplyAction::Pass => {
                self.parameter_types = message.frame.clone()
            }
            // COPY TO: the response, the data, and its end.
            (b'H' | b'd' | b'c', Expected::Execute) if action == ReplyAction::Hold => {
                self.ran.held.extend(&message.frame, &mut self.charge)
            }
            (b'S', _) => {
                self.ran.parameters.extend(parameter(message.body()));
                self.reply.extend(&message.frame);
            }
            (b'A', _)
            | (b't', Expected::DescribeStatement)
            | (b'T' | b'G' | b'H' | b'd' | b'c', Expected::Execute) => {
                self.reply.extend(&message.frame);
            }
            _ => return Err(invalid("the server's reply does not match the request")),
        }
        Ok(())
    }

    fn row(&mut self, message: &Message, action: ReplyAction) -> io::Result<()> {
        match action {
            ReplyAction::Pass | ReplyAction::PassWithoutNotices => {
                self.reply.append(&mut self.withheld);
                self.reply.extend(&message.frame);
            }
            ReplyAction::Keep | ReplyAction::Gate | ReplyAction::KeepWithHeld => {
                self.keep(message, usize::MAX)?
            }
            ReplyAction::KeepLast(columns) => self.keep(message, columns)?,
            ReplyAction::Hold => self.hold(message),
            // A captured statement has run out of room (`make_room`), so all further captured rows are dropped.
            ReplyAction::Capture { .. } if self.ran.unbuffered.is_some() => {}
            ReplyAction::Capture { write, limit, reads } => self.capture(message, write, limit, reads)?,
            ReplyAction::Drop
            | ReplyAction::DropUnlessError
            | ReplyAction::DropExceptDiagnostics
            | ReplyAction::Commits
            | ReplyAction::DropNoData
            | ReplyAction::DescribeRewritten { .. }
            | ReplyAction::KeepDescription
            | ReplyAction::AnswerParse
            | ReplyAction::Withhold => {}
        }
        Ok(())
    }

    /// Keeps the last `columns` values of a row for the proxy.
    fn keep(&mut self, message: &Message, columns: usize) -> io::Result<()> {
        let values = row(message.body()).ok_or_else(|| invalid("a malformed row"))?;
        let kept = &values[values.len().saturating_sub(columns)..];
        self.rows.push(kept.iter().map(|value| value.map(<[u8]>::to_vec)).collect());
        Ok(())
    }

    /// Splits a row of a write or locking read into the client's columns and the proxy's, and buffers both. `write` is the
    /// statement's index among the captured ones. `limit` is the row limit of the client's Execute, or 0 for all rows. `reads` is
    /// the number of tables of a locking read, or 0 for a write.
    fn capture(&mut self, message: &Message, write: usize, limit: usize, reads: usize) -> io::Result<()> {
        self.start();
        let ran = &mut self.ran;
        let row_start = self.reply.len();
        reserve(self.reply, message.frame.len());

        // `split_row` appends the client's columns to the reply, and passes the proxy's to the closure. Rows beyond
        // `max_captured` are only counted, by statement and by table OID (`found`).
        split_row(message, write, reads, self.reply, |row| {
            if self.max_captured.is_some_and(|max| ran.captured.len() >= max) {
                *ran.overflow.entry(write).or_default().entry(row.found).or_default() += 1;
            } else {
                self.captured_bytes += size_of_val(&row) + row.records().map(<[u8]>::len).sum::<usize>();
                ran.captured.push(row);
            }
        })?;

        // The server returns all rows at once. Those beyond the client's limit wait for its next Execute. `given` counts the rows
        // that the client gets now.
        if limit > 0 {
            let client_row_bytes = self.reply.len() - row_start;
            let unfetched = ran.unfetched.entry(write).or_default();
            if unfetched.given >= limit {
                self.unfetched_bytes += client_row_bytes;
                unfetched.frames.push_back(self.reply.split_off(row_start));
            } else if client_row_bytes > 0 {
                unfetched.given += 1;
            }
        }

        self.make_room(write, 0);
        Ok(())
    }

    /// Whether a row of this `length`, of which only the header has arrived, should be read. If not, it must be skipped.
    pub(crate) fn admits_row(&mut self, length: usize, action: ReplyAction) -> bool {
        let ReplyAction::Capture { write, .. } = action else { return true };
        if self.ran.unbuffered.is_none() {
            self.start();
            self.make_room(write, length);
        }
        self.ran.unbuffered.is_none()
    }

    /// Charges the rows of a write, and this many `more` bytes. If there is no room, the rows are dropped at once, and the statement
    /// fails when its reply has ended.
    fn make_room(&mut self, write: usize, more: usize) {
        let ran = &mut self.ran;

        let start = self.start.unwrap_or_default().min(self.reply.len());
        let client_result_bytes = self.reply.len() - start + self.unfetched_bytes;
        let total_bytes = start + client_result_bytes + self.captured_bytes + more;
        if let Some(overflow) = overflow_of(client_result_bytes, total_bytes, &mut self.charge) {
            ran.unbuffered = Some((write, overflow));
            ran.captured.retain(|row| row.write != write);
            ran.captured.shrink_to_fit();
            ran.unfetched.remove(&write);
            self.reply.truncate(start);
            self.reply.shrink_to_fit();
        }
    }

    /// Handles the message that ends the expected reply.
    pub(crate) fn end(
        &mut self,
        message: &Message,
        expected: Expected,
        action: ReplyAction,
    ) -> io::Result<()> {
        // Count the client's own Parse and Close messages that have succeeded. After an error, that tells which of the prepared
        // statements the server has really created or removed.
        if matches!(message.tag, b'1' | b'3') && action == ReplyAction::Pass {
            self.ran.named += 1;
        }
        match (message.tag, action) {
            _ if expected == Expected::Execute => self.completion(message, action),
            (b'Z', _) => self.ran.ready = message.body().first().copied(),
            // The description of a write waits for its first row or its end. That of a locking read starts its result.
            (b'T', ReplyAction::Capture { reads: 0, .. }) => {
                split_description(message, 0, &mut self.withheld)?
            }
            (b'T', ReplyAction::Capture { reads, .. }) => {
                self.start.get_or_insert(self.reply.len());
                split_description(message, reads, self.reply)?;
            }
            // If the client's own statement has no result columns, nothing remains of the description, and it gets NoData.
            (b'T', ReplyAction::DescribeRewritten { reads }) => {
                let before = self.reply.len();
                split_description(message, reads, self.reply)?;
                if self.reply.len() == before {
                    self.reply.extend(NO_DATA);
                }
            }
            (_, ReplyAction::KeepDescription) => {
                self.ran.descriptions.push([&self.parameter_types[..], &message.frame].concat());
            }
            // The proxy has kept the client's repeated Parse from the server, and has sent a Describe instead (`withheld_parse`).
            (_, ReplyAction::AnswerParse) => self.reply.extend(PARSE_COMPLETE),
            (b'T', ReplyAction::Withhold) => self.withheld.extend(&message.frame),
            (b'T', ReplyAction::DropNoData) | (_, ReplyAction::Pass) => self.reply.extend(&message.frame),
            _ => {}
        }
        Ok(())
    }

    /// Handles the end of an Execute's reply: CommandComplete, EmptyQueryResponse or PortalSuspended.
    fn completion(&mut self, message: &Message, action: ReplyAction) {
        let is_complete = message.tag == b'C';

        // A statement without rows still gets its withheld RowDescription, unless it was empty (`I`).
        let passes = matches!(action, ReplyAction::Pass | ReplyAction::PassWithoutNotices);
        if let ReplyAction::Capture { .. } = action {
            self.start();
        } else if passes && message.tag != b'I' {
            self.reply.append(&mut self.withheld);
        }

        // Record the row count of a client's statement, and whether it has ended the transaction. Here `tag` is the command tag,
        // such as `UPDATE 3`. It is not read for one of the proxy's own statements (`is_ours`).
        let tag = if action.is_ours() { "" } else { command_tag(message.body()) };
        if !action.is_ours() {
            self.ran.completions.push(Completion { offset: self.reply.len(), rows: rows_of(tag) });
            if is_complete && action != ReplyAction::Commits {
                self.ran.ending = match tag {
                    "COMMIT" => Some(Ending::Committed),
                    "PREPARE TRANSACTION" => Some(Ending::Prepared),
                    _ => None,
                };
            }
        }

        // Pass the message to the client, hold it back, or keep the rows of the proxy's own query.
        match action {
            ReplyAction::Capture { write, limit, .. } => {
                self.captured_completion(message, write, limit, rows_of(tag).unwrap_or(0))
            }
            ReplyAction::Keep | ReplyAction::KeepLast(_) => {
                self.ran.kept.push(std::mem::take(&mut self.rows))
            }
            ReplyAction::Gate | ReplyAction::KeepWithHeld => {
                if action == ReplyAction::Gate {
                    // The first value is `atone.isolation`. The next reply needs no check if that is valid, and is not
                    // `read_committed`.
                    let setting = self.rows.first().and_then(|row| text_at(row, 0));
                    self.ran.held.passed =
                        Isolation::parse("", setting).is_ok_and(|set| set != Some(Isolation::ReadCommitted));
                }
                self.ran.held.query_results.push(std::mem::take(&mut self.rows));
            }
            ReplyAction::Hold => {
                self.ran.held.complete = Some(self.ran.held.frames.len() + self.withheld.len());
                self.hold(message);
            }
            _ if passes => {
                if is_complete {
                    self.ran.last_complete = Some(self.reply.len());
                }
                self.reply.extend(&message.frame);
            }
            _ => {}
        }
    }

    /// Records the end of the captured statement with the index `write`, and gives the client its last message. `limit` is the
    /// row limit of the client's Execute, or 0 for all rows.
    fn captured_completion(&mut self, message: &Message, write: usize, limit: usize, row_count: u64) {
        let is_complete = message.tag == b'C';
        let reply_offset = self.start.take().unwrap_or_default();
        self.ran.writes.push(CompletedWrite { index: write, reply_offset, row_count });
        self.ran.last_complete = Some(self.reply.len());
        if !is_complete {
            self.ran.suspended.insert(write);
        }
        match self.ran.unfetched.get_mut(&write) {
            // The client has got as many rows as it asked for. The server would suspend here, not knowing yet whether rows
            // remain. So the client gets PortalSuspended, and the CommandComplete waits for a later Execute.
            Some(rest) if is_complete && limit > 0 && rest.given >= limit => {
                rest.frames.push_back(message.frame.to_vec());
                build::suspended(self.reply);
            }
            _ => self.reply.extend(&message.frame),
        }
    }

    /// The result of a captured statement starts here, unless it has started before.
    fn start(&mut self) {
        self.start.get_or_insert(self.reply.len());
        self.reply.append(&mut self.withheld);
    }

    /// Adds a message to the held reply, after any RowDescription that was withheld.
    fn hold(&mut self, message: &Message) {
        self.ran.held.extend(&std::mem::take(&mut self.withheld), &mut self.charge);
        self.ran.held.extend(&message.frame, &mut self.charge);
    }
}
