//! Messages on their way to the server, each with what becomes of its answer: replies of ours and replies for the client
//! come back through one queue, so that neither can overtake the other.

pub use super::reply_action::{Expected, ReplyAction};
use super::{
    capture::columns::{capture, describe},
    held_reply::Held,
};
use crate::{
    isolation::{interrupt::InterruptGate, read_committed},
    net::Packets,
    wire::postgres::{
        Bind, Fault, build,
        message::{LIMIT, Message, parameter, row, rows_of},
    },
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
    sync::Arc,
};

/// Answers for the client are passed on when so many bytes wait.
const PASS_ON: usize = 32 << 10;

/// Answers that may have to be taken back are held up to so many bytes, where only the commit is at stake.
const HOLD: usize = 1 << 20;

/// A row of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturedRow {
    /// Which write.
    pub write: usize,
    /// The table that the statement named.
    pub meant: u32,
    /// The table or partition of the row.
    pub found: u32,
    /// The row in binary form.
    pub row: Vec<u8>,
    /// How it was before the statement, or that it was not there; None where the server does not tell.
    pub old: Option<Option<Vec<u8>>>,
}

impl CapturedRow {
    /// The row, and how it was.
    pub fn records(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(&*self.row).chain(self.old.iter().flatten().map(Vec::as_slice))
    }
}

/// What of a write's answer waits for another Execute.
#[derive(Debug, Default, Clone)]
pub struct Rest {
    /// Rows given.
    given: usize,
    /// Messages not given yet; the last one says that it is complete.
    pub frames: VecDeque<Vec<u8>>,
}

/// What came of running.
#[derive(Debug, Default)]
pub struct RunResult {
    /// Rows of questions of ours, one list per question.
    pub kept: Vec<Vec<Vec<Option<Vec<u8>>>>>,
    /// Rows of writes.
    pub seen: Vec<CapturedRow>,
    /// Per write: how many rows there were beyond the most that are kept, by table or partition.
    pub overflow: BTreeMap<usize, BTreeMap<u32, u64>>,
    /// Per write: where its result begins in the client's answer, and the rows that its tag counts.
    pub writes: Vec<(usize, usize, u64)>,
    /// Per write: what of its answer the client has not asked for yet.
    pub rest: BTreeMap<usize, Rest>,
    /// Reads that lock rows and have given only some.
    pub suspended: BTreeSet<usize>,
    /// An error, and whether the client's own message met it (then the client gets it). Everything behind it was skipped.
    pub error: Option<(Message, bool)>,
    /// ReadyForQuery's status, if it came.
    pub ready: Option<u8>,
    /// Where the last result of a statement of the client's ends in its answer, without the word that says so.
    pub last_complete: Option<usize>,
    /// Command tags of the client's statements.
    pub tags: Vec<String>,
    /// So many Parses and Closes of the client's were done.
    pub named: usize,
    /// Settings that the server reported.
    pub parameters: Vec<(String, String)>,
    /// A notice of a commit that may not be replicated.
    pub doubtful: bool,
    /// The error is the answer to the client's COMMIT.
    pub refused: bool,
    /// Some of the answer has gone to the client.
    pub flushed: bool,
    /// What is held back.
    pub held: Held,
}

/// Messages not sent yet, and the answers that are awaited.
#[derive(Default)]
pub struct Pipeline {
    out: Vec<u8>,
    awaited: VecDeque<(Expected, ReplyAction)>,
    /// So many rows of writes are kept; None: all.
    pub most: Option<usize>,
    /// Notices are passed on as they come.
    prompt: bool,
    /// What may interrupt the statement that runs.
    pub gate: Option<Arc<InterruptGate>>,
}

impl Pipeline {
    /// One whose answers are the client's: nothing of them waits elsewhere.
    pub fn of_client() -> Self {
        Self { prompt: true, ..Self::default() }
    }

    /// Nothing waits to be sent.
    pub fn is_empty(&self) -> bool {
        self.out.is_empty()
    }

    /// Bytes that wait.
    pub fn size(&self) -> usize {
        self.out.len()
    }

