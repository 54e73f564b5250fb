//! The client's calls for branches without locks, and for messages.
//!
//! A *target* is an HTTP service or a broker that the coordinator calls. A *TCC* branch (try, confirm, cancel) is something that
//! such a service has reserved, and that the coordinator confirms or cancels after the decision. A *message* is a payload for a
//! target. It waits in the *outbox*, a table of the database, until a proxy has had the coordinator deliver it.

use super::{CallError, Client, TIMEOUT};
use atone_protocol::messages::{Answer, FromProxy, Request};
use atone_protocol::targets::{
    Failure, FailureKind, Message, OutboxList, OutboxRequest, Policy, TargetRequest,
};
use std::time::Duration;

/// Starts to handle an operator's request to list or retry the undelivered messages, and later calls [`Client::report_outbox`].
/// It must not block.
pub(crate) type OutboxHandler = Box<dyn Fn(OutboxRequest) + Send + Sync>;

impl Client {
    /// Registers a branch without locks: TCC, XA, or one for messages.
    pub async fn add_branch(&self, branch: TargetRequest) -> Result<(), CallError> {
        match self.call(Request::Target(branch), TIMEOUT).await? {
            Answer::Registered(_) => Ok(()),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Asks for a target's limits and rules for retries. The coordinator refuses an unknown target.
    pub async fn policy(&self, target: &str) -> Result<Policy, CallError> {
        match self.call(Request::Target(TargetRequest::Policy(target.to_owned())), TIMEOUT).await? {
            Answer::Policy(policy) => Ok(policy),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Has the coordinator make one attempt to deliver a message, and waits up to `budget` for the answer. If no usable answer
    /// comes, the failure has the kind `Busy`, which does not count towards the message's `max_attempts`.
    pub async fn deliver(&self, message: Message, budget: Duration) -> Result<(), Failure> {
        let error = match self.call(Request::Target(TargetRequest::Deliver(message)), budget).await {
            Ok(Answer::Done) => return Ok(()),
            Ok(Answer::Undelivered(failure)) => return Err(failure),
            Err(CallError::Refused(why)) => return Err(why.to_string().into()),
            Ok(answer) => self.unexpected(&answer),
            Err(error) => error,
        };
        Err(Failure::new(FailureKind::Busy, error.to_string()))
    }

    /// Returns a weak handle, which does not keep the connection open. Calling it gives the client, or `None` once that is gone.
    pub fn downgrade(&self) -> impl Fn() -> Option<Self> + Send + Sync + use<> {
        let shared = std::sync::Arc::downgrade(&self.shared);
        let queue = self.queue.downgrade();
        move || Some(Self { shared: shared.upgrade()?, queue: queue.upgrade()? })
    }

    /// Sets the handler for operators' requests about the outbox. Only the first call has an effect.
    pub fn set_outbox_handler(&self, handler: OutboxHandler) {
        let _ = self.shared.outbox.set(handler);
    }

    /// Replies to an [`OutboxRequest`]. If the reply is dropped, the operator is told that this proxy is missing.
    pub fn report_outbox(&self, list: OutboxList) {
        self.send_or_drop(FromProxy::Outbox(list));
    }
}
