//! The real coordinators, each with a simulated clock, disk and network.

mod network;

use crate::checker::Checker;
use crate::disk::{SimulatedDisk, cut, reboot};
use crate::environment::{Env, MAX_START_SKEW_MS, while_alive};
use crate::targets::{self, Targets};
use atone_tc_server::Config;
use atone_tc_server::parts::{
    Addresses, Clock, Cluster, Drain, Environment, LeaderRef, Peers, Spawner, drain,
};
use atone_tc_server::raft::ChangeError;
use network::Network;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The log size that triggers a snapshot. It is small, so that every run takes some.
const SNAPSHOT_AFTER: u64 = 48 << 10;

/// All coordinators.
pub(crate) struct Coordinators {
    env: Arc<Env>,
    /// In memory where possible, to avoid waiting for a real disk.
    directory: TempDir,
    nodes: Vec<Machine>,
    me: OnceLock<Weak<Self>>,
    /// Inspects a node before it dies, because it may be the only node with a decision.
    checker: OnceLock<Weak<Checker>>,
    targets: OnceLock<Weak<Targets>>,
}

/// The machine of one coordinator.
#[derive(Default)]
struct Machine {
    running: Mutex<Option<Arc<Running>>>,
    /// Its clock offset, in milliseconds.
    skew: Arc<AtomicI64>,
    /// Its disk was full, so the coordinator may exit.
    may_exit: AtomicBool,
    /// The node is being removed. It exits, and does not restart with its old identity.
    leaving: AtomicBool,
    /// How often it was wiped.
    wiped: AtomicUsize,
}

/// A coordinator process.
pub(crate) struct Running {
    /// The production code.
    pub cluster: Arc<Cluster>,
    /// Cancelled when the process dies.
    pub alive: CancellationToken,
    /// Its disk.
    pub disk: Arc<SimulatedDisk>,
    end: Mutex<Option<(Drain, Spawner)>>,
}

impl Coordinators {
    /// Creates this many machines, all stopped.
    pub(crate) fn new(env: &Arc<Env>, count: usize) -> Arc<Self> {
        let memory = std::path::Path::new("/dev/shm");
        let made = tempfile::Builder::new().prefix("atone-simulation-").tempdir_in(memory);
        let directory = made.or_else(|_| tempfile::tempdir()).expect("a directory for data");
        let nodes = (0..count).map(|_| Machine::default()).collect();
        let all = Arc::new(Self {
            env: Arc::clone(env),
            directory,
            nodes,
            me: OnceLock::new(),
            checker: OnceLock::new(),
            targets: OnceLock::new(),
        });
        let _ = all.me.set(Arc::downgrade(&all));
        all
    }

    /// Sets the checker that inspects each node before it dies.
    pub(crate) fn set_checker(&self, checker: &Arc<Checker>) {
        let _ = self.checker.set(Arc::downgrade(checker));
    }

    /// Sets the targets, before any node starts.
    pub(crate) fn set_targets(&self, targets: &Arc<Targets>) {
        let _ = self.targets.set(Arc::downgrade(targets));
    }

    /// The number of machines.
    pub(crate) fn count(&self) -> usize {
        self.nodes.len()
    }

    /// The process on a machine.
    pub(crate) fn running(&self, node: usize) -> Option<Arc<Running>> {
        self.nodes[node].running.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// All running processes.
    pub(crate) fn all(&self) -> impl Iterator<Item = (usize, Arc<Running>)> + '_ {
        (0..self.nodes.len()).filter_map(|node| Some((node, self.running(node)?)))
    }

