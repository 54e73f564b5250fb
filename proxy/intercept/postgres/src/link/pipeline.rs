//! The queue of messages to the server, each with what to do with its reply. The client's and the proxy's messages share the queue,
//! so their replies stay in order, and the proxy's queries cost no round trip of their own.
//!
//! The methods only append to the queue, and `run` sends it. The server's message tags in `run` are `Z` (ReadyForQuery), `N`
//! (notice), `E` (error), `t` (ParameterDescription) and `G` (CopyInResponse).
//!
//! Two separate mechanisms keep a reply from the client:
//!
//! * The reply of a *captured* statement, a write or locking read with extra columns, stays in the client's buffer, since a later
//!   check may replace it with an error. `RETRACTABLE_BYTES` limits that for a local write.
//! * The reply of a read at `read_committed` is *held* in a buffer of its own until its check, or until `stream_check` lets a
//!   part of it pass. `ReplyAction::Hold`, `hold_last`, `held_bytes` and `release_held` belong to this one.

use super::{
    copy::forward_copy_data,
    replies::Replies,
    reply::KEPT_CAPACITY,
    reply_action::{Expected, ReplyAction},
    run_result::RunResult,
    server::ServerConnection,
    streaming::StreamCheck,
};
use crate::{
    error,
    statement::{Param, QUERY},
};
use atone_proxy_branch::{WriteLog, xa::PreparedWait};
use atone_proxy_io::{
    net::Packets,
    wire::postgres::{Bind, Fault, LIMIT, Message, build},
};
use atone_proxy_isolation::{STREAMED_PART, interrupt::InterruptGate};
use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// For a captured row of this size in bytes, the length in its header is checked against the memory budget before the row is
/// read.
const LARGE_ROW: usize = 1 << 20;
/// The SQLSTATE `query_canceled`.
const CANCELLED: &str = "57014";

/// Replies are forwarded when this much is buffered.
const FORWARD_AT_BYTES: usize = 32 << 10;

/// The most bytes of a local write's reply that stay in the client's buffer. More is forwarded early, since only a failed commit
/// would retract it.
const RETRACTABLE_BYTES: usize = 1 << 20;

/// A new name for one of the proxy's statements or portals. No name is used twice, because an error makes the server skip the
/// Close, and the old object then stays.
pub(crate) fn own_name() -> String {
    static USED: AtomicU64 = AtomicU64::new(1);
    format!("atone {}", USED.fetch_add(1, Relaxed))
}

pub(crate) fn is_own_name(name: &[u8]) -> bool {
    name.starts_with(b"atone ")
}

/// Unsent messages and expected replies.
#[derive(Default)]
pub(crate) struct Pipeline {
    out: Vec<u8>,
    /// For each queued message, the reply that it expects and what to do with that.
    awaited: VecDeque<(Expected, ReplyAction)>,
    /// The most captured rows to keep. It is set only for a statement outside a global transaction. `None`: all.
    pub max_captured: Option<usize>,
    /// Messages have been sent since the last Sync.
    unsynced: bool,
    /// Notices are forwarded immediately. This is set only in the pipeline whose reply goes straight to the client.
    forwards_notices: bool,
    /// Set while the deadlock monitor may cancel the running statement. The `WriteLog` is the session's record of its writes,
    /// which is told of the resulting error.
    interrupt: Option<(Arc<InterruptGate>, Arc<WriteLog>)>,
    /// Ends the running statement's wait for a row lock of a prepared XA branch, which may be a deadlock that nobody else sees.
    prepared_wait: Option<Arc<PreparedWait>>,
    /// Lets the reply that the next run holds back pass in parts.
    pub stream_check: Option<Box<StreamCheck>>,
}

impl Pipeline {
    /// The session's main pipeline, whose reply goes straight to the client.
    pub(crate) fn of_client() -> Self {
        Self { forwards_notices: true, ..Self::default() }
    }

