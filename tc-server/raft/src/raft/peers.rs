//! The gRPC transport to the other nodes, for openraft and for Atone's own peer requests.
//!
//! Connections are opened on demand and kept. Nothing is retried here; the callers do that.

use super::message::{PeerMessage, PeerReply, decode, encode, is_heartbeat};
use atone_protocol::tls::{self, Tls};
use atone_protocol::wire;
use atone_protocol::wire::peers_client::PeersClient;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};

/// The maximum size of a peer message: a snapshot chunk, or entries of a few MB each.
pub const MAX_PEER_MESSAGE: usize = 64 << 20;
pub(super) const TIMED_OUT: &str = "request timed out";
/// The timeout for opening a connection.
const CONNECT: Duration = Duration::from_secs(1);
/// The interval of HTTP/2 pings, and the timeout for their replies.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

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

/// Encoded replies. A transport error ends them.
pub type Replies = BoxStream<'static, Result<Vec<u8>, String>>;

/// Carries encoded messages to other nodes. Tests that simulate a cluster substitute their own.
pub trait Transport: Send + Sync {
    /// Sends one request, and returns its reply.
    fn ask<'a>(&'a self, address: &'a str, body: Vec<u8>) -> BoxFuture<'a, Result<Vec<u8>, String>>;

    /// Opens a stream that delivers AppendEntries requests, and their replies, in order.
    fn replicate<'a>(
        &'a self,
        address: &'a str,
        requests: mpsc::Receiver<Vec<u8>>,
    ) -> BoxFuture<'a, Result<Replies, String>>;
}

/// The other nodes, by address.
pub struct Peers {
    pub(super) transport: Box<dyn Transport>,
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

/// The real transport, with two connections to each node.
struct Grpc {
    /// On a shared connection, a heartbeat would queue behind megabytes of entries or of a snapshot.
    for_heartbeats: Connections,
    for_requests: Connections,
}

impl Transport for Grpc {
    fn ask<'a>(&'a self, address: &'a str, body: Vec<u8>) -> BoxFuture<'a, Result<Vec<u8>, String>> {
        let connections = if is_heartbeat(&body) { &self.for_heartbeats } else { &self.for_requests };
        Box::pin(async move {
            let answer = connections.client(address)?.ask(wire::PeerMessage { body }).await;
            body_of(answer.map(tonic::Response::into_inner))
        })
    }

    fn replicate<'a>(
        &'a self,
        address: &'a str,
        requests: mpsc::Receiver<Vec<u8>>,
    ) -> BoxFuture<'a, Result<Replies, String>> {
        let requests = ReceiverStream::new(requests).map(|body| wire::PeerMessage { body });
        Box::pin(async move {
            let opened = self.for_requests.client(address)?.replicate(requests).await;
            let replies = opened.map_err(|status| tls::reason(&status))?;
            Ok(replies.into_inner().map(body_of).boxed())
        })
    }
}

fn body_of(reply: Result<wire::PeerMessage, tonic::Status>) -> Result<Vec<u8>, String> {
    reply.map(|message| message.body).map_err(|status| tls::reason(&status))
}

impl Connections {
    fn client(&self, address: &str) -> Result<PeersClient<Channel>, String> {
        let mut clients = self.clients.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(address) {
            return Ok(client.clone());
        }

        // The scheme is `http` even with TLS, which `tls::channel` adds. That channel connects on its first use.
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
        let connections =
            || Connections { network: network.clone(), tls: tls.clone(), clients: Mutex::default() };
        let peers = Self::by(Grpc { for_heartbeats: connections(), for_requests: connections() });
        Self { network: Some(network), ..peers }
    }

    /// The runtime on which the transport runs.
    pub fn runtime(&self) -> Handle {
        self.network.clone().unwrap_or_else(Handle::current)
    }

    /// Peers reached through a custom transport.
    pub fn by(transport: impl Transport + 'static) -> Self {
        Self { transport: Box::new(transport), network: None, lost: Mutex::default() }
    }

    /// Logs when a node becomes unreachable or reachable, not every failed request.
    pub(super) fn log_reachability(&self, node: u64, address: &str, failure: Option<String>) {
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

    /// Sends a request to the node at `address`, and waits for at most `limit`. A refusal is returned as an error.
    pub async fn ask(
        &self,
        address: &str,
        message: &PeerMessage,
        limit: Duration,
    ) -> Result<PeerReply, PeerError> {
        let answer = tokio::time::timeout(limit, self.transport.ask(address, encode(message))).await;
        read_reply(address, answer.unwrap_or_else(|_| Err(TIMED_OUT.to_owned())))
    }
}

/// Decodes what the transport has returned from the node at `address`.
pub(super) fn read_reply(address: &str, answer: Result<Vec<u8>, String>) -> Result<PeerReply, PeerError> {
    let failed = |why: String| PeerError::Unreachable { address: address.to_owned(), why };
    match decode(&answer.map_err(failed)?).map_err(|error| failed(error.to_string()))? {
        PeerReply::Refused(why) => Err(PeerError::Refused(why)),
        reply => Ok(reply),
    }
}
