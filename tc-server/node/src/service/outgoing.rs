//! The events and pushed messages that a proxy has not been sent yet.
//!
//! An event that a session may be waiting for is sent at once.
//! The others keep their order, and go with the next frame or after [`MAX_DELAY`]. A view
//! that lacks such events only sees too many locks. Its session then asks the leader, and the events precede the answer.

use atone_protocol::TaskKind;
use atone_protocol::feed::{Change, Event, EventKind, Outcome};
use atone_protocol::messages::ToProxy;
use atone_protocol::primaries::Verdict;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// On a network, the next awaited event of a transaction is a few round trips away. A shorter delay would often just miss it.
const MAX_DELAY: Duration = Duration::from_millis(25);
/// This many events and messages are worth a frame.
const MAX_DEFERRED: usize = 256;

#[derive(Default)]
pub(super) struct Outgoing {
    events: Vec<Event>,
    pushed: Vec<ToProxy>,
    is_awaited: bool,
    due: Option<Instant>,
    /// The last verdict for each resource, without its progress.
    verdicts: BTreeMap<String, Verdict>,
}

impl Outgoing {
    pub(crate) fn add_event(&mut self, event: Event) {
        self.note(self.is_awaited || self.is_awaited_event(&event.kind));
        self.events.push(event);
    }

    pub(crate) fn add_pushed(&mut self, message: ToProxy) {
        let is_awaited = match &message {
            ToProxy::Task(task) => task.kind != TaskKind::Forget,
            ToProxy::Verdict(verdict) => {
                let standing = Verdict { progress: 0, ..verdict.clone() };
                self.verdicts.insert(verdict.resource.clone(), standing.clone()) != Some(standing)
            }
            ToProxy::DeadlockRequest(_)
            | ToProxy::Sessions(_)
            | ToProxy::Coverage(_)
            | ToProxy::Outbox(_)
            | ToProxy::DdlNotice(..)
            | ToProxy::Ping(_) => true,
        };
        self.note(is_awaited);
        self.pushed.push(message);
    }

    fn is_awaited_event(&self, event: &EventKind) -> bool {
        let EventKind::Changed(resource, change) = event else { return true };
        match change {
            Change::Reported(..) | Change::Unreserved(_) => false,
            // A read during which several branches of one database commit is void. Late news would void later reads too.
            Change::Released((xid, _), Outcome::Committed) => self.events.iter().any(|earlier| {
                matches!(&earlier.kind, EventKind::Changed(at, Change::Released((of, _), _)) if of == xid && at == resource)
            }),
            Change::Released(_, Outcome::Undone | Outcome::Failed) | Change::Registered(_) | Change::Status(..) | Change::Reserved(_) | Change::Counted(_) | Change::XaRegistered(..) | Change::XaDecided(_) => true,
        }
    }

    fn note(&mut self, is_awaited: bool) {
        self.is_awaited |= is_awaited || self.events.len() + self.pushed.len() >= MAX_DEFERRED;
        self.due.get_or_insert_with(|| Instant::now() + MAX_DELAY);
    }

    /// Returns when a frame must be sent.
    pub(crate) async fn ready(&self) {
        match self.due {
            Some(_) if self.is_awaited => {}
            Some(due) => tokio::time::sleep_until(due).await,
            None => std::future::pending().await,
        }
    }

    /// Removes everything, for the next frame.
    pub(crate) fn take(&mut self) -> (Vec<Event>, Vec<ToProxy>) {
        self.is_awaited = false;
        self.due = None;
        (std::mem::take(&mut self.events), std::mem::take(&mut self.pushed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_protocol::{BranchId, Xid};
    use futures_util::FutureExt;

    fn released(number: u64, xid: u128, resource: &str, outcome: Outcome) -> Event {
        let change = Change::Released((Xid::from_u128(xid), BranchId::new(number)), outcome);
        Event { number, kind: EventKind::Changed(resource.into(), change) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_for_an_awaited_event_or_for_its_delay() {
        let commits = [(1, 7, "a"), (2, 7, "b"), (3, 8, "a")]
            .map(|(number, xid, resource)| released(number, xid, resource, Outcome::Committed));
        let mut outgoing = Outgoing::default();
        for last in
            [Some(released(4, 9, "a", Outcome::Undone)), Some(released(4, 7, "a", Outcome::Committed)), None]
        {
            commits.iter().for_each(|commit| outgoing.add_event(commit.clone()));
            assert!(outgoing.ready().now_or_never().is_none());
            match &last {
                Some(awaited) => outgoing.add_event(awaited.clone()),
                None => tokio::time::sleep(2 * MAX_DELAY).await,
            }
            assert!(outgoing.ready().now_or_never().is_some(), "{last:?}");
            assert_eq!(outgoing.take().0, Vec::from_iter(commits.iter().cloned().chain(last)));
        }
    }
}
