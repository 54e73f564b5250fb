//! The MySQL side of a listener: accepts clients, and holds what their sessions share.

use super::{
    Session, capture::analysis_cache::AnalysisCache, error, handshake::Handshake,
    settings_cache::SettingsCache,
};
use crate::{
    backend::MySql,
    net::{HANDSHAKE_TIMEOUT, Packets, Stream, password_key::PasswordKey},
    resource::Resource,
};
use atone_protocol::socket;
use std::{sync::Arc, time::Duration};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// How long the database may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared by all sessions of one MySQL or MariaDB database.
pub struct Frontend {
    pub resource: Arc<Resource>,
    pub mysql: Arc<MySql>,
    pub analyses: AnalysisCache,
    pub settings_cache: SettingsCache,
    /// Decrypts the passwords of clients without TLS.
    pub password_key: Arc<PasswordKey>,
    acceptor: Option<TlsAcceptor>,
    connector: TlsConnector,
}

impl Frontend {
    pub fn new(
        resource: Arc<Resource>,
        mysql: Arc<MySql>,
        password_key: Arc<PasswordKey>,
        acceptor: Option<TlsAcceptor>,
        connector: TlsConnector,
    ) -> Self {
        let (analyses, settings_cache) = Default::default();
        Self { resource, mysql, analyses, settings_cache, password_key, acceptor, connector }
    }

    /// Connects a client to the database and relays its authentication.
    pub async fn accept(self: &Arc<Self>, client: TcpStream) -> Option<Session> {
        let backend = &self.resource.backend;
        let (name, account) = (backend.name(), backend.account());
        let server =
            match timeout(CONNECT_TIMEOUT, TcpStream::connect((account.host.as_str(), account.port))).await {
                Ok(Ok(server)) => server,
                Ok(Err(error)) => return refuse(client, name, &error.to_string()).await,
                Err(_) => return refuse(client, name, "connection timed out").await,
            };
        socket::configure(&server);
        let handshake = Handshake {
            acceptor: self.acceptor.as_ref(),
            connector: &self.connector,
            key: &self.password_key,
            host: &account.host,
        };
        match timeout(HANDSHAKE_TIMEOUT, handshake.authenticate(client, server)).await {
            Ok(Ok(Some(connected))) => return Some(Session::new(self.clone(), connected)),
            Ok(Ok(None)) => {}
            Ok(Err(error)) => tracing::debug!(resource = name, %error, "client handshake failed"),
            Err(_) => tracing::debug!(resource = name, "client handshake timed out"),
        }
        // The server blocks the proxy's host after `max_connect_errors` aborted handshakes. A probe authenticates, which resets the count.
        backend.request_probe();
        None
    }
}

/// Tells the client that the database is down.
async fn refuse(client: TcpStream, database: &str, cause: &str) -> Option<Session> {
    tracing::warn!(resource = database, cause, "database cannot be reached");
    let mut client = Packets::new(Stream::Plain(client));
    let _ = client.send(&error::unreachable(database, cause), 0).await;
    client.close().await;
    None
}
