//! Makes the leader's calls to other services: for TCC branches, for saga steps, and for the proxies' messages.
//!
//! A *TCC* branch (try, confirm, cancel) is a reservation at a service, which the leader confirms or cancels after the decision.
//! A *saga* is a list of steps. Each has an *action*, and usually a *compensation* that reverses it if the saga rolls back. A
//! *message* waits in its database's *outbox* table until a proxy asks the leader to deliver it.
//!
//! What is due follows from the state alone ([`Transaction::steps`]). Only the count of attempts is in memory, so a
//! new leader starts it again.
//!
//! A *target* is a service or a broker from the coordinator's configuration. It is looked up by name for a *tenant*, which is a
//! group of databases whose transactions are kept apart from others. Each call takes one *slot* of the target's concurrency
//! limit. Repeated attempts (`is_retry`) have a limit of their own within it, so that they cannot take all slots. A *callback* is
//! a branch's pair of paths at its target: the forward one (confirm or action), and the backward one (cancel or compensate).
//!
//! A `Step` is one thing that the leader must do for a transaction: call a target, commit a saga whose actions have all
//! succeeded, or have a branch finished by an application that uses the client library of Seata, another coordinator.
//!
//! A saga's *pivot* is the first of its last steps that have no compensation. In "reserve, charge, ship", where only "reserve"
//! has one, that is "charge". Once the saga has reached its pivot, it is *forward-only*: only a refusal of the pivot rolls it
//! back.

use super::rollback::truncate_reason;
use crate::leader::Leader;
use atone_protocol::messages::Answer;
use atone_protocol::planted::{Bug, planted};
use atone_protocol::targets::{
    FailureKind, Headers, MAX_KEY, MAX_QUEUE_WAIT, Message, Operation, Payload, Policy, TargetRequest, Tcc,
    check_payload,
};
use atone_protocol::{BranchId, Refusal, Xid};
use atone_tc_server_raft::{
    metrics::CallOutcome,
    state::{Callback, Entry, Kind, Step, Transaction},
};
use atone_tc_server_targets::{Call, Failure, Receipt, Target, check_path};
use futures_util::stream::{FuturesUnordered, StreamExt};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The pause before an entry is proposed again.
const PROPOSE_PAUSE: Duration = Duration::from_millis(100);
/// The pause for a message whose target is not configured.
const UNKNOWN_TARGET_PAUSE: Duration = Duration::from_secs(30);

pub(in crate::leader) fn invalid(why: String) -> Answer {
    Answer::Refused(Refusal::Invalid(why))
}

/// A TCC or saga call, and where it goes.
struct DueCall {
    tenant: String,
    target: String,
    call: Call,
}

impl Leader {
    fn target(&self, tenant: &str, name: &str) -> Result<Arc<Target>, String> {
        self.inbox.targets().find(tenant, name)
    }

    /// Checks that a callback names an HTTP target of the tenant, and has a valid payload and paths. The backward path may be
    /// empty.
    pub(in crate::leader) fn check_callback(&self, tenant: &str, callback: &Callback) -> Result<(), String> {
        if !self.target(tenant, &callback.target)?.transport.has_paths() {
            return Err(format!("target '{}' is a broker, which takes only messages", callback.target));
        }
        check_payload(callback.payload.len())?;
        check_path(&callback.forward)?;
        if callback.backward.is_empty() { Ok(()) } else { check_path(&callback.backward) }
    }

    /// Answers a proxy's request for a target's policy or for a delivery, or registers a branch that has no undo record: a TCC
    /// branch, the messages of a transaction, or an XA branch. A `resource` is the name of a database, and its `lineage` is the
    /// id that it keeps across failovers.
    pub(in crate::leader) async fn answer_target(&self, tenant: &str, request: TargetRequest) -> Answer {
        let entry = match request {
            TargetRequest::Policy(name) => {
                return self
                    .target(tenant, &name)
                    .map_or_else(invalid, |target| Answer::Policy(target.policy));
            }
            TargetRequest::Deliver(message) => {
                return match self.deliver(tenant, message).await {
                    Ok(()) => Answer::Done,
                    Err(failure) => Answer::Undelivered(failure),
                };
            }
            TargetRequest::Tcc(Tcc { xid, branch, target, confirm, cancel, payload, headers }) => {
                let callback =
                    Callback { target, forward: confirm, backward: cancel, payload: payload.into() };
                if let Err(why) = self
                    .check_callback(tenant, &callback)
                    // Unlike a saga step, a TCC branch must have a backward path.
                    .and_then(|()| check_path(&callback.backward))
                    .and_then(|()| headers.check())
                {
                    return invalid(why);
                }
                // `AddBranch` has no place for headers, so a branch with some has another kind of log entry.
                if !headers.is_empty() {
                    return self.propose(Entry::TccWithHeaders(xid, branch, callback, headers)).await;
                }
                let resource = callback.resource();
                Entry::AddBranch { xid, branch, resource, lineage: None, kind: Kind::Tcc(Box::new(callback)) }
            }
            TargetRequest::Messages { xid, resource, lineage } => {
                // The id is a hash of the database's name, so that all messages of the transaction in this database share one
                // branch.
                let branch = BranchId::new(u64::from_le_bytes(digest(&resource)));
                Entry::AddBranch { xid, branch, resource, lineage, kind: Kind::Messages }
            }
            TargetRequest::Xa { xid, branch, resource, lineage, writes, .. } => {
                let entry =
                    Entry::AddBranch { xid, branch, resource: resource.clone(), lineage, kind: Kind::Xa };
                let answer = self.propose(entry).await;

                // Tell the proxies what the branch has written, since its rows are invisible while it is prepared.
                self.publish_xa_writes(xid, branch, &resource, writes);
                return answer;
            }
        };
        self.propose(entry).await
    }

