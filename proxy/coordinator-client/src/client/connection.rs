//! The stream to the coordinator: connecting, batching messages into frames, matching answers, reconnecting.
//!
//! A *call* is a request that expects an answer. It stays in `waiting` until it is answered, and the next stream sends it again,
//! under the same id and in the same order. A *report* is a message without an answer, and is sent once.
//!
//! Each stream starts with a *hello*, which names the proxy and its databases. A follower answers it with a redirect to the
//! leader. The leader admits the proxy, and sends the position of its Raft log. The proxy *rejects* that log if it belongs to
//! another cluster, or lacks entries that are known to exist. Such a coordinator may have forgotten locks, and is not used.
//!
//! The begin of a global transaction is *pipelined* if the leader may answer it before it has logged it. That early answer is
//! `Answer::Accepted`, and makes it an *accepted begin*. The caller then goes on, but the begin stays in `waiting`, so that a new
//! leader gets it too. The function `accepted` is unrelated: it waits for the reply to a hello.
//!
//! A *frame* is one gRPC message, which carries many calls and reports. An *embedded* coordinator runs in this process. Its
//! stream has no frames, and callers use it directly: see `super::embedded`.

use super::outgoing::Outgoing;
use super::pushed::Queues;
use super::{Client, ClientOptions, MAX_REQUEST, RetryReason, Shared};
use atone_protocol::convert::{FromCoordinator, coordinator_from_wire, proxy_to_wire};
use atone_protocol::embedded::{Embedded, Hello, OpenedStream};
use atone_protocol::log_position::LogPosition;
use atone_protocol::tls;
use atone_protocol::wire::coordinator_client::CoordinatorClient;
use atone_protocol::wire::{self, proxy_message::Body};
use atone_protocol::{CLOCK, LEADER, LOG, VERSION, Xid, failpoint};
use atone_protocol::{
    Resource,
    messages::{Answer, FromProxy},
};
use prost::Message;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};

/// The most messages that `write` takes from the queue for one frame. Frames of repeated calls have only the limit in bytes.
const FRAME_MESSAGES: usize = 256;
/// A frame takes no further message once it has this many bytes, which is well below the receiver's limit.
const FRAME_BYTES: usize = 1 << 20;
/// Frames handed to the transport and not yet written.
const FRAMES: usize = 8;
/// The timeout for connecting. It is short, because a frozen coordinator accepts connections but never answers.
const CONNECT: Duration = Duration::from_secs(1);
/// The interval of HTTP/2 pings.
const KEEP_ALIVE: Duration = Duration::from_secs(1);
/// The stream counts as broken if a ping has no answer for this long.
const ALIVE: Duration = Duration::from_millis(1_500);
/// Maximum leader redirects before the list of coordinators is tried again.
const MAX_REDIRECTS: usize = 3;
/// For this long, redirects to an unreachable node are ignored: followers may still take it for the leader.
const REDIRECT_BACKOFF: Duration = Duration::from_secs(1);
/// Pause after this proxy has rejected a coordinator's Raft log in `verify_log`.
const REJECTED_PAUSE: Duration = Duration::from_secs(2);
/// Pause after a coordinator refused a database because its name is in use.
const NAME_IN_USE_PAUSE: Duration = Duration::from_secs(15);
/// How long an accepted begin is sent again to new leaders.
const RESEND_ACCEPTED: Duration = Duration::from_secs(30);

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

/// A call that has been sent, and has no final answer yet.
struct Waiting {
    body: Body,
    caller: Caller,
}

/// The state of the task that has made a call.
enum Caller {
    /// It waits for the answer on this channel.
    Waits(oneshot::Sender<Answer>),
    /// It was told at this time that its begin is accepted, but the begin is not known to be logged.
    Accepted(Instant),
}

impl Waiting {
    /// Whether the next stream must send the call again.
    fn is_wanted(&self) -> bool {
        match &self.caller {
            Caller::Waits(reply) => !reply.is_closed(),
            Caller::Accepted(at) => at.elapsed() < RESEND_ACCEPTED,
        }
    }
}

/// The unanswered calls, by id.
type Calls = Mutex<BTreeMap<u64, Waiting>>;