    /// Nothing that was gathered does or ends anything: it only prepares.
    pub fn only_prepares(&self) -> bool {
        !self
            .awaited
            .iter()
            .any(|(expected, _)| matches!(expected, Expected::Execute | Expected::Nothing | Expected::Sync))
    }

    /// What was gathered, to be sent together with something else.
    pub fn split(&mut self) -> Self {
        let (out, awaited) = (std::mem::take(&mut self.out), std::mem::take(&mut self.awaited));
        Self { out, awaited, ..Self::default() }
    }

    /// A message as the client made it.
    pub fn pass(&mut self, frame: &[u8], expected: Expected) {
        self.give(frame, expected, ReplyAction::Pass);
    }

    /// The same, with another fate.
    pub fn give(&mut self, frame: &[u8], expected: Expected, action: ReplyAction) {
        self.out.extend(frame);
        self.awaited.push_back((expected, action));
    }

    /// The answer to the Execute that was gathered last is held back. False: there is none, or nobody would get it.
    pub fn hold_last(&mut self) -> bool {
        match self.awaited.back_mut() {
            Some((Expected::Execute, action @ ReplyAction::Pass)) => {
                *action = ReplyAction::Hold;
                true
            }
            _ => false,
        }
    }

    /// Parse.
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

    /// Bind.
    pub fn bind(&mut self, bind: &Bind, action: ReplyAction) {
        build::bind(&mut self.out, bind);
        self.awaited.push_back((Expected::Bind, action));
    }

    /// Describe of a portal.
    pub fn describe(&mut self, portal: &str, action: ReplyAction) {
        build::describe(&mut self.out, b'P', portal);
        self.awaited.push_back((Expected::DescribePortal, action));
    }

    /// Execute to the end.
    pub fn execute(&mut self, portal: &str, action: ReplyAction) {
        self.execute_some(portal, 0, action);
    }

    /// Execute, for so many rows at most; 0 is all.
    pub fn execute_some(&mut self, portal: &str, most: usize, action: ReplyAction) {
        build::execute(&mut self.out, portal, u32::try_from(most).unwrap_or_default());
        self.awaited.push_back((Expected::Execute, action));
    }

    /// Close of a statement, S, or a portal, P.
    pub fn close(&mut self, kind: u8, name: &str) {
        build::close(&mut self.out, kind, name);
        self.awaited.push_back((Expected::Close, ReplyAction::Drop));
    }

    /// Sync.
    pub fn sync(&mut self, action: ReplyAction) {
        build::sync(&mut self.out);
        self.awaited.push_back((Expected::Sync, action));
    }

    /// A simple Query of nothing: a Sync right behind one is another to PostgreSQL 18 than one behind an Execute.
    pub fn query_nothing(&mut self) {
        self.out.extend([b'Q', 0, 0, 0, 5, 0]);
        self.awaited.push_back((Expected::Nothing, ReplyAction::Drop));
    }

    /// Makes the server's local transaction fail, as any error would: what the client is told is up to us.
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

