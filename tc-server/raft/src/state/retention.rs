//! How long finished transactions are kept, and in which form.
//!
//! 1. The newest few thousand stay as they are, because the leader still works with them.
//! 2. Older ones move to the [archive](super::archive). They stay there for an hour, or until the archive exceeds its budget.
//! 3. After that only the outcome remains, until no late message about the transaction can arrive.
//!
//! The *outcome* is whether the transaction has committed. An xid is past the *horizon* once it is `HORIZON_MS` old, and so too
//! old to have a branch that is still running.
//!
//! The state's `forgotten` is the begin time of the newest xid that was dropped. It keeps a dropped xid from beginning again. The
//! state's `expiries` lists the finished transactions of stage 1, by the time at which their retention ends.
//!
//! All of this happens when the entry `Tick` is applied. The leader proposes one when something is due.

use super::archive::{Archive, Archived, CommittedRows, Header, Record};
use super::seata::BRIEF_RETENTION_MS;
use super::{Decision, Effects, HORIZON_MS, Key, Keys, MAX_FINISHED, Millis, State, Transaction};
use atone_protocol::{DEFAULT_RETENTION_MIB, EXISTENCE, Xid};
use serde::{Deserialize, Serialize};
use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

/// How many finished transactions stay outside the archive.
const RECENT: usize = 5_000;
/// A tick is due only once this many more have finished, so that one log write archives many.
const ARCHIVE_BATCH: usize = 500;
/// The most lock keys that are kept of a committed branch. Each names a row that it has written, so they are called its *rows*.
const MAX_ROWS: usize = 16;

/// What is retained of finished transactions beyond [`State::transaction`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Retention {
    /// The most memory for the archive. `None` means the default.
    pub(super) budget_mib: Option<u32>,
    pub(super) archive: Archive,
    /// The first lock keys of the committed transactions that are not archived yet. See `keep_rows`.
    pub(super) rows: BTreeMap<Xid, CommittedRows>,
}

impl Retention {
    /// Keeps the first keys of each branch of a transaction that commits, before it releases them. If a database later loses that
    /// commit, they tell an operator which rows it had written. Two kinds of key stand for no written row: a *fence* covers a
    /// whole table, and an *existence lock* protects a value that foreign keys reference. The branches of clients of Seata,
    /// another transaction system, are left out.
    pub(super) fn keep_rows(&mut self, xid: Xid, tx: &Transaction) {
        let is_written = |key: &&Key| !key.is_fence() && !key.index().starts_with(EXISTENCE);
        let mut rows = CommittedRows::new();
        for (id, branch) in tx.registered().filter(|(_, branch)| branch.seata().is_none()) {
            let keys = Vec::from_iter(branch.every_key().filter(is_written).take(MAX_ROWS).cloned());
            if !keys.is_empty() {
                rows.push((id, Keys::new(keys)));
            }
        }
        if !rows.is_empty() {
            self.rows.insert(xid, rows);
        }
    }
}

/// Whether the xid is too old to have a live branch.
fn is_past_horizon(xid: Xid, now: Millis) -> bool {
    xid.begun_ms().saturating_add(HORIZON_MS) < now
}

impl State {
    /// The archive's memory budget in MiB.
    pub fn retention_mib(&self) -> u32 {
        self.retention.budget_mib.unwrap_or(DEFAULT_RETENTION_MIB)
    }

    /// The memory that the archived transactions take.
    pub fn archived_bytes(&self) -> u64 {
        self.retention.archive.bytes()
    }

