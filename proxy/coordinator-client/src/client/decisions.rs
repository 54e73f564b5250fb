//! The wait for the decisions of other transactions.

use super::{CallError, Client, TIMEOUT};
use atone_protocol::dependencies::{AwaitDecisions, Decisions};
use atone_protocol::messages::{Answer, Request};

impl Client {
    /// Waits for the decisions of other transactions.
    pub async fn await_decisions(&self, request: AwaitDecisions) -> Result<Decisions, CallError> {
        let budget = TIMEOUT + request.wait;
        match self.call(Request::AwaitDecisions(request), budget).await? {
            Answer::Decisions(decisions) => Ok(decisions),
            answer => Err(self.unexpected(&answer)),
        }
    }
}
