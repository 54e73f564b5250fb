//! A node's data directory, its process lock and its identity.
//!
//! The directory holds the Raft log and the snapshot. Its *identity* says which node of which cluster they belong to. A new
//! directory has none until its node founds or joins a cluster. The lock keeps a second process from using the same directory.

use super::identity::{Identity, IdentityError};
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long to wait for the lock. An exiting process, or a child between fork and exec, may hold it briefly.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The messages document the variants.
pub enum DirectoryError {
    #[error("data_dir {}: {source}; create it, or make it writable for this user", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("data_dir {} is in use by another process; stop it, or use another directory", .0.display())]
    InUse(PathBuf),
    #[error("data_dir: {0}")]
    Identity(#[from] IdentityError),
}

/// A data directory, locked against other processes while this value lives.
pub struct Directory {
    path: PathBuf,
    lock: File,
}

impl Directory {
    /// Creates the directory if necessary, and locks it.
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        let failed = |source| DirectoryError::Io { path: path.to_owned(), source };
        // Mode 0700, because the log contains row keys.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed)?;
        let file = File::options().create(true).truncate(false).write(true).open(path.join("lock"));
        let lock = file.map_err(failed)?;
        let begun = Instant::now();
        loop {
            match lock.try_lock() {
                Ok(()) => return Ok(Self { path: path.to_owned(), lock }),
                Err(TryLockError::WouldBlock) if begun.elapsed() < LOCK_TIMEOUT => {
                    std::thread::sleep(RETRY_INTERVAL)
                }
                Err(TryLockError::WouldBlock) => return Err(DirectoryError::InUse(path.to_owned())),
                Err(TryLockError::Error(source)) => return Err(failed(source)),
            }
        }
    }

    /// Whether a process has locked it. Creates nothing: the caller may run as another user than the
    /// coordinator.
    pub fn is_used(path: &Path) -> Result<bool, DirectoryError> {
        let failed = |source| DirectoryError::Io { path: path.to_owned(), source };
        match File::open(path.join("lock")).map(|lock| lock.try_lock()) {
            Ok(Ok(())) => Ok(false),
            Ok(Err(TryLockError::WouldBlock)) => Ok(true),
            Ok(Err(TryLockError::Error(source))) => Err(failed(source)),
            Err(source) if source.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(failed(source)),
        }
    }

    /// Reads the identity, if any, without locking the directory.
    pub fn read_identity(path: &Path) -> Result<Option<Identity>, DirectoryError> {
        Ok(Identity::load(path)?)
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The stored identity, if any.
    pub fn identity(&self) -> Result<Option<Identity>, DirectoryError> {
        Ok(Identity::load(&self.path)?)
    }

    /// Stores this identity.
    pub fn become_node(&self, identity: &Identity) -> Result<(), DirectoryError> {
        Ok(identity.store(&self.path)?)
    }

    /// Whether it holds a log or snapshot, possibly from a release without identity files.
    pub fn has_log(&self) -> bool {
        let mut files = fs::read_dir(self.path.join("log")).into_iter().flatten();
        files.next().is_some() || self.path.join("snapshot").exists()
    }

    /// Releases the lock before this value is dropped. The cluster calls it once its node has stopped.
    pub fn release(&self) {
        if let Err(error) = self.lock.unlock() {
            tracing::error!("cannot unlock data_dir before the process exits: {error}");
        }
    }
}
