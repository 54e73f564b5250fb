//! This node's place in the cluster: its identity, its Raft node, and its periods of leadership.
//!
//! A `Leader` is created when this node is elected and dropped when it loses leadership. Its callers then look for the next
//! leader. Membership changes are in `raft`, and the leader's work is in `leader`.
//!
//! The *identity* is the cluster id and the node id that the data directory stores. It never changes. A node that joins a cluster
//! has none at first.
//!
//! A Raft node must never forget an entry that it has acknowledged, as it would after a restore of its disk. So the leader sends
//! every node the log index that each has reached, and a starting node compares its log with what its peers know.

mod bootstrap;
mod formation;
mod peer_requests;
mod runs;

use crate::drain::Spawner;
use crate::leader::{Finished, Inbox, Leader, LeaderRef, SeataTransport};
use atone_protocol::dyn_future;
use atone_tc_server_management::config::Config;
use atone_tc_server_raft::raft::{
    Acknowledged, Directory, Environment, Identity, LoadedNode, Member, Node, NodeError, Options, PeerError,
    PeerMessage, PeerRequest,
};
use atone_tc_server_targets::Targets;
use futures_util::future::join_all;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// How often the leader sends the acknowledged log indexes.
const BROADCAST_INTERVAL: Duration = Duration::from_secs(1);
/// The indexes are stored once in this many intervals.
const STORE: u32 = 10;
/// How often to check whether a snapshot is due.
const COMPACT: Duration = Duration::from_millis(500);
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses at which others reach this node.
#[derive(Debug, Clone)]
pub struct Addresses {
    /// The gRPC address, for nodes and proxies.
    pub grpc: String,
    /// `grpc` comes from the setting `advertise`, not from the listen address.
    pub advertised: bool,
    /// The HTTP address, prefixed with `https://` if TLS is on.
    pub http: String,
}

/// This node and its cluster.
pub struct Cluster {
    directory: Directory,
    addresses: Addresses,
    /// The bytes of log after which a snapshot is taken.
    snapshot_after: u64,
    /// The configured memory for finished transactions. A new leader logs its value, which then applies to all nodes.
    retention_mib: u32,
    /// The clock, the disk, the randomness and the connections to peers, which the simulation replaces.
    environment: Arc<Environment>,
    /// The log index that each node has acknowledged. A node that starts with a shorter log has lost data.
    reached: Acknowledged,
    /// Passes the effects of applied entries on to the current `Leader`.
    inbox: Arc<Inbox>,
    /// `None` while the node waits to join a cluster.
    identity: watch::Sender<Option<Identity>>,
    node: watch::Sender<Option<Arc<Node>>>,
    current_leader: watch::Sender<Option<LeaderRef>>,
    /// The fatal error, once there is one.
    ended: watch::Sender<Option<String>>,
    /// Cache of the leader's gRPC address and its HTTP address.
    leader_http: Mutex<Option<(String, String)>>,
}

impl Cluster {
    /// Opens the data directory without starting the node.
    pub fn open(config: &Config, addresses: Addresses, environment: Environment) -> Result<Self, NodeError> {
        let directory = Directory::open(&config.data_dir)?;
        let identity = bootstrap::identity(config, &directory)?;
        Ok(Self {
            reached: Acknowledged::load(directory.path()),
            directory,
            addresses,
            snapshot_after: config.snapshot_after,
            retention_mib: config.retention_mib.get(),
            environment: Arc::new(environment),
            inbox: Arc::default(),
            identity: watch::channel(identity).0,
            node: watch::channel(None).0,
            current_leader: watch::channel(None).0,
            ended: watch::channel(None).0,
            leader_http: Mutex::default(),
        })
    }

    /// The node, once it runs.
    pub fn node(&self) -> Option<Arc<Node>> {
        self.node.borrow().clone()
    }

    /// The leader, if it is this node.
    pub fn leader(&self) -> Option<LeaderRef> {
        self.current_leader.borrow().clone()
    }

    /// This node's identity, once it has one.
    pub fn identity(&self) -> Option<Identity> {
        *self.identity.borrow()
    }

