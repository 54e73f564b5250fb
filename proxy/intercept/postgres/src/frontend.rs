//! The PostgreSQL side of a listener: accepts clients, and holds what their sessions share.
//!
//! A connection passes two steps. `request` reads its startup packet or cancel request. `accept` then connects it to the database
//! that it names, which may be that of another listener. An `Applicant` is a client between those steps, and a `Ticket` is its
//! place in the listener's connection limits. `Origin` says where the client comes from.

use super::{
    error::too_many_connections,
    handshake::{Applicant, Endpoint, Request, authenticate, read_request, refusal},
    link::Cancels,
    session::Session,
    statement::Plans,
    transaction::NameCache,
};
use atone_protocol::dyn_future;
use atone_proxy_branch::resource::Resource;
use atone_proxy_io::net::{
    HANDSHAKE_TIMEOUT,
    admission::{Full, Ticket},
    route::{Origin, Route},
};
use std::{io, sync::Arc};
use tokio::{io::AsyncWriteExt, net::TcpStream, time::timeout};

/// State shared by all sessions of one PostgreSQL database.
pub struct Frontend {
    /// The protected database, with its service account, its rules and its connection to the coordinator.
    pub resource: Arc<Resource>,
    /// The keys by which cancel requests find their sessions.
    pub cancels: Arc<Cancels>,
    /// Which table a name means, for sessions with the same role and search path.
    pub(crate) name_cache: Arc<NameCache>,
    /// The analysis of each statement template.
    pub(crate) plans: Arc<Plans>,
    /// The server's address, and the listener's rules for TLS, access and connection limits.
    pub route: Route,
}

impl Frontend {
    pub fn new(resource: Arc<Resource>, route: Route) -> Self {
        let cancels = Arc::new(Cancels::new(route.server.clone()));
        let plans = Arc::new(Plans::new(resource.backend.metrics().plans.clone()));
        Self { resource, cancels, name_cache: Arc::default(), plans, route }
    }

    /// Reads what a client of this listener asks for. The ticket counts the client against this listener's limits. The caller
    /// drops it before it calls `accept`, which issues a ticket of the chosen database.
    #[dyn_future]
    pub async fn request(&self, mut client: TcpStream, origin: Origin) -> Option<(Request, Ticket)> {
        let ticket = match self.route.admission.arrive(origin.address) {
            Ok(ticket) => ticket,
            Err(full) => {
                // The connection closes anyway, whether or not the client gets the error.
                let _ = client.write_all(&self.overloaded(origin, full)).await;
                return None;
            }
        };
        let request = match self.in_time(read_request(&self.route, client)).await? {
            Request::Cancel(..) if !self.route.allows(origin) => return None,
            cancel @ Request::Cancel(..) => cancel,
            Request::Session(applicant) => Request::Session(self.screen(applicant, origin).await?),
        };
        Some((request, ticket))
    }

    /// Connects a client to this database and relays its authentication. The client may come from another listener, so the access
    /// rules and limits of this one are applied first.
    #[dyn_future]
    pub async fn accept(&self, applicant: Box<Applicant>, origin: Origin) -> Option<(Session, Ticket)> {
        let applicant = self.screen(applicant, origin).await?;

        // Count the client, and wait until the limit on unauthenticated clients lets it open a server connection.
        let admitted = async {
            let mut ticket = self.route.admission.arrive(origin.address)?;
            ticket.start_handshake().await.map(|()| ticket)
        };
        let mut ticket = match admitted.await {
            Ok(ticket) => ticket,
            Err(full) => return applicant.refuse(&self.overloaded(origin, full)).await,
        };
        let connected = self.in_time(authenticate(self.endpoint(), *applicant, origin, &ticket)).await?;
        ticket.authenticated();
        let session = Session::new(
            self.resource.clone(),
            &self.cancels,
            self.name_cache.clone(),
            self.plans.clone(),
            connected,
        );
        Some((session, ticket))
    }

    fn endpoint(&self) -> Endpoint<'_> {
        Endpoint { resource: &self.resource, route: &self.route }
    }

    /// Logs the refusal, and returns its ErrorResponse.
    fn overloaded(&self, origin: Origin, full: Full) -> Vec<u8> {
        tracing::warn!(resource = self.resource.backend.name(), client = %origin.address, "refused a client: {full}");
        too_many_connections(full)
    }

    /// Applies `allow_from` and `require_tls`.
    async fn screen(&self, applicant: Box<Applicant>, origin: Origin) -> Option<Box<Applicant>> {
        let what = if !self.route.allows(origin) {
            "the address is not in the proxy's allow_from"
        } else if self.route.access.require_tls && !self.route.is_encrypted(origin, &applicant.client) {
            "the proxy requires TLS (require_tls)"
        } else {
            return Some(applicant);
        };
        let response = refusal(self.endpoint(), origin, &applicant.startup, what, None);
        applicant.refuse(&response).await
    }

    /// Runs a step of the handshake within its timeout. A failure is logged, and gives `None`.
    async fn in_time<T>(&self, step: impl Future<Output = io::Result<Option<T>>>) -> Option<T> {
        let resource = self.resource.backend.name();
        match timeout(HANDSHAKE_TIMEOUT, Box::pin(step)).await {
            Ok(Ok(done)) => return done,
            Ok(Err(error)) => tracing::debug!(resource, %error, "client handshake failed"),
            Err(_) => tracing::debug!(resource, "client handshake timed out"),
        }
        None
    }

    /// Whether both are databases of one server, even if their URLs spell its address differently.
    pub fn shares_server_with(&self, other: &Self) -> bool {
        let ours = self.resource.backend.account();
        let theirs = other.resource.backend.account();
        if ours.host == theirs.host && ours.port == theirs.port {
            return true;
        }
        let our_server = self.server_identity();
        our_server.is_some() && our_server == other.server_identity()
    }

    /// The text by which the proxy tells primary servers apart, without the name of the database with which that text ends.
    fn server_identity(&self) -> Option<String> {
        let backend = &self.resource.backend;
        backend.primary_info().primary.strip_suffix(backend.database()).map(str::to_owned)
    }
}
