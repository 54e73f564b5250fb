//! The client's calls for TCC branches and messages.

use super::{CallError, Client, TIMEOUT};
use atone_protocol::messages::{Answer, FromProxy, Request};
use atone_protocol::targets::{
    Failure, FailureKind, Message, OutboxList, OutboxRequest, Policy, TargetRequest,
};
use std::time::Duration;

/// Starts to handle an operator's request, and later calls [`Client::report_outbox`]. It must not block.
pub(crate) type OutboxHandler = Box<dyn Fn(OutboxRequest) + Send + Sync>;

impl Client {
    /// Registers a branch without locks: TCC, XA, or one for messages.
    pub async fn add_branch(&self, branch: TargetRequest) -> Result<(), CallError> {
        match self.call(Request::Target(branch), TIMEOUT).await? {
            Answer::Registered(_) => Ok(()),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// How a target is called. An unknown one is refused.
    pub async fn policy(&self, target: &str) -> Result<Policy, CallError> {
        match self.call(Request::Target(TargetRequest::Policy(target.to_owned())), TIMEOUT).await? {
            Answer::Policy(policy) => Ok(policy),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Has the coordinator make one attempt to deliver a message.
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

    /// A way to get the client back that does not keep its connection open.
    pub fn downgrade(&self) -> impl Fn() -> Option<Self> + Send + Sync + use<> {
        let (shared, queue) = (std::sync::Arc::downgrade(&self.shared), self.queue.downgrade());
        move || Some(Self { shared: shared.upgrade()?, queue: queue.upgrade()? })
    }

    /// Sets what lists and retries messages.
    pub fn set_outbox_handler(&self, handler: OutboxHandler) {
        let _ = self.shared.outbox.set(handler);
    }

    /// Replies to an [`OutboxRequest`]. If the reply is dropped, the operator is told that this proxy is missing.
    pub fn report_outbox(&self, list: OutboxList) {
        self.send_or_drop(FromProxy::Outbox(list));
    }
}
