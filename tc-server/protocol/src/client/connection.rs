//! The stream to the coordinator: connecting, batching messages into frames, matching answers, reconnecting.
//!
//! A call stays in `waiting` until it is answered. The next stream sends it again, under the same id and in
//! the same order. Reports are sent once.

use super::{ClientOptions, LogPosition, MAX_REQUEST, RetryReason, Shared};
use crate::activity::SessionRequest;
use crate::convert::{answer_from_wire, interrupt_from_wire, proxy_to_wire, query_from_wire, task_from_wire};
use crate::coverage::CoverageList;
use crate::messages::{Answer, DeadlockRequest, FromProxy, Resource, Task, TaskOutcome};
use crate::tls;
use crate::wire::coordinator_client::CoordinatorClient;
use crate::wire::{self, coordinator_message, proxy_message::Body};
use crate::{CLOCK, LEADER, LOG, VERSION};
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::{Stream, StreamExt, wrappers::ReceiverStream};
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;
use tonic::{Code, Response, Status};

/// Maximum messages and approximate maximum bytes in a frame, well below the receiver's limit.
const FRAME_MESSAGES: usize = 256;
const FRAME_BYTES: usize = 1 << 20;
/// Frames handed to the transport and not yet written.
const FRAMES: usize = 8;
/// Short, because a frozen coordinator accepts connections but never answers.
const CONNECT: Duration = Duration::from_secs(1);
const KEEP_ALIVE: Duration = Duration::from_secs(1);
const ALIVE: Duration = Duration::from_millis(1_500);
/// Maximum leader redirects before the list of coordinators is tried again.
const MAX_REDIRECTS: usize = 3;
/// For this long, redirects to an unreachable node are ignored: followers may still take it for the leader.
const REDIRECT_BACKOFF: Duration = Duration::from_secs(1);
/// Pause after a coordinator's log was rejected.
const REJECTED_PAUSE: Duration = Duration::from_secs(2);
/// Pause after a coordinator refused a database because its name is in use.
const NAME_IN_USE_PAUSE: Duration = Duration::from_secs(15);
/// How long an accepted begin is sent again to new leaders.
const RESEND_ACCEPTED: Duration = Duration::from_secs(30);

pub(super) enum Outgoing {
    /// Expects an answer. `reply` is closed when the caller stops waiting.
    Call { id: u64, body: Body, reply: oneshot::Sender<Answer> },
    /// Expects no answer.
    Report(wire::ProxyMessage),
}

/// The encoded size of a request.
pub(super) fn size(body: &Body) -> usize {
    body.encoded_len()
}

/// Doubles from 50 ms to 300 ms, with jitter. The cap is low so that proxies find a new leader quickly.
pub(super) struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(Duration::from_millis(50))
    }
}

impl Backoff {
    pub(super) fn next(&mut self) -> Duration {
        let whole = self.0;
        self.0 = (whole * 2).min(Duration::from_millis(300));
        whole.mul_f64(rand::random_range(0.5..1.0))
    }
}

struct Waiting {
    body: Body,
    caller: Caller,
}

enum Caller {
    Waits(oneshot::Sender<Answer>),
    /// It was told at this time that its begin is accepted, but the begin is not known to be logged.
    Accepted(Instant),
}

impl Waiting {
    fn is_wanted(&self) -> bool {
        match &self.caller {
            Caller::Waits(reply) => !reply.is_closed(),
            Caller::Accepted(at) => at.elapsed() < RESEND_ACCEPTED,
        }
    }
}

type Frames = Pin<Box<dyn Stream<Item = Result<wire::ToProxy, Status>> + Send>>;

/// Queues for the messages that the coordinator initiates: tasks and deadlock requests.
type Inbound = (mpsc::Sender<Task>, mpsc::Sender<DeadlockRequest>);

type Calls = Mutex<BTreeMap<u64, Waiting>>;

