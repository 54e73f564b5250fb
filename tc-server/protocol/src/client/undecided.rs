//! The client's calls about undecided branches.

use super::{CallError, Client, TIMEOUT};
use crate::messages::{Answer, FromProxy, Request};
use crate::undecided::{BranchChanges, ListUndecided, Undecided};

impl Client {
    /// Lists the undecided branches of other transactions. It does not wait for them.
    pub async fn list_undecided(&self, request: ListUndecided) -> Result<Undecided, CallError> {
        match self.call(Request::ListUndecided(request), TIMEOUT).await? {
            Answer::Undecided(undecided) => Ok(undecided),
            answer => Err(self.unexpected(&answer)),
        }
    }

    /// Reports what a branch has changed. If the report is lost, the leader assumes that it has changed everything.
    pub fn report_changes(&self, changes: BranchChanges) {
        if self.connected() {
            self.send_or_drop(FromProxy::Changes(changes));
        }
    }
}
