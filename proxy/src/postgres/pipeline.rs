//! The queue of messages to the server, each with what to do with its reply. The client's and the proxy's
//! messages share the queue, so their replies stay in order.

use super::{
    capture::columns::{capture, describe},
    reply_action::{Expected, ReplyAction},
    run_result::{Completion, RunResult},
};
use crate::{
    isolation::{interrupt::InterruptGate, read_committed},
    net::Packets,
    txn::xa::PreparedWait,
    wire::postgres::{
        Bind, Fault, build,
        message::{LIMIT, Message, parameter, row, rows_of},
    },
};
use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::Arc,
};

/// query_canceled
const CANCELLED: &str = "57014";

impl Pipeline {
    /// Replaces the error of a cancelled deadlock victim with a deadlock error.
    pub async fn translate_error(&self, error: Message) -> Message {
        match &self.gate {
            Some(gate) if Fault::read(error.body()).state == CANCELLED => match gate.cycle().await {
                Some(cycle) => {
                    let failure = PreparedWait::error(self.prepared_wait.as_ref(), &cycle);
                    Message { tag: b'E', frame: failure.response().into() }
                }
                None => error,
            },
            _ => error,
        }
    }
}

/// Replies are forwarded when this much is buffered.
const PASS_ON: usize = 32 << 10;

/// The buffer limit for a local write's reply, which only a failed commit would retract.
const HOLD: usize = 1 << 20;

const NO_DATA: &[u8] = b"n\0\0\0\x04";

/// no_active_sql_transaction
const NO_ACTIVE_TRANSACTION: &str = "25P01";

/// Unsent messages and expected replies.
#[derive(Default)]
pub struct Pipeline {
    out: Vec<u8>,
    awaited: VecDeque<(Expected, ReplyAction)>,
    /// The most captured rows to keep. `None`: all.
    pub most: Option<usize>,
    /// Messages have been sent since the last Sync.
    pub unsynced: bool,
    /// Forward notices immediately.
    prompt: bool,
    /// Set while the running statement may be interrupted.
    pub gate: Option<Arc<InterruptGate>>,
    /// Watches the running statement for a wait on a prepared branch.
    pub prepared_wait: Option<Arc<PreparedWait>>,
}

impl Pipeline {
    /// The session's main pipeline, whose reply goes straight to the client.
    pub fn of_client() -> Self {
        Self { prompt: true, ..Self::default() }
    }

    /// Whether no message is queued.
    pub fn is_empty(&self) -> bool {
        self.out.is_empty()
    }

    /// The size of the queued messages.
    pub fn size(&self) -> usize {
        self.out.len()
    }

    /// Whether the queue holds nothing that executes or ends anything.
    pub fn only_prepares(&self) -> bool {
        !self
            .awaited
            .iter()
            .any(|(expected, _)| matches!(expected, Expected::Execute | Expected::Nothing | Expected::Sync))
    }

    /// The position that the client's last queued statement will have in [`RunResult::completions`].
    pub fn last_statement(&self) -> Option<usize> {
        let statements = self
            .awaited
            .iter()
            .filter(|(expected, action)| *expected == Expected::Execute && !action.is_ours());
        statements.count().checked_sub(1)
    }

    /// Takes the queued messages, to send them with others.
    pub fn split(&mut self) -> Self {
        let (out, awaited) = (std::mem::take(&mut self.out), std::mem::take(&mut self.awaited));
        Self { out, awaited, ..Self::default() }
    }

    pub fn append(&mut self, later: Self) {
        self.out.extend(later.out);
        self.awaited.extend(later.awaited);
    }

    /// Queues a client's message, whose reply is forwarded.
    pub fn pass(&mut self, frame: &[u8], expected: Expected) {
        self.pass_with(frame, expected, ReplyAction::Pass);
    }

    /// Queues a client's message with another reply action.
    pub fn pass_with(&mut self, frame: &[u8], expected: Expected, action: ReplyAction) {
        self.out.extend(frame);
        self.awaited.push_back((expected, action));
    }

    /// Buffers the reply to the last queued Execute. Returns false if there is none that the client would
    /// get.
    pub fn hold_last(&mut self) -> bool {
        match self.awaited.back_mut() {
            Some((Expected::Execute, action @ ReplyAction::Pass)) => {
                *action = ReplyAction::Hold;
                true
            }
            _ => false,
        }
    }

    pub fn parse(
        &mut self,
        name: &str,
        sql: &(impl AsRef<[u8]> + ?Sized),
        types: &[u32],
        action: ReplyAction,
    ) {
        build::parse(&mut self.out, name, sql.as_ref(), types);
        self.awaited.push_back((Expected::Parse, action));
    }

