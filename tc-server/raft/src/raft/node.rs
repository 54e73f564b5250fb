//! A running Raft node: startup, leadership checks, compaction and shutdown.
//!
//! The node crate's `cluster` reacts to changes of leader, and `members` changes the membership. In this file, `Metrics` and the
//! method `metrics` are openraft's view of the node: its role, term, log and membership. The field `metrics` is for Prometheus.
//!
//! Each node takes its own snapshots, after 16 MiB of log or half of the last snapshot's size, whichever is more. That bounds the
//! replay at startup. 64 MiB of older log are kept for lagging followers.
//!
//! The *state* is what the log's entries have built: the transactions and their global locks. The leader's *memory* is what it
//! keeps beside that without logging it, such as its queues for locks and its tasks for proxies. *Effects* tell the leader what
//! an applied entry has changed, so that it can update that memory.

use super::batcher::{Batcher, Proposal, Proposer};
use super::directory::{Directory, DirectoryError};
use super::elections::{LEASE, Signals, lags};
use super::heartbeats::Heartbeats;
use super::identity::{ClusterId, Identity};
use super::log_store::LogStore;
use super::machine::{ChangedTransactions, Machine};
use super::network::Network;
use super::peers::Peers;
use super::recover::{LogError, REPLACE_NODE};
use super::snapshot::{self, SnapshotError};
use super::snapshot_transfer::IncomingSnapshot;
use super::startup::LoadedNode;
use super::writer::{WriteDeadline, Writer};
use super::{Environment, Raft, TypeConfig};
use crate::metrics::NodeMetrics;
use crate::state::{Effects, State};
use atone_protocol::{Xid, dyn_future};
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::metrics::RaftMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{BasicNode, Instant as _, ReadPolicy, ServerState, SnapshotPolicy};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::time::Instant;

/// A leader that has not heard from a majority for this long may have been replaced.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_millis(900);
/// How long a leader may lack its majority before it counts as deposed.
const QUORUM_GRACE: Duration = Duration::from_millis(400);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a node that is the only voter checks whether voters have been added. While it is alone, it can neither lose a quorum
/// nor need an election.
pub(super) const SOLE_LEADER_PAUSE: Duration = Duration::from_millis(500);
/// The shortest time between two attempts to confirm the leadership.
const PAUSE: Duration = Duration::from_millis(10);

/// The settings of a node.
pub struct Options {
    /// The ids of the cluster and of this node, as its data directory records them.
    pub identity: Identity,
    /// Bytes of log after which a snapshot is taken.
    pub snapshot_after: u64,
    /// Its clock, disk, peers and random numbers.
    pub environment: Arc<Environment>,
}

/// Why a node cannot start or continue.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The messages document the variants.
pub enum NodeError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("data_dir {}: the log starts after entry {log}, but the snapshot ends before it. {remedy}", path.display(), remedy = REPLACE_NODE)]
    Gap { path: PathBuf, log: u64 },
    #[error("{}: the first log segments are missing. {remedy}", .0.display(), remedy = REPLACE_NODE)]
    Incomplete(PathBuf),
    #[error("data_dir {} belongs to node {stored}, not to node {node_id}; fix node_id or data_dir", path.display())]
    OtherNode { path: PathBuf, stored: String, node_id: u64 },
    #[error(
        "stale data directory: its log ends at entry {here}, but node {node} had acknowledged entry \
         {reached}. It was restored from a backup, or its disk lost writes. It must not rejoin as node \
         {node}: empty the data directory, start it with join = true, and run atone cluster add, which replaces that id"
    )]
    Restored { node: u64, here: u64, reached: u64 },
    #[error("{}: this node was removed from its cluster; empty the directory to use it as a new node", .0.display())]
    Removed(PathBuf),
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

pub(super) type Metrics = RaftMetrics<TypeConfig>;

/// A running node.
pub struct Node {
    /// The applied state.
    pub state: Arc<RwLock<State>>,
    /// This node's Prometheus metrics.
    pub metrics: Arc<NodeMetrics>,
    pub(super) identity: Identity,
    pub(super) raft: Raft,
    pub(super) peers: Arc<Peers>,
    /// Each command in flight holds a permit, and a leadership transfer holds all.
    pub(super) proposal_gate: Arc<Semaphore>,
    /// What the election timer has to know of the messages that have arrived.
    pub(super) signals: Signals,
    /// The first commit index that this node has learnt since its start. It has caught up once it has applied that entry.
    pub(super) first_commit: OnceLock<u64>,
    /// Held while a node is added, which takes several membership changes.
    pub(super) adding: Mutex<()>,
    /// Atone's own heartbeats. Unlike openraft's, they wait for no other work, so that a busy node is not taken for a dead one.
    pub(super) heartbeats: Heartbeats,
    /// Tells whether the running write of the log is overdue, which stops this node's heartbeats.
    pub(super) write_deadline: Arc<WriteDeadline>,
    /// The transactions for `take_changed`.
    changed: ChangedTransactions,
    /// The queue of the batcher, the task that combines proposals into Raft commands.
    proposals: mpsc::Sender<Proposal>,
    /// The number of commands that the batcher has committed.
    commands: Arc<AtomicU64>,
    log: LogStore,
    /// Held while a snapshot is built.
    building: Arc<Mutex<()>>,
    snapshot_after: u64,
    /// The chunks of a snapshot that this node is receiving from the leader.
    pub(super) incoming_snapshot: IncomingSnapshot,
}

