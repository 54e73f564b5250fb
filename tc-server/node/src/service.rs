//! The gRPC services. Each proxy has one bidirectional stream, served by one task that runs its requests
//! concurrently. Answers and tasks that are ready together share a frame. `embedded` serves a proxy
//! in the same process.
//!
//! A stream begins with the proxy's *hello*. The leader then sends three kinds of message: answers to requests, *events* of the
//! feed that keeps the proxy's view of the locks up to date, and *pushed* messages such as phase-two tasks.
//!
//! The proxy's *view* is its copy of the global locks. Its *tenant* is the group of proxies whose global transactions it sees. A
//! *frame* is one gRPC message, which carries many of these messages. A *task* tells a proxy to work on a branch, for example to
//! undo it.

mod embedded;
mod event_frames;
mod outgoing;
mod stream;

use crate::cluster::Cluster;
use crate::drain::Spawner;
use crate::leader::{Delivery, LeaderRef, SharedEvent};
use crate::seata::Seata;
use atone_protocol::embedded::Hello;
use atone_protocol::feed::FeedRequest;
use atone_protocol::messages::{self, Answer, FromProxy, ToProxy};
use atone_protocol::tls::Peer;
use atone_protocol::wire::coordinator_server::Coordinator;
use atone_protocol::wire::{self, CoordinatorMessage};
use atone_protocol::{BLOCKED, LEADER, LOG, Refusal, convert};
use atone_tc_server_raft::raft::{
    ApiRequest, ApiResponse, PeerMessage, PeerReply, PeerRequest, decode, encode,
};
use futures_util::FutureExt;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures_util::stream::{FuturesUnordered, StreamExt, TryStreamExt};
use outgoing::Outgoing;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use stream::{Accepted, ProxyStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Maximum concurrent requests per stream. Beyond it, the stream is not read.
const MAX_PENDING: usize = 16_384;
/// Maximum messages in one frame.
const FRAME: usize = 512;
/// A stream ends when its proxy has not read this many events. Its next stream starts with a snapshot.
const EVENT_BACKLOG: usize = 1 << 20;
/// Frames handed to the transport and not yet written.
const FRAMES: usize = 8;
/// Timeout for the hello of a new stream.
const HELLO: Duration = Duration::from_secs(5);

/// The service for proxies.
pub struct Service {
    cluster: Arc<Cluster>,
    spawner: Spawner,
}

impl Service {
    /// A service that answers while this node leads.
    pub fn new(cluster: Arc<Cluster>, spawner: Spawner) -> Self {
        Self { cluster, spawner }
    }

    /// The leader, or an error that redirects to it.
    fn leader(&self) -> Result<LeaderRef, Status> {
        if let Some(leader) = self.cluster.leader() {
            return Ok(leader);
        }
        let mut status = Status::unavailable("this node is not the leader");
        let leader = self.cluster.node().and_then(|node| node.leader());
        // Never redirect to this node, which may not know yet that it has lost leadership.
        let me = self.cluster.identity().map(|me| me.node);
        let leader = leader.filter(|(node, _)| Some(*node) != me);
        if let Some((_, address)) = leader
            && let Ok(address) = address.parse()
        {
            status.metadata_mut().insert(LEADER, address);
        }
        Err(status)
    }
}

/// The service for other nodes. It hands forwarded HTTP requests to the `ApiHandler`, relayed requests of Seata's clients to
/// `Seata`, and all other messages to the `Cluster`. Seata is another transaction manager, whose Java clients this coordinator
/// also serves.
pub struct PeerService(Arc<Cluster>, ApiHandler, Arc<Seata>);

/// Serves a request to the HTTP API that another node has passed on.
pub type ApiHandler =
    Box<dyn Fn(ApiRequest) -> BoxFuture<'static, Result<ApiResponse, String>> + Send + Sync>;

impl PeerService {
    /// A service that answers as this node.
    pub fn new(cluster: Arc<Cluster>, api: ApiHandler, seata: Arc<Seata>) -> Self {
        Self(cluster, api, seata)
    }

    async fn answer(&self, message: PeerMessage) -> PeerReply {
        match (self.0.is_recipient_of(&message), message) {
            (true, PeerMessage { request: PeerRequest::Api(request), .. }) => {
                self.1(request).await.map_or_else(PeerReply::Refused, PeerReply::Api)
            }
            (true, PeerMessage { request: PeerRequest::Seata(request), .. }) => {
                self.2.answer_peer(&request).await.map_or_else(PeerReply::Refused, PeerReply::Seata)
            }
            // `Cluster::answer` also refuses the messages above if they were meant for another node or cluster.
            (_, message) => self.0.answer(message).await,
        }
    }

    /// Answers one encoded request.
    pub(crate) async fn ask(
        &self,
        request: Request<wire::PeerMessage>,
    ) -> Result<Response<wire::PeerMessage>, Status> {
        let reply = match decode(&request.into_inner().body) {
            Ok(message) => self.answer(message).await,
            Err(error) => PeerReply::Refused(error.to_string()),
        };
        Ok(Response::new(wire::PeerMessage { body: encode(&reply) }))
    }
}

#[tonic::async_trait]
impl Coordinator for Service {
    type SessionStream = ReceiverStream<Result<wire::ToProxy, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<wire::FromProxy>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let peer =
            Peer::of(&request).cloned().ok_or_else(|| Status::permission_denied("not authenticated"))?;
        self.open(peer, request.into_inner()).await
    }
}

