//! The leader's part for Seata's clients: their requests, and the retries of their phase two.
//!
//! Seata is another transaction coordinator, and Atone can serve its clients. Such a client writes its database itself, without a
//! proxy. It also carries out *phase two*, the commit or rollback of a branch after the decision. The leader asks for that with a
//! *task*, which the *transport* takes to a suitable client, through any node.
//!
//! A branch has one of three modes: AT (with an undo record), TCC (the application's own confirm and cancel steps) or XA
//! (prepared in the database). A *tenant* is a group of clients and databases that sees only its own transactions.

use super::{obstacle, rollback::truncate_reason, unavailable};
use crate::leader::{
    Leader,
    locks::wait::conflict,
    memory::table_claims::{Claim, tables_of},
    seata_tasks::{SeataOutcome, SeataTask},
};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::targets::Operation;
use atone_protocol::{BranchId, Check, LockKey, Refusal, Xid};
use atone_tc_server_raft::state::{Decision, Entry, SeataMode, SeataRegister, SeataReport, Step};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long a rollback waits for its branches. The client gives up after 30 s.
const ROLLBACK_WAIT: Duration = Duration::from_secs(15);
/// The pause after a failed attempt of phase two. It doubles up to `MAX_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// AT commits only delete undo records. They are sent at this interval, so that they share packets and log writes.
const CLEAN_UP_MS: u64 = 100;
/// An XA branch that its database does not know may be finished, or not prepared yet. It is retried for at least this long after
/// its transaction's deadline.
const UNKNOWN_XA_MS: u64 = 60_000;

/// A client's request. It is idempotent, because the node that the client is connected to has chosen the ids.
///
/// `by` names who decides. `Report` gives the outcome of a branch's local work. `Check` is a *lock query*, which asks whether
/// keys are free and takes no lock.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum SeataCall {
    Begin { xid: Xid, name: String, timeout: Duration },
    Commit { xid: Xid, by: String },
    Rollback { xid: Xid, by: String },
    Status(Xid),
    Register(Xid, BranchId, SeataRegister),
    Report(Xid, BranchId, SeataReport),
    Check { xid: Option<Xid>, resource: String, keys: Vec<LockKey> },
}

/// The lock check for a client's keys. It does not wait, because the client holds row locks that the deadlock detector cannot
/// see.
fn lock_check(xid: Option<Xid>, resource: String, keys: Vec<LockKey>) -> Check {
    let (shared, tables, referred) = Default::default();
    Check {
        xid,
        resource,
        keys,
        shared,
        tables,
        referred,
        everything: false,
        wait: Duration::ZERO,
        session: 0,
    }
}

impl Leader {
    /// Answers a request of a tenant's Seata client.
    pub(crate) async fn answer_seata(self: &Arc<Self>, tenant: &str, call: SeataCall) -> Answer {
        // A transaction of another tenant counts as unknown. Registrations, reports and lock queries have their own handlers, and
        // the other calls become the requests that a proxy would send.
        let request = match call {
            SeataCall::Register(xid, ..) | SeataCall::Report(xid, ..)
                if self.is_foreign(tenant, Some(xid)) =>
            {
                return Answer::Refused(Refusal::Unknown);
            }
            SeataCall::Register(xid, id, new) => return self.register_seata(xid, id, new).await,
            SeataCall::Report(xid, id, report) => {
                return self.propose(Entry::SeataReport(xid, id, report)).await;
            }
            SeataCall::Begin { xid, name, timeout } => {
                Request::PipelinedBegin { xid, name, timeout, creator: String::new(), owner: String::new() }
            }
            SeataCall::Commit { xid, by } => Request::Commit { xid, by, only_own: false },
            SeataCall::Rollback { xid, by } => {
                Request::Rollback { xid, by, reason: String::new(), wait: ROLLBACK_WAIT }
            }
            SeataCall::Status(xid) => Request::StatusOf { xid },
            SeataCall::Check { xid, resource, keys } => {
                return self.answer_lock_query(tenant, lock_check(xid, resource, keys)).await;
            }
        };

        // A begin is answered before it is logged. If a failover loses it, nothing can be registered under its xid, and its
        // commit is refused.
        if self.accept_begin(tenant, &request).is_some() {
            return Answer::Done;
        }
        self.answer_for(tenant, request).await
    }

    /// Answers whether a client's keys are free. They also count as locked if a proxy holds any row in one of their tables.
    async fn answer_lock_query(self: &Arc<Self>, tenant: &str, query: Check) -> Answer {
        // The check comes first, because it confirms that this node is still the leader.
        match self.answer_for(tenant, Request::Check(query.clone())).await {
            Answer::Done => self.proxy_in_tables_of(&query).map_or(Answer::Done, Answer::Refused),
            answer => answer,
        }
    }

