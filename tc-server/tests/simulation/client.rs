//! A proxy's connection to the leader: requests with retries under the same ids, tasks, and branch reports.

use crate::bugs::Bug;
use crate::checker::Checker;
use crate::coordinators::{Coordinators, Running};
use crate::environment::{Env, Place, while_alive};
use crate::view::{InFlight, ProxyView};
use atone_protocol::Xid;
use atone_protocol::feed::{FeedRequest, LEASE, Position, Subscription};
use atone_protocol::messages::{Answer, Pong, Request, Resource, ToProxy};
use atone_protocol::open_branches::{BranchEnd, OpenBranch, OpenBranches, OpenKey};
use atone_protocol::owners::Presence;
use atone_proxy_coordinator_client::view::Database;
use atone_tc_server::parts::{Delivery, LeaderRef, SessionId, SharedEvent};
use atone_tc_server::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

/// The real client's retry budget.
pub(crate) const BUDGET: Duration = Duration::from_secs(5);
/// The retry budget for decisions.
pub(crate) const DECISION: Duration = Duration::from_secs(15);
/// A partition is detected after this time.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// How long an accepted begin is sent again to new leaders.
const RESEND_ACCEPTED: Duration = Duration::from_secs(30);

/// The begins that are accepted and not known to be logged, each with the time of its acceptance.
#[derive(Default)]
struct Unlogged(Mutex<BTreeMap<Xid, (Request, Instant)>>);

impl Unlogged {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Xid, (Request, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn observe(&self, request: &Request, answer: &Answer) {
        let Request::PipelinedBegin { xid, .. } = request else { return };
        match answer {
            Answer::Accepted => {
                self.lock().entry(*xid).or_insert_with(|| (request.clone(), Instant::now()));
            }
            Answer::NotLeader(_) | Answer::Unavailable(_) => {}
            _ => drop(self.lock().remove(xid)),
        }
    }
}

/// What a new stream must be told.
#[derive(Default)]
struct Listed {
    streams: u64,
    branches: BTreeMap<OpenKey, OpenBranch>,
    /// The begins that have no answer yet.
    begins: BTreeSet<Xid>,
    owners: BTreeSet<String>,
}

/// One stream to one leader.
pub(crate) struct Stream {
    node: usize,
    running: Arc<Running>,
    leader: LeaderRef,
    id: SessionId,
    /// Cancelled when the proxy sees the stream close.
    open: CancellationToken,
    /// Cancelled when the node sees the stream close.
    noticed: CancellationToken,
    /// The arrival time of the last message in each direction, which keeps messages in order.
    last: [Mutex<Instant>; 2],
    events: Arc<InFlight>,
    view: Arc<ProxyView>,
}

/// A proxy's client for the coordinators.
pub(crate) struct CoordinatorClient {
    env: Arc<Env>,
    coordinators: Arc<Coordinators>,
    checker: Arc<Checker>,
    unlogged: Arc<Unlogged>,
    reporter: u64,
    listed: Mutex<Listed>,
    proxy: usize,
    stream: watch::Sender<Option<Arc<Stream>>>,
    pub view: Arc<ProxyView>,
}

impl CoordinatorClient {
    pub(crate) fn new(
        (env, checker): (&Arc<Env>, &Arc<Checker>),
        coordinators: &Arc<Coordinators>,
        proxy: usize,
    ) -> Self {
        let (env, coordinators) = (Arc::clone(env), Arc::clone(coordinators));
        Self {
            reporter: env.random(0..u64::MAX),
            listed: Mutex::default(),
            view: Arc::new(ProxyView::new(&env)),
            env,
            coordinators,
            checker: Arc::clone(checker),
            unlogged: Arc::default(),
            proxy,
            stream: watch::channel(None).0,
        }
    }

    /// The leader that it has a stream to.
    pub(crate) fn leader(&self) -> Option<LeaderRef> {
        self.stream.borrow().as_ref().map(|stream| Arc::clone(&stream.leader))
    }

