//! Inspection of a branch's rows for an operator. The request goes to one proxy, is not retried, and its
//! result is not stored.

use super::Leader;
use super::proxies::Home;
use super::proxies::SessionId;
use atone_protocol::{BranchId, Looked, Task, TaskId, TaskKind, TaskOutcome, Xid};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum concurrent inspections.
const LOOKS: usize = 16;
/// How long a proxy may take.
const PATIENCE: Duration = Duration::from_secs(15);

/// Why an inspection failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unseen(String);

struct Look {
    session: SessionId,
    resource: String,
    reply: oneshot::Sender<TaskOutcome>,
}

/// The inspections in progress.
#[derive(Default)]
pub(super) struct Looks(BTreeMap<TaskId, Look>);

impl Looks {
    /// Delivers an outcome to the waiting caller, or returns it if it belongs to another kind of task. Rows
    /// read from a former primary are discarded.
    pub fn answer(
        &mut self,
        task: TaskId,
        outcome: TaskOutcome,
        is_primary: impl FnOnce(&str) -> bool,
    ) -> Option<TaskOutcome> {
        let Some(look) = self.0.remove(&task) else { return Some(outcome) };
        let outcome = match outcome {
            TaskOutcome::Looked(_) if !is_primary(&look.resource) => {
                TaskOutcome::Retry("the database's primary has changed".to_owned())
            }
            outcome => outcome,
        };
        let _ = look.reply.send(outcome);
        None
    }

    /// Fails the inspections assigned to a disconnected proxy.
    pub fn disconnect(&mut self, session: SessionId) {
        self.0.retain(|_, look| look.session != session);
    }
}

/// Removes the inspection when its caller stops waiting.
struct Looking<'a>(&'a Leader, TaskId);

impl Drop for Looking<'_> {
    fn drop(&mut self) {
        self.0.memory().looks.0.remove(&self.1);
    }
}

impl Leader {
    /// Reads the rows of a branch through a proxy that serves its database.
    pub async fn look_at_rows(
        &self,
        (xid, branch): (Xid, BranchId),
        home: Home,
        (rows, all): (u32, bool),
    ) -> Result<Looked, Unseen> {
        let resource = &home.resource;
        let (reply, answer) = oneshot::channel();
        let id = TaskId(rand::random());
        self.give_look(
            Task { id, xid, branch, resource: resource.to_owned(), kind: TaskKind::Look { rows, all } },
            &home,
            reply,
        )?;
        let _looking = Looking(self, id);
        match tokio::time::timeout(PATIENCE, answer).await {
            Ok(Ok(TaskOutcome::Looked(looked))) => Ok(*looked),
            Ok(Ok(TaskOutcome::Retry(why))) => Err(Unseen(format!(
                "cannot read the rows of branch {branch} on {resource}: {why}; try again"
            ))),
            Ok(Ok(
                outcome @ (TaskOutcome::Done
                | TaskOutcome::Committed
                | TaskOutcome::Guarded
                | TaskOutcome::Blocked(_)),
            )) => Err(Unseen(format!("unexpected reply to an inspection on {resource}: {outcome:?}"))),
            Ok(Err(_)) => Err(Unseen(format!(
                "the proxy disconnected while reading rows on {resource}; try again"
            ))),
            Err(_) => Err(Unseen(format!(
                "reading rows on {resource} timed out after {} s; try again",
                PATIENCE.as_secs()
            ))),
        }
    }

    fn give_look(&self, task: Task, home: &Home, reply: oneshot::Sender<TaskOutcome>) -> Result<(), Unseen> {
        let mut memory = self.memory();
        let resource = &task.resource;
        if memory.looks.0.len() >= LOOKS {
            return Err(Unseen(format!("too many concurrent row inspections (limit {LOOKS}); try again")));
        }
        if let Some(why) = memory.proxies.unreached(home) {
            return Err(Unseen(format!(
                "cannot read rows on '{resource}': {why}"
            )));
        }
        let busy = || Unseen(format!("all proxies for '{resource}' are busy; try again"));
        let chosen = memory.proxies.choose(home, None).ok_or_else(busy)?;
        let session = memory.proxies.sessions.get(&chosen).ok_or_else(busy)?;
        session.outbox.try_send(task.clone().into()).map_err(|_| busy())?;
        memory.looks.0.insert(task.id, Look { session: chosen, resource: task.resource, reply });
        Ok(())
    }
}