    pub fn bind(&mut self, bind: &Bind, action: ReplyAction) {
        build::bind(&mut self.out, bind);
        self.awaited.push_back((Expected::Bind, action));
    }

    /// Fails like a Bind if the statement is gone or its result has changed, but does not plan it.
    pub fn confirm_statement(&mut self, name: &str) {
        build::describe(&mut self.out, b'S', name);
        self.awaited.push_back((Expected::DescribeStatement, ReplyAction::DropUnlessError));
    }

    /// Describes a portal.
    pub fn describe(&mut self, portal: &str, action: ReplyAction) {
        build::describe(&mut self.out, b'P', portal);
        self.awaited.push_back((Expected::DescribePortal, action));
    }

    /// Executes a portal to completion.
    pub fn execute(&mut self, portal: &str, action: ReplyAction) {
        self.execute_some(portal, 0, action);
    }

    /// Executes a portal for at most `most` rows; 0 means all.
    pub fn execute_some(&mut self, portal: &str, most: usize, action: ReplyAction) {
        build::execute(&mut self.out, portal, u32::try_from(most).unwrap_or_default());
        self.awaited.push_back((Expected::Execute, action));
    }

    /// Closes a statement (`S`) or portal (`P`).
    pub fn close(&mut self, kind: u8, name: &str) {
        build::close(&mut self.out, kind, name);
        self.awaited.push_back((Expected::Close, ReplyAction::Drop));
    }

    pub fn sync(&mut self, action: ReplyAction) {
        build::sync(&mut self.out);
        self.awaited.push_back((Expected::Sync, action));
    }

    /// An empty simple Query. PostgreSQL 18 treats a Sync after a Query differently from one after an
    /// Execute.
    pub fn query_nothing(&mut self) {
        self.out.extend([b'Q', 0, 0, 0, 5, 0]);
        self.awaited.push_back((Expected::Nothing, ReplyAction::Drop));
    }

    /// Makes the server's transaction fail, by binding a statement that does not exist.
    pub fn poison(&mut self) {
        let bind = Bind {
            portal: Vec::new(),
            statement: b"atone refused the statement before".to_vec(),
            formats: Vec::new(),
            values: Vec::new(),
            results: Vec::new(),
        };
        self.bind(&bind, ReplyAction::Drop);
    }

