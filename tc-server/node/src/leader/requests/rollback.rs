//! Global rollback: the decision, and the wait for its undo.

use super::Watch;
use crate::leader::Leader;
use atone_protocol::messages::Answer;
use atone_protocol::{Refusal, TxStatus, Xid, failpoint};
use atone_tc_server_raft::state::Entry;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum wait for a rollback to finish.
const MAX_ROLLBACK_WAIT: Duration = Duration::from_secs(60);

impl Leader {
    /// Decides to roll back, retries any blocked branches, and waits up to `wait` for the undo. `by` names who has decided, for
    /// the log, and may be empty.
    pub async fn rollback(self: &Arc<Self>, xid: Xid, reason: String, by: &str, wait: Duration) -> Answer {
        let mut watch = Watch::new(self, xid);
        let reason = if reason.is_empty() { "rolled back by the application".to_owned() } else { reason };
        failpoint::reach("tc.before_decide").await;
        let reason = truncate_reason(reason);
        let entry = match super::decider(by) {
            Some(by) => Entry::RollbackBy { xid, reason, by },
            None => Entry::Rollback { xid, reason },
        };
        let mut answer = self.propose(entry).await;
        failpoint::reach("tc.after_decide").await;
        if let Answer::Status(TxStatus::Blocked, _) = answer {
            answer = self.propose(Entry::Retry { xid }).await;
        }
        let deadline = Instant::now() + wait.min(MAX_ROLLBACK_WAIT);
        if let Answer::Status(TxStatus::RollingBack, _) = answer {
            answer = self.undone(xid, &mut watch, deadline).await;
        }

        // This transaction may have read the rows of another one that is being rolled back. Wait for that undo too, so that the
        // application's next attempt does not read the same rows. Only proxies of release 0.7.0 report such a *dependency*,
        // because later ones return committed data. Without one, this returns at once.
        self.await_undo_of_dependency(xid, deadline).await;
        answer
    }

    /// Waits until a rollback is finished or blocked, or the time is up. `watch` wakes it when the transaction changes.
    pub(in crate::leader) async fn undone(&self, xid: Xid, watch: &mut Watch, deadline: Instant) -> Answer {
        loop {
            match self.node.read(|state| state.status(xid)) {
                Some((TxStatus::RollingBack, reason)) => {
                    if tokio::time::timeout_at(deadline, watch.changed()).await.is_err() {
                        return Answer::Status(TxStatus::RollingBack, reason);
                    }
                }
                Some((status, reason)) => return Answer::Status(status, reason),
                None => return Answer::Refused(Refusal::Unknown),
            }
        }
    }
}

/// Truncates a reason, which comes from a client and is retained for an hour.
pub(in crate::leader) fn truncate_reason(mut reason: String) -> String {
    if reason.len() > 1024 {
        let end = (0..=1024).rev().find(|end| reason.is_char_boundary(*end)).unwrap_or_default();
        reason.truncate(end);
    }
    reason
}