    fn here(&self) -> Place {
        Place::Proxy(self.proxy)
    }

    /// Keeps a stream open to the leader, forever.
    pub(crate) async fn keep(&self, resources: impl Fn() -> Vec<Resource>, tasks: mpsc::Sender<ToProxy>) {
        let mut node = self.proxy;
        loop {
            let (there, running) = (Place::Node(node), self.coordinators.running(node));
            let reached = self.env.travel(self.here(), there).await;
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
        tasks: &mpsc::Sender<ToProxy>,
    ) {
        let (outbox, mut pushed) = mpsc::channel(512);
        let name = format!("proxy-{}", self.proxy);
        let id = match leader.connect(name, "".into(), atone_protocol::VERSION, resources, outbox) {
            Ok(id) => id,
            Err(why) => return self.env.violate(|| format!("proxy {} is refused: {why}", self.proxy)),
        };
        let (open, noticed) = (CancellationToken::new(), CancellationToken::new());
        let there = Place::Node(node);
        let last = [Mutex::new(Instant::now()), Mutex::new(Instant::now())];
        let stream = Arc::new(Stream {
            node,
            running,
            leader: Arc::clone(&leader),
            id,
            open,
            noticed,
            last,
            events: Arc::default(),
            view: Arc::clone(&self.view),
        });
        // The node notices a closed stream only after a delay.
        let (env, ended) = (Arc::clone(&self.env), Arc::clone(&stream));
        tokio::spawn(async move {
            ended.open.cancelled().await;
            sleep(env.ms(1..2_500)).await;
            ended.noticed.cancel();
            ended.leader.disconnect(id);
        });
        self.unlogged.lock().retain(|_, (_, accepted)| accepted.elapsed() < RESEND_ACCEPTED);
        leader.report_open_branches(id, self.list());
        let subscription = Subscription { proxy: self.reporter, stream: self.listed().streams };
        leader.subscribe(id, subscription, SharedEvent::copy_to(stream.events.sink()), Delivery::Queued);
        tokio::spawn(carry_events(Arc::clone(&self.env), self.proxy, Arc::clone(&stream)));
        for (begin, _) in self.unlogged.lock().values() {
            drop(self.request(&stream, begin.clone()));
        }
        self.stream.send_replace(Some(Arc::clone(&stream)));
        for owner in self.listed().owners.clone() {
            self.send(move |leader, id| leader.report_owner(id, owner, Presence::Announced));
        }
        let mut keep_alive = tokio::time::interval(Duration::from_millis(200));
        let mut silent: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                () = stream.running.alive.cancelled() => break,
                () = leader.leadership_lost() => break,
                said = pushed.recv() => match said {
                    Some(task @ (ToProxy::Task(_) | ToProxy::Verdict(_))) => {
                        let is_verdict = matches!(task, ToProxy::Verdict(_));
                        if !self.env.travel(there, self.here()).await || tasks.try_send(task).is_err() {
                            break;
                        }
                        if is_verdict {
                            self.view.drop_lease();
                        }
                    }
                    Some(ToProxy::Ping(number)) => {
                        if !self.env.is_cut(there, self.here()) {
                            self.send(move |leader, id| leader.report_pong(id, Pong { number, unreached: Vec::new() }));
                        }
                    }
                    Some(ToProxy::DeadlockRequest(_) | ToProxy::Sessions(_) | ToProxy::Coverage(_) | ToProxy::Outbox(_) | ToProxy::DdlNotice(..) | ToProxy::Maintainer(..)) => {}
                    None => break,
                },
                _ = keep_alive.tick() => {
                    let cut = self.env.is_cut(there, self.here()) || self.env.is_cut(self.here(), there);
                    silent = if cut { silent.or_else(|| Some(Instant::now())) } else { None };
                    if silent.is_some_and(|since| since.elapsed() > KEEP_ALIVE) {
                        break;
                    }
                }
            }
        }
        stream.open.cancel();
        self.view.end_stream();
        self.stream.send_replace(None);
    }

