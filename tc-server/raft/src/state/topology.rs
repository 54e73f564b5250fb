//! What a new leader must know of proxies and database servers before they connect to it.
//!
//! An *open branch* is a local transaction that has written for a global one, and is not registered yet. A *reporter* is a proxy
//! that tells the leader of its open branches. A *lineage* tells apart databases that have the same resource name.

use super::{Reply, State};
use atone_protocol::Lineage;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The proxies that may have open branches, and the primary of each database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Topology {
    /// By their random id.
    pub reporters: BTreeMap<u64, Reporter>,
    /// By resource name and lineage.
    pub primaries: BTreeMap<(String, Option<Lineage>), Primary>,
}

/// A proxy that may have open branches.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Reporter {
    /// Its name, for messages.
    pub name: String,
    /// The tenant of its stream.
    pub tenant: String,
}

/// The server that acts for a database.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Primary {
    /// Its identity; empty before the first one is known.
    pub server: String,
    /// Where proxies have reached it.
    pub addresses: Vec<String>,
    /// Other servers that were writable at the same time as the primary, oldest first.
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
