//! Dispatches the requests of proxies and operators, and handles the two that wait for global locks. A lock or a decision is
//! reported only once its Raft log entry has been applied to the *state*, the replicated state machine. A begin may be answered
//! before it is logged. To *propose* an entry is to write it to the log and wait for its result.
//!
//! * A *Register* takes the locks of a branch before its local commit. If they are not free, it waits in the *lock queue*
//!   (`memory.waiters`).
//! * A *check* takes no lock, and only waits until its keys are free (`memory.checks`). A proxy sends one for a local write or a
//!   locking read.
//!
//! Both name a *resource*, which is a database, with exclusive `keys` and `shared` keys in it. Both enter the *wait-for graph*,
//! in which the leader finds deadlocks. A *fence* is a shared lock on a whole table or resource, which keeps other transactions
//! from locking rows there. A transaction is *rollback-only* if it is undecided, but can no longer commit.
//!
//! `Leader::with` locks the state and the leader's memory. `linearize` confirms that this node still leads, so that a read of the
//! state after it is current, or *linearizable*. `State::others` gives the holders that conflict with a request.

pub(super) mod begin;
pub(super) mod callbacks;
mod changes;
pub(super) mod commit;
pub(super) mod dependencies;
pub(super) mod enlistment;
pub(super) mod failed_writes;
pub(super) mod open_requests;
pub(super) mod previews;
pub(super) mod reads;
pub(super) mod reserve;
pub(super) mod resolve;
pub(super) mod rollback;
pub(super) mod sagas;
pub(super) mod seata;
#[cfg(feature = "planted-bugs")]
pub(super) mod stale;
mod table_claims;
pub(super) mod tenants;
mod xa_writes;

use super::{
    Leader,
    locks::{
        checks::Waiting,
        deadlock::WaitingRead,
        wait::{Connection, LockRequest, LockTable, Party, WaitKind, conflict},
        waiters::QueuePosition,
    },
    memory::Memory,
    observations::Place,
};
use crate::leader::accepted::Initiator;
use atone_protocol::XidPrefix;
use atone_protocol::messages::{Answer, Request};
use atone_protocol::reservations::MAX_WAIT_WITH_ROW_LOCKS;
use atone_protocol::{Check, LockKey, Refusal, Register, TxStatus, Xid, failpoint};
use atone_tc_server_raft::{
    raft::ProposeError,
    state::{Entry, Lock, Reply, State, Transaction},
};
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

/// Maximum keys in one branch.
const MAX_KEYS: usize = 100_000;
/// Maximum characters in the logged name of who decides.
const MAX_DECIDER: usize = 256;

/// A shared handle on the leader.
pub type LeaderRef = Arc<Leader>;

/// The answer for an entry that this node could not get into the log.
pub(super) fn unavailable(error: ProposeError) -> Answer {
    match error {
        ProposeError::NotLeader(leader) => Answer::NotLeader(leader),
        ProposeError::Stopped(why) => Answer::Unavailable(why),
    }
}

/// Turns the state's reply to a log entry into the answer for a proxy.
pub(super) fn plain(reply: Reply) -> Answer {
    match reply {
        Reply::Done => Answer::Done,
        Reply::Registered(sequence) => Answer::Registered(sequence),
        Reply::Status(status, reason) => Answer::Status(status, reason),
        Reply::Refused(refusal) => Answer::Refused(refusal),
        Reply::BranchesChanged => {
            Answer::Unavailable("branches kept registering during the commit".to_owned())
        }
        // A branch can lock rows in a table only once all proxies know that it is enlisted, and check ordinary writes to it.
        Reply::Unenlisted(_, tables) => {
            Answer::Unavailable(format!("{} is being enlisted", tables.join(", ")))
        }
        Reply::Deposed => Answer::NotLeader(String::new()),
    }
}

/// The name to log with a decision, if it has one.
fn decider(by: &str) -> Option<String> {
    if by.is_empty() {
        return None;
    }
    Some(by.chars().take(MAX_DECIDER).collect())
}

