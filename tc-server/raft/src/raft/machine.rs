//! openraft's state machine: applies commands, and builds and installs snapshots.
//!
//! The *state* is the coordinator's replicated data, such as its transactions and locks. An *entry* is one change to it, such as
//! a commit. A task, the *batcher*, combines many entries into one *command*, which is one record of the Raft log. openraft calls
//! such a record an entry too.
//!
//! An `Image` is the content of a snapshot: a copy of the state, the id of the last applied log record, and the membership.

use super::snapshot::{self, Image};
use super::writer::{Disk, run_blocking};
use super::{Applied, LogId, Membership, Snapshot, SnapshotMeta, TypeConfig};
use crate::state::State;
use atone_protocol::Xid;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The transactions that this node's own proposals have decided or changed, since the leader last took them.
///
/// The leader also learns of these changes from the entries' [`Effects`](crate::state::Effects), but those reach it later,
/// through the batcher. This list is filled under the state's write lock, so it already has every change that a reader of the
/// state can see.
#[derive(Clone, Default)]
pub(super) struct ChangedTransactions(Arc<std::sync::Mutex<Vec<Xid>>>);

impl ChangedTransactions {
    /// Notes the transactions that these entries have decided, and those in which a branch has failed or changed (`moved`).
    fn add(&self, Applied(entries): &Applied) {
        let changed = entries.iter().flat_map(|(_, effects)| effects.decided.iter().chain(&effects.moved));
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(changed);
    }

    pub(super) fn take(&self) -> Vec<Xid> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Holds the state; readers share it through the lock.
pub(super) struct Machine {
    state: Arc<RwLock<State>>,
    pub changed: ChangedTransactions,
    applied: Option<LogId>,
    /// The applied index, for the log, which must not truncate applied entries.
    applied_index: Arc<AtomicU64>,
    membership: Membership,
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    /// Held while a snapshot is built. A build can outlast Raft's shutdown, so a stopping node waits for this lock.
    building: Arc<Mutex<()>>,
}

/// Builds a snapshot from a copy of the state.
pub(super) struct Builder {
    image: Image,
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    building: Option<OwnedMutexGuard<()>>,
}

impl Machine {
    /// Starts from `image`, or from the empty state. Also returns the shared state, for its readers.
    pub(super) fn new(
        image: Option<Image>,
        directory: PathBuf,
        applied_index: Arc<AtomicU64>,
        disk: Arc<dyn Disk>,
    ) -> (Self, Arc<RwLock<State>>) {
        let (meta, state) = image.map(|image| (image.meta, image.state)).unwrap_or_default();
        let state = Arc::new(RwLock::new(state));
        let applied = meta.last_log_id;
        let membership = meta.last_membership;
        applied_index.store(applied.map_or(0, |id| id.index), Ordering::Relaxed);
        let (building, changed) = Default::default();
        let shared = Arc::clone(&state);
        (
            Self { state: shared, changed, applied, applied_index, membership, directory, disk, building },
            state,
        )
    }

    /// A lock that is held while a snapshot is built.
    pub(super) fn building(&self) -> Arc<Mutex<()>> {
        Arc::clone(&self.building)
    }

    /// A copy of the state for a snapshot, with the last applied entry and the membership.
    fn image(&self) -> Image {
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        Image { meta, state: self.state.read().unwrap_or_else(PoisonError::into_inner).image() }
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.applied = Some(entry.log_id);
            self.applied_index.store(entry.log_id.index, Ordering::Relaxed);
            let applied = match entry.payload {
                EntryPayload::Blank => Applied::default(),
                EntryPayload::Membership(membership) => {
                    self.membership = Membership::new(Some(entry.log_id), membership);
                    Applied::default()
                }
                EntryPayload::Normal(command) => {
                    let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
                    let applied = Applied(state.command(entry.log_id.leader_id.term, command));
                    // Only the node that has proposed the command has a responder for it.
                    if responder.is_some() {
                        self.changed.add(&applied);
                    }
                    applied
                }
            };
            if let Some(responder) = responder {
                responder.send(applied);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        // openraft builds one snapshot at a time, so the lock is free. Even if it were not, this call must not block.
        let building = Arc::clone(&self.building).try_lock_owned().ok();
        Builder {
            image: self.image(),
            directory: self.directory.clone(),
            disk: Arc::clone(&self.disk),
            building,
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, bytes: Vec<u8>) -> io::Result<()> {
        let image = Image::decode(&bytes).map_err(io::Error::other)?;
        // A local snapshot that is being written is older, and must not replace this one.
        let building = self.building.lock().await;
        snapshot::store(&self.directory, &bytes)?;
        drop(building);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.applied_index.store(meta.last_log_id.map_or(0, |id| id.index), Ordering::Relaxed);
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = image.state;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        // Sent as stored, because the receiver reads older versions too. Applying entries pauses meanwhile.
        let directory = self.directory.clone();
        let stored = run_blocking(&*self.disk, move || snapshot::stored(&directory)).await?;
        let Some((meta, bytes)) = stored.map_err(io::Error::other)? else { return Ok(None) };
        Ok(Some(Snapshot { meta, snapshot: bytes }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let image = std::mem::take(&mut self.image);
        let directory = self.directory.clone();
        let building = self.building.take();
        let built = run_blocking(&*self.disk, move || {
            let _building = building;
            let bytes = image.encode().map_err(io::Error::other)?;
            snapshot::store(&directory, &bytes)?;
            tracing::info!(bytes = bytes.len(), "stored a snapshot");
            io::Result::Ok((image.meta, bytes))
        });
        let (meta, bytes) = built.await??;
        Ok(Snapshot { meta, snapshot: bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::{Arc, Disk, Machine, RaftSnapshotBuilder, RaftStateMachine, snapshot};
    use crate::raft::writer::Writer;
    use std::{io, sync::Mutex};

    type Work = Box<dyn FnOnce() + Send>;

    /// A disk that queues work until the test runs it.
    #[derive(Default)]
    struct ManualDisk(Mutex<Vec<Work>>);

    impl Disk for ManualDisk {
        fn write(&self, _: Writer) -> io::Result<()> {
            Ok(())
        }

        fn run_blocking(&self, work: Work) {
            self.0.lock().unwrap().push(work);
        }
    }

    #[tokio::test]
    async fn a_snapshot_is_done_before_the_directory_is_given_up() {
        let (directory, disk) = (tempfile::tempdir().unwrap(), Arc::new(ManualDisk::default()));
        let path = directory.path().to_owned();
        let (mut machine, _) = Machine::new(None, path.clone(), Default::default(), disk.clone());
        let building = machine.building();
        let mut builder = machine.get_snapshot_builder().await;
        let task = tokio::spawn(async move { builder.build_snapshot().await.map(drop) });
        let work = loop {
            tokio::task::yield_now().await;
            if let Some(work) = disk.0.lock().unwrap().pop() {
                break work;
            }
        };
        // As if Raft had stopped and dropped the future.
        task.abort();
        assert!(building.try_lock().is_err());
        work();
        assert!(building.try_lock().is_ok() && snapshot::stored(&path).unwrap().is_some());
    }
}
