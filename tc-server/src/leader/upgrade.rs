//! The switch to a new log format. A node stops at an entry that it cannot decode, so new kinds of entries are
//! proposed only after every node has reported the leader's release.

use super::Leader;
use crate::state::{Entry, FORMAT, State};
use futures_util::future::try_join_all;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

impl Leader {
    /// Upgrades the format, unless that has been done. The error names the node that prevents it.
    pub async fn upgrade(&self) -> Result<(), String> {
        if self.node.read(State::is_upgraded) {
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