/// A subscription to the changes of a transaction. Dropping it unsubscribes.
pub(super) struct Watch {
    leader: Arc<Leader>,
    xid: Xid,
    changes: Option<watch::Receiver<()>>,
}

impl Watch {
    pub(super) fn new(leader: &Arc<Leader>, xid: Xid) -> Self {
        let changes = Some(leader.memory().watch(xid));
        Self { leader: Arc::clone(leader), xid, changes }
    }

    /// Waits until the transaction has changed since the last call.
    pub(super) async fn changed(&mut self) {
        if let Some(changes) = &mut self.changes {
            let _ = changes.changed().await;
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.changes = None;
        self.leader.memory().unwatch(self.xid);
    }
}

/// A position in the lock queue. Dropping it leaves the queue.
struct QueueGuard {
    leader: Arc<Leader>,
    place: QueuePosition,
    since: Instant,
}

impl Drop for QueueGuard {
    fn drop(&mut self) {
        self.leader.node.metrics.lock_waits.observe(self.since.elapsed());
        self.leader.with(|state, memory| memory.waiters.leave(self.place.id, state));
    }
}

/// A check that waits for one key. Dropping it ends the wait.
struct WaitGuard {
    leader: Arc<Leader>,
    waiting: Waiting,
    xid: Option<Xid>,
    connection: Option<Connection>,
    since: Instant,
}

/// Checks and the reads that wait for a writer's decision both enter the wait-for graph as readers, but number themselves
/// separately. A check's id gets this bit, which keeps them apart.
const OF_CHECKS: u64 = 1 << 63;

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.leader.node.metrics.lock_waits.observe(self.since.elapsed());
        let mut memory = self.leader.memory();
        memory.checks.leave(&self.waiting);
        let graph = &mut memory.waiters.graph;
        match (self.xid, &self.connection) {
            (Some(xid), connection) => {
                graph.reader_stop_waiting(&Party::Global(xid), self.waiting.id | OF_CHECKS);
                connection.iter().for_each(|connection| graph.stop_waiting(connection));
            }
            (None, Some(connection)) => graph.local_stop_waiting(connection),
            (None, None) => {}
        }
    }
}

