//! Read-committed checks. A proxy buffers a result until no transaction that wrote those tables is undecided.
//!
//! Locks are taken before a local commit. They are released by the commit decision, or when the undo is done.
//! So any undecided row that a read saw was locked at that time, and at the check one of three cases holds:
//!
//! * The lock is still held. The check waits for the holders of that moment, and not for later ones.
//! * A commit released it, so the row is committed.
//! * An undo released it. `UndoCounts` has counted that, and the read must be repeated.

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
use atone_protocol::{CheckRead, Refusal, TxStatus, UndoMark, Xid, failpoint};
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
    who: Option<Party>,
    wakeup: Arc<Wakeup>,
    /// The transactions that were undecided when the check arrived.
    behind: BTreeSet<Xid>,
    /// The transactions in `behind`, plus the reader's own.
    watched: BTreeSet<Xid>,
    /// A key of the first of them.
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

/// The other transactions that hold keys in the tables that were read.
fn undecided(state: &State, check: &CheckRead) -> BTreeSet<Xid> {
    if !check.only.is_empty() {
        return check.only.iter().copied().collect();
    }
    let open = state.active().chain(state.unfinished());
    let others = open.filter(|(xid, _)| Some(*xid) != check.xid);
    others.filter(|(_, tx)| obstacle(tx, check).is_some()).map(|(xid, _)| xid).collect()
}

/// Whether a transaction has ended so that a read of its changes is void: it was undone, or it has committed further
/// branches that the read may have missed.
fn has_invalidated(state: &State, xid: Xid, check: &CheckRead) -> bool {
    let Some(tx) = state.transaction(xid) else { return true };
    match tx.decision {
        None => false,
        Some(Decision::Rollback(_)) => obstacle(tx, check).is_none(),
        Some(Decision::Commit) => {
            let is_here = |branch: &&Branch| branch.resource == check.resource && branch.registered_keys > 0;
            tx.branches.values().map(Box::as_ref).filter(is_here).count() > 1
        }
    }
}

/// Refuses if the reader's own transaction is decided, because its own changes may have been undone.
fn over(state: &State, check: &CheckRead) -> Option<Answer> {
    let own = state.transaction(check.xid?).filter(|own| own.decision.is_some())?;
    let status = own.status();
    let reason = own.reason().to_owned();
    Some(Answer::Refused(Refusal::Finished { status, reason }))
}

fn refusal(key: &Key, check: &CheckRead, xid: Xid, status: TxStatus) -> Refusal {
    conflict(&Lock { resource: check.resource.as_str().into(), key: key.to_lock_key() }, xid, status)
}

/// The transactions in `behind` that are still undecided. Fails if the reader must not wait.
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
    pub(in crate::leader) fn mark(&self, state: &State) -> UndoMark {
        UndoMark { run: self.run, count: state.undo_counts().count() }
    }

    /// Whether the rows may have been undone since they were read.
    fn undone_since(&self, state: &State, check: &CheckRead) -> bool {
        if !check.only.is_empty() {
            return check.only.iter().any(|xid| has_invalidated(state, *xid, check));
        }
        let tables = (!check.everything).then_some(check.tables.as_slice());
        let known = check.since.filter(|since| since.run == self.run);
        known.is_none_or(|since| state.undo_counts().since(since.count, &check.resource, tables))
    }

    fn checked(&self, state: &State, check: &CheckRead) -> Answer {
        Answer::ReadChecked { mark: self.mark(state), again: self.undone_since(state, check) }
    }

    /// Checks a read, by a linearizable read of the state.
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
        let _shown = self.show_wait(
            WaitKind::Read,
            check.xid,
            connection.as_ref(),
            LockRequest { lock, shared: true },
            None,
        );
        loop {
            let woken = tokio::time::timeout_at(deadline, standing.wakeup.woken()).await;
            if let Ok(Some(refusal)) = woken {
                return Answer::Refused(refusal);
            }
            let answer = self.node.read(|state| {
                let left = remaining(state, &check, &standing.behind, woken.is_ok());
                over(state, &check).or_else(|| match left {
                    Ok(left) if left.is_empty() => Some(self.checked(state, &check)),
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
            let answer = self.checked(state, check);
            // The read must be repeated anyway, and the undecided transactions may be decided by then.
            if matches!(answer, Answer::ReadChecked { again: true, .. }) {
                return Err(Box::new(answer));
            }
            let behind = undecided(state, check);
            let in_time = !check.wait.is_zero() && memory.readers.len() < MAX_WAITERS;
            let left = remaining(state, check, &behind, in_time);
            let behind = left.map_err(|refusal| Box::new(Answer::Refused(*refusal)))?;
            let first =
                behind.first().and_then(|xid| Some((*xid, obstacle(state.transaction(*xid)?, check)?)));
            let Some((holder, key)) = first else { return Err(Box::new(answer)) };
            let refusal = refusal(key, check, holder, TxStatus::Active);
            let wakeup = Arc::new(Wakeup::default());
            let watched: BTreeSet<Xid> = behind.iter().copied().chain(check.xid).collect();
            let id = memory.readers.join(&watched, &wakeup);
            let connection = Connection::new(&*check.resource, check.session);
            let who = check.xid.map(Party::Global).or_else(|| connection.map(Party::Local));
            if let Some(who) = &who {
                let wakeup = Arc::clone(&wakeup);
                let reading = WaitingRead { behind: behind.clone(), refusal, wakeup, locks: false };
                memory.waiters.graph.reader_waits(who.clone(), id, reading);
                memory.waiters.break_cycles_of(who, state);
            }
            let lock = Lock { resource: check.resource.as_str().into(), key: key.to_lock_key() };
            Ok(WaitGuard { leader: Arc::clone(self), id, who, wakeup, behind, watched, lock })
        })
    }
}
