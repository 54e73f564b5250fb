//! Handles requests from other nodes.
//!
//! A node's *identity* is its cluster's id and its own node id. It is stored in the data directory. A new node has none until it
//! founds a cluster, or a leader tells it to join one.
//!
//! `Cluster` is this process's membership in its cluster. Its `node()` is the Raft node, once that runs.

use super::Cluster;
use atone_tc_server_raft::raft::{
    ClusterId, Description, Identity, PeerMessage, PeerReply, PeerRequest, decode, encode,
};
use futures_util::stream::{self, BoxStream};
use std::sync::Arc;
use tokio_stream::StreamExt;

impl Cluster {
    /// Whether a message is meant for this node.
    pub fn is_recipient_of(&self, message: &PeerMessage) -> bool {
        self.identity().is_some_and(|me| (me.cluster, me.node) == (message.cluster, message.to))
    }

    /// Answers one peer message. It refuses those that concern clients: requests to the HTTP API, and those for the clients of
    /// Seata, another transaction system.
    pub async fn answer(&self, message: PeerMessage) -> PeerReply {
        let addressed = self.is_recipient_of(&message);
        match message.request {
            // These two are answered whatever the message's recipient, because the sender does not know an identity yet, or
            // assigns one.
            PeerRequest::Describe => PeerReply::Node(self.describe()),
            PeerRequest::Join => self.join(message.cluster, message.to),
            _ if !addressed => PeerReply::Refused(format!(
                "{} is not node {} of cluster {}: its data directory has changed",
                self.addresses.grpc, message.to, message.cluster
            )),
            // A node that serves clients handles these before it calls this function.
            PeerRequest::Api(_) | PeerRequest::Seata(_) => {
                PeerReply::Refused("this node serves no clients".to_owned())
            }
            PeerRequest::Leave => self.leave(),
            // No node sends this variant.
            PeerRequest::Unused => PeerReply::Refused("unknown request".to_owned()),
            // The leader reports the log index that each node has acknowledged, and `self.reached` keeps those. A node that later
            // starts with a shorter log has lost data.
            PeerRequest::Acknowledged(reached) => {
                self.reached.hear(&reached);
                PeerReply::Done
            }

            // Raft's own messages, including those with which a leader hands over to its successor.
            request @ (PeerRequest::Append(_)
            | PeerRequest::Vote(_)
            | PeerRequest::PreVote(_)
            | PeerRequest::Snapshot(_)
            | PeerRequest::Heartbeat(_)
            | PeerRequest::Transfer(_)
            | PeerRequest::TransferVote(..)) => match self.node() {
                Some(node) => node.answer(request).await,
                None => PeerReply::Refused("the node is starting".to_owned()),
            },
        }
    }

    /// Answers a leader's stream of encoded AppendEntries requests. It ends at a message that this node cannot take. The leader then
    /// repeats that in a single call, whose reply gives the reason.
    pub fn answer_appends(
        self: &Arc<Self>,
        bodies: BoxStream<'static, Vec<u8>>,
    ) -> BoxStream<'static, Vec<u8>> {
        let Some(node) = self.node() else { return Box::pin(stream::empty()) };
        let cluster = Arc::clone(self);
        let requests = bodies.map_while(move |body| {
            let message = decode(&body).ok().filter(|message| cluster.is_recipient_of(message))?;
            if let PeerRequest::Append(request) = message.request { Some(request) } else { None }
        });
        Box::pin(node.answer_appends(Box::pin(requests)).map(|reply| encode(&reply)))
    }

    /// What this node says about itself.
    pub fn describe(&self) -> Description {
        Description {
            member_of: self.identity().map(|me| (me.cluster, me.node)),
            http: self.addresses.http.clone(),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            applied: self.node().map_or(0, |node| node.applied()),
            reached: self.reached.known(),
        }
    }

    /// Takes the identity that a cluster's leader has assigned.
    fn join(&self, cluster: ClusterId, node: u64) -> PeerReply {
        self.become_node(Identity { cluster, node, founder: false, removed: false })
    }

    /// Creates a new cluster, if this node has no identity.
    pub fn found(&self) -> Result<(), String> {
        let me = Identity { cluster: ClusterId::random(), node: 1, founder: true, removed: false };
        match self.become_node(me) {
            PeerReply::Refused(why) => Err(why),
            _ => Ok(()),
        }
    }

    /// Stores this identity in the data directory and adopts it. It is refused if the node has another one.
    fn become_node(&self, me: Identity) -> PeerReply {
        let mut reply = PeerReply::Done;
        self.identity.send_if_modified(|identity| {
            match identity {
                // A retry after a lost reply.
                Some(now) if *now == me => return false,
                Some(now) => {
                    let node = now.node;
                    let cluster = now.cluster;
                    reply =
                        PeerReply::Refused(format!("the node is already node {node} of cluster {cluster}"));
                    return false;
                }
                None => {}
            }
            if let Err(error) = self.directory.become_node(&me) {
                reply = PeerReply::Refused(error.to_string());
                return false;
            }
            *identity = Some(me);
            true
        });
        reply
    }

    /// This node was removed from its cluster. Records that in the data directory, and stops the process.
    fn leave(&self) -> PeerReply {
        let Some(me) = self.identity() else { return PeerReply::Done };
        if let Err(error) = self.directory.become_node(&Identity { removed: true, ..me }) {
            return PeerReply::Refused(error.to_string());
        }
        let path = self.directory.path().display();
        self.end(format!(
            "node {} was removed from its cluster; empty {path} to use it as a new node",
            me.node
        ));
        PeerReply::Done
    }
}