impl Leader {
    /// Answers a request. Dropping the future ends any wait, but an entry that was already proposed is still
    /// applied.
    pub async fn answer(self: &Arc<Self>, request: Request) -> Answer {
        match request {
            Request::Begin { xid, name, timeout } => {
                self.begin(xid, name, timeout, Initiator::default()).await
            }
            Request::PipelinedBegin { xid, name, timeout, creator, owner } => {
                self.begin(xid, name, timeout, Initiator { tenant: String::new(), creator, owner }).await
            }
            Request::Enlistment(request) => self.answer_enlistment(request).await,
            Request::Open(branch) => self.confirm_open(branch.key).await,
            Request::Close { key, lost } => self.close_branch(key, lost).await,
            Request::Register(register) => {
                failpoint::reach("tc.before_register").await;
                let answer = self.register(register).await;
                failpoint::reach("tc.after_register").await;
                answer
            }
            // A reservation is normally queued before this point, by `start_request` on the proxy's gRPC stream. One that gets
            // here could not be queued, and is granted, because a reservation only avoids errors.
            Request::Reserve(_) => Answer::Reserved { waited: false },
            Request::Check(check) => self.check(check).await,
            Request::CheckRead(check) => self.check_read(check).await,
            // The feed updates a proxy's copy of the global locks. `answer_later` in `streams` handles its requests.
            Request::Feed(_) => Answer::Refused(Refusal::Invalid("only a stream has a feed".to_owned())),
            // A registered branch has failed to commit locally.
            Request::Failed { xid, branch } => {
                let answer = self.propose(Entry::Failed { xid, branch }).await;
                // The transaction is now rollback-only, so fail the lock waits of its other sessions.
                self.with(|state, memory| {
                    let reason = state.transaction(xid).and_then(|tx| tx.rollback_only.clone());
                    if let Some(reason) = reason {
                        memory.waiters.decided(xid, &Refusal::RollbackOnly { reason });
                    }
                });
                answer
            }
            Request::WritesFailed(failed) => self.writes_failed(failed).await,
            Request::Depend(dependencies) => Box::pin(self.depend(dependencies, None)).await,
            Request::DependFirmly(dependencies, wait_ms) => {
                Box::pin(self.depend(dependencies, Some(wait_ms))).await
            }
            Request::AwaitDecisions(request) => Box::pin(self.await_decisions(request)).await,
            Request::IsRetryable { xid } => {
                Answer::Retryable(self.node.read(|state| state.is_retryable(xid)))
            }
            Request::HasBranches { xid } => {
                let is_registered =
                    self.node.read(|state| state.transaction(xid).is_some_and(|tx| !tx.branches.is_empty()));
                Answer::HasBranches(is_registered || !self.open_branches(xid).is_empty())
            }
            Request::Commit { xid, by, .. } => self.commit(xid, &by).await,
            Request::Rollback { xid, reason, by, wait } => self.rollback(xid, reason, &by, wait).await,
            // The empty string stands for no tenant. `answer_for` handles this request for a tenant, which is a group of
            // databases with its own transactions.
            Request::Target(request) => self.answer_target("", request).await,
            // A session that joins a transaction needs no linearizable read for "active". If that is outdated, its Register fails
            // later.
            Request::StatusForJoin { xid } => match self.known_status(xid) {
                Some((TxStatus::Active, reason)) => Answer::Status(TxStatus::Active, reason),
                Some(_) | None => self.status_of(xid).await,
            },
            Request::StatusOf { xid } => self.status_of(xid).await,
            Request::FindActive { prefix } => self.find_active(prefix).await,
        }
    }

    pub(super) async fn propose(&self, entry: Entry) -> Answer {
        self.proposer.propose(entry).await.map_or_else(unavailable, plain)
    }

    /// The status of a transaction and the reason for its rollback, as this node knows them. A later leader may have changed
    /// them. `accepted` has the begins that were answered before they were logged, and such a transaction counts as active.
    fn known_status(&self, xid: Xid) -> Option<(TxStatus, String)> {
        let accepted = || self.accepted.tenant_of(xid).map(|_| (TxStatus::Active, String::new()));
        self.node.read(|state| state.status(xid).or_else(accepted))
    }

    /// The status of a transaction. A final outcome never changes; any other status needs a linearizable
    /// read.
    pub async fn status_of(&self, xid: Xid) -> Answer {
        if let Some((status @ (TxStatus::Committed | TxStatus::RolledBack), reason)) = self.known_status(xid)
        {
            return Answer::Status(status, reason);
        }
        if let Err(why) = self.node.linearize().await {
            return Answer::Unavailable(why);
        }
        match self.known_status(xid) {
            Some((status, reason)) => Answer::Status(status, reason),
            None => Answer::Refused(Refusal::Unknown),
        }
    }

    /// The active transaction whose xid starts with this prefix. Only a linearizable read shows that the leader knows of none.
    async fn find_active(&self, prefix: XidPrefix) -> Answer {
        let find = || {
            self.node.read(|state| {
                let accepted =
                    self.accepted.unlogged(state).range(prefix.range()).next().map(|(xid, _)| *xid);
                state.starting_with(prefix).next().or(accepted)
            })
        };
        if find().is_none()
            && let Err(why) = self.node.linearize().await
        {
            return Answer::Unavailable(why);
        }
        Answer::Active(find().filter(|xid| matches!(self.known_status(*xid), Some((TxStatus::Active, _)))))
    }