    /// The data directory.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Where others reach this node.
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Sends each transaction that finishes while this node leads to `queue`.
    pub fn export_to(&self, queue: mpsc::Sender<Finished>) {
        self.inbox.export_to(queue);
    }

    /// Sets or replaces the targets, which are the HTTP services and brokers that the leader may call. They receive messages, the
    /// steps of sagas, and the confirms and cancels of TCC (try, confirm, cancel) branches.
    pub fn set_targets(&self, targets: Targets) {
        self.inbox.set_targets(targets);
    }

    /// Sets the transport by which the leader sends requests to clients of Seata, another coordinator whose protocol Atone also
    /// speaks. It is set only once.
    pub(crate) fn set_seata_transport(&self, transport: SeataTransport) {
        self.inbox.set_seata_transport(transport);
    }

    /// Waits until this node leads.
    pub async fn wait_for_leadership(&self) -> Option<LeaderRef> {
        let mut current_leader = self.current_leader.subscribe();
        current_leader.wait_for(Option::is_some).await.ok().and_then(|leader| leader.clone())
    }

    /// Waits for a fatal error and returns it.
    pub async fn failed(&self) -> String {
        let mut ended = self.ended.subscribe();
        let why = ended.wait_for(Option::is_some).await;
        why.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    /// Waits until the directory has an identity, then runs the node.
    #[dyn_future]
    pub async fn run(self: Arc<Self>, spawner: Spawner) {
        let mut identity = self.identity.subscribe();
        let Ok(me) = identity.wait_for(Option::is_some).await.map(|me| *me) else { return };
        let Some(me) = me else { return };
        match LoadedNode::read(&self.directory) {
            Ok(loaded) => self.start_or_fail(me, loaded, &spawner).await,
            Err(error) => self.end(error.to_string()),
        }
    }

    /// Like [`Cluster::start_node`], but treats an error as fatal to the process.
    #[dyn_future]
    pub async fn start_or_fail(self: &Arc<Self>, me: Identity, loaded: LoadedNode, spawner: &Spawner) {
        if let Err(error) = self.start_node(me, loaded, spawner).await {
            self.end(error.to_string());
        }
    }

    /// Records a fatal error, which `failed` then returns.
    fn end(&self, why: String) {
        self.ended.send_replace(Some(why));
    }

    /// Starts the node, once its peers confirm that it has lost no acknowledged entry.
    #[dyn_future]
    pub async fn start_node(
        self: &Arc<Self>,
        me: Identity,
        loaded: LoadedNode,
        spawner: &Spawner,
    ) -> Result<(), NodeError> {
        loaded.admitted(me, &self.environment.peers, &self.reached).await?;
        let options = Options {
            identity: me,
            snapshot_after: self.snapshot_after,
            environment: Arc::clone(&self.environment),
        };

        // Start Raft. It passes the effects of each applied entry to `absorb`. `batcher` is its task that proposes queued
        // commands.
        let absorbing = Arc::clone(&self.inbox);
        let absorb = Box::new(move |effects| absorbing.absorb(effects));
        let (node, batcher) = Node::start(loaded, &self.directory, options, absorb).await?;
        spawner.spawn("raft batcher", batcher);
        let node = Arc::new(node);
        // From here on, peer requests are answered.
        self.node.send_replace(Some(Arc::clone(&node)));

        // The node that has created the cluster makes itself the first member, unless its log has a membership already.
        if me.founder {
            node.found(&self.addresses.grpc).await?;
        }

        // Start the node's background tasks.
        self.spawn_heartbeats(Arc::clone(&node), spawner);
        let candidate = Arc::clone(&node);
        let rng = Arc::clone(&self.environment.rng);
        spawner.spawn("elections", async move { candidate.run_election_timer(&*rng).await });
        let this = Arc::clone(self);
        let watched = Arc::clone(&node);
        spawner.spawn("raft failure", async move { this.end(watched.failed().await) });
        let this = Arc::clone(self);
        let broadcasting = Arc::clone(&node);
        let compacted = Arc::clone(&node);
        spawner.spawn("snapshots", async move {
            loop {
                tokio::time::sleep(COMPACT).await;
                compacted.compact().await;
            }
        });
        spawner.spawn("acknowledged indexes", async move { this.broadcast_acknowledged(broadcasting).await });
        spawner.spawn("lead", Arc::clone(self).lead(node, spawner.clone()));
        Ok(())
    }

    /// Spawns the heartbeats on the runtime of the peer connections. That has its own threads, so a busy node is not taken for a
    /// dead one.
    fn spawn_heartbeats(&self, node: Arc<Node>, spawner: &Spawner) {
        let network = self.environment.peers.runtime();
        let _entered = network.enter();
        spawner.spawn("heartbeats", async move { node.send_heartbeats().await });
    }

    /// The cluster's time in Unix milliseconds, as far as this node knows it. On a follower it is the local clock, or the time of
    /// the latest applied entry if that is later.
    pub fn time(&self) -> u64 {
        let logged = || self.node().map_or(0, |node| node.read(|state| state.clock()));
        self.leader().map_or_else(|| self.environment.clock.local().max(logged()), |leader| leader.now())
    }

    /// Runs a `Leader` each time this node is elected.
    async fn lead(self: Arc<Self>, node: Arc<Node>, spawner: Spawner) {
        loop {
            let term = node.elected().await;

            // The cluster's time must not go back, even if this node's clock is behind that of the last leader.
            self.environment.clock.at_least(node.read(|state| state.clock()));

            // Create the leader. A single node has no peers that could notice a restore of its disk. So it lists each period of
            // leadership, with the log index at its start, in the file `runs`, before any proxy can see that period. Proxies and
            // databases remember the period and index that they have seen. If the list later shows that this log has not reached
            // those, the disk was restored (`runs`). `former` has the earlier periods. `leadership` is a channel that closes when
            // `leading` is dropped, and so signals the end of this period.
            let (leading, leadership) = watch::channel(());
            let part = (Arc::clone(&node), node.proposer(term, leadership.clone()));
            let path = self.directory.path();
            let single_node = node.members().len() == 1;
            let former = if single_node { runs::load(path) } else { Vec::new() };
            let leader = Leader::new(part, Arc::clone(&self.inbox), &self.environment, leadership, former);
            // If leadership was lost meanwhile, its starting index could include another leader's entries.
            if !node.leads(term) {
                continue;
            }
            let noted = if single_node { runs::store(path, leader.reached()) } else { runs::forget(path) };
            if let Err(error) = noted {
                return self.end(format!("data_dir {}: {error}; fix the disk and restart", path.display()));
            }

            // Start its background tasks, which end when `leading` is dropped:
            //
            // * `drive` handles the effects of applied entries, and assigns phase-two tasks to proxies.
            // * `conclude` logs the proxies' reports on those tasks.
            // * `tick` logs an entry when a timeout or the end of a finished transaction's retention is due.
            // * `enlistments` logs the changes to enlisted tables, such as the retirement of idle ones.
            // * `open branches` fails the transactions that had local transactions open on a lost proxy.
            // * `liveness` watches the proxies, and the application processes that own transactions.
            // * `view leases` logs the ends of the proxies' leases.
            // * `primaries` decides which server is each database's primary.
            // * `targets` makes the calls to targets as they become due.
            // * `observe` gathers what operators see.
            // * `upgrade` upgrades the data format once all nodes run this release, and then logs `retention_mib`.
            let driven = Arc::clone(&leader);
            while_leading(&spawner, "drive", &leader, async move { driven.drive().await });
            let driven = Arc::clone(&leader);
            while_leading(&spawner, "conclude", &leader, async move { driven.propose_reports().await });
            let driven = Arc::clone(&leader);
            while_leading(&spawner, "tick", &leader, async move { driven.tick().await });
            let driven = Arc::clone(&leader);
            while_leading(
                &spawner,
                "enlistments",
                &leader,
                async move { driven.maintain_enlistments().await },
            );
            let driven = Arc::clone(&leader);
            while_leading(
                &spawner,
                "open branches",
                &leader,
                async move { driven.sweep_open_branches().await },
            );
            let driven = Arc::clone(&leader);
            while_leading(&spawner, "liveness", &leader, async move { driven.watch_liveness().await });
            let driven = Arc::clone(&leader);
            while_leading(&spawner, "view leases", &leader, async move { driven.end_view_leases().await });
            let driven = Arc::clone(&leader);
            while_leading(&spawner, "primaries", &leader, async move { driven.maintain_primaries().await });
            let driven = Arc::clone(&leader);
            while_leading(&spawner, "targets", &leader, async move { driven.call_targets().await });
            let driven = Arc::clone(&leader);
            while_leading(&spawner, "observe", &leader, async move { driven.observe().await });
            let driven = Arc::clone(&leader);
            let retention_mib = self.retention_mib;
            while_leading(&spawner, "upgrade", &leader, async move {
                driven.upgrade_when_ready().await;
                driven.log_retention(retention_mib).await;
            });

            // Serve until this node is deposed.
            tracing::info!(node = node.identity().node, term, "became leader");
            self.current_leader.send_replace(Some(leader));
            tokio::select! {
                () = node.deposed(term) => {}
                () = self.maintain_members(&node) => {}
            }
            self.current_leader.send_replace(None);
            drop(leading);
            tracing::info!(node = node.identity().node, term, "leadership lost");
        }
    }

    /// Completes a membership change that a former leader began, and updates this node's address. It then never returns, so that
    /// it does not end the `select!` in `lead`.
    async fn maintain_members(&self, node: &Node) {
        if let Err(error) = node.repair_membership(&self.addresses.grpc, self.addresses.advertised).await {
            tracing::warn!("cannot update the cluster membership: {error}");
        }
        std::future::pending().await
    }

    /// While this node leads, records the acknowledged log indexes and sends them to the other nodes.
    async fn broadcast_acknowledged(&self, node: Arc<Node>) {
        for round in 1.. {
            tokio::time::sleep(BROADCAST_INTERVAL).await;
            if let Some(reached) = node.reached() {
                self.reached.learn(&reached);
                let known = self.reached.known();
                let me = node.identity();
                let others = node.members().into_iter().filter(|member| member.node != me.node);
                // Errors are ignored: an unreachable node gets the indexes next time.
                let send = |member: Member| {
                    let request = PeerRequest::Acknowledged(known.clone());
                    let message =
                        PeerMessage { cluster: me.cluster, from: me.node, to: member.node, request };
                    async move { self.environment.peers.ask(&member.address, &message, PEER_TIMEOUT).await }
                };
                join_all(others.map(send)).await;
            }
            if round % STORE == 0 {
                self.reached.store();
            }
        }
    }

    /// Transfers leadership if possible, so that a shutdown does not cost an election timeout.
    #[dyn_future]
    pub async fn transfer_leadership(&self) {
        let Some(leader) = self.leader() else { return };
        if let Some(successor) = leader.node().successor()
            && let Err(error) = leader.transfer_leadership(successor).await
        {
            tracing::info!("leadership transfer failed; the other nodes will elect a leader: {error}");
        }
    }

    /// Stops the node and unlocks the data directory.
    #[dyn_future]
    pub async fn stop(&self) {
        self.reached.store();
        if let Some(node) = self.node() {
            node.stop().await;
        }
        self.directory.release();
    }

    /// The leader's HTTP address.
    #[dyn_future]
    pub async fn leader_http(&self) -> Result<String, PeerError> {
        let none = || PeerError::Refused("the cluster has no leader; try again".to_owned());
        let node = self.node().ok_or_else(none)?;
        let (_, address) = node.leader().ok_or_else(none)?;
        let known = || self.leader_http.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, http)) = known().as_ref().filter(|(known, _)| *known == address) {
            return Ok(http.clone());
        }
        let http = node.describe(&address).await?.http;
        *known() = Some((address, http.clone()));
        Ok(http)
    }
}

/// Spawns a task that is dropped when this leader loses its leadership.
fn while_leading(
    spawner: &Spawner,
    name: &'static str,
    leader: &LeaderRef,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let leader = Arc::clone(leader);
    spawner.spawn(name, async move {
        tokio::select! {
            () = task => {}
            () = leader.leadership_lost() => {}
        }
    });
}
