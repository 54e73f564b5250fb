//! A proxy's connection to whoever leads: requests that are asked again under the same ids, tasks, and hints.

use crate::coordinators::{Coordinators, Running};
use crate::world::{Place, World, while_alive};
use atone_protocol::Task;
use atone_protocol::messages::{Answer, Request, Resource, ToProxy};
use atone_tc_server::parts::{LeaderRef, SessionId};
use atone_tc_server::state::State;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

/// As long as the real client tries.
pub const BUDGET: Duration = Duration::from_secs(5);
/// The same for decisions.
pub const DECISION: Duration = Duration::from_secs(15);
/// Whoever is cut off notices after this.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// One stream to one leader.
pub struct Stream {
    node: usize,
    running: Arc<Running>,
    leader: LeaderRef,
    id: SessionId,
    /// Ends with the stream, as the proxy sees it.
    open: CancellationToken,
    /// Ends when the node notices.
    noticed: CancellationToken,
    /// When the last message arrives, there and back: none overtakes another.
    last: [Mutex<Instant>; 2],
}

/// A proxy's hand on the coordinators.
pub struct Line {
    world: Arc<World>,
    coordinators: Arc<Coordinators>,
    proxy: usize,
    stream: watch::Sender<Option<Arc<Stream>>>,
}

impl Line {
    pub fn new(world: &Arc<World>, coordinators: &Arc<Coordinators>, proxy: usize) -> Self {
        let (world, coordinators) = (Arc::clone(world), Arc::clone(coordinators));
        Self { world, coordinators, proxy, stream: watch::channel(None).0 }
    }

    fn here(&self) -> Place {
        Place::Proxy(self.proxy)
    }

    /// Keeps a stream to the leader, for ever.
    pub async fn keep(&self, resources: impl Fn() -> Vec<Resource>, tasks: mpsc::Sender<Task>) {
        let mut node = self.proxy;
        loop {
            let (there, running) = (Place::Node(node), self.coordinators.running(node));
            let reached = self.world.travel(self.here(), there).await;
            let leader = running.as_ref().and_then(|running| running.cluster.leader());
            if let (true, Some(running), Some(leader)) = (reached, running, leader) {
                self.serve(node, running, leader, resources(), &tasks).await;
            }
            node = (node + 1) % self.coordinators.count();
            sleep(Duration::from_millis(30)).await;
        }
    }

