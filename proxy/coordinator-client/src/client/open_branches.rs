//! The client's calls for open branches, and the list of them that each new stream gets.
//!
//! An *open branch* is a local transaction that has written under an xid and has not ended. A global commit waits for it. The
//! leader keeps open branches only in its memory, so it needs the list on each new stream.
//!
//! A *stream* is this proxy's connection to the leader. A new one begins after an election or a broken connection.

use super::{Call, CallError, Client, TIMEOUT};
use atone_protocol::Xid;
use atone_protocol::messages::{FromProxy, Request};
use atone_protocol::open_branches::{BranchEnd, OpenBranch, OpenBranches, OpenKey};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long the end of a branch is sent again. No transaction stays undecided for longer.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(600);

/// This proxy's open branches, by xid and branch id.
pub(super) struct Registry {
    /// A random id of this client, which stays the same from stream to stream.
    reporter: u64,
    /// The number of the next stream.
    streams: AtomicU64,
    branches: Mutex<BTreeMap<OpenKey, OpenBranch>>,
}

impl Registry {
    pub(super) fn new() -> Self {
        Self { reporter: rand::random(), streams: AtomicU64::new(1), branches: Mutex::default() }
    }

    fn branches(&self) -> MutexGuard<'_, BTreeMap<OpenKey, OpenBranch>> {
        self.branches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The list for a new stream. `begins` are the transactions whose begin may not be logged yet, and which that stream will
    /// send again.
    pub(super) fn list(&self, begins: Vec<Xid>) -> FromProxy {
        FromProxy::OpenBranches(OpenBranches {
            reporter: self.reporter,
            stream: self.streams.fetch_add(1, Ordering::Relaxed),
            branches: self.branches().values().cloned().collect(),
            begins,
        })
    }
}

impl Client {
    /// Makes a commit wait for this branch. [`Self::close_branch`] or [`Self::complete_branch`] must follow, even after
    /// an error.
    pub async fn open_branch(&self, branch: OpenBranch) -> Result<(), CallError> {
        self.start_open_branch(branch).result().await
    }

    /// Like [`Self::open_branch`], but returns without waiting.
    pub fn start_open_branch(&self, branch: OpenBranch) -> Call<()> {
        self.shared.open_branches.branches().insert(branch.key, branch.clone());
        self.start_call(Request::Open(branch), TIMEOUT, |_, _| Ok(()))
    }

    /// Ends an open branch. For `RolledBack`, and for `Lost`, which means that its session has ended, this waits until the leader
    /// knows. For `Completed` it does not wait.
    ///
    /// The first two can keep the global transaction from committing, so their reports must not get lost. A lost `Completed` only
    /// delays a commit.
    pub async fn close_branch(&self, key: OpenKey, end: BranchEnd) {
        if end != BranchEnd::Completed
            && let Err(error) =
                self.call(Request::Close { key, lost: end == BranchEnd::Lost }, CLOSE_TIMEOUT).await
        {
            tracing::debug!(xid = %key.0, %error, "cannot report the end of an open branch");
        }
        self.complete_branch(key);
    }

    /// Ends an open branch that has committed, or has written nothing.
    pub fn complete_branch(&self, key: OpenKey) {
        self.shared.open_branches.branches().remove(&key);
        // This is sent after a `Close` too, because a new stream may have listed the branch again meanwhile. If the report is
        // lost with its stream, the next stream's list lacks the branch, which ends it as well.
        self.send(FromProxy::Completed(key));
    }
}