/// How often a stream checks whether the cluster's list of nodes has changed.
const MEMBER_CHECK: Duration = Duration::from_secs(1);

type Inbound = Streaming<wire::FromProxy>;

impl Service {
    /// Reads and checks a proxy's hello, and starts the task that serves its stream. `peer` is the role as which the other end
    /// has authenticated.
    async fn open(
        &self,
        peer: Peer,
        mut inbound: Inbound,
    ) -> Result<Response<<Self as Coordinator>::SessionStream>, Status> {
        let leader = self.leader()?;
        let first = tokio::time::timeout(HELLO, inbound.try_next())
            .await
            .map_err(|_| Status::deadline_exceeded("no hello"))??
            .ok_or_else(|| Status::invalid_argument("no hello"))?;
        let mut messages = first.messages.into_iter();
        let hello = messages.next().ok_or_else(|| Status::invalid_argument("an empty first frame"))?;
        let invalid = |error: convert::WireError| Status::invalid_argument(error.to_string());
        let FromProxy::Hello { version, proxy, resources, tenant } =
            convert::proxy_from_wire(hello).map_err(invalid)?
        else {
            return Err(Status::invalid_argument("the first message must be a hello"));
        };
        let hello = Hello { version, proxy, resources, tenant };
        let Accepted { stream, pushed, log } = stream::accept(&self.cluster, leader, &peer, hello).await?;

        let blocked = stream
            .leader
            .node()
            .read(|state| state.blocked_rollbacks().filter(|(_, tx)| *tx.tenant == *stream.tenant).count());
        let clock = stream.leader.now();
        let (frames, outbound) = mpsc::channel(FRAMES);
        let (event_queue, events) = mpsc::channel(EVENT_BACKLOG);
        let session = Session {
            event_queue: Some(event_queue),
            events,
            outgoing: Outgoing::default(),
            members: Vec::new(),
            stream,
            pending: FuturesUnordered::new(),
            handles: HashMap::new(),
            ready: messages.collect(),
            pushed,
            frames,
        };
        self.spawner.spawn("session", session.run(inbound));

        // The response's metadata has the log position, by which the proxy notices a coordinator that has lost its data. It also
        // has the leader's clock and the number of the tenant's blocked rollbacks.
        let mut response = Response::new(ReceiverStream::new(outbound));
        if let Ok(log) = log.to_string().parse() {
            response.metadata_mut().insert(LOG, log);
        }
        response.metadata_mut().insert(atone_protocol::CLOCK, clock.into());
        response.metadata_mut().insert(BLOCKED, blocked.into());
        Ok(response)
    }
}

