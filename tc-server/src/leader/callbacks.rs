//! Calls the targets of TCC branches and saga steps, and delivers messages for the proxies.
//!
//! What is due follows from the state alone ([`Transaction::steps`]). Only the count of attempts is in memory, so a
//! new leader starts it again.

use super::Leader;
use super::requests::{Watch, plain, unavailable};
use super::rollback::truncate_reason;
use crate::state::{Callback, Entry, Kind, SagaId, Step, Transaction};
use crate::targets::{Call, Failure, Target, check_path};
use atone_protocol::messages::Answer;
use atone_protocol::planted::{Bug, planted};
use atone_protocol::targets::{self, MAX_KEY, Message, Operation, TargetRequest, Tcc, check_payload};
use atone_protocol::{BranchId, Refusal, TxStatus, Xid};
use futures_util::stream::{FuturesUnordered, StreamExt};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The most steps in a saga.
const MAX_STEPS: usize = 100;
/// The pause before an entry is proposed again.
const PROPOSE_PAUSE: Duration = Duration::from_millis(100);

/// A request to run a saga.
pub struct Saga {
    /// Its xid, unless its id is taken.
    pub xid: Xid,
    /// A label for operators.
    pub name: String,
    /// It is rolled back after this time.
    pub timeout_ms: u64,
    /// The owning tenant, or empty.
    pub tenant: String,
    /// Requests with the same id are one saga.
    pub id: Option<String>,
    /// The steps, in order.
    pub steps: Vec<Callback>,
}

fn invalid(why: String) -> Answer {
    Answer::Refused(Refusal::Invalid(why))
}

impl Leader {
    fn target(&self, tenant: &str, name: &str) -> Result<&Target, String> {
        self.inbox.targets().find(tenant, name)
    }

    fn check_callback(&self, tenant: &str, callback: &Callback) -> Result<(), String> {
        if !self.target(tenant, &callback.target)?.transport.has_paths() {
            return Err(format!("target '{}' is a broker, which takes only messages", callback.target));
        }
        check_payload(callback.payload.len())?;
        check_path(&callback.forward)?;
        if callback.backward.is_empty() { Ok(()) } else { check_path(&callback.backward) }
    }

    /// Answers a tenant's request that concerns a target.
    pub(super) async fn answer_target(&self, tenant: &str, request: TargetRequest) -> Answer {
        let entry = match request {
            TargetRequest::Policy(name) => {
                return self
                    .target(tenant, &name)
                    .map_or_else(invalid, |target| Answer::Policy(target.policy));
            }
            TargetRequest::Deliver(message) => {
                return self
                    .deliver(tenant, message)
                    .await
                    .map_or_else(|failure| invalid(failure.why), |()| Answer::Done);
            }
            TargetRequest::Tcc(Tcc { xid, branch, target, confirm, cancel, payload }) => {
                let callback =
                    Callback { target, forward: confirm, backward: cancel, payload: payload.into() };
                if let Err(why) =
                    self.check_callback(tenant, &callback).and_then(|()| check_path(&callback.backward))
                {
                    return invalid(why);
                }
                let resource = callback.resource();
                Entry::AddBranch { xid, branch, resource, lineage: None, kind: Kind::Tcc(Box::new(callback)) }
            }
            TargetRequest::Messages { xid, resource, lineage } => {
                // One branch for all messages of the transaction in this database.
                let branch = BranchId::new(u64::from_le_bytes(digest(&resource)));
                Entry::AddBranch { xid, branch, resource, lineage, kind: Kind::Messages }
            }
            TargetRequest::Xa { xid, branch, resource, lineage, .. } => {
                Entry::AddBranch { xid, branch, resource, lineage, kind: Kind::Xa }
            }
        };
        match self.upgrade().await {
            Ok(()) => self.propose(entry).await,
            Err(why) => Answer::Unavailable(why),
        }
    }

    async fn deliver(
        &self,
        tenant: &str,
        Message { id, target, key, payload }: Message,
    ) -> Result<(), Failure> {
        check_payload(payload.len())?;
        // A client can write to the outbox table directly.
        if key.len() > MAX_KEY || id.parse::<Xid>().is_err() {
            return Err("the message was not written by atone_publish".to_owned().into());
        }
        let call = Call { path: String::new(), token: id, key, payload: payload.into() };
        self.call(self.target(tenant, &target)?, call).await
    }

    async fn call(&self, target: &Target, call: Call) -> Result<(), Failure> {
        let result = target.call(call).await;
        self.node.metrics.calls[usize::from(result.is_err())].inc();
        result
    }

