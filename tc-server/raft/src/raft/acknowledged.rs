//! The log index that each node has acknowledged, used to detect a node restored from an old backup.
//!
//! For example, node 2 has acknowledged entry 900, but starts with a log that ends at 700. Such a node lacks entries it
//! acknowledged, so a majority that includes it could lose committed decisions. Only committed entries count, because others may
//! be truncated. The leader sends the indexes every second, and each node keeps them in `data_dir/reached`, so that they survive
//! a restart of all nodes.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Index of the last committed entry each node has acknowledged, by node.
pub struct Acknowledged {
    path: PathBuf,
    memory: Mutex<Memory>,
    /// Whether a leader has sent the indexes since this process started.
    heard: AtomicBool,
}

#[derive(Default)]
struct Memory {
    /// The acknowledged log index, by node id.
    known: BTreeMap<u64, u64>,
    /// `known` has changed since it was stored.
    fresh: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    /// Keyed by string, because TOML has no integer keys.
    reached: BTreeMap<String, u64>,
}

impl Acknowledged {
    /// Loads the stored indexes. Best effort: without the file there is nothing to compare with.
    pub fn load(directory: &Path) -> Self {
        let path = directory.join("reached");
        let text = fs::read_to_string(&path).unwrap_or_default();
        let stored: Stored = toml::from_str(&text).unwrap_or_default();
        let known = stored.reached.into_iter().filter_map(|(node, index)| Some((node.parse().ok()?, index)));
        let memory = Mutex::new(Memory { known: known.collect(), fresh: false });
        Self { path, memory, heard: AtomicBool::new(false) }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All known indexes.
    pub fn known(&self) -> BTreeMap<u64, u64> {
        self.memory().known.clone()
    }

    /// Like `learn`, for indexes that come from the leader. A starting node compares its log with what the others know it to have
    /// acknowledged. It asks them until a majority has answered, or until the leader's indexes have arrived here.
    pub fn hear(&self, acknowledged: &BTreeMap<u64, u64>) {
        self.learn(acknowledged);
        self.heard.store(true, Ordering::Release);
    }

    /// Whether a leader has sent the indexes since this process started.
    pub fn heard(&self) -> bool {
        self.heard.load(Ordering::Acquire)
    }

    /// Keeps the higher of the known and the given index for each node. Returns whether any increased.
    pub fn learn(&self, acknowledged: &BTreeMap<u64, u64>) -> bool {
        let mut memory = self.memory();
        let mut news = false;
        for (node, index) in acknowledged {
            let known = memory.known.entry(*node).or_default();
            if index > known {
                *known = *index;
                news = true;
            }
        }
        memory.fresh |= news;
        news
    }

    /// Replaces the file atomically, if anything has changed.
    pub fn store(&self) {
        let reached = {
            let mut memory = self.memory();
            if !std::mem::take(&mut memory.fresh) {
                return;
            }
            memory.known.iter().map(|(node, index)| (node.to_string(), *index)).collect()
        };
        let fresh = self.path.with_extension("tmp");
        let text = toml::to_string(&Stored { reached }).unwrap_or_default();
        if let Err(error) = fs::write(&fresh, text).and_then(|()| fs::rename(&fresh, &self.path)) {
            tracing::warn!("{}: cannot store the acknowledged log indexes: {error}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_monotonic_and_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let reached = Acknowledged::load(directory.path());
        assert!(reached.learn(&BTreeMap::from([(1, 10), (2, 7)])));
        assert!(!reached.learn(&BTreeMap::from([(1, 9)])));
        assert!(reached.learn(&BTreeMap::from([(2, 8)])));
        reached.store();
        assert_eq!(Acknowledged::load(directory.path()).known(), BTreeMap::from([(1, 10), (2, 8)]));
    }
}
