//! One running Raft node: what it is asked by others, what its leader may ask of it, and its end.
//!
//! Who leads and what follows from it is `cluster`'s business; how members come and go is in `members`.

use super::TypeConfig;
use super::batcher::{Batcher, Proposal, Proposer};
use super::directory::{Directory, DirectoryError};
use super::elections::{Ear, LEASE, lags};
use super::identity::{ClusterId, Identity};
use super::letter::{Ask, Said};
use super::log_store::LogStore;
use super::machine::Machine;
use super::peers::{Network, Peers};
use super::prepared::Prepared;
use super::recover::{ANEW, LogError};
use super::snapshot::{self, SnapshotError};
use super::writer::Writer;
use crate::metrics::NodeMetrics;
use crate::outside::Outside;
use crate::state::{Effects, State};
use openraft::error::{InitializeError, RaftError};
use openraft::metrics::RaftMetrics;
use openraft::{BasicNode, Raft, ServerState, SnapshotPolicy};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};
use tokio::time::Instant;

/// A leader that has not heard from a majority for so long leads nobody: they may have another one by now.
const ALONE: Duration = Duration::from_millis(900);
const FORBEARANCE: Duration = Duration::from_millis(400);
const LOOK: Duration = Duration::from_millis(50);
const PAUSE: Duration = Duration::from_millis(10);

/// How a node is run.
pub struct Options {
    /// Whose directory it is.
    pub identity: Identity,
    /// A snapshot is made after this many bytes of log.
    pub snapshot_after: u64,
    /// Where it runs.
    pub outside: Arc<Outside>,
}

/// Why a node does not start, or cannot go on.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // The sentences are the documentation.
pub enum NodeError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("data_dir {}: the log begins behind entry {log}, but the snapshot ends before it. {mend}", path.display(), mend = ANEW)]
    Gap { path: PathBuf, log: u64 },
    #[error("{}: the first files of the log are missing. {mend}", .0.display(), mend = ANEW)]
    Incomplete(PathBuf),
    #[error("data_dir {} belongs to node {stored}, not to node {node_id}; mend node_id or data_dir", path.display())]
    OtherNode { path: PathBuf, stored: String, node_id: u64 },
    #[error(
        "this data directory is older than node {node} was: it ends at entry {here} of the log, and the node had acknowledged \
         entry {reached}. It was restored from a backup, or its disk has lost what was written. It must not take part as \
         node {node} any more: atone cluster remove {node}, empty the data directory, and add it as a new node"
    )]
    Restored { node: u64, here: u64, reached: u64 },
    #[error("{}: this node was removed from its cluster; empty the directory to use it as a new one", .0.display())]
    Removed(PathBuf),
    #[error("Raft does not start: {0}")]
    Raft(String),
}

pub(super) type Metrics = RaftMetrics<u64, BasicNode>;

/// A running node.
pub struct Node {
    /// To read what is applied.
    pub state: Arc<RwLock<State>>,
    /// How long things take here.
    pub(crate) metrics: Arc<NodeMetrics>,
    pub(super) identity: Identity,
    pub(super) raft: Raft<TypeConfig>,
    pub(super) peers: Arc<Peers>,
    /// One command at a time, or none while the lead is handed over.
    pub(super) floor: Arc<Semaphore>,
    pub(super) ear: Ear,
    proposals: mpsc::Sender<Proposal>,
    commands: Arc<AtomicU64>,
    log: LogStore,
    /// Free when no snapshot is being made.
    making: Arc<Mutex<()>>,
    snapshot_after: u64,
}

/// Bytes of log that are kept behind the snapshot for followers that are a little behind, or that are just being added.
const KEPT: usize = 64 << 20;
/// The same where there is nobody who could need it.
const KEPT_ALONE: usize = 1 << 20;

/// Who stands for election, and when, is `elections`' business. openraft sends a sign of life every one and a half heartbeats,
/// and gives up on an answer to entries after one.
fn config() -> openraft::Config {
    let lease = LEASE.as_millis() as u64;
    openraft::Config {
        cluster_name: "atone".to_owned(),
        heartbeat_interval: 250,
        enable_elect: false,
        // The lease is the longer one.
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        install_snapshot_timeout: 60_000,
        max_payload_entries: 64,
        // By bytes, not by entries: `compact` does both.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        replication_lag_threshold: 10_000,
        ..openraft::Config::default()
    }
}

