//! What a session remembers of its plain reads, so that no write rests on a row that is then undone.
//!
//! A read is *running* from its Bind or Query until the ReadyForQuery of its batch. It then goes to the [`ReadLog`], which drops it
//! unless its tables have had undecided rows meanwhile.

use crate::{
    catalog::backend_of,
    link::Link,
    statement::{Execution, ISOLATION, Statement},
};
use atone_protocol::{Xid, activity::truncate, view::Database};
use atone_proxy_io::{
    config::Isolation,
    net::{Recorded, Recording},
    wire::{
        postgres::{Bind, result_rows::has_result},
        text::mentions,
    },
};
use atone_proxy_txn::{
    ClientError, HasShape,
    isolation::table_uses::any_table,
    read_dependencies::{Coverage, ReadLog, ReadOutput, ReadStatement, StartedRead},
    resource::Resource,
};
use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

/// The buffer for the Bind messages of running reads is freed if it has grown beyond this.
const KEPT_CAPACITY: usize = 16 << 10;

/// A session's state for speculative reads.
pub(crate) struct SpeculativeReads {
    pub log: ReadLog<LoggedStatement>,
    /// The last known value of `atone.isolation`.
    isolation: Isolation,
    /// The session has mentioned REPEATABLE READ or SERIALIZABLE, or has one of them as its default.
    may_keep_snapshot: bool,
    may_be_serializable: bool,
    /// The session has mentioned an advisory lock that may outlast its transaction.
    may_hold_session_locks: bool,
    running: Vec<Running>,
    /// The bodies of the relayed Bind messages in `running`.
    binds: Vec<u8>,
    /// The relayed replies to the oldest unanswered batch.
    relayed: Recording,
}

struct Running {
    statement: Arc<Statement>,
    values: BoundValues,
    started: StartedRead,
    is_global: bool,
    name_context: u64,
    reply: ReplyPlace,
    may_have_failed: bool,
}

/// Where the reply to a running read will be.
#[derive(Clone, Copy)]
enum ReplyPlace {
    /// In the relay, after the replies to this many earlier batches.
    Relayed { batches_ahead: usize },
    /// In the link's buffer, unless the client's count of writes is no longer this one.
    Buffered { writes: u64 },
}

impl Running {
    fn is_in_oldest_batch(&self) -> bool {
        !matches!(self.reply, ReplyPlace::Relayed { batches_ahead: 1.. })
    }
}

/// A statement that has run, with all that its examination needs.
pub(crate) struct LoggedStatement {
    /// For SQL's EXECUTE, this has the prepared statement, and its values if those are known.
    pub execution: Execution,
    /// See [`super::Targets::name_context`].
    pub name_context: u64,
    /// Empty until the catalog has been checked for its names.
    names_partition: OnceLock<bool>,
    may_have_failed: bool,
}

impl LoggedStatement {
    /// A statement that is about to run.
    pub(crate) fn new(link: &Link, execution: Execution, name_context: u64) -> Self {
        Self {
            names_partition: (lock_names(link, &execution.statement) == any_table()).into(),
            execution,
            name_context,
            may_have_failed: false,
        }
    }

    /// The same statement, as one that may use any table.
    pub(crate) fn on_any_table(self) -> Self {
        Self { names_partition: true.into(), ..self }
    }

    /// Whether its batch has failed. Its client may then have had no right to the rows that it names.
    pub(crate) fn may_have_failed(&self) -> bool {
        self.may_have_failed
    }

    /// Finds out whether it has named a partition, if that is still open. Returns whether it was.
    pub(crate) async fn check_partitions(&self, resource: &Resource) -> bool {
        if self.names_partition.get().is_some() {
            return false;
        }
        let known = || has_used_partition(resource, &self.execution.statement);
        if known().is_none() {
            resource.backend.refresh_side_effects().await;
        }
        self.names_partition.get_or_init(|| known().unwrap_or(true));
        true
    }
}

fn has_used_partition(resource: &Resource, statement: &Statement) -> Option<bool> {
    backend_of(resource).partition_names().were_used(statement.plan.table_names())
}

/// The names that a statement's tables may have in lock keys. The rows of a partition are locked under the name of its root.
pub(crate) fn lock_names<'s>(link: &Link, statement: &'s Statement) -> &'s [String] {
    let names = statement.plan.table_names();
    if backend_of(&link.resource).partition_names().has_any(names) { any_table() } else { names }
}

/// The session's state when a read is sent.
#[derive(Clone, Copy)]
pub(crate) struct ReadContext {
    pub xid: Option<Xid>,
    pub name_context: u64,
}

