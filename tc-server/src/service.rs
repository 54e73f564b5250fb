//! The gRPC services. Each proxy has one bidirectional stream, served by one task that runs its requests
//! concurrently. Answers and tasks that are ready together share a frame.

use crate::cluster::Cluster;
use crate::drain::Spawner;
use crate::leader::{LeaderRef, SessionId};
use crate::raft::{ApiRequest, ApiResponse, PeerMessage, PeerReply, PeerRequest, decode, encode};
use crate::seata::Seata;
use crate::state::{FAILED_WRITES_FORMAT, FIRST_UPGRADE, TOPOLOGY_FORMAT};
use atone_protocol::client::InProcess;
use atone_protocol::messages::{Answer, FromProxy, ToProxy};
use atone_protocol::tls::Peer;
use atone_protocol::wire::coordinator_server::Coordinator;
use atone_protocol::wire::peers_server::Peers;
use atone_protocol::wire::{self, CoordinatorMessage};
use atone_protocol::{
    BLOCKED, LEADER, LOG, OLDEST, Refusal, SIGNED_UNDO, VERDICTS, VERSION, WRITE_REPORTS, convert,
};
use futures_util::FutureExt;
use futures_util::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures_util::stream::{BoxStream, FuturesUnordered, StreamExt, TryStreamExt};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Maximum concurrent requests per stream. Beyond it, the stream is not read.
const MAX_PENDING: usize = 16_384;
/// Maximum messages in one frame.
const FRAME: usize = 512;
/// Frames handed to the transport and not yet written.
const FRAMES: usize = 8;
/// Capacity of a stream's queue of tasks and deadlock requests.
const OUTBOX: usize = 512;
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

/// The service for other nodes.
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
            (_, message) => self.0.answer(message).await,
        }
    }
}

#[tonic::async_trait]
impl Peers for PeerService {
    async fn ask(&self, request: Request<wire::PeerMessage>) -> Result<Response<wire::PeerMessage>, Status> {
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
        self.open(peer, request.into_inner().boxed()).await
    }
}

/// How often a stream looks for changed members.
const MEMBER_CHECK: Duration = Duration::from_secs(1);

type Inbound = BoxStream<'static, Result<wire::FromProxy, Status>>;

impl Service {
    /// Opens streams for a proxy in this process, while this service exists.
    pub fn in_process(self: &Arc<Self>) -> InProcess {
        let service = Arc::downgrade(self);
        Arc::new(move |frames| {
            let service = service.upgrade().ok_or_else(|| Status::unavailable("the coordinator has stopped"));
            async move { service?.open(Peer::Anonymous, frames.map(Ok).boxed()).await }.boxed()
        })
    }

    async fn open(
        &self,
        peer: Peer,
        mut inbound: Inbound,
    ) -> Result<Response<<Self as Coordinator>::SessionStream>, Status> {
        let leader = self.leader()?;
        let predecessors = crate::raft::predecessors(self.cluster.directory().path());
        let log = atone_protocol::client::LogPosition { predecessors, ..leader.reached() }.to_string();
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
        if let Some(why) = unsupported_version(version) {
            tracing::error!(proxy, "proxy refused: {why}");
            return Err(Status::failed_precondition(why));
        }
        let format = match version {
            WRITE_REPORTS.. => FAILED_WRITES_FORMAT,
            VERDICTS.. => TOPOLOGY_FORMAT,
            _ => FIRST_UPGRADE,
        };
        if version >= SIGNED_UNDO
            && let Err(why) = leader.require_format(format).await
        {
            tracing::warn!(proxy, "proxy refused: {why}");
            return Err(Status::unavailable(why));
        }
        if let Some(resource) = resources.iter().find(|resource| resource.lineage.is_none()) {
            return Err(Status::invalid_argument(format!("resource '{}' has no lineage", resource.name)));
        }
        let tenant: Arc<str> = peer.effective_tenant(&tenant).map_err(Status::permission_denied)?.into();
        let (frames, outbound) = mpsc::channel(FRAMES);
        let (outbox, pushed) = mpsc::channel(OUTBOX);
        let names: Vec<_> = resources.iter().map(|resource| resource.name.as_str()).collect();
        let names = names.join(", ");
        let id = match leader.connect((proxy.clone(), Arc::clone(&tenant), version), resources, outbox) {
            Ok(id) => id,
            Err(why) => {
                tracing::error!(proxy, "proxy refused: {why}");
                return Err(Status::already_exists(why));
            }
        };
        tracing::info!(proxy, resources = names, tenant = &*tenant, "proxy connected");
        let blocked = leader
            .node()
            .read(|state| state.blocked_rollbacks().filter(|(_, tx)| *tx.tenant == *tenant).count());
        let clock = leader.now();
        let session = Session {
            members: Vec::new(),
            connected: Connected { leader, id, proxy },
            tenant,
            pending: FuturesUnordered::new(),
            handles: HashMap::new(),
            ready: messages.collect(),
            pushed,
            frames,
        };
        self.spawner.spawn("session", session.run(inbound));
        let mut response = Response::new(ReceiverStream::new(outbound));
        if let Ok(log) = log.parse() {
            response.metadata_mut().insert(LOG, log);
        }
        response.metadata_mut().insert(atone_protocol::CLOCK, clock.into());
        response.metadata_mut().insert(BLOCKED, blocked.into());
        Ok(response)
    }
}

