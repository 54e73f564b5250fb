//! The wait of a read at `read_committed`. A proxy buffers a result until the writers of its undecided rows are decided.
//!
//! The proxy finds those writers in its copy of the global locks, and learns their outcomes from it too. It waits here because
//! the leader has the wait-for graph. The wait ends when each writer has committed or been undone in these tables. It does not
//! begin at all if one has already ended so that the read must be repeated.
//!
//! A `CheckRead` names the writers, the database (`resource`) and the tables that were read. With `everything`, any table there
//! may have been read. `Answer::ReadChecked` only ends the wait. It does not say that the result is valid.
//!
//! A result is *void* if one of its writers was undone, or has committed other branches that the read may have missed. With
//! `holds_rows`, the reader holds row locks in its database, which an undo may need.

use crate::leader::{
    Leader,
    locks::{
        deadlock::WaitingRead,
        wait::{Connection, LockRequest, Party, WaitKind, Wakeup, conflict},
        waiters::MAX_WAITERS,
    },
};
use atone_protocol::messages::Answer;
use atone_protocol::reservations::{MAX_WAIT, MAX_WAIT_WITH_ROW_LOCKS};
use atone_protocol::{CheckRead, Refusal, TxStatus, Xid, failpoint};
use atone_tc_server_raft::state::{Branch, Decision, Key, Lock, State, Transaction};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum tables in one check.
const MAX_TABLES: usize = 10_000;

/// A waiting reader. Dropping it ends the wait.
struct WaitGuard {
    leader: Arc<Leader>,
    id: u64,
    /// The reader's node in the wait-for graph. `None` if it has neither an xid nor a known connection.
    who: Option<Party>,
    wakeup: Arc<Wakeup>,
    /// The transactions that were undecided when the check arrived.
    behind: BTreeSet<Xid>,
    /// The transactions whose changes wake the reader: those in `behind`, and its own.
    watched: BTreeSet<Xid>,
    /// A key of the first transaction in `behind`, by which operators see the wait.
    lock: Lock,
}

impl Drop for WaitGuard {
    fn drop(&mut self) {
        let mut memory = self.leader.memory();
        memory.readers.leave(&self.watched, self.id);
        if let Some(who) = &self.who {
            memory.waiters.graph.reader_stop_waiting(who, self.id);
        }
    }
}

/// The first exclusive key of `tx` in the tables that were read, if `tx` may still be undone.
fn obstacle<'t>(tx: &'t Transaction, check: &CheckRead) -> Option<&'t Key> {
    if matches!(tx.decision, Some(Decision::Commit)) {
        return None;
    }
    tx.branches.values().filter(|branch| branch.resource == check.resource).find_map(|branch| {
        match check.everything {
            true => branch.keys.first(),
            false => check.tables.iter().find_map(|table| branch.keys.first_of(table)),
        }
    })
}

/// Whether this writer has ended so that the read is void. A writer that has finished so long ago that the state no longer has
/// its branches counts as such.
fn has_invalidated(state: &State, xid: Xid, check: &CheckRead) -> bool {
    let Some(tx) = state.transaction(xid) else { return true };
    match tx.decision {
        None => false,
        // Its keys in these tables are released once they are undone.
        Some(Decision::Rollback(_)) => obstacle(tx, check).is_none(),
        // With several branches in this database, the read may have seen one and run before another had committed locally.
        Some(Decision::Commit) => {
            let is_here = |branch: &&Branch| branch.resource == check.resource && branch.registered_keys > 0;
            tx.branches.values().map(Box::as_ref).filter(is_here).count() > 1
        }
    }
}

/// The refusal for a reader whose own transaction is rolling back or rolled back, because its own changes may have been undone.
fn over(state: &State, check: &CheckRead) -> Option<Answer> {
    let own = state.transaction(check.xid?).filter(|own| own.decision.is_some())?;
    let status = own.status();
    // A committed transaction is not refused. Background work may inherit the xid through a request's trace context, and may
    // still read after that request has committed.
    if status == TxStatus::Committed {
        return None;
    }
    let reason = own.reason().to_owned();
    Some(Answer::Refused(Refusal::Finished { status, reason }))
}

/// The lock conflict that tells the reader which writer, and which of its keys, is in the way.
fn refusal(key: &Key, check: &CheckRead, xid: Xid, status: TxStatus) -> Refusal {
    conflict(&Lock { resource: check.resource.as_str().into(), key: key.to_lock_key() }, xid, status)
}