/// Bytes of log kept before the snapshot point, for lagging followers and new nodes.
const KEPT: usize = 64 << 20;
/// Replaces `KEPT` on a single-node cluster.
const KEPT_SINGLE_NODE: usize = 1 << 20;

/// openraft's settings. Its own election timer is off, because `elections` times them.
fn config(is_sole_voter: bool) -> openraft::Config {
    let lease = LEASE.as_millis() as u64;
    openraft::Config {
        cluster_name: "atone".to_owned(),
        heartbeat_interval: 200,
        // With this option, a restarted leader campaigns at once. It is on only for a sole voter. In a larger cluster another
        // voter can serve sooner, because the restarted node must first apply its log.
        enable_leader_restore: Some(is_sole_voter),
        enable_elect: false,
        // openraft uses the maximum as the *lease*: the time after a leader's message in which a follower refuses other
        // candidates.
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        install_snapshot_timeout: 60_000,
        max_payload_entries: 64,
        // `compact` triggers snapshots and purges by bytes, not by entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        replication_lag_threshold: 10_000,
        ..openraft::Config::default()
    }
}

impl Node {
    /// Starts a node on the data loaded from `directory`. The caller must run the returned future, which is
    /// the batcher. `absorb` receives the effects of applied entries.
    #[dyn_future]
    pub async fn start(
        loaded: LoadedNode,
        directory: &Directory,
        options: Options,
        absorb: Box<dyn Fn(Effects) + Send + Sync>,
    ) -> Result<(Self, BoxFuture<'static, ()>), NodeError> {
        let Options { identity, snapshot_after, environment } = options;
        let clock = Arc::clone(&environment.clock);
        let peers = Arc::clone(&environment.peers);
        let path = directory.path().to_owned();
        let raft_error = |error: &dyn std::fmt::Display| NodeError::Raft(error.to_string());
        let is_sole_voter = loaded.voters().len() == 1;

        // Start the log's writer, and build openraft's log store and state machine from the loaded data. `segments` are the log's
        // files, and `recovered` is their contents. `image` is the snapshot, and `covered` the index of its last entry.
        let (writer, jobs) = Writer::new(loaded.segments);
        let write_deadline = Arc::clone(&writer.deadline);
        let failed = |source| DirectoryError::Io { path: path.clone(), source };
        environment.disk.write(writer).map_err(failed)?;
        let covered = loaded.image.as_ref().and_then(|image| image.meta.last_log_id);
        let covered = covered.map_or(0, |id| id.index);
        let log =
            LogStore::new(loaded.recovered, jobs, covered, &path).map_err(|error| raft_error(&error))?;
        let (machine, state) =
            Machine::new(loaded.image, path, Arc::clone(&log.applied), Arc::clone(&environment.disk));
        let building = machine.building();
        let changed = machine.changed.clone();

        // Start Raft, and the batcher that feeds it.
        let config = Arc::new(config(is_sole_voter).validate().map_err(|error| raft_error(&error))?);
        let network = Network { identity, peers: Arc::clone(&peers) };
        let raft = Raft::new(identity.node, config, network, log.clone(), machine)
            .await
            .map_err(|error| raft_error(&error))?;
        let batcher = Batcher::new(raft.clone(), clock, absorb);
        let proposal_gate = Arc::clone(&batcher.proposal_gate);
        let commands = Arc::clone(&batcher.commands);
        let (proposals, batcher) = batcher.start();
        let metrics = Arc::default();
        let signals = Signals::default();
        let node = Self {
            state,
            metrics,
            identity,
            raft,
            peers,
            proposal_gate,
            signals,
            first_commit: OnceLock::new(),
            adding: Mutex::default(),
            heartbeats: Heartbeats::default(),
            write_deadline,
            changed,
            proposals,
            commands,
            log,
            building,
            incoming_snapshot: IncomingSnapshot::default(),
            snapshot_after,
        };
        Ok((node, batcher))
    }

