//! Converts transactions, locks and waits to the types of the operators' HTTP API.
//!
//! A `Record` has what only the leader's memory knows of a transaction, such as its past waits and its *origins*, which are the
//! sessions that have run it.
//!
//! For two kinds of branch, the coordinator calls an HTTP service, and the record's `calls` counts the attempts. A TCC (try,
//! confirm, cancel) branch has a confirm and a cancel. A step of a saga has an action and a compensation. The state calls the
//! first of each pair `forward`, and the second `backward`.

use atone_protocol::activity::Origin;
use atone_protocol::dependencies::Dependency;
use atone_protocol::{BranchId, Xid};
use atone_tc_server_management::api;
use atone_tc_server_node::leader::{Actor, LeaderRef, Record, Wait, WaitKind, Waiting};
use atone_tc_server_raft::state::{Branch, Kind, LockRow, Millis, State, Transaction};
use std::collections::BTreeSet;

/// The leader's clock at one moment.
#[derive(Clone, Copy)]
pub(super) struct Now {
    pub at: Millis,
    /// By how many milliseconds the cluster's clock is ahead of the wall clock.
    skew: i64,
}

impl Now {
    pub(crate) fn of(leader: &LeaderRef) -> Self {
        Self { at: leader.now(), skew: leader.clock_skew() }
    }

    /// A time of the log, by the wall clock.
    pub(crate) fn time(self, at: Millis) -> String {
        atone_tc_server_management::audit::time(at.saturating_add_signed(-self.skew))
    }
}

fn transaction(xid: Xid, tx: &Transaction, record: &Record, now: Now) -> api::Transaction {
    let accounts = record.origins(tx).map(|origin| &origin.account).filter(|account| !account.is_empty());
    api::Transaction {
        xid: xid.to_string(),
        name: tx.name.clone(),
        status: tx.status().as_str().to_owned(),
        reason: tx.explanation().to_owned(),
        age_ms: now.at.saturating_sub(tx.begun_at),
        duration_ms: tx.finished_at.unwrap_or(now.at).saturating_sub(tx.begun_at),
        accounts: accounts.collect::<BTreeSet<_>>().into_iter().cloned().collect(),
        begun_at: now.time(tx.begun_at),
        deadline_at: now.time(tx.deadline_at),
        tenant: tx.tenant.clone(),
    }
}

/// One row of the transaction list.
pub(super) fn summary(
    state: &State,
    xid: Xid,
    tx: &Transaction,
    record: &Record,
    now: Now,
) -> api::TransactionSummary {
    api::TransactionSummary {
        transaction: transaction(xid, tx, record, now),
        branches: tx.branches.len(),
        locks: state.locks().count_of(xid),
    }
}

/// The details of a transaction, with at most `max_locks` of its locks.
pub(super) fn details(
    state: &State,
    xid: Xid,
    tx: &Transaction,
    max_locks: usize,
    record: &Record,
    now: Now,
) -> api::TransactionDetails {
    let mut branches: Vec<_> = tx.branches.iter().collect();
    branches.sort_by_key(|(id, branch)| (branch.sequence, **id));
    let timeline = tx.timeline.iter().map(|event| api::Event {
        at: now.time(event.at),
        event: event.kind.as_str().to_owned(),
        detail: event.detail.clone(),
        branch: event.branch.map(|branch| branch.to_string()),
    });
    let waits = record.waits.iter().map(|wait| api::PastWait {
        resource: wait.resource.clone(),
        table: wait.table.clone(),
        key: wait.key.clone(),
        at: now.time(wait.started_at),
        waited_ms: wait.ended_at.saturating_sub(wait.started_at),
    });
    api::TransactionDetails {
        transaction: transaction(xid, tx, record, now),
        branches: branches.into_iter().map(|(id, one)| branch(*id, one, record, now)).collect(),
        locks: state.locks_of(xid).take(max_locks).map(|row| lock(&row)).collect(),
        lock_count: state.locks().count_of(xid),
        timeline: timeline.collect(),
        waits: waits.collect(),
        begun_by: record.begun_by.as_deref().map(origin),
        owner: tx.owner().map(str::to_owned),
        // The caller fills this in from the leader's memory.
        open_branches: None,
        dependencies: dependencies(state, xid),
    }
}

/// The *dependencies* of a transaction: its reads that have met undecided rows, each with the `writer` of those rows.
fn dependencies(state: &State, xid: Xid) -> Vec<api::Dependency> {
    let show = |read: &Dependency| {
        let status = read.writer.and_then(|writer| state.status(writer));
        api::Dependency {
            writer: read.writer.map(|writer| writer.to_string()),
            writer_status: status.map_or("unknown", |(status, _)| status.as_str()).to_owned(),
            resource: read.resource.clone(),
            statement: read.statement.clone(),
        }
    };
    state.dependencies(xid).iter().map(show).collect()
}

