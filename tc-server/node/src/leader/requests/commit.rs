//! Global commit. It is proposed only when no branch is open, and every registered one is known to be locally
//! committed, or prepared, on the current primary.
//!
//! A branch is *open* while its local transaction has written and has not ended. A proxy normally *reports* the local commit. If
//! it does not, a Resolve task finds out by the *guard insert*: it tries to insert a row with the key of the branch's undo
//! record, after which the branch can never commit.
//!
//! A transaction *depends* on those whose undecided rows it has read, and its commit waits for their decisions. It is *in doubt*
//! if coordinators that have lost their data may have decided it. It is *rollback-only* once a branch has failed.
//!
//! *Phase two* is the work on the branches after the decision. *AT* is the ordinary kind of branch, which has an undo record.
//! *Seata* is another transaction manager. Its clients can use this coordinator, and run the phase two of their own branches.
//!
//! `state` is the replicated state, and `memory` is what only this leader knows. A *job* in `memory` is a task that a branch
//! needs. `memory.refresh` brings a transaction's jobs up to date, and `inbox.wake` wakes the loop that sends them to the
//! proxies.

use super::{Watch, plain, unavailable};
use crate::leader::{Leader, proxies::TaskTarget};
use atone_protocol::messages::Answer;
use atone_protocol::{BranchId, Refusal, TaskKind, TxStatus, Xid, failpoint};
use atone_tc_server_raft::state::{Branch, Entry, Kind, Reply, SeataMode};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// After the decision, the answer may wait for phase two until `COMMIT_WAIT` is over. It gets at least this long for that.
const MIN_PHASE_TWO_WAIT: Duration = Duration::from_secs(3);
/// How long to wait for open branches before rolling back, and for unreported ones before answering that the outcome is
/// unknown.
const COMMIT_WAIT: Duration = Duration::from_secs(10);
/// How much of that time a live session gets to report its branch. The rest is for the guard insert.
const REPORT_WAIT: Duration = Duration::from_secs(5);

/// While this value lives, the transaction's unreported branches get Resolve tasks.
struct Committing {
    leader: Arc<Leader>,
    xid: Xid,
}

impl Committing {
    fn new(leader: &Arc<Leader>, xid: Xid) -> Self {
        leader.with(|state, memory| {
            // This is a count, because several requests may commit the same transaction at once.
            *memory.committing.entry(xid).or_default() += 1;
            memory.refresh(state, xid);
        });
        leader.inbox.wake.notify_one();
        Self { leader: Arc::clone(leader), xid }
    }
}

impl Drop for Committing {
    fn drop(&mut self) {
        self.leader.with(|state, memory| {
            let Some(count) = memory.committing.get_mut(&self.xid) else { return };
            *count -= 1;
            if *count == 0 {
                memory.committing.remove(&self.xid);
                memory.refresh(state, self.xid);
            }
        });
    }
}

/// While this value lives, the transaction is in `proposed_commits`. The leader usually refuses a Seata branch whose key is held,
/// without logging it. It does not do so for this holder, whose commit is ahead of that branch in the log and will free the key.
struct Proposed<'a> {
    leader: &'a Leader,
    xid: Xid,
}

impl<'a> Proposed<'a> {
    fn new(leader: &'a Leader, xid: Xid) -> Self {
        leader.memory().proposed_commits.insert(xid);
        Self { leader, xid }
    }
}

impl Drop for Proposed<'_> {
    fn drop(&mut self) {
        self.leader.memory().proposed_commits.remove(&self.xid);
    }
}

/// Whether the local outcome of every branch is known.
enum Known {
    /// Propose the commit with these branches. The state still validates it. The list is also empty if the transaction cannot
    /// commit any more, because the state then answers without it.
    All(Vec<BranchId>),
    /// The transaction has not begun, or only its outcome is retained.
    Absent,
    /// A branch is open, or may be. The text is the reason for the rollback that follows if it stays open.
    Open(String),
    /// A live session is about to commit a registered branch.
    InPhaseOne,
    /// The local outcome of these branches is not known.
    Unknown(Vec<Unresolved>),
}

/// A branch whose local outcome is not known.
struct Unresolved {
    branch: BranchId,
    resource: String,
    /// The reason for the delay.
    why: String,
}

