//! Logs the failed writes that proxies report, and their repetitions.
//!
//! A write may fail because of Atone, as at a lock timeout, and the application may ignore that error. A *strict* transaction,
//! which is the default, then cannot commit. That ends when the application repeats the write successfully.

use crate::leader::{Leader, memory::open_branches::LATE_BEGIN};
use atone_protocol::failed_writes::{WritesCommitted, WritesFailed};
use atone_protocol::messages::Answer;
use atone_protocol::{Refusal, TxStatus};
use atone_tc_server_raft::state::Entry;

impl Leader {
    /// Handles a proxy's report that writes of a transaction have failed, and logs it unless the transaction is decided.
    pub(super) async fn writes_failed(&self, failed: WritesFailed) -> Answer {
        let xid = failed.xid;
        let (status, is_accepted) =
            self.node.read(|state| (state.status(xid), self.accepted.tenant_of(xid).is_some()));
        match status {
            Some((TxStatus::Active, _)) => {}
            // The transaction is decided already.
            Some(_) => return Answer::Done,
            // This leader has accepted its begin, which is not applied yet. That begin is ahead of this entry in the log.
            None if is_accepted => {}
            // An earlier leader may have accepted its begin, and a proxy may still send that again. The transaction would then
            // commit without these writes, so the reporter must repeat its request.
            None if u128::from(xid.begun_ms().abs_diff(self.now())) < LATE_BEGIN.as_millis() => {
                return Answer::Unavailable(Refusal::Unknown.to_string());
            }
            // It is too late for such a begin. The entry's reply says that the transaction is unknown.
            None => {}
        }
        self.propose(Entry::WritesFailed(failed)).await
    }

    /// Handles a proxy's list of the writes that a local transaction has committed. If one repeats a failed write, that is logged
    /// ahead of any later commit.
    pub fn report_writes(&self, committed: WritesCommitted) {
        let repeats = self.node.read(|state| {
            state.failed_writes(committed.xid).any(|write| committed.writes.contains(&write.id))
        });
        if repeats {
            // Nobody waits for this entry. If it is lost, as when the queue is full, the write still counts as failed. That is
            // safe: the transaction then rolls back instead of committing.
            drop(self.proposer.propose_later(Entry::WritesRepeated(committed)));
        }
    }
}
