//! openraft's state machine: applies commands, and builds and installs snapshots.

use super::snapshot::{self, Image};
use super::writer::{Disk, run_blocking};
use super::{Applied, TypeConfig};
use crate::state::State;
use openraft::storage::RaftStateMachine;
use openraft::{
    AnyError, BasicNode, Entry, EntryPayload, LogId, OptionalSend, RaftSnapshotBuilder, Snapshot,
    SnapshotMeta, StorageError, StorageIOError, StoredMembership,
};
use std::io::Cursor;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

type Result<T, E = StorageError<u64>> = std::result::Result<T, E>;
type Membership = StoredMembership<u64, BasicNode>;

/// Holds the state; readers share it through the lock.
pub(super) struct Machine {
    state: Arc<RwLock<State>>,
    applied: Option<LogId<u64>>,
    /// The applied index, for the log, which must not truncate applied entries.
    applied_index: Arc<AtomicU64>,
    /// The index of the snapshot on disk, for the log, which must not purge beyond it.
    covered: Arc<watch::Sender<u64>>,
    membership: Membership,
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    /// Held while a snapshot is built, which can outlast Raft's shutdown.
    building: Arc<Mutex<()>>,
}

/// Builds a snapshot from a copy of the state.
pub(super) struct Builder {
    image: Image,
    covered: Arc<watch::Sender<u64>>,
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    building: Option<OwnedMutexGuard<()>>,
}

fn failed(error: impl std::error::Error + 'static) -> StorageError<u64> {
    StorageError::IO { source: StorageIOError::write_snapshot(None, AnyError::new(&error)) }
}

/// Announces that a snapshot is on disk.
fn covers(covered: &watch::Sender<u64>, meta: &SnapshotMeta<u64, BasicNode>) {
    covered.send_replace(meta.last_log_id.map_or(0, |id| id.index));
}

impl Machine {
    /// Starts from `image`, or from the empty state.
    pub(super) fn new(
        image: Option<Image>,
        directory: PathBuf,
        (applied_index, covered): (Arc<AtomicU64>, Arc<watch::Sender<u64>>),
        disk: Arc<dyn Disk>,
    ) -> (Self, Arc<RwLock<State>>) {
        let (meta, state) = image.map(|image| (image.meta, image.state)).unwrap_or_default();
        let state = Arc::new(RwLock::new(state));
        let (applied, membership) = (meta.last_log_id, meta.last_membership);
        applied_index.store(applied.map_or(0, |id| id.index), Ordering::Relaxed);
        let building = Arc::default();
        let shared = Arc::clone(&state);
        (
            Self { state: shared, applied, applied_index, covered, membership, directory, disk, building },
            state,
        )
    }

    /// A lock that is held while a snapshot is built.
    pub(super) fn building(&self) -> Arc<Mutex<()>> {
        Arc::clone(&self.building)
    }

    fn image(&self) -> Image {
        let id =
            self.applied.map_or_else(|| "empty".to_owned(), |id| format!("{}-{}", id.leader_id, id.index));
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id: id,
        };
        Image { meta, state: self.state.read().unwrap_or_else(PoisonError::into_inner).image() }
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId<u64>>, Membership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut replies = Vec::new();
        for entry in entries {
            self.applied = Some(entry.log_id);
            self.applied_index.store(entry.log_id.index, Ordering::Relaxed);
            replies.push(match entry.payload {
                EntryPayload::Blank => Applied::default(),
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Applied::default()
                }
                EntryPayload::Normal(command) => {
                    let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
                    Applied(state.command(entry.log_id.leader_id.term, command))
                }
            });
        }
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        // openraft builds one snapshot at a time. Even if it did not, this must not block.
        let building = Arc::clone(&self.building).try_lock_owned().ok();
        Builder {
            image: self.image(),
            covered: Arc::clone(&self.covered),
            directory: self.directory.clone(),
            disk: Arc::clone(&self.disk),
            building,
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, BasicNode>,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<()> {
        let bytes = snapshot.into_inner();
        let image = Image::decode(&bytes).map_err(failed)?;
        // A local snapshot that is being written is older, and must not replace this one.
        let building = self.building.lock().await;
        snapshot::store(&self.directory, &bytes).map_err(failed)?;
        drop(building);
        covers(&self.covered, meta);
        (self.applied, self.membership) = (meta.last_log_id, meta.last_membership.clone());
        self.applied_index.store(meta.last_log_id.map_or(0, |id| id.index), Ordering::Relaxed);
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        let mut next = image.state;
        next.continue_undo_counts(&state);
        *state = next;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>> {
        // Sent as stored, because the receiver reads older versions too. Applying entries pauses meanwhile.
        let directory = self.directory.clone();
        let stored = run_blocking(&*self.disk, move || snapshot::stored(&directory)).await.map_err(failed)?;
        let Some((meta, bytes)) = stored.map_err(failed)? else { return Ok(None) };
        Ok(Some(Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>> {
        let (image, directory) = (std::mem::take(&mut self.image), self.directory.clone());
        let (building, covered) = (self.building.take(), Arc::clone(&self.covered));
        let built = run_blocking(&*self.disk, move || {
            let _building = building;
            let bytes = image.encode().map_err(std::io::Error::other)?;
            snapshot::store(&directory, &bytes)?;
            covers(&covered, &image.meta);
            tracing::info!(bytes = bytes.len(), "stored a snapshot");
            std::io::Result::Ok((image.meta, bytes))
        });
        let (meta, bytes) = built.await.map_err(failed)?.map_err(failed)?;
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) })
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