impl Node {
    /// Runs what was read from `directory`. The future is the batcher, to be driven by the caller; `absorb` learns what
    /// applied entries mean.
    pub async fn start(
        mut prepared: Prepared,
        directory: &Directory,
        options: Options,
        absorb: Box<dyn Fn(Effects) + Send + Sync>,
    ) -> Result<(Self, impl Future<Output = ()> + Send + 'static), NodeError> {
        let Options { identity, snapshot_after, outside } = options;
        let (clock, peers) = (Arc::clone(&outside.clock), Arc::clone(&outside.peers));
        let path = directory.path().to_owned();
        let raft_error = |error: &dyn std::fmt::Display| NodeError::Raft(error.to_string());
        prepared.resign(identity.node);
        let (writer, jobs) = Writer::new(prepared.segments);
        let failed = |source| DirectoryError::Io { path: path.clone(), source };
        outside.disk.write(writer).map_err(failed)?;
        let covered = prepared.image.as_ref().and_then(|image| image.meta.last_log_id);
        // The machine's end of it goes with the machine: if that fails, the log learns of it.
        let (covers, covered) = watch::channel(covered.map_or(0, |id| id.index));
        let log =
            LogStore::new(prepared.recovered, jobs, covered, &path).map_err(|error| raft_error(&error))?;
        let (machine, state) = Machine::new(
            prepared.image,
            path,
            (Arc::clone(&log.applied), Arc::new(covers)),
            Arc::clone(&outside.disk),
        );
        let making = machine.making();
        let config = Arc::new(config().validate().map_err(|error| raft_error(&error))?);
        let network = Network { identity, peers: Arc::clone(&peers) };
        let raft = Raft::new(identity.node, config, network, log.clone(), machine)
            .await
            .map_err(|error| raft_error(&error))?;
        let (batcher, proposals) = Batcher::new(raft.clone(), clock, absorb);
        let (floor, commands) = (Arc::clone(&batcher.floor), Arc::clone(&batcher.commands));
        let (metrics, ear) = (Arc::default(), Ear::default());
        let node = Self {
            state,
            metrics,
            identity,
            raft,
            peers,
            floor,
            ear,
            proposals,
            commands,
            log,
            making,
            snapshot_after,
        };
        Ok((node, batcher.run()))
    }