pub(super) struct Connection {
    options: ClientOptions,
    /// The state that this task shares with the clients. Its signal `reconnect` asks for a new stream, because the served
    /// databases have changed, or the log must be verified again.
    shared: Arc<Shared>,
    /// The clients' end of `queue`. It is weak, because the connection ends with the last client.
    sender: mpsc::WeakSender<Outgoing>,
    queue: mpsc::Receiver<Outgoing>,
    /// Where the coordinator's own messages go, such as phase-two tasks.
    pushed: Queues,
    waiting: Calls,
    /// This proxy has had an open stream at least once.
    known: bool,
    /// This proxy has rejected a coordinator's log, and has opened no stream since.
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
    /// The coordinator's log has failed `verify_log`, for this reason.
    Rejected(String),
    /// The stream could not be opened or has failed, for this reason.
    Broken(String),
}

impl Connection {
    pub(super) fn new(
        options: ClientOptions,
        shared: Arc<Shared>,
        (sender, queue): (mpsc::WeakSender<Outgoing>, mpsc::Receiver<Outgoing>),
        pushed: Queues,
    ) -> Self {
        Self {
            options,
            shared,
            sender,
            queue,
            pushed,
            waiting: Mutex::default(),
            known: false,
            rejected: false,
        }
    }

    /// Connects and reconnects until no client is left.
    pub(super) async fn run(&mut self) {
        let mut backoff = Backoff::default();
        // The last error logged for each address.
        let mut logged = BTreeMap::new();

        // When each address has last failed.
        let mut failed = BTreeMap::new();
        loop {
            // Try each address once, and follow redirects. `learned` adds the cluster's other members, which a leader has named,
            // to the configured addresses. `taken` means that a coordinator has found a database's name in use.
            let mut hops = 0;
            let mut taken = false;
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
                // Keep the error in `trouble`, where clients can read why there is no connection. Warn once per distinct error.
                // Repeats are logged at debug level.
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

            // Pause for long if a database's name is in use. The proxies of the database that has the name may lose their streams
            // briefly, and a quick retry could then take the name from them. A proxy that has had a stream before (`known`) is
            // one of those, so it does not wait that long.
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

    /// Opens a stream to one address, and serves it until it ends. A successful opening resets `backoff` and the `logged` errors.
    async fn run_stream(
        &mut self,
        address: &str,
        backoff: &mut Backoff,
        logged: &mut BTreeMap<String, String>,
    ) -> End {
        failpoint::reach("proxy.before_connect").await;
        let opened = match self.shared.embedded.get() {
            Some(coordinator) => self.open_embedded(coordinator).await.map(Stream::Embedded),
            None => self.open_remote(address).await,
        };
        let stream = match opened {
            Ok(stream) => stream,
            Err(end) => return end,
        };
        tracing::info!(%address, "connected to the coordinator");
        *backoff = Backoff::default();
        logged.clear();
        self.known = true;
        self.rejected = false;
        let shared = Arc::clone(&self.shared);
        let _open = OpenGuard::new(&shared);

        // Tell the leader of the reservations that this proxy's sessions have already, before any request can overtake them.
        if let Stream::Remote { frames, .. } = &stream {
            let holds =
                shared.holds.for_new_stream().into_iter().map(|hold| proxy_to_wire(FromProxy::Hold(hold)));
            let messages = Vec::from_iter(holds);
            if !messages.is_empty() {
                // A reservation is advice, so its loss can cause only a retryable error.
                let _ = frames.try_send(wire::FromProxy { messages });
            }
        }

        // Exchange messages. Meanwhile keep the lock view current, which is the proxy's copy of the global locks. Also report the
        // *owners*, the application processes that have announced themselves on this proxy's sessions. A transaction rolls back
        // when its owner is gone.
        let sender = self.sender.clone();
        let client = || Some(Client { shared: Arc::clone(&shared), queue: sender.upgrade()? });
        let serve = async {
            match stream {
                Stream::Embedded(stream) => self.serve_embedded(stream).await,
                Stream::Remote { frames, inbound } => tokio::select! {
                    end = write(&mut self.queue, &self.waiting, (&frames, &shared)) => end,
                    end = read(*inbound, &self.waiting, &self.pushed, (&frames, &shared)) => end,
                    () = shared.reconnect.notified() => End::Reconnect,
                },
            }
        };
        tokio::select! {
                    biased;
                    end = serve => end,
                    // These never end by themselves.
        () = shared.owners.report(&client) => End::Reconnect,
                    () = shared.view.maintain(&client) => End::Reconnect,
                }
    }

    /// The databases for a hello, with their primaries. The `select!` discards a pending `reconnect` signal without waiting for
    /// one, because this hello already has the current list.
    async fn current_resources(&self) -> Vec<Resource> {
        tokio::select! {
            biased;
            () = self.shared.reconnect.notified() => {}
            () = std::future::ready(()) => {}
        }
        self.shared.primaries.now(tokio::time::Instant::now())
    }

    /// Opens a stream to a remote coordinator. Its first frame has the hello, this proxy's open branches (local transactions that
    /// have written under an xid), and the subscription to the lock events. The stream is open once the coordinator has admitted
    /// the proxy, and its log has passed `verify_log`.
    async fn open_remote(&self, address: &str) -> Result<Stream, End> {
        let hello = hello(&self.options.proxy, self.current_resources().await, &self.options.tenant);
        let open_branches = self.shared.open_branches.list(unanswered_begins(&self.waiting));
        let subscribe = FromProxy::Subscribe(self.shared.view.next_subscription());
        let first =
            wire::FromProxy { messages: vec![hello, proxy_to_wire(open_branches), proxy_to_wire(subscribe)] };
        let (frames, written) = mpsc::channel(FRAMES);
        frames.try_send(first).map_err(|error| End::Broken(error.to_string()))?;
        let endpoint = endpoint(address).map_err(End::Broken)?;
        let mut client = CoordinatorClient::new(tls::channel(&endpoint, self.options.tls.clone()))
            .max_decoding_message_size(4 * MAX_REQUEST)
            .max_encoding_message_size(4 * MAX_REQUEST);
        let (metadata, inbound, _) =
            accepted(client.session(ReceiverStream::new(written))).await?.into_parts();

        // The reply's metadata has the position of the leader's log, and the cluster's time. `update` takes the time 0 and the
        // empty list of members as no news.
        let text = |key| metadata.get(key)?.to_str().ok();
        if let Some(log) = text(LOG).and_then(LogPosition::read) {
            self.verify_log(log).await.map_err(End::Rejected)?;
        }
        let clock = text(CLOCK).and_then(|clock| clock.parse().ok());
        self.shared.learned.update(clock.unwrap_or_default(), Vec::new());
        Ok(Stream::Remote { frames, inbound: Box::new(inbound) })
    }

    async fn open_embedded(&self, coordinator: &Embedded) -> Result<OpenedStream, End> {
        let hello = Hello {
            version: VERSION,
            proxy: self.options.proxy.clone(),
            resources: self.current_resources().await,
            tenant: self.options.tenant.clone(),
        };
        let stream = accepted(coordinator(hello)).await?;
        self.verify_log(stream.log.clone()).await.map_err(End::Rejected)?;
        self.shared.learned.update(stream.leader.clock_ms(), Vec::new());
        Ok(stream)
    }

    /// Lets the callers use the embedded coordinator, and handles its own messages until the stream ends.
    async fn serve_embedded(&mut self, stream: OpenedStream) -> End {
        let OpenedStream { leader, mut pushed, mut closed, .. } = stream;

        // `slot` is where callers find the embedded leader. It stays locked while the closure runs, so no caller can overtake
        // these first messages.
        self.shared.slot.open(leader, |leader| {
            // An embedded coordinator has no other leader that could have accepted a begin.
            leader.report(self.shared.open_branches.list(Vec::new()));
            let subscription = self.shared.view.next_subscription();
            leader.subscribe(subscription, self.shared.view.sink());
            while let Ok(Outgoing::Report(message)) = self.queue.try_recv() {
                leader.report(message);
            }
        });
        let mut reconnect = std::pin::pin!(self.shared.reconnect.notified());
        loop {
            let report = tokio::select! {
                Some(message) = pushed.recv() => self.pushed.handle(message, &self.shared),
                // Only reports that found the queue full between two streams come this way.
                queued = self.queue.recv() => match queued {
                    Some(Outgoing::Report(message)) => Some(message),
                    // This does not occur. With an embedded coordinator, calls go through `slot` and are never queued.
                    Some(Outgoing::Call { .. }) => None,
                    None => return End::NoClient,
                },
                () = &mut closed => return End::Broken("the coordinator closed the stream".to_owned()),
                () = &mut reconnect => return End::Reconnect,
            };
            if let Some(report) = report
                && let Some(leader) = self.shared.slot.leader().as_ref()
            {
                leader.report(report);
            }
        }
    }
}

/// A stream whose hello has succeeded.
enum Stream {
    Remote { frames: mpsc::Sender<wire::FromProxy>, inbound: Box<Streaming<wire::ToProxy>> },
    Embedded(OpenedStream),
}

/// Marks the client as connected until it is dropped, which also happens after a panic.
struct OpenGuard<'s>(&'s Shared);

impl<'s> OpenGuard<'s> {
    fn new(shared: &'s Shared) -> Self {
        shared.connected.store(true, Ordering::Release);
        Self(shared)
    }
}

impl Drop for OpenGuard<'_> {
    fn drop(&mut self) {
        let shared = self.0;

        // Callers tell an election from an outage by the time since the last stream.
        *shared.disconnected_at() = tokio::time::Instant::now();
        shared.connected.store(false, Ordering::Release);

        // Note how far an embedded leader's log has come, while `slot` still has that leader. The next log is checked against
        // that position.
        shared.read_embedded_position();

        // The lock view gets no more events, so it no longer counts as current.
        shared.view.end_stream();

        // A *maintainer* is the proxy that the leader has chosen for a database's background work. Without a stream, this proxy
        // would not learn that the maintainer has failed.
        shared.primaries.forget_maintainers();

        // Calls to an embedded coordinator wait for the next stream.
        shared.slot.close();

        // Sessions wait at the tables that the leader has *closed* for DDL. Without a stream, no notice would open them again.
        shared.closed_tables.clear();
    }
}

