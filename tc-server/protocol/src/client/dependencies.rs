//! The client's calls for commit dependencies.

use super::{CallError, Client, TIMEOUT, open_branches::CLOSE_TIMEOUT};
use crate::dependencies::{AwaitDecisions, Decisions, Dependencies};
use crate::messages::{Answer, Request};

impl Client {
    /// Returns once the dependencies are logged, or their transaction is decided.
    pub async fn depend(&self, reads: Dependencies) -> Result<(), CallError> {
        self.call(Request::Depend(reads), TIMEOUT).await.map(drop)
    }

    /// Like [`Self::depend`], for firm dependencies. The commit waits up to `wait` for their writers.
    pub async fn depend_firmly(
        &self,
        reads: Dependencies,
        wait: std::time::Duration,
    ) -> Result<(), CallError> {
        let wait_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        self.call(Request::DependFirmly(reads, wait_ms), TIMEOUT).await.map(drop)
    }

    /// Like [`Self::depend`], but it outlasts an outage of several minutes. By then the transaction has timed out.
    pub async fn depend_eventually(&self, reads: Dependencies) {
        let xid = reads.xid;
        let deadline = tokio::time::Instant::now() + CLOSE_TIMEOUT;
        while let Err(error) = self.call(Request::Depend(reads.clone()), CLOSE_TIMEOUT).await {
            if matches!(error, CallError::Refused(_)) || tokio::time::Instant::now() >= deadline {
                return tracing::debug!(%xid, %error, "dependencies were not recorded");
            }
            // During a known outage a call fails at once.
            tokio::time::sleep(super::call::RECONNECT_STEP).await;
        }
    }

    /// Waits for the decisions of other transactions.
    pub async fn await_decisions(&self, request: AwaitDecisions) -> Result<Decisions, CallError> {
        let budget = TIMEOUT + request.wait;
        match self.call(Request::AwaitDecisions(request), budget).await? {
            Answer::Decisions(decisions) => Ok(decisions),
            answer => Err(self.unexpected(&answer)),
        }
    }
}