    /// Registers a client's branch and takes its locks. A conflict is refused at once, without a wait.
    async fn register_seata(&self, xid: Xid, id: BranchId, new: SeataRegister) -> Answer {
        // Clients retry a conflict every 10 ms, so a conflict is found in the state, without a log write. The exception is a
        // holder whose commit has been proposed. That commit is ahead in the log, so the lock is free by the time that this entry
        // is applied.
        let check = lock_check(Some(xid), new.resource, new.keys);
        let refusal = self.node.read(|state| {
            let (want, holder) = obstacle(state, &check)?;
            if self.memory().proposed_commits.contains(&holder) {
                return None;
            }
            Some(conflict(&want.lock, holder, state.transaction(holder)?.status()))
        });
        if let Some(refusal) = refusal {
            return Answer::Refused(refusal);
        }

        // Seata's clients and the proxies write their lock keys differently, so the lock table cannot tell whether two mean the
        // same row. So the branch *claims* its whole tables until its entry is applied, which makes it conflict with any proxy's
        // rows in them.
        let claim = Claim {
            xid: Some(xid),
            resource: check.resource.clone(),
            tables: tables_of(&check.keys, &[]),
            seata_application: Some(new.branch.client.application.clone()),
        };
        let _claim = match self.claim_tables(claim) {
            Ok(claim) => claim,
            Err(conflict) => return Answer::Refused(conflict.refusal(&check.keys)),
        };
        let new = SeataRegister { resource: check.resource, keys: check.keys, branch: new.branch };
        let answer = self.propose(Entry::SeataRegister(xid, id, new)).await;
        // Send the branch to the proxies' copies of the locks, with 0 for "no session". These rows are not written through a
        // proxy, so the answer does not wait until the proxies have acknowledged it. `table_writers` tells operators of tables
        // that both kinds of writer use.
        self.with(|state, memory| {
            memory.feed.registered(state, &memory.changes, xid, id, 0);
            memory.table_writers.seata_registered(state, &memory.proxies, xid, id);
        });
        answer
    }

    /// The task for a branch whose phase two is still due. It comes with the cluster time, in milliseconds, from which an XA
    /// branch that its database does not know counts as finished.
    fn seata_task(&self, xid: Xid, id: BranchId) -> Option<(SeataTask, u64)> {
        self.node.read(|state| {
            let tx = state.transaction(xid)?;
            let open = tx.branch(id).filter(|branch| branch.status.is_open())?;
            let branch = open.seata()?.clone();

            // An abandoned XA branch has failed or was read-only, so it has nothing to commit, and will never be prepared.
            let commit = tx.decision == Some(Decision::Commit) && !branch.abandoned;

            // Any other may still be prepared late. It gets its transaction's timeout once more after the deadline, but at least
            // `UNKNOWN_XA_MS`.
            let grace = tx.deadline_at.saturating_sub(tx.begun_at).max(UNKNOWN_XA_MS);
            let settled_at = if branch.abandoned { 0 } else { tx.deadline_at.saturating_add(grace) };
            let tenant = tx.tenant.clone();
            let resource = open.resource.clone();
            Some((SeataTask { xid, id, tenant, resource, branch, commit }, settled_at))
        })
    }

    /// Retries phase two until the branch is done or blocked.
    pub(in crate::leader) async fn finish_seata_branch(&self, xid: Xid, branch: BranchId) -> Answer {
        // `failing` records the failed attempts for operators.
        let failing = self.failing_calls.track((xid, Step::Seata(branch)));
        let mut attempts = 0_u32;
        let mut pause = FIRST_PAUSE;
        let done = Entry::Done { xid, branches: vec![branch] };
        while let Some((task, settled_at)) = self.seata_task(xid, branch) {
            let commit = task.commit;
            let resource = task.resource.clone();
            let is_clean_up = commit && task.branch.mode == SeataMode::At;
            if is_clean_up {
                // Sleep until the next multiple of the interval, so that all such tasks start together.
                tokio::time::sleep(Duration::from_millis(CLEAN_UP_MS - self.now() % CLEAN_UP_MS)).await;
            }
            let Some(transport) = self.inbox.seata.get() else {
                return Answer::Unavailable("this node serves no Seata clients".to_owned());
            };
            let why = match transport(task).await {
                // No client waits for this entry, so it may wait to share a log write.
                SeataOutcome::Done if is_clean_up => {
                    return self
                        .proposer
                        .propose_deferred(vec![done])
                        .await
                        .map_or_else(unavailable, |_| Answer::Done);
                }
                SeataOutcome::Done => return self.propose(done).await,
                SeataOutcome::UnknownXa if self.now() >= settled_at => {
                    if commit {
                        tracing::warn!(%xid, %branch, resource, "an XA branch is not prepared; counting it as committed");
                    }
                    return self.propose(done).await;
                }
                SeataOutcome::UnknownXa => "the database does not know the XA branch".to_owned(),
                SeataOutcome::Retry(why) => truncate_reason(why),
                SeataOutcome::Blocked(reason) => {
                    tracing::warn!(%xid, %branch, resource, "a branch is blocked and needs an operator: {reason}");
                    return self.propose(Entry::Blocked { xid, branch, reason }).await;
                }
            };

            // Record the failure for operators, and pause. Their records name a commit `Confirm` and a rollback `Cancel`, in any
            // mode.
            attempts = attempts.saturating_add(1);
            self.record_attempt(
                xid,
                branch,
                if commit { Operation::Confirm } else { Operation::Cancel },
                Some(&why),
            );
            failing.record(&resource, &why.into(), attempts);
            tokio::time::sleep(pause).await;
            pause = MAX_PAUSE.min(pause * 2);
        }
        Answer::Done
    }
}
