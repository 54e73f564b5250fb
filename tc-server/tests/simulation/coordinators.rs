//! The coordinators: the real ones, each with a simulated clock, disk and network of its own.

use crate::disk::{SimulatedDisk, cut, reboot};
use crate::truth::Truth;
use crate::world::{Place, World, while_alive};
use atone_tc_server::Config;
use atone_tc_server::parts::{
    Addresses, Clock, Cluster, Drain, Environment, LeaderRef, Peers, Spawner, drain,
};
use atone_tc_server::raft::{ChangeError, PeerMessage, decode, encode};
use futures_util::FutureExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// When a run begins, in milliseconds since 1970.
pub const EPOCH: u64 = 1_800_000_000_000;
/// A snapshot is made after so much log: some are, in every run.
const SNAPSHOT_AFTER: u64 = 48 << 10;

/// All coordinators.
pub struct Coordinators {
    world: Arc<World>,
    /// In memory where that is possible: nobody waits for a real disk.
    directory: TempDir,
    nodes: Vec<Machine>,
    me: OnceLock<Weak<Self>>,
    /// Looks at a node before it dies: it may have been the only one that knew something.
    witness: OnceLock<Weak<Truth>>,
}

/// A machine for a coordinator, which runs or does not.
#[derive(Default)]
struct Machine {
    running: Mutex<Option<Arc<Running>>>,
    /// Its clock, against the others, in milliseconds.
    skew: Arc<AtomicI64>,
    /// Its disk was full: it may end by itself.
    excused: AtomicBool,
    /// It is being removed: it ends by itself, and does not start again as who it was.
    leaving: AtomicBool,
    /// How often it was wiped.
    wiped: AtomicUsize,
}

/// A coordinator's process.
pub struct Running {
    /// The real thing.
    pub cluster: Arc<Cluster>,
    /// Ends with the process.
    pub alive: CancellationToken,
    /// What it writes on.
    pub disk: Arc<SimulatedDisk>,
    end: Mutex<Option<(Drain, Spawner)>>,
}

impl Coordinators {
    /// So many machines, none of which runs.
    pub fn new(world: &Arc<World>, count: usize) -> Arc<Self> {
        let memory = std::path::Path::new("/dev/shm");
        let made = tempfile::Builder::new().prefix("atone-simulation-").tempdir_in(memory);
        let directory = made.or_else(|_| tempfile::tempdir()).expect("a directory for data");
        let nodes = (0..count).map(|_| Machine::default()).collect();
        let all = Arc::new(Self {
            world: Arc::clone(world),
            directory,
            nodes,
            me: OnceLock::new(),
            witness: OnceLock::new(),
        });
        let _ = all.me.set(Arc::downgrade(&all));
        all
    }

    /// Is shown every node before it dies.
    pub fn have_witness(&self, truth: &Arc<Truth>) {
        let _ = self.witness.set(Arc::downgrade(truth));
    }

    /// How many machines there are.
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    /// What runs on a machine.
    pub fn running(&self, node: usize) -> Option<Arc<Running>> {
        self.nodes[node].running.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// All that run.
    pub fn all(&self) -> impl Iterator<Item = (usize, Arc<Running>)> + '_ {
        (0..self.nodes.len()).filter_map(|node| Some((node, self.running(node)?)))
    }

