//! Handles the messages that the coordinator initiates.
//!
//! Phase-two tasks and deadlock requests go to queues. The other messages update the state in `Shared`, or call a handler that
//! the proxy has stored there.

use super::Shared;
use atone_protocol::coverage::CoverageList;
use atone_protocol::{
    DeadlockRequest, Task, TaskOutcome,
    messages::{FromProxy, Pong, ToProxy},
};
use tokio::sync::mpsc;

/// The queues to the proxy's own tasks.
pub(super) struct Queues {
    pub tasks: mpsc::Sender<Task>,
    pub deadlock_requests: mpsc::Sender<DeadlockRequest>,
}

impl Queues {
    /// Handles a message, and returns the reply if it has one. It never waits, so it delays no answer that follows.
    pub(super) fn handle(&self, message: ToProxy, shared: &Shared) -> Option<FromProxy> {
        match message {
            ToProxy::Task(task) => {
                // A queued task has no reply yet. One that finds no room is reported back, so that the leader repeats it.
                let refused = self.tasks.try_send(task).err()?.into_inner();
                let busy = TaskOutcome::Retry("the proxy's task queue is full".to_owned());
                Some(FromProxy::Report { task: refused.id, outcome: busy, primary: String::new() })
            }
            ToProxy::DeadlockRequest(request) => {
                // Dropped when the queue is full: the coordinator repeats the requests it still needs.
                let _ = self.deadlock_requests.try_send(request);
                None
            }
            // An operator asks for the client sessions, or wants to end one.
            ToProxy::Sessions(request) => {
                let sessions = shared.sessions.get().map(|handler| handler(&request)).unwrap_or_default();
                Some(FromProxy::Sessions(request.id, sessions))
            }
            // `atone coverage` asks which writes have run with an xid, and which without.
            ToProxy::Coverage(request) => {
                let entries = shared.coverage.get().map(|handler| handler()).unwrap_or_default();
                Some(FromProxy::Coverage(CoverageList { request, entries }))
            }
            // The leader judges the proxy's health by the reply.
            ToProxy::Ping(number) => {
                Some(FromProxy::Pong(Pong { number, unreached: shared.primaries.unreached() }))
            }
            // An operator asks about undelivered messages.
            ToProxy::Outbox(request) => {
                if let Some(handler) = shared.outbox.get() {
                    handler(request);
                }
                None
            }
            // These are all tables that DDL has closed, so that a global transaction must wait before it starts to use one.
            ToProxy::DdlNotice(resource, tables) => {
                shared.closed_tables.of(&resource).set(tables);
                None
            }
            // The leader names the proxy that does a database's background work.
            ToProxy::Maintainer(resource, maintainer) => {
                shared.primaries.set_maintainer(&resource, maintainer);
                None
            }
            ToProxy::Verdict(verdict) => {
                // The verdict says whether a database's server is the primary. After a failover, undone changes may have come
                // back, so the lease on the lock view ends. A verdict also has the newest time that proxies have written into the
                // database's `atone.progress`, by which a restore is noticed. That time advances under any traffic, so a verdict
                // that differs in nothing else leaves the lease alone.
                if !shared.primaries.only_advances_progress(&verdict) {
                    shared.view.drop_lease();
                }
                shared.primaries.judge(verdict);
                None
            }
        }
    }
}
