//! `atone cluster`: status, membership and leadership of the coordinator cluster.

use super::http::{CallError, Server};
use super::table::{cell, grid};
use super::{Shown, Who};
use atone_tc_server_management::api;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(super) enum Cluster {
    /// Create a cluster on the first --server node and add the other nodes.
    ///
    /// Start all nodes with `join = true`, so that none creates a cluster by itself. Afterwards, commands can
    /// be sent to any node.
    Init {
        /// The gRPC addresses (`listen`) of the other nodes.
        #[arg(value_name = "HOST:PORT")]
        nodes: Vec<String>,
        #[command(flatten)]
        who: Who,
    },
    /// Show each node's role, state and replication lag.
    Status,
    /// Add a node that was started with `join = true` and an empty data directory.
    ///
    /// It joins as a learner and becomes a voter when it has caught up. A node that lost its data rejoins
    /// this way under a new id, which replaces the old one.
    Add {
        /// The node's gRPC address (`listen`).
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        who: Who,
    },
    /// Remove a node permanently. Refused if the remaining nodes would have no quorum.
    Remove {
        /// The node id, as `atone cluster status` prints it.
        node: u64,
        #[command(flatten)]
        who: Who,
    },
    /// Transfer leadership to another node, for example before maintenance. Commits pause for about a second.
    TransferLeader {
        /// The new leader's node id [default: the voter with the least lag].
        node: Option<u64>,
        #[command(flatten)]
        who: Who,
    },
}

impl Cluster {
    pub(super) fn run(&self, server: &Server) -> Result<Shown, CallError> {
        match self {
            Self::Status => Ok(server.get("/v1/cluster", &[])?.show(status)),
            Self::Init { nodes, who } => {
                let body = api::NodesBody { nodes: nodes.clone(), by: who.name() };
                Ok(server.post_to_first("/v1/cluster/init", &body)?.show(begun))
            }
            Self::Add { address, who } => {
                let body = api::NodesBody { nodes: vec![address.clone()], by: who.name() };
                Ok(server.post("/v1/cluster/nodes", &body)?.show(added))
            }
            Self::Remove { node, who } => {
                let page = format!("/v1/cluster/nodes/{node}/remove");
                Ok(server.post(&page, &api::LeaderBody { node: None, by: who.name() })?.show(removed))
            }
            Self::TransferLeader { node, who } => {
                let body = api::LeaderBody { node: *node, by: who.name() };
                Ok(server.post("/v1/cluster/leader", &body)?.show(transferred))
            }
        }
    }
}

fn status(answer: &api::Cluster) -> String {
    let role = |node: &api::Node| if node.leads { "leader".to_owned() } else { cell(&node.role) };
    let nodes = grid(
        &answer.nodes,
        &[
            ("node", |node| cell(&node.node)),
            ("address", |node| cell(&node.address)),
            ("http", |node| cell(&node.http)),
            ("role", role),
            ("state", |node| cell(&node.state)),
            ("applied", |node| cell(&node.applied)),
            ("behind", |node| cell(&node.behind)),
            ("release", |node| cell(&node.release)),
        ],
    );
    let leaderless = if answer.leader.is_none() { "; NO LEADER" } else { "" };
    format!("cluster {}{leaderless}\n\n{nodes}", cell(&answer.cluster))
}

fn begun(answer: &api::ClusterCreated) -> String {
    format!("cluster {} created with {} nodes\n", cell(&answer.cluster), cell(&answer.nodes))
}

fn added(answer: &api::NodeAdded) -> String {
    let replaced = answer.replaced.map(|old| format!(", in place of node {old}")).unwrap_or_default();
    format!("{} added as node {}{replaced}\n", cell(&answer.address), cell(&answer.node))
}

fn removed(answer: &api::NodeRemoved) -> String {
    format!("node {} removed; its data directory cannot be used again\n", cell(&answer.node))
}

fn transferred(answer: &api::Leader) -> String {
    format!("node {} is the leader\n", cell(&answer.leader))
}
