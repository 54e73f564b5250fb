//! Inspection of a branch's rows for an operator. The request goes to one proxy, is not retried, and its
//! result is not stored.

use crate::leader::proxies::Preference;
use crate::leader::{Leader, proxies::TaskTarget};
use atone_protocol::dyn_future;
use atone_protocol::{BranchId, Inspection, Task, TaskId, TaskKind, TaskOutcome, Xid};
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum concurrent inspections.
const MAX_INSPECTIONS: usize = 16;
/// How long a proxy may take.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Why an inspection failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InspectError(String);

/// Removes the inspection when its caller stops waiting.
struct InspectionGuard<'a>(&'a Leader, TaskId);

impl Drop for InspectionGuard<'_> {
    fn drop(&mut self) {
        self.0.memory().inspections.remove(self.1);
    }
}

impl Leader {
    /// Reads the rows of a branch through a proxy that serves its database. `target` says which proxies qualify. At most `rows`
    /// rows are returned. Without `all`, those are only the dirty ones, which match neither of their images.
    #[dyn_future]
    pub async fn inspect_rows(
        &self,
        xid: Xid,
        branch: BranchId,
        target: TaskTarget,
        rows: u32,
        all: bool,
    ) -> Result<Inspection, InspectError> {
        let resource = &target.resource;

        // The proxy needs this key to check the signature of the undo record.
        let undo_key = self.node.read(|state| state.undo_key((xid, branch)));
        let task = Task {
            id: TaskId(rand::random()),
            xid,
            branch,
            resource: resource.to_owned(),
            kind: TaskKind::Inspect { rows, all },
            undo_key,
            request: None,
        };
        match self.ask_once(task, &target).await? {
            TaskOutcome::Inspection(looked) => Ok(*looked),
            TaskOutcome::Retry(why) => Err(InspectError(format!(
                "cannot read the rows of branch {branch} on {resource}: {why}; try again"
            ))),
            outcome => {
                Err(InspectError(format!("unexpected reply to an inspection on {resource}: {outcome:?}")))
            }
        }
    }

    /// Sends a task to one proxy, and waits for its outcome.
    pub(in crate::leader) async fn ask_once(
        &self,
        task: Task,
        target: &TaskTarget,
    ) -> Result<TaskOutcome, InspectError> {
        let resource = &target.resource;
        let id = task.id;
        let (reply, answer) = oneshot::channel();
        self.assign_inspection(task, target, reply)?;
        let _guard = InspectionGuard(self, id);
        match tokio::time::timeout(TIMEOUT, answer).await {
            Ok(Ok(outcome)) => Ok(outcome),
            Ok(Err(_)) => Err(InspectError(format!(
                "the proxy disconnected while reading rows on {resource}; try again"
            ))),
            Err(_) => Err(InspectError(format!(
                "reading rows on {resource} timed out after {} s; try again",
                TIMEOUT.as_secs()
            ))),
        }
    }

    /// Chooses a proxy, and sends it the task. Its outcome will arrive in `reply`.
    fn assign_inspection(
        &self,
        task: Task,
        target: &TaskTarget,
        reply: oneshot::Sender<TaskOutcome>,
    ) -> Result<(), InspectError> {
        let mut memory = self.memory();
        let resource = &task.resource;
        if memory.inspections.len() >= MAX_INSPECTIONS {
            return Err(InspectError(format!(
                "too many concurrent row inspections (limit {MAX_INSPECTIONS}); try again"
            )));
        }
        if let Some(why) = memory.proxies.unreached(target) {
            return Err(InspectError(format!("cannot read rows on '{resource}': {why}")));
        }

        // `Operate` is the task for an operator's resolutions. Older proxies do not know it, and are never chosen for it.
        let or_old = if task.kind == TaskKind::Operate { ", or older than 0.8.0" } else { "" };
        let busy = || InspectError(format!("all proxies for '{resource}' are busy{or_old}; try again"));
        let chosen = memory.proxies.choose(target, task.kind, Preference::None).ok_or_else(busy)?;
        let session = memory.proxies.sessions.get(&chosen).ok_or_else(busy)?;
        session.outbox.try_send(task.clone().into()).map_err(|_| busy())?;
        memory.inspections.add(task.id, chosen, task.resource, reply);
        Ok(())
    }
}