/// Waits for the coordinator's reply to a hello.
///
/// A follower's error names the leader. `AlreadyExists` means that another database uses the name of one of this proxy's.
async fn accepted<T>(opening: impl Future<Output = Result<T, Status>>) -> Result<T, End> {
    match tokio::time::timeout(2 * CONNECT, opening).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(status)) => match status.metadata().get(LEADER).and_then(|leader| leader.to_str().ok()) {
            Some(leader) => Err(End::Redirect(leader.to_owned())),
            None if status.code() == Code::AlreadyExists => Err(End::NameInUse(tls::reason(&status))),
            None => Err(End::Broken(tls::reason(&status))),
        },
        Err(_) => Err(End::Broken("connection timed out".to_owned())),
    }
}

/// The pipelined begins that the next stream will repeat. They look new to the next leader, although other proxies may have
/// written under them already. So they are named in the list of open branches, and their commits wait for those proxies' lists
/// too.
fn unanswered_begins(waiting: &Calls) -> Vec<Xid> {
    let xid_of_begin = |call: &Waiting| {
        let Body::PipelinedBegin(begin) = &call.body else { return None };
        begin.xid.parse().ok()
    };
    locked(waiting).values().filter_map(xid_of_begin).collect()
}

/// The first message of a stream. A *tenant* is a group of proxies that sees only its own global transactions. An empty `tenant`
/// means none.
pub(super) fn hello(proxy: &str, resources: Vec<Resource>, tenant: &str) -> wire::ProxyMessage {
    let proxy = proxy.to_owned();
    let tenant = tenant.to_owned();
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
    /// Fails if this coordinator must not be used, because its log contradicts a position that this proxy or a database
    /// has recorded.
    async fn verify_log(&self, now: LogPosition) -> Result<(), String> {
        let contradicts = |before: &LogPosition| now.contradicts(before);
        if let Some(why) = self.shared.log().as_ref().and_then(contradicts) {
            return Err(why);
        }

        // The `verifier` compares the log with the positions that the databases have recorded. It runs once for each leader, and
        // again if `reverify` has cleared `verified`. A `run` is one period of leadership.
        let same = self.shared.log().as_ref().is_some_and(|before| before.run == now.run);
        if !(self.shared.verified.swap(true, Ordering::AcqRel) && same)
            && let Some(verifier) = self.shared.verifier.get()
            && let Err(why) = verifier(now.clone()).await
        {
            self.shared.verified.store(false, Ordering::Release);
            return Err(why);
        }
        *self.shared.log() = Some(now);
        Ok(())
    }
}

