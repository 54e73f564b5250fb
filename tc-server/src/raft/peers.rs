//! The gRPC transport to the other nodes, for openraft and for Atone's own peer requests.
//!
//! Connections are opened on demand and kept. Nothing is retried here; the callers do that.

use super::TypeConfig;
use super::identity::Identity;
use super::letter::{Ask, Letter, Said, decode, encode};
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
use tonic::transport::{Channel, Endpoint};

/// The maximum size of a peer message: a snapshot chunk, or entries of a few MB each.
pub const MAX_LETTER: usize = 64 << 20;
const CONNECT: Duration = Duration::from_secs(1);
const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// The total timeout of AppendEntries, across openraft's retries.
const SLOW: Duration = Duration::from_secs(5);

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
    post: Box<dyn Fn(String, Vec<u8>) -> Reply + Send + Sync>,
    /// The unreachable nodes and their last error, so that only changes are logged.
    lost: Mutex<BTreeMap<u64, String>>,
}

/// Connections to other nodes, by address.
#[derive(Default)]
struct Connections {
    /// This node's certificate.
    tls: Option<Arc<Tls>>,
    clients: Mutex<BTreeMap<String, PeersClient<Channel>>>,
}

impl Connections {
    async fn ask(&self, address: &str, body: Vec<u8>) -> Result<Vec<u8>, String> {
        let answer = self.client(address)?.ask(wire::Letter { body }).await;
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
        let client = PeersClient::new(tls::channel(&endpoint, self.tls.clone()))
            .max_decoding_message_size(MAX_LETTER)
            .max_encoding_message_size(MAX_LETTER);
        clients.insert(address.to_owned(), client.clone());
        Ok(client)
    }
}

impl Peers {
    /// Peers reached over gRPC, authenticating with `tls` if given.
    pub fn new(tls: Option<Arc<Tls>>) -> Self {
        let connections = Arc::new(Connections { tls, ..Connections::default() });
        Self::by(move |address, body| {
            let connections = Arc::clone(&connections);
            async move { connections.ask(&address, body).await }.boxed()
        })
    }

    /// Peers reached through a custom transport.
    pub fn by(post: impl Fn(String, Vec<u8>) -> Reply + Send + Sync + 'static) -> Self {
        Self { post: Box::new(post), lost: Mutex::default() }
    }

    /// Logs when a node becomes unreachable or reachable, not every failed request.
    fn note(&self, node: u64, address: &str, trouble: Option<String>) {
        let mut lost = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        match trouble {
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
    pub async fn ask(&self, address: &str, letter: &Letter, limit: Duration) -> Result<Said, PeerError> {
        let failed = |why: String| PeerError::Unreachable { address: address.to_owned(), why };
        let answer = (self.post)(address.to_owned(), encode(letter));
        let answer = match tokio::time::timeout(limit, answer).await {
            Ok(answer) => answer.map_err(failed)?,
            Err(_) => return Err(failed("request timed out".to_owned())),
        };
        match decode(&answer).map_err(|error| failed(error.to_string()))? {
            Said::No(why) => Err(PeerError::Refused(why)),
            said => Ok(said),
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
    answer: Mutex<BoxFuture<'static, Result<Said, PeerError>>>,
}

type Failed<E = RaftError<u64>> = RPCError<u64, BasicNode, E>;

impl Peer {
    fn letter(&self, ask: Ask) -> Letter {
        Letter { cluster: self.identity.cluster, from: self.identity.node, to: self.node, ask }
    }

    async fn ask<E: Error>(&self, ask: Ask, option: &RPCOption) -> Result<Said, Failed<E>> {
        self.heard(self.peers.ask(&self.address, &self.letter(ask), option.hard_ttl()).await)
    }

    #[allow(clippy::result_large_err)] // openraft's type.
    fn heard<E: Error>(&self, said: Result<Said, PeerError>) -> Result<Said, Failed<E>> {
        self.peers.note(self.node, &self.address, said.as_ref().err().map(ToString::to_string));
        said.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))
    }

    /// Sends entries, or resumes waiting if the same ones are in flight.
    async fn send(&mut self, rpc: AppendEntriesRequest<TypeConfig>) -> Result<Said, PeerError> {
        let entries = (rpc.prev_log_id, rpc.entries.last().map(|entry| entry.log_id));
        if self.sent.as_ref().is_none_or(|sent| sent.entries != entries) {
            let (peers, address) = (Arc::clone(&self.peers), self.address.clone());
            let letter = self.letter(Ask::Append(rpc));
            let answer = async move { peers.ask(&address, &letter, SLOW).await }.boxed();
            self.sent = Some(Sent { entries, answer: Mutex::new(answer) });
        }
        let said = match &mut self.sent {
            // Awaited in place, so that it survives when openraft drops this call.
            Some(sent) => sent.answer.get_mut().unwrap_or_else(PoisonError::into_inner).await,
            None => Err(PeerError::Refused("nothing was sent".to_owned())),
        };
        self.sent = None;
        said
    }

    /// Converts the remote Raft's result. `None` stands for a reply of the wrong kind.
    #[allow(clippy::result_large_err)] // openraft's type.
    fn told<T, E: Error>(&self, told: Option<Result<T, E>>) -> Result<T, Failed<E>> {
        match told {
            Some(told) => told.map_err(|error| RPCError::RemoteError(RemoteError::new(self.node, error))),
            None => {
                let strange =
                    PeerError::Refused(format!("unexpected reply from node {}", self.node));
                Err(RPCError::Unreachable(Unreachable::new(&strange)))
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
        let said = if rpc.entries.is_empty() {
            self.ask(Ask::Append(rpc), &option).await?
        } else {
            let said = self.send(rpc).await;
            self.heard(said)?
        };
        self.told(if let Said::Append(told) = said { Some(told) } else { None })
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, Failed<RaftError<u64, InstallSnapshotError>>> {
        let said = self.ask(Ask::Snapshot(rpc), &option).await?;
        self.told(if let Said::Snapshot(told) = said { Some(told) } else { None })
    }

    async fn vote(&mut self, rpc: VoteRequest<u64>, option: RPCOption) -> Result<VoteResponse<u64>, Failed> {
        let said = self.ask(Ask::Vote(rpc), &option).await?;
        self.told(if let Said::Vote(told) = said { Some(told) } else { None })
    }

    /// Shorter than openraft's half second, so that a node catches up quickly after a brief outage.
    fn backoff(&self) -> openraft::network::Backoff {
        openraft::network::Backoff::new(std::iter::repeat(Duration::from_millis(150)))
    }
}
