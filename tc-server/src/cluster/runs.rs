//! `data_dir/runs`: each time that a node which is alone began to lead, and how long its log was then.
//!
//! It has no peers who would find out that it was restored from an old backup. Proxies and databases remember which run had come to
//! which entry, and see by this list whether that run has written this log. The list must have no gap: a run is in it before anybody
//! hears of it, and it is forgotten as soon as other nodes may have led.

use atone_protocol::client::Reached;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

const FILE: &str = "runs";
/// All of them are told with each stream, in a header.
const KEPT: usize = 100;

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    runs: Vec<(String, u64)>,
}

/// Oldest first. Without the file, only the length of the log tells.
pub(super) fn load(directory: &Path) -> Vec<(String, u64)> {
    let text = fs::read_to_string(directory.join(FILE)).unwrap_or_default();
    toml::from_str::<Stored>(&text).unwrap_or_default().runs
}

/// This run and those before it; durable when it returns.
pub(super) fn store(directory: &Path, now: Reached) -> io::Result<()> {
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

/// The node leads others. It does so before it is alone again, since it must remove them.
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
        store(path, Reached { cluster: "c".into(), entry: 501, run: "now".into(), since: 500, former })
            .unwrap();
        assert_eq!(load(path), expected);
        forget(path).and_then(|()| forget(path)).unwrap();
        assert_eq!(load(path), []);
    }
}