/// The transactions in `behind` whose changes to these tables may still be undone. The error is the conflict with one that the
/// reader must not wait for: its rollback is blocked, or its undo may need the reader's row locks. `in_time` says that the reader
/// may still wait. Without it, any such transaction is a conflict.
fn remaining(
    state: &State,
    check: &CheckRead,
    behind: &BTreeSet<Xid>,
    in_time: bool,
) -> Result<BTreeSet<Xid>, Box<Refusal>> {
    let mut left = BTreeSet::new();
    for xid in behind {
        let Some(tx) = state.transaction(*xid) else { continue };
        let Some(key) = obstacle(tx, check) else { continue };
        let waits = match tx.status() {
            TxStatus::Active => true,
            // Its undo may be waiting for the reader's row locks.
            TxStatus::RollingBack => !check.holds_rows,
            TxStatus::Blocked | TxStatus::Committed | TxStatus::RolledBack => false,
        };
        if !waits || !in_time {
            return Err(Box::new(refusal(key, check, *xid, tx.status())));
        }
        left.insert(*xid);
    }
    Ok(left)
}

impl Leader {
    /// Waits for the writers of a read. `linearize` first makes sure that this node has applied every acknowledged entry, so that
    /// the state is not older than what the proxy has seen.
    pub(in crate::leader) async fn check_read(self: &Arc<Self>, check: CheckRead) -> Answer {
        if check.tables.len() > MAX_TABLES {
            let why = format!("{} tables in one check exceed the limit of {MAX_TABLES}", check.tables.len());
            return Answer::Refused(Refusal::Invalid(why));
        }
        let deadline = Instant::now()
            + check.wait.min(if check.holds_rows { MAX_WAIT_WITH_ROW_LOCKS } else { MAX_WAIT });
        failpoint::reach("tc.before_check_read").await;
        if let Err(why) = self.node.linearize().await {
            return Answer::Unavailable(why);
        }
        let standing = match self.begin_to_wait(&check) {
            Ok(standing) => standing,
            Err(answer) => return *answer,
        };
        let connection = Connection::new(&*check.resource, check.session);
        let lock = standing.lock.clone();

        // List the wait for operators while it lasts. `None` says that it has no place in a lock queue.
        let _shown = self.show_wait(
            WaitKind::Read,
            check.xid,
            connection.as_ref(),
            LockRequest { lock, shared: true },
            None,
        );
        loop {
            // Look again whenever a writer has changed. `woken` is `Ok(Some(…))` if the wait was failed, as for a deadlock
            // victim, and an error after the deadline. Any remaining writer is then a conflict.
            let woken = tokio::time::timeout_at(deadline, standing.wakeup.woken()).await;
            if let Ok(Some(refusal)) = woken {
                return Answer::Refused(refusal);
            }
            let answer = self.node.read(|state| {
                let left = remaining(state, &check, &standing.behind, woken.is_ok());
                over(state, &check).or(match left {
                    Ok(left) if left.is_empty() => Some(Answer::ReadChecked),
                    Ok(_) => None,
                    Err(refusal) => Some(Answer::Refused(*refusal)),
                })
            });
            if let Some(answer) = answer {
                return answer;
            }
        }
    }

    /// Starts the wait. The error is the final answer when waiting is unnecessary or pointless.
    fn begin_to_wait(self: &Arc<Self>, check: &CheckRead) -> Result<WaitGuard, Box<Answer>> {
        self.with(|state, memory| {
            if let Some(over) = over(state, check) {
                return Err(Box::new(over));
            }
            // The read must be repeated anyway, and the other writers may be decided by then.
            if check.writers.iter().any(|xid| has_invalidated(state, *xid, check)) {
                return Err(Box::new(Answer::ReadChecked));
            }

            // Find the writers to wait for. Without a wait time, or without room for another waiter, any such writer is a
            // conflict.
            let behind = check.writers.iter().copied().collect();
            let in_time = !check.wait.is_zero() && memory.readers.len() < MAX_WAITERS;
            let left = remaining(state, check, &behind, in_time);
            let behind = left.map_err(|refusal| Box::new(Answer::Refused(*refusal)))?;
            let first =
                behind.first().and_then(|xid| Some((*xid, obstacle(state.transaction(*xid)?, check)?)));
            let Some((holder, key)) = first else { return Err(Box::new(Answer::ReadChecked)) };

            // Join the readers and the wait-for graph. `refusal` is what the reader gets if it becomes a deadlock victim.
            let refusal = refusal(key, check, holder, TxStatus::Active);
            let wakeup = Arc::new(Wakeup::default());
            let watched: BTreeSet<Xid> = behind.iter().copied().chain(check.xid).collect();
            let id = memory.readers.join(&watched, &wakeup);
            let connection = Connection::new(&*check.resource, check.session);
            let who = check.xid.map(Party::Global).or_else(|| connection.map(Party::Local));
            if let Some(who) = &who {
                let wakeup = Arc::clone(&wakeup);

                // `locks: false` marks a plain read, which is the first choice as a deadlock victim.
                let reading = WaitingRead { behind: behind.clone(), refusal, wakeup, locks: false };
                memory.waiters.graph.reader_waits(who.clone(), id, reading);
                memory.waiters.break_cycles_of(who, state);
            }
            let lock = Lock { resource: check.resource.as_str().into(), key: key.to_lock_key() };
            Ok(WaitGuard { leader: Arc::clone(self), id, who, wakeup, behind, watched, lock })
        })
    }
}
