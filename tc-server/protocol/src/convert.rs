//! Conversion between protobuf messages and domain types. Malformed messages are rejected here, so later code
//! need not validate them.
//!
//! The module `wire` is generated from `proto/atone.proto`. The domain types, such as `Request` and `Answer`, are documented in
//! `messages.rs`. Protobuf's empty string or 0 stands for a missing xid, lineage or undo key. A *lineage* is the id that a
//! database shares with its replicas and backups. An *undo key* is the secret with which a branch's undo record is signed.
//!
//! Each message has an `id`. A request has one above 0, and its answer repeats it. A message that has no answer has the id 0.
//!
//! In all messages, `resource` is the configured name of a database, and `session` is that database's id of a connection.

use crate::feed::{Event, Subscription};
use crate::messages::{
    Answer, Bound, CancelledSession, Check, CheckRead, DeadlockRequest, FromProxy, Interrupt, Register,
    Request, RowLockWait, Task, TaskId, TaskKind, TaskOutcome, ToProxy,
};
use crate::owners::Presence;
use crate::reservations::Ticket;
use crate::wire::{self, answer, coordinator_message, proxy_message, refusal, task_report};
use crate::{BranchId, Inspection, Lineage, LockKey, Refusal, TxStatus, UndoKey, VERSION, Xid};
use std::time::Duration;

/// A malformed message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WireError(String);

/// The error for a message that lacks `what`, such as "a body".
fn missing(what: &str) -> WireError {
    WireError(format!("malformed message without {what}; the peer may not use protocol version {VERSION}"))
}

fn xid(text: &str) -> Result<Xid, WireError> {
    text.parse().map_err(|error| WireError(format!("{error}")))
}

/// An empty string means no xid.
fn some_xid(text: &str) -> Result<Option<Xid>, WireError> {
    if text.is_empty() { Ok(None) } else { xid(text).map(Some) }
}

