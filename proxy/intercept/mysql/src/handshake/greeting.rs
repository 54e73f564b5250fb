//! The connection handshake. The greeting and the client's response pass through, so the database checks the
//! credentials. The proxy negotiates only TLS and compression.
//!
//! The server speaks first, with its *greeting*. The client answers with its *handshake response*, which `Answer` parses. A
//! client that wants TLS first sends only the start of that response, the *TLS request*. That packet is read without reading
//! ahead (`lone_packet`), because MySQL clients send the start of the TLS handshake right behind it.

use super::{
    access::tls_required,
    auth::{AuthExchange, AuthOutcome, HANDSHAKE_LIMIT, legs},
};
use crate::{
    error::{self, malformed},
    shared::Frontend,
};
use atone_proxy_branch::{ClientError, ErrorKind};
use atone_proxy_io::{
    net::{
        Packets,
        admission::{Full, Ticket},
        route::Origin,
    },
    wire::mysql::{
        auth::Method,
        capability::{NOT_RELAYED, QUERY_ATTRIBUTES},
        greeting::{Answer, Greeting, set_tls, strip_unrelayed},
        packet::frames,
    },
};
use std::io;

/// The fixed part of a handshake response, which is also the TLS request. The user name follows.
const FIXED_PART: usize = 32;

/// Both connections after a successful handshake.
pub struct Connected {
    pub client: Packets,
    pub database: Packets,
    /// The client's handshake response.
    pub(crate) answer: Answer,
    /// The client sends query attributes, whether or not the server supports them. The proxy always offers them, because they can
    /// carry an xid.
    pub(crate) attributes: bool,
    /// The authentication plugin in use, with the server's nonce. A later COM_CHANGE_USER needs them.
    pub(crate) method: Method,
    /// The status flags of the server's OK.
    pub status: u16,
    /// The server's connection id.
    pub(crate) number: u64,
}

/// Relays the handshake. `None`: the client was rejected, and has received the error.
///
/// `origin` is where the client connects from, and `ticket` is its place among the connections that the proxy admits.
pub(crate) async fn authenticate(
    frontend: &Frontend,
    mut client: Packets,
    mut database: Packets,
    origin: Origin,
    ticket: &Ticket,
) -> io::Result<Option<Connected>> {
    // Relay the server's greeting, and wait for the client's response. `route` has the TLS and access settings for this database.
    // The greeting offers TLS if the proxy does. The last argument of `send` is the packet's sequence id.
    let route = &frontend.route;
    let first = database.packet(HANDSHAKE_LIMIT).await?;
    let Some(greeting) = Greeting::read(first.payload.to_vec()) else {
        // An error instead of a greeting, such as too many connections or a blocked host.
        client.send(&first.payload, first.sequence).await?;
        return Ok(None);
    };
    client.send(&greeting.for_client(route.client_tls.is_some()), 0).await?;
    let mut reply = tokio::select! {
        biased;
        reply = client.lone_packet(HANDSHAKE_LIMIT) => reply?,
        // A client that stays silent must give its place to one that waits. The error has the sequence id 2, as the reply to a
        // handshake response would.
        () = ticket.displaced() => {
            client.send(&error::too_many_connections(Full::Unauthenticated), 2).await?;
            return Ok(None);
        }
    };

    // Start TLS if the client asks for it. Its real response follows inside TLS.
    let read = |payload: &[u8]| {
        Answer::read(payload).ok_or_else(|| malformed("not a protocol 4.1 handshake response"))
    };
    let mut answer = read(&reply.payload)?;
    if answer.tls_request {
        let tls =
            route.client_tls.as_ref().ok_or_else(|| malformed("the client requested TLS, which is off"))?;
        client = tls.accept_mysql(client.into_tcp()?).await?;
        reply = client.packet(HANDSHAKE_LIMIT).await?;
        answer = read(&reply.payload)?;
    }

    // Apply the proxy's own rules. `to_client` is the sequence id of the next packet for the client.
    let to_client = reply.sequence.wrapping_add(1);
    let refuse = async |mut client: Packets, error: ClientError| {
        client.send(&error::payload(&error), to_client).await.map(|()| None)
    };
    if route.access.require_tls && !route.is_encrypted(origin, &client) {
        return refuse(client, tls_required()).await;
    }
    if answer.schema.as_ref().is_some_and(|s| s.eq_ignore_ascii_case(b"atone")) {
        return refuse(client, error::reserved_schema()).await;
    }

    // Make the copy of the response that the server gets, and start TLS with the server if necessary. The flags in
    // `NOT_RELAYED` are removed. They include compression, which ends at the proxy.
    let attributes = answer.capabilities & QUERY_ATTRIBUTES != 0;
    // Some clients set flags that were not offered. The server uses the intersection.
    answer.capabilities &= greeting.capabilities() & !NOT_RELAYED;
    let mut response = reply.payload.to_vec();
    let compression = strip_unrelayed(&mut response, greeting.capabilities());
    let mut database = match negotiate_tls(frontend, database, &greeting, &mut response).await {
        Ok(database) => database,
        Err(cause) => {
            let resource = frontend.resource.backend.name();
            tracing::warn!(resource, %cause, "database cannot be reached");
            let message = format!("database '{resource}' cannot be reached: {cause}");
            return refuse(client, ClientError::new(ErrorKind::Unavailable, message)).await;
        }
    };

    // Relay the authentication. Compression starts only after it. The client's response may already hold the password. If only
    // one of the two connections (`legs`) is encrypted, that may be the wrong form for the server: `sha256_password` sends clear
    // text under TLS, and RSA-encrypted text otherwise. `first_may_pass` refuses that plugin then. It also refuses a clear-text
    // plugin on an unencrypted connection to the server, unless the configuration allows that.
    let plugin = answer.plugin.as_deref().unwrap_or(greeting.plugin());
    let mut method = Method::new(plugin, greeting.nonce());
    if !method.first_may_pass(legs(frontend, &client, &database)) {
        return refuse(client, error::cleartext_password_refused()).await;
    }

    // The greeting has the sequence id 0, and a TLS request has taken 1.
    let response_sequence = if database.is_tls() { 2 } else { 1 };
    let (request, to_database) = frames(&response, response_sequence);
    let exchange = AuthExchange {
        frontend,
        origin,
        client: &mut client,
        to_client,
        database: &mut database,
        to_database,
        capabilities: answer.capabilities,
        method: &mut method,
    };
    match exchange.run(&request, &response[FIXED_PART..]).await? {
        AuthOutcome::Accepted(status) => {
            if let Some(algorithm) = compression {
                client.compress(algorithm)?;
            }
            let number = greeting.connection.into();
            Ok(Some(Connected { client, database, answer, attributes, method, status, number }))
        }
        AuthOutcome::Refused | AuthOutcome::Failed => Ok(None),
    }
}

/// Starts TLS with the server if `sslmode` calls for it, and sets the flag in the client's `response` to match.
async fn negotiate_tls(
    frontend: &Frontend,
    mut database: Packets,
    greeting: &Greeting,
    response: &mut [u8],
) -> io::Result<Packets> {
    let server = &frontend.route.server;
    let tls = server.uses_tls(greeting.offers_tls())?;
    set_tls(response, tls);
    if !tls {
        return Ok(database);
    }
    database.send(&response[..FIXED_PART], 1).await?;
    server.start_tls(database).await
}
