//! Lets an operator preview and then apply the *resolution* of a blocked rollback. It also lists past resolutions, which each
//! database keeps in `atone.resolutions`.
//!
//! A proxy changes the rows first, while the branch is still blocked, and only then is the resolution logged. If it were logged
//! first, it could be carried out much later, on rows that have changed since the operator saw them. After a crash in between,
//! the branch keeps its locks, and the same command frees them.
//!
//! A rollback is *blocked* if its rows were changed without the proxy. A `Remedy` says how one branch is finished: by the normal
//! undo, by overwriting those changes, by subtracting the branch's own differences, or by keeping the rows as they are. A `Step`
//! is one branch with its remedy.
//!
//! The leader has no rows, so it sends each request to a proxy as a task. A `TaskTarget` says which proxies may get it: those
//! that serve the branch's database for the transaction's *tenant*, which is a group of proxies that sees only its own
//! transactions.

use super::rollback::truncate_reason;
use crate::leader::{Leader, proxies::TaskTarget};
use atone_protocol::resolutions::{Operator, Previewed, Record, Remedy, Reply, Request, Step};
use atone_protocol::{BranchId, Task, TaskId, TaskKind, TaskOutcome, UndoKey, Xid, dyn_future};
use atone_tc_server_raft::state::{Branch, BranchStatus, Entry, Kind, Resolution, Transaction};
use std::cmp::Reverse;

/// The most branches of one transaction and database in one preview.
const MAX_BRANCHES: usize = 100;
const UNEXPECTED: &str = "the proxy has given an unexpected reply";

/// A blocked branch, and the older ones of its database that wait behind it.
#[derive(Debug, Clone)]
pub struct BlockedUndo {
    /// The transaction.
    pub xid: Xid,
    /// Their database.
    pub target: TaskTarget,
    /// Newest first, each with the secret that checks the signature of its undo record.
    pub branches: Vec<(BranchId, Option<UndoKey>)>,
    /// The tables in which they hold rows, as lock keys name them.
    pub tables: Vec<String>,
}

impl BlockedUndo {
    /// The blocked undos of one transaction, one for each blocked branch.
    pub fn all_of(xid: Xid, tx: &Transaction) -> Vec<Self> {
        // `Kind::At` is the ordinary kind of branch, which has an undo record. Here, *open* means that its undo is not finished.
        let open =
            || tx.branches.iter().filter(|(_, branch)| branch.kind == Kind::At && branch.status.is_open());
        let behind = |blocked: &Branch| {
            // Take the unfinished branches of that database, newest first, as the undo does. Stop at one whose undo must wait for
            // a newer branch of a client of Seata, another transaction manager that this coordinator serves. Such a client names
            // databases differently, so its branch may be in the same one.
            let mut waiting = Vec::from_iter(open().filter(|(_, other)| other.resource == blocked.resource));
            waiting.sort_by_key(|(_, branch)| Reverse(branch.sequence));
            let waiting = waiting.into_iter().take_while(|(_, branch)| tx.is_next_to_undo(branch));
            let mut branches = Vec::new();
            let mut tables = Vec::new();
            for (id, branch) in waiting.take(MAX_BRANCHES) {
                branches.push((*id, branch.undo_key));
                tables.extend(branch.keys.tables().map(str::to_owned));
            }
            Self { xid, target: TaskTarget::of(tx, blocked), branches, tables }
        };
        let blocked = open().filter(|(_, branch)| branch.status == BranchStatus::Blocked);
        blocked.map(|(_, branch)| behind(branch)).collect()
    }
}

impl Leader {
    /// What a remedy would make of the rows of these branches.
    #[dyn_future]
    pub async fn preview_resolution(
        &self,
        undo: &BlockedUndo,
        remedy: Remedy,
    ) -> Result<Vec<Previewed>, String> {
        match self.operate(undo.xid, &undo.target, Request::Preview(remedy, undo.branches.clone())).await? {
            Reply::Preview(previews) => Ok(previews),
            Reply::Applied(..) | Reply::List(_) => Err(UNEXPECTED.to_owned()),
        }
    }

    /// Has a proxy carry out the steps of a preview, and then logs them. `steps` must be in the order of `undo.branches`. Returns
    /// how many are done, and why the next one is not.
    #[dyn_future]
    pub async fn apply_resolution(
        &self,
        undo: &BlockedUndo,
        steps: Vec<Step>,
        operator: Operator,
    ) -> Result<(usize, String), String> {
        let keyed = steps.iter().cloned().zip(undo.branches.iter().map(|(_, key)| *key)).collect();
        let reply = self.operate(undo.xid, &undo.target, Request::Apply(keyed, operator.clone())).await?;
        let Reply::Applied(done, why) = reply else { return Err(UNEXPECTED.to_owned()) };

        // Log the steps that the proxy has done. A normal undo needs no resolution, and is only logged as done. The log's
        // `Resolution` has no variant for `Difference`, so that is logged as a restore, and its reason says what it was.
        let mut entries = Vec::new();
        for Step { branch, remedy, .. } in steps.into_iter().take(done) {
            let (how, prefix) = match remedy {
                Remedy::Undo => {
                    entries.push(Entry::Done { xid: undo.xid, branches: vec![branch] });
                    continue;
                }
                Remedy::Restore => (Resolution::Restore, ""),
                Remedy::Difference => (Resolution::Restore, "only its differences; "),
                Remedy::KeepCurrent => (Resolution::KeepCurrent, ""),
            };
            let by = truncate_reason(operator.by.clone());
            let reason = truncate_reason(format!("{prefix}{}", operator.reason));
            let cause = "its rows were changed by someone else".to_owned();
            entries.extend(Entry::resolved((undo.xid, branch), cause, how, by, reason));
        }
        if !entries.is_empty() {
            self.proposer.propose_all(entries).await.map_err(|error| error.to_string())?;
        }
        Ok((done, why))
    }

    /// Each database's name with its newest `limit` recorded resolutions, or with the reason why they cannot be read. An `xid`
    /// narrows them to one transaction.
    #[dyn_future]
    pub async fn recorded_resolutions(
        &self,
        xid: Option<Xid>,
        limit: usize,
    ) -> Vec<(String, Result<Vec<Record>, String>)> {
        let resources = Vec::from_iter(self.memory().proxies.databases.keys().cloned());
        let mut all = Vec::new();
        for resource in resources {
            // The request concerns no transaction, so its task has a dummy xid. Its target names no tenant and no `lineage`, the
            // identity of a database, and needs no signing secret.
            let target = TaskTarget { resource, lineage: None, tenant: String::new(), signed: false };
            let records = match self.operate(Xid::from_u128(0), &target, Request::List(xid, limit)).await {
                Ok(Reply::List(records)) => Ok(records),
                Ok(Reply::Preview(_) | Reply::Applied(..)) => Err(UNEXPECTED.to_owned()),
                Err(why) => Err(why),
            };
            all.push((target.resource, records));
        }
        all
    }

    /// Has one proxy of the database carry out an operator's request.
    async fn operate(&self, xid: Xid, target: &TaskTarget, request: Request) -> Result<Reply, String> {
        let task = Task {
            id: TaskId(rand::random()),
            xid,
            branch: BranchId::new(0),
            resource: target.resource.clone(),
            kind: TaskKind::Operate,
            undo_key: None,
            request: Some(Box::new(request)),
        };
        match self.ask_once(task, target).await.map_err(|error| error.to_string())? {
            TaskOutcome::Operated(reply) => Ok(*reply),
            TaskOutcome::Retry(why) => Err(why),
            _ => Err(UNEXPECTED.to_owned()),
        }
    }
}