fn branch(id: BranchId, branch: &Branch, record: &Record, now: Now) -> api::Branch {
    let calls = record.calls.get(&id);
    let common = api::Branch {
        branch: id.to_string(),
        kind: branch.kind.as_str().to_owned(),
        resource: branch.resource.clone(),
        sequence: branch.sequence,
        status: branch.status.as_str().to_owned(),
        reason: branch.reason.clone(),
        keys: branch.registered_keys,
        registered_at: now.time(branch.registered_at),
        started_at: record.run(id).map(|run| now.time(run.started_at)),
        lineage: branch.lineage.map(|lineage| lineage.to_string()),
        origin: record.origin(id, branch).map(origin),
        operation: calls.map(|calls| calls.operation.as_str().to_owned()),
        attempts: calls.map(|calls| calls.count),
        last_error: calls.map(|calls| calls.error.clone()),
        ..Default::default()
    };
    match &branch.kind {
        Kind::Tcc(callback) => api::Branch {
            confirm: Some(callback.forward.clone()),
            cancel: Some(callback.backward.clone()),
            ..common
        },
        Kind::Saga { callback, acted } => api::Branch {
            action: Some(callback.forward.clone()),
            compensate: Some(callback.backward.clone()),
            // Whether the step's action has succeeded.
            acted: Some(*acted),
            ..common
        },
        Kind::At | Kind::Messages | Kind::Xa | Kind::Seata(_) => common,
    }
}

/// The fields that describe a session.
pub(super) fn origin(origin: &Origin) -> api::Origin {
    let Origin { account, client, proxy, connection, statements, statement_count, traceparent } =
        origin.clone();
    let connection = Some(connection).filter(|id| *id != 0);
    let traceparent = Some(traceparent).filter(|text| !text.is_empty());
    api::Origin { account, client, proxy, connection, statements, statement_count, traceparent }
}

fn actor(actor: &Actor) -> api::Actor {
    api::Actor { xid: actor.xid.map(|xid| xid.to_string()), connection: actor.connection }
}

fn waiter(wait: &Wait) -> api::Waiter {
    let kind = match wait.kind {
        WaitKind::Lock => "lock",
        WaitKind::Check => "check",
        WaitKind::Read => "read",
        WaitKind::Commit => "commit",
        WaitKind::RowLock => "row_lock",
    };
    api::Waiter {
        actor: actor(&wait.waiter),
        waited_ms: wait.waited.as_millis() as u64,
        kind: kind.to_owned(),
    }
}

/// A current wait.
pub(super) fn wait(wait: &Wait) -> api::Wait {
    let key = wait.lock.as_ref().map(|lock| &lock.key);
    api::Wait {
        waiter: waiter(wait),
        resource: wait.resource.clone(),
        table: key.map(|key| key.table().to_owned()),
        index: key.map(|key| key.index().to_owned()),
        key: key.map(|key| key.shown().to_owned()),
        blocked_by: wait.blockers.iter().map(actor).collect(),
    }
}

/// Adds the reason why a branch's phase two is delayed. It comes from the leader's memory, not from the
/// replicated state.
pub(super) fn add_delay_reasons(branches: &mut [api::Branch], leader: &LeaderRef, xid: Xid) {
    // These are the statuses of a branch whose phase two is still to be done. With the last two, an operator has chosen to
    // restore the before images or to keep the current rows.
    let pending = ["registered", "restoring", "keeping"];
    for branch in branches.iter_mut().filter(|branch| pending.contains(&branch.status.as_str())) {
        if let Some(why) = branch.branch.parse().ok().and_then(|id| leader.delay_reason(xid, id)) {
            branch.reason = why;
        }
    }
}

fn lock(row: &LockRow<'_>) -> api::Lock {
    api::Lock {
        resource: row.resource.to_owned(),
        table: row.key.table().to_owned(),
        index: row.key.index().to_owned(),
        key: row.key.shown().to_owned(),
        mode: if row.shared { "shared" } else { "exclusive" }.to_owned(),
    }
}

/// A lock with its holder and waiters. `waiting` counts the waiters of each lock. `waits` are the waits for this key, of which
/// only those that this holder blocks are listed.
pub(super) fn held_lock(row: &LockRow<'_>, waiting: &Waiting<'_>, waits: &[Wait], now: Now) -> api::HeldLock {
    let waiters = waits.iter().filter(|wait| wait.blockers.iter().any(|by| by.xid == Some(row.xid)));
    api::HeldLock {
        lock: lock(row),
        xid: row.xid.to_string(),
        branch: row.branch.to_string(),
        since: now.time(row.since),
        waiting: waiting.of(row.resource, &row.key.to_lock_key()),
        waiters: waiters.map(waiter).collect(),
    }
}