    /// Makes one attempt to deliver an outbox message. Its proxy retries it after a failure.
    async fn deliver(
        &self,
        tenant: &str,
        Message { id, target, key, payload, traceparent, is_retry }: Message,
    ) -> Result<(), Failure> {
        check_payload(payload.len())?;
        // A client can write to the outbox table directly, so check the row. `atone_publish` gives each message an id in the form
        // of an xid.
        if key.len() > MAX_KEY || id.parse::<Xid>().is_err() {
            return Err("the message was not written by atone_publish".to_owned().into());
        }
        let payload = Payload::decode(payload, &id)?.into_bytes().map(Arc::from);

        // A missing target counts as "in progress", which uses up none of the message's attempts.
        let unknown =
            |why| Failure { why, kind: FailureKind::InProgress, retry_after: Some(UNKNOWN_TARGET_PAUSE) };
        let target = self.target(tenant, &target).map_err(unknown)?;
        // The proxy has claimed the message for a limited time, after which another proxy may deliver it. That claim must outlast
        // both the wait for a slot and the call, so the wait is limited.
        let slot = tokio::time::timeout(MAX_QUEUE_WAIT, target.capacity.for_message(is_retry)).await;
        let _slot =
            slot.map_err(|_| Failure::new(FailureKind::Busy, "the target is at its max_concurrency"))?;
        let mut headers = Headers::default();
        headers.add_trace(&traceparent);
        self.call(&target, Call { path: String::new(), token: id, key, payload, headers }).await
    }

    async fn call(&self, target: &Target, call: Call) -> Result<(), Failure> {
        let result = target.call(call).await;
        self.node.metrics.count_call(match &result {
            Ok(Receipt::Confirmed) => CallOutcome::Ok,
            Ok(Receipt::Unconfirmed) => CallOutcome::Unconfirmed,
            Err(Failure { kind: FailureKind::Busy, .. }) => CallOutcome::Throttled,
            Err(_) => CallOutcome::Failed,
        });
        result.map(drop)
    }

    /// Runs the steps of all transactions as they become due, forever.
    pub async fn call_targets(self: &Arc<Self>) {
        let open = |state: &atone_tc_server_raft::state::State| {
            state.active().chain(state.unfinished()).map(|(xid, _)| xid).collect()
        };
        let mut changed: BTreeSet<Xid> = self.node.read(open);
        let mut running = BTreeSet::new();
        let mut steps = FuturesUnordered::new();
        loop {
            // Start the due steps of each transaction that has changed. The leader adds such transactions to `calling`, and then
            // signals `self.due`. `running` keeps a step from being started twice.
            changed.append(&mut self.memory().calling);
            for xid in std::mem::take(&mut changed) {
                for step in self.steps_of(xid).into_iter().filter(|step| running.insert((xid, *step))) {
                    steps.push(async move {
                        self.run_step(xid, step).await;
                        (xid, step)
                    });
                }
            }
            tokio::select! {
                biased;
                Some((xid, step)) = steps.next() => {
                    running.remove(&(xid, step));
                    changed.insert(xid);
                }
                () = self.due.notified() => {}
            }
        }
    }

    fn steps_of(&self, xid: Xid) -> Vec<Step> {
        self.node.read(|state| state.transaction(xid).map(Transaction::steps).unwrap_or_default())
    }

    async fn run_step(self: &Arc<Self>, xid: Xid, step: Step) {
        let answer = match step {
            // The empty text is the name to log with the decision, so none is logged.
            Step::Commit => self.commit(xid, "").await,
            Step::Seata(branch) => self.finish_seata_branch(xid, branch).await,
            Step::Call(branch, operation) => match self.call_until_done(xid, branch, operation).await {
                Some(entry) => self.propose(entry).await,
                None => return,
            },
        };

        // The step may still be due, and `call_targets` then starts it again. The pause keeps that from spinning.
        if !matches!(answer, Answer::Done | Answer::Status(..)) {
            tokio::time::sleep(PROPOSE_PAUSE).await;
        }
    }

