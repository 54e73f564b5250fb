//! The gRPC and HTTP listeners: accepting connections, TLS handshakes and peer identity. The services
//! authorize requests.

mod guest;
mod plain;

pub(crate) use guest::{From, Guest};

use atone_protocol::socket;
use atone_protocol::tls::{Peer, Tls, explain};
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

/// Maximum concurrent TLS handshakes. Further connections wait in the backlog.
const HANDSHAKES: usize = 1024;
/// Timeout of a handshake.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// The same error from the same host is logged once in this interval.
const TELL_AGAIN: Duration = Duration::from_secs(600);
/// Maximum hosts whose last error is remembered.
const TOLD: usize = 1_000;
/// Maximum HTTP connections, so that idle clients cannot use up the file descriptors that the Raft log needs.
const PEOPLE: usize = 1000;
/// The first byte of a TLS handshake.
const HANDSHAKE_RECORD: u8 = 0x16;

/// The clients that a port serves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum For {
    /// Proxies and nodes, over gRPC with client certificates.
    Peers,
    /// Operators and monitoring, over HTTP.
    People,
}

/// A listening port.
pub(crate) struct Door {
    listener: TcpListener,
    guests: For,
    tls: Option<Arc<Tls>>,
    handshakes: FuturesUnordered<BoxFuture<'static, Handshake>>,
    /// The last error logged for each host, and when.
    told: BTreeMap<IpAddr, (String, Instant)>,
    places: Arc<Semaphore>,
}

/// The result of a handshake. The error is `None` if the client sent nothing, as port probes do.
type Handshake = (SocketAddr, Result<Guest, Option<String>>);

impl Door {
    pub(crate) fn new(listener: TcpListener, guests: For, tls: Option<Arc<Tls>>) -> Self {
        let places = if guests == For::People { PEOPLE } else { Semaphore::MAX_PERMITS };
        let (handshakes, places) = (FuturesUnordered::new(), Arc::new(Semaphore::new(places)));
        Self { listener, guests, tls, handshakes, told: BTreeMap::new(), places }
    }

    /// Accepts the next connection. Cancel-safe.
    pub(crate) async fn next(&mut self) -> (Guest, SocketAddr) {
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if self.handshakes.len() < HANDSHAKES => match accepted {
                    Ok((socket, from)) => {
                        socket::set(&socket);
                        let Ok(place) = Arc::clone(&self.places).try_acquire_owned() else {
                            self.tell(from, format!("too many connections (limit {PEOPLE})"));
                            continue;
                        };
                        let Some(tls) = &self.tls else { return (self.welcome(Guest::plain(socket, place)), from) };
                        let config = if self.guests == For::Peers { tls.for_peers() } else { tls.for_people() };
                        self.handshakes.push(handshake((socket, place), from, config, self.guests).boxed());
                    }
                    Err(error) => {
                        // Most likely out of file descriptors. Existing connections continue.
                        tracing::error!(%error, "cannot accept a connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some((from, done)) = self.handshakes.next() => match done {
                    Ok(guest) => return (self.welcome(guest), from),
                    Err(Some(why)) => self.tell(from, why),
                    Err(None) => {}
                },
            }
        }
    }

    fn welcome(&self, guest: Guest) -> Guest {
        if self.guests == For::People { guest.visiting() } else { guest }
    }

    /// Logs a refused connection. Repeats go to debug level, because proxies keep reconnecting.
    fn tell(&mut self, from: SocketAddr, why: String) {
        let now = Instant::now();
        self.told.retain(|_, (_, at)| now - *at < TELL_AGAIN);
        let known = self.told.get(&from.ip()).is_some_and(|(told, _)| *told == why);
        if known || self.told.len() >= TOLD {
            tracing::debug!(%from, "connection refused: {why}");
        } else {
            tracing::warn!(%from, "connection refused: {why}");
            self.told.insert(from.ip(), (why, now));
        }
    }

    /// The accepted connections as a stream, for tonic.
    pub(crate) fn guests(self) -> impl Stream<Item = io::Result<Guest>> {
        futures_util::stream::unfold(self, |mut door| async { Some((Ok(door.next().await.0), door)) })
    }
}

async fn handshake(
    (socket, place): (TcpStream, OwnedSemaphorePermit),
    from: SocketAddr,
    config: Arc<ServerConfig>,
    guests: For,
) -> Handshake {
    let mut first = [0];
    let Ok(Ok(1)) = tokio::time::timeout(HANDSHAKE, socket.peek(&mut first)).await else {
        return (from, Err(None));
    };
    let guest = tokio::time::timeout(HANDSHAKE, shake((socket, place), first[0], config, guests)).await;
    let guest = guest.unwrap_or_else(|_| Err("TLS handshake timed out".to_owned()));
    (from, guest.map_err(Some))
}

async fn shake(
    (mut socket, place): (TcpStream, OwnedSemaphorePermit),
    first: u8,
    config: Arc<ServerConfig>,
    guests: For,
) -> Result<Guest, String> {
    if first != HANDSHAKE_RECORD {
        // The explanation is best effort.
        let _ = plain::answer(&mut socket, guests).await;
        return Err("the client does not use TLS".to_owned());
    }
    let stream = TlsAcceptor::from(config).accept(socket).await.map_err(|error| explain(&error))?;
    let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let peer = match (guests, shown) {
        (For::People, _) => Peer::Anybody,
        (For::Peers, Some(certificate)) => Peer::of_certificate(certificate)?,
        // Unreachable in practice: the handshake requires a certificate.
        (For::Peers, None) => return Err("the client sent no certificate".to_owned()),
    };
    Ok(Guest::encrypted(stream, peer, place))
}