    /// A transaction in full, even if it is archived.
    pub fn retained(&self, xid: Xid) -> Option<Cow<'_, Transaction>> {
        match self.transaction(xid) {
            Some(tx) => Some(Cow::Borrowed(tx)),
            None => Some(Cow::Owned(self.retention.archive.get(xid)?.decode().transaction)),
        }
    }

    /// The retained transactions with a lower xid, newest first.
    pub fn retained_before(&self, xid: Xid) -> impl Iterator<Item = (Xid, Cow<'_, Transaction>)> {
        // Merge the unencoded transactions and the archive. Both are sorted by xid.
        let mut recent = self.transactions.range(..xid).rev().peekable();
        let archived = self.retention.archive.within(Xid::from_u128(0)..=xid).rev();
        let mut archived = archived.filter(move |(other, _)| *other != xid).peekable();
        std::iter::from_fn(move || {
            if recent.peek().map(|(xid, _)| **xid) > archived.peek().map(|(xid, _)| *xid) {
                recent.next().map(|(xid, tx)| (*xid, Cow::Borrowed(tx.as_ref())))
            } else {
                archived.next().map(|(xid, record)| (xid, Cow::Owned(record.decode().transaction)))
            }
        })
    }

    /// Whether a transaction has committed, if it is archived or only its outcome remains.
    pub(super) fn past_outcome(&self, xid: Xid) -> Option<bool> {
        match self.retention.archive.get(xid).map(Record::header) {
            Some(header) => Some(header.committed_at.is_some()),
            None => self.outcomes.committed(xid),
        }
    }

    /// Whether [`Self::apply_retention`] has enough to do at `now`.
    pub(super) fn is_retention_due(&self, now: Millis) -> bool {
        self.next_to_forget(now).is_some()
            || self.has_archive() && self.expiries.len() > RECENT + ARCHIVE_BATCH
            || self.next_archived_to_forget(now).is_some()
            || self.next_outcome_to_forget(now).is_some()
    }

    /// Moves finished transactions on to their next form.
    pub(super) fn apply_retention(&mut self, effects: &mut Effects) {
        // Archive all but the newest. A log of an old format has no archive.
        while self.has_archive()
            && self.expiries.len() > RECENT
            && let Some((forget_at, xid)) = self.expiries.first().copied()
        {
            let Some(finished) = self.take_finished(xid, forget_at, effects) else { continue };

            // A transaction whose retention is about to end is not worth encoding.
            if forget_at <= self.clock.saturating_add(BRIEF_RETENTION_MS) {
                self.reduce_to_outcome(xid, &finished.transaction);
            } else {
                self.retention.archive.insert(xid, finished);
            }
        }

        // Reduce those whose time or space has run out.
        while let Some((forget_at, xid)) = self.next_to_forget(self.clock) {
            if let Some(finished) = self.take_finished(xid, forget_at, effects) {
                self.reduce_to_outcome(xid, &finished.transaction);
            }
        }
        while let Some(xid) = self.next_archived_to_forget(self.clock)
            && let Some(archived) = self.retention.archive.remove(xid)
        {
            self.reduce_to_outcome(xid, &archived.transaction);
        }

        // Drop the outcomes that nobody can ask for any more.
        while let Some(xid) = self.next_outcome_to_forget(self.clock) {
            self.outcomes.remove_oldest();
            self.forgotten = self.forgotten.max(xid.begun_ms());
        }
    }

    /// Takes a transaction back from the archive, so that it can change again. That is needed if a database has lost its phase
    /// two, which must then run again.
    pub(super) fn unarchive(&mut self, xid: Xid) {
        let Some(Archived { header, mut transaction, rows }) = self.retention.archive.remove(xid) else {
            return;
        };

        // A *saga* is a transaction that consists of calls to services, and may have an id. That id has moved to the list of
        // ended sagas when the transaction was archived, and stays there.
        transaction.saga = None;
        self.transactions.insert(xid, Arc::new(transaction));
        self.expiries.insert((header.forget_at, xid));
        self.retention.rows.insert(xid, rows);
    }

    /// Removes a finished transaction from all maps that hold it unencoded.
    fn take_finished(&mut self, xid: Xid, forget_at: Millis, effects: &mut Effects) -> Option<Archived> {
        self.expiries.remove(&(forget_at, xid));
        self.failed_writes.remove(&xid);
        self.dependencies.remove(&xid);
        effects.forgotten.push(xid);
        let rows = self.retention.rows.remove(&xid).unwrap_or_default();
        let transaction = Arc::unwrap_or_clone(self.transactions.remove(&xid)?);
        self.forget_saga(xid, &transaction);
        Some(Archived {
            header: Header { committed_at: transaction.committed_at(), forget_at },
            transaction,
            rows,
        })
    }

    /// Keeps only whether a transaction has committed, or nothing if it is past the horizon.
    fn reduce_to_outcome(&mut self, xid: Xid, tx: &Transaction) {
        // Note the commit's time, so that a later failover knows that its list of lost commits may be incomplete.
        self.forget_commit(xid, tx);
        if is_past_horizon(xid, self.clock) {
            self.forgotten = self.forgotten.max(xid.begun_ms());
        } else {
            self.outcomes.insert(xid, tx.decision == Some(Decision::Commit));
        }
    }

    /// The next transaction outside the archive whose time has run out, or for which there is no room. `MAX_FINISHED` matters
    /// only while the log has no archive.
    fn next_to_forget(&self, now: Millis) -> Option<(Millis, Xid)> {
        let (at, xid) = self.expiries.first().copied()?;
        (at <= now || self.expiries.len() > MAX_FINISHED).then_some((at, xid))
    }

    /// The oldest archived transaction, if its time has run out or the archive exceeds its budget.
    fn next_archived_to_forget(&self, now: Millis) -> Option<Xid> {
        let (xid, record) = self.retention.archive.iter().next()?;
        let is_over_budget = self.archived_bytes() > u64::from(self.retention_mib()) << 20;
        (is_over_budget || record.header().forget_at <= now).then_some(xid)
    }

    /// The oldest outcome, if it is past the horizon.
    fn next_outcome_to_forget(&self, now: Millis) -> Option<Xid> {
        self.outcomes.oldest().filter(|xid| is_past_horizon(*xid, now))
    }
}