pub(super) struct Connection {
    options: ClientOptions,
    shared: Arc<Shared>,
    queue: mpsc::Receiver<Outgoing>,
    pushed: Inbound,
    waiting: Calls,
    /// A coordinator has accepted this proxy at least once.
    known: bool,
    /// A coordinator's log was rejected, and none has been accepted since.
    rejected: bool,
}

/// How a stream ended.
enum End {
    /// The last client is gone.
    NoClient,
    /// The node is not the leader and redirects to this address.
    Redirect(String),
    /// The stream must be reopened with a new hello.
    Reconnect,
    /// Another database uses the name of one of ours.
    NameInUse(String),
    /// The coordinator's log was rejected.
    Rejected(String),
    Broken(String),
}

impl Connection {
    pub(super) fn new(
        options: ClientOptions,
        shared: Arc<Shared>,
        queue: mpsc::Receiver<Outgoing>,
        pushed: Inbound,
    ) -> Self {
        Self { options, shared, queue, pushed, waiting: Mutex::default(), known: false, rejected: false }
    }

    /// Connects and reconnects until no client is left.
    pub(super) async fn run(&mut self) {
        // An earlier run may have panicked while it was connected.
        self.shared.connected.store(false, Ordering::Release);
        let mut backoff = Backoff::default();
        // The last error logged for each address.
        let mut logged = BTreeMap::new();
        let mut failed = BTreeMap::new();
        loop {
            let (mut hops, mut taken) = (0, false);
            let mut rest = VecDeque::from(self.shared.learned.addresses(&self.options.coordinators));
            while let Some(address) = rest.pop_front() {
                let why = match self.run_stream(&address, &mut backoff, &mut logged).await {
                    End::NoClient => return,
                    End::Reconnect => {
                        rest.push_front(address);
                        continue;
                    }
                    End::Redirect(leader) => {
                        let recently_failed =
                            failed.get(&leader).is_some_and(|at: &Instant| at.elapsed() < REDIRECT_BACKOFF);
                        if hops < MAX_REDIRECTS && !recently_failed {
                            hops += 1;
                            rest.retain(|address| *address != leader);
                            rest.push_front(leader);
                        }
                        continue;
                    }
                    End::NameInUse(why) => {
                        taken = true;
                        why
                    }
                    End::Rejected(why) => {
                        self.rejected = true;
                        why
                    }
                    End::Broken(why) => why,
                };
                failed.insert(address.clone(), Instant::now());
                // Warn once per distinct error. Repeats are logged at debug level.
                self.shared.trouble().clone_from(&why);
                if logged.get(&address) == Some(&why) {
                    tracing::debug!(%address, "no coordinator connection: {why}");
                } else {
                    tracing::warn!(%address, "no coordinator connection: {why}; retrying");
                    logged.insert(address, why);
                }
            }
            if self.queue.is_closed() && self.queue.is_empty() {
                return;
            }
            // The proxies that own the name may be disconnected briefly, and must find it free when they
            // return. A proxy that was accepted before is such an owner, so it does not wait.
            let pause = match (taken && !self.known, self.rejected) {
                (true, _) => NAME_IN_USE_PAUSE,
                (false, true) => REJECTED_PAUSE,
                (false, false) => backoff.next(),
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.shared.reconnect.notified(), if taken || self.rejected => {}
            }
        }
    }

    async fn run_stream(
        &mut self,
        address: &str,
        backoff: &mut Backoff,
        logged: &mut BTreeMap<String, String>,
    ) -> End {
        let (frames, written) = mpsc::channel(FRAMES);
        let inbound = match self.open(address, &frames, written).await {
            Ok(inbound) => inbound,
            Err(end) => return end,
        };
        tracing::info!(%address, "connected to the coordinator");
        *backoff = Backoff::default();
        logged.clear();
        self.shared.connected.store(true, Ordering::Release);
        (self.known, self.rejected) = (true, false);
        let end = tokio::select! {
            end = write(&mut self.queue, &self.waiting, (&frames, &self.shared)) => end,
            end = read(inbound, &self.waiting, &self.pushed, (&frames, &self.shared)) => end,
            () = self.shared.reconnect.notified() => End::Reconnect,
        };
        *self.shared.disconnected_at() = tokio::time::Instant::now();
        self.shared.connected.store(false, Ordering::Release);
        self.shared.closed_tables.clear();
        end
    }