    /// Sends the queue and reads the replies up to the first error. The client's part is appended to `reply`,
    /// and is forwarded early only if it cannot need retracting.
    pub async fn run(
        &mut self,
        database: &mut Packets,
        client: &mut Packets,
        reply: &mut Vec<u8>,
    ) -> io::Result<RunResult> {
        if self.awaited.is_empty() {
            return Ok(RunResult::default());
        }
        self.unsynced = self.awaited.back().is_none_or(|(expected, _)| *expected != Expected::Sync);
        if self.unsynced {
            build::flush(&mut self.out);
        }
        let out = std::mem::take(&mut self.out);
        database.write_while_reading(&out).await?;
        let mut ran = RunResult::default();
        let mut rows = Vec::new();
        let mut held = self.awaited.iter().any(|(_, action)| matches!(action, ReplyAction::Capture { .. }));
        // A RowDescription that waits for the first row or the end.
        let mut withheld = Vec::new();
        // The offset at which each captured result starts.
        let mut begins: BTreeMap<usize, usize> = BTreeMap::new();
        let locks =
            self.awaited.iter().any(|(_, action)| matches!(action, ReplyAction::Capture { reads: 1.., .. }));
        let hold = if self.most.is_some() && !locks { HOLD } else { usize::MAX };
        let (mut copying, mut notice_pending) = (false, false);
        while let Some((expected, action)) = self.awaited.front().cloned() {
            let message = match copying {
                true => match super::copy::rows(database, client).await? {
                    Some(message) => message,
                    None => {
                        copying = false;
                        continue;
                    }
                },
                false => database.message(LIMIT).await?,
            };
            if message.tag == b'Z' {
                // The server skipped the messages before the Sync.
                while self.awaited.front().is_some_and(|(expected, _)| !expected.awaits_ready()) {
                    self.awaited.pop_front();
                }
            }
            let Some((expected, mut action)) = self.awaited.front().cloned().or(Some((expected, action)))
            else {
                break;
            };
            if action == ReplyAction::Hold && ran.held.passed {
                action = ReplyAction::Pass;
            }
            match (message.tag, expected) {
                // These can arrive at any time.
                (b'N', _) => {
                    // The warning's text depends on the server's language, but its routine does not.
                    let notice = Fault::read(message.body());
                    ran.doubtful |= notice.routine == "SyncRepWaitForLSN";
                    if action.runs_deferred_triggers(expected) {
                        // The proxy's own statement may also warn that there is no block.
                        if notice.state != NO_ACTIVE_TRANSACTION {
                            let notices = if action == ReplyAction::Commits {
                                &mut ran.commit_notices
                            } else {
                                &mut *reply
                            };
                            notices.extend(&message.frame);
                        }
                    } else if action == ReplyAction::Hold {
                        ran.held.extend(&message.frame);
                    } else if action.forwards_notices() || expected == Expected::Sync {
                        reply.extend(&message.frame);
                        // The statement may run for a long time before its next message.
                        notice_pending = self.prompt && !held && expected == Expected::Execute;
                    }
                }
                (b'A' | b'S', _) => {
                    if message.tag == b'S' {
                        ran.parameters.extend(parameter(message.body()));
                    }
                    reply.extend(&message.frame);
                }
                (b'E', _) => {
                    let message = self.translate_error(message).await;
                    // An error at the Sync comes from the client's deferred constraints.
                    let own = expected == Expected::Sync || !action.is_ours();
                    if own {
                        reply.extend(&message.frame);
                    }
                    ran.refused = action == ReplyAction::Commits;
                    ran.error = Some((message, own));
                    // The server skips to the next Sync, except after a simple Query.
                    let simple = expected == Expected::Nothing;
                    self.awaited.retain(|(expected, _)| {
                        *expected == Expected::Sync || simple && expected.awaits_ready()
                    });
                    rows = Vec::new();
                    (held, copying) = (true, false);
                }
                (b't', Expected::DescribeStatement) => {
                    if action == ReplyAction::Pass {
                        reply.extend(&message.frame);
                    }
                    if let Some(front) = self.awaited.front_mut() {
                        front.0 = Expected::DescribePortal;
                    }
                }
                (b'D', Expected::Execute) => match &action {
                    ReplyAction::Pass | ReplyAction::PassWithoutNotices => {
                        reply.append(&mut withheld);
                        reply.extend(&message.frame);
                    }
                    ReplyAction::Drop
                    | ReplyAction::DropUnlessError
                    | ReplyAction::DropExceptDiagnostics
                    | ReplyAction::Commits
                    | ReplyAction::DropNoData
                    | ReplyAction::DescribeWrite
                    | ReplyAction::Withhold => {}
                    ReplyAction::Keep | ReplyAction::Gate | ReplyAction::KeepWithHeld => {
                        rows.push(owned(&message)?)
                    }
                    ReplyAction::Hold => {
                        ran.held.extend(&std::mem::take(&mut withheld));
                        ran.held.extend(&message.frame);
                    }
                    ReplyAction::Capture { write, most, reads } => {
                        let before = ran.rest.get(write).map_or(0, |rest| rest.given);
                        let full = *most > 0 && before >= *most;
                        begins.entry(*write).or_insert(reply.len());
                        reply.append(&mut withheld);
                        let rest = ran.rest.entry(*write).or_default();
                        let mut own = Vec::new();
                        for seen in capture(&message, *write, *reads, &mut own)? {
                            if self.most.is_some_and(|most| ran.seen.len() >= most) {
                                *ran.overflow.entry(*write).or_default().entry(seen.found).or_default() += 1;
                            } else {
                                ran.seen.push(seen);
                            }
                        }
                        rest.given += usize::from(!full && !own.is_empty());
                        if full {
                            rest.frames.push_back(own);
                        } else {
                            reply.extend(own);
                        }
                    }
                },
                (b'T', Expected::Execute) => reply.extend(&message.frame),
                (b'I', Expected::Nothing) => {}
                // COPY FROM: the client sends its rows now.
                (b'G', Expected::Execute) => {
                    reply.extend(&message.frame);
                    client.write(reply).await?;
                    reply.clear();
                    ran.note_flush();
                    copying = true;
                }
                // COPY TO: the response, the data, and its end.
                (b'H' | b'd' | b'c', Expected::Execute) if action == ReplyAction::Hold => {
                    ran.held.extend(&message.frame)
                }
                (b'H' | b'd' | b'c', Expected::Execute) => reply.extend(&message.frame),
                (tag, expected) if expected.ends(tag) => {
                    self.awaited.pop_front();
                    ran.named +=
                        usize::from(matches!(message.tag, b'1' | b'3') && action == ReplyAction::Pass);
                    let tag = crate::wire::postgres::message::command_tag(message.body()).to_owned();
                    if matches!(message.tag, b'C' | b's')
                        && matches!(
                            action,
                            ReplyAction::Capture { .. } | ReplyAction::Pass | ReplyAction::PassWithoutNotices
                        )
                    {
                        if let ReplyAction::Capture { write, .. } = &action {
                            begins.entry(*write).or_insert(reply.len());
                        }
                        reply.append(&mut withheld);
                    }
                    if expected == Expected::Execute && !action.is_ours() {
                        ran.completions.push(Completion { offset: reply.len(), rows: rows_of(&tag) });
                    }
                    match (message.tag, &action) {
                        (b'C', ReplyAction::Capture { write, most, .. }) => {
                            let at = begins.get(write).copied().unwrap_or(reply.len());
                            ran.writes.push((*write, at, rows_of(&tag).unwrap_or(0)));
                            ran.last_complete = Some(reply.len());
                            match ran.rest.get_mut(write) {
                                // The server would suspend here, not knowing yet that no rows remain.
                                Some(rest) if *most > 0 && rest.given >= *most => {
                                    rest.frames.push_back(message.frame.to_vec());
                                    build::suspended(reply);
                                }
                                _ => reply.extend(&message.frame),
                            }
                        }
                        (b's', ReplyAction::Capture { write, .. }) => {
                            ran.writes.push((*write, begins.get(write).copied().unwrap_or(reply.len()), 0));
                            ran.last_complete = Some(reply.len());
                            ran.suspended.insert(*write);
                            reply.extend(&message.frame);
                        }
                        (b'T', ReplyAction::Capture { reads: 0, .. }) => {
                            describe(&message, 0, &mut withheld)?
                        }
                        (b'T', ReplyAction::Capture { write, reads, .. }) => {
                            begins.entry(*write).or_insert(reply.len());
                            describe(&message, *reads, reply)?;
                        }
                        (b'T', ReplyAction::DescribeWrite) => {
                            let length = reply.len();
                            describe(&message, 0, reply)?;
                            if reply.len() == length {
                                reply.extend(NO_DATA);
                            }
                        }
                        (b'T', ReplyAction::Withhold) => withheld.extend(&message.frame),
                        (b'C' | b'I' | b's', ReplyAction::Keep) => ran.kept.push(std::mem::take(&mut rows)),
                        (b'C' | b'I' | b's', ReplyAction::Gate) => {
                            let says = rows.first().and_then(|row| row.first()?.as_deref());
                            let says = says.and_then(|says| std::str::from_utf8(says).ok());
                            ran.held.passed = read_committed::read("", says) == Ok(false);
                            ran.held.query_results.push(std::mem::take(&mut rows));
                        }
                        (b'C' | b'I' | b's', ReplyAction::KeepWithHeld) => {
                            ran.held.query_results.push(std::mem::take(&mut rows))
                        }
                        (b'C' | b'I' | b's', ReplyAction::Hold) => {
                            ran.held.extend(&std::mem::take(&mut withheld));
                            ran.held.complete = Some(ran.held.frames.len());
                            ran.held.extend(&message.frame);
                        }
                        (b'Z', _) => {
                            ran.ready = message.body().first().copied();
                            if action == ReplyAction::Pass {
                                reply.extend(&message.frame);
                            }
                        }
                        (b'n', ReplyAction::DropNoData | ReplyAction::Withhold) => {}
                        (
                            _,
                            ReplyAction::Pass | ReplyAction::PassWithoutNotices | ReplyAction::DropNoData,
                        ) => {
                            if message.tag == b'C' {
                                ran.last_complete = Some(reply.len());
                            }
                            reply.extend(&message.frame);
                        }
                        _ => {}
                    }
                    let ours = action.is_ours() || action == ReplyAction::Commits;
                    if message.tag == b'C' && !ours {
                        ran.tags.push(tag);
                    }
                }
                _ => return Err(invalid("the server's reply does not match the request")),
            }
            let waits = std::mem::take(&mut notice_pending) && database.arrived().is_empty();
            if waits || reply.len() > if held { hold } else { PASS_ON } {
                client.write(reply).await?;
                reply.clear();
                ran.note_flush();
            }
        }
        Ok(ran)
    }
}

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn owned(message: &Message) -> io::Result<Vec<Option<Vec<u8>>>> {
    let values = row(message.body()).ok_or_else(|| invalid("a malformed row"))?;
    Ok(values.into_iter().map(|v| v.map(<[u8]>::to_vec)).collect())
}

/// Queues Parse, Bind, Execute and Close for one of the proxy's own statements.
pub fn queue_internal(pipeline: &mut Pipeline, name: &str, sql: &str, action: ReplyAction) {
    pipeline.parse(name, sql, &[], ReplyAction::Drop);
    pipeline.bind(&bind_of(name), ReplyAction::Drop);
    pipeline.execute(name, action);
    pipeline.close(b'S', name);
}

/// Binds one of the proxy's statements to a portal of the same name.
pub fn bind_of(name: &str) -> Bind {
    Bind {
        portal: name.as_bytes().to_vec(),
        statement: name.as_bytes().to_vec(),
        formats: Vec::new(),
        values: Vec::new(),
        results: Vec::new(),
    }
}