    /// Sends everything and reads every answer, up to the first error. What the client gets is added to `reply`, and
    /// passed on when it grows, as long as nothing in it may have to be taken back.
    pub async fn run(
        &mut self,
        database: &mut Packets,
        client: &mut Packets,
        reply: &mut Vec<u8>,
    ) -> io::Result<RunResult> {
        if self.awaited.is_empty() {
            return Ok(RunResult::default());
        }
        if self.awaited.back().is_none_or(|(expected, _)| *expected != Expected::Sync) {
            build::flush(&mut self.out);
        }
        let out = std::mem::take(&mut self.out);
        database.write_while_reading(&out).await?;
        let mut ran = RunResult::default();
        let mut rows = Vec::new();
        let mut held = self.awaited.iter().any(|(_, action)| matches!(action, ReplyAction::Capture { .. }));
        // A description that waits for the first row, or the end.
        let mut withheld = Vec::new();
        // Where the results of writes and locking reads begin.
        let mut begins: BTreeMap<usize, usize> = BTreeMap::new();
        let locks =
            self.awaited.iter().any(|(_, action)| matches!(action, ReplyAction::Capture { reads: 1.., .. }));
        let hold = if self.most.is_some() && !locks { HOLD } else { usize::MAX };
        let (mut copying, mut told) = (false, false);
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
                // What stands before the Sync was skipped.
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
                // At any moment.
                (b'N', _) => {
                    // A WARNING; its words are the server's language's.
                    ran.doubtful |= Fault::read(message.body()).routine == "SyncRepWaitForLSN";
                    if action == ReplyAction::Hold {
                        ran.held.extend(&message.frame);
                    } else if action.forwards_notices() || expected == Expected::Sync {
                        reply.extend(&message.frame);
                        // It may be long before the statement says more.
                        told = self.prompt && !held && expected == Expected::Execute;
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
                    // At the Sync a deferred constraint of the client speaks.
                    let own = expected == Expected::Sync || !action.is_ours();
                    if own {
                        reply.extend(&message.frame);
                    }
                    ran.refused = action == ReplyAction::Commits;
                    ran.error = Some((message, own));
                    // Everything up to a Sync is skipped by the server, but not behind a simple Query.
                    let simple = expected == Expected::Nothing;
                    self.awaited.retain(|(expected, _)| {
                        *expected == Expected::Sync || simple && expected.awaits_ready()
                    });
                    rows = Vec::new();
                    (held, copying) = (true, false);
                }
                (b't', Expected::DescribeStatement) => {
                    reply.extend(&message.frame);
                    if let Some(front) = self.awaited.front_mut() {
                        front.0 = Expected::DescribePortal;
                    }
                }
                (b'D', Expected::Execute) => match &action {
                    ReplyAction::Pass | ReplyAction::Silently => {
                        reply.append(&mut withheld);
                        reply.extend(&message.frame);
                    }
                    ReplyAction::Drop
                    | ReplyAction::DropUnlessError
                    | ReplyAction::DropUnlessSaid
                    | ReplyAction::Commits
                    | ReplyAction::DropNoData
                    | ReplyAction::Withhold => {}
                    ReplyAction::Keep | ReplyAction::Gate | ReplyAction::Behind => {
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
                    (ran.last_complete, ran.flushed) = (None, true);
                    copying = true;
                }
                // COPY TO: a description, the rows, their end.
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
                            ReplyAction::Capture { .. } | ReplyAction::Pass | ReplyAction::Silently
                        )
                    {
                        if let ReplyAction::Capture { write, .. } = &action {
                            begins.entry(*write).or_insert(reply.len());
                        }
                        reply.append(&mut withheld);
                    }
                    match (message.tag, &action) {
                        (b'C', ReplyAction::Capture { write, most, .. }) => {
                            let at = begins.get(write).copied().unwrap_or(reply.len());
                            ran.writes.push((*write, at, rows_of(&tag).unwrap_or(0)));
                            ran.last_complete = Some(reply.len());
                            match ran.rest.get_mut(write) {
                                // The server would not know yet that there are no more.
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
                        (b'T', ReplyAction::Withhold) => withheld.extend(&message.frame),
                        (b'C' | b'I' | b's', ReplyAction::Keep) => ran.kept.push(std::mem::take(&mut rows)),
                        (b'C' | b'I' | b's', ReplyAction::Gate) => {
                            let says = rows.first().and_then(|row| row.first()?.as_deref());
                            let says = says.and_then(|says| std::str::from_utf8(says).ok());
                            ran.held.passed = read_committed::read("", says) == Ok(false);
                            ran.held.told.push(std::mem::take(&mut rows));
                        }
                        (b'C' | b'I' | b's', ReplyAction::Behind) => {
                            ran.held.told.push(std::mem::take(&mut rows))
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
                        (_, ReplyAction::Pass | ReplyAction::Silently | ReplyAction::DropNoData) => {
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
                _ => return Err(invalid("an answer to another question")),
            }
            let waits = std::mem::take(&mut told) && database.arrived().is_empty();
            if waits || reply.len() > if held { hold } else { PASS_ON } {
                client.write(reply).await?;
                reply.clear();
                (ran.last_complete, ran.flushed) = (None, true);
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
