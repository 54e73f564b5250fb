//! Reports a local transaction that writes under an xid, so that a global commit waits for its end.
//!
//! Such a local transaction is an *open branch*. The proxy tells the coordinator of it while the database runs its first write. A
//! *gate* on the client's socket holds that write's reply back until the coordinator has answered. The reply to a rollback is
//! held back too, because a global commit that the client requests next must not find the branch open.
//!
//! An open branch ends in one of three ways. It is *completed* if it has committed or has written nothing. It is *rolled back* if
//! its client is told so. That fails only a global commit that was requested before, since the application knows of the rollback
//! when it requests a later one. It is *lost* if its session has ended. The application may still count on its writes, so the
//! global transaction can then no longer commit.

use crate::resource::Resource;
use crate::{ClientError, CommitError, CommitOutcome, ErrorKind, WriteLog};
use atone_protocol::{
    Xid,
    open_branches::{self, BranchEnd},
};
use atone_proxy_coordinator_client::{Client, client::Call};
use atone_proxy_io::{ids, net::Packets, tasks};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::sync::oneshot;

/// How long the reply to a rollback waits for the coordinator.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

/// Opens the gate of [`Packets::gate`]. `Ok` releases the held reply. `Err` has the encoded error that the client gets instead.
type Gate = oneshot::Sender<Result<(), Vec<u8>>>;

/// How the end of an open branch is reported.
enum End {
    /// A coordinator in this process has confirmed the branch without a wait, so the session reports its end itself.
    Direct(open_branches::OpenKey),
    /// The task that waits for the confirmation reports the end, so that the end cannot overtake the beginning.
    ByTask(oneshot::Sender<(BranchEnd, Option<Gate>)>),
}

/// A session's open branch, if it has one. Dropping it reports the session as lost.
pub struct OpenBranch {
    resource: Arc<Resource>,
    /// The database's id of the session's connection.
    session: u64,
    /// Reports the session's failed and committed writes, so that an application cannot ignore an error of Atone and still
    /// commit.
    write_log: Arc<WriteLog>,
    /// `None` while no branch is open.
    end: Option<End>,
    /// The local transaction has written, or has run a statement whose writes are not known before its commit.
    pub has_written: bool,
    /// The local transaction has published a message. That is a row in the table `atone.outbox`, which is delivered after the
    /// global commit.
    pub has_published: bool,
}

impl OpenBranch {
    pub(crate) fn new(resource: Arc<Resource>, session: u64, write_log: Arc<WriteLog>) -> Self {
        Self { resource, session, write_log, end: None, has_written: false, has_published: false }
    }

    /// Opens the branch, unless it is open. If that fails, the client gets an error, and the session ends. `encode` puts that
    /// error into the client's protocol.
    pub fn open(
        &mut self,
        xid: Xid,
        client: &mut Packets,
        encode: impl FnOnce(&ClientError) -> Vec<u8> + Send + 'static,
    ) {
        if self.end.is_some() {
            return;
        }
        let key = (xid, ids::branch());
        let branch = open_branches::OpenBranch {
            key,
            resource: self.resource.backend.name().to_owned(),
            session: self.session,
        };
        let opening = self.resource.coordinator.start_open_branch(branch);
        if let Call::Answered(Ok(())) = opening {
            self.end = Some(End::Direct(key));
            return;
        }

        // A task waits for the answer, opens the gate, and later reports the end.
        let coordinator = self.resource.coordinator.clone();
        let gate = client.gate();
        let (end, ended) = oneshot::channel();
        self.end = Some(End::ByTask(end));
        let write_log = self.write_log.clone();
        tasks::spawn("open branch", async move {
            if let Err(error) = opening.result().await {
                let message = format!(
                    "cannot write in global transaction {xid}, so the local transaction was rolled back. Reconnect and retry. Cause: {error}"
                );
                let error = ClientError::new(ErrorKind::Unavailable, message);
                write_log.note_error(&error);
                // Nobody listens if the session has ended.
                let _ = gate.send(Err(encode(&error)));
                // The request may have arrived all the same, so the branch is ended. It is not lost, because its client was never
                // told that a write has succeeded.
                return coordinator.complete_branch(key);
            }
            // The send fails only if the session has ended. The branch then counts as lost.
            let _ = gate.send(Ok(()));
            let (end, gate) = ended.await.unwrap_or((BranchEnd::Lost, None));
            close(&coordinator, key, end, gate).await;
        });
    }

    /// Call it after each statement. `continues` says that the local transaction is still open, and `writes` that it has or may
    /// have writes.
    pub fn after_statement(&mut self, continues: bool, writes: bool, client: &mut Packets) {
        self.has_written |= writes && self.end.is_some();
        if !continues {
            // If the local transaction has committed, the write log has already reported its writes. Any that are left were
            // rolled back.
            self.write_log.rolled_back();
        }

        // A branch without writes is closed at once, so that no global commit waits for it. One that has written and has ended
        // must have rolled back, because a commit would have closed it already.
        if !self.has_written && !self.has_published {
            self.complete();
        } else if !continues {
            self.roll_back(client);
        }
    }

    /// Closes the open branch after the attempt to commit it. A commit is *in doubt* if it is not known whether the database has
    /// performed it. It counts as completed, because the branch is registered, and the database can tell its outcome later.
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

        // Without a connection to the coordinator, the reply is not held back for its answer.
        let gate = (self.end.is_some() && self.resource.coordinator.connected()).then(|| client.gate());
        self.finish(BranchEnd::RolledBack, gate);
    }

    /// Reports the end of the open branch, if there is one. The `gate` opens when the coordinator knows, or after `CLOSE_WAIT`.
    pub(crate) fn finish(&mut self, end: BranchEnd, gate: Option<Gate>) {
        (self.has_written, self.has_published) = (false, false);
        match self.end.take() {
            None => {}
            Some(End::Direct(key)) if end == BranchEnd::Completed => {
                self.resource.coordinator.complete_branch(key)
            }
            Some(End::Direct(key)) => {
                let coordinator = self.resource.coordinator.clone();
                tasks::spawn("open branch", async move { close(&coordinator, key, end, gate).await });
            }
            // Nobody listens if the branch could not be opened.
            Some(End::ByTask(task)) => drop(task.send((end, gate))),
        }
    }
}

impl Drop for OpenBranch {
    fn drop(&mut self) {
        // Without a runtime the process is ending, and its embedded coordinator with it.
        if tokio::runtime::Handle::try_current().is_ok() {
            self.finish(BranchEnd::Lost, None);
        }
    }
}

/// Reports the end of a branch. It opens the gate when the coordinator has answered, or after `CLOSE_WAIT` at the latest.
async fn close(coordinator: &Client, key: open_branches::OpenKey, end: BranchEnd, gate: Option<Gate>) {
    let mut closing = pin!(coordinator.close_branch(key, end));
    let Some(gate) = gate else { return closing.await };
    let late = tokio::time::timeout(CLOSE_WAIT, &mut closing).await.is_err();
    // The send fails only if the session has ended, and has no reply to release.
    let _ = gate.send(Ok(()));
    if late {
        closing.await;
    }
}