    /// Holds a lease on the view for most of the time, forever.
    pub(crate) async fn keep_view_lease(&self) {
        loop {
            let request = self.view.lease_request();
            if let Some(Answer::Newest(newest)) = self.call(Request::Feed(FeedRequest::Lease), LEASE).await {
                self.view.lease_granted(request, newest);
                if self.env.has(Bug::LeaseUsedAfterReturn) {
                    self.call(Request::Feed(FeedRequest::ReturnLease), LEASE).await;
                }
            }
            // Sometimes the proxy is idle, and lets it run out.
            let is_idle = self.env.with_percent(10);
            sleep(if is_idle { self.env.ms(1_000..5_000) } else { LEASE / 3 }).await;
        }
    }

    /// Looks at the view once it is current. `None` if no leader has confirmed it.
    pub(crate) async fn look<T>(&self, resource: &str, look: impl FnOnce(&Database) -> T) -> Option<T> {
        if !self.view.is_leased() {
            let question = Request::Feed(FeedRequest::Position(resource.to_owned()));
            let Answer::Newest(newest) = self.call(question, BUDGET).await? else { return None };
            if !self.view.has(newest) {
                return None;
            }
        }
        self.view.peek(resource, look)
    }

    fn listed(&self) -> MutexGuard<'_, Listed> {
        self.listed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn list(&self) -> OpenBranches {
        let mut listed = self.listed();
        listed.streams += 1;
        let branches =
            listed.branches.values().filter(|_| !self.env.has(Bug::OpenBranchForgotten)).cloned().collect();
        let begins = self.unlogged.lock().keys().chain(&listed.begins).copied().collect();
        OpenBranches { reporter: self.reporter, stream: listed.streams, branches, begins }
    }

    /// An owner's only session on this proxy begins or ends.
    pub(crate) fn report_owner(&self, owner: String, presence: Presence) {
        if presence == Presence::Announced {
            self.listed().owners.insert(owner.clone());
        } else {
            self.listed().owners.remove(&owner);
        }
        self.send(move |leader, id| leader.report_owner(id, owner, presence));
    }

    /// Returns whether a commit will wait for the branch.
    pub(crate) async fn open_branch(&self, branch: OpenBranch) -> bool {
        self.listed().branches.insert(branch.key, branch.clone());
        self.call(Request::Open(branch), BUDGET).await.is_some()
    }

    pub(crate) async fn close_branch(&self, key: OpenKey, end: BranchEnd) {
        let close = Request::Close { key, lost: end == BranchEnd::Lost };
        while end != BranchEnd::Completed && self.call(close.clone(), BUDGET).await.is_none() {}
        self.listed().branches.remove(&key);
        self.send(move |leader, _| leader.report_completed(key));
    }

    /// Sends a request to the leader, with retries. Returns `None`, an unknown outcome, when the budget is spent.
    pub(crate) async fn call(&self, request: Request, budget: Duration) -> Option<Answer> {
        let deadline = Instant::now() + budget;
        if let Request::PipelinedBegin { xid, .. } = &request {
            self.listed().begins.insert(*xid);
        }
        let mut streams = self.stream.subscribe();
        while Instant::now() < deadline {
            let stream = match timeout_at(deadline, streams.wait_for(Option::is_some)).await {
                Ok(Ok(stream)) => stream.clone()?,
                Ok(Err(_)) | Err(_) => return None,
            };
            let answer = self.request(&stream, request.clone());
            // A broken stream gives no reply. The caller notices that the stream closed.
            let asked = async {
                match answer.await {
                    Ok(answer) => answer,
                    Err(_) => std::future::pending().await,
                }
            };
            match timeout_at(deadline, while_alive(&stream.open, asked)).await {
                Ok(Some(Answer::NotLeader(_) | Answer::Unavailable(_)) | None) => {
                    sleep(Duration::from_millis(20)).await;
                }
                Ok(Some(answer)) => {
                    self.checker.begins.observe(&request, &answer, &stream.leader);
                    match &request {
                        Request::PipelinedBegin { xid, .. } => drop(self.listed().begins.remove(xid)),
                        Request::Open(branch) => self.checker.awaited.opened(branch.key, &stream.leader),
                        _ => {}
                    }
                    return Some(answer);
                }
                Err(_) => return None,
            }
        }
        None
    }

