//! The MySQL side of a listener: admits a client, connects it to the database and starts its session.

use super::{error, handshake::authenticate, session::Session, shared::Frontend};
use atone_protocol::dyn_future;
use atone_proxy_io::net::{
    HANDSHAKE_TIMEOUT, Packets, Stream,
    admission::{Full, Ticket},
    route::Origin,
};
use std::sync::Arc;
use tokio::{net::TcpStream, time::timeout};

impl Frontend {
    /// Connects a client to the database and relays its authentication. Returns its session, with the `Ticket` that holds its
    /// place within the connection limits. `None` if the client was refused or the handshake has failed.
    #[dyn_future]
    pub async fn accept(self: &Arc<Self>, client: TcpStream, origin: Origin) -> Option<(Session, Ticket)> {
        let backend = &self.resource.backend;
        let resource = backend.name();
        let client = Packets::new(Stream::Plain(client));
        if !self.route.allows(origin) {
            tracing::warn!(resource, client = %origin.address, "refused a client: it is not in allow_from");
            return send_refusal(client, &error::host_not_allowed(origin.address)).await;
        }
        let mut ticket = match self.admit(origin).await {
            Ok(ticket) => ticket,
            Err(full) => {
                tracing::warn!(resource, client = %origin.address, "refused a client: {full}");
                return send_refusal(client, &error::too_many_connections(full)).await;
            }
        };
        let database = match self.route.server.connect().await {
            Ok(database) => database,
            Err(cause) => {
                tracing::warn!(resource, %cause, "database cannot be reached");
                return send_refusal(client, &error::unreachable(resource, &cause.to_string())).await;
            }
        };
        let handshake = Box::pin(authenticate(self, client, database, origin, &ticket));
        match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(Some(connected))) => {
                ticket.authenticated();
                return Some((Session::new(self.clone(), connected, origin), ticket));
            }
            Ok(Ok(None)) => {}
            Ok(Err(error)) => tracing::debug!(resource, %error, "client handshake failed"),
            Err(_) => tracing::debug!(resource, "client handshake timed out"),
        }
        // The server blocks the proxy's host after `max_connect_errors` aborted handshakes. So the service account is asked to
        // probe the server. It authenticates for that, which resets the count.
        backend.request_probe();
        None
    }

    /// Counts the connection against the listener's limits, and waits until the client may open a server connection.
    async fn admit(&self, origin: Origin) -> Result<Ticket, Full> {
        let mut ticket = self.route.admission.arrive(origin.address)?;
        ticket.start_handshake().await?;
        Ok(ticket)
    }
}

/// Sends an error in place of the greeting, and closes the connection. The result is always `None`, so that a caller can return
/// it.
async fn send_refusal<T>(mut client: Packets, error: &[u8]) -> Option<T> {
    let _ = client.send(error, 0).await;
    client.close().await;
    None
}

/// Refuses a client whose database is not served yet.
#[dyn_future]
pub async fn refuse(client: TcpStream, database: &str, cause: &str) {
    send_refusal::<()>(Packets::new(Stream::Plain(client)), &error::unreachable(database, cause)).await;
}