impl Leader {
    /// Commits a transaction, or answers why it cannot commit. `by` names the caller, and is logged with the decision.
    pub async fn commit(self: &Arc<Self>, xid: Xid, by: &str) -> Answer {
        // Only an operator decides a transaction in doubt. If it has committed, its undo records may be deleted, and the guard
        // insert would take that for a failed branch.
        if self.node.read(|state| state.is_in_doubt(xid)) {
            return Answer::Refused(Refusal::Invalid(atone_tc_server_raft::state::IN_DOUBT.to_owned()));
        }

        // From now on the transaction is not rolled back if the process that has begun it disappears.
        self.memory().owners.commit_requested(xid);
        let mut watch = Watch::new(self, xid);
        let deadline = Instant::now() + COMMIT_WAIT;
        let answer = self.decide_commit(xid, by, &mut watch, deadline).await;
        let deadline = deadline.max(Instant::now() + MIN_PHASE_TWO_WAIT);
        // If it was rolled back instead, wait for the undo with `undone`, so that the caller usually finds the rows restored.
        match answer {
            Answer::Refused(Refusal::Finished { .. }) => match self.undone(xid, &mut watch, deadline).await {
                Answer::Status(status, reason) => Answer::Refused(Refusal::Finished { status, reason }),
                _ => answer,
            },
            Answer::Refused(Refusal::RollbackOnly { .. }) => {
                self.undone(xid, &mut watch, deadline).await;
                answer
            }
            // It has read a row whose writer has rolled back. Wait for that writer's undo too, or the caller's next attempt would
            // read the same row and fail again.
            Answer::Refused(Refusal::ReadUndone { .. }) => {
                self.undone(xid, &mut watch, deadline).await;
                self.await_undo_of_dependency(xid, deadline).await;
                answer
            }
            Answer::Status(TxStatus::Committed, _) => {
                // The caller's next read must see the rows of its XA branches. Seata's clients also expect the phase two of their
                // branches to be done, such as a confirm call.
                while self.has_awaited_branch(xid)
                    && tokio::time::timeout_at(deadline, watch.changed()).await.is_ok()
                {}
                answer
            }
            answer => answer,
        }
    }

    fn has_dependencies(&self, xid: Xid) -> bool {
        self.node.read(|state| !state.dependencies(xid).is_empty())
    }

    /// Whether the answer to the commit must still wait for phase two: of an XA branch, or of a Seata branch that is not AT.
    fn has_awaited_branch(&self, xid: Xid) -> bool {
        self.node.read(|state| {
            // An XA branch's rows are visible once a proxy has reported its commit, so the answer does not wait until that report
            // is in the Raft log. If the report is lost, the branch stays committed, and its task is merely sent again.
            let is_awaited = |(id, branch): (BranchId, &Branch)| {
                if branch.kind == Kind::Xa {
                    return !self.memory().jobs.is_reported((xid, id), TaskKind::CommitXa);
                }
                branch.seata().is_some_and(|seata| seata.mode != SeataMode::At)
            };
            state.transaction(xid).is_some_and(|tx| tx.registered().any(is_awaited))
        })
    }

    /// Waits until the local outcome of every branch is known, and then proposes the commit. `watch` wakes it at each change of
    /// the transaction.
    async fn decide_commit(
        self: &Arc<Self>,
        xid: Xid,
        by: &str,
        watch: &mut Watch,
        deadline: Instant,
    ) -> Answer {
        // While `resolving` is set, the unreported branches get Resolve tasks.
        let mut resolving: Option<Committing> = None;
        let mut has_awaited_dependencies = false;
        loop {
            // Until `guard_at`, which is `REPORT_WAIT` after the request, live sessions may report their branches themselves.
            let guard_at = deadline - (COMMIT_WAIT - REPORT_WAIT);
            let unknown = match self.known(xid, Instant::now() < guard_at) {
                // Wait for the dependencies, once. A transaction without branches has only read, and never waits. Branches may
                // register during the wait, so the loop then starts over.
                Known::All(branches)
                    if !branches.is_empty() && !has_awaited_dependencies && self.has_dependencies(xid) =>
                {
                    self.await_dependencies(xid).await;
                    has_awaited_dependencies = true;
                    continue;
                }
                Known::All(branches) => {
                    failpoint::reach("tc.before_decide").await;
                    let entry = match super::decider(by) {
                        Some(by) => Entry::CommitBy { xid, branches, by },
                        None => Entry::Commit { xid, branches },
                    };
                    let proposed = Proposed::new(self, xid);
                    let reply = self.proposer.propose(entry).await;
                    drop(proposed);
                    failpoint::reach("tc.after_decide").await;
                    match reply {
                        // The entry must name exactly the registered branches, and those have changed meanwhile.
                        Ok(Reply::BranchesChanged) if Instant::now() < deadline => continue,
                        Ok(reply) => return plain(reply),
                        Err(error) => return unavailable(error),
                    }
                }
                // `status_of` makes a linearizable read, so its answer is final. If the transaction is active, its begin has
                // arrived meanwhile.
                Known::Absent => match self.status_of(xid).await {
                    Answer::Status(TxStatus::Active, _) => continue,
                    Answer::Status(status, reason) if status != TxStatus::Committed => {
                        return Answer::Refused(Refusal::Finished { status, reason });
                    }
                    answer => return answer,
                },
                Known::Open(reason) => {
                    // Stop the Resolve tasks, because their guard insert would stop a branch that is about to commit.
                    resolving = None;
                    if tokio::time::timeout_at(deadline, watch.changed()).await.is_ok() {
                        continue;
                    }

                    // The branch has stayed open for too long, so roll back. Another request may have committed meanwhile.
                    return match self.propose(Entry::Rollback { xid, reason }).await {
                        Answer::Status(status, reason) => {
                            Answer::Refused(Refusal::Finished { status, reason })
                        }
                        Answer::Refused(Refusal::Finished {
                            status: status @ TxStatus::Committed,
                            reason,
                        }) => Answer::Status(status, reason),
                        answer => answer,
                    };
                }
                Known::InPhaseOne => {
                    resolving = None;
                    // Whether the branch reports or the time is up, the next pass reads its state again.
                    let _ = tokio::time::timeout_at(guard_at, watch.changed()).await;
                    continue;
                }
                Known::Unknown(unknown) => unknown,
            };

            // Some branches have no report and no live session. Have Resolve tasks find out, and wait for them.
            match &resolving {
                None => resolving = Some(Committing::new(self, xid)),
                // A branch may have registered, or the primary may have changed, since resolution began.
                Some(_) => {
                    self.with(|state, memory| memory.refresh(state, xid));
                    self.inbox.wake.notify_one();
                }
            }
            if tokio::time::timeout_at(deadline, watch.changed()).await.is_err() {
                return Answer::Unavailable(not_known(&unknown));
            }
        }
    }

