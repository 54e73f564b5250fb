//! Reports failed writes and their repetitions. It follows the proxy's `txn::write_log` module. All branches send the same
//! statement, so any later one in the same database is a repetition.

use super::Proxy;
use crate::bugs::Bug;
use crate::client::BUDGET;
use crate::database::Branch;
use atone_protocol::failed_writes::{Cause, FailedWrite, WriteId, WritesCommitted, WritesFailed};
use atone_protocol::messages::Request;
use atone_protocol::{BranchId, Xid};
use std::time::Duration;

const WRITE: WriteId = 1;
/// The planted bug waits no longer for the coordinator.
const IMPATIENCE: Duration = Duration::from_millis(1);

impl Proxy {
    fn failure(&self, xid: Xid, branch: Option<BranchId>, database: usize, cause: Cause) -> Request {
        let resource = self.databases[database].name();
        let write = FailedWrite { resource, id: WRITE, statement: String::new(), key: None, cause };
        Request::WritesFailed(WritesFailed { xid, branch, writes: vec![write] })
    }

    /// Reports a branch that may be registered, and will never commit.
    pub(super) async fn failed(&self, (xid, branch): Branch, database: usize) {
        self.checker.reports((xid, branch));
        self.call(self.failure(xid, Some(branch), database, Cause::CommitFailed), BUDGET).await;
    }

    /// Returns when the client of a strict transaction may get its error.
    pub(super) async fn write_failed(&self, xid: Xid, database: usize) {
        let request = self.failure(xid, None, database, Cause::Deadlock);
        if self.env.has(Bug::ErrorBeforeLogged) {
            self.call(request, IMPATIENCE).await;
            return;
        }
        while self.call(request.clone(), BUDGET).await.is_none() {}
    }

    pub(super) fn report_writes(&self, (xid, branch): Branch, database: usize) {
        let resource = self.databases[database].name();
        let committed = WritesCommitted { xid, branch: Some(branch), resource, writes: vec![WRITE] };
        self.client.send(move |leader, _| leader.report_writes(committed));
    }
}