    /// The nodes that believe they are the leader.
    pub(crate) fn leaders(&self) -> impl Iterator<Item = (usize, LeaderRef)> + '_ {
        self.all().filter_map(|(node, running)| Some((node, running.cluster.leader()?)))
    }

    fn path(&self, node: usize) -> PathBuf {
        let wiped = self.nodes[node].wiped.load(Ordering::Relaxed);
        self.directory.path().join(format!("{}-{wiped}", node + 1))
    }

    /// Sets a machine's clock.
    pub(crate) fn set_clock(&self, node: usize, ahead_ms: i64) {
        self.nodes[node].skew.store(ahead_ms, Ordering::Relaxed);
    }

    fn environment(
        self: &Arc<Self>,
        node: usize,
        alive: &CancellationToken,
        disk: Arc<SimulatedDisk>,
    ) -> Environment {
        let (env, skew) = (Arc::clone(&self.env), Arc::clone(&self.nodes[node].skew));
        let has_started = std::sync::atomic::AtomicBool::new(false);
        let clock = Clock::by(move || {
            let skew = skew.load(Ordering::Relaxed);
            match has_started.swap(true, Ordering::Relaxed) {
                true => env.time().saturating_add_signed(skew),
                // Monotonic time from this start never limits the wall clock.
                false if env.has(crate::bugs::Bug::ClockFollowsStep) => u64::MAX,
                false => env.time().saturating_add_signed(skew.clamp(-MAX_START_SKEW_MS, MAX_START_SKEW_MS)),
            }
        });
        let peers = Peers::by(Network { all: Arc::downgrade(self), from: node, alive: alive.clone() });
        let rng = Arc::clone(&self.env);
        Environment {
            clock: Arc::new(clock),
            peers: Arc::new(peers),
            disk,
            rng: Arc::new(move || rng.random(0..=u64::MAX)),
        }
    }

    /// Starts a coordinator. The first node bootstraps the cluster, and the others wait to join.
    pub(crate) fn start(self: &Arc<Self>, node: usize) {
        if self.running(node).is_some() || self.nodes[node].leaving.load(Ordering::Relaxed) {
            return;
        }
        let place = Addresses {
            grpc: format!("node-{}", node + 1),
            advertised: true,
            http: format!("node-{}:http", node + 1),
        };
        let alive = CancellationToken::new();
        let disk = Arc::new(SimulatedDisk::new(Arc::clone(&self.env), alive.clone()));
        let config = Config {
            data_dir: self.path(node),
            join: node != 0 || self.nodes[node].wiped.load(Ordering::Relaxed) > 0,
            snapshot_after: SNAPSHOT_AFTER,
            ..Config::default()
        };
        let environment = self.environment(node, &alive, Arc::clone(&disk));
        let cluster = match Cluster::open(&config, place, environment) {
            Ok(cluster) => Arc::new(cluster),
            Err(error) => return self.env.violate(|| format!("node {} does not start: {error}", node + 1)),
        };
        cluster.set_targets(targets::configure(self.targets.get().expect("they are set first"), &alive));
        self.env.log(|| format!("node {} starts", node + 1));
        let (drain, spawner) = drain();
        spawner.spawn("node", Arc::clone(&cluster).run(spawner.clone()));
        let end = Mutex::new(Some((drain, spawner)));
        let running = Arc::new(Running { cluster, alive, disk, end });
        self.watch(node, Arc::clone(&running));
        *self.nodes[node].running.lock().unwrap_or_else(PoisonError::into_inner) = Some(running);
    }

    /// Restarts a process that exits. An exit is a violation unless the disk failed or the node was removed.
    fn watch(self: &Arc<Self>, node: usize, running: Arc<Running>) {
        let me = Arc::clone(self);
        tokio::spawn(async move {
            let Some(why) = while_alive(&running.alive, running.cluster.failed()).await else { return };
            // The directory name differs between runs.
            let why = why.replace(&*me.directory.path().to_string_lossy(), "");
            me.env.log(|| format!("node {} ends: {why}", node + 1));
            let machine = &me.nodes[node];
            let leaves = machine.leaving.load(Ordering::Relaxed);
            if !machine.may_exit.swap(false, Ordering::Relaxed) && !leaves {
                me.env.violate(|| format!("node {} has ended by itself: {why}", node + 1));
            }
            me.kill(node);
            sleep(reboot(&me.env)).await;
            me.start(node);
        });
    }

    /// Kills the process. Unsynced writes are lost, and its remaining tasks can no longer send anything.
    pub(crate) fn kill(&self, node: usize) {
        if let Some(checker) = self.checker.get().and_then(Weak::upgrade) {
            checker.check();
        }
        let gone = self.nodes[node].running.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(gone) = gone else { return };
        self.env.log(|| format!("node {} dies", node + 1));
        gone.alive.cancel();
        gone.cluster.directory().release();
        cut(&self.env, &self.path(node)).expect("the log can be written to");
        tokio::spawn(async move {
            let end = gone.end.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some((drain, spawner)) = end {
                drain.drain(spawner).await;
            }
            if let Some(node) = gone.cluster.node() {
                node.stop().await;
            }
        });
    }

    /// Fills a node's disk. The node must exit without acknowledging the failed write.
    pub(crate) fn fill_disk(&self, node: usize) {
        if let Some(running) = self.running(node) {
            self.nodes[node].may_exit.store(true, Ordering::Relaxed);
            running.disk.fill();
        }
    }

    /// Removes a node from the cluster, wipes its machine, and adds it as a new node.
    pub(crate) async fn replace(self: &Arc<Self>, node: usize) {
        let address = format!("node-{}", node + 1);
        let member = |leader: &LeaderRef| leader.node().members().into_iter().find(|m| m.address == address);
        let Some(member) = self.leaders().find_map(|(_, leader)| member(&leader)) else { return };
        self.nodes[node].leaving.store(true, Ordering::Relaxed);
        // Wipe the node only after a leader has confirmed the removal.
        while !self.is_removed(node, member.node).await {
            sleep(Duration::from_millis(200)).await;
        }
        self.kill(node);
        self.nodes[node].wiped.fetch_add(1, Ordering::Relaxed);
        self.nodes[node].leaving.store(false, Ordering::Relaxed);
        self.env.log(|| format!("{address} was removed, and is wiped"));
        self.start(node);
        self.add(node).await;
    }

    async fn is_removed(&self, node: usize, number: u64) -> bool {
        let Some((_, leader)) = self.leaders().find(|(leader, _)| *leader != node) else { return false };
        match leader.node().remove(number).await {
            Ok(()) => true,
            // An earlier attempt started the removal. By now it is committed or discarded.
            Err(ChangeError::Unknown(_)) => {
                let known = || leader.node().members().iter().any(|member| member.node == number);
                leader.node().linearize().await.is_ok() && !known()
            }
            Err(error) => {
                self.env.log(|| format!("node {} is not removed yet: {error}", node + 1));
                false
            }
        }
    }

    /// Transfers leadership and restarts the node, as for maintenance.
    pub(crate) async fn maintain(self: &Arc<Self>, node: usize) {
        let Some(running) = self.running(node) else { return };
        while_alive(&running.alive, running.cluster.transfer_leadership()).await;
        self.kill(node);
        self.start(node);
    }

    /// Starts all nodes and adds them to the first node's cluster.
    pub(crate) async fn form(self: &Arc<Self>, members: usize) {
        (0..members).for_each(|node| self.start(node));
        for node in 1..members {
            self.add(node).await;
        }
    }

    /// Adds a node to the cluster, retrying until it succeeds.
    pub(crate) async fn add(&self, node: usize) {
        let address = format!("node-{}", node + 1);
        loop {
            let leader = self.leaders().next();
            if let Some((_, leader)) = leader {
                let added = leader.node().add(leader.proposer(), &address).await;
                match added {
                    Ok(_) | Err(ChangeError::Already { .. }) => break,
                    Err(error) => self.env.log(|| format!("{address} has not joined yet: {error}")),
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
        self.env.log(|| format!("{address} has joined"));
    }
}
