//! Which sessions ran a transaction, and how long it waited for locks.
//!
//! This is kept in the leader's memory, so that it costs a commit no log write. The origins of a transaction that
//! is blocked or slow are copied to the log afterwards, because an operator may need them after a failover.
//!
//! An `Origin` describes one session: its account, client, proxy and first statements.
//!
//! Two kinds of branches have no session, because the coordinator calls an HTTP service for them. A *TCC branch* (try, confirm,
//! cancel) gets a Confirm or a Cancel after the decision. A *saga step* gets its action, and a Compensate after a rollback. The
//! record counts the attempts at those calls.
//!
//! The *trace exporter* sends each finished transaction, with its record, to an OpenTelemetry collector.

use atone_protocol::activity::Origin;
use atone_protocol::targets::Operation;
use atone_protocol::{BranchId, TxStatus, Xid};
use atone_tc_server_raft::state::{Branch, Entry, Millis, State, Transaction};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The approximate memory for all records. Beyond it, the oldest are dropped.
const MAX_BYTES: usize = 32 << 20;
/// The approximate size of an entry without its texts.
const OVERHEAD: usize = 400;
/// The most branches, and the most waits, that are recorded for one transaction.
const MAX_PER_TRANSACTION: usize = 100;
/// An unfinished transaction of this age has its origins logged.
const SLOW_MS: u64 = 2_000;
/// The most origins that are logged at once.
const MAX_LOGGED: usize = 200;

/// What the leader knows of a transaction beyond the replicated state.
#[derive(Debug, Clone, Default)]
pub struct Record {
    /// The session that began it.
    pub begun_by: Option<Arc<Origin>>,
    /// The transaction's branches that a proxy has described.
    pub branches: Vec<BranchRun>,
    /// The transaction's finished waits for global locks.
    pub waits: Vec<PastWait>,
    /// The coordinator's calls to the services of its TCC branches and saga steps.
    pub calls: BTreeMap<BranchId, Attempts>,
    /// The transaction has been handed to the trace exporter.
    pub(super) exported: bool,
    /// Its approximate size, which counts towards `MAX_BYTES`.
    bytes: usize,
}

/// A branch from its first write to its local commit.
#[derive(Debug, Clone)]
pub struct BranchRun {
    pub id: BranchId,
    pub origin: Arc<Origin>,
    pub started_at: Millis,
    pub ended_at: Millis,
}

/// The attempts at the latest operation of a TCC branch or saga step, such as its Confirm or Compensate.
#[derive(Debug, Clone)]
pub struct Attempts {
    pub operation: Operation,
    pub count: u32,
    /// Why the last one that failed did so. Empty if none has.
    pub error: String,
}

/// A finished wait for a global lock.
#[derive(Debug, Clone)]
pub struct PastWait {
    pub resource: String,
    pub table: String,
    pub key: String,
    pub started_at: Millis,
    pub ended_at: Millis,
}

impl Record {
    /// A branch's run, if this leader has seen it.
    pub fn run(&self, id: BranchId) -> Option<&BranchRun> {
        self.branches.iter().find(|run| run.id == id)
    }

    /// A branch's origin, from the log or from memory.
    pub fn origin<'a>(&'a self, id: BranchId, branch: &'a Branch) -> Option<&'a Origin> {
        branch.origin.as_deref().or_else(|| Some(&self.run(id)?.origin))
    }

    /// All known origins of the transaction, starting with its begin.
    pub fn origins<'a>(&'a self, tx: &'a Transaction) -> impl Iterator<Item = &'a Origin> {
        let logged = tx.branches.values().filter_map(|branch| branch.origin.as_deref());
        self.begun_by.as_deref().into_iter().chain(self.branches.iter().map(|run| &*run.origin)).chain(logged)
    }
}

/// The records of recent transactions.
#[derive(Debug, Default)]
pub struct Origins {
    records: BTreeMap<Xid, Record>,
    bytes: usize,
}

