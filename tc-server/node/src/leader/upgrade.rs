//! The switch to a new log format. A node stops at an entry that it cannot decode, so new kinds of entries are
//! proposed only after every node has reported the leader's release.

use super::Leader;
use atone_tc_server_raft::state::{Entry, FIRST_UPGRADE, FORMAT, State};
use futures_util::future::try_join_all;
use std::time::Duration;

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

    /// Logs this node's `retention_mib`, because all nodes must retain the same transactions. The format must be upgraded.
    pub async fn log_retention(&self, mib: u32) {
        while self.node.read(State::retention_mib) != mib
            && self.proposer.propose(Entry::RetentionBudget { mib }).await.is_err()
        {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Requires the format that signed undo records and the other kinds of branch need.
    pub async fn upgrade(&self) -> Result<(), String> {
        self.require_format(FIRST_UPGRADE).await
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
                "every coordinator must have run release {RELEASE} before its proxies connect, but node {} {problem}: \
                 upgrade, start or remove it",
                member.node
            ))
        });
        try_join_all(checks).await?;
        self.proposer.propose(Entry::Upgrade { format: FORMAT }).await.map_err(|error| error.to_string())?;
        tracing::info!(format = FORMAT, "all nodes run this release; log format upgraded");
        Ok(())
    }

    /// The name to log with a decision. None if there is none, or if the log format has no place for it yet.
    pub(super) fn decider(&self, by: &str) -> Option<String> {
        (!by.is_empty() && self.node.read(State::is_upgraded)).then(|| by.chars().take(256).collect())
    }
}
