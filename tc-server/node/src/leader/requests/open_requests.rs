//! Handles what proxies report of open branches, and logs what a failover must not forget of them.
//!
//! A branch is *open* while its local transaction has written under an xid and has not ended. A commit waits for it. Open
//! branches are only in the leader's memory (`memory::open_branches`). The log has the *reporters*: the proxies that may have
//! some, whose lists a new leader must wait for.
//!
//! The *guard insert* finds out in the database whether a registered branch has committed, and otherwise keeps it from ever doing
//! so. A transaction is *rollback-only* if it is undecided, but can no longer commit.
//!
//! An `OpenKey` is a branch's xid and a random id. A *stream* is one proxy's connection to the leader, and a `SessionId` names
//! it. `accepted` has the begins that the leader has answered, but that are not in the replicated state yet.
//!
//! Each proxy and each transaction belongs to one *tenant*, a group that sees only its own transactions. `memory.notify` wakes
//! the callers that wait for a change of a transaction, such as its commit request.

use crate::leader::{Leader, memory::open_branches::LATE_BEGIN, proxies::SessionId};
use atone_protocol::dyn_future;
use atone_protocol::messages::Answer;
use atone_protocol::open_branches::{OpenBranch, OpenBranches, OpenKey};
use atone_protocol::{BranchId, Refusal, Xid};
use atone_tc_server_management::api;
use atone_tc_server_raft::state::{Entry, Reporter, TopologyChange};
use futures_util::future::join_all;
use std::time::Duration;

/// How often lost and idle proxies are looked for.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

impl Leader {
    /// The open branches of a transaction.
    pub fn open_branches(&self, xid: Xid) -> Vec<api::OpenBranch> {
        let memory = self.memory();
        let all = memory.open.of(xid).map(|(open, proxy)| api::OpenBranch {
            resource: open.branch.resource.clone(),
            connection: open.branch.session,
            proxy: proxy.name.clone(),
            awaited: open.awaited,
        });
        all.collect()
    }

    /// Handles the list of all its open branches, which a proxy sends at the start of its stream.
    pub fn report_open_branches(&self, id: SessionId, list: OpenBranches) {
        let mut memory = self.memory();
        let Some(session) = memory.proxies.sessions.get(&id) else { return };
        let reporter = Reporter { name: session.name.clone(), tenant: session.tenant.to_string() };
        memory.open.replace(id, reporter, list);
        memory.notify_all();
    }

    /// Removes an open branch that a commit need not wait for any longer.
    pub fn report_completed(&self, key: OpenKey) {
        let mut memory = self.memory();
        let (xid, _) = key;
        memory.open.remove(key);
        memory.notify(xid);
    }

    /// Notes that phase one of this branch has ended without a report of its local commit. A global commit then stops waiting for
    /// that report, and finds out by the guard insert.
    pub fn report_unconfirmed(&self, xid: Xid, branch: BranchId) {
        let mut memory = self.memory();
        memory.proxies.end_phase_one((xid, branch));
        memory.notify(xid);
    }

    /// Adds an open branch. Returns whether [`Self::confirm_open`] would answer at once, as it does under steady traffic. That is
    /// so if this leader has logged the branch's proxy as a reporter, and knows its transaction.
    pub(in crate::leader) fn open_branch(&self, stream: SessionId, branch: &OpenBranch) -> bool {
        let (xid, _) = branch.key;
        let is_reporter_logged = {
            let mut memory = self.memory();
            memory.open.open(stream, branch.clone());
            memory.notify(xid);
            memory.open.reporter_of(branch.key).is_some_and(|(.., logged)| *logged)
        };
        is_reporter_logged && self.has_begun_here(xid)
    }

    /// Whether this leader has the transaction, or has accepted its begin.
    fn has_begun_here(&self, xid: Xid) -> bool {
        self.node.read(|state| state.transaction(xid).is_some() || self.accepted.tenant_of(xid).is_some())
    }

    /// Answers once every later leader would wait for this branch, which `open_branch` has added. For that, the log must have the
    /// branch's proxy as a reporter. If the flag `logged` of its stream is not set, this logs the reporter and sets it.
    pub(in crate::leader) async fn confirm_open(&self, key: OpenKey) -> Answer {
        let unlogged = match self.memory().open.reporter_of(key) {
            None => return Answer::Unavailable("the stream has been replaced".into()),
            Some((id, reporter, logged)) => {
                (!*logged).then(|| TopologyChange::AddReporter(id, reporter.clone()))
            }
        };
        if let Some(change) = unlogged {
            let answer = self.propose(Entry::Topology(change)).await;
            if let (Answer::Done, Some((.., logged))) = (&answer, self.memory().open.reporter_of(key)) {
                *logged = true;
            }
            return answer;
        }
        let (xid, _) = key;
        if self.has_begun_here(xid) {
            return Answer::Done;
        }
        // The transaction is unknown here. This node may have been deposed without knowing it, and its successor may have begun
        // the transaction. A leader waits for the reporters' lists only for the transactions of earlier leaders, so that one
        // could commit without this branch. Rule that out.
        self.confirm_leadership().await
    }