    /// Logs a branch with its locks. If they are held or others are queued for them, it waits in the lock queue.
    async fn register(self: &Arc<Self>, register: Register) -> Answer {
        let Register { xid, branch, resource, lineage, undo_key, keys, shared, wait, session } = register;
        let count = keys.len() + shared.len();
        if count > MAX_KEYS {
            let why = format!("{count} locks in one branch exceed the limit of {MAX_KEYS}");
            return Answer::Refused(Refusal::Invalid(why));
        }
        let deadline = Instant::now() + wait.min(MAX_WAIT_WITH_ROW_LOCKS);

        // Keep Seata's clients out of the branch's tables until its locks are in the state. Until then, a *claim* in the leader's
        // memory stands for those locks (`memory::table_claims`).
        let _claim = match self.claim_tables_for_proxy(xid, &resource, &keys, &shared, deadline).await {
            Ok(claim) => claim,
            Err(refusal) => return Answer::Refused(refusal),
        };
        let connection = Connection::new(&*resource, session);
        let lock_requests = || wants(resource.as_str().into(), &keys, &shared).collect();

        // Build the log entry. Its kind depends on which of two optional values the branch has: `undo_key`, the secret that signs
        // its undo record, and `lineage`, the random identity of its database.
        let entry = {
            let resource = resource.clone();
            let keys = keys.clone();
            let shared = shared.clone();
            match (undo_key, lineage) {
                (Some(undo_key), _) => {
                    Entry::RegisterSigned { xid, branch, resource, lineage, undo_key, keys, shared }
                }
                (None, Some(lineage)) => Entry::RegisterOn { xid, branch, resource, lineage, keys, shared },
                (None, None) => Entry::RegisterShared { xid, branch, resource, keys, shared },
            }
        };

        // The request must not overtake an earlier one for its keys. The renewal of a fence is an exception: it is a request for
        // the fence without a wait, and must not queue behind the requests that the fence blocks.
        let has_waiters = self.memory().waiters.len() > 0;
        let renews_fence = wait.is_zero() && shared.first().is_some_and(LockKey::is_fence);
        let mut wants: Vec<LockRequest> = Vec::new();
        let mut must_queue = false;
        if has_waiters && !renews_fence {
            wants = lock_requests();
            must_queue = self.with(|state, memory| memory.waiters.must_queue(xid, &wants, state));
        }

        // Otherwise propose the entry at once, and queue only if that meets an active holder. A holder that is rolling back is
        // not awaited, because its undo may need the row locks of this branch.
        if !must_queue {
            let answer = self.propose_register(&entry).await;
            let meets_active_holder =
                matches!(answer, Answer::Refused(Refusal::Conflict { holder_status: TxStatus::Active, .. }));
            if !meets_active_holder || wait.is_zero() {
                // New exclusive locks can add edges to the wait-for graph.
                if has_waiters && !keys.is_empty() {
                    self.with(|state, memory| memory.waiters.granted(xid, state));
                }
                return answer;
            }
            wants = lock_requests();
        }
        loop {
            // A fence may refuse the entry although none of its keys is held. The request then waits for that fence too.
            let answer = self.wait_for_locks(xid, &wants, connection.clone(), &entry, deadline).await;
            let Some(key) = new_fence(&answer, &wants) else { return answer };
            // Queue as if for an exclusive lock on the fence's key, so that later fences queue behind this
            // request.
            wants.push(LockRequest {
                lock: Lock { resource: resource.as_str().into(), key: key.clone() },
                shared: false,
            });
        }
    }

