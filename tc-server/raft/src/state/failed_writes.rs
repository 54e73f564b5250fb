//! The failed writes of transactions. While one has not been repeated, a commit rolls back.
//!
//! A *failed write* is a statement that got an error which only Atone gives, such as the timeout of a wait for a global lock. An
//! application may swallow that error and commit the rest of its work. The write is *repeated* once the same statement has
//! committed on the same database. `atone_protocol::failed_writes` says which failures are recorded.

use super::{Branch, Effects, EventKind, Key, Kind, Reply, State};
use atone_protocol::failed_writes::{Cause, FailedWrite, MAX_WRITES, WritesCommitted, WritesFailed};
use atone_protocol::{TxStatus, Xid};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The failed writes by transaction. No list is empty.
///
/// Each write comes with the sequence number of the first branch that can repeat it. Branches are numbered as they register, and
/// only one that registers after the failure counts.
pub type FailedWrites = BTreeMap<Xid, Vec<(FailedWrite, u64)>>;

fn describe(FailedWrite { resource, statement, cause, .. }: &FailedWrite) -> String {
    format!("a write on {resource} failed ({}) and was not repeated: {statement}", cause.as_str())
}

impl State {
    /// The writes that have not been repeated. After a rollback, only one of each cause is retained.
    pub fn failed_writes(&self, xid: Xid) -> impl Iterator<Item = &FailedWrite> + Clone {
        self.failed_writes.get(&xid).into_iter().flatten().map(|(write, _)| write)
    }

    /// Whether the transaction is wholly undone, and a new attempt may get further. That is so if it has failed through another
    /// transaction: by a lock conflict, or by reading a change that was undone. A refused statement would only be refused again.
    /// After a rollback, `dependencies` has only the undone writers whose changes the transaction has read.
    pub fn is_retryable(&self, xid: Xid) -> bool {
        let mut causes = self.failed_writes(xid).map(|write| write.cause);
        self.transaction(xid).is_some_and(|tx| tx.status() == TxStatus::RolledBack)
            && (causes.clone().any(Cause::is_contention) || !self.dependencies(xid).is_empty())
            && causes.all(|cause| cause != Cause::Refused)
    }

    /// Why the transaction cannot commit now, if a failed write is the reason.
    pub(super) fn unrepeated(&self, xid: Xid) -> Option<String> {
        self.failed_writes(xid).next().map(describe)
    }

    /// Records failed writes, and marks their branch as failed if they had one.
    pub(super) fn writes_failed(&mut self, failed: WritesFailed, effects: &mut Effects) -> Reply {
        let WritesFailed { xid, branch, writes } = failed;
        let Some(tx) = self.transaction(xid) else { return self.ended(xid) };

        // Nothing is recorded after the decision, or for a saga. A saga's step is called again, or fails, as a whole.
        let is_tracked = tx.decision.is_none() && tx.saga_steps().next().is_none();

        // `next` is the sequence number that the next branch will get. Only that branch or a later one can repeat these writes.
        let next = tx.next_sequence;
        if let Some(branch) = branch {
            // If the writes are recorded here, the failed branch does not make the transaction rollback-only.
            let reply = self.failed(xid, branch, is_tracked && !writes.is_empty(), effects);
            if reply != Reply::Done {
                return reply;
            }
        }

        if !is_tracked {
            return Reply::Done;
        }

        // Only the first new write gets a timeline event. A write that has failed again needs a later branch to repeat it.
        let mut is_first = true;
        for write in writes {
            let known = self.failed_writes.entry(xid).or_default();
            if let Some((_, first)) = known.iter_mut().find(|(known, _)| *known == write) {
                *first = next;
                continue;
            }
            let reason = describe(&write);

            // A write that cannot be recorded could not be seen to be repeated, so the transaction must not commit.
            if known.len() >= MAX_WRITES {
                return self.set_rollback_only(xid, reason);
            }
            if is_first && let Some(tx) = self.transactions.get_mut(&xid) {
                is_first = false;
                let detail = format!("{} on {}: {}", write.cause.as_str(), write.resource, write.statement);
                Arc::make_mut(tx).record_event(self.clock, EventKind::Failed, None, &detail);
            }
            known.push((write, next));
        }
        Reply::Done
    }

    /// Removes the failed writes that these committed ones repeat. If a failed write names the key that it waited for, the
    /// transaction must also have locked that key. A loop sends one statement for many rows, so its success on another row is no
    /// repetition.
    pub(super) fn writes_repeated(&mut self, committed: &WritesCommitted) -> Reply {
        let WritesCommitted { xid, branch, resource, writes } = committed;
        let (Some(tx), Some(failed)) = (self.transactions.get(xid), self.failed_writes.get_mut(xid)) else {
            return Reply::Done;
        };

        // `needs` says that a branch holds the key, in either mode. An XA branch has no keys, so it counts as having locked any
        // row of its database.
        let has_locked = |key: Key| {
            let locks = |branch: &Branch| branch.kind == Kind::Xa || branch.needs(&key);
            tx.registered().any(|(_, branch)| branch.resource == *resource && locks(branch))
        };

        // The report of an earlier branch may come late, through another proxy, so the branch's sequence number is compared.
        // Writes that needed no branch get `u64::MAX`, and always pass that test. Those of an unknown branch get 0, and never
        // do.
        let sequence = branch.map_or(u64::MAX, |id| tx.branch(id).map_or(0, |branch| branch.sequence));
        let is_repeated = |(write, first): &(FailedWrite, u64)| {
            write.resource == *resource
                && sequence >= *first
                && writes.contains(&write.id)
                && write.key.clone().map(Key::from).is_none_or(has_locked)
        };

        // After the decision the list stays as it is, because `is_retryable` reads it.
        failed.retain(|write| tx.decision.is_some() || !is_repeated(write));
        if failed.is_empty() {
            self.failed_writes.remove(xid);
        }
        Reply::Done
    }

    /// Keeps one failed write of each cause. [`Self::is_retryable`] needs no more, and a finished transaction is retained for
    /// long.
    pub(super) fn shrink_failed_writes(&mut self, xid: Xid) {
        let Some(failed) = self.failed_writes.get_mut(&xid) else { return };
        failed.sort_by_key(|(write, _)| write.cause as u8);
        failed.dedup_by_key(|(write, _)| write.cause);
    }
}