    /// Forms a cluster of this node alone, if its log is empty.
    pub async fn found(&self, address: &str) -> Result<(), NodeError> {
        let begun = self.raft.is_initialized().await.map_err(|error| NodeError::Raft(error.to_string()))?;
        if begun {
            return Ok(());
        }
        let alone = BTreeMap::from([(self.identity.node, BasicNode::new(address))]);
        match self.raft.initialize(alone).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(NodeError::Raft(error.to_string())),
        }
    }

    /// Whose directory it runs on.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Its cluster.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Looks at the applied state.
    pub fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.state.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// To change the state as the leader of this term.
    /// Closing `office` makes void whatever it has not proposed by then.
    pub fn proposer(&self, term: u64, office: watch::Receiver<()>) -> Proposer {
        Proposer::new(term, office, self.proposals.clone(), Arc::clone(&self.metrics))
    }

    /// Commands committed through this node since it started.
    pub fn commands(&self) -> u64 {
        self.commands.load(Ordering::Relaxed)
    }

    /// The last entry that is applied here.
    pub fn applied(&self) -> u64 {
        self.log.applied.load(Ordering::Relaxed)
    }

    /// The same, if it was proposed in this term.
    pub fn applied_in(&self, term: u64) -> Option<u64> {
        let applied = self.raft.metrics().borrow().last_applied;
        applied.filter(|last| last.leader_id.term == term).map(|last| last.index)
    }

    /// Raft's own view.
    pub(super) fn metrics(&self) -> watch::Receiver<Metrics> {
        self.raft.metrics()
    }

    /// Who leads, as this node knows it, and at which address.
    pub fn leader(&self) -> Option<(u64, String)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let leader = metrics.current_leader?;
        let node = metrics.membership_config.membership().get_node(&leader)?;
        Some((leader, node.addr.clone()))
    }

    /// Waits until this node leads, has a majority behind it and has applied all of its log; its term.
    ///
    /// All, not only what a linearizable read waits for: a lone leader that is started again goes on in its old term, in which
    /// openraft knows of no later entry than the term's first and the snapshot's. What is applied behind its back would have
    /// no effect on its memory.
    pub async fn elected(&self) -> u64 {
        let mut metrics = self.raft.metrics();
        loop {
            let term = {
                let now = metrics.borrow_and_update();
                (now.state == ServerState::Leader && !alone(&now)).then_some(now.current_term)
            };
            if let Some(term) = term
                && self.linearize().await.is_ok()
                && self.leads(term)
                && self.has_applied_all()
            {
                return term;
            }
            // A linearizable read that fails tells of nothing that will happen, and is news itself: without a pause nothing else
            // would be done while the others refuse to be reached.
            tokio::time::sleep(PAUSE).await;
            let _ = tokio::time::timeout(LOOK, metrics.changed()).await;
        }
    }

    fn has_applied_all(&self) -> bool {
        let metrics = self.raft.metrics();
        let now = metrics.borrow();
        now.last_applied.map(|id| id.index) >= now.last_log_index
    }

    /// Waits until this node leads no more in this term, has lost the majority, or hangs: Raft waits for the disk, and says
    /// nothing new while it does.
    pub async fn deposed(&self, term: u64) {
        let mut metrics = self.raft.metrics();
        let mut alone_since = None;
        while self.leads(term) {
            let silent = tokio::time::timeout(ALONE, metrics.changed()).await.is_err();
            let now = metrics.borrow_and_update();
            if silent && has_others(&now) {
                return;
            }
            // Not at once: a new voter has not answered yet when it begins to count.
            let since = alone(&now).then(|| *alone_since.get_or_insert_with(Instant::now));
            if since.is_some_and(|since| since.elapsed() > FORBEARANCE) {
                return;
            }
            if since.is_none() {
                alone_since = None;
            }
        }
    }

    /// Does it believe that it leads in this term?
    pub fn leads(&self, term: u64) -> bool {
        let metrics = self.raft.metrics();
        let now = metrics.borrow();
        now.state == ServerState::Leader && now.current_term == term
    }

    /// Returns once every entry acknowledged before the call is applied here (ReadIndex; no lease).
    pub async fn linearize(&self) -> Result<(), String> {
        self.raft.ensure_linearizable().await.map(drop).map_err(|error| error.to_string())
    }

    /// Answers another node.
    pub async fn answer(&self, ask: Ask) -> Said {
        self.listen(&ask);
        match ask {
            Ask::Append(entries) => Said::Append(self.raft.append_entries(entries).await),
            Ask::Vote(vote) => {
                let said = self.raft.vote(vote.clone()).await;
                said.iter().for_each(|said| self.ear.hear(&vote, said));
                Said::Vote(said)
            }
            Ask::Snapshot(piece) => Said::Snapshot(self.raft.install_snapshot(piece).await),
            Ask::Lead => match self.raft.trigger().elect().await {
                Ok(()) => Said::Done,
                Err(error) => Said::No(error.to_string()),
            },
            Ask::Describe | Ask::Join | Ask::Leave | Ask::Reached(_) => Said::No("not Raft's".to_owned()),
        }
    }

    /// Waits until this node must stop, and says why.
    pub async fn failed(&self) -> String {
        let mut metrics = self.raft.metrics();
        match metrics.wait_for(|metrics| metrics.running_state.is_err()).await {
            Ok(now) => now.running_state.as_ref().err().map(ToString::to_string).unwrap_or_default(),
            Err(_) => "Raft has ended".to_owned(),
        }
    }

    /// Makes a snapshot if there is much log, and lets go of what it covers. A large state is not written again before a quarter as
    /// much log has come.
    pub async fn compact(&self) {
        let due = self.snapshot_after.max(snapshot::size(&self.log.directory) / 4);
        // One of a node that has just started would not cover what it still applies.
        if self.log.written.load(Ordering::Relaxed) >= due && !lags(&self.raft.metrics().borrow()) {
            self.log.written.store(0, Ordering::Relaxed);
            if let Err(error) = self.raft.trigger().snapshot().await {
                tracing::error!("no snapshot: {error}");
            }
        }
        let (covered, kept) = {
            let metrics = self.raft.metrics();
            let now = metrics.borrow();
            (
                now.snapshot.filter(|id| now.purged.is_none_or(|purged| purged.index < id.index)),
                has_others(&now),
            )
        };
        if let Some(covered) = covered
            && let Some(surplus) = self.log.surplus(if kept { KEPT } else { KEPT_ALONE })
            && let Err(error) = self.raft.trigger().purge_log(surplus.min(covered.index)).await
        {
            tracing::error!("the log is not shortened: {error}");
        }
    }

    /// Stops Raft; returns when the log's last write is durable.
    pub async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!("Raft did not stop cleanly: {error}");
        }
        self.log.close().await;
        // Whoever has the directory next is not to find another snapshot than the one he has read.
        drop(self.making.lock().await);
    }
}

/// A leader from whom the others may have turned away. One that is the only voter has nobody to hear from.
fn alone(metrics: &Metrics) -> bool {
    let heard = metrics.millis_since_quorum_ack.map(Duration::from_millis);
    has_others(metrics) && heard.is_none_or(|heard| heard > ALONE)
}

pub(super) fn has_others(metrics: &Metrics) -> bool {
    metrics.membership_config.membership().voter_ids().any(|id| id != metrics.id)
}

/// Waits until this node leads no more in this term. What is under way then may never be answered: openraft forgets who
/// waits for an entry that a snapshot has overtaken.
pub(super) async fn overthrown(raft: &Raft<TypeConfig>, term: u64) {
    let mut metrics = raft.metrics();
    let _ = metrics.wait_for(|now| now.state != ServerState::Leader || now.current_term != term).await;
}