    /// A branch's call for this operation, if it is due.
    fn due_call(&self, xid: Xid, branch: BranchId, operation: Operation) -> Option<DueCall> {
        self.read_origins(|state, origins| {
            let tx =
                state.transaction(xid).filter(|tx| tx.steps().contains(&Step::Call(branch, operation)))?;
            let Callback { target, forward, backward, payload } = tx.branch(branch)?.kind.callback()?.clone();
            let path = if matches!(operation, Operation::Cancel | Operation::Compensate) {
                backward
            } else {
                forward
            };

            // Send the client's headers, and a W3C `traceparent` that links the call to the application's trace. An *origin*
            // describes a session that has run a branch. The `token` is the same in each attempt, so that the service can ignore
            // a duplicate.
            let mut headers = state.headers(xid, branch).cloned().unwrap_or_default();
            origins.of(xid).origins(tx).for_each(|origin| headers.add_trace(&origin.traceparent));
            let payload = Some(payload.into());
            let call =
                Call { path, token: operation.token(xid, branch), key: String::new(), payload, headers };
            Some(DueCall { tenant: tx.tenant.clone(), target, call })
        })
    }

    /// Calls a branch's target, with retries. Returns the entry that records the outcome, or `None` once the call is no longer
    /// due.
    async fn call_until_done(&self, xid: Xid, branch: BranchId, operation: Operation) -> Option<Entry> {
        let mut attempts = 0_u32;
        let mut is_retry = false;
        let DueCall { tenant, target: name, .. } = self.due_call(xid, branch, operation)?;

        // `failing` lets the health pages show a call that keeps failing.
        let failing = self.failing_calls.track((xid, Step::Call(branch, operation)));
        loop {
            // Wait for a free slot at the target, and call it.
            let capacity = self.target(&tenant, &name).map(|target| Arc::clone(&target.capacity));
            let slot = match &capacity {
                Ok(capacity) => Some(capacity.for_callback(is_retry).await),
                // A missing target fails the call below.
                Err(_) => None,
            };
            // During the wait, the saga may have timed out and the target may have been changed or removed.
            let DueCall { call, .. } = self.due_call(xid, branch, operation)?;
            let (result, policy) = match self.target(&tenant, &name) {
                Ok(target) => (self.call(&target, call).await, target.policy),
                Err(why) => (Err(why.into()), Policy::default()),
            };
            drop(slot);

            // Record the attempt. An answer of "in progress", or a call that a quota has held back, does not count as one.
            let error = result.as_ref().err();
            if error.is_none_or(Failure::is_attempt) {
                attempts = attempts.saturating_add(1);
                self.record_attempt(xid, branch, operation, error.map(|failure| failure.why.as_str()));
            }

            // A call that has succeeded ends the step. After a saga's action the branch stays open, since it may yet be
            // compensated. `ignored` is a bug that is planted on purpose, to test the history checker. It is false in an ordinary
            // build.
            let acts = operation == Operation::Action;
            let ignored =
                planted(Bug::TccWithoutRetry) && matches!(operation, Operation::Confirm | Operation::Cancel);
            let Some(failure) = result.err().filter(|_| !ignored) else {
                return Some(if acts {
                    Entry::Acted { xid, branch }
                } else {
                    Entry::Done { xid, branches: vec![branch] }
                });
            };

            // The call has failed. It is *declined* if the service has answered 409, and *exhausted* if the target's policy
            // allows no further attempt. A saga action that is either of those rolls its saga back.
            //
            // If the saga is forward-only, a declined action is logged as such: it rolls the saga back if it is the pivot, and
            // otherwise blocks its step. Any other exhausted call *blocks* its branch, which then waits for an operator.
            let why = &failure.why;
            let declined = failure.kind == FailureKind::Declined;
            let exhausted = policy.gives_up(&failure, attempts);
            let forward_only = self.node.read(|state| state.is_forward_only(xid));
            let gives_up_saga = exhausted && !forward_only;
            if acts && (declined || gives_up_saga) {
                let reason = truncate_reason(format!("step {} on {name} failed: {why}", branch.as_u64()));
                return Some(if forward_only {
                    Entry::Declined { xid, branch, reason }
                } else {
                    Entry::Rollback { xid, reason }
                });
            }
            if exhausted {
                let reason = truncate_reason(format!(
                    "{} on {name} failed {attempts} times: {why}",
                    operation.as_str()
                ));
                tracing::warn!(%xid, %branch, "a branch is blocked and needs an operator: {reason}");
                return Some(Entry::Blocked { xid, branch, reason });
            }

            // Otherwise pause, and try again.
            failing.record(&name, &failure, attempts);
            is_retry = true;
            let jitter = self.memory().jobs.jitter();
            tokio::time::sleep(policy.pause(&failure, attempts, jitter)).await;
        }
    }
}

/// The first `N` bytes of a value's SHA-256 hash.
pub(in crate::leader) fn digest<const N: usize>(value: &impl serde::Serialize) -> [u8; N] {
    let hash = Sha256::digest(postcard::to_stdvec(value).unwrap_or_default());
    std::array::from_fn(|at| hash[at])
}
