//! The client's report of what a branch has changed.

use super::Client;
use atone_protocol::messages::FromProxy;
use atone_protocol::undecided::BranchChanges;

impl Client {
    /// Reports what a branch has changed. If the report is lost, the leader assumes that it has changed everything.
    pub fn report_changes(&self, changes: BranchChanges) {
        if self.connected() {
            self.send_or_drop(FromProxy::Changes(changes));
        }
    }
}