    /// Whoever believes that he leads.
    pub fn leaders(&self) -> impl Iterator<Item = (usize, LeaderRef)> + '_ {
        self.all().filter_map(|(node, running)| Some((node, running.cluster.leader()?)))
    }

    fn path(&self, node: usize) -> PathBuf {
        let wiped = self.nodes[node].wiped.load(Ordering::Relaxed);
        self.directory.path().join(format!("{}-{wiped}", node + 1))
    }

    /// Sets a machine's clock.
    pub fn set_clock(&self, node: usize, ahead_ms: i64) {
        self.nodes[node].skew.store(ahead_ms, Ordering::Relaxed);
    }

    fn environment(
        self: &Arc<Self>,
        node: usize,
        alive: &CancellationToken,
        disk: Arc<SimulatedDisk>,
    ) -> Environment {
        let (world, skew) = (Arc::clone(&self.world), Arc::clone(&self.nodes[node].skew));
        let clock = Clock::by(move || {
            let now = EPOCH + world.age().as_millis() as u64;
            now.saturating_add_signed(skew.load(Ordering::Relaxed))
        });
        let (me, alive) = (Arc::downgrade(self), alive.clone());
        let peers = Peers::by(move |address: String, bytes: Vec<u8>| {
            let (me, alive) = (me.clone(), alive.clone());
            async move {
                let gone = || "nobody answers".to_owned();
                let all = me.upgrade().ok_or_else(gone)?;
                if alive.is_cancelled() {
                    return Err(gone());
                }
                all.post(node, &address, bytes).await.ok_or_else(gone)
            }
            .boxed()
        });
        let chance = Arc::clone(&self.world);
        Environment {
            clock: Arc::new(clock),
            peers: Arc::new(peers),
            disk,
            rng: Arc::new(move || chance.any(0..=u64::MAX)),
        }
    }

    /// A letter from one node to another, and the answer.
    async fn post(self: &Arc<Self>, from: usize, address: &str, bytes: Vec<u8>) -> Option<Vec<u8>> {
        let to = address.strip_prefix("node-")?.parse::<usize>().ok()? - 1;
        let (there, back) = ((Place::Node(from), Place::Node(to)), (Place::Node(to), Place::Node(from)));
        let rough = !self.world.is_calm();
        // It arrives once more, later, as when a connection breaks and somebody asks again.
        if rough && self.world.now_and_then(1) {
            let (me, again) = (Arc::clone(self), bytes.clone());
            tokio::spawn(async move {
                sleep(me.world.ms(1..1_500)).await;
                me.deliver(to, again).await;
            });
        }
        if !self.world.travel(there.0, there.1).await || (rough && self.world.any(0..500) == 0) {
            return None;
        }
        let said = self.deliver(to, bytes).await?;
        let lost = rough && self.world.any(0..500) == 0;
        (self.world.travel(back.0, back.1).await && !lost).then_some(said)
    }

    async fn deliver(&self, to: usize, bytes: Vec<u8>) -> Option<Vec<u8>> {
        let there = self.running(to)?;
        let letter: PeerMessage = decode(&bytes).ok()?;
        while_alive(&there.alive, there.cluster.answer(letter)).await.map(|said| encode(&said))
    }

    /// Starts a coordinator on its machine. The first begins the cluster; all others wait to be taken into it.
    pub fn start(self: &Arc<Self>, node: usize) {
        if self.running(node).is_some() || self.nodes[node].leaving.load(Ordering::Relaxed) {
            return;
        }
        let place = Addresses {
            grpc: format!("node-{}", node + 1),
            advertised: true,
            http: format!("node-{}:http", node + 1),
        };
        let alive = CancellationToken::new();
        let disk = Arc::new(SimulatedDisk::new(Arc::clone(&self.world), alive.clone()));
        let config = Config {
            data_dir: self.path(node),
            join: node != 0 || self.nodes[node].wiped.load(Ordering::Relaxed) > 0,
            snapshot_after: SNAPSHOT_AFTER,
            ..Config::default()
        };
        let environment = self.environment(node, &alive, Arc::clone(&disk));
        let cluster = match Cluster::open(&config, place, environment) {
            Ok(cluster) => Arc::new(cluster),
            Err(error) => return self.world.violate(|| format!("node {} does not start: {error}", node + 1)),
        };
        self.world.tell(|| format!("node {} starts", node + 1));
        let (drain, spawner) = drain();
        spawner.spawn("node", Arc::clone(&cluster).run(spawner.clone()));
        let end = Mutex::new(Some((drain, spawner)));
        let running = Arc::new(Running { cluster, alive, disk, end });
        self.watch(node, Arc::clone(&running));
        *self.nodes[node].running.lock().unwrap_or_else(PoisonError::into_inner) = Some(running);
    }

    /// A process that ends by itself is started again by its machine; it may only end when its disk has failed.
    fn watch(self: &Arc<Self>, node: usize, running: Arc<Running>) {
        let me = Arc::clone(self);
        tokio::spawn(async move {
            let Some(why) = while_alive(&running.alive, running.cluster.failed()).await else { return };
            // Its directory has another name in each run.
            let why = why.replace(&*me.directory.path().to_string_lossy(), "");
            me.world.tell(|| format!("node {} ends: {why}", node + 1));
            let machine = &me.nodes[node];
            let leaves = machine.leaving.load(Ordering::Relaxed);
            if !machine.excused.swap(false, Ordering::Relaxed) && !leaves {
                me.world.violate(|| format!("node {} has ended by itself: {why}", node + 1));
            }
            me.kill(node);
            sleep(reboot(&me.world)).await;
            me.start(node);
        });
    }

    /// Ends the process at this instant. What it has not synced is lost, and whatever of it is still in memory here reaches
    /// nobody any more.
    pub fn kill(&self, node: usize) {
        if let Some(truth) = self.witness.get().and_then(Weak::upgrade) {
            truth.look();
        }
        let gone = self.nodes[node].running.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(gone) = gone else { return };
        self.world.tell(|| format!("node {} dies", node + 1));
        gone.alive.cancel();
        gone.cluster.directory().release();
        cut(&self.world, &self.path(node)).expect("the log can be written to");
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

    /// Its disk is full: it must end, and say nothing wrong before.
    pub fn fill_disk(&self, node: usize) {
        if let Some(running) = self.running(node) {
            self.nodes[node].excused.store(true, Ordering::Relaxed);
            running.disk.fill();
        }
    }

    /// Takes a node out of the cluster, wipes its machine, and takes it in again, as another one.
    pub async fn replace(self: &Arc<Self>, node: usize) {
        let address = format!("node-{}", node + 1);
        let member = |leader: &LeaderRef| leader.node().members().into_iter().find(|m| m.address == address);
        let Some(member) = self.leaders().find_map(|(_, leader)| member(&leader)) else { return };
        self.nodes[node].leaving.store(true, Ordering::Relaxed);
        // Only what a leader has surely done counts: a node that was not removed must not be wiped.
        while !self.is_removed(node, member.node).await {
            sleep(Duration::from_millis(200)).await;
        }
        self.kill(node);
        self.nodes[node].wiped.fetch_add(1, Ordering::Relaxed);
        self.nodes[node].leaving.store(false, Ordering::Relaxed);
        self.world.tell(|| format!("{address} was removed, and is wiped"));
        self.start(node);
        self.add(node).await;
    }

    async fn is_removed(&self, node: usize, number: u64) -> bool {
        let Some((_, leader)) = self.leaders().find(|(leader, _)| *leader != node) else { return false };
        match leader.node().remove(number).await {
            Ok(()) => true,
            // Somebody has begun it before: by now it is committed, or was taken back.
            Err(ChangeError::Unknown(_)) => {
                let known = || leader.node().members().iter().any(|member| member.node == number);
                leader.node().linearize().await.is_ok() && !known()
            }
            Err(error) => {
                self.world.tell(|| format!("node {} is not removed yet: {error}", node + 1));
                false
            }
        }
    }

    /// Lets another lead, and restarts it, as for maintenance.
    pub async fn maintain(self: &Arc<Self>, node: usize) {
        let Some(running) = self.running(node) else { return };
        while_alive(&running.alive, running.cluster.transfer_leadership()).await;
        self.kill(node);
        self.start(node);
    }

    /// Starts them all, and has the first take the others in.
    pub async fn form(self: &Arc<Self>, members: usize) {
        (0..members).for_each(|node| self.start(node));
        for node in 1..members {
            self.add(node).await;
        }
    }

    /// Takes a node into the cluster, however often that has to be asked for.
    pub async fn add(&self, node: usize) {
        let address = format!("node-{}", node + 1);
        loop {
            let leader = self.leaders().next();
            if let Some((_, leader)) = leader {
                let added = leader.node().add(leader.proposer(), &address).await;
                match added {
                    Ok(_) | Err(ChangeError::Already { .. }) => break,
                    Err(error) => self.world.tell(|| format!("{address} is not taken in yet: {error}")),
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
        self.world.tell(|| format!("{address} is taken in"));
    }
}
