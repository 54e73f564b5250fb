//! `atone cluster`: status, membership and leadership of the coordinator cluster.

use super::http::{CallError, Server};
use super::table::{cell, lines};
use super::{Shown, Who};
use clap::Subcommand;
use serde_json::{Value, json};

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
    /// this way under a new id; remove the old id too.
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
            Self::Status => Ok((server.get("/v1/cluster", &[])?, status)),
            Self::Init { nodes, who } => {
                let body = json!({ "nodes": nodes, "by": who.name() });
                Ok((server.post_to_first("/v1/cluster/init", &body)?, begun))
            }
            Self::Add { address, who } => {
                let body = json!({ "nodes": [address], "by": who.name() });
                Ok((server.post("/v1/cluster/nodes", &body)?, added))
            }
            Self::Remove { node, who } => {
                let page = format!("/v1/cluster/nodes/{node}/remove");
                Ok((server.post(&page, &json!({ "by": who.name() }))?, removed))
            }
            Self::TransferLeader { node, who } => {
                let body = json!({ "node": node, "by": who.name() });
                Ok((server.post("/v1/cluster/leader", &body)?, transferred))
            }
        }
    }
}

fn status(answer: &Value) -> String {
    let columns = ["node", "address", "http", "role", "state", "applied", "behind", "release"];
    let nodes = answer["nodes"].as_array().map(Vec::as_slice).unwrap_or_default();
    let row = |node: &Value| {
        let mut row: Vec<String> = columns.iter().map(|column| cell(&node[*column])).collect();
        if node["leads"] == json!(true) {
            row[3] = "leader".to_owned();
        }
        row
    };
    let header = columns.iter().map(|column| column.to_uppercase()).collect();
    let leaderless = if answer["leader"].is_null() { "; NO LEADER" } else { "" };
    format!("cluster {}{leaderless}\n\n{}", cell(&answer["cluster"]), lines(header, nodes.iter().map(row)))
}

fn begun(answer: &Value) -> String {
    format!("cluster {} created with {} nodes\n", cell(&answer["cluster"]), cell(&answer["nodes"]))
}

fn added(answer: &Value) -> String {
    format!("{} added as node {}\n", cell(&answer["address"]), cell(&answer["node"]))
}

fn removed(answer: &Value) -> String {
    format!("node {} removed; its data directory cannot be used again\n", cell(&answer["node"]))
}

fn transferred(answer: &Value) -> String {
    format!("node {} is the leader\n", cell(&answer["leader"]))
}
