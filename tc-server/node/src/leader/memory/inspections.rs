//! The inspections of a branch's rows that wait for a proxy's reply.
//!
//! An *inspection* is a task that an operator has asked for: a proxy reads a branch's rows and compares them with its images. It
//! is sent only once. So it has no *job*, the record by which the leader sends a task of phase two again. An operator's
//! resolution (`TaskOutcome::Operated`) waits here too.

use crate::leader::proxies::SessionId;
use atone_protocol::{TaskId, TaskOutcome};
use std::collections::BTreeMap;
use tokio::sync::oneshot;

struct PendingInspection {
    session: SessionId,
    resource: String,
    reply: oneshot::Sender<TaskOutcome>,
}

/// The inspections in progress.
#[derive(Default)]
pub(in crate::leader) struct Inspections(BTreeMap<TaskId, PendingInspection>);

impl Inspections {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn add(
        &mut self,
        task: TaskId,
        session: SessionId,
        resource: String,
        reply: oneshot::Sender<TaskOutcome>,
    ) {
        self.0.insert(task, PendingInspection { session, resource, reply });
    }

    pub(crate) fn remove(&mut self, task: TaskId) {
        self.0.remove(&task);
    }

    /// Delivers an outcome to the waiting caller, or returns it if it belongs to another kind of task. Rows read from a former
    /// primary are discarded. `is_primary` tells, given the resource's name, whether the task has run on its current primary.
    pub(crate) fn answer(
        &mut self,
        task: TaskId,
        outcome: TaskOutcome,
        is_primary: impl Fn(&str) -> bool,
    ) -> Option<TaskOutcome> {
        let Some(inspection) = self.0.remove(&task) else { return Some(outcome) };
        let outcome = match outcome {
            TaskOutcome::Inspection(_) | TaskOutcome::Operated(_) if !is_primary(&inspection.resource) => {
                TaskOutcome::Retry("the database's primary has changed".to_owned())
            }
            outcome => outcome,
        };
        // The send fails only if the caller has stopped waiting.
        let _ = inspection.reply.send(outcome);
        None
    }

    /// Fails the inspections assigned to a disconnected proxy. Dropping their `reply` channels tells the callers.
    pub(crate) fn disconnect(&mut self, session: SessionId) {
        self.0.retain(|_, inspection| inspection.session != session);
    }
}
