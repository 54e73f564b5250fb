//! The gRPC and HTTP listeners: accepting connections, TLS handshakes and peer identity. The services
//! authorize requests.
//!
//! A port without authentication admits only two users of the operating system: the one that runs this process, and root. A
//! `Stranger` says why a client is neither.

mod connection;
mod peer_user;
mod plaintext;

pub use connection::{Connection, HttpClient};
pub use peer_user::Stranger;

use atone_protocol::socket;
use atone_protocol::tls::{Peer, Tls, explain};
use atone_tc_server_management::security::Users;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

/// Maximum concurrent handshakes. Further connections wait in the backlog.
const HANDSHAKES: usize = 1024;
/// Timeout of a handshake.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// The same error from the same host is logged once in this interval.
const LOG_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum hosts whose last error is remembered.
const MAX_LOGGED_HOSTS: usize = 1_000;
/// Maximum HTTP connections, so that idle clients cannot use up the file descriptors that the Raft log needs.
const MAX_HTTP_CONNECTIONS: usize = 1000;
/// The first byte of a TLS handshake.
const HANDSHAKE_RECORD: u8 = 0x16;

/// The clients that a port serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Proxies and nodes, over gRPC with client certificates.
    Peers,
    /// Operators and monitoring, over HTTP.
    Operators,
}

/// A listening port.
pub struct Acceptor {
    listener: TcpListener,
    audience: Audience,
    tls: Option<Arc<Tls>>,
    /// Which users of the operating system may connect.
    users: Users,
    handshakes: FuturesUnordered<BoxFuture<'static, Handshake>>,
    /// The last error logged for each host, and when.
    logged: BTreeMap<IpAddr, (String, Instant)>,
    /// One permit for each open connection. Only the HTTP port has a limit.
    slots: Arc<Semaphore>,
}

/// The result of a handshake. The error is `None` if the client sent nothing, as port probes do.
type Handshake = (SocketAddr, Result<Connection, Option<String>>);

impl Acceptor {
    pub fn new(listener: TcpListener, audience: Audience, tls: Option<Arc<Tls>>, users: Users) -> Self {
        let slots =
            if audience == Audience::Operators { MAX_HTTP_CONNECTIONS } else { Semaphore::MAX_PERMITS };
        let handshakes = FuturesUnordered::new();
        let slots = Arc::new(Semaphore::new(slots));
        Self { listener, audience, tls, users, handshakes, logged: BTreeMap::new(), slots }
    }

    /// Accepts the next connection. Cancel-safe.
    pub async fn next(&mut self) -> (Connection, SocketAddr) {
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if self.handshakes.len() < HANDSHAKES => match accepted {
                    Ok((socket, from)) => {
                        socket::configure(&socket);
                        let Ok(slot) = Arc::clone(&self.slots).try_acquire_owned() else {
                            self.log_refusal(from, format!("too many connections (limit {MAX_HTTP_CONNECTIONS})"));
                            continue;
                        };
                        let handshake = self.admit(socket, slot, from);
                        self.handshakes.push(handshake);
                    }
                    Err(error) => {
                        // Most likely out of file descriptors. Existing connections continue.
                        tracing::error!(%error, "cannot accept a connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some((from, done)) = self.handshakes.next() => match done {
                    Ok(connection) => return (self.configure(connection), from),
                    Err(Some(why)) => self.log_refusal(from, why),
                    Err(None) => {}
                },
            }
        }
    }