impl Origins {
    /// A transaction's record. It is empty if nothing is known.
    pub fn of(&self, xid: Xid) -> &Record {
        static NONE: Record = Record {
            begun_by: None,
            branches: Vec::new(),
            waits: Vec::new(),
            calls: BTreeMap::new(),
            exported: false,
            bytes: 0,
        };
        self.records.get(&xid).unwrap_or(&NONE)
    }

    /// The record of a transaction, which is created if necessary. It is charged for one more entry with `bytes` of text. The
    /// oldest records are dropped first if the memory is used up.
    pub(super) fn grow(&mut self, xid: Xid, bytes: usize) -> &mut Record {
        while self.bytes > MAX_BYTES
            && let Some((_, oldest)) = self.records.pop_first()
        {
            self.bytes -= oldest.bytes;
        }
        let record = self.records.entry(xid).or_default();
        record.bytes += OVERHEAD + bytes;
        self.bytes += OVERHEAD + bytes;
        record
    }

    pub(super) fn add_begin(&mut self, xid: Xid, origin: Origin) {
        if self.of(xid).begun_by.is_none() {
            let bytes = size(&origin);
            self.grow(xid, bytes).begun_by = Some(Arc::new(origin));
        }
    }

    pub(super) fn add_branch(&mut self, xid: Xid, run: BranchRun) {
        if self.of(xid).branches.len() < MAX_PER_TRANSACTION {
            self.grow(xid, size(&run.origin)).branches.push(run);
        }
    }

    pub(super) fn add_wait(&mut self, xid: Xid, wait: PastWait) {
        if self.of(xid).waits.len() < MAX_PER_TRANSACTION {
            self.grow(xid, wait.table.len() + wait.key.len()).waits.push(wait);
        }
    }

    /// Counts one call, with its `error` if it has failed. The count starts again when the branch's operation changes.
    pub(super) fn add_attempt(
        &mut self,
        xid: Xid,
        branch: BranchId,
        operation: Operation,
        error: Option<&str>,
    ) {
        let first = Attempts { operation, count: 0, error: String::new() };
        if self.of(xid).calls.get(&branch).is_none_or(|known| known.operation != operation) {
            self.grow(xid, 0).calls.insert(branch, first);
        }
        if let Some(attempts) = self.records.get_mut(&xid).and_then(|record| record.calls.get_mut(&branch)) {
            attempts.count = attempts.count.saturating_add(1);
            error.iter().for_each(|error| attempts.error = error.chars().take(256).collect());
        }
    }

    /// The entries that copy the origins of blocked and slow transactions to the log.
    pub(super) fn to_log(&self, state: &State, now: Millis) -> Vec<Entry> {
        // `active` are the undecided transactions. `unfinished` are the decided ones that still have branches to finish.
        let open = state.unfinished().chain(state.active());
        let slow = open.filter(|(_, tx)| tx.begun_at + SLOW_MS <= now || tx.status() == TxStatus::Blocked);
        let entries = slow.flat_map(|(xid, tx)| {
            let unlogged = |run: &&BranchRun| tx.branches.get(&run.id).is_some_and(|b| b.origin.is_none());
            let entry =
                move |run: &BranchRun| Entry::Origin { xid, branch: run.id, origin: run.origin.clone() };
            self.of(xid).branches.iter().filter(unlogged).map(entry)
        });
        entries.take(MAX_LOGGED).collect()
    }
}

/// The bytes of an origin's texts.
fn size(origin: &Origin) -> usize {
    let texts = [&origin.account, &origin.client, &origin.proxy, &origin.traceparent];
    texts.into_iter().chain(&origin.statements).map(String::len).sum()
}

/// A finished transaction, for the trace exporter.
pub struct Finished {
    pub xid: Xid,
    pub transaction: Transaction,
    pub record: Record,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_records_make_room() {
        let mut origins = Origins::default();
        let origin = Origin { statements: vec!["x".repeat(1 << 20)], ..Origin::default() };
        (1..=40).for_each(|number| origins.add_begin(Xid::from_u128(number), origin.clone()));
        assert!(
            origins.of(Xid::from_u128(1)).begun_by.is_none()
                && origins.of(Xid::from_u128(40)).begun_by.is_some()
        );
        assert!(origins.bytes <= MAX_BYTES + (2 << 20));
    }
}