    /// The stream is open once the coordinator has accepted the hello.
    async fn open(
        &self,
        address: &str,
        frames: &mpsc::Sender<wire::FromProxy>,
        written: mpsc::Receiver<wire::FromProxy>,
    ) -> Result<Frames, End> {
        let broken = |why: String| End::Broken(why);
        // This hello is current, so clear any pending request for a new one.
        tokio::select! {
            biased;
            () = self.shared.reconnect.notified() => {}
            () = std::future::ready(()) => {}
        }
        let resources = self.shared.primaries.now(tokio::time::Instant::now());
        let hello = hello(&self.options.proxy, resources, &self.options.tenant);
        let open = self.shared.open_branches.list(locked(&self.waiting).values().map(|call| &call.body));
        let hello = wire::FromProxy { messages: vec![hello, open] };
        frames.try_send(hello).map_err(|error| broken(error.to_string()))?;
        let endpoint = endpoint(address).map_err(broken)?;
        let written = ReceiverStream::new(written);
        let session = async {
            let opened: Response<Frames> = match self.shared.in_process.get() {
                Some(coordinator) => coordinator(written).await?.map(|frames| Box::pin(frames) as Frames),
                None => {
                    let mut client =
                        CoordinatorClient::new(tls::channel(&endpoint, self.options.tls.clone()))
                            .max_decoding_message_size(4 * MAX_REQUEST)
                            .max_encoding_message_size(4 * MAX_REQUEST);
                    client.session(written).await?.map(|frames| Box::pin(frames) as Frames)
                }
            };
            Ok::<_, Status>(opened)
        };
        match tokio::time::timeout(2 * CONNECT, session).await {
            Ok(Ok(response)) => {
                let (metadata, frames, _) = response.into_parts();
                let clock = metadata.get(CLOCK).and_then(|clock| clock.to_str().ok()?.parse().ok());
                if let Some(why) = self.verify_log(&metadata).await {
                    return Err(End::Rejected(why));
                }
                self.shared.learned.update(clock.unwrap_or_default(), Vec::new());
                Ok(frames)
            }
            Ok(Err(status)) => match status.metadata().get(LEADER).and_then(|leader| leader.to_str().ok()) {
                Some(leader) => Err(End::Redirect(leader.to_owned())),
                None if status.code() == Code::AlreadyExists => Err(End::NameInUse(tls::reason(&status))),
                None => Err(broken(tls::reason(&status))),
            },
            Err(_) => Err(broken("connection timed out".to_owned())),
        }
    }
}

/// The first message of a stream.
pub(super) fn hello(proxy: &str, resources: Vec<Resource>, tenant: &str) -> wire::ProxyMessage {
    let (proxy, tenant) = (proxy.to_owned(), tenant.to_owned());
    proxy_to_wire(FromProxy::Hello { version: VERSION, proxy, resources, tenant })
}

/// Connection settings for a coordinator.
pub(super) fn endpoint(address: &str) -> Result<Endpoint, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| format!("'{address}' is not host:port ({error})"))?;
    Ok(endpoint
        .connect_timeout(CONNECT)
        .tcp_nodelay(true)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20)
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(ALIVE))
}

