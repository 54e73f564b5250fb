//! What a new leader must know of proxies and database servers before they connect to it.
//!
//! An *open branch* is a local transaction that has written for a global one, and is not registered yet. A *reporter* is a proxy
//! that tells the leader of its open branches. A commit must wait for open branches, so a new leader must know which reporters it
//! has yet to hear from. A *lineage* is a random id that a database shares with its replicas. It tells apart databases that have
//! the same resource name.

use super::{Reply, State};
use atone_protocol::Lineage;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The proxies that may have open branches, and the primary of each database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Topology {
    /// By their random id.
    pub reporters: BTreeMap<u64, Reporter>,
    /// By resource name and lineage. The lineage is `None` if the proxy has sent none.
    pub primaries: BTreeMap<(String, Option<Lineage>), Primary>,
}

/// A proxy that may have open branches.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Reporter {
    /// Its name, for messages.
    pub name: String,
    /// The tenant under which it has connected. A tenant is a group of proxies or databases that sees only its own transactions.
    pub tenant: String,
}

/// The server that counts as a database's primary.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Primary {
    /// Its *identity*, the text by which proxies tell servers apart. It is empty until a primary is known.
    pub server: String,
    /// Where proxies have reached it.
    pub addresses: Vec<String>,
    /// The servers that were refused as primaries, oldest first. Such a server was writable at the same time as the primary, or
    /// is a former primary that lacks its successor's commits. They are remembered so that the leader does not mistake one, or
    /// its successor at the same address, for the result of a failover.
    pub copies: Vec<String>,
}

/// A change to the [`Topology`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TopologyChange {
    /// A proxy is about to open a branch.
    AddReporter(u64, Reporter),
    /// A proxy has no open branch.
    RemoveReporter(u64),
    /// Sets the primary of the database with this name and lineage.
    Primary(String, Option<Lineage>, Primary),
}

impl State {
    /// The reporters and primaries.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    pub(super) fn change_topology(&mut self, change: TopologyChange) -> Reply {
        let Topology { reporters, primaries } = &mut self.topology;
        match change {
            TopologyChange::AddReporter(id, reporter) => drop(reporters.insert(id, reporter)),
            TopologyChange::RemoveReporter(id) => drop(reporters.remove(&id)),
            TopologyChange::Primary(name, lineage, primary) => {
                drop(primaries.insert((name, lineage), primary))
            }
        }
        Reply::Done
    }
}