    /// What is known of the transaction's branches. `awaits_reports` says that live sessions still have time to report.
    ///
    /// `request_commit` marks the open branches as awaited, and returns a reason if the commit must wait for one.
    fn known(&self, xid: Xid, awaits_reports: bool) -> Known {
        self.with(|state, memory| {
            let Some(tx) = state.transaction(xid) else {
                // Its begin may be `accepted`, which means answered but not logged yet, and will then be logged just before the
                // commit. It has no registered branch, but may have an open one. Only such a begin has a `tenant` here, which is
                // the group of proxies that may use the transaction.
                let Some(tenant) = self.accepted.tenant_of(xid) else { return Known::Absent };
                return match memory.open.request_commit(xid, &tenant) {
                    Some(reason) => Known::Open(reason),
                    None => Known::All(Vec::new()),
                };
            };
            // Already decided or rollback-only: the state replies without looking at the branches.
            if tx.status() != TxStatus::Active || tx.rollback_only.is_some() {
                return Known::All(Vec::new());
            }
            if let Some(reason) = memory.open.request_commit(xid, &tx.tenant) {
                return Known::Open(reason);
            }
            if awaits_reports && tx.registered().any(|(id, _)| memory.proxies.is_in_phase_one((xid, id))) {
                return Known::InPhaseOne;
            }

            // Find the branches whose local commit (AT, with an undo record) or prepare (XA) is not known on the current primary.
            // The other kinds need no such report. Each gets a reason for the delay: why no proxy can run its Resolve task, or
            // else why the last attempt was postponed.
            let is_committed = |id, resource: &str| memory.proxies.is_committed(xid, id, resource);
            let unknown: Vec<_> = tx
                .registered()
                .filter(|(id, branch)| {
                    matches!(branch.kind, Kind::At | Kind::Xa) && !is_committed(*id, &branch.resource)
                })
                .map(|(id, branch)| {
                    let job = memory.jobs.table.get(&(xid, id));
                    let unreached = memory.proxies.unreached(&TaskTarget::of(tx, branch));
                    let postponed = job.map(|job| job.why.clone()).filter(|why| !why.is_empty());
                    let why =
                        unreached.or(postponed).unwrap_or_else(|| "no proxy has reported yet".to_owned());
                    Unresolved { branch: id, resource: branch.resource.clone(), why }
                })
                .collect();
            if unknown.is_empty() {
                Known::All(tx.registered().map(|(id, _)| id).collect())
            } else {
                Known::Unknown(unknown)
            }
        })
    }
}

/// The error for a commit whose time is up.
fn not_known(unknown: &[Unresolved]) -> String {
    let Some(Unresolved { branch, resource, why }) = unknown.first() else {
        return "commit timed out before a decision; retry".to_owned();
    };
    format!(
        "commit not decided: the local outcome of branch {branch} on {resource} ({why}) and of {} other \
         branches is unknown; the transaction stays active until its timeout; retry the commit",
        unknown.len() - 1
    )
}
