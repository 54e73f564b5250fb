//! openraft's own test suite for a log and a state machine.

use super::TypeConfig;
use super::directory::Directory;
use super::log_store::LogStore;
use super::machine::Machine;
use super::startup::LoadedNode;
use super::writer::{Disk, Threads, Writer};
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use std::sync::Arc;
use tempfile::TempDir;

/// Opens an empty data directory as a node does.
struct EmptyNode;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for EmptyNode {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path();
        let loaded = LoadedNode::read(&Directory::open(path).unwrap()).unwrap();
        let (writer, jobs) = Writer::new(loaded.segments);
        Threads.write(writer).unwrap();
        let log = LogStore::new(loaded.recovered, jobs, 0, path).unwrap();
        let (machine, _) = Machine::new(None, path.to_owned(), Arc::clone(&log.applied), Arc::new(Threads));
        Ok((temporary, log, machine))
    }
}

#[tokio::test]
async fn the_log_and_the_state_machine_pass() {
    Suite::test_all(EmptyNode).await.unwrap();
}
