//! `data_dir/node`: the cluster id and node id of this directory.
//!
//! The identity never changes. A node that lost its directory, or was removed, rejoins with a new id: under
//! its old one it could vote twice, or forget entries it had acknowledged.
//!
//! The address is no part of the identity. A node does not know how others reach it, so it keeps the address that it was added
//! by, unless `advertise` is set.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// A random id, generated when the cluster is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ClusterId(u64);

impl ClusterId {
    /// The id for a new cluster.
    pub fn random() -> Self {
        Self(rand::random())
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl From<ClusterId> for String {
    fn from(id: ClusterId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for ClusterId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        u64::from_str_radix(&text, 16).map(Self).map_err(|_| format!("'{text}' is not a cluster id"))
    }
}

/// The identity of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// The cluster id.
    pub cluster: ClusterId,
    /// The node id.
    pub node: u64,
    /// This node bootstraps the cluster. Any other node waits for the leader.
    #[serde(default)]
    pub founder: bool,
    /// The node was removed from the cluster, and the directory cannot be used again.
    #[serde(default)]
    pub removed: bool,
}

/// Why an identity cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// An I/O error.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{}: {why}; restore the file, or empty the data directory and add the node again", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
}

fn path(directory: &Path) -> PathBuf {
    directory.join("node")
}

impl Identity {
    /// Reads the identity, if the directory has one.
    pub(super) fn load(directory: &Path) -> Result<Option<Self>, IdentityError> {
        let path = path(directory);
        match fs::read_to_string(&path) {
            Ok(text) => match toml::from_str(&text) {
                Ok(identity) => Ok(Some(identity)),
                Err(error) => Err(IdentityError::Damaged { path, why: error.message().to_owned() }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(IdentityError::Io { path, source }),
        }
    }

    /// Writes the identity atomically and durably.
    pub(super) fn store(&self, directory: &Path) -> Result<(), IdentityError> {
        let failed = |source| IdentityError::Io { path: path(directory), source };
        let text = toml::to_string(self).map_err(|error| failed(io::Error::other(error)))?;
        let fresh = directory.join("node.tmp");
        let write = || {
            let mut file = File::create(&fresh)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&fresh, path(directory))?;
            File::open(directory)?.sync_all()
        };
        write().map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_data_round_trips_and_other_data_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(Identity::load(directory.path()).unwrap(), None);
        let identity = Identity { cluster: ClusterId(0xabc), node: 3, founder: false, removed: false };
        identity.store(directory.path()).unwrap();
        assert_eq!(Identity::load(directory.path()).unwrap(), Some(identity));
        fs::write(path(directory.path()), "cluster = \"xyz\"\nnode = 3\n").unwrap();
        let error = Identity::load(directory.path()).unwrap_err().to_string();
        assert!(error.contains("'xyz' is not a cluster id") && error.contains("/node:"), "{error}");
    }
}