    /// Begins a saga. Returns its xid, which is that of an earlier request with the same id, or `None` if that had
    /// other steps.
    pub async fn begin_saga(&self, saga: Saga) -> Result<Option<Xid>, Answer> {
        let Saga { xid, name, timeout_ms, tenant, id, steps } = saga;
        if !(1..=MAX_STEPS).contains(&steps.len()) {
            return Err(invalid(format!("a saga needs 1 to {MAX_STEPS} steps")));
        }
        if name.len().max(id.as_ref().map_or(0, String::len)) > 256 {
            return Err(invalid("the name and the id of a saga may have at most 256 bytes".to_owned()));
        }
        check_payload(steps.iter().map(|step| step.payload.len()).sum()).map_err(invalid)?;
        steps.iter().try_for_each(|step| self.check_callback(&tenant, step)).map_err(invalid)?;
        self.upgrade().await.map_err(Answer::Unavailable)?;
        let id = id.map(|id| SagaId { id, digest: digest(&steps) });
        let entry = Entry::Saga { xid, name, timeout_ms, tenant: tenant.clone(), id: id.clone(), steps };
        match (self.proposer.propose(entry).await.map_or_else(unavailable, plain), id) {
            (Answer::Done, None) => Ok(Some(xid)),
            (Answer::Done, Some(id)) => Ok(self.node.read(|state| {
                state.saga(&tenant, &id.id).filter(|(_, known)| **known == id).map(|(xid, _)| xid)
            })),
            (refused, _) => Err(refused),
        }
    }

    /// Waits until a transaction is committed, rolled back or blocked, or the time is up.
    pub async fn settled(self: &Arc<Self>, xid: Xid, wait: Duration) {
        let (mut watch, deadline) = (Watch::new(self, xid), Instant::now() + wait);
        let running = |tx: &Transaction| {
            matches!(tx.status(), TxStatus::Active | TxStatus::RollingBack) && !tx.is_blocked()
        };
        while self.node.read(|state| state.transaction(xid).is_some_and(running)) {
            tokio::select! {
                biased;
                () = watch.changed() => {}
                () = self.leadership_lost() => return,
                () = tokio::time::sleep_until(deadline) => return,
            }
        }
    }

    /// Runs the steps of all transactions as they become due, forever.
    pub async fn call_targets(self: &Arc<Self>) {
        let open = |state: &crate::state::State| {
            state.active().chain(state.unfinished()).map(|(xid, _)| xid).collect()
        };
        let mut changed: BTreeSet<Xid> = self.node.read(open);
        let (mut running, mut steps) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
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
            Step::Commit => self.commit(xid, "").await,
            Step::Call(branch, operation) => match self.call_until_done(xid, branch, operation).await {
                Some(entry) => self.propose(entry).await,
                None => return,
            },
        };
        if !matches!(answer, Answer::Done | Answer::Status(..)) {
            tokio::time::sleep(PROPOSE_PAUSE).await;
        }
    }

    /// Returns the entry that records the outcome, or `None` once the call is no longer due.
    async fn call_until_done(&self, xid: Xid, branch: BranchId, operation: Operation) -> Option<Entry> {
        let mut attempts = 0_u32;
        loop {
            let (tenant, callback) = self.node.read(|state| {
                let tx = state
                    .transaction(xid)
                    .filter(|tx| tx.steps().contains(&Step::Call(branch, operation)))?;
                Some((tx.tenant.clone(), tx.branches.get(&branch)?.kind.callback()?.clone()))
            })?;
            let Callback { target: name, forward, backward, payload } = callback;
            let path = if matches!(operation, Operation::Cancel | Operation::Compensate) {
                backward
            } else {
                forward
            };
            let call = Call { path, token: operation.token(xid, branch), key: String::new(), payload };
            // The target may have been removed from this node's configuration.
            let (result, limit) = match self.target(&tenant, &name) {
                Ok(target) => (self.call(target, call).await, target.policy.max_attempts),
                Err(why) => (Err(why.into()), None),
            };
            attempts = attempts.saturating_add(1);
            let error = result.as_ref().err().map(|failure| failure.why.as_str());
            self.record_attempt(xid, branch, operation, error);
            let acts = operation == Operation::Action;
            let ignored =
                planted(Bug::TccWithoutRetry) && matches!(operation, Operation::Confirm | Operation::Cancel);
            let Some(Failure { why, declined }) = result.err().filter(|_| !ignored) else {
                return Some(if acts {
                    Entry::Acted { xid, branch }
                } else {
                    Entry::Done { xid, branches: vec![branch] }
                });
            };
            let exhausted = limit.is_some_and(|limit| attempts >= limit);
            let forward_only = self.node.read(|state| state.is_forward_only(xid));
            if acts && (declined || exhausted && !forward_only) {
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
            let jitter = self.memory().jobs.jitter();
            tokio::time::sleep(targets::backoff(attempts, jitter)).await;
        }
    }
}

fn digest<const N: usize>(value: &impl serde::Serialize) -> [u8; N] {
    let hash = Sha256::digest(postcard::to_stdvec(value).unwrap_or_default());
    std::array::from_fn(|at| hash[at])
}
