//! Loads and validates a data directory before the node starts, and checks with its peers that it has lost no
//! acknowledged entry.
//!
//! Raft relies on each node keeping what it has acknowledged. A node that was restored from a backup could otherwise help to
//! elect a leader that lacks committed entries.

use super::acknowledged::Acknowledged;
use super::directory::Directory;
use super::identity::Identity;
use super::message::{PeerMessage, PeerReply, PeerRequest};
use super::node::NodeError;
use super::peers::Peers;
use super::recover::Recovered;
use super::segments::Segments;
use super::snapshot::{self, Image};
use atone_protocol::dyn_future;
use openraft::EntryPayload;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Peers are polled at this interval without a limit: without a majority the node could do nothing anyway.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// A directory's log and snapshot.
pub struct LoadedNode {
    /// The snapshot, if there is one.
    pub(super) image: Option<Image>,
    /// The contents of the log: the latest vote, the last entry that was purged, and the entries after that.
    pub(super) recovered: Recovered,
    /// The log's files, open for writing.
    pub(super) segments: Segments,
}

impl LoadedNode {
    /// Reads both, and reports corruption.
    pub fn read(directory: &Directory) -> Result<Self, NodeError> {
        let path = directory.path();
        let image = snapshot::load(path)?;
        let (segments, recovered) = Segments::open(&path.join("log"))?;

        // The snapshot must cover all purged entries, and the log must begin right after them.
        let covered = image.as_ref().and_then(|image| image.meta.last_log_id);
        if let Some(purged) = recovered.purged
            && covered.is_none_or(|covered| covered.index < purged.index)
        {
            return Err(NodeError::Gap { path: path.to_owned(), log: purged.index });
        }
        let first = recovered.entries.keys().next().copied();
        let begins = recovered.purged.map_or(0, |purged| purged.index + 1);

        // The log's first segments are missing if its first entry is not the expected one. They are also missing if there is a
        // snapshot but no vote, because a node with a snapshot has stored a vote.
        if first.is_some_and(|first| first != begins) || (image.is_some() && recovered.vote.is_none()) {
            return Err(NodeError::Incomplete(path.join("log")));
        }
        Ok(Self { image, recovered, segments })
    }

    /// The voters' addresses by node id, from the latest membership.
    pub fn voters(&self) -> BTreeMap<u64, String> {
        let logged = self.recovered.entries.values().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership),
            EntryPayload::Blank | EntryPayload::Normal(_) => None,
        });
        let kept = self.image.as_ref().map(|image| image.meta.last_membership.membership());
        let Some(membership) = logged.or(kept) else { return BTreeMap::new() };
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let nodes = membership.nodes().filter(|(id, _)| voters.contains(id));
        nodes.map(|(id, node)| (*id, node.addr.clone())).collect()
    }

    /// The last index in the log or the snapshot.
    pub(super) fn last(&self) -> u64 {
        let logged = self.recovered.entries.keys().next_back().copied();
        let kept = self.image.as_ref().and_then(|image| image.meta.last_log_id).map(|id| id.index);
        logged.max(kept).unwrap_or_default()
    }

    /// Waits until this node may join its cluster, and fails if its log lacks an entry that it has acknowledged.
    ///
    /// The leader tells all nodes the last committed index that each has acknowledged. If this node's log is shorter, it was
    /// restored from an old backup. The node asks its peers for that index, until those that have answered form a majority with
    /// it. It is also enough if a leader sends the indexes, which arrive in `acknowledged`, because all the old peers may have
    /// been replaced.
    #[dyn_future]
    pub async fn admitted(
        &self,
        me: Identity,
        peers: &Peers,
        acknowledged: &Acknowledged,
    ) -> Result<(), NodeError> {
        // `here` is the end of this node's log. Each peer reports how far it knows this node to have acknowledged.
        let here = self.last();
        let mut others = self.voters();
        let majority = others.len() / 2 + 1;
        others.remove(&me.node);
        let mut answered = BTreeSet::from([me.node]);
        let mut waiting = false;
        loop {
            for (node, address) in &others {
                if answered.contains(node) {
                    continue;
                }
                let message = PeerMessage {
                    cluster: me.cluster,
                    from: me.node,
                    to: *node,
                    request: PeerRequest::Describe,
                };
                if let Ok(PeerReply::Node(there)) = peers.ask(address, &message, PEER_TIMEOUT).await {
                    // `member_of` is the peer's cluster and node id. `reached` has the acknowledged indexes by node, which mean
                    // nothing if they are from another cluster.
                    let of_ours = there.member_of.is_some_and(|(cluster, _)| cluster == me.cluster);
                    check_not_stale(me, here, there.reached.get(&me.node).filter(|_| of_ours))?;
                    // A different node at that address knows nothing about this one.
                    if there.member_of == Some((me.cluster, *node)) {
                        answered.insert(*node);
                    }
                }
            }
            if answered.len() >= majority || acknowledged.heard() {
                return check_not_stale(me, here, acknowledged.known().get(&me.node));
            }
            if !waiting {
                let waits: Vec<_> = others.values().map(String::as_str).collect();
                tracing::info!("waiting for other nodes of the cluster: {}", waits.join(", "));
                waiting = true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Fails if this node's log ends at `here` but a peer knows that it acknowledged more.
fn check_not_stale(me: Identity, here: u64, reached: Option<&u64>) -> Result<(), NodeError> {
    match reached {
        Some(reached) if *reached > here => {
            Err(NodeError::Restored { node: me.node, here, reached: *reached })
        }
        Some(_) | None => Ok(()),
    }
}
