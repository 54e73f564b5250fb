//! Clients of TCC branches and sagas, and the operator who retries their blocked calls.

use super::Scenario;
use crate::bugs::Bug;
use crate::client::BUDGET;
use crate::environment::while_alive;
use crate::targets::{DECLINE, LIMITED, PATIENT, TIMEOUT};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::targets::{Operation, TargetRequest, Tcc};
use atone_protocol::{BranchId, Xid};
use atone_tc_server::parts::{Call, LeaderRef, Saga};
use atone_tc_server::state::{BranchStatus, Callback, Resolution};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a client waits for its saga.
const SAGA_WAIT: Duration = Duration::from_millis(500);

impl Scenario {
    fn any_target(&self) -> String {
        if self.env.with_percent(30) { LIMITED } else { PATIENT }.to_owned()
    }

    /// Registers a TCC branch and calls its try. If this returns false, the client must not commit.
    pub(super) async fn run_tcc(&self, xid: Xid) -> bool {
        let branch = self.proxy().new_branch_id();
        let early = self.env.has(Bug::TryBeforeRegister);
        if early && !self.call_try(xid, branch).await {
            return false;
        }
        let (confirm, cancel) = (Operation::Confirm.as_str().into(), Operation::Cancel.as_str().into());
        let tcc = Tcc {
            xid,
            branch,
            target: self.any_target(),
            confirm,
            cancel,
            payload: branch.to_string(),
            headers: Default::default(),
        };
        let answer = self.request(Request::Target(TargetRequest::Tcc(tcc)), BUDGET).await;
        matches!(answer, Some(Answer::Registered(_))) && (early || self.call_try(xid, branch).await)
    }

    async fn call_try(&self, xid: Xid, branch: BranchId) -> bool {
        let (path, token) = (Operation::Try.as_str().to_owned(), Operation::Try.token(xid, branch));
        let call =
            Call { path, token, payload: Some(branch.to_string().into_bytes().into()), ..Call::default() };
        matches!(timeout(TIMEOUT, Arc::clone(&self.targets).call(call)).await, Ok(Ok(())))
    }

    /// Posts a saga, and posts it again with the same id while the outcome is unknown.
    pub(super) async fn run_saga(&self) {
        let (id, count) = (format!("{:x}", self.env.random(0..u64::MAX)), self.env.random(1..=4));
        let step = |_| Callback {
            target: self.any_target(),
            forward: if self.env.with_percent(10) { DECLINE } else { Operation::Action.as_str() }.to_owned(),
            backward: Operation::Compensate.as_str().to_owned(),
            payload: format!("{id} {count}").into(),
        };
        let (steps, timeout_ms): (Vec<_>, _) = ((0..count).map(step).collect(), self.env.random(300..6_000));
        for _ in 0..3 {
            let (xid, name, tenant) = (self.env.new_xid(), String::new(), String::new());
            let saga = Saga {
                xid,
                name,
                timeout_ms,
                tenant,
                id: Some(id.clone()),
                steps: steps.clone(),
                headers: Default::default(),
            };
            let answer = self.on_a_leader(async |leader| {
                let Some(xid) = leader.begin_saga(saga).await.ok()? else {
                    self.env.violate(|| format!("the saga {id} is said to have other steps"));
                    return None;
                };
                self.targets.participant.saga_begun(&id, xid, count);
                leader.settled(xid, SAGA_WAIT).await;
                let (status, reason) = leader.node().read(|state| state.status(xid))?;
                Some((xid, Answer::Status(status, reason)))
            });
            if let Some((xid, answer)) = answer.await.flatten()
                && self.check_reply(xid, Some(answer))
            {
                return;
            }
            sleep(self.env.ms(1..200)).await;
        }
    }

    /// Retries the blocked branches, forever.
    pub(super) async fn run_operator(self: Arc<Self>) {
        loop {
            sleep(Duration::from_millis(700)).await;
            self.on_a_leader(async |leader| {
                let blocked: Vec<_> = leader.node().read(|state| {
                    let branches = state
                        .blocked_rollbacks()
                        .flat_map(|(xid, tx)| tx.branches.iter().map(move |(id, b)| ((xid, *id), b.status)));
                    branches
                        .filter(|(_, status)| *status == BranchStatus::Blocked)
                        .map(|(of, _)| of)
                        .collect()
                });
                for (xid, branch) in blocked {
                    // The next round tries again.
                    let _ = leader
                        .resolve(
                            xid,
                            branch,
                            Resolution::Retry,
                            "operator".to_owned(),
                            String::new(),
                            Duration::ZERO,
                        )
                        .await;
                }
            })
            .await;
        }
    }

    /// Runs a request of the HTTP API on a node that believes it leads. Returns `None` if it gives no reply.
    async fn on_a_leader<T>(&self, request: impl AsyncFnOnce(LeaderRef) -> T) -> Option<T> {
        let leaders: Vec<_> = self.coordinators.leaders().collect();
        let (node, leader) = leaders.get(self.env.random(0..leaders.len().max(1)))?.clone();
        let running = self.coordinators.running(node)?;
        timeout(BUDGET, while_alive(&running.alive, request(leader))).await.ok()?
    }
}
