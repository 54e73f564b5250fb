//! Transactions and locks as JSON. Times are RFC 3339 in UTC with milliseconds.

use crate::audit::time;
use crate::leader::{Actor, LeaderRef, Record, Wait, WaitKind, Waiting};
use crate::state::{Kind, LockRow, Millis, Transaction};
use atone_protocol::Xid;
use atone_protocol::activity::Origin;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// One row of the transaction list.
pub(super) fn summary(xid: Xid, tx: &Transaction, record: &Record, now: Millis) -> Value {
    let accounts = record.origins(tx).map(|origin| &origin.account).filter(|account| !account.is_empty());
    json!({
        "xid": xid.to_string(),
        "name": tx.name,
        "status": tx.status(),
        "reason": tx.explanation(),
        "age_ms": now.saturating_sub(tx.begun_at),
        "duration_ms": tx.finished_at.unwrap_or(now).saturating_sub(tx.begun_at),
        "accounts": accounts.collect::<BTreeSet<_>>(),
        "begun_at": time(tx.begun_at),
        "deadline_at": time(tx.deadline_at),
        "branches": tx.branches.len(),
        "locks": tx.lock_count(),
        "tenant": tx.tenant,
    })
}

/// The full details of a transaction.
pub(super) fn details(
    xid: Xid,
    tx: &Transaction,
    locks: &[LockRow<'_>],
    record: &Record,
    now: Millis,
) -> Value {
    let mut branches: Vec<_> = tx.branches.iter().collect();
    branches.sort_by_key(|(id, branch)| (branch.sequence, **id));
    let branches: Vec<_> = branches
        .into_iter()
        .map(|(id, branch)| {
            let mut line = json!({
                "branch": id.to_string(),
                "kind": branch.kind.as_str(),
                "resource": branch.resource,
                "sequence": branch.sequence,
                "status": branch.status.as_str(),
                "reason": branch.reason,
                "keys": branch.registered_keys,
                "registered_at": time(branch.registered_at),
            });
            if let Some(run) = record.run(*id) {
                line["started_at"] = json!(time(run.started_at));
            }
            if let Some(origin) = record.origin(*id, branch) {
                add_origin(&mut line, origin);
            }
            match &branch.kind {
                Kind::Tcc(callback) => {
                    (line["confirm"], line["cancel"]) = (json!(callback.forward), json!(callback.backward))
                }
                Kind::Saga { callback, acted } => {
                    (line["action"], line["compensate"]) =
                        (json!(callback.forward), json!(callback.backward));
                    line["acted"] = json!(acted);
                }
                Kind::At | Kind::Messages | Kind::Xa => {}
            }
            if let Some(attempts) = record.calls.get(id) {
                line["operation"] = json!(attempts.operation.as_str());
                (line["attempts"], line["last_error"]) = (json!(attempts.count), json!(attempts.error));
            }
            if let Some(lineage) = branch.lineage {
                line["lineage"] = json!(lineage.to_string());
            }
            line
        })
        .collect();
    let locks: Vec<_> = locks
        .iter()
        .map(|lock| {
            json!({
                "resource": lock.resource,
                "table": lock.key.table(),
                "index": lock.key.index(),
                "key": lock.key.shown(),
                "mode": mode(lock),
            })
        })
        .collect();
    let timeline: Vec<_> = tx
        .timeline
        .iter()
        .map(|event| {
            let mut line =
                json!({ "at": time(event.at), "event": event.kind.as_str(), "detail": event.detail });
            if let Some(branch) = event.branch {
                line["branch"] = json!(branch.to_string());
            }
            line
        })
        .collect();
    let waits = record.waits.iter().map(|wait| {
        json!({
            "resource": wait.resource, "table": wait.table, "key": wait.key,
            "at": time(wait.started_at), "waited_ms": wait.ended_at.saturating_sub(wait.started_at),
        })
    });
    let mut page = summary(xid, tx, record, now);
    (page["branches"], page["locks"], page["timeline"]) = (branches.into(), locks.into(), timeline.into());
    page["waits"] = waits.collect();
    if let Some(origin) = &record.begun_by {
        add_origin(&mut page["begun_by"], origin);
    }
    page
}

/// Adds the fields that describe a session.
pub(super) fn add_origin(line: &mut Value, origin: &Origin) {
    let Origin { account, client, proxy, connection, statements, statement_count, traceparent } = origin;
    (line["account"], line["client"], line["proxy"]) = (json!(account), json!(client), json!(proxy));
    line["connection"] = json!(Some(connection).filter(|id| **id != 0));
    (line["statements"], line["statement_count"]) = (json!(statements), json!(statement_count));
    line["traceparent"] = json!(Some(traceparent).filter(|text| !text.is_empty()));
}

fn actor(actor: &Actor) -> Value {
    json!({ "xid": actor.xid.map(|xid| xid.to_string()), "connection": actor.connection })
}

fn waiter(wait: &Wait) -> Value {
    let mut line = actor(&wait.waiter);
    line["waited_ms"] = json!(wait.waited.as_millis() as u64);
    line["kind"] = json!(match wait.kind {
        WaitKind::Lock => "lock",
        WaitKind::Check => "check",
        WaitKind::Read => "read",
        WaitKind::RowLock => "row_lock",
    });
    line
}

/// A current wait.
pub(super) fn wait(wait: &Wait) -> Value {
    let (mut line, key) = (waiter(wait), wait.lock.as_ref().map(|lock| &lock.key));
    line["resource"] = json!(wait.resource);
    line["table"] = json!(key.map(|key| &key.table));
    line["index"] = json!(key.map(|key| &key.index));
    line["key"] = json!(key.map(|key| &key.shown));
    line["blocked_by"] = wait.blockers.iter().map(actor).collect();
    line
}

/// Adds the reason why a branch's phase two is delayed. It comes from the leader's memory, not from the
/// replicated state.
pub(super) fn add_delay_reasons(body: &mut Value, leader: &LeaderRef, xid: Xid) {
    let Some(branches) = body["branches"].as_array_mut() else { return };
    let pending = ["registered", "restoring", "keeping"];
    for branch in branches.iter_mut().filter(|b| pending.iter().any(|status| b["status"] == *status)) {
        let id = branch["branch"].as_str().and_then(|id| id.parse().ok());
        if let Some(why) = id.and_then(|id| leader.delay_reason(xid, id)) {
            branch["reason"] = json!(why);
        }
    }
}

fn mode(row: &LockRow<'_>) -> &'static str {
    if row.shared { "shared" } else { "exclusive" }
}

/// A held lock.
pub(super) fn lock(row: &LockRow<'_>, waiting: &Waiting<'_>, waits: &[Wait]) -> Value {
    let waiters = waits.iter().filter(|wait| wait.blockers.iter().any(|by| by.xid == Some(row.xid)));
    json!({
        "resource": row.resource,
        "table": row.key.table(),
        "index": row.key.index(),
        "key": row.key.shown(),
        "mode": mode(row),
        "xid": row.xid.to_string(),
        "branch": row.branch.to_string(),
        "since": time(row.since),
        "waiting": waiting.of(row.resource, &row.key.to_lock_key()),
        "waiters": waiters.map(waiter).collect::<Vec<_>>(),
    })
}
