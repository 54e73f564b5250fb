//! The switch to a new log format. A node stops at an entry that it cannot decode, so new kinds of entries are
//! proposed only after every node has reported the leader's release.
//!
//! A new log, or one that an old release has left, starts below [`WORKING_FORMAT`]. Until it is upgraded, no proxy connects and no
//! transaction begins, so the handlers need no check of their own. An entry of a later format needs [`Leader::require_format`].

use super::Leader;
use atone_tc_server_raft::state::{Entry, FORMAT, State};
use futures_util::future::try_join_all;
use std::time::Duration;

/// The lowest format that every proxy and transaction needs. `FORMAT` is the newest one that this release knows.
const WORKING_FORMAT: u8 = 9;
const RELEASE: &str = env!("CARGO_PKG_VERSION");
/// The pause between attempts during a rolling upgrade.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl Leader {
    /// Upgrades the format as soon as every node runs this release.
    pub async fn upgrade_when_ready(&self) {
        while self.require_format(FORMAT).await.is_err() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Logs this node's `retention_mib`, the memory for finished transactions, because all nodes must retain the same ones. Call
    /// it only after the format has been upgraded.
    pub async fn log_retention(&self, mib: u32) {
        while self.node.read(State::retention_mib) != mib
            && self.proposer.propose(Entry::RetentionBudget { mib }).await.is_err()
        {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Fails unless the log has the format for new work, or can get it now.
    pub(crate) async fn require_working_format(&self) -> Result<(), String> {
        self.require_format(WORKING_FORMAT).await
    }

    /// Upgrades the format if it is older than `needed`. The error names the node that prevents it.
    pub async fn require_format(&self, needed: u8) -> Result<(), String> {
        if self.node.read(State::format) >= needed {
            return Ok(());
        }
        let others =
            self.node.members().into_iter().filter(|member| member.node != self.node.identity().node);
        let checks = others.map(async |member| {
            let problem = match self.node.describe(&member.address).await {
                Ok(description) if description.release == RELEASE => return Ok(()),
                Ok(description) => format!("runs release {}", description.release),
                Err(error) => format!("cannot be reached ({error})"),
            };
            Err(format!(
                "every coordinator must have run release {RELEASE} before the cluster takes new work, but node {} {problem}: \
                 upgrade, start or remove it",
                member.node
            ))
        });
        try_join_all(checks).await?;
        self.proposer.propose(Entry::Upgrade { format: FORMAT }).await.map_err(|error| error.to_string())?;
        tracing::info!(format = FORMAT, "all nodes run this release; log format upgraded");
        Ok(())
    }
}
