//! The gRPC transport to the other nodes, for openraft and for Atone's own peer requests.
//!
//! Connections are opened on demand and kept. Nothing is retried here; the callers do that.

use super::TypeConfig;
use super::identity::Identity;
use super::message::{PeerMessage, PeerReply, PeerRequest, decode, encode, is_heartbeat};
use atone_protocol::tls::{self, Tls};
use atone_protocol::wire;
use atone_protocol::wire::peers_client::PeersClient;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{BasicNode, LogId};
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

/// The maximum size of a peer message: a snapshot chunk, or entries of a few MB each.
pub const MAX_PEER_MESSAGE: usize = 64 << 20;
const CONNECT: Duration = Duration::from_secs(1);
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// The total timeout of AppendEntries, across openraft's retries. Each full MiB of entries adds as much again, because
/// a second copy would only slow down a follower that is still busy with the first.
const APPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a request to a node failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The node is unreachable.
    #[error("{address}: {why}")]
    Unreachable {
        /// Its address.
        address: String,
        /// The cause.
        why: String,
    },
    /// The node refused the request.
    #[error("{0}")]
    Refused(String),
}

/// An encoded reply, or a transport error.
type Reply = BoxFuture<'static, Result<Vec<u8>, String>>;

/// The other nodes, by address.
pub struct Peers {
    /// Sends an encoded message to an address.
    transport: Box<dyn Fn(String, Vec<u8>) -> Reply + Send + Sync>,
    /// The runtime of the connections. A custom transport has none.
    network: Option<Handle>,
    /// The unreachable nodes and their last error, so that only changes are logged.
    lost: Mutex<BTreeMap<u64, String>>,
}

/// Connections to other nodes, by address.
struct Connections {
    network: Handle,
    /// This node's certificate.
    tls: Option<Arc<Tls>>,
    clients: Mutex<BTreeMap<String, PeersClient<Channel>>>,
}

impl Connections {
    async fn ask(&self, address: &str, body: Vec<u8>) -> Result<Vec<u8>, String> {
        let answer = self.client(address)?.ask(wire::PeerMessage { body }).await;
        answer.map(|answer| answer.into_inner().body).map_err(|status| tls::reason(&status))
    }

    fn client(&self, address: &str) -> Result<PeersClient<Channel>, String> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(address) {
            return Ok(client.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| format!("not host:port ({error})"))?
            .connect_timeout(CONNECT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(16 << 20);
        // The channel spawns its tasks, and so opens its socket, on the current runtime.
        let _entered = self.network.enter();
        let client = PeersClient::new(tls::channel(&endpoint, self.tls.clone()))
            .max_decoding_message_size(MAX_PEER_MESSAGE)
            .max_encoding_message_size(MAX_PEER_MESSAGE);
        clients.insert(address.to_owned(), client.clone());
        Ok(client)
    }
}

impl Peers {
    /// Peers reached over gRPC, authenticating with `tls` if given. The connections run on `network`.
    pub fn new(tls: Option<Arc<Tls>>, network: Handle) -> Self {
        let connections = || {
            Arc::new(Connections { network: network.clone(), tls: tls.clone(), clients: Mutex::default() })
        };
        // On a shared connection, a heartbeat would queue behind megabytes of entries or of a snapshot.
        let for_heartbeats = connections();
        let for_requests = connections();
        let peers = Self::by(move |address, body| {
            let connections = Arc::clone(if is_heartbeat(&body) { &for_heartbeats } else { &for_requests });
            async move { connections.ask(&address, body).await }.boxed()
        });
        Self { network: Some(network), ..peers }
    }

    /// The runtime on which the transport runs.
    pub fn runtime(&self) -> Handle {
        self.network.clone().unwrap_or_else(Handle::current)
    }

    /// Peers reached through a custom transport.
    pub fn by(transport: impl Fn(String, Vec<u8>) -> Reply + Send + Sync + 'static) -> Self {
        Self { transport: Box::new(transport), network: None, lost: Mutex::default() }
    }

    /// Logs when a node becomes unreachable or reachable, not every failed request.
    fn log_reachability(&self, node: u64, address: &str, failure: Option<String>) {
        let mut lost = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        match failure {
            Some(why) if lost.get(&node) != Some(&why) => {
                tracing::warn!(node, address, "node is unreachable: {why}");
                lost.insert(node, why);
            }
            Some(_) => {}
            None => {
                if lost.remove(&node).is_some() {
                    tracing::info!(node, address, "node is reachable again");
                }
            }
        }
    }

    /// Sends a request to the node at `address`.
    pub async fn ask(
        &self,
        address: &str,
        message: &PeerMessage,
        limit: Duration,
    ) -> Result<PeerReply, PeerError> {
        self.ask_encoded(address, encode(message), limit).await
    }