fn locked(calls: &Calls) -> std::sync::MutexGuard<'_, BTreeMap<u64, Waiting>> {
    calls.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends the calls that the previous stream left unanswered, and then the queue's messages in frames, until the stream ends.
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
        Outgoing::Report(message) => Some(proxy_to_wire(message)),
        Outgoing::Call { reply, .. } if reply.is_closed() => None,
        Outgoing::Call { id, body, reply } => {
            let message = wire::ProxyMessage { id, body: Some(body.clone()) };
            let mut waiting = locked(waiting);

            // Calls whose callers have given up stay in the map until they are answered. Drop them when they pile up. `CALLS` is
            // the most calls that callers can be waiting for at once.
            if waiting.len() >= 2 * super::CALLS {
                waiting.retain(|_, call| call.is_wanted());
            }
            waiting.insert(id, Waiting { body, caller: Caller::Waits(reply) });
            Some(message)
        }
    }
}

/// The calls that an earlier stream left unanswered, in frames. Only `FRAME_BYTES` limits these frames.
fn unanswered(waiting: &Calls) -> Vec<wire::FromProxy> {
    let mut waiting = locked(waiting);
    waiting.retain(|_, call| call.is_wanted());
    let mut frames = Vec::new();

    // Starting at the limit makes the first call open a frame.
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

/// Passes on the coordinator's answers, its own messages and its lock events, until the stream ends.
async fn read(
    mut inbound: Streaming<wire::ToProxy>,
    waiting: &Calls,
    pushed: &Queues,
    (frames, shared): (&mpsc::Sender<wire::FromProxy>, &Shared),
) -> End {
    loop {
        let frame = match inbound.message().await {
            Ok(Some(frame)) => frame,
            Ok(None) => return End::Broken("the coordinator closed the stream".to_owned()),
            Err(status) => return End::Broken(tls::reason(&status)),
        };

        // Each frame says how far the leader's log has come, which `verify_log` later compares with the next leader's. It may
        // also have the cluster's time and members.
        shared.note_applied(frame.applied);
        shared.learned.update(frame.clock_ms, frame.members);
        for message in frame.messages {
            match coordinator_from_wire(message) {
                Ok(FromCoordinator::Answer(id, answer)) => deliver(waiting, id, answer),
                Ok(FromCoordinator::Pushed(message)) => {
                    if let Some(reply) = pushed.handle(message, shared) {
                        // If the reply finds no room, the coordinator repeats its task, or tells the operator who has asked that
                        // this proxy did not reply.
                        let _ = frames.try_send(wire::FromProxy { messages: vec![proxy_to_wire(reply)] });
                    }
                }
                Ok(FromCoordinator::Events(events)) => {
                    events.into_iter().for_each(|event| shared.view.apply(event))
                }
                Ok(FromCoordinator::Unknown) => {}
                Err(error) => return End::Broken(error.to_string()),
            }
        }
    }
}

/// Passes an answer to its caller. An accepted begin stays until it is logged or refused.
fn deliver(waiting: &Calls, id: u64, answer: Answer) {
    let mut waiting = locked(waiting);
    let Some(Waiting { body, caller }) = waiting.remove(&id) else { return };

    // With `accepted_at`, the call goes back into `waiting` as an accepted begin. `reply` is the caller, if it still needs this
    // answer.
    let (accepted_at, reply) = match (caller, &answer) {
        (Caller::Waits(reply), Answer::Accepted) => (Some(Instant::now()), Some(reply)),
        (Caller::Waits(reply), _) => (None, Some(reply)),
        // The begin was sent again, and is still not known to be logged.
        (Caller::Accepted(at), Answer::Accepted | Answer::NotLeader(_) | Answer::Unavailable(_)) => {
            (Some(at), None)
        }
        // The begin has been logged or refused.
        (Caller::Accepted(_), _) => (None, None),
    };
    waiting.extend(accepted_at.map(|at| (id, Waiting { body, caller: Caller::Accepted(at) })));
    drop(waiting);
    if let Some(reply) = reply {
        let _ = reply.send(answer);
    }
}