/// The task that serves one proxy's stream.
struct Session {
    stream: ProxyStream,
    /// The addresses of the cluster's nodes, as they were last sent to the proxy.
    members: Vec<String>,
    /// The requests that are being answered.
    pending: FuturesUnordered<Abortable<BoxFuture<'static, CoordinatorMessage>>>,
    /// Cancels pending requests, by id.
    handles: HashMap<u64, AbortHandle>,
    /// Messages that came in the hello's frame.
    ready: Vec<wire::ProxyMessage>,
    /// The messages that the leader initiates for this proxy.
    pushed: mpsc::Receiver<ToProxy>,
    /// The other end of `events`, until the proxy subscribes to the feed.
    event_queue: Option<mpsc::Sender<SharedEvent>>,
    /// The feed's events, as the leader queues them.
    events: mpsc::Receiver<SharedEvent>,
    /// The events and pushed messages that have left their queues, and wait for the next frame. It decides when that is due.
    outgoing: Outgoing,
    /// Hands finished frames to the transport. An `Err` ends the stream with that status.
    frames: mpsc::Sender<Result<wire::ToProxy, Status>>,
}

impl Session {
    /// Serves the stream until the proxy leaves, breaks the protocol or falls too far behind, or until this node stops leading.
    async fn run(mut self, mut inbound: Inbound) {
        for message in std::mem::take(&mut self.ready) {
            if self.take(message).is_err() {
                return;
            }
        }
        let mut member_check = tokio::time::interval(MEMBER_CHECK);
        loop {
            // Take in messages until an answer is ready, or `outgoing` has something to send.
            let first = tokio::select! {
                _ = member_check.tick() => {
                    if self.send_members().await.is_err() {
                        return;
                    }
                    continue;
                }
                frame = inbound.try_next(), if self.pending.len() < MAX_PENDING => {
                    let Ok(Some(frame)) = frame else { return };
                    for message in frame.messages {
                        if let Err(status) = self.take(message) {
                            let _ = self.frames.send(Err(status)).await;
                            return;
                        }
                    }
                    continue;
                }
                Some(answer) = self.pending.next() => match answer {
                    Ok(answer) => Some(answer),
                    // The request was cancelled.
                    Err(_) => continue,
                },
                () = self.outgoing.ready() => None,
                Some(message) = self.pushed.recv() => {
                    self.outgoing.add_pushed(message);
                    continue;
                }
                // `outgoing` may be holding events back, to send them as a batch. Further events then stay in their queue, and
                // `send_after_events` collects them when the batch is due.
                event = self.events.recv(), if !self.outgoing.is_batching() => {
                    // The leader drops its end when the backlog is too long.
                    let Some(event) = event else { return };
                    self.outgoing.add_event(event);
                    continue;
                }
                () = self.frames.closed() => return,
                // Close the stream. The proxy sends its state to the next leader.
                () = self.stream.leader.leadership_lost() => return,
            };
            let messages = self.gather(first).await;
            for message in &messages {
                self.handles.remove(&message.id);
            }
            if self.send_after_events(messages).await.is_err() {
                return;
            }
        }
    }

    /// Sends the feed's events so far, then the answers in `messages`, and then the pushed messages. `Err` ends the stream.
    ///
    /// The answers were given after those events, and the proxy relies on that order. For example, its view must have a branch by
    /// the time that the answer to the branch's Register arrives.
    async fn send_after_events(&mut self, mut messages: Vec<CoordinatorMessage>) -> Result<(), ()> {
        // Collect the queued events. `outgoing.take` is told whether the frame also has answers.
        let queued = (0..self.events.len()).map_while(|_| self.events.try_recv().ok());
        self.outgoing.add_to_next_frame(queued);
        let (events, pushed) = self.outgoing.take(!messages.is_empty());
        messages.extend(pushed.into_iter().map(convert::push_to_wire));

        // The leader closes the queue when an event does not fit. An answer must not follow an event that was dropped.
        if self.events.is_closed() {
            return Err(());
        }

        // The events may need several frames. The other messages go into the last one.
        let mut events = events.into_iter();
        loop {
            let mut frame = event_frames::next(&mut events);
            if events.len() == 0 {
                frame.append(&mut messages);
                return self.frames.send(Ok(self.frame(frame))).await.map_err(drop);
            }
            self.frames.send(Ok(self.frame(frame))).await.map_err(drop)?;
        }
    }

    /// Tells the proxy when the cluster's nodes have changed, so that it still finds the cluster when all configured nodes are
    /// gone.
    async fn send_members(&mut self) -> Result<(), ()> {
        let members = self.stream.leader.node().members();
        let members = Vec::from_iter(members.into_iter().map(|member| member.address));

        // Send nothing if the list is unchanged. Neither is the first list sent if it has one node, because a single node may
        // not know the address under which it is reached.
        if members == self.members || members.len() == 1 && self.members.is_empty() {
            return Ok(());
        }
        self.members.clone_from(&members);
        self.frames.send(Ok(wire::ToProxy { members, ..self.frame(Vec::new()) })).await.map_err(drop)
    }

