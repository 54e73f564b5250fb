//! The MySQL side of a listener: accepts clients, and holds what their sessions share.

use super::{
    capture::analysis_cache::AnalysisCache, error, handshake, service_reads::ServiceReads, session::Session,
    settings_cache::SettingsCache,
};
use crate::{
    backend::MySql,
    net::{
        HANDSHAKE_TIMEOUT, Packets, Stream,
        admission::{Full, Ticket},
        password_key::PasswordKey,
        route::{Origin, Route},
    },
    resource::Resource,
};
use std::sync::Arc;
use tokio::{net::TcpStream, time::timeout};

/// State shared by all sessions of one MySQL or MariaDB database.
pub struct Frontend {
    pub resource: Arc<Resource>,
    pub mysql: Arc<MySql>,
    pub analyses: AnalysisCache,
    pub settings_cache: SettingsCache,
    pub service_reads: ServiceReads,
    /// Decrypts the passwords of clients without TLS.
    pub password_key: Arc<PasswordKey>,
    pub route: Route,
}

impl Frontend {
    pub fn new(
        resource: Arc<Resource>,
        mysql: Arc<MySql>,
        password_key: Arc<PasswordKey>,
        route: Route,
    ) -> Self {
        let (analyses, settings_cache, service_reads) = Default::default();
        Self { resource, mysql, analyses, settings_cache, service_reads, password_key, route }
    }

    /// Connects a client to the database and relays its authentication.
    pub async fn accept(self: &Arc<Self>, client: TcpStream, origin: Origin) -> Option<(Session, Ticket)> {
        let backend = &self.resource.backend;
        let (resource, client) = (backend.name(), Packets::new(Stream::Plain(client)));
        if !self.route.allows(origin) {
            tracing::warn!(resource, client = %origin.address, "refused a client: it is not in allow_from");
            return refuse(client, &error::host_not_allowed(origin.address)).await;
        }
        let mut ticket = match self.admit(origin).await {
            Ok(ticket) => ticket,
            Err(full) => {
                tracing::warn!(resource, client = %origin.address, "refused a client: {full}");
                return refuse(client, &error::too_many_connections(full)).await;
            }
        };
        let database = match self.route.server.connect().await {
            Ok(database) => database,
            Err(cause) => {
                tracing::warn!(resource, %cause, "database cannot be reached");
                return refuse(client, &error::unreachable(resource, &cause.to_string())).await;
            }
        };
        let handshake = Box::pin(handshake::authenticate(self, client, database, origin, &ticket));
        match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(Some(connected))) => {
                ticket.authenticated();
                return Some((Session::new(self.clone(), connected, origin), ticket));
            }
            Ok(Ok(None)) => {}
            Ok(Err(error)) => tracing::debug!(resource, %error, "client handshake failed"),
            Err(_) => tracing::debug!(resource, "client handshake timed out"),
        }
        // The server blocks the proxy's host after `max_connect_errors` aborted handshakes. A probe authenticates, which resets the count.
        backend.request_probe();
        None
    }

    async fn admit(&self, origin: Origin) -> Result<Ticket, Full> {
        let mut ticket = self.route.admission.arrive(origin.address)?;
        ticket.start_handshake().await?;
        Ok(ticket)
    }
}

/// Sends an error in place of the greeting.
async fn refuse<T>(mut client: Packets, error: &[u8]) -> Option<T> {
    let _ = client.send(error, 0).await;
    client.close().await;
    None
}
