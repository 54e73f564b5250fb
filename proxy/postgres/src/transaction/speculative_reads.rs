//! What a session remembers of its plain reads, so that no write rests on a row that is then undone.
//!
//! A read is *running* from its Bind or Query until the ReadyForQuery of its batch. It then goes to the [`ReadLog`], which drops it
//! unless its tables have had undecided rows meanwhile.

use crate::statement::{Execution, ISOLATION, Statement};
use atone_protocol::{Xid, activity::truncate, client::DatabaseView};
use atone_proxy_base::{
    config::Isolation,
    wire::{postgres::Bind, text::mentions},
};
use atone_proxy_txn::{
    ClientError, HasShape,
    isolation::speculative::{Coverage, ReadLog, ReadStatement, StartedRead},
};
use std::{ops::Range, sync::Arc};

/// The buffer for the Bind messages of running reads is freed if it has grown beyond this.
const KEPT_CAPACITY: usize = 16 << 10;

/// A session's state for speculative reads.
pub struct SpeculativeReads {
    pub log: ReadLog<Execution>,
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
}

struct Running {
    statement: Arc<Statement>,
    values: BoundValues,
    started: StartedRead,
    is_global: bool,
    /// For a relayed read: how many batches before its own are not answered yet.
    batches_ahead: Option<usize>,
}

enum BoundValues {
    /// The statement came in a simple Query.
    None,
    /// The place of its Bind message in [`SpeculativeReads::binds`].
    Relayed(Range<usize>),
    Intercepted(Arc<Bind>),
}

/// How a batch has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BatchEnd {
    /// The batch's transaction goes on.
    InTransaction,
    /// The batch's transaction has ended with it.
    Idle,
}

impl ReadStatement for Execution {
    fn table_names(&self) -> &[String] {
        self.statement.plan.table_names()
    }

    fn shown(&self) -> String {
        truncate(self.statement.plan.shape().text.clone())
    }
}

impl SpeculativeReads {
    /// `level` is the session's `default_transaction_isolation`.
    pub fn new(isolation: Isolation, level: &str) -> Self {
        Self {
            log: ReadLog::default(),
            isolation,
            may_keep_snapshot: matches!(level, "repeatable read" | "serializable"),
            may_be_serializable: level == "serializable",
            may_hold_session_locks: false,
            running: Vec::new(),
            binds: Vec::new(),
        }
    }

    pub fn isolation(&self) -> Isolation {
        self.isolation
    }

    pub fn may_keep_snapshot(&self) -> bool {
        self.may_keep_snapshot
    }

    pub fn may_be_serializable(&self) -> bool {
        self.may_be_serializable
    }

    pub fn may_hold_session_locks(&self) -> bool {
        self.may_hold_session_locks
    }

    /// A query has returned `atone.isolation` for the latest statement. Fails if the value is invalid.
    pub fn isolation_read(&mut self, default: Isolation, value: Option<&str>) -> Result<(), ClientError> {
        self.isolation = Isolation::parse(ISOLATION, value)
            .map_err(|why| ClientError::invalid_value(&why))?
            .unwrap_or(default);
        if self.isolation != Isolation::ReadSpeculative {
            self.running.clear();
        }
        Ok(())
    }

    /// Follows what a statement may do to the isolation level and the advisory locks. `values` are its parameters.
    pub fn statement_sent(&mut self, statement: &Statement, values: &[u8]) {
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
    pub fn has_running_global_read(&self) -> bool {
        self.running.iter().any(|read| read.is_global)
    }

    /// Whether a commit must check the transaction's reads.
    pub fn concerns_commit(&self) -> bool {
        !self.running.is_empty() || self.log.concerns_commit()
    }

    /// The relay forwards a read. `bind` is the body of its Bind message, unless it came in a simple Query.
    pub fn read_relayed(
        &mut self,
        view: &DatabaseView,
        xid: Option<Xid>,
        statement: &Arc<Statement>,
        bind: Option<&[u8]>,
        batches_ahead: usize,
    ) {
        let values = bind.map_or(BoundValues::None, |body| {
            self.binds.extend_from_slice(body);
            BoundValues::Relayed(self.binds.len() - body.len()..self.binds.len())
        });
        let coverage =
            if self.may_be_serializable { Coverage::AllTables } else { Coverage::RestrictedTables };
        let started = self.log.read_begins(view, xid, coverage, self.may_keep_snapshot);
        self.running.push(Running {
            statement: statement.clone(),
            values,
            started,
            is_global: xid.is_some(),
            batches_ahead: Some(batches_ahead),
        });
    }

    /// An intercepted read, or a write that reads other rows, is about to be queued.
    pub fn read_queued(
        &mut self,
        view: &DatabaseView,
        xid: Option<Xid>,
        execution: &Execution,
        coverage: Coverage,
    ) {
        self.running.push(Running {
            statement: execution.statement.clone(),
            values: BoundValues::Intercepted(execution.bind.clone()),
            started: self.log.read_begins(view, xid, coverage, self.may_keep_snapshot),
            is_global: xid.is_some(),
            batches_ahead: None,
        });
    }

    /// A statement of the oldest unanswered batch has failed. Its client may have had no right to the rows that it names.
    pub fn batch_failed(&mut self) {
        self.running.retain(|read| read.batches_ahead.is_some_and(|ahead| ahead > 0));
    }

    /// The server has answered the oldest batch, or all of it that it has got so far.
    pub fn batch_answered(&mut self, view: &DatabaseView, end: BatchEnd) {
        self.log_answered(view, end, |read| read.batches_ahead.is_none_or(|ahead| ahead == 0));
        for read in &mut self.running {
            read.batches_ahead = read.batches_ahead.map(|ahead| ahead - 1);
        }
    }

    /// The session leaves the relay, which has had all its replies.
    pub fn relay_drained(&mut self, view: &DatabaseView) {
        self.log_answered(view, BatchEnd::InTransaction, |read| read.batches_ahead.is_some());
    }

    fn log_answered(&mut self, view: &DatabaseView, end: BatchEnd, is_answered: impl Fn(&Running) -> bool) {
        if self.running.is_empty() {
            return;
        }
        for Running { statement, values, started, .. } in
            self.running.extract_if(.., |read| is_answered(read))
        {
            let keep = || {
                let simple = Execution::simple(statement.clone());
                Some(match values {
                    BoundValues::None => simple,
                    BoundValues::Relayed(place) => {
                        Execution { bind: Arc::new(Bind::read(&self.binds[place])?), ..simple }
                    }
                    BoundValues::Intercepted(bind) => Execution { bind, ..simple },
                })
            };
            let is_autocommit = end == BatchEnd::Idle && statement.plan.traits.is_plain_read;
            self.log.read_ended(view, started, is_autocommit, || statement.plan.table_names(), keep);
        }
        if self.running.is_empty() {
            self.binds.clear();
            self.binds.shrink_to(KEPT_CAPACITY);
        }
    }
}