    /// Founds a cluster with this node as its only member, if the log is empty.
    #[dyn_future]
    pub async fn found(&self, address: &str) -> Result<(), NodeError> {
        let begun = self.raft.is_initialized().await.map_err(|error| NodeError::Raft(error.to_string()))?;
        if begun {
            return Ok(());
        }
        let first_member = BTreeMap::from([(self.identity.node, BasicNode::new(address))]);
        match self.raft.initialize(first_member).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(NodeError::Raft(error.to_string())),
        }
    }

    /// This node's identity.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The cluster id.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Reads the applied state.
    pub fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The transactions that this node's proposals have decided or changed since the last call. If it is called inside
    /// [`Self::read`], it misses no change that the state shows there, although the effects of that change may not have arrived
    /// yet. The leader uses it to tell the proxies of released locks before it acts on their release.
    pub fn take_changed(&self) -> Vec<Xid> {
        self.changed.take()
    }

    /// The handle through which the leader of this term queues entries for the log. Closing `leadership` cancels whatever it has
    /// queued but not yet proposed.
    pub fn proposer(&self, term: u64, leadership: watch::Receiver<()>) -> Proposer {
        Proposer::new(term, leadership, self.proposals.clone(), Arc::clone(&self.metrics))
    }

    /// Commands committed through this node since it started.
    pub fn commands(&self) -> u64 {
        self.commands.load(Ordering::Relaxed)
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.log.applied.load(Ordering::Relaxed)
    }

    /// The index of the last applied entry, if that entry was proposed in this term.
    pub fn applied_in(&self, term: u64) -> Option<u64> {
        let applied = self.raft.metrics().borrow_watched().last_applied;
        applied.filter(|last| last.leader_id.term == term).map(|last| last.index)
    }

    /// openraft's metrics.
    pub(super) fn metrics(&self) -> WatchReceiverOf<TypeConfig, Metrics> {
        self.raft.metrics()
    }

    /// Whether this node has applied all that was committed when it started. Until then, a rolling restart must not stop the next node.
    pub fn has_caught_up(&self) -> bool {
        self.first_commit.get().is_some_and(|index| self.applied() >= *index)
    }

    /// The leader's id and address, as far as this node knows. It is `None` once this node takes its leader for dead and seeks
    /// votes, although openraft still names that leader.
    pub fn leader(&self) -> Option<(u64, String)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leader =
            metrics.current_leader.filter(|leader| *leader == metrics.id || !self.is_seeking_votes())?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        Some((leader, node.addr.clone()))
    }

    /// Waits until this node is the leader, is confirmed by a majority and has applied its whole log. Returns the term.
    ///
    /// The caller then builds the leader's memory from the state. A linearizable read is not enough for that. A node that has
    /// regained its majority leads again in the same term, and may have entries in flight. Those would never reach the new
    /// leader's memory, so a rollback among them would never resume.
    #[dyn_future]
    pub async fn elected(&self) -> u64 {
        let mut metrics = self.raft.metrics();
        loop {
            let term = {
                let now = metrics.borrow_and_update();
                (now.state == ServerState::Leader && !lacks_quorum(&now)).then_some(now.current_term)
            };
            if let Some(term) = term
                && self.linearize().await.is_ok()
                && self.leads(term)
                && self.has_applied_all()
            {
                // A node that leads has applied all that is committed, so it counts as caught up.
                self.first_commit.get_or_init(|| self.applied());
                return term;
            }
            // A failed linearizable read itself changes the metrics. Without a pause this would spin while
            // the peers are unreachable.
            tokio::time::sleep(PAUSE).await;
            let _ = tokio::time::timeout(POLL_INTERVAL, metrics.changed()).await;
        }
    }

    fn has_applied_all(&self) -> bool {
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        now.last_applied.map(|id| id.index) >= now.last_log_index
    }

    /// Waits until this node is no longer the leader of this term, or has lost its majority. A stuck node loses the majority too,
    /// because it stops its heartbeats. A node that is only busy stays, because its heartbeats go on.
    #[dyn_future]
    pub async fn deposed(&self, term: u64) {
        let metrics = self.raft.metrics();
        let mut no_quorum_since = None;
        while self.leads(term) {
            // The majority is missing only if it answers neither Raft's own messages nor the separate heartbeats.
            let lacks_quorum = {
                let now = metrics.borrow_watched();
                lacks_quorum(&now) && !self.heartbeats.reach_majority(&now)
            };

            // The majority must be missing for `QUORUM_GRACE`, because a new voter counts before its first reply arrives.
            let since = lacks_quorum.then(|| *no_quorum_since.get_or_insert_with(Instant::now));
            if since.is_some_and(|since| since.elapsed() > QUORUM_GRACE) {
                return;
            }
            if since.is_none() {
                no_quorum_since = None;
            }
            // The metrics change several times with each write. Only the end of the term needs a prompt look.
            let pause = if self.leads_alone() { SOLE_LEADER_PAUSE } else { POLL_INTERVAL };
            if tokio::time::timeout(pause, leadership_lost(&self.raft, term)).await.is_ok() {
                return;
            }
        }
    }

    /// Whether this node leads as the only voter.
    pub(super) fn leads_alone(&self) -> bool {
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        now.state == ServerState::Leader && !has_others(&now)
    }

    /// Whether this node believes that it leads in this term.
    pub fn leads(&self, term: u64) -> bool {
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        now.state == ServerState::Leader && now.current_term == term
    }

    /// Returns once every entry acknowledged before the call is applied here. It has a majority confirm the leadership (Raft's
    /// ReadIndex), and does not rely on a lease.
    #[dyn_future]
    pub async fn linearize(&self) -> Result<(), String> {
        self.raft
            .ensure_linearizable(ReadPolicy::ReadIndex)
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    }

    /// Waits for a fatal error and returns it.
    #[dyn_future]
    pub async fn failed(&self) -> String {
        // This channel closes when Raft stops. Unlike the full metrics, it does not change with each write.
        let _ = self.raft.server_metrics().wait_until(|_| false).await;
        let mut metrics = self.raft.metrics();
        match metrics.wait_until(|metrics| metrics.running_state.is_err()).await {
            Ok(now) => now.running_state.as_ref().err().map(ToString::to_string).unwrap_or_default(),
            Err(_) => "Raft has stopped".to_owned(),
        }
    }

    /// Takes a snapshot when the log has grown enough, and purges the entries it covers. A large state is not
    /// written again until the log has grown by half of its size.
    #[dyn_future]
    pub async fn compact(&self) {
        let due = self.snapshot_after.max(snapshot::size(&self.log.directory) / 2);

        // `written` counts the bytes of log since the last snapshot. `lags` means that many entries are still to be applied, as
        // right after a restart. A snapshot would not cover those.
        if self.log.written.load(Ordering::Relaxed) >= due && !lags(&self.raft.metrics().borrow_watched()) {
            self.log.written.store(0, Ordering::Relaxed);
            if let Err(error) = self.raft.trigger().snapshot().await {
                tracing::error!("cannot start a snapshot: {error}");
            }
        }

        // Purge what the snapshot covers, except for the newest bytes. `covered` is the snapshot's last entry, unless that is
        // purged already. `kept` says whether there are other voters, for which more is kept. `surplus` is the newest entry that
        // lies before the kept bytes.
        let (covered, kept) = {
            let metrics = self.raft.metrics();
            let now = metrics.borrow_watched();
            (
                now.snapshot.filter(|id| now.purged.is_none_or(|purged| purged.index < id.index)),
                has_others(&now),
            )
        };
        if let Some(covered) = covered
            && let Some(surplus) = self.log.surplus(if kept { KEPT } else { KEPT_SINGLE_NODE })
            && let Err(error) = self.raft.trigger().purge_log(surplus.min(covered.index)).await
        {
            tracing::error!("cannot purge the log: {error}");
        }
    }

    /// Stops Raft; returns when the log's last write is durable.
    #[dyn_future]
    pub async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!("Raft did not stop cleanly: {error}");
        }
        self.log.close().await;
        // The snapshot must not change after the next process has read it.
        drop(self.building.lock().await);
    }
}

/// Whether this leader has lost contact with the majority. A sole voter never has.
pub(super) fn lacks_quorum(metrics: &Metrics) -> bool {
    let heard = metrics.last_quorum_acked.map(|sent| sent.elapsed());
    has_others(metrics) && heard.is_none_or(|heard| heard > QUORUM_TIMEOUT)
}

/// Whether the cluster has a voter other than this node.
pub(super) fn has_others(metrics: &Metrics) -> bool {
    metrics.membership_config.membership().voter_ids().any(|id| id != metrics.id)
}

/// Waits until this node is no longer the leader of this term. A pending write then gets no reply until this node
/// hears from the next leader.
pub(super) async fn leadership_lost(raft: &Raft, term: u64) {
    // Unlike the full metrics, these do not change with each write. An error means that Raft has stopped.
    let mut server = raft.server_metrics();
    let _ =
        server.wait_until(|now| now.state != ServerState::Leader || now.vote.leader_id().term != term).await;
}
