//! How the service account connects to PostgreSQL.
//!
//! A *service connection* is a connection of that account. The *driver* is the crate `tokio-postgres`.

use super::{BackendError, CONNECT_TIMEOUT};
use atone_proxy_config::{Account, SslMode};
use atone_proxy_io::net::server_tls;
use futures_util::future::BoxFuture;
use std::{
    convert::Infallible,
    error::Error as _,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::Semaphore,
};
use tokio_postgres::{
    Client, Config, Connection, Error, Socket,
    config::{self, ChannelBinding},
    error::SqlState,
    tls::{self, MakeTlsConnect, TlsConnect},
};
use tokio_rustls::{TlsConnector, client::TlsStream, rustls::pki_types::ServerName};

/// Session settings of a service connection: unambiguous names and values, and short lock waits. The low `random_page_cost` makes
/// the planner use indexes even on small catalogs. With `row_security = off`, a query fails where a policy would otherwise hide
/// rows from it.
pub(super) const SETTINGS: &str = "SET client_encoding = 'UTF8'; SET search_path = pg_catalog; SET TimeZone = 'UTC'; \
    SET DateStyle = 'ISO'; SET standard_conforming_strings = on; SET client_min_messages = 'error'; \
    SET default_transaction_isolation = 'read committed'; SET default_transaction_read_only = off; \
    SET default_transaction_deferrable = off; SET lock_timeout = '3s'; SET statement_timeout = '60s'; \
    SET idle_in_transaction_session_timeout = '15s'; \
    SET row_security = off; SET jit = off; SET plan_cache_mode = force_generic_plan; SET random_page_cost = 1.1";

/// An expression that makes the session's commits durable. It keeps a setting that also waits for replicas.
pub(super) const DURABLE_COMMITS: &str = "CASE pg_catalog.current_setting('synchronous_commit') WHEN 'off' \
    THEN pg_catalog.set_config('synchronous_commit', 'on', false) END";

/// The time until a dead connection is detected.
const DEAD_AFTER: Duration = Duration::from_secs(10);

/// Opens service connections to one database.
#[derive(Clone)]
pub(crate) struct Connector {
    name: String,
    account: Arc<Account>,
    tls: Tls,
    /// Has one permit, so that only one client login at a time reads its `pg_hba.conf` rules on a connection outside the pools.
    pub(super) unpooled_lookups: Arc<Semaphore>,
}

impl Connector {
    pub(crate) fn new(name: &str, account: &Account) -> Self {
        let tls = Tls {
            connector: server_tls::connector(&account.tls),
            name: server_tls::server_name(&account.host),
        };
        Self {
            name: name.to_owned(),
            account: Arc::new(account.clone()),
            tls,
            unpooled_lookups: Arc::new(Semaphore::new(1)),
        }
    }

    /// Opens a connection. As in libpq, `prefer` also tries plain text if the TLS handshake fails or `pg_hba.conf` wants none. If
    /// that fails too, the first error is returned.
    async fn open(&self) -> Result<(Client, Connection<Socket, Encrypted>), Error> {
        let mut config = config(&self.account);
        let first = match config.connect(self.tls.clone()).await {
            Err(error) if config.get_ssl_mode() == config::SslMode::Prefer && may_be_about_tls(&error) => {
                error
            }
            result => return result,
        };
        config.ssl_mode(config::SslMode::Disable).connect(self.tls.clone()).await.map_err(|_| first)
    }

    /// A new connection, set up. A separate task does its I/O, and ends when the client is dropped.
    pub(crate) async fn connect(&self) -> Result<Client, BackendError> {
        let name = self.name.as_str();
        let connecting = async {
            let (client, driver) = Box::pin(self.open()).await?;
            let resource = name.to_owned();
            atone_proxy_io::tasks::spawn("connection to PostgreSQL", async move {
                if let Err(error) = driver.await {
                    tracing::debug!(resource, %error, "service connection lost");
                }
            });
            client.batch_execute(&format!("{SETTINGS}; SELECT {DURABLE_COMMITS}")).await?;
            Ok(client)
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(connected) => connected.map_err(|error: Error| BackendError::database(name, error)),
            Err(_) => Err(BackendError::Timeout(name.to_owned())),
        }
    }
}

/// Whether a connection without TLS might succeed: `pg_hba.conf` has rejected this one, or its TLS handshake has failed.
fn may_be_about_tls(error: &Error) -> bool {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    error.code() == Some(&SqlState::INVALID_AUTHORIZATION_SPECIFICATION)
        || cause.is_some_and(|cause| cause.kind() == io::ErrorKind::InvalidData)
}

fn config(account: &Account) -> Config {
    let mut config = Config::new();

    // The driver takes the socket's directory, and finds the file by the port. The port is the extension in `.s.PGSQL.5432`.
    let socket = account.socket.as_ref().and_then(|path| {
        let directory = path.parent()?;
        let port = path.extension()?.to_str()?.parse().ok()?;
        Some((directory, port))
    });
    match socket {
        Some((directory, port)) => config.host_path(directory).port(port),
        None => config.host(&account.host).port(account.port),
    };
    config
        .user(&account.user)
        .password(account.current_password())
        .dbname(&account.database)
        .application_name("atone-proxy")
        .connect_timeout(CONNECT_TIMEOUT)
        .keepalives_idle(DEAD_AFTER)
        .tcp_user_timeout(DEAD_AFTER)
        .ssl_mode(match account.tls.mode {
            SslMode::Disable => config::SslMode::Disable,
            SslMode::Prefer => config::SslMode::Prefer,
            // The driver only has to insist on TLS. `Tls::connector` verifies the certificate as the mode says.
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => config::SslMode::Require,
        });
    if account.tls.requires_channel_binding {
        config.channel_binding(ChannelBinding::Require);
    }
    config
}

/// Gives the driver the same TLS settings that the proxy uses for its clients' database connections.
#[derive(Clone)]
struct Tls {
    connector: TlsConnector,
    name: ServerName<'static>,
}

impl MakeTlsConnect<Socket> for Tls {
    type Stream = Encrypted;
    type TlsConnect = Self;
    type Error = Infallible;

    fn make_tls_connect(&mut self, _: &str) -> Result<Self, Infallible> {
        Ok(self.clone())
    }
}

impl TlsConnect<Socket> for Tls {
    type Stream = Encrypted;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Encrypted>>;

    fn connect(self, socket: Socket) -> Self::Future {
        Box::pin(async move {
            let stream = self.connector.connect(self.name, socket).await.map_err(server_tls::explain)?;
            Ok(Encrypted(Box::new(stream)))
        })
    }
}

/// A TLS stream, with the traits that the driver needs.
struct Encrypted(Box<TlsStream<Socket>>);

impl tls::TlsStream for Encrypted {
    fn channel_binding(&self) -> tls::ChannelBinding {
        // A SCRAM login ties itself to this TLS connection by a hash of the server's certificate.
        let (_socket, connection) = self.0.get_ref();
        let certificate = connection.peer_certificates().and_then(<[_]>::first);
        let hash = certificate.and_then(server_tls::end_point);
        hash.map_or_else(tls::ChannelBinding::none, tls::ChannelBinding::tls_server_end_point)
    }
}

impl AsyncRead for Encrypted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