/// Disconnects the proxy when dropped, so that its tasks are reassigned however the session ends.
struct Connected {
    leader: LeaderRef,
    id: SessionId,
    proxy: String,
}

impl Drop for Connected {
    fn drop(&mut self) {
        tracing::info!(proxy = self.proxy, "proxy disconnected");
        self.leader.disconnect(self.id);
    }
}

struct Session {
    connected: Connected,
    /// The nodes' addresses, as the proxy knows them.
    members: Vec<String>,
    /// The tenant of this stream.
    tenant: Arc<str>,
    pending: FuturesUnordered<Abortable<BoxFuture<'static, CoordinatorMessage>>>,
    /// Cancels pending requests, by id.
    handles: HashMap<u64, AbortHandle>,
    /// Messages that came in the hello's frame.
    ready: Vec<wire::ProxyMessage>,
    pushed: mpsc::Receiver<ToProxy>,
    frames: mpsc::Sender<Result<wire::ToProxy, Status>>,
}

impl Session {
    async fn run(mut self, mut inbound: Inbound) {
        for message in std::mem::take(&mut self.ready) {
            if self.take(message).is_err() {
                return;
            }
        }
        let mut member_check = tokio::time::interval(MEMBER_CHECK);
        loop {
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
                    Ok(answer) => answer,
                    // The request was cancelled.
                    Err(_) => continue,
                },
                Some(reply) = self.pushed.recv() => convert::push_to_wire(reply),
                () = self.frames.closed() => return,
                // Close the stream. The proxy sends its state to the next leader.
                () = self.connected.leader.leadership_lost() => return,
            };
            let frame = self.gather(first).await;
            for message in &frame.messages {
                self.handles.remove(&message.id);
            }
            if self.frames.send(Ok(frame)).await.is_err() {
                return;
            }
        }
    }

    /// Tells the proxy of changed members, so that it still finds the cluster when all configured nodes are gone.
    async fn send_members(&mut self) -> Result<(), ()> {
        let members = self.connected.leader.node().members();
        let members = Vec::from_iter(members.into_iter().map(|member| member.address));
        // A single node may not know the address under which it is reached.
        if members == self.members || members.len() == 1 && self.members.is_empty() {
            return Ok(());
        }
        self.members.clone_from(&members);
        self.frames.send(Ok(wire::ToProxy { members, ..self.frame(Vec::new()) })).await.map_err(drop)
    }

    fn frame(&self, messages: Vec<CoordinatorMessage>) -> wire::ToProxy {
        let leader = &self.connected.leader;
        wire::ToProxy { messages, applied: leader.applied(), clock_ms: leader.now(), members: Vec::new() }
    }

    /// Handles a message, in order of arrival. A request is started; anything else takes effect at once.
    fn take(&mut self, message: wire::ProxyMessage) -> Result<(), Status> {
        let (id, leader) = (message.id, &self.connected.leader);
        match convert::proxy_from_wire(message) {
            Ok(FromProxy::Request(0, _)) => return Err(Status::invalid_argument("a request without an id")),
            Ok(FromProxy::Request(id, request)) => {
                if let Some(logged) = leader.accept_begin(&self.tenant, &request) {
                    let accepted = std::future::ready(convert::answer_to_wire(id, Answer::Accepted));
                    let logged = logged.map(move |answer| convert::answer_to_wire(id, answer));
                    self.pending.extend([accepted.boxed(), logged.boxed()].map(|answer| abortable(answer).0));
                    return Ok(());
                }
                let answer = leader.answer_from(self.connected.id, Arc::clone(&self.tenant), request);
                let answer = answer.map(move |answer| convert::answer_to_wire(id, answer));
                let (answer, handle) = abortable(answer.boxed());
                self.pending.push(answer);
                self.handles.insert(id, handle);
            }
            Ok(reply) if leader.is_foreign_to(&self.tenant, &reply) => {}
            Ok(FromProxy::BranchReport { xid, branch, resource, primary }) => {
                leader.report_committed(xid, branch, &resource, &primary);
            }
            Ok(FromProxy::Changes(changes)) => leader.report_changes(changes),
            Ok(FromProxy::WritesCommitted(committed)) => leader.report_writes(committed),
            Ok(FromProxy::Contents(contents)) => leader.report_contents(self.connected.id, contents),
            Ok(FromProxy::Coverage(list)) => leader.report_coverage(self.connected.id, list),
            Ok(FromProxy::Hold(reserve)) => leader.hold(self.connected.id, &reserve),
            Ok(FromProxy::Release(tickets)) => leader.release(self.connected.id, &tickets),
            Ok(FromProxy::Unconfirmed((xid, branch))) => leader.report_unconfirmed(xid, branch),
            Ok(FromProxy::Completed(key)) => leader.report_completed(key),
            Ok(FromProxy::OpenBranches(list)) => leader.report_open_branches(self.connected.id, list),
            Ok(FromProxy::RowLockWait(stuck)) => leader.report_row_wait(self.connected.id, stuck),
            Ok(FromProxy::Bound(bound)) => leader.report_binding(self.connected.id, bound),
            Ok(FromProxy::Details(details)) => leader.report_details(&self.connected.proxy, details),
            Ok(FromProxy::Sessions(request, list)) => {
                leader.report_sessions(self.connected.id, request, list)
            }
            Ok(FromProxy::Outbox(list)) => leader.report_outbox(self.connected.id, list),
            Ok(FromProxy::GiveUp(request)) => {
                if let Some(handle) = self.handles.remove(&request) {
                    handle.abort();
                }
            }
            Ok(FromProxy::Primary(resource)) => leader.report_primary(self.connected.id, resource),
            Ok(FromProxy::Report { task, outcome, primary }) => {
                leader.report(self.connected.id, task, outcome, &primary);
            }
            Ok(FromProxy::Hello { .. }) => return Err(Status::invalid_argument("a second hello")),
            Err(error) if id != 0 => {
                let refusal = Answer::Refused(Refusal::Invalid(error.to_string()));
                let answer = std::future::ready(convert::answer_to_wire(id, refusal)).boxed();
                self.pending.push(abortable(answer).0);
            }
            Err(error) => return Err(Status::invalid_argument(error.to_string())),
        }
        Ok(())
    }

    /// Collects everything that is ready into one frame.
    async fn gather(&mut self, first: CoordinatorMessage) -> wire::ToProxy {
        // One applied command answers many requests. Yield, so that they all make this frame.
        if self.handles.len() > 1 {
            tokio::task::yield_now().await;
        }
        let mut messages = vec![first];
        while messages.len() < FRAME
            && let Some(Some(answer)) = self.pending.next().now_or_never()
        {
            messages.extend(answer);
        }
        while messages.len() < FRAME
            && let Ok(reply) = self.pushed.try_recv()
        {
            messages.push(convert::push_to_wire(reply));
        }
        self.frame(messages)
    }
}

/// The error for an unsupported protocol version, which says what to upgrade.
fn unsupported_version(version: u32) -> Option<String> {
    if (OLDEST..=VERSION).contains(&version) {
        return None;
    }
    let ahead = version > VERSION;
    let which = if ahead { "the coordinators, all of them before the first proxy" } else { "the proxy" };
    Some(format!(
        "this coordinator supports protocol versions {OLDEST} to {VERSION}, but the proxy uses {version}: \
         upgrade {which}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsupported_version_says_what_to_upgrade() {
        assert_eq!((unsupported_version(OLDEST), unsupported_version(VERSION)), (None, None));
        assert!(unsupported_version(OLDEST - 1).is_some_and(|why| why.ends_with("upgrade the proxy")));
        assert!(unsupported_version(VERSION + 1).is_some_and(|why| why.contains("upgrade the coordinators")));
    }
}
