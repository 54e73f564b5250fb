//! Reports a local transaction that writes under an xid, so that a global commit waits for its end.
//!
//! The request travels beside the first write, and the client's reply waits for the answer. So does the reply to a rollback:
//! a commit that the client requests next must not find the branch open.

use super::{ClientError, CommitError, CommitOutcome, ErrorKind, WriteLog};
use crate::{ids, net::Packets, resource::Resource, tasks};
use atone_protocol::{
    Client, Xid,
    open_branches::{self, BranchEnd},
};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::sync::oneshot;

/// How long the reply to a rollback waits for the coordinator.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

/// Opens the gate of [`Packets::gate`].
type Gate = oneshot::Sender<Result<(), Vec<u8>>>;

/// A session's open branch, if it has one. Dropping it reports the session as lost.
pub struct OpenBranch {
    resource: Arc<Resource>,
    session: u64,
    write_log: Arc<WriteLog>,
    end: Option<oneshot::Sender<(BranchEnd, Option<Gate>)>>,
    /// The local transaction has written, or has run a statement whose writes are not known before its commit.
    pub has_written: bool,
    pub has_published: bool,
}

impl OpenBranch {
    pub(super) fn new(resource: Arc<Resource>, session: u64, write_log: Arc<WriteLog>) -> Self {
        Self { resource, session, write_log, end: None, has_written: false, has_published: false }
    }

    /// Opens the branch, unless it is open. If that fails, the client gets an error from `encode`, and the session ends.
    pub fn open(
        &mut self,
        xid: Xid,
        client: &mut Packets,
        encode: impl FnOnce(&ClientError) -> Vec<u8> + Send + 'static,
    ) {
        if self.end.is_some() {
            return;
        }
        let (key, coordinator) = ((xid, ids::branch()), self.resource.coordinator.clone());
        let branch = open_branches::OpenBranch {
            key,
            resource: self.resource.backend.name().to_owned(),
            session: self.session,
        };
        let (gate, (end, ended)) = (client.gate(), oneshot::channel());
        self.end = Some(end);
        let write_log = self.write_log.clone();
        tasks::spawn("open branch", async move {
            if let Err(error) = coordinator.open_branch(branch).await {
                let message = format!(
                    "cannot write in global transaction {xid}, so the local transaction was rolled back. Reconnect and retry. Cause: {error}"
                );
                let error = ClientError::new(ErrorKind::Unavailable, message);
                write_log.failed(&error);
                // Nobody listens if the session has ended.
                let _ = gate.send(Err(encode(&error)));
                return coordinator.close_branch(key, BranchEnd::Completed).await;
            }
            let _ = gate.send(Ok(()));
            let (end, gate) = ended.await.unwrap_or((BranchEnd::Lost, None));
            close(&coordinator, key, end, gate).await;
        });
    }

    /// Follows a statement. `continues`: the local transaction is still open. `writes`: it holds writes, or may.
    pub fn after_statement(&mut self, continues: bool, writes: bool, client: &mut Packets) {
        self.has_written |= writes && self.end.is_some();
        if !continues {
            // A commit has been reported by now.
            self.write_log.rolled_back();
        }
        if !self.has_written && !self.has_published {
            self.complete();
        } else if !continues {
            self.roll_back(client);
        }
    }

    pub fn after_phase_one(&mut self, result: &Result<CommitOutcome, CommitError>, client: &mut Packets) {
        match result {
            Ok(_) | Err(CommitError::InDoubt) => self.complete(),
            Err(_) => self.roll_back(client),
        }
    }

    /// The local transaction has committed, or has written nothing.
    pub fn complete(&mut self) {
        self.finish(BranchEnd::Completed, None);
    }

    /// The local transaction has rolled back, or is about to.
    pub fn roll_back(&mut self, client: &mut Packets) {
        self.write_log.rolled_back();
        let gate = (self.end.is_some() && self.resource.coordinator.connected()).then(|| client.gate());
        self.finish(BranchEnd::RolledBack, gate);
    }

    pub(super) fn finish(&mut self, end: BranchEnd, gate: Option<Gate>) {
        (self.has_written, self.has_published) = (false, false);
        if let Some(sender) = self.end.take() {
            // Nobody listens if the branch could not be opened.
            let _ = sender.send((end, gate));
        }
    }
}

async fn close(coordinator: &Client, key: open_branches::OpenKey, end: BranchEnd, gate: Option<Gate>) {
    let mut closing = pin!(coordinator.close_branch(key, end));
    let Some(gate) = gate else { return closing.await };
    let late = tokio::time::timeout(CLOSE_WAIT, &mut closing).await.is_err();
    let _ = gate.send(Ok(()));
    if late {
        closing.await;
    }
}
