//! Everything a node takes from its machine: the clock, random numbers, the disk and the network to its
//! peers.
//!
//! The simulation (`tests/simulation`) substitutes its own, and no other code knows the difference. The
//! listeners are not included, because the simulation calls the leader directly.

use super::{Disk, Peers, Threads};
use crate::clock::Clock;
use atone_protocol::tls::Tls;
use std::sync::Arc;
use tokio::runtime::Handle;

/// A node's environment.
pub struct Environment {
    /// The clock.
    pub clock: Arc<Clock>,
    /// The other nodes.
    pub peers: Arc<Peers>,
    /// Runs the writes of log and snapshots.
    pub disk: Arc<dyn Disk>,
    /// The random number generator.
    pub rng: Arc<dyn Fn() -> u64 + Send + Sync>,
}

impl Environment {
    /// The real environment. `tls` authenticates this node to its peers, and `network` runs the connections to them.
    pub fn real(tls: Option<Arc<Tls>>, network: Handle) -> Self {
        Self {
            clock: Arc::default(),
            peers: Arc::new(Peers::new(tls, network)),
            disk: Arc::new(Threads),
            rng: Arc::new(rand::random),
        }
    }
}
