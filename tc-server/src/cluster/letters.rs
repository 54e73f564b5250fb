//! Handles requests from other nodes.

use super::Cluster;
use crate::raft::{Ask, ClusterId, Description, Identity, Letter, Said};

impl Cluster {
    /// Answers one peer message.
    pub async fn answer(&self, letter: Letter) -> Said {
        let me = self.identity();
        let addressed = me.is_some_and(|me| (me.cluster, me.node) == (letter.cluster, letter.to));
        match letter.ask {
            Ask::Describe => Said::Node(self.describe()),
            Ask::Join => self.join(letter.cluster, letter.to),
            _ if !addressed => Said::No(format!(
                "{} is not node {} of cluster {}: its data directory has changed",
                self.place.grpc, letter.to, letter.cluster
            )),
            Ask::Leave => self.leave(),
            Ask::Reached(reached) => {
                self.reached.hear(&reached);
                Said::Done
            }
            ask @ (Ask::Append(_) | Ask::Vote(_) | Ask::Snapshot(_) | Ask::Lead) => match self.node() {
                Some(node) => node.answer(ask).await,
                None => Said::No("the node is starting".to_owned()),
            },
        }
    }

    fn describe(&self) -> Description {
        Description {
            belongs: self.identity().map(|me| (me.cluster, me.node)),
            http: self.place.http.clone(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            applied: self.node().map_or(0, |node| node.applied()),
            reached: self.reached.known(),
        }
    }

    /// Takes the identity that a cluster's leader has assigned.
    fn join(&self, cluster: ClusterId, node: u64) -> Said {
        self.become_node(Identity { cluster, node, founder: false, removed: false })
    }

    /// Creates a new cluster, if this node has no identity.
    pub fn found(&self) -> Result<(), String> {
        let me = Identity { cluster: ClusterId::random(), node: 1, founder: true, removed: false };
        match self.become_node(me) {
            Said::No(why) => Err(why),
            _ => Ok(()),
        }
    }

    fn become_node(&self, me: Identity) -> Said {
        let mut said = Said::Done;
        self.identity.send_if_modified(|identity| {
            match identity {
                // A retry after a lost reply.
                Some(now) if *now == me => return false,
                Some(now) => {
                    let (node, cluster) = (now.node, now.cluster);
                    said = Said::No(format!("the node is already node {node} of cluster {cluster}"));
                    return false;
                }
                None => {}
            }
            if let Err(error) = self.directory.become_node(&me) {
                said = Said::No(error.to_string());
                return false;
            }
            *identity = Some(me);
            true
        });
        said
    }

    /// Marks the directory as removed and stops the process.
    fn leave(&self) -> Said {
        let Some(me) = self.identity() else { return Said::Done };
        if let Err(error) = self.directory.become_node(&Identity { removed: true, ..me }) {
            return Said::No(error.to_string());
        }
        let path = self.directory.path().display();
        self.end(format!(
            "node {} was removed from its cluster; empty {path} to use it as a new node",
            me.node
        ));
        Said::Done
    }
}