    /// Waits in the lock queue for `wants`, and proposes `entry` when they are free.
    async fn wait_for_locks(
        self: &Arc<Self>,
        xid: Xid,
        wants: &[LockRequest],
        connection: Option<Connection>,
        entry: &Entry,
        deadline: Instant,
    ) -> Answer {
        // Join the queue, unless the transaction can no longer commit.
        let joined = self.with(|state, memory| {
            // Decided in the meantime: nothing would wake this request.
            if let Some(tx) = state.transaction(xid).filter(|tx| tx.decision.is_some()) {
                let status = tx.status();
                let reason = tx.reason().to_owned();
                return Err(Box::new(Refusal::Finished { status, reason }));
            }
            if let Some(reason) = state.transaction(xid).and_then(|tx| tx.rollback_only.clone()) {
                return Err(Box::new(Refusal::RollbackOnly { reason }));
            }

            // `holds_locks` tells the queue whether this wait can close a cycle. `held` is the key that operators see it wait
            // for.
            let holds = |tx: &Transaction| tx.branches.values().any(|b| b.every_key().next().is_some());
            let holds_locks = state.transaction(xid).is_some_and(holds);
            let held = wants.iter().find(|want| !state.others(want, Some(xid)).is_empty());
            let place = memory.waiters.join(xid, holds_locks, wants.to_vec(), connection.clone(), state)?;
            Ok((place, held.or(wants.first()).cloned()))
        });
        let (ticket, first) = match joined {
            Ok((place, first)) => {
                (QueueGuard { leader: Arc::clone(self), place, since: Instant::now() }, first)
            }
            Err(refusal) => return Answer::Refused(*refusal),
        };

        // Operators see the wait until `_shown` is dropped.
        let _shown = first.map(|want| {
            self.show_wait(
                WaitKind::Lock,
                Some(xid),
                connection.as_ref(),
                want,
                Some(Place::LockQueue(ticket.place.id)),
            )
        });

        // Propose the registration each time that it is this request's turn, until the deadline.
        loop {
            match tokio::time::timeout_at(deadline, ticket.place.wakeup.woken()).await {
                Ok(Some(refusal)) => return Answer::Refused(refusal),
                Ok(None) => {}
                Err(_) => {
                    // The time is up. If nothing is in the way at this moment, it gets one last attempt.
                    let obstacle = self
                        .with(|state, memory| memory.waiters.obstacle(xid, wants, ticket.place.id, state));
                    return match obstacle {
                        Some(refusal) => Answer::Refused(refusal),
                        None => self.propose_register(entry).await,
                    };
                }
            }
            match self.propose_register(entry).await {
                // The caller adds that fence to `wants`, and queues again.
                answer if new_fence(&answer, wants).is_some() => return answer,
                // Another transaction has taken a key first. The request keeps its place, and waits again.
                Answer::Refused(Refusal::Conflict { holder_status: TxStatus::Active, .. }) => {}
                answer => return answer,
            }
        }
    }

    /// Waits until no other transaction holds a conflicting lock, by linearizable reads. The caller holds the
    /// row locks in the database, so no transaction can lock those keys afterwards.
    async fn check(self: &Arc<Self>, check: Check) -> Answer {
        let count = check.keys.len() + check.shared.len();
        if count > MAX_KEYS {
            let why = format!("{count} keys in one check exceed the limit of {MAX_KEYS}");
            return Answer::Refused(Refusal::Invalid(why));
        }
        let deadline = Instant::now() + check.wait.min(MAX_WAIT_WITH_ROW_LOCKS);
        let connection = Connection::new(&*check.resource, check.session);

        // Besides keys, a check can name whole `tables`, with `everything` the whole resource, and as `referred` the tables that
        // its rows reference through foreign keys. It waits for one key at a time. If it covers more than that, a rollback on any
        // of the others may need its row locks, so any rollback must wake it.
        let names_tables = check.everything || !check.tables.is_empty() || !check.referred.is_empty();
        let covers_more = names_tables || count > 1;
        loop {
            // Confirm the leadership, so that the state has every lock that was granted.
            if let Err(why) = self.node.linearize().await {
                return Answer::Unavailable(why);
            }

            // Look for a conflicting lock. If there is one, join its waiters and check for a deadlock. `Ok(None)` means that all
            // keys are free, and `Err` that the check fails without waiting.
            let joined = self.with(|state, memory| {
                #[cfg(feature = "planted-bugs")]
                if stale::was_free(state, &check) {
                    return Ok(None);
                }
                let Some((want, who)) = obstacle(state, &check) else { return Ok(None) };
                if check.wait.is_zero() || Instant::now() >= deadline {
                    let status = state.transaction(who).map_or(TxStatus::Active, Transaction::status);
                    return Err(Box::new(conflict(&want.lock, who, status)));
                }
                if let Some(tx) =
                    check.xid.and_then(|xid| state.transaction(xid)).filter(|tx| tx.decision.is_some())
                {
                    let status = tx.status();
                    let reason = tx.reason().to_owned();
                    return Err(Box::new(Refusal::Finished { status, reason }));
                }
                let waiting = memory.checks.join(want, check.xid, covers_more, state)?;

                add_check_to_graph(state, memory, check.xid, connection.as_ref(), &waiting, who);
                Ok(Some(waiting))
            });

            // Wait for that lock, visibly to operators.
            let guard = match joined {
                Ok(None) => return Answer::Done,
                Ok(Some(waiting)) => WaitGuard {
                    leader: Arc::clone(self),
                    waiting,
                    xid: check.xid,
                    connection: connection.clone(),
                    since: Instant::now(),
                },
                Err(refusal) => return Answer::Refused(*refusal),
            };
            let _shown = self.show_wait(
                WaitKind::Check,
                check.xid,
                connection.as_ref(),
                guard.waiting.want.clone(),
                None,
            );

            // A refusal ends the wait. Otherwise the key is free or the time is up, and the loop checks once more.
            if let Ok(Some(refusal)) = tokio::time::timeout_at(deadline, guard.waiting.wakeup.woken()).await {
                return Answer::Refused(refusal);
            }
        }
    }
}