    /// Makes a frame, which also carries the leader's applied log index and the cluster's time.
    fn frame(&self, messages: Vec<CoordinatorMessage>) -> wire::ToProxy {
        let leader = &self.stream.leader;
        wire::ToProxy { messages, applied: leader.applied(), clock_ms: leader.now(), members: Vec::new() }
    }

    /// Handles a message, in order of arrival. A request is started; anything else takes effect at once.
    fn take(&mut self, message: wire::ProxyMessage) -> Result<(), Status> {
        let id = message.id;
        let leader = &self.stream.leader;
        match convert::proxy_from_wire(message) {
            Ok(FromProxy::Request(0, _)) => return Err(Status::invalid_argument("a request without an id")),
            Ok(FromProxy::Request(id, request)) => {
                // A *lease* lets the proxy rely on its view without asking the leader. New branches then wait for that proxy's
                // acknowledgement, so `outgoing` must not hold its events back for a batch.
                if matches!(request, messages::Request::Feed(FeedRequest::Lease)) {
                    self.outgoing.note_lease_request();
                }

                // A *pipelined* begin lets the proxy go on before the begin is in the Raft log. It gets two answers under one
                // id: `Accepted` at once, and another when it is logged. `accept_begin` returns `None` for a request that needs
                // the usual path.
                if let Some(logged) = leader.accept_begin(&self.stream.tenant, &request) {
                    let accepted = std::future::ready(convert::answer_to_wire(id, Answer::Accepted));
                    let logged = logged.map(move |answer| convert::answer_to_wire(id, answer));
                    self.pending.extend([accepted.boxed(), logged.boxed()].map(|answer| abortable(answer).0));
                    return Ok(());
                }
                let answer = leader.answer_from(self.stream.id, Arc::clone(&self.stream.tenant), request);
                let answer = answer.map(move |answer| convert::answer_to_wire(id, answer));
                let (answer, handle) = abortable(answer.boxed());
                self.pending.push(answer);
                self.handles.insert(id, handle);
            }
            Ok(FromProxy::GiveUp(request)) => {
                if let Some(handle) = self.handles.remove(&request) {
                    handle.abort();
                }
            }
            Ok(FromProxy::Subscribe(subscription)) => {
                let queue = self
                    .event_queue
                    .take()
                    .ok_or_else(|| Status::invalid_argument("a second subscription"))?;
                let sink = Box::new(move |event| queue.try_send(event).is_ok());
                leader.subscribe(self.stream.id, subscription, sink, Delivery::Queued);
            }
            Ok(FromProxy::Hello { .. }) => return Err(Status::invalid_argument("a second hello")),
            Ok(report) => self.stream.report(report),
            // A malformed request fails alone. A malformed message with id 0 expects no answer, so it ends the stream.
            Err(error) if id != 0 => {
                let refusal = Answer::Refused(Refusal::Invalid(error.to_string()));
                let answer = std::future::ready(convert::answer_to_wire(id, refusal)).boxed();
                self.pending.push(abortable(answer).0);
            }
            Err(error) => return Err(Status::invalid_argument(error.to_string())),
        }
        Ok(())
    }

    /// Returns `first` and the other answers that are ready, up to one frame. Pushed messages that still fit go to `outgoing`.
    async fn gather(&mut self, first: Option<CoordinatorMessage>) -> Vec<CoordinatorMessage> {
        // `handles` still includes the request that `first` answers. If others are pending, they may be about to finish, because
        // one applied Raft entry answers many. Yield, so that they all make this frame.
        if self.handles.len() > usize::from(first.is_some()) {
            tokio::task::yield_now().await;
        }
        let mut messages = Vec::from_iter(first);
        while messages.len() < FRAME
            && let Some(Some(answer)) = self.pending.next().now_or_never()
        {
            messages.extend(answer);
        }
        for _ in messages.len()..FRAME {
            let Ok(message) = self.pushed.try_recv() else { break };
            self.outgoing.add_pushed(message);
        }
        messages
    }
}