    async fn ask_encoded(
        &self,
        address: &str,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<PeerReply, PeerError> {
        let failed = |why: String| PeerError::Unreachable { address: address.to_owned(), why };
        let answer = (self.transport)(address.to_owned(), body);
        let answer = match tokio::time::timeout(limit, answer).await {
            Ok(answer) => answer.map_err(failed)?,
            Err(_) => return Err(failed("request timed out".to_owned())),
        };
        match decode(&answer).map_err(|error| failed(error.to_string()))? {
            PeerReply::Refused(why) => Err(PeerError::Refused(why)),
            reply => Ok(reply),
        }
    }
}

/// openraft's network.
pub(super) struct Network {
    pub identity: Identity,
    pub peers: Arc<Peers>,
}

/// One other node.
pub(super) struct Peer {
    identity: Identity,
    peers: Arc<Peers>,
    node: u64,
    address: String,
    /// The AppendEntries request in flight.
    sent: Option<Sent>,
}

/// The previous and the last log id of a request.
type Range = (Option<LogId<u64>>, Option<LogId<u64>>);

/// openraft times out AppendEntries after one heartbeat interval and sends the same entries again. Large
/// requests on a slow network or disk would never succeed, so a retry waits for the first reply instead.
struct Sent {
    entries: Range,
    /// Never locked. The mutex only makes the future `Sync`.
    answer: Mutex<BoxFuture<'static, Result<PeerReply, PeerError>>>,
}

type Failed<E = RaftError<u64>> = RPCError<u64, BasicNode, E>;

impl Peer {
    fn message(&self, request: PeerRequest) -> PeerMessage {
        PeerMessage { cluster: self.identity.cluster, from: self.identity.node, to: self.node, request }
    }

    async fn ask<E: Error>(&self, request: PeerRequest, option: &RPCOption) -> Result<PeerReply, Failed<E>> {
        self.check_reachable(self.peers.ask(&self.address, &self.message(request), option.hard_ttl()).await)
    }

    #[allow(clippy::result_large_err)] // openraft's type.
    fn check_reachable<E: Error>(&self, reply: Result<PeerReply, PeerError>) -> Result<PeerReply, Failed<E>> {
        self.peers.log_reachability(self.node, &self.address, reply.as_ref().err().map(ToString::to_string));
        reply.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))
    }

    /// Sends entries, or resumes waiting if the same ones are in flight.
    async fn send(&mut self, rpc: AppendEntriesRequest<TypeConfig>) -> Result<PeerReply, PeerError> {
        let entries = (rpc.prev_log_id, rpc.entries.last().map(|entry| entry.log_id));
        if self.sent.as_ref().is_none_or(|sent| sent.entries != entries) {
            let (peers, address) = (Arc::clone(&self.peers), self.address.clone());
            let body = encode(&self.message(PeerRequest::Append(rpc)));
            let limit = APPEND_TIMEOUT * (1 + (body.len() >> 20) as u32);
            let answer = async move { peers.ask_encoded(&address, body, limit).await }.boxed();
            self.sent = Some(Sent { entries, answer: Mutex::new(answer) });
        }
        let reply = match &mut self.sent {
            // Awaited in place, so that it survives when openraft drops this call.
            Some(sent) => sent.answer.get_mut().unwrap_or_else(PoisonError::into_inner).await,
            None => Err(PeerError::Refused("nothing was sent".to_owned())),
        };
        self.sent = None;
        reply
    }

    /// Converts the remote Raft's result. `None` stands for a reply of the wrong kind.
    #[allow(clippy::result_large_err)] // openraft's type.
    fn remote_result<T, E: Error>(&self, result: Option<Result<T, E>>) -> Result<T, Failed<E>> {
        match result {
            Some(result) => result.map_err(|error| RPCError::RemoteError(RemoteError::new(self.node, error))),
            None => {
                let unexpected = PeerError::Refused(format!("unexpected reply from node {}", self.node));
                Err(RPCError::Unreachable(Unreachable::new(&unexpected)))
            }
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, node: u64, at: &BasicNode) -> Peer {
        let (identity, peers) = (self.identity, Arc::clone(&self.peers));
        Peer { identity, peers, node, address: at.addr.clone(), sent: None }
    }
}

impl RaftNetwork<TypeConfig> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failed> {
        let reply = if rpc.entries.is_empty() {
            self.ask(PeerRequest::Append(rpc), &option).await?
        } else {
            let reply = self.send(rpc).await;
            self.check_reachable(reply)?
        };
        self.remote_result(if let PeerReply::Append(result) = reply { Some(result) } else { None })
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, Failed<RaftError<u64, InstallSnapshotError>>> {
        let reply = self.ask(PeerRequest::Snapshot(rpc), &option).await?;
        self.remote_result(if let PeerReply::Snapshot(result) = reply { Some(result) } else { None })
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> Result<VoteResponse<u64>, Failed> {
        let reply = self.ask(PeerRequest::Vote(rpc), &option).await?;
        self.remote_result(if let PeerReply::Vote(result) = reply { Some(result) } else { None })
    }

    /// Shorter than openraft's half second, so that a node catches up quickly after a brief outage.
    fn backoff(&self) -> openraft::network::Backoff {
        openraft::network::Backoff::new(std::iter::repeat(Duration::from_millis(150)))
    }
}
