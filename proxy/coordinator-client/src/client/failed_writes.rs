//! The client's calls for failed writes and their repetitions.
//!
//! An application may swallow an error of Atone, such as a lock timeout, and commit without that write. So a *strict* transaction
//! cannot commit after Atone has failed one of its writes, until the application has repeated that write. Transactions are strict
//! by default. See `atone_protocol::failed_writes`.

use super::{CallError, Client, TIMEOUT, open_branches::CLOSE_TIMEOUT};
use atone_protocol::Xid;
use atone_protocol::XidPrefix;
use atone_protocol::failed_writes::{WritesCommitted, WritesFailed};
use atone_protocol::messages::{Answer, FromProxy, Request};

impl Client {
    /// Has the coordinator record these failed writes, and waits for that. During an outage it may take minutes. The request is
    /// repeated for up to `CLOSE_TIMEOUT`. No transaction stays undecided for longer than that, so an error is only logged.
    pub async fn writes_failed(&self, failed: WritesFailed) {
        let xid = failed.xid;
        if let Err(error) = self.call(Request::WritesFailed(failed), CLOSE_TIMEOUT).await {
            tracing::debug!(%xid, %error, "failed writes were not recorded");
        }
    }

    /// Reports committed writes, which may be repetitions of failed ones. The report gets no answer. If it is lost, they do not
    /// count as repetitions.
    pub fn report_writes(&self, committed: WritesCommitted) {
        self.send_or_drop(FromProxy::WritesCommitted(committed));
    }

    /// The active transaction of this tenant whose xid has this prefix. The proxy asks this about a write whose trace context has
    /// the prefix, to find out whether the write has lost its tag.
    pub async fn find_active(&self, prefix: XidPrefix) -> Result<Option<Xid>, CallError> {
        match self.call(Request::FindActive { prefix }, TIMEOUT).await? {
            Answer::Active(xid) => Ok(xid),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Whether a transaction has a branch, be it registered or still open.
    pub async fn has_branches(&self, xid: Xid) -> Result<bool, CallError> {
        match self.call(Request::HasBranches { xid }, TIMEOUT).await? {
            Answer::HasBranches(found) => Ok(found),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Whether a transaction is wholly undone, and had writes that failed only because of other transactions. The HTTP gateway
    /// may then run its request again.
    pub async fn is_retryable(&self, xid: Xid) -> Result<bool, CallError> {
        match self.call(Request::IsRetryable { xid }, TIMEOUT).await? {
            Answer::Retryable(is_retryable) => Ok(is_retryable),
            answer => Err(self.unexpected(&answer)),
        }
    }
}