    async fn confirm_leadership(&self) -> Answer {
        self.node.linearize().await.map_or_else(Answer::Unavailable, |_| Answer::Done)
    }

    /// Ends a branch whose writes are gone: it has rolled back, or with `lost` its connection or proxy has failed. If that makes
    /// its transaction rollback-only, the branch stays open until the log has that.
    pub(in crate::leader) async fn close_branch(&self, key: OpenKey, lost: bool) -> Answer {
        let (xid, _) = key;
        let failure = self.with(|state, memory| {
            let (open, proxy) = memory.open.get(key)?;

            // The branch counts only in an undecided transaction of its proxy's tenant.
            let concerned = match state.transaction(xid) {
                Some(tx) => tx.decision.is_none() && tx.tenant == proxy.tenant,
                None => self.accepted.tenant_of(xid).is_none_or(|tenant| tenant == proxy.tenant),
            };
            let what = if lost {
                "lost its connection"
            } else {
                "rolled back after the commit was requested, or during a failover"
            };

            // For a registered branch, the database can tell the outcome. A rollback before any commit request is the
            // application's own choice. Any other end loses writes that the application may count on. `awaited` says that a
            // commit has been requested, or may have been.
            let fails = concerned && !open.registered && (lost || open.awaited);
            fails.then(|| (open.describe(proxy, what), open.since))
        });
        let Some((reason, since)) = failure else {
            self.report_completed(key);
            // If this node has been deposed, a commit may be waiting for the branch at its successor, which must learn of this
            // end. So answer `Done` only if this node still leads.
            return self.confirm_leadership().await;
        };

        // An unknown transaction cannot be made rollback-only, but it may still turn up. An earlier leader may have answered its
        // begin without logging it, and a proxy may send that begin again for up to `LATE_BEGIN`. The transaction would then
        // commit without these writes. So the caller must try again, until this leader has known the branch for that long.
        let is_known =
            self.node.read(|state| state.status(xid).is_some() || self.accepted.tenant_of(xid).is_some());
        if !is_known && since.elapsed() < LATE_BEGIN {
            return Answer::Unavailable(Refusal::Unknown.to_string());
        }
        match self.propose(Entry::RollbackOnly { xid, reason }).await {
            Answer::Done | Answer::Refused(_) => {
                self.report_completed(key);
                Answer::Done
            }
            answer => answer,
        }
    }

    /// Makes the transactions of lost proxies rollback-only, and retires reporters, forever. If an entry cannot be logged, the
    /// next round finds the same case again.
    pub async fn sweep_open_branches(&self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;

            // `lost` are the open branches of proxies that have not come back in time. `unaccounted` are the transactions from
            // an earlier leader in which a reporter that stays silent may have had a branch.
            let (lost, unaccounted) =
                self.with(|state, memory| (memory.open.lost(), memory.open.unaccounted(state)));
            let is_lost = true;
            join_all(lost.into_iter().map(|key| self.close_branch(key, is_lost))).await;
            let failures = unaccounted.into_iter().map(|(xid, reason)| async move {
                if self.proposer.propose(Entry::RollbackOnly { xid, reason }).await.is_ok() {
                    let mut memory = self.memory();
                    memory.open.accounted(xid);
                    memory.notify(xid);
                }
            });
            join_all(failures).await;
            self.retire_reporters().await;
        }
    }

    /// Logs which proxies the next leader need not wait for.
    #[dyn_future]
    pub async fn retire_reporters(&self) {
        // Queue the removals while the memory is locked. A proxy's next open branch logs it as a reporter again, and a removal
        // behind that entry would cancel it. `propose_later` gives `None` if the queue is full.
        let removals: Vec<_> = self.with(|state, memory| {
            let remove =
                |id| self.proposer.propose_later(Entry::Topology(TopologyChange::RemoveReporter(id)));
            memory.open.retire(state).into_iter().filter_map(remove).collect()
        });
        join_all(removals).await;
    }
}