    /// Checks the client's user and runs the TLS handshake, as far as this port has those.
    fn admit(
        &self,
        mut socket: TcpStream,
        slot: OwnedSemaphorePermit,
        from: SocketAddr,
    ) -> BoxFuture<'static, Handshake> {
        let audience = self.audience;
        let users = self.users;
        let config = self.tls.as_ref().map(|tls| match audience {
            Audience::Peers => tls.for_peers(),
            Audience::Operators => tls.for_operators(),
        });
        async move {
            let stranger = match users {
                Users::All => None,
                Users::OwnAndRoot => peer_user::check(&socket, from).await.err(),
            };
            // Only the gRPC port refuses a stranger here. The HTTP port has pages for everybody, so `connection.of` below records
            // the stranger, and each request is judged by that.
            if audience == Audience::Peers
                && let Some(stranger) = &stranger
            {
                return (from, Err(refuse_peer(&mut socket, stranger).await));
            }
            let (from, connection) = match config {
                Some(config) => handshake((socket, slot), from, config, audience).await,
                None => (from, Ok(Connection::plain(socket, slot))),
            };
            (from, connection.map(|connection| connection.of(stranger)))
        }
        .boxed()
    }

    /// Gives an HTTP connection its idle timeout. A gRPC connection gets none.
    fn configure(&self, connection: Connection) -> Connection {
        if self.audience == Audience::Operators { connection.with_idle_timeout() } else { connection }
    }

    /// Logs a refused connection. Repeats go to debug level, because proxies keep reconnecting.
    fn log_refusal(&mut self, from: SocketAddr, why: String) {
        let now = Instant::now();
        self.logged.retain(|_, (_, at)| now - *at < LOG_INTERVAL);
        let known = self.logged.get(&from.ip()).is_some_and(|(logged, _)| *logged == why);
        if known || self.logged.len() >= MAX_LOGGED_HOSTS {
            tracing::debug!(%from, "connection refused: {why}");
        } else {
            tracing::warn!(%from, "connection refused: {why}");
            self.logged.insert(from.ip(), (why, now));
        }
    }

    /// The accepted connections as a stream, for tonic.
    pub fn connections(self) -> impl Stream<Item = io::Result<Connection>> {
        futures_util::stream::unfold(self, |mut acceptor| async {
            Some((Ok(acceptor.next().await.0), acceptor))
        })
    }
}

/// Tells a proxy or node why it is refused. Returns the reason for the log, unless the client has gone, as a port probe does.
async fn refuse_peer(socket: &mut TcpStream, stranger: &Stranger) -> Option<String> {
    let why = format!(
        "without [tls], {stranger}: run all proxies and nodes as one user, or give them certificates (see `atone certs`)"
    );
    // The explanation is best effort.
    let _ = tokio::time::timeout(HANDSHAKE, plaintext::refuse(socket, Audience::Peers, &why)).await;
    (*stranger != Stranger::NotFound).then_some(why)
}

/// Runs the TLS handshake within its timeout.
async fn handshake(
    (socket, slot): (TcpStream, OwnedSemaphorePermit),
    from: SocketAddr,
    config: Arc<ServerConfig>,
    audience: Audience,
) -> Handshake {
    let mut first = [0];
    let Ok(Ok(1)) = tokio::time::timeout(HANDSHAKE, socket.peek(&mut first)).await else {
        return (from, Err(None));
    };
    let connection =
        tokio::time::timeout(HANDSHAKE, negotiate((socket, slot), first[0], config, audience)).await;
    let connection = connection.unwrap_or_else(|_| Err("TLS handshake timed out".to_owned()));
    (from, connection.map_err(Some))
}

/// Accepts TLS if the connection's `first` byte starts a handshake, and identifies a peer by its certificate.
async fn negotiate(
    (mut socket, slot): (TcpStream, OwnedSemaphorePermit),
    first: u8,
    config: Arc<ServerConfig>,
    audience: Audience,
) -> Result<Connection, String> {
    if first != HANDSHAKE_RECORD {
        // The explanation is best effort.
        let _ = plaintext::require_tls(&mut socket, audience).await;
        return Err("the client does not use TLS".to_owned());
    }
    let stream = TlsAcceptor::from(config).accept(socket).await.map_err(|error| explain(&error))?;
    let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let peer = match (audience, shown) {
        (Audience::Operators, _) => Peer::Anonymous,
        (Audience::Peers, Some(certificate)) => Peer::of_certificate(certificate)?,
        // Unreachable in practice: the handshake requires a certificate.
        (Audience::Peers, None) => return Err("the client sent no certificate".to_owned()),
    };
    Ok(Connection::encrypted(stream, peer, slot))
}