impl Connection {
    /// Why this coordinator must not be used: its log contradicts a position that this proxy or a database
    /// has recorded.
    async fn verify_log(&self, metadata: &MetadataMap) -> Option<String> {
        let now = LogPosition::read(metadata.get(LOG)?.to_str().ok()?)?;
        let contradicts = |before: &LogPosition| now.contradicts(before);
        if let Some(why) = self.shared.log().as_ref().and_then(contradicts) {
            return Some(why);
        }
        // Each leader is verified once, unless a new check is requested meanwhile.
        let same = self.shared.log().as_ref().is_some_and(|before| before.run == now.run);
        if !(self.shared.verified.swap(true, Ordering::AcqRel) && same)
            && let Some(verifier) = self.shared.verifier.get()
            && let Err(why) = verifier(now.clone()).await
        {
            self.shared.verified.store(false, Ordering::Release);
            return Some(why);
        }
        *self.shared.log() = Some(now);
        None
    }
}

fn locked(calls: &Calls) -> std::sync::MutexGuard<'_, BTreeMap<u64, Waiting>> {
    calls.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn write(
    queue: &mut mpsc::Receiver<Outgoing>,
    waiting: &Calls,
    (frames, shared): (&mpsc::Sender<wire::FromProxy>, &Shared),
) -> End {
    let gone = || End::Broken("the stream was closed".to_owned());
    for frame in unanswered(waiting) {
        shared.count_retries(RetryReason::Lost, frame.messages.len());
        if frames.send(frame).await.is_err() {
            return gone();
        }
    }
    loop {
        let Some(first) = queue.recv().await else { return End::NoClient };
        let busy = !locked(waiting).is_empty() || !queue.is_empty();
        let mut frame = wire::FromProxy { messages: admit(first, waiting).into_iter().collect() };
        // The first of several callers wakes this task before the others have run. Yield to them and send one
        // frame. The call is already in `waiting`, so it is not lost if the stream breaks now.
        if busy {
            tokio::task::yield_now().await;
        }
        let mut bytes = frame.encoded_len();
        let mut next = queue.try_recv().ok();
        while let Some(outgoing) = next.take() {
            if let Some(message) = admit(outgoing, waiting) {
                bytes += message.encoded_len();
                frame.messages.push(message);
            }
            if frame.messages.len() < FRAME_MESSAGES && bytes < FRAME_BYTES {
                next = queue.try_recv().ok();
            }
        }
        if !frame.messages.is_empty() && frames.send(frame).await.is_err() {
            return gone();
        }
    }
}

/// Records a call as waiting and returns its message; `None` if the caller has given up.
fn admit(outgoing: Outgoing, waiting: &Calls) -> Option<wire::ProxyMessage> {
    match outgoing {
        Outgoing::Report(message) => Some(message),
        Outgoing::Call { reply, .. } if reply.is_closed() => None,
        Outgoing::Call { id, body, reply } => {
            let message = wire::ProxyMessage { id, body: Some(body.clone()) };
            let mut waiting = locked(waiting);
            if waiting.len() >= 2 * super::CALLS {
                waiting.retain(|_, call| call.is_wanted());
            }
            waiting.insert(id, Waiting { body, caller: Caller::Waits(reply) });
            Some(message)
        }
    }
}

/// The calls that an earlier stream left unanswered.
fn unanswered(waiting: &Calls) -> Vec<wire::FromProxy> {
    let mut waiting = locked(waiting);
    waiting.retain(|_, call| call.is_wanted());
    let mut frames = Vec::new();
    let mut bytes = FRAME_BYTES;
    for (id, call) in waiting.iter() {
        if bytes >= FRAME_BYTES {
            frames.push(wire::FromProxy::default());
            bytes = 0;
        }
        bytes += call.body.encoded_len();
        if let Some(frame) = frames.last_mut() {
            frame.messages.push(wire::ProxyMessage { id: *id, body: Some(call.body.clone()) });
        }
    }
    frames
}