enum BoundValues {
    /// The statement came in a simple Query.
    None,
    /// The place of its Bind message in [`SpeculativeReads::binds`].
    Relayed(Range<usize>),
    Intercepted(Arc<Bind>),
}

impl ReadStatement for LoggedStatement {
    fn table_names(&self) -> &[String] {
        match self.names_partition.get() {
            Some(false) => self.execution.statement.plan.table_names(),
            Some(true) | None => any_table(),
        }
    }

    fn may_say(&self, word: &str) -> bool {
        mentions(self.execution.statement.text.as_bytes(), word.as_bytes())
    }

    fn shown(&self) -> String {
        truncate(self.execution.statement.plan.shape().text.clone())
    }
}

impl SpeculativeReads {
    /// `level` is the session's `default_transaction_isolation`.
    pub(crate) fn new(isolation: Isolation, level: &str) -> Self {
        Self {
            log: ReadLog::default(),
            isolation,
            may_keep_snapshot: matches!(level, "repeatable read" | "serializable"),
            may_be_serializable: level == "serializable",
            may_hold_session_locks: false,
            running: Vec::new(),
            binds: Vec::new(),
            relayed: Recording::default(),
        }
    }

    pub(crate) fn isolation(&self) -> Isolation {
        self.isolation
    }

    pub(crate) fn may_keep_snapshot(&self) -> bool {
        self.may_keep_snapshot
    }

    pub(crate) fn may_be_serializable(&self) -> bool {
        self.may_be_serializable
    }

    pub(crate) fn may_hold_session_locks(&self) -> bool {
        self.may_hold_session_locks
    }

    /// A query has returned `atone.isolation` for the latest statement. Fails if the value is invalid.
    pub(crate) fn isolation_read(
        &mut self,
        default: Isolation,
        value: Option<&str>,
    ) -> Result<(), ClientError> {
        self.isolation = Isolation::parse(ISOLATION, value)
            .map_err(|why| ClientError::invalid_value(&why))?
            .unwrap_or(default);
        if !self.isolation.makes_dependencies() {
            self.running.clear();
        }
        Ok(())
    }

    /// Follows what a statement may do to the isolation level and the advisory locks. `values` are its parameters.
    pub(crate) fn statement_sent(&mut self, statement: &Statement, values: &[u8]) {
        let traits = &statement.plan.traits;
        if traits.may_set_level {
            let says = |word: &[u8]| mentions(statement.text.as_bytes(), word) || mentions(values, word);
            self.may_be_serializable |= says(b"SERIALIZABLE");
            self.may_keep_snapshot |= self.may_be_serializable || says(b"REPEATABLE");
        }
        self.may_hold_session_locks |=
            traits.takes_advisory_locks && mentions(statement.text.as_bytes(), b"advisory_lock");
    }

    /// Whether a global transaction's read is running.
    pub(crate) fn has_running_global_read(&self) -> bool {
        self.running.iter().any(|read| read.is_global)
    }

    /// Whether a commit must check the transaction's reads.
    pub(crate) fn concerns_commit(&self, xid: Option<Xid>) -> bool {
        !self.running.is_empty() || self.log.concerns_commit(xid)
    }

    /// The relay forwards a read. `bind` is the body of its Bind message, unless it came in a simple Query. For an EXECUTE, its
    /// `arguments` count instead.
    pub(crate) fn read_relayed(
        &mut self,
        link: &Link,
        ReadContext { xid, name_context }: ReadContext,
        statement: &Arc<Statement>,
        bind: Option<&[u8]>,
        arguments: Option<Arc<Bind>>,
        batches_ahead: usize,
    ) {
        let values = match (arguments, bind) {
            (Some(arguments), _) => BoundValues::Intercepted(arguments),
            (None, Some(body)) => {
                self.binds.extend_from_slice(body);
                BoundValues::Relayed(self.binds.len() - body.len()..self.binds.len())
            }
            (None, None) => BoundValues::None,
        };
        let coverage = if self.may_be_serializable { Coverage::AllTables } else { Coverage::Loads };
        let started =
            self.log.read_begins(link.resource.undecided.view(), xid, coverage, self.may_keep_snapshot);
        self.running.push(Running {
            statement: statement.clone(),
            values,
            started,
            is_global: xid.is_some(),
            name_context,
            reply: ReplyPlace::Relayed { batches_ahead },
            may_have_failed: false,
        });
    }

