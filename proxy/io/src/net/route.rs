//! The network side of one database: who may connect, and how sessions reach the server.
//!
//! Names such as `allow_from` are keys of the database's configuration. `Packets` is one of a session's two connections, to the
//! client or to the server.

use super::{
    Packets, Stream,
    admission::{Admission, Limits},
    client_tls::ClientTls,
    proxy_protocol, server_tls,
};
use atone_protocol::dyn_future;
use atone_protocol::socket;
use atone_proxy_config::{Access, Account, Database, SslMode};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

/// How long the database may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a load balancer may take to send its header.
const HEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// What the handshakes of one database need, in either protocol.
pub struct Route {
    /// The configured rules for clients, mostly by their addresses.
    pub access: Access,
    /// Counts the clients' connections, and enforces the limits on them.
    pub admission: Arc<Admission>,
    /// Set if the proxy offers TLS to clients.
    pub client_tls: Option<Arc<ClientTls>>,
    pub server: Upstream,
}

/// Where a client connects from.
#[derive(Debug, Clone, Copy)]
pub struct Origin {
    pub address: IpAddr,
    /// It comes from localhost, so the server's host rules treat it like the proxy.
    pub same_host: bool,
}

impl Origin {
    fn of(peer: SocketAddr) -> Self {
        let address = peer.ip().to_canonical();
        // The host's other addresses do not count: the servers' rules for localhost do not cover them either.
        let same_host = address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST;
        Self { address, same_host }
    }
}

/// The ways in which the server sees a session as more trustworthy than its client is, because it sees only the proxy's
/// connection. For example, an account that is limited to localhost would admit a remote client of a proxy on the server's host.
/// Each way needs a check by the proxy.
#[derive(Debug, Clone, Copy)]
pub struct Masking {
    pub origin: Origin,
    /// The server sees the proxy's address, and the client is elsewhere.
    pub address: bool,
    /// The server sees TLS or a Unix socket, and the client sends plain text.
    pub encryption: bool,
    /// The server sees the proxy's operating system user.
    pub socket_user: bool,
    /// The server sees the proxy's client certificate.
    pub certificate: bool,
}

impl Masking {
    pub fn any(self) -> bool {
        self.address || self.encryption || self.socket_user || self.certificate
    }
}

impl Route {
    /// Builds the route from the configuration. After a reload, the connections of the `previous` route still count.
    pub fn new(
        config: &Database,
        account: &Account,
        client_tls: Option<Arc<ClientTls>>,
        previous: Option<&Self>,
    ) -> Self {
        let limits = Limits {
            connections: config.max_connections.unwrap_or(usize::MAX),
            handshakes: config.max_handshakes,
            handshakes_per_address: config.max_handshakes_per_address,
        };
        let server = Upstream {
            host: account.host.clone(),
            port: account.port,
            socket: account.socket.clone(),
            mode: account.tls.mode,
            has_certificate: account.tls.identity.is_some(),
            connector: server_tls::connector(&account.tls),
        };
        let admission = previous
            .map_or_else(|| Admission::new(limits), |previous| previous.admission.with_limits(limits));
        Self { access: config.access(), admission, client_tls, server }
    }

    /// Where a new connection comes from, and the client's address with its port. For a load balancer in `proxy_protocol_from`,
    /// that is the client which its PROXY header names. `None`: the connection must be closed.
    #[dyn_future]
    pub async fn origin(&self, client: &mut TcpStream) -> Option<(Origin, SocketAddr)> {
        let peer = client.peer_addr().ok()?;
        if !self.access.proxy_protocol_from.contains(peer.ip()) {
            return Some((Origin::of(peer), peer));
        }

        // While the header is awaited, the connection counts as an unauthenticated one of the load balancer.
        let _counted = self.admission.arrive(peer.ip()).ok()?;
        let header = tokio::time::timeout(HEADER_TIMEOUT, proxy_protocol::read(client)).await;
        match header.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(named) => {
                // `named` is `None` for the load balancer's own connection, such as a health check. A load balancer on another
                // machine may name its own localhost. That client must not count as local, so it gets the load balancer's
                // address.
                let real = named
                    .filter(|named| !named.ip().to_canonical().is_loopback() || Origin::of(peer).same_host)
                    .unwrap_or(peer);
                Some((Origin::of(real), real))
            }
            // The peer has closed without a header, as a plain health check does. That is not worth a warning.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) =>
            {
                None
            }
            Err(error) => {
                tracing::warn!(%peer, "refused a client in proxy_protocol_from without a valid PROXY header: {error}");
                None
            }
        }
    }

    /// Whether `allow_from` admits this client.
    pub fn allows(&self, origin: Origin) -> bool {
        self.access.allow_from.as_ref().is_none_or(|allowed| allowed.contains(origin.address))
    }

    /// Whether the client uses TLS, or the configuration says to assume so.
    pub fn is_encrypted(&self, origin: Origin, client: &Packets) -> bool {
        client.is_tls() || self.access.treat_as_encrypted.contains(origin.address)
    }

    /// Compares a session's two connections. It leaves out what the configuration permits. A client in `treat_as_local` gets
    /// whatever the server grants to the proxy's address, socket user and certificate. One in `treat_as_encrypted` counts as
    /// using TLS.
    pub fn masking(&self, origin: Origin, client: &Packets, database: &Packets) -> Masking {
        let checked = !self.access.treat_as_local.contains(origin.address);
        Masking {
            origin,
            address: checked && !origin.same_host,
            // A client on this host could use the socket itself.
            encryption: !self.is_encrypted(origin, client)
                && (database.is_tls() || database.is_socket() && !origin.same_host),
            socket_user: checked && database.is_socket(),
            certificate: checked && database.is_tls() && self.server.has_certificate,
        }
    }

    /// Whether a password that arrived under TLS may go to a server without TLS in clear text. That is allowed unless a
    /// certificate is configured for clients. If the proxy has generated its own, the operator has not asked for TLS, and a
    /// direct connection would carry the password in clear text too.
    pub fn may_expose_password(&self) -> bool {
        self.client_tls.as_ref().is_none_or(|tls| tls.is_generated())
    }
}

/// Opens the server connections of sessions.
#[derive(Clone)]
pub struct Upstream {
    host: String,
    port: u16,
    socket: Option<PathBuf>,
    pub mode: SslMode,
    has_certificate: bool,
    connector: TlsConnector,
}

impl Upstream {
    /// A connection without TLS.
    #[dyn_future]
    pub async fn connect(&self) -> io::Result<Packets> {
        let connecting = async {
            if let Some(path) = &self.socket {
                return UnixStream::connect(path).await.map(Stream::Socket);
            }
            let stream = TcpStream::connect((self.host.as_str(), self.port)).await?;
            socket::configure(&stream);
            Ok(Stream::Plain(stream))
        };
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out");
        Ok(Packets::new(tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.map_err(timed_out)??))
    }

    /// Whether to use TLS with a server that does or does not offer it.
    pub fn uses_tls(&self, offered: bool) -> io::Result<bool> {
        if !offered && self.mode >= SslMode::Require {
            return Err(io::Error::other(server_tls::NOT_OFFERED));
        }
        Ok(offered && self.mode != SslMode::Disable)
    }

    /// Runs the TLS handshake, once the server expects it.
    #[dyn_future]
    pub async fn start_tls(&self, database: Packets) -> io::Result<Packets> {
        let stream = self.connector.connect(server_tls::server_name(&self.host), database.into_tcp()?).await;
        Ok(Packets::new(Stream::Database(Box::new(stream.map_err(server_tls::explain)?))))
    }
}