    async fn serve(
        &self,
        node: usize,
        running: Arc<Running>,
        leader: LeaderRef,
        resources: Vec<Resource>,
        tasks: &mpsc::Sender<Task>,
    ) {
        let (outbox, mut unasked) = mpsc::channel(512);
        let who = (format!("proxy-{}", self.proxy), "".into());
        let id = match leader.connect(who, resources, outbox) {
            Ok(id) => id,
            Err(why) => return self.world.violate(|| format!("proxy {} is refused: {why}", self.proxy)),
        };
        let (open, noticed) = (CancellationToken::new(), CancellationToken::new());
        let there = Place::Node(node);
        let last = [Mutex::new(Instant::now()), Mutex::new(Instant::now())];
        let stream = Arc::new(Stream { node, running, leader: Arc::clone(&leader), id, open, noticed, last });
        // The node notices by itself when its other end is gone, and not at once.
        let (world, ended) = (Arc::clone(&self.world), Arc::clone(&stream));
        tokio::spawn(async move {
            ended.open.cancelled().await;
            sleep(world.ms(1..2_500)).await;
            ended.noticed.cancel();
            ended.leader.disconnect(id);
        });
        self.stream.send_replace(Some(Arc::clone(&stream)));
        let mut silent: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                () = stream.running.alive.cancelled() => break,
                () = leader.leadership_lost() => break,
                said = unasked.recv() => match said {
                    Some(ToProxy::Task(task)) => {
                        if !self.world.travel(there, self.here()).await || tasks.try_send(task).is_err() {
                            break;
                        }
                    }
                    Some(ToProxy::Errand(_)) => {}
                    None => break,
                },
                () = sleep(Duration::from_millis(200)) => {
                    let cut = self.world.is_cut(there, self.here()) || self.world.is_cut(self.here(), there);
                    silent = if cut { silent.or_else(|| Some(Instant::now())) } else { None };
                    if silent.is_some_and(|since| since.elapsed() > KEEP_ALIVE) {
                        break;
                    }
                }
            }
        }
        stream.open.cancel();
        self.stream.send_replace(None);
    }

    /// Asks the leader, whoever that is, until somebody answers or the time is up; then the outcome is unknown.
    pub async fn call(&self, request: Request, budget: Duration) -> Option<Answer> {
        let deadline = Instant::now() + budget;
        let mut streams = self.stream.subscribe();
        while Instant::now() < deadline {
            let stream = match timeout_at(deadline, streams.wait_for(Option::is_some)).await {
                Ok(Ok(stream)) => stream.clone()?,
                Ok(Err(_)) | Err(_) => return None,
            };
            let asked = self.ask(&stream, request.clone());
            match timeout_at(deadline, while_alive(&stream.open, asked)).await {
                Ok(Some(Some(Answer::NotLeader(_) | Answer::Unavailable(_)))) | Ok(None | Some(None)) => {
                    sleep(Duration::from_millis(20)).await;
                }
                Ok(Some(answer)) => return answer,
                Err(_) => return None,
            }
        }
        None
    }

    /// Asks once. What is on its way arrives, whatever becomes of who has asked.
    async fn ask(&self, stream: &Arc<Stream>, request: Request) -> Option<Answer> {
        let (reply, answer) = oneshot::channel();
        let twice = !self.world.is_calm() && self.world.now_and_then(5);
        if twice {
            // A frame that was written into a connection that broke, and is read later all the same.
            let (world, late, request) = (Arc::clone(&self.world), Arc::clone(stream), request.clone());
            tokio::spawn(async move {
                sleep(world.ms(1..1_500)).await;
                late.answer(request).await;
            });
        }
        let (there, back) = (self.carry(stream, true), Arc::clone(stream));
        let (world, proxy) = (Arc::clone(&self.world), self.proxy);
        tokio::spawn(async move {
            if !there.await {
                return;
            }
            if let Some(said) = back.answer(request).await
                && carry(world, proxy, back, false).await
            {
                let _ = reply.send(said);
            }
        });
        // Nobody answers into a broken connection: the stream's end is noticed elsewhere.
        match answer.await {
            Ok(answer) => Some(answer),
            Err(_) => std::future::pending().await,
        }
    }

    /// What some node has in its memory, whether it leads or not.
    pub fn anybody(&self, look: impl FnOnce(&State) -> bool) -> bool {
        let count = self.coordinators.count();
        let node = self.coordinators.running(self.world.any(0..count)).and_then(|there| there.cluster.node());
        node.is_some_and(|node| node.read(look))
    }

    /// The proxy has died.
    pub fn close(&self) {
        if let Some(stream) = self.stream.send_replace(None) {
            stream.open.cancel();
        }
    }

    /// Says something that is not answered.
    pub fn say(&self, what: impl FnOnce(&LeaderRef, SessionId) + Send + 'static) {
        let Some(stream) = self.stream.borrow().clone() else { return };
        let there = self.carry(&stream, true);
        tokio::spawn(async move {
            if there.await {
                what(&stream.leader, stream.id);
            }
        });
    }

    fn carry(&self, stream: &Arc<Stream>, there: bool) -> impl Future<Output = bool> + Send + 'static {
        carry(Arc::clone(&self.world), self.proxy, Arc::clone(stream), there)
    }

    /// The same, and it is there at once.
    pub fn say_at_once(&self, what: impl FnOnce(&LeaderRef, SessionId)) {
        if let Some(stream) = self.stream.borrow().as_ref().filter(|s| !s.running.alive.is_cancelled()) {
            what(&stream.leader, stream.id);
        }
    }
}

/// A message of a stream on its way, to the node or back. It stands behind those before it, and what the network loses is sent
/// again; false if the stream ends before it arrives.
fn carry(
    world: Arc<World>,
    proxy: usize,
    stream: Arc<Stream>,
    there: bool,
) -> impl Future<Output = bool> + Send + 'static {
    let arrives = {
        // A proxy that hangs for seconds has written before, and what it wrote is read afterwards.
        let hangs = !world.is_calm() && there && world.any(0..400) == 0;
        let delay = if hangs { world.ms(1_000..8_000) } else { world.delay() };
        let mut last = stream.last[usize::from(there)].lock().unwrap_or_else(PoisonError::into_inner);
        *last = (*last + Duration::from_millis(1)).max(Instant::now() + delay);
        *last
    };
    async move {
        let (here, node) = (Place::Proxy(proxy), Place::Node(stream.node));
        let (from, to) = if there { (here, node) } else { (node, here) };
        sleep_until(arrives).await;
        while world.is_cut(from, to) && !stream.noticed.is_cancelled() {
            sleep(Duration::from_millis(50)).await;
        }
        !stream.noticed.is_cancelled() && !stream.running.alive.is_cancelled()
    }
}

impl Stream {
    /// The leader's answer, if it lives to give one, and if somebody still waits for it.
    async fn answer(&self, request: Request) -> Option<Answer> {
        let answer = while_alive(&self.noticed, self.leader.answer_for("", request));
        while_alive(&self.running.alive, answer).await.flatten()
    }
}
