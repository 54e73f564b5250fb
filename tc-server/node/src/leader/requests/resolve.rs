//! Handles an operator's resolution of a branch that cannot finish by itself, for example because a dirty write blocks its undo.
//! It also logs an operator's decision on a transaction that is in doubt.
//!
//! A `Resolution` retries the undo, overwrites the dirty rows, keeps the current rows, or gives up on a database that is `Gone`.
//! A transaction is *in doubt* if coordinators that have lost their data may have decided it.

use super::{Watch, plain, rollback::truncate_reason, unavailable};
use crate::leader::{Leader, proxies::TaskTarget};
use atone_protocol::dyn_future;
use atone_protocol::messages::Answer;
use atone_protocol::{BranchId, Refusal, TxStatus, Xid};
use atone_tc_server_raft::state::{Branch, BranchStatus, Entry, Kind, Resolution};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The state after a resolution.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// The transaction's status.
    pub status: TxStatus,
    /// The branch's status.
    pub branch: BranchStatus,
    /// Why it is blocked again; empty otherwise.
    pub reason: String,
}

impl Leader {
    /// Logs an operator's decision on a transaction that is in doubt.
    #[dyn_future]
    pub async fn decide_in_doubt(&self, xid: Xid, commit: bool, by: String, reason: String) -> Answer {
        self.propose(Entry::Decide { xid, commit, by, reason }).await
    }

    /// Logs the resolution and waits until the branch is done or blocked again, or the time is up. `by` and `reason` say who has
    /// asked for it, and why. The error is the refusal.
    #[dyn_future]
    pub async fn resolve(
        self: &Arc<Self>,
        xid: Xid,
        branch: BranchId,
        how: Resolution,
        by: String,
        reason: String,
        wait: Duration,
    ) -> Result<Resolved, Answer> {
        let mut watch = Watch::new(self, xid);
        let deadline = Instant::now() + wait;
        if let Some(why) = (how == Resolution::Gone).then(|| self.why_not_gone(xid, branch)).flatten() {
            return Err(Answer::Refused(Refusal::Invalid(why)));
        }
        let entry =
            Entry::Resolve { xid, branch, how, by: truncate_reason(by), reason: truncate_reason(reason) };
        match self.proposer.propose(entry).await.map_or_else(unavailable, plain) {
            Answer::Status(..) => {}
            refused => return Err(refused),
        }
        loop {
            let now = self.node.read(|state| {
                let tx = state.transaction(xid)?;
                let Branch { status, reason, kind, .. } = tx.branch(branch)?;

                // A *saga* is a series of calls to services, with a branch for each step. A step whose call has succeeded
                // (`acted`) stays registered until the saga is decided, because a rollback must compensate it. For the operator
                // it is done.
                let acted = tx.decision.is_none() && matches!(kind, Kind::Saga { acted: true, .. });
                Some(Resolved {
                    status: tx.status(),
                    branch: if acted { BranchStatus::Done } else { *status },
                    reason: reason.clone(),
                })
            });
            let now = now.ok_or(Answer::Refused(Refusal::Unknown))?;

            // The first three statuses are final for this resolution. In the others, it is still being carried out.
            match now.branch {
                BranchStatus::Done | BranchStatus::Failed | BranchStatus::Blocked => return Ok(now),
                BranchStatus::Registered | BranchStatus::Restoring | BranchStatus::Keeping => {}
            }
            if tokio::time::timeout_at(deadline, watch.changed()).await.is_err() {
                return Ok(now);
            }
        }
    }

    /// The reason to refuse `--gone`, if a proxy serves the branch's database.
    fn why_not_gone(&self, xid: Xid, branch: BranchId) -> Option<String> {
        self.with(|state, memory| {
            let tx = state.transaction(xid)?;
            // A blocked XA branch may be given up even while its database is served. It is blocked because someone has committed
            // its prepared transaction outside Atone. So giving it up leaves no such transaction and no locks in the database.
            let pending = |b: &&Branch| b.kind != Kind::Xa || b.status != BranchStatus::Blocked;
            let target = TaskTarget::of(tx, tx.branch(branch).filter(pending)?);
            let resource = &target.resource;
            memory.proxies.reach(&target).then(|| {
                format!(
                    "the database of branch {branch} is not gone: a connected proxy serves '{resource}'. \
                     If the branch is blocked, use --retry, --restore or --keep-current"
                )
            })
        })
    }
}