async fn read(
    mut inbound: Frames,
    waiting: &Calls,
    (tasks, deadlock_requests): &Inbound,
    (frames, shared): (&mpsc::Sender<wire::FromProxy>, &Shared),
) -> End {
    // Dropped when the queue is full: the coordinator repeats the requests it still needs.
    let ask = |request| drop(deadlock_requests.try_send(request));
    loop {
        let frame = match inbound.try_next().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return End::Broken("the coordinator closed the stream".to_owned()),
            Err(status) => return End::Broken(tls::reason(&status)),
        };
        if let Some(log) = shared.log().as_mut() {
            log.entry = log.entry.max(frame.applied);
        }
        shared.learned.update(frame.clock_ms, frame.members);
        for message in frame.messages {
            let handled = match message.body {
                Some(coordinator_message::Body::Answer(answer)) => {
                    answer_from_wire(answer).map(|answer| deliver(waiting, message.id, answer))
                }
                Some(coordinator_message::Body::Task(task)) => {
                    task_from_wire(task).map(|task| queue_task(task, tasks, frames))
                }
                Some(coordinator_message::Body::QueryBindings(query)) => {
                    ask(query_from_wire(query));
                    Ok(())
                }
                Some(coordinator_message::Body::Interrupt(victim)) => interrupt_from_wire(victim).map(ask),
                Some(coordinator_message::Body::SessionRequest(request)) => {
                    let request = SessionRequest::from(request);
                    let sessions = shared.sessions.get().map(|handler| handler(&request)).unwrap_or_default();
                    reply(FromProxy::Sessions(request.id, sessions), frames);
                    Ok(())
                }
                Some(coordinator_message::Body::CoverageRequest(request)) => {
                    let entries = shared.coverage.get().map(|handler| handler()).unwrap_or_default();
                    reply(FromProxy::Coverage(CoverageList { request, entries }), frames);
                    Ok(())
                }
                Some(coordinator_message::Body::OutboxRequest(request)) => {
                    shared.outbox.get().inspect(|handler| handler(request.into()));
                    Ok(())
                }
                Some(coordinator_message::Body::DdlNotice(notice)) => {
                    shared.closed_tables.of(&notice.resource).set(notice.tables);
                    Ok(())
                }
                Some(coordinator_message::Body::Verdict(verdict)) => {
                    shared.primaries.judge(verdict.into());
                    Ok(())
                }
                None => Ok(()),
            };
            if let Err(error) = handled {
                return End::Broken(error.to_string());
            }
        }
    }
}

/// Passes an answer to its caller. An accepted begin stays until it is logged or refused.
fn deliver(waiting: &Calls, id: u64, answer: Answer) {
    let mut waiting = locked(waiting);
    let Some(Waiting { body, caller }) = waiting.remove(&id) else { return };
    let (accepted_at, reply) = match (caller, &answer) {
        (Caller::Waits(reply), Answer::Accepted) => (Some(Instant::now()), Some(reply)),
        (Caller::Waits(reply), _) => (None, Some(reply)),
        (Caller::Accepted(at), Answer::Accepted | Answer::NotLeader(_) | Answer::Unavailable(_)) => {
            (Some(at), None)
        }
        (Caller::Accepted(_), _) => (None, None),
    };
    waiting.extend(accepted_at.map(|at| (id, Waiting { body, caller: Caller::Accepted(at) })));
    drop(waiting);
    if let Some(reply) = reply {
        let _ = reply.send(answer);
    }
}

/// If the reply finds no room, the coordinator reports this proxy as missing.
fn reply(message: FromProxy, frames: &mpsc::Sender<wire::FromProxy>) {
    let _ = frames.try_send(wire::FromProxy { messages: vec![proxy_to_wire(message)] });
}

/// Queues a task for the proxy. A full queue must not delay the answers that follow.
fn queue_task(task: Task, tasks: &mpsc::Sender<Task>, frames: &mpsc::Sender<wire::FromProxy>) {
    if let Err(refused) = tasks.try_send(task) {
        let task = refused.into_inner().id;
        let busy = TaskOutcome::Retry("the proxy's task queue is full".to_owned());
        let report = proxy_to_wire(FromProxy::Report { task, outcome: busy, primary: String::new() });
        let _ = frames.try_send(wire::FromProxy { messages: vec![report] });
    }
}