/// An xid as text, or the empty string for none.
fn shown(xid: Option<Xid>) -> String {
    xid.map_or_else(String::new, |xid| xid.to_string())
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A lineage as a number. 0 means no lineage.
fn number(lineage: Option<Lineage>) -> u64 {
    lineage.map_or(0, Lineage::as_u64)
}

impl From<LockKey> for wire::LockKey {
    fn from(k: LockKey) -> Self {
        Self {
            table: k.table().into(),
            index: k.index().into(),
            key: k.value().into(),
            shown: k.shown().into(),
        }
    }
}

impl From<wire::LockKey> for LockKey {
    fn from(k: wire::LockKey) -> Self {
        Self::new(&k.table, &k.index, &k.key, &k.shown)
    }
}

impl From<TxStatus> for wire::TxStatus {
    fn from(status: TxStatus) -> Self {
        match status {
            TxStatus::Active => Self::Active,
            TxStatus::Committed => Self::Committed,
            TxStatus::RollingBack => Self::RollingBack,
            TxStatus::Blocked => Self::Blocked,
            TxStatus::RolledBack => Self::RolledBack,
        }
    }
}

fn wire_status(status: TxStatus) -> i32 {
    wire::TxStatus::from(status).into()
}

fn status(number: i32) -> Result<TxStatus, WireError> {
    match wire::TxStatus::try_from(number) {
        Ok(wire::TxStatus::Active) => Ok(TxStatus::Active),
        Ok(wire::TxStatus::Committed) => Ok(TxStatus::Committed),
        Ok(wire::TxStatus::RollingBack) => Ok(TxStatus::RollingBack),
        Ok(wire::TxStatus::Blocked) => Ok(TxStatus::Blocked),
        Ok(wire::TxStatus::RolledBack) => Ok(TxStatus::RolledBack),
        Ok(wire::TxStatus::Unknown) | Err(_) => Err(missing("a known status")),
    }
}

/// The body of a request, without its id.
pub fn request_to_wire(request: Request) -> proxy_message::Body {
    use proxy_message::Body;
    match request {
        // Both kinds of begin share one protobuf message. Only the pipelined kind, which the leader may accept before it is
        // logged, uses `creator` and `owner`.
        Request::Begin { xid, name, timeout } => Body::Begin(wire::Begin {
            xid: xid.to_string(),
            name,
            timeout_ms: ms(timeout),
            creator: String::new(),
            owner: String::new(),
        }),
        Request::PipelinedBegin { xid, name, timeout, creator, owner } => Body::PipelinedBegin(wire::Begin {
            xid: xid.to_string(),
            name,
            timeout_ms: ms(timeout),
            creator,
            owner,
        }),
        Request::Enlistment(request) => request.into(),
        Request::Open(branch) => Body::Open(branch.into()),
        Request::Close { key, lost } => Body::Close(wire::CloseBranch { key: Some(key.into()), lost }),
        Request::Register(r) => Body::Register(wire::Register {
            undo_key: undo_key_to_wire(r.undo_key),
            xid: r.xid.to_string(),
            branch: r.branch.as_u64(),
            resource: r.resource,
            lineage: number(r.lineage),
            keys: r.keys.into_iter().map(Into::into).collect(),
            shared: r.shared.into_iter().map(Into::into).collect(),
            wait_ms: ms(r.wait),
            session: r.session,
        }),
        Request::Reserve(reserve) => Body::Reserve(reserve.into()),
        Request::Check(c) => Body::Check(wire::Check {
            xid: shown(c.xid),
            resource: c.resource,
            keys: c.keys.into_iter().map(Into::into).collect(),
            shared: c.shared.into_iter().map(Into::into).collect(),
            tables: c.tables,
            referred: c.referred,
            everything: c.everything,
            wait_ms: ms(c.wait),
            session: c.session,
        }),
        Request::CheckRead(c) => Body::CheckRead(wire::CheckRead {
            xid: shown(c.xid),
            resource: c.resource,
            tables: c.tables,
            everything: c.everything,
            wait_ms: ms(c.wait),
            session: c.session,
            holds_rows: c.holds_rows,
            writers: c.writers.iter().map(Xid::to_string).collect(),
        }),
        Request::Feed(request) => Body::FeedRequest(request.into()),
        Request::Failed { xid, branch } => {
            Body::Failed(wire::Failed { xid: xid.to_string(), branch: branch.as_u64() })
        }
        Request::WritesFailed(failed) => Body::WritesFailed(failed.into()),
        Request::Depend(reads) => Body::Depend(reads.into()),
        Request::DependFirmly(reads, wait_ms) => {
            Body::Depend(wire::Dependencies { firm_wait_ms: Some(wait_ms), ..reads.into() })
        }
        Request::AwaitDecisions(request) => Body::AwaitDecisions(request.into()),
        Request::IsRetryable { xid } => Body::IsRetryable(wire::StatusOf { xid: xid.to_string() }),
        Request::HasBranches { xid } => Body::HasBranches(wire::StatusOf { xid: xid.to_string() }),
        Request::Commit { xid, by, only_own } => {
            Body::Commit(wire::Commit { xid: xid.to_string(), by, only_own })
        }
        Request::Rollback { xid, reason, by, wait } => {
            Body::Rollback(wire::Rollback { xid: xid.to_string(), reason, by, wait_ms: ms(wait) })
        }
        Request::Target(request) => Body::Target(request.into()),
        Request::FindActive { prefix } => Body::FindActive(prefix.to_string()),
        Request::StatusForJoin { xid } => Body::StatusForJoin(wire::StatusOf { xid: xid.to_string() }),
        Request::StatusOf { xid } => Body::StatusOf(wire::StatusOf { xid: xid.to_string() }),
    }
}

/// Encodes a proxy's message.
pub fn proxy_to_wire(message: FromProxy) -> wire::ProxyMessage {
    use proxy_message::Body;
    let (id, body) = match message {
        FromProxy::Hello { version, proxy, resources, tenant } => {
            let resources = resources.into_iter().map(Into::into).collect();
            (0, Body::Hello(wire::Hello { version, proxy, resources, tenant }))
        }
        FromProxy::Request(id, request) => (id, request_to_wire(request)),
        FromProxy::BranchReport { xid, branch, resource, primary } => {
            let branch = branch.as_u64();
            (0, Body::BranchReport(wire::BranchReport { xid: xid.to_string(), branch, resource, primary }))
        }
        FromProxy::Changes(changes) => (0, Body::BranchChanges(changes.into())),
        FromProxy::WritesCommitted(committed) => (0, Body::WritesCommitted(committed.into())),
        FromProxy::Progress(report) => (0, Body::Progress(report.into())),
        FromProxy::Contents(contents) => (0, Body::Contents(contents.into())),
        FromProxy::Pong(pong) => (0, Body::Pong(pong)),
        FromProxy::Owner(id, presence) => {
            let is_announced = presence == Presence::Announced;
            (
                0,
                Body::Owner(wire::Owner {
                    id,
                    is_announced,
                    client_ended: presence == Presence::ClientEnded,
                }),
            )
        }
        FromProxy::Coverage(list) => (0, Body::CoverageList(list)),
        FromProxy::Hold(reserve) => (0, Body::Hold(reserve.into())),
        FromProxy::Release(tickets) => {
            (0, Body::Release(wire::Release { tickets: tickets.iter().map(|ticket| ticket.0).collect() }))
        }
        FromProxy::Unconfirmed(key) => (0, Body::Unconfirmed(key.into())),
        FromProxy::Completed(key) => (0, Body::Completed(key.into())),
        FromProxy::OpenBranches(list) => (0, Body::OpenBranches(list.into())),
        FromProxy::Primary(resource) => (0, Body::Primary(resource.into())),
        FromProxy::Bound(Bound { resource, session, xid }) => {
            (0, Body::Bound(wire::Bound { resource, session, xid: shown(xid) }))
        }
        FromProxy::RowLockWait(RowLockWait { resource, session, xid, by }) => {
            (0, Body::RowLockWait(wire::RowLockWait { resource, session, xid: shown(xid), by }))
        }
        FromProxy::Details(details) => (0, Body::Details(details.into())),
        FromProxy::Sessions(request, sessions) => {
            let sessions = sessions.into_iter().map(Into::into).collect();
            (0, Body::SessionList(wire::SessionList { request, sessions }))
        }
        FromProxy::Outbox(list) => (0, Body::OutboxList(list)),
        FromProxy::Subscribe(Subscription { proxy, stream }) => {
            (0, Body::Subscribe(wire::Subscription { proxy, stream }))
        }
        FromProxy::Acknowledged(position) => (0, Body::Acknowledged(position.into())),
        FromProxy::Cancel(CancelledSession { resource, session }) => {
            (0, Body::Cancel(wire::CancelledSession { resource, session }))
        }
        FromProxy::GiveUp(request) => (0, Body::GiveUp(wire::GiveUp { request })),
        FromProxy::Report { task, outcome, primary } => {
            // On the wire, `DoneBesideWrites` is `Done` with a text in `direct_writes`.
            let direct_writes =
                if let TaskOutcome::DoneBesideWrites(rows) = &outcome { rows.clone() } else { String::new() };
            let outcome = Some(outcome_to_wire(outcome));
            (0, Body::TaskReport(wire::TaskReport { task: task.0, outcome, primary, direct_writes }))
        }
    };
    wire::ProxyMessage { id, body: Some(body) }
}

fn undo_key_to_wire(key: Option<UndoKey>) -> Vec<u8> {
    key.map_or_else(Vec::new, |key| key.0.to_vec())
}

fn undo_key(bytes: &[u8]) -> Result<Option<UndoKey>, WireError> {
    let key = || bytes.try_into().map(UndoKey).map_err(|_| missing("an undo key of 16 bytes"));
    (!bytes.is_empty()).then(key).transpose()
}

fn outcome_to_wire(outcome: TaskOutcome) -> task_report::Outcome {
    match outcome {
        TaskOutcome::Done | TaskOutcome::DoneBesideWrites(_) => task_report::Outcome::Done(wire::Done {}),
        TaskOutcome::Committed => task_report::Outcome::Committed(wire::Done {}),
        TaskOutcome::Guarded => task_report::Outcome::Guarded(wire::Done {}),
        TaskOutcome::Blocked(why) => task_report::Outcome::Blocked(why),
        TaskOutcome::Retry(why) => task_report::Outcome::Retry(why),
        TaskOutcome::Inspection(looked) => task_report::Outcome::Inspection((*looked).into()),
        TaskOutcome::Operated(reply) => task_report::Outcome::Operated(to_json(&reply)),
    }
}

/// Decodes a proxy's message.
pub fn proxy_from_wire(message: wire::ProxyMessage) -> Result<FromProxy, WireError> {
    use proxy_message::Body;

    // A message that has no answer returns at once. The other arms build a request.
    let request = match message.body.ok_or_else(|| missing("a body"))? {
        Body::Hello(h) => {
            let resources = h.resources.into_iter().map(Into::into).collect();
            return Ok(FromProxy::Hello { version: h.version, proxy: h.proxy, resources, tenant: h.tenant });
        }
        Body::BranchReport(s) => {
            return Ok(FromProxy::BranchReport {
                xid: xid(&s.xid)?,
                branch: BranchId::new(s.branch),
                resource: s.resource,
                primary: s.primary,
            });
        }
        Body::Bound(b) => {
            let xid = some_xid(&b.xid)?;
            return Ok(FromProxy::Bound(Bound { resource: b.resource, session: b.session, xid }));
        }
        Body::RowLockWait(s) => {
            let resource = s.resource;
            let xid = some_xid(&s.xid)?;
            return Ok(FromProxy::RowLockWait(RowLockWait { resource, session: s.session, xid, by: s.by }));
        }
        Body::Details(details) => return activity::details(details).map(FromProxy::Details),
        Body::SessionList(l) => return Ok(FromProxy::Sessions(l.request, activity::sessions(l.sessions)?)),
        Body::OutboxList(list) => return Ok(FromProxy::Outbox(list)),
        Body::Progress(report) => return Ok(FromProxy::Progress(report.into())),
        Body::Contents(contents) => return Ok(FromProxy::Contents(contents.into())),
        Body::Pong(pong) => return Ok(FromProxy::Pong(pong)),
        Body::Owner(wire::Owner { id, is_announced, client_ended }) => {
            let presence = match (is_announced, client_ended) {
                (true, _) => Presence::Announced,
                (false, true) => Presence::ClientEnded,
                (false, false) => Presence::Unknown,
            };
            return Ok(FromProxy::Owner(id, presence));
        }
        Body::CoverageList(list) => return Ok(FromProxy::Coverage(list)),
        Body::WritesCommitted(writes) => {
            return failed_writes::committed(writes).map(FromProxy::WritesCommitted);
        }
        Body::Subscribe(wire::Subscription { proxy, stream }) => {
            return Ok(FromProxy::Subscribe(Subscription { proxy, stream }));
        }
        Body::Acknowledged(position) => return Ok(FromProxy::Acknowledged(position.into())),
        Body::Cancel(wire::CancelledSession { resource, session }) => {
            return Ok(FromProxy::Cancel(CancelledSession { resource, session }));
        }
        Body::GiveUp(given_up) => return Ok(FromProxy::GiveUp(given_up.request)),
        Body::BranchChanges(changes) => return undecided::changes(changes).map(FromProxy::Changes),
        Body::Hold(reserve) => return reservations::reserve(reserve).map(FromProxy::Hold),
        Body::Release(release) => {
            return Ok(FromProxy::Release(release.tickets.into_iter().map(Ticket).collect()));
        }
        Body::Unconfirmed(key) => return open_branches::key(Some(key)).map(FromProxy::Unconfirmed),
        Body::Completed(key) => return open_branches::key(Some(key)).map(FromProxy::Completed),
        Body::OpenBranches(list) => return open_branches::list(list).map(FromProxy::OpenBranches),
        Body::Primary(s) => return Ok(FromProxy::Primary(s.into())),
        Body::TaskReport(r) => {
            let outcome = match r.outcome.ok_or_else(|| missing("an outcome"))? {
                task_report::Outcome::Done(_) if r.direct_writes.is_empty() => TaskOutcome::Done,
                task_report::Outcome::Done(_) => TaskOutcome::DoneBesideWrites(r.direct_writes),
                task_report::Outcome::Operated(reply) => TaskOutcome::Operated(from_json(&reply)?),
                task_report::Outcome::Committed(_) => TaskOutcome::Committed,
                task_report::Outcome::Guarded(_) => TaskOutcome::Guarded,
                task_report::Outcome::Blocked(why) => TaskOutcome::Blocked(why),
                task_report::Outcome::Retry(why) => TaskOutcome::Retry(why),
                task_report::Outcome::Inspection(looked) => {
                    TaskOutcome::Inspection(Box::new(Inspection::from(looked)))
                }
            };
            return Ok(FromProxy::Report { task: TaskId(r.task), outcome, primary: r.primary });
        }
        Body::Begin(b) => {
            Request::Begin { xid: xid(&b.xid)?, name: b.name, timeout: Duration::from_millis(b.timeout_ms) }
        }
        Body::PipelinedBegin(wire::Begin { xid: text, name, timeout_ms, creator, owner }) => {
            Request::PipelinedBegin {
                xid: xid(&text)?,
                name,
                creator,
                owner,
                timeout: Duration::from_millis(timeout_ms),
            }
        }
        Body::Open(branch) => Request::Open(open_branches::branch(branch)?),
        Body::Close(close) => Request::Close { key: open_branches::key(close.key)?, lost: close.lost },
        Body::EnlistTables(request) => Request::Enlistment(request.into()),
        Body::LeaseRequest(request) => Request::Enlistment(request.into()),
        Body::Register(r) => Request::Register(Register {
            undo_key: undo_key(&r.undo_key)?,
            xid: xid(&r.xid)?,
            branch: BranchId::new(r.branch),
            resource: r.resource,
            lineage: Lineage::new(r.lineage),
            keys: r.keys.into_iter().map(Into::into).collect(),
            shared: r.shared.into_iter().map(Into::into).collect(),
            wait: Duration::from_millis(r.wait_ms),
            session: r.session,
        }),
        Body::Reserve(reserve) => Request::Reserve(reservations::reserve(reserve)?),
        Body::Check(c) => Request::Check(Check {
            xid: some_xid(&c.xid)?,
            resource: c.resource,
            keys: c.keys.into_iter().map(Into::into).collect(),
            shared: c.shared.into_iter().map(Into::into).collect(),
            tables: c.tables,
            referred: c.referred,
            everything: c.everything,
            wait: Duration::from_millis(c.wait_ms),
            session: c.session,
        }),
        Body::CheckRead(c) => Request::CheckRead(CheckRead {
            xid: some_xid(&c.xid)?,
            resource: c.resource,
            tables: c.tables,
            everything: c.everything,
            wait: Duration::from_millis(c.wait_ms),
            session: c.session,
            holds_rows: c.holds_rows,
            writers: c.writers.iter().map(|text| xid(text)).collect::<Result<_, _>>()?,
        }),
        Body::FeedRequest(request) => Request::Feed(feed::request(request)?),
        Body::Failed(f) => Request::Failed { xid: xid(&f.xid)?, branch: BranchId::new(f.branch) },
        Body::WritesFailed(failed) => Request::WritesFailed(failed_writes::failed(failed)?),
        Body::Depend(reads) => match reads.firm_wait_ms {
            Some(wait_ms) => Request::DependFirmly(dependencies::dependencies(reads)?, wait_ms),
            None => Request::Depend(dependencies::dependencies(reads)?),
        },
        Body::AwaitDecisions(request) => Request::AwaitDecisions(dependencies::await_decisions(request)?),
        Body::IsRetryable(s) => Request::IsRetryable { xid: xid(&s.xid)? },
        Body::HasBranches(s) => Request::HasBranches { xid: xid(&s.xid)? },
        Body::Commit(c) => Request::Commit { xid: xid(&c.xid)?, by: c.by, only_own: c.only_own },
        Body::Rollback(r) => Request::Rollback {
            xid: xid(&r.xid)?,
            reason: r.reason,
            by: r.by,
            wait: Duration::from_millis(r.wait_ms),
        },
        Body::Target(request) => Request::Target(targets::request(request)?),
        Body::FindActive(prefix) => {
            Request::FindActive { prefix: prefix.parse().map_err(|error| WireError(format!("{error}")))? }
        }
        Body::StatusForJoin(s) => Request::StatusForJoin { xid: xid(&s.xid)? },
        Body::StatusOf(s) => Request::StatusOf { xid: xid(&s.xid)? },
    };
    Ok(FromProxy::Request(message.id, request))
}

/// Encodes the answer to request `id`.
pub fn answer_to_wire(id: u64, answer: Answer) -> wire::CoordinatorMessage {
    let body = match answer {
        Answer::Registered(sequence) => answer::Body::Registered(wire::Registered { sequence }),
        Answer::Status(status, reason) => {
            answer::Body::Status(wire::Status { status: wire_status(status), reason })
        }
        Answer::Refused(refusal) => refused(refusal_to_wire(refusal)),
        Answer::Done => answer::Body::Done(wire::Done {}),
        Answer::Reserved { waited } => answer::Body::ReservedAfterWait(waited),
        Answer::Decisions(decisions) => answer::Body::Decisions(decisions.into()),
        Answer::Retryable(is_retryable) => answer::Body::Retryable(is_retryable),
        Answer::HasBranches(found) => answer::Body::HasBranches(found),
        Answer::Active(xid) => answer::Body::Active(xid.map(|xid| xid.to_string()).unwrap_or_default()),
        Answer::Accepted => answer::Body::Accepted(wire::Done {}),
        Answer::Lease(lease) => answer::Body::Lease(lease.into()),
        Answer::Newest(position) => answer::Body::Newest(position.into()),
        // `mark` has no meaning. Proxies of protocol version 15 require the field.
        Answer::ReadChecked => answer::Body::ReadChecked(wire::ReadChecked { mark: Some(wire::Done {}) }),
        Answer::Policy(policy) => answer::Body::Policy(policy.into()),
        Answer::Undelivered(failure) => answer::Body::Undelivered(failure.into()),
        // These two are refusals only on the wire. `refusal_from_wire` turns them back into answers of their own.
        Answer::Unavailable(why) => refused(refusal::Body::Unavailable(why)),
        Answer::NotLeader(leader) => refused(refusal::Body::NotLeader(wire::NotLeader { leader })),
    };
    let answer = wire::Answer { body: Some(body) };
    wire::CoordinatorMessage { id, body: Some(coordinator_message::Body::Answer(answer)) }
}

fn refused(body: refusal::Body) -> answer::Body {
    answer::Body::Refusal(wire::Refusal { body: Some(body) })
}

fn refusal_to_wire(refusal: Refusal) -> refusal::Body {
    match refusal {
        Refusal::Unknown => refusal::Body::Unknown(wire::UnknownTransaction {}),
        Refusal::Finished { status, reason } => {
            refusal::Body::Finished(wire::Finished { status: wire_status(status), reason })
        }
        Refusal::Conflict { key, holder, holder_status, deadlock, blocked } => {
            refusal::Body::Conflict(wire::Conflict {
                key: Some(key.into()),
                holder: holder.to_string(),
                holder_status: wire_status(holder_status),
                deadlock,
                blocked: blocked.into(),
            })
        }
        Refusal::RollbackOnly { reason } => {
            refusal::Body::RollbackOnly(wire::RollbackOnly { reason, read_undone: false })
        }
        Refusal::ReadUndone { reason } => {
            refusal::Body::RollbackOnly(wire::RollbackOnly { reason, read_undone: true })
        }
        Refusal::NotCreator => refusal::Body::NotCreator(wire::NotCreator {}),
        Refusal::Invalid(why) => refusal::Body::Invalid(why),
    }
}

/// Decodes an answer.
pub fn answer_from_wire(answer: wire::Answer) -> Result<Answer, WireError> {
    Ok(match answer.body.ok_or_else(|| missing("an answer"))? {
        answer::Body::Registered(r) => Answer::Registered(r.sequence),
        answer::Body::Status(s) => Answer::Status(status(s.status)?, s.reason),
        answer::Body::Done(_) => Answer::Done,
        answer::Body::ReservedAfterWait(waited) => Answer::Reserved { waited },
        answer::Body::Decisions(decisions) => Answer::Decisions(dependencies::decisions(&decisions)?),
        answer::Body::Retryable(is_retryable) => Answer::Retryable(is_retryable),
        answer::Body::HasBranches(found) => Answer::HasBranches(found),
        answer::Body::Active(text) => Answer::Active(some_xid(&text)?),
        answer::Body::Accepted(_) => Answer::Accepted,
        answer::Body::Lease(lease) => Answer::Lease(lease.into()),
        answer::Body::Newest(position) => Answer::Newest(position.into()),
        answer::Body::ReadChecked(_) => Answer::ReadChecked,
        answer::Body::Policy(policy) => Answer::Policy(policy.into()),
        answer::Body::Undelivered(failure) => Answer::Undelivered(failure.into()),
        answer::Body::Refusal(r) => refusal_from_wire(r)?,
    })
}

fn refusal_from_wire(refusal: wire::Refusal) -> Result<Answer, WireError> {
    Ok(Answer::Refused(match refusal.body.ok_or_else(|| missing("a refusal"))? {
        refusal::Body::Unknown(_) => Refusal::Unknown,
        refusal::Body::Finished(f) => Refusal::Finished { status: status(f.status)?, reason: f.reason },
        refusal::Body::Conflict(c) => Refusal::Conflict {
            key: c.key.ok_or_else(|| missing("the key of a conflict"))?.into(),
            holder: xid(&c.holder)?,
            holder_status: status(c.holder_status)?,
            deadlock: c.deadlock,
            blocked: c.blocked.into(),
        },
        refusal::Body::RollbackOnly(r) if r.read_undone => Refusal::ReadUndone { reason: r.reason },
        refusal::Body::RollbackOnly(r) => Refusal::RollbackOnly { reason: r.reason },
        refusal::Body::NotCreator(_) => Refusal::NotCreator,
        refusal::Body::Invalid(why) => Refusal::Invalid(why),
        refusal::Body::Unavailable(why) => return Ok(Answer::Unavailable(why)),
        refusal::Body::NotLeader(n) => return Ok(Answer::NotLeader(n.leader)),
    }))
}

/// Encodes a message that the coordinator initiates.
pub fn push_to_wire(message: ToProxy) -> wire::CoordinatorMessage {
    let body = match message {
        ToProxy::Task(task) => return task_to_wire(task),
        ToProxy::DdlNotice(resource, tables) => {
            coordinator_message::Body::DdlNotice(wire::DdlNotice { resource, tables })
        }
        ToProxy::Ping(number) => coordinator_message::Body::Ping(number),
        ToProxy::Maintainer(resource, maintainer) => {
            coordinator_message::Body::Maintainer(wire::Maintainer { resource, proxy: maintainer.into() })
        }
        ToProxy::Coverage(request) => coordinator_message::Body::CoverageRequest(request),
        ToProxy::Verdict(verdict) => coordinator_message::Body::Verdict(verdict.into()),
        ToProxy::Outbox(request) => coordinator_message::Body::OutboxRequest(request.into()),
        ToProxy::Sessions(request) => coordinator_message::Body::SessionRequest(request.into()),
        ToProxy::DeadlockRequest(DeadlockRequest::QueryBindings { resource, sessions }) => {
            coordinator_message::Body::QueryBindings(wire::QueryBindings { resource, sessions })
        }
        ToProxy::DeadlockRequest(DeadlockRequest::WatchRowWaits { resource }) => {
            coordinator_message::Body::WatchRowWaits(wire::WatchRowWaits { resource })
        }
        ToProxy::DeadlockRequest(DeadlockRequest::Cancel(CancelledSession { resource, session })) => {
            coordinator_message::Body::Cancel(wire::CancelledSession { resource, session })
        }
        ToProxy::DeadlockRequest(DeadlockRequest::Interrupt(Interrupt { resource, xid, chain, cycle })) => {
            coordinator_message::Body::Interrupt(wire::Interrupt {
                resource,
                xid: xid.to_string(),
                chain,
                cycle,
            })
        }
    };
    wire::CoordinatorMessage { id: 0, body: Some(body) }
}

/// A message from the coordinator.
pub enum FromCoordinator {
    /// The answer to the request with this id.
    Answer(u64, Answer),
    /// A message that the coordinator has initiated.
    Pushed(ToProxy),
    /// Consecutive events of the *feed*, by which the leader tells a proxy of each change to the global locks.
    Events(Vec<Event>),
    /// A message of a later protocol version, which is ignored.
    Unknown,
}

/// Decodes a message from the coordinator.
pub fn coordinator_from_wire(message: wire::CoordinatorMessage) -> Result<FromCoordinator, WireError> {
    use coordinator_message::Body;
    let Some(body) = message.body else { return Ok(FromCoordinator::Unknown) };
    Ok(FromCoordinator::Pushed(match body {
        Body::Answer(answer) => return Ok(FromCoordinator::Answer(message.id, answer_from_wire(answer)?)),
        Body::PackedEvents(packed) => return Ok(FromCoordinator::Events(feed::unpack_events(&packed)?)),
        Body::Cancel(wire::CancelledSession { resource, session }) => {
            ToProxy::DeadlockRequest(DeadlockRequest::Cancel(CancelledSession { resource, session }))
        }
        Body::Task(task) => ToProxy::Task(task_from_wire(task)?),
        Body::QueryBindings(query) => ToProxy::DeadlockRequest(query_from_wire(query)),
        Body::WatchRowWaits(watch) => {
            ToProxy::DeadlockRequest(DeadlockRequest::WatchRowWaits { resource: watch.resource })
        }
        Body::Interrupt(victim) => ToProxy::DeadlockRequest(interrupt_from_wire(victim)?),
        Body::SessionRequest(request) => ToProxy::Sessions(request.into()),
        Body::Ping(number) => ToProxy::Ping(number),
        Body::Maintainer(wire::Maintainer { resource, proxy }) => ToProxy::Maintainer(resource, proxy.into()),
        Body::CoverageRequest(request) => ToProxy::Coverage(request),
        Body::OutboxRequest(request) => ToProxy::Outbox(request.into()),
        Body::DdlNotice(notice) => ToProxy::DdlNotice(notice.resource, notice.tables),
        Body::Verdict(verdict) => ToProxy::Verdict(verdict.into()),
    }))
}

/// Decodes the leader's query for the *bindings* of database connections, which are the global transactions in which they work.
pub fn query_from_wire(query: wire::QueryBindings) -> DeadlockRequest {
    DeadlockRequest::QueryBindings { resource: query.resource, sessions: query.sessions }
}

/// Decodes a request to interrupt a deadlock victim.
pub fn interrupt_from_wire(victim: wire::Interrupt) -> Result<DeadlockRequest, WireError> {
    let wire::Interrupt { resource, xid: text, chain, cycle } = victim;
    Ok(DeadlockRequest::Interrupt(Interrupt { resource, xid: xid(&text)?, chain, cycle }))
}

/// Encodes a task.
fn task_to_wire(task: Task) -> wire::CoordinatorMessage {
    let kind = match task.kind {
        TaskKind::Resolve => wire::TaskKind::Resolve,
        TaskKind::RollBack => wire::TaskKind::RollBack,
        TaskKind::Forget => wire::TaskKind::Forget,
        TaskKind::Restore => wire::TaskKind::Restore,
        TaskKind::Keep => wire::TaskKind::Keep,
        TaskKind::Release => wire::TaskKind::Release,
        TaskKind::Discard => wire::TaskKind::Discard,
        TaskKind::ResolveXa => wire::TaskKind::ResolveXa,
        TaskKind::CommitXa => wire::TaskKind::CommitXa,
        TaskKind::RollBackXa => wire::TaskKind::RollBackXa,
        TaskKind::Inspect { .. } => wire::TaskKind::Inspect,
        TaskKind::Operate => wire::TaskKind::Operate,
    };
    let (rows, all) = if let TaskKind::Inspect { rows, all } = task.kind { (rows, all) } else { (0, false) };
    let task = wire::Task {
        undo_key: undo_key_to_wire(task.undo_key),
        task: task.id.0,
        xid: task.xid.to_string(),
        branch: task.branch.as_u64(),
        resource: task.resource,
        kind: kind.into(),
        rows,
        all,
        request: task.request.as_ref().map(to_json).unwrap_or_default(),
    };
    wire::CoordinatorMessage { id: 0, body: Some(coordinator_message::Body::Task(task)) }
}

/// Encodes a request or reply as JSON. These types have only text as their keys, so encoding cannot fail.
fn to_json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

fn from_json<T: serde::de::DeserializeOwned>(json: &[u8]) -> Result<T, WireError> {
    serde_json::from_slice(json).map_err(|_| missing("valid JSON"))
}

/// Decodes a task.
pub fn task_from_wire(task: wire::Task) -> Result<Task, WireError> {
    let kind = match wire::TaskKind::try_from(task.kind).map_err(|_| missing("a known kind of task"))? {
        wire::TaskKind::Resolve => TaskKind::Resolve,
        wire::TaskKind::RollBack => TaskKind::RollBack,
        wire::TaskKind::Forget => TaskKind::Forget,
        wire::TaskKind::Restore => TaskKind::Restore,
        wire::TaskKind::Keep => TaskKind::Keep,
        wire::TaskKind::Release => TaskKind::Release,
        wire::TaskKind::Discard => TaskKind::Discard,
        wire::TaskKind::ResolveXa => TaskKind::ResolveXa,
        wire::TaskKind::CommitXa => TaskKind::CommitXa,
        wire::TaskKind::RollBackXa => TaskKind::RollBackXa,
        wire::TaskKind::Inspect => TaskKind::Inspect { rows: task.rows, all: task.all },
        wire::TaskKind::Operate => TaskKind::Operate,
    };
    Ok(Task {
        // Only an `Operate` task has a request. It previews, applies or lists an operator's resolutions of blocked rollbacks.
        request: (kind == TaskKind::Operate).then(|| from_json(&task.request)).transpose()?,
        undo_key: undo_key(&task.undo_key)?,
        id: TaskId(task.task),
        xid: xid(&task.xid)?,
        branch: BranchId::new(task.branch),
        resource: task.resource,
        kind,
    })
}

mod activity;
mod dependencies;
mod enlistment;
mod failed_writes;
mod feed;
mod inspection;
mod open_branches;
mod primaries;
mod reservations;
mod targets;
#[cfg(test)]
mod tests;
mod undecided;

pub use feed::pack_event;