    /// Sends a request once. A message in flight arrives even if its sender dies.
    fn request(&self, stream: &Arc<Stream>, request: Request) -> oneshot::Receiver<Answer> {
        let (reply, answer) = oneshot::channel();
        let twice = !self.env.faults_stopped() && self.env.with_percent(5);
        // An Open or a Reserve counts only on the current stream, which keeps order.
        if twice && !matches!(request, Request::Open(_) | Request::Reserve(_)) {
            // A duplicate: a frame from a broken connection that is still read later.
            let (env, late, request) = (Arc::clone(&self.env), Arc::clone(stream), request.clone());
            tokio::spawn(async move {
                sleep(env.ms(1..1_500)).await;
                if late.accept_begin(&request).is_none() {
                    late.answer(request).await;
                }
            });
        }
        let (there, back) = (self.carry(stream, true), Arc::clone(stream));
        let (env, proxy, unlogged) = (Arc::clone(&self.env), self.proxy, Arc::clone(&self.unlogged));
        let checker = Arc::clone(&self.checker);
        tokio::spawn(async move {
            if !there.await {
                return;
            }
            if let Request::Commit { xid, .. } = &request {
                checker.awaited.commit_arrives(*xid, &back.leader);
            }
            let logged = back.accept_begin(&request);
            let said =
                if logged.is_some() { Some(Answer::Accepted) } else { back.answer(request.clone()).await };
            // The events that were sent before an answer arrive before it.
            let earlier_events = back.events.newest();
            if let Some(said) = said
                && carry(Arc::clone(&env), proxy, Arc::clone(&back), false).await
            {
                receive_events(&env, proxy, &back, earlier_events);
                unlogged.observe(&request, &said);
                let _ = reply.send(said);
            }
            if let Some(logged) = logged
                && let Some(said) = while_alive(&back.running.alive, logged).await
                && carry(env, proxy, back, false).await
            {
                unlogged.observe(&request, &said);
            }
        });
        answer
    }

    /// Inspects the state of a random node, leader or not.
    pub(crate) fn inspect_any_node(&self, look: impl FnOnce(&State) -> bool) -> bool {
        let count = self.coordinators.count();
        let node =
            self.coordinators.running(self.env.random(0..count)).and_then(|there| there.cluster.node());
        node.is_some_and(|node| node.read(look))
    }

    /// Closes the stream when the proxy dies.
    pub(crate) fn close(&self) {
        if let Some(stream) = self.stream.send_replace(None) {
            stream.open.cancel();
        }
    }

    /// Sends a message that has no reply.
    pub(crate) fn send(&self, what: impl FnOnce(&LeaderRef, SessionId) + Send + 'static) {
        let Some(stream) = self.stream.borrow().clone() else { return };
        let there = self.carry(&stream, true);
        tokio::spawn(async move {
            if there.await {
                what(&stream.leader, stream.id);
            }
        });
    }

    fn carry(&self, stream: &Arc<Stream>, there: bool) -> impl Future<Output = bool> + Send + 'static {
        carry(Arc::clone(&self.env), self.proxy, Arc::clone(stream), there)
    }

    /// Like `send`, with no delay.
    pub(crate) fn send_now(&self, what: impl FnOnce(&LeaderRef, SessionId)) {
        if let Some(stream) = self.stream.borrow().as_ref().filter(|s| !s.running.alive.is_cancelled()) {
            what(&stream.leader, stream.id);
        }
    }
}

