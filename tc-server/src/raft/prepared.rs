//! What a directory holds, read and checked before anybody hears of it, and whether the cluster still knows it so.

use super::directory::Directory;
use super::identity::Identity;
use super::letter::{Ask, Letter, Said};
use super::node::NodeError;
use super::peers::Peers;
use super::reached::Reached;
use super::recover::Recovered;
use super::segments::Segments;
use super::snapshot::{self, Image};
use openraft::EntryPayload;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Other nodes are asked again after this, for ever: without them there is nothing to do.
const AGAIN: Duration = Duration::from_millis(200);
const ANSWER: Duration = Duration::from_secs(1);

/// A directory's log and snapshot.
pub struct Prepared {
    pub(super) image: Option<Image>,
    pub(super) recovered: Recovered,
    pub(super) segments: Segments,
}

impl Prepared {
    /// Reads all of it; damage is told here.
    pub fn read(directory: &Directory) -> Result<Self, NodeError> {
        let path = directory.path();
        let image = snapshot::load(path)?;
        let (segments, recovered) = Segments::open(&path.join("log"))?;
        let covered = image.as_ref().and_then(|image| image.meta.last_log_id);
        if let Some(purged) = recovered.purged
            && covered.is_none_or(|covered| covered.index < purged.index)
        {
            return Err(NodeError::Gap { path: path.to_owned(), log: purged.index });
        }
        let first = recovered.entries.keys().next().copied();
        let begins = recovered.purged.map_or(0, |purged| purged.index + 1);
        if first.is_some_and(|first| first != begins) || (image.is_some() && recovered.vote.is_none()) {
            return Err(NodeError::Incomplete(path.join("log")));
        }
        Ok(Self { image, recovered, segments })
    }

    /// The addresses of the voters by their numbers, as the log has them last.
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

    /// Forgets that this node has won its last election, if others can lead; that it has voted for itself stays.
    ///
    /// It would else go on in its old term, and its signs of life keep the others from electing one of them, while it applies its
    /// log and answers nobody.
    pub(super) fn resign(&mut self, me: u64) {
        let voters = self.voters();
        if let Some(vote) = &mut self.recovered.vote
            && vote.leader_id.node_id == me
            && voters.contains_key(&me)
            && voters.len() > 1
        {
            vote.committed = false;
        }
    }

    /// The last entry that is here, in the log or in the snapshot.
    fn last(&self) -> u64 {
        let logged = self.recovered.entries.keys().next_back().copied();
        let kept = self.image.as_ref().and_then(|image| image.meta.last_log_id).map(|id| id.index);
        logged.max(kept).unwrap_or_default()
    }

    /// Returns when as many others as make a majority with this node know of nothing that it has acknowledged and does
    /// not have any more; or when a leader has said how far all nodes had come, since all others may be new by now.
    pub async fn admitted(&self, me: Identity, peers: &Peers, told: &Reached) -> Result<(), NodeError> {
        let (here, mut others) = (self.last(), self.voters());
        let majority = others.len() / 2 + 1;
        others.remove(&me.node);
        let mut answered = BTreeSet::from([me.node]);
        let mut waiting = false;
        loop {
            for (node, address) in &others {
                if answered.contains(node) {
                    continue;
                }
                let letter = Letter { cluster: me.cluster, from: me.node, to: *node, ask: Ask::Describe };
                if let Ok(Said::Node(there)) = peers.ask(address, &letter, ANSWER).await {
                    let of_ours = there.belongs.is_some_and(|(cluster, _)| cluster == me.cluster);
                    judge(me, here, there.reached.get(&me.node).filter(|_| of_ours))?;
                    // Whoever has the address now and is another knows nothing of this node.
                    if there.belongs == Some((me.cluster, *node)) {
                        answered.insert(*node);
                    }
                }
            }
            if answered.len() >= majority || told.heard() {
                return judge(me, here, told.known().get(&me.node));
            }
            if !waiting {
                let waits: Vec<_> = others.values().map(String::as_str).collect();
                tracing::info!("waiting for other nodes of the cluster: {}", waits.join(", "));
                waiting = true;
            }
            tokio::time::sleep(AGAIN).await;
        }
    }
}

/// `reached` is what somebody knows of this node, which has the log until `here`.
fn judge(me: Identity, here: u64, reached: Option<&u64>) -> Result<(), NodeError> {
    match reached {
        Some(reached) if *reached > here => {
            Err(NodeError::Restored { node: me.node, here, reached: *reached })
        }
        Some(_) | None => Ok(()),
    }
}