/// Adds a check that waits for `holder` to the wait-for graph, and breaks any deadlock that it closes.
fn add_check_to_graph(
    state: &State,
    memory: &mut Memory,
    xid: Option<Xid>,
    connection: Option<&Connection>,
    waiting: &Waiting,
    holder: Xid,
) {
    let want = &waiting.want;
    let wakeup = Arc::clone(&waiting.wakeup);
    let graph = &mut memory.waiters.graph;
    if let Some(xid) = xid {
        // The check of a global transaction counts as a locking read. It fails with `refusal` if it is a deadlock's victim.
        let read = WaitingRead {
            behind: state.others(want, Some(xid)).into_iter().map(|(who, _)| who).collect(),
            refusal: conflict(&want.lock, holder, TxStatus::Active),
            wakeup,
            locks: true,
        };
        if let Some(connection) = connection {
            graph.waits(connection.clone(), xid);
        }
        graph.reader_waits(Party::Global(xid), waiting.id | OF_CHECKS, read);
        memory.waiters.break_cycles_of(&Party::Global(xid), state);
    } else if let Some(connection) = connection {
        // A local transaction has only row locks, so it can be in a cycle only if some statement waits in a database.
        graph.local_waits(connection.clone(), want.clone(), wakeup);
        if graph.has_row_lock_waits() {
            memory.waiters.break_cycles_of(&Party::Local(connection.clone()), state);
        }
    }
}

/// The fence that refused a request, unless the request already waits for it.
fn new_fence<'a>(answer: &'a Answer, wants: &[LockRequest]) -> Option<&'a LockKey> {
    let Answer::Refused(Refusal::Conflict { key, .. }) = answer else { return None };
    (key.is_fence() && wants.iter().all(|want| want.lock.key != *key)).then_some(key)
}

/// The lock requests for these exclusive `keys` and `shared` keys.
pub(super) fn wants<'k>(
    resource: Arc<str>,
    keys: &'k [LockKey],
    shared: &'k [LockKey],
) -> impl Iterator<Item = LockRequest> {
    let with_modes = keys.iter().map(|key| (key, false)).chain(shared.iter().map(|key| (key, true)));
    with_modes.map(move |(key, shared)| {
        let lock = Lock { resource: Arc::clone(&resource), key: key.clone() };
        LockRequest { lock, shared }
    })
}

