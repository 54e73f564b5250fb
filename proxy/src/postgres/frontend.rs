//! The PostgreSQL side of a listener: accepts clients, and holds what their sessions share.

use super::{
    Session, cancel::Cancels, connector::Connector, handshake::Handshake, isolation::name_cache::NameCache,
};
use crate::{net::HANDSHAKE_TIMEOUT, resource::Resource};
use std::sync::Arc;
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// State shared by all sessions of one PostgreSQL database.
pub struct Frontend {
    pub resource: Arc<Resource>,
    pub cancels: Arc<Cancels>,
    pub name_cache: Arc<NameCache>,
    acceptor: Option<TlsAcceptor>,
}

impl Frontend {
    pub fn new(resource: Arc<Resource>, acceptor: Option<TlsAcceptor>, connector: TlsConnector) -> Self {
        let account = resource.backend.account();
        let cancels = Arc::new(Cancels::new(Connector {
            tls: connector,
            host: account.host.clone(),
            port: account.port,
        }));
        Self { resource, cancels, name_cache: Arc::default(), acceptor }
    }

    /// Connects a client to the database and relays its authentication, or its cancel request.
    pub async fn accept(&self, client: TcpStream) -> Option<Session> {
        let backend = &self.resource.backend;
        let handshake = Handshake {
            acceptor: self.acceptor.as_ref(),
            cancels: &self.cancels,
            database: backend.database(),
        };
        match timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake.authenticate(client))).await {
            Ok(Ok(connected)) => return connected.map(|connected| Session::new(self, connected)),
            Ok(Err(error)) => tracing::debug!(resource = backend.name(), %error, "client handshake failed"),
            Err(_) => tracing::debug!(resource = backend.name(), "client handshake timed out"),
        }
        None
    }
}
