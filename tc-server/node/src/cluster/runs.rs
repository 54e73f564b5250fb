//! `data_dir/runs`: each period of leadership ("run") of a single-node cluster, with the log index at its
//! start.
//!
//! A single node has no peers to detect that it was restored from an old backup. Instead, proxies and databases record the id of
//! a run, and the log index that it has reached. This list shows whether this log has come from that run. For example, a backup
//! from before the run lacks its id.
//!
//! The list must have no gaps: a run is stored before any proxy sees it, and the file is deleted once other nodes may lead.

use atone_protocol::log_position::LogPosition;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

const FILE: &str = "runs";
/// The most runs in the file. It is limited, because the whole list is sent in a header of each stream.
const KEPT: usize = 100;

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    /// Each run's random id with the applied log index at its start, oldest first.
    runs: Vec<(String, u64)>,
}

/// The stored runs, oldest first. Without the file, only the log's length can be checked.
pub(super) fn load(directory: &Path) -> Vec<(String, u64)> {
    let text = fs::read_to_string(directory.join(FILE)).unwrap_or_default();
    toml::from_str::<Stored>(&text).unwrap_or_default().runs
}

/// Durably stores the run of `now` after its predecessors, which are in `now.former`.
pub(super) fn store(directory: &Path, now: LogPosition) -> io::Result<()> {
    let mut runs = now.former;
    runs.push((now.run, now.since));
    runs.drain(..runs.len().saturating_sub(KEPT));
    let fresh = directory.join(FILE).with_extension("tmp");
    let mut file = File::create(&fresh)?;
    file.write_all(toml::to_string(&Stored { runs }).map_err(io::Error::other)?.as_bytes())?;
    file.sync_all()?;
    fs::rename(&fresh, directory.join(FILE))?;
    File::open(directory)?.sync_all()
}

/// Deletes the file. It is called when the node leads a cluster of several nodes, whose runs the list would lack. A node becomes
/// single again only by removing the others as their leader, so it has always deleted the file by then.
pub(super) fn forget(directory: &Path) -> io::Result<()> {
    let file = directory.join(FILE);
    if !file.exists() {
        return Ok(());
    }
    fs::remove_file(file)?;
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_are_kept_until_there_are_others() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let former: Vec<_> = (0..KEPT as u64).map(|at| (format!("r{at}"), at)).collect();
        let expected = [&former[1..], &[("now".to_owned(), 500)]].concat();
        store(
            path,
            LogPosition {
                cluster: "c".into(),
                entry: 501,
                run: "now".into(),
                since: 500,
                former,
                predecessors: Vec::new(),
            },
        )
        .unwrap();
        assert_eq!(load(path), expected);
        forget(path).and_then(|()| forget(path)).unwrap();
        assert_eq!(load(path), []);
    }
}
