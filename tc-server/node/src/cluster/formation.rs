//! Forms a cluster without an operator, from the configuration key `members`, which lists the addresses of all nodes.
//!
//! The first listed node creates the cluster, and the leader adds each listed node that is no voter yet. A node that has lost its disk
//! must not create a second cluster, so the first node waits until every other one answers that it belongs to none.

use super::{Cluster, PEER_TIMEOUT};
use crate::leader::LeaderRef;
use atone_protocol::dyn_future;
use atone_tc_server_raft::raft::{ChangeError, ClusterId, PeerMessage, PeerReply, PeerRequest, Role};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const RETRY_PAUSE: Duration = Duration::from_millis(500);

impl Cluster {
    /// Brings the nodes at these addresses into one cluster, and keeps doing so. A listed address that has a voter is left alone,
    /// even if its node has lost its data. Only an operator replaces that member, with `atone cluster add`.
    #[dyn_future]
    pub async fn form(self: Arc<Self>, listed: watch::Receiver<Vec<String>>) {
        let mut logged = Vec::new();
        loop {
            let members = listed.borrow().clone();
            let Some((first, others)) = members.split_first() else { return };

            // `leader()` is set only while this node leads.
            let obstacles = match self.leader() {
                Some(leader) => add_missing(&leader, &members).await,
                // This node belongs to no cluster yet, and is the first in the list.
                None if self.identity().is_none() && *first == self.addresses.grpc => {
                    Vec::from_iter(self.found_if_first(others).await.err())
                }
                None => Vec::new(),
            };
            for obstacle in obstacles.iter().filter(|obstacle| !logged.contains(*obstacle)) {
                tracing::warn!("the cluster does not have all its members yet: {obstacle}");
            }
            logged = obstacles;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Creates the cluster, unless one of the `others` may belong to one.
    async fn found_if_first(&self, others: &[String]) -> Result<(), String> {
        // A node answers `Describe` whatever cluster and node ids the message has. This node has none yet, so they are
        // placeholders.
        let message =
            PeerMessage { cluster: ClusterId::random(), from: 0, to: 0, request: PeerRequest::Describe };
        for address in others {
            let reply = self.environment.peers.ask(address, &message, PEER_TIMEOUT).await;
            let reply = reply.map_err(|error| error.to_string())?;
            if !matches!(reply, PeerReply::Node(node) if node.member_of.is_none()) {
                return Err(format!(
                    "{address} belongs to a cluster. If this node has lost its data, replace its old id with atone cluster add {}",
                    self.addresses.grpc
                ));
            }
        }
        self.found()
    }
}

/// Adds the listed nodes that are no voters. Returns why some could not be added.
async fn add_missing(leader: &LeaderRef, members: &[String]) -> Vec<String> {
    let mut obstacles = Vec::new();
    for address in members {
        let current = leader.node().members();
        if !current.iter().any(|member| member.address == *address && member.role == Role::Voter)
            && let Err(error) = leader.node().add(leader.proposer(), address).await
            // An operator has added it meanwhile.
            && !matches!(error, ChangeError::Already { .. })
        {
            obstacles.push(error.to_string());
        }
    }
    obstacles
}