/// Carries the feed's events to the proxy, until the stream ends.
async fn carry_events(env: Arc<Env>, proxy: usize, stream: Arc<Stream>) {
    while while_alive(&stream.open, stream.events.sent.notified()).await.is_some() {
        let newest = stream.events.newest();
        if env.has(Bug::AcknowledgeBeforeApplied) {
            acknowledge(&env, proxy, &stream, Position { feed: stream.events.feed(), number: newest });
        }
        // The proxy may pause for longer than its lease lasts.
        if !env.faults_stopped() && env.with_percent(10) {
            let is_long = env.with_percent(10);
            let until = Instant::now() + if is_long { env.ms(1_000..3_000) } else { env.ms(1..300) };
            if is_long && env.mix.views {
                // The answers are held back too, because each would bring the earlier events with it.
                let mut last_arrival = stream.last[0].lock().unwrap_or_else(PoisonError::into_inner);
                *last_arrival = until.max(*last_arrival);
            }
            sleep_until(until).await;
        }
        if carry(Arc::clone(&env), proxy, Arc::clone(&stream), false).await {
            receive_events(&env, proxy, &stream, newest);
        }
    }
}

/// Applies the events up to this number to the proxy's view.
fn receive_events(env: &Arc<Env>, proxy: usize, stream: &Arc<Stream>, number: u64) {
    if !stream.open.is_cancelled()
        && let Some(position) = stream.view.receive(&stream.events, number)
    {
        acknowledge(env, proxy, stream, position);
    }
}

fn acknowledge(env: &Arc<Env>, proxy: usize, stream: &Arc<Stream>, position: Position) {
    let there = carry(Arc::clone(env), proxy, Arc::clone(stream), true);
    let stream = Arc::clone(stream);
    tokio::spawn(async move {
        if there.await {
            stream.leader.acknowledge(stream.id, position);
        }
    });
}

/// Carries a message to the node or back, in order and with retransmission. Returns false if the stream closes first.
fn carry(
    env: Arc<Env>,
    proxy: usize,
    stream: Arc<Stream>,
    there: bool,
) -> impl Future<Output = bool> + Send + 'static {
    let arrives = {
        // A proxy may stall for seconds after a write, which then arrives late.
        let hangs = !env.faults_stopped() && there && env.random(0..400) == 0;
        let delay = if hangs { env.ms(1_000..8_000) } else { env.delay() };
        let mut last = stream.last[usize::from(there)].lock().unwrap_or_else(PoisonError::into_inner);
        *last = (*last + Duration::from_millis(1)).max(Instant::now() + delay);
        *last
    };
    async move {
        let (here, node) = (Place::Proxy(proxy), Place::Node(stream.node));
        let (from, to) = if there { (here, node) } else { (node, here) };
        sleep_until(arrives).await;
        while env.is_cut(from, to) && !stream.noticed.is_cancelled() {
            sleep(Duration::from_millis(50)).await;
        }
        !stream.noticed.is_cancelled() && !stream.running.alive.is_cancelled()
    }
}

impl Stream {
    /// If the leader accepts a begin before the log, returns the second reply.
    fn accept_begin(&self, request: &Request) -> Option<impl Future<Output = Answer> + use<>> {
        let is_open = !self.noticed.is_cancelled() && !self.running.alive.is_cancelled();
        is_open.then(|| self.leader.accept_begin("", request)).flatten()
    }

    /// The leader's reply, unless the leader dies or the stream closes first.
    async fn answer(&self, request: Request) -> Option<Answer> {
        let answer = while_alive(&self.noticed, self.leader.answer_from(self.id, "".into(), request));
        while_alive(&self.running.alive, answer).await.flatten()
    }
}
