//! Determines the identity of a data directory at startup.
//!
//! The *identity* is the cluster's id and this node's id in it. A directory without one founds a new cluster, unless it is empty
//! and the configuration has `join` or `members`. With `join`, the node waits to be added to a cluster. With `members`, the
//! listed nodes form one together later, so that each does not found its own.

use atone_tc_server_management::config::Config;
use atone_tc_server_raft::raft::{ClusterId, Directory, Identity, LoadedNode, NodeError};

/// Returns `None` if the node must wait to be added to a cluster.
pub(super) fn identity(config: &Config, directory: &Directory) -> Result<Option<Identity>, NodeError> {
    if let Some(identity) = directory.identity()? {
        if identity.removed {
            return Err(NodeError::Removed(directory.path().to_owned()));
        }
        return match config.node_id {
            Some(node_id) if node_id != identity.node => {
                Err(other(directory, identity.node.to_string(), node_id))
            }
            Some(_) | None => Ok(Some(identity)),
        };
    }
    let node = config.node_id.unwrap_or(1);
    let me = Identity { cluster: ClusterId::random(), node, founder: true, removed: false };
    if directory.has_log() {
        check_legacy_directory(node, directory)?;
    } else if config.join || !config.members.is_empty() {
        return Ok(None);
    }
    directory.become_node(&me)?;
    Ok(Some(me))
}

/// Checks `node` against the log of a directory from a release without identity files.
fn check_legacy_directory(node: u64, directory: &Directory) -> Result<(), NodeError> {
    let voters = LoadedNode::read(directory)?.voters();
    if voters.is_empty() || voters.contains_key(&node) {
        return Ok(());
    }
    let stored = voters.keys().map(u64::to_string).collect::<Vec<_>>().join(", ");
    Err(other(directory, stored, node))
}

fn other(directory: &Directory, stored: String, node_id: u64) -> NodeError {
    NodeError::OtherNode { path: directory.path().to_owned(), stored, node_id }
}