    /// An empty pipeline that can be interrupted like this one.
    pub(crate) fn beside(&self) -> Self {
        Self { interrupt: self.interrupt.clone(), ..Self::default() }
    }

    /// Whether no message is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.out.is_empty()
    }

    /// The size of the queued messages.
    pub(crate) fn size(&self) -> usize {
        self.out.len()
    }

    /// Whether the server has got messages from it since the last Sync.
    pub(crate) fn is_unsynced(&self) -> bool {
        self.unsynced
    }

    /// Notes that a Sync has ended the batch.
    pub(crate) fn synchronized(&mut self) {
        self.unsynced = false;
    }

    /// Begins the period in which the deadlock monitor may interrupt the statement.
    pub(crate) fn allow_interrupt(
        &mut self,
        interrupt: (Arc<InterruptGate>, Arc<WriteLog>),
        wait: Option<Arc<PreparedWait>>,
    ) {
        self.interrupt = Some(interrupt);
        self.prepared_wait = wait;
    }

    /// Ends that period. A late cancel cannot hit the next statement: the backend gets it first, and discards it while idle.
    pub(crate) async fn forbid_interrupt(&mut self) {
        if let Some((gate, _)) = self.interrupt.take() {
            gate.close().await;
        }
    }

    /// Whether the queue has no Execute, Sync or empty Query (`Expected::Nothing`), and so runs and ends nothing.
    pub(crate) fn only_prepares(&self) -> bool {
        !self
            .awaited
            .iter()
            .any(|(expected, _)| matches!(expected, Expected::Execute | Expected::Nothing | Expected::Sync))
    }

    /// The position that the client's last queued statement will have in [`RunResult::completions`].
    pub(crate) fn last_statement(&self) -> Option<usize> {
        let statements = self
            .awaited
            .iter()
            .filter(|(expected, action)| *expected == Expected::Execute && !action.is_ours());
        statements.count().checked_sub(1)
    }

    /// Takes the queued messages, to send them with others.
    pub(crate) fn split(&mut self) -> Self {
        let out = std::mem::take(&mut self.out);
        let awaited = std::mem::take(&mut self.awaited);
        Self { out, awaited, ..Self::default() }
    }

    pub(crate) fn append(&mut self, later: Self) {
        self.out.extend(later.out);
        self.awaited.extend(later.awaited);
    }

    /// Queues a client's message, whose reply is forwarded.
    pub(crate) fn pass(&mut self, frame: &[u8], expected: Expected) {
        self.pass_with(frame, expected, ReplyAction::Pass);
    }

    /// Queues a client's message with another reply action.
    pub(crate) fn pass_with(&mut self, frame: &[u8], expected: Expected, action: ReplyAction) {
        self.out.extend_from_slice(frame);
        self.awaited.push_back((expected, action));
    }

    /// Gives the last queued message the action `Hold`, so that its reply is held apart until the read is checked. Returns false
    /// unless that message is an Execute whose reply would have been forwarded.
    pub(crate) fn hold_last(&mut self) -> bool {
        match self.awaited.back_mut() {
            Some((Expected::Execute, action @ ReplyAction::Pass)) => {
                *action = ReplyAction::Hold;
                true
            }
            _ => false,
        }
    }

    pub(crate) fn parse(&mut self, name: &str, sql: &[u8], types: &[u32], action: ReplyAction) {
        build::parse(&mut self.out, name, sql, types);
        self.awaited.push_back((Expected::Parse, action));
    }

    /// Prepares a text from a simple Query. The client gets the server's syntax errors and notices.
    pub(crate) fn parse_query(&mut self, sql: &[u8]) {
        self.close(b'S', QUERY);
        self.parse(QUERY, sql, &[], ReplyAction::DropExceptDiagnostics);
    }

    pub(super) fn bind(&mut self, bind: &Bind, action: ReplyAction) {
        build::bind(&mut self.out, bind);
        self.awaited.push_back((Expected::Bind, action));
    }

    /// Binds the values of `bind` to another portal and statement, which returns `added_columns` more text columns.
    pub(crate) fn bind_as(
        &mut self,
        portal: &str,
        statement: &str,
        bind: &Bind,
        added_columns: usize,
        action: ReplyAction,
    ) {
        build::bind_as(&mut self.out, portal.as_bytes(), statement.as_bytes(), bind, added_columns);
        self.awaited.push_back((Expected::Bind, action));
    }

    /// Describes a statement. That fails like a Bind if the statement is gone or its result has changed, but does not plan it.
    pub(crate) fn describe_statement(&mut self, name: &str, action: ReplyAction) {
        build::describe(&mut self.out, b'S', name);
        self.awaited.push_back((Expected::DescribeStatement, action));
    }

    /// Describes a portal.
    pub(crate) fn describe(&mut self, portal: &str, action: ReplyAction) {
        build::describe(&mut self.out, b'P', portal);
        self.awaited.push_back((Expected::DescribePortal, action));
    }

    /// Executes a portal for at most `limit` rows; 0 means all.
    pub(crate) fn execute(&mut self, portal: &str, limit: usize, action: ReplyAction) {
        build::execute(&mut self.out, portal, i32::try_from(limit).unwrap_or_default());
        self.awaited.push_back((Expected::Execute, action));
    }

    /// Closes a statement (`S`) or portal (`P`).
    pub(crate) fn close(&mut self, kind: u8, name: &str) {
        build::close(&mut self.out, kind, name);
        self.awaited.push_back((Expected::Close, ReplyAction::Drop));
    }

    /// Queues one of the proxy's own queries, from its Parse to its Close.
    pub(crate) fn query(&mut self, sql: &str, params: &[Param], limit: usize, action: ReplyAction) {
        let name = self.bind_own(sql, params);
        self.execute(&name, limit, action);
        self.close(b'P', &name);
        self.close(b'S', &name);
    }

    /// Like [`Self::query`], without parameters or a row limit.
    pub(crate) fn command(&mut self, sql: &str, action: ReplyAction) {
        self.query(sql, &[], 0, action);
    }

    /// Queues the Parse and Bind of such a query. Returns the name of its statement and portal.
    pub(crate) fn bind_own(&mut self, sql: &str, params: &[Param]) -> String {
        let name = own_name();
        self.parse(
            &name,
            sql.as_bytes(),
            &Vec::from_iter(params.iter().map(|param| param.kind)),
            ReplyAction::Drop,
        );
        self.bind_params(&name, params);
        name
    }

    /// Binds one of the proxy's statements to a portal of the same name.
    pub(crate) fn bind_params(&mut self, name: &str, params: &[Param]) {
        let (formats, values) = params.iter().map(|param| (param.format, param.value.clone())).unzip();
        self.bind_as(name, name, &Bind { formats, values, ..Bind::default() }, 0, ReplyAction::Drop);
    }

    /// Queues a Sync. The client's ReadyForQuery is built separately.
    pub(crate) fn sync(&mut self) {
        build::sync(&mut self.out);
        self.awaited.push_back((Expected::Sync, ReplyAction::Drop));
    }

    /// Queues an empty simple Query, so that the next Sync directly follows a Query.
    ///
    /// On PostgreSQL 18, the client's `Execute, Query, Sync` commits nothing: a Sync directly after such a Query leads to a
    /// rollback (see `super::batch`). With the proxy's own Executes between that Query and the Sync, the server would commit. The
    /// empty Query goes after them, so that the client gets the same outcome as without a proxy.
    pub(crate) fn query_nothing(&mut self) {
        build::empty_query(&mut self.out);
        self.awaited.push_back((Expected::Nothing, ReplyAction::Drop));
    }

    /// Makes the server's transaction fail, by binding a statement that does not exist.
    pub(crate) fn poison(&mut self) {
        let statement = b"atone refused the statement before".to_vec();
        self.bind(&Bind { statement, ..Bind::default() }, ReplyAction::Drop);
    }

    /// Whether a captured statement, a write or locking read with extra columns, is queued.
    fn has_captured_statement(&self) -> bool {
        self.awaited.iter().any(|(_, action)| matches!(action, ReplyAction::Capture { .. }))
    }

    /// How many bytes of a reply that may be retracted can stay in the client's buffer. The reply of a global write, and the
    /// rows of a locking read, are never forwarded before their check.
    fn retractable_limit(&self) -> usize {
        let is_local = self.max_captured.is_some();

        // `reads` is the number of a locking read's tables, and 0 for a write.
        let is_locking_read =
            |action: &ReplyAction| matches!(action, ReplyAction::Capture { reads, .. } if *reads >= 1);
        if is_local && !self.awaited.iter().any(|(_, action)| is_locking_read(action)) {
            RETRACTABLE_BYTES
        } else {
            usize::MAX
        }
    }

    /// Sends the queue and reads the replies up to the first error. The client's part is appended to `reply`, and is forwarded
    /// early if it cannot need retracting, or if it exceeds `retractable_limit`.
    pub(crate) async fn run(
        &mut self,
        server: &mut ServerConnection,
        client: &mut Packets,
        reply: &mut Vec<u8>,
    ) -> io::Result<RunResult> {
        let Some((last, _)) = self.awaited.back() else { return Ok(RunResult::default()) };
        self.unsynced = *last != Expected::Sync;

        // This is set if the session's wait for a global lock has failed on the server. It replaces the first error of this run,
        // which would only say that the transaction is aborted.
        let mut failure_of_wait = server.waits.take_failure();
        let database = &mut server.packets;
        self.send_queue(database).await?;

        // While the client's reply may be retracted, its buffer may grow to `retractable_limit`.
        let retractable_limit = self.retractable_limit();
        let mut may_retract = self.has_captured_statement();
        let mut is_in_copy_from = false;

        // The held reply of a read is offered to `stream_check` once it exceeds `check_at` bytes.
        let stream_check = self.stream_check.take();
        let mut check_at = STREAMED_PART;

        // `client.buffered` is no buffer, but the session's *charge*: its share of the proxy's memory budget. `replies` raises it
        // as it buffers rows, and gives it back at the end.
        let mut replies = Replies::new(reply, self.max_captured, std::mem::take(&mut client.buffered));
        while !self.awaited.is_empty() {
            // Read the next message. During COPY FROM, the client's data is forwarded meanwhile. A large captured row is skipped
            // if there is no room for it.
            let arrived = if is_in_copy_from {
                forward_copy_data(database, client).await?
            } else {
                database.arrived_message(LIMIT)
            };
            if arrived.is_none() {
                is_in_copy_from = false;
            }
            let message = match arrived {
                Some(message) => message,
                None => match database.large_row(LARGE_ROW).await? {
                    Some(length) if !replies.admits_row(length, self.awaited[0].1) => {
                        Box::pin(database.consume(length, |_| {})).await?;
                        continue;
                    }
                    Some(_) | None => database.message(LIMIT).await?,
                },
            };
            if message.tag == b'Z' {
                // The server has skipped the messages before the Sync.
                let skipped =
                    self.awaited.iter().position(|(expected, _)| expected.awaits_ready()).unwrap_or(0);
                self.awaited.drain(..skipped);
            }

            // Handle it: a notice, an error, the end of the expected reply, or a part of that. `gated` turns `Hold` into `Pass`
            // if the read needs no further check, as when an earlier query in the queue has found another level than
            // `read_committed`.
            let (expected, queued_action) = self.awaited[0];
            let action = replies.gated(queued_action);
            let mut flushes_now = false;
            match (message.tag, expected) {
                (b'N', _) => {
                    // A running statement may take a long time before its next message. So if nothing has arrived after the
                    // notice, it is forwarded at once. If the read's reply is held, its check runs at once instead.
                    let may_forward = self.forwards_notices && !may_retract;
                    let is_due =
                        may_forward && expected == Expected::Execute && database.arrived().is_empty();
                    flushes_now = replies.notice(&message, expected, action) && is_due;
                    if is_due && action == ReplyAction::Hold {
                        check_at = 0;
                    }
                }
                (b'E', _) => {
                    let error = match failure_of_wait.take() {
                        Some(frame) => Message { tag: b'E', frame },
                        None => self.translate_error(message).await,
                    };
                    // The client gets the rows before the error, as it would without a proxy.
                    if let Some(check) = &stream_check
                        && action == ReplyAction::Hold
                        && replies.held_bytes() > 0
                        && Box::pin(check.lets_rows_pass()).await
                    {
                        let covers_whole_read = false;
                        replies.release_held(covers_whole_read);
                    }
                    replies.error(error, expected, action);
                    self.forget_skipped_messages(expected);

                    // The error stays in the client's buffer, because the caller may still replace it or run the statement again.
                    may_retract = true;
                    is_in_copy_from = false;
                }
                (tag, _) if expected.ends(tag) => {
                    self.awaited.pop_front();
                    replies.end(&message, expected, action)?;
                }
                (tag, _) => {
                    replies.part(&message, expected, action)?;
                    match tag {
                        // The rest of the reply is like that to the Describe of a portal.
                        b't' => self.awaited[0].0 = Expected::DescribePortal,
                        // COPY FROM: the client sends its rows now.
                        b'G' => {
                            flushes_now = true;
                            is_in_copy_from = true;
                        }
                        _ => {}
                    }
                }
            }

            // Forward what may pass by now.
            if let Some(check) = &stream_check
                && !may_retract
                && replies.held_bytes() > check_at
            {
                if Box::pin(check.lets_rows_pass()).await {
                    // If the read has only one snapshot and has returned a row, this check covers its remaining rows too.
                    replies.release_held(check.has_one_snapshot);
                    flushes_now = true;
                }

                // After a failed check, wait until twice as much is held.
                check_at = STREAMED_PART.max(2 * replies.held_bytes());
            }
            let buffer_limit = if may_retract { retractable_limit } else { FORWARD_AT_BYTES };
            if flushes_now || replies.buffered().len() > buffer_limit {
                client.write(replies.buffered()).await?;
                replies.flushed();
            }
        }
        let (ran, charge) = replies.finish();
        client.buffered = charge;
        match ran.ready {
            Some(status) if !self.unsynced => server.has_synced(status),
            _ => server.has_flushed(ran.error.is_some()),
        }
        Ok(ran)
    }

    /// Writes the queued messages to the server. Without a Sync at their end, a Flush makes the server reply.
    async fn send_queue(&mut self, database: &mut Packets) -> io::Result<()> {
        if self.unsynced {
            build::flush(&mut self.out);
        }
        let mut out = std::mem::take(&mut self.out);
        database.write_while_reading(&out).await?;

        // A small buffer is used again.
        if out.capacity() <= KEPT_CAPACITY {
            out.clear();
            self.out = out;
        }
        Ok(())
    }

    /// Stops awaiting the replies that will not come after the error of the message `failed`.
    ///
    /// The server skips to the next Sync, so only Syncs still get a reply. If the proxy's empty Query has failed, nothing is
    /// skipped, and each ReadyForQuery is still due.
    fn forget_skipped_messages(&mut self, failed: Expected) {
        let has_empty_query_failed = failed == Expected::Nothing;
        self.awaited.retain(|(later, _)| {
            *later == Expected::Sync || (has_empty_query_failed && later.awaits_ready())
        });
    }

    /// Replaces the error of a cancelled deadlock victim with a deadlock error.
    async fn translate_error(&self, error: Message) -> Message {
        let Some((gate, write_log)) = &self.interrupt else { return error };
        if Fault::read(error.body()).state != CANCELLED {
            return error;
        }
        let Some(cycle) = gate.cycle().await else { return error };
        let failure = PreparedWait::error(self.prepared_wait.as_ref(), &cycle);
        write_log.note_error(&failure);
        Message { tag: b'E', frame: error::response(&failure).into() }
    }
}
