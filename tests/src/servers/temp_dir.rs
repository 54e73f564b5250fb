//! A directory that is removed when it is dropped or when this process exits.

use super::reaper;
use crate::{Context, Result, install};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// A file system in memory. DDL and commits are several times faster there, and a process that is killed loses no more
/// than it would on a disk.
const MEMORY: &str = "/dev/shm";

/// The free space that `MEMORY` must have to be used.
const MIN_FREE_KIB: u64 = 6 << 20;

static PARENT: OnceLock<PathBuf> = OnceLock::new();

/// Keeps all files of this process in the system's temporary directory. Call it before any server starts.
pub fn use_disk() {
    PARENT.get_or_init(std::env::temp_dir);
}

fn parent() -> &'static Path {
    PARENT.get_or_init(|| {
        let in_memory = std::env::var_os("TMPDIR").is_none() && free_kib(MEMORY) >= Some(MIN_FREE_KIB);
        if in_memory { MEMORY.into() } else { std::env::temp_dir() }
    })
}

fn free_kib(path: &str) -> Option<u64> {
    let table = install::run(Command::new("df").args(["-Pk", path])).ok()?;
    table.lines().nth(1)?.split_whitespace().nth(3)?.parse().ok()
}

/// A directory for one server's files.
pub struct TempDir(PathBuf);

impl TempDir {
    /// Creates an empty directory.
    pub fn new(name: &str) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let dir =
            parent().join(format!("atone-{name}-{}-{}", std::process::id(), NEXT.fetch_add(1, Relaxed)));
        std::fs::create_dir_all(&dir).or_fail(format!("creating {}", dir.display()))?;
        reaper::dir(&dir);
        Ok(Self(dir))
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The path of a file in it.
    pub fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // The reaper tries again when this process exits.
        let _ = install::remove_dir(&self.0);
    }
}