    /// An intercepted read, or a write that reads other rows, is about to be queued.
    pub(crate) fn read_queued(
        &mut self,
        link: &Link,
        ReadContext { xid, name_context }: ReadContext,
        execution: &Execution,
        coverage: Coverage,
    ) {
        self.running.push(Running {
            statement: execution.statement.clone(),
            values: BoundValues::Intercepted(execution.bind.clone()),
            started: self.log.read_begins(
                link.resource.undecided.view(),
                xid,
                coverage,
                self.may_keep_snapshot,
            ),
            is_global: xid.is_some(),
            name_context,
            reply: ReplyPlace::Buffered { writes: link.client.writes() },
            may_have_failed: false,
        });
    }

    /// A statement of the oldest unanswered batch has failed.
    pub(crate) fn batch_failed(&mut self) {
        for read in self.running.iter_mut().filter(|read| read.is_in_oldest_batch()) {
            read.may_have_failed = true;
        }
    }

    /// The oldest unanswered batch will run again, and its client gets none of this reply.
    pub(crate) fn batch_discarded(&mut self) {
        self.running.retain(|read| !read.is_in_oldest_batch());
    }

    /// The relay passes these bytes of the server on. `ends_message`: they end with a whole message.
    pub(crate) fn reply_relayed(&mut self, link: &Link, bytes: &[u8], ends_message: bool) {
        if self.running.is_empty() {
            self.relayed.clear();
            if !ends_message {
                self.relayed.cut();
            }
            return;
        }
        let view = link.resource.undecided.view();
        let may_have_shown = |view: &Database| {
            self.running
                .iter()
                .any(|read| read.started.may_have_shown(view, || lock_names(link, &read.statement)))
        };
        self.relayed.add(bytes, || {
            if view.peek(may_have_shown) == Some(false) { Recording::SHORT } else { Recording::LONG }
        });
    }

    /// The server has answered the oldest batch, or all of it that it has got so far.
    pub(crate) fn batch_answered(&mut self, link: &Link) {
        self.log_answered(link, Running::is_in_oldest_batch);
        for read in &mut self.running {
            if let ReplyPlace::Relayed { batches_ahead } = &mut read.reply {
                *batches_ahead -= 1;
            }
        }
    }

    /// The session leaves the relay, which has had all its replies.
    pub(crate) fn relay_drained(&mut self, link: &Link) {
        self.log_answered(link, |read| matches!(read.reply, ReplyPlace::Relayed { .. }));
    }

    fn log_answered(&mut self, link: &Link, is_answered: impl Fn(&Running) -> bool) {
        if self.running.is_empty() {
            return;
        }
        for Running { statement, values, started, name_context, reply, may_have_failed, .. } in
            self.running.extract_if(.., |read| is_answered(read))
        {
            let keep = || {
                let simple = Execution::simple(statement.clone());
                let execution = match values {
                    BoundValues::None => simple,
                    // The server rejects a malformed Bind, so its read has not run.
                    BoundValues::Relayed(place) => {
                        Execution { bind: Arc::new(Bind::read(&self.binds[place])?), ..simple }
                    }
                    BoundValues::Intercepted(bind) => Execution { bind, ..simple },
                };
                let names_partition =
                    has_used_partition(&link.resource, &statement).map_or_else(OnceLock::new, OnceLock::from);
                Some(LoggedStatement { execution, name_context, names_partition, may_have_failed })
            };
            let output = match reply {
                _ if statement.plan.has_sources() => ReadOutput::Write,
                ReplyPlace::Relayed { .. } => ReadOutput::Reply(self.relayed.recorded()),
                ReplyPlace::Buffered { writes } if writes == link.client.writes() => {
                    ReadOutput::Reply(Recorded::Whole(&link.reply.bytes))
                }
                ReplyPlace::Buffered { .. } => ReadOutput::Reply(Recorded::Start(&[])),
            };
            // A failed batch may have returned rows before its error, and the transaction can go on from a savepoint.
            if may_have_failed
                && !matches!(output, ReadOutput::Reply(reply) if !reply.is_whole() || has_result(reply.bytes()))
            {
                continue;
            }
            self.log.read_ended(
                link.resource.undecided.view(),
                started,
                self.isolation,
                output,
                || match has_used_partition(&link.resource, &statement) {
                    Some(false) => statement.plan.table_names(),
                    Some(true) | None => any_table(),
                },
                keep,
            );
        }
        self.relayed.clear();
        if self.running.is_empty() {
            self.binds.clear();
            self.binds.shrink_to(KEPT_CAPACITY);
        }
    }
}