/// A conflicting key and its holder. Prefers a holder that is rolling back, because its undo may need the
/// caller's row locks.
pub(super) fn obstacle(state: &State, check: &Check) -> Option<(LockRequest, Xid)> {
    let (first, holder) = first_obstacle(state, check)?;

    // The first conflict will do if its holder is rolling back, or if no transaction is.
    if is_rolling_back(state, holder) || !state.unfinished().any(|(xid, _)| is_rolling_back(state, xid)) {
        return Some((first, holder));
    }
    let of_rollback = rollback_on_keys(state, check).or_else(|| rollback_on_tables(state, check));
    of_rollback.or(Some((first, holder)))
}

/// Whether a holder of locks is rolling back. Any that is not active is, because a commit releases its locks at once.
fn is_rolling_back(state: &State, holder: Xid) -> bool {
    state.transaction(holder).is_some_and(|tx| tx.status() != TxStatus::Active)
}

/// The check's keys, each with whether it is needed only in shared mode.
fn keys_of(check: &Check) -> impl Iterator<Item = (&LockKey, bool)> {
    let exclusive = check.keys.iter().map(|key| (key, false));
    exclusive.chain(check.shared.iter().map(|key| (key, true)))
}

/// The check's request for one key.
fn request_for(check: &Check, key: LockKey, shared: bool) -> LockRequest {
    LockRequest { lock: Lock { resource: check.resource.as_str().into(), key }, shared }
}

/// A key of the check, with a conflicting holder that is rolling back.
fn rollback_on_keys(state: &State, check: &Check) -> Option<(LockRequest, Xid)> {
    keys_of(check).find_map(|(key, shared)| {
        let mut holders = state.locks().hold(&check.resource, key)?.conflicting(check.xid, shared);
        let holder = holders.find(|holder| is_rolling_back(state, *holder))?;
        Some((request_for(check, key.clone(), shared), holder))
    })
}

/// A key in the check's whole tables, with its holder that is rolling back.
fn rollback_on_tables(state: &State, check: &Check) -> Option<(LockRequest, Xid)> {
    let mut rollbacks =
        state.unfinished().filter(|(xid, _)| Some(*xid) != check.xid && is_rolling_back(state, *xid));
    rollbacks.find_map(|(xid, tx)| {
        // Take a branch's first key there, if the transaction still holds it.
        let mut branches = tx.branches.values().filter(|branch| branch.resource == check.resource);
        let key = branches.find_map(|branch| match check.everything {
            true => branch.keys.first(),
            false => check.tables.iter().find_map(|table| branch.keys.first_of(table)),
        })?;
        let key = key.to_lock_key();
        if !state.locks().hold(&check.resource, &key)?.is_by(xid) {
            return None;
        }
        let shared = false;
        Some((request_for(check, key, shared), xid))
    })
}

/// The first conflicting key and its holder.
fn first_obstacle(state: &State, check: &Check) -> Option<(LockRequest, Xid)> {
    let locks = state.locks();
    let resource = &check.resource;

    // Look at the check's keys.
    for (key, shared) in keys_of(check) {
        let holder = locks.hold(resource, key).and_then(|hold| hold.conflicting(check.xid, shared).next());
        if let Some(holder) = holder {
            return Some((request_for(check, key.clone(), shared), holder));
        }
    }

    // Then look at its whole tables, in which any lock conflicts.
    let in_tables = match check.everything {
        true => locks.held_at(resource, check.xid),
        false => check.tables.iter().find_map(|table| locks.held_in(resource, table, check.xid)),
    };
    if let Some((key, holder)) = in_tables {
        let shared = false;
        return Some((request_for(check, key.to_lock_key(), shared), holder));
    }

    // Last look at the `referred` tables, which hold the parents of the caller's rows. Only an exclusive lock on a parent's
    // existence conflicts there, since its holder's rollback could remove that parent.
    let (key, holder) =
        check.referred.iter().find_map(|table| locks.held_exclusively_in(resource, table, check.xid))?;
    let shared = true;
    Some((request_for(check, key.to_lock_key(), shared), holder))
}
