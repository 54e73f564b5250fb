//! Relays the startup packet and the authentication exchange, up to the first ReadyForQuery.
//!
//! The server's messages here are `R` (an authentication request), `E` (ErrorResponse), `S` (ParameterStatus), `K`
//! (BackendKeyData) and `Z` (ReadyForQuery). An `Applicant` is a client that has sent its startup packet, and a `Ticket` is its
//! place in the listener's connection limits. An `Endpoint` is the database behind the listener, with the `Route` to its server.
//! An `Origin` is the client's address.
//!
//! The server sees the proxy's address, and not the client's, so its host rules may be laxer for the proxy. `check_access`
//! therefore finds out what the server would demand of the client itself.

use super::{
    access::{Access, Endpoint, check_access, refusal},
    initial_settings::{self, InitialSettings},
    other_database::{is_protected, wrong_listener},
    scram,
    startup::{Applicant, MESSAGE_LIMIT, terminate},
};
use crate::{
    error::{self, too_many_connections},
    link::{connect, fit, invalid},
};
use atone_proxy_config::SslMode;
use atone_proxy_io::{
    net::{
        Packets,
        admission::{Full, Ticket},
        route::{Origin, Route},
    },
    wire::postgres::{
        BodyReader, Fault, Message,
        build::framed,
        parameter,
        startup::{Startup, without_channel_binding},
    },
};
use std::{collections::BTreeMap, io};

// The kinds of authentication request.
const OK: i32 = 0;

const CLEARTEXT_PASSWORD: i32 = 3;

const SASL: i32 = 10;

const SASL_FINAL: i32 = 12;

/// invalid_authorization_specification, as for a missing `pg_hba.conf` entry.
const NO_ENTRY: &str = "28000";

/// Both connections after a successful handshake.
pub struct Connected {
    pub client: Packets,
    pub database: Packets,
    /// The client's startup packet.
    pub(crate) startup: Startup,
    /// The server's ParameterStatus values.
    pub(crate) parameters: BTreeMap<String, String>,
    /// The session's cancel key.
    pub key: Vec<u8>,
    /// The transaction status of the first ReadyForQuery.
    pub status: u8,
    /// The `atone` settings from the server's configuration, ALTER ROLE or ALTER DATABASE. It also has the server's *identity*, a
    /// text that changes with a failover.
    pub(crate) given: InitialSettings,
}

/// Relays the handshake. `None`: there is no session, and the client has received the error.
pub(crate) async fn authenticate(
    endpoint: Endpoint<'_>,
    mut applicant: Applicant,
    origin: Origin,
    ticket: &Ticket,
) -> io::Result<Option<Connected>> {
    let handshake = Handshake { endpoint, applicant: &mut applicant, origin, ticket };
    match handshake.log_in().await {
        Ok(database) => finish(endpoint, applicant, database).await,
        Err(Failure::Refused(response)) => Ok(applicant.refuse(&response).await),
        Err(Failure::Broken(error)) => Err(error),
    }
}

/// Relays what follows AuthenticationOk, up to the first ReadyForQuery. `None`: the client has received an error.
async fn finish(
    endpoint: Endpoint<'_>,
    applicant: Applicant,
    mut database: Packets,
) -> io::Result<Option<Connected>> {
    let Applicant { mut client, startup, .. } = applicant;
    let mut parameters = BTreeMap::new();
    let mut key = Vec::new();
    loop {
        let message = next(&mut database, &mut client).await?;
        match message.tag {
            b'E' => {
                client.write(&message.frame).await?;
                return Ok(None);
            }
            b'S' => parameters.extend(parameter(message.body())),
            b'K' => key = message.body().to_vec(),
            b'Z' => {
                let status = message.body().first().copied().unwrap_or(b'I');
                let backend = &endpoint.resource.backend;

                // `fit` fails for a session that cannot join global transactions. Only one that can needs the `atone` settings and
                // the server's identity.
                let given = match fit(backend.database(), &startup) {
                    Ok(()) => {
                        initial_settings::request(&mut database, &mut client, backend.identity()).await?
                    }
                    Err(_) if startup.is_for_replication() => InitialSettings::default(),
                    // The login is to another database than the listener's. It is refused if Atone protects that one too, because
                    // this listener would not check its writes.
                    Err(_) => {
                        if is_protected(&mut database, &mut client).await? {
                            let refusal = wrong_listener(startup.database(), backend.database());
                            client.write(&error::fatal_response(&refusal)).await?;
                            return Ok(None);
                        }
                        InitialSettings::default()
                    }
                };
                client.write(&message.frame).await?;
                return Ok(Some(Connected { client, database, startup, parameters, key, status, given }));
            }
            _ => {}
        }
        client.write(&message.frame).await?;
    }
}

/// The server's next message, unless the client disconnects first.
async fn next(database: &mut Packets, client: &mut Packets) -> io::Result<Message> {
    loop {
        tokio::select! {
            message = database.message(MESSAGE_LIMIT) => return message,
            more = client.fill() => {
                if !more? {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                if client.arrived().len() > MESSAGE_LIMIT {
                    return Err(invalid("the client sent over 1 MiB before authenticating"));
                }
            }
        }
    }
}

/// A handshake up to AuthenticationOk.
struct Handshake<'a> {
    endpoint: Endpoint<'a>,
    applicant: &'a mut Applicant,
    origin: Origin,
    ticket: &'a Ticket,
}

impl Handshake<'_> {
    /// Relays the exchange up to AuthenticationOk, and returns the connection to the server.
    async fn log_in(mut self) -> Result<Packets, Failure> {
        // Connect, and check what the server would demand of a client at this address.
        let route = self.endpoint.route;
        let mut database = connect(&route.server).await.map_err(|error| self.unreachable(&error))?;
        let mut needs_credentials =
            match check_access(self.endpoint, self.applicant, &database, self.origin).await? {
                Access::Free => false,
                Access::WithCredentials => true,
                Access::Refused(response) => return Err(Failure::Refused(response)),
            };

        // Send the startup packet, and relay the exchange until the server accepts or refuses the client.
        database.write(&self.applicant.packet).await?;

        // With `sslmode=prefer`, the proxy may use TLS although the client does not. Only the server's first message can then
        // lead to a retry without TLS.
        let mut may_retry =
            route.server.mode == SslMode::Prefer && database.is_tls() && !self.applicant.client.is_tls();
        loop {
            let message = next(&mut database, &mut self.applicant.client).await?;
            let may_retry_now = std::mem::take(&mut may_retry);
            match (message.tag, BodyReader(message.body()).int()) {
                // The server has refused the proxy's TLS connection. This may be a `hostnossl` account, which this client could
                // use directly, so try again without TLS.
                (b'E', _) if may_retry_now && Fault::read(message.body()).state == NO_ENTRY => {
                    database = route.server.connect().await.map_err(|error| self.unreachable(&error))?;
                    database.write(&self.applicant.packet).await?;
                }
                (b'E', _) => return Err(Failure::Refused(message.frame.into())),
                (b'R', None) => return Err(invalid("a short authentication request").into()),
                // The server has accepted the login without a challenge, although a client at this address must prove who it is.
                // The refusal names `treat_as_local`, the configuration key that could exempt the client.
                (b'R', Some(OK)) if needs_credentials => {
                    database.write(&terminate()).await?;
                    let what = "the server asks for no password because it trusts the proxy, not the client";
                    let startup = &self.applicant.startup;
                    return Err(Failure::Refused(refusal(
                        self.endpoint,
                        self.origin,
                        startup,
                        what,
                        Some("treat_as_local"),
                    )));
                }
                (b'R', Some(OK)) => {
                    self.applicant.client.write(&message.frame).await?;
                    return Ok(database);
                }
                // Every other request but the last message of SASL expects an answer. The server is thus checking credentials, so
                // its AuthenticationOk can be accepted.
                (b'R', Some(kind)) if kind != SASL_FINAL => {
                    self.challenge(&mut database, &message, kind).await?;
                    needs_credentials = false;
                }
                _ => self.applicant.client.write(&message.frame).await?,
            }
        }
    }

    /// Relays one authentication request of this `kind`, and the client's answer. If channel binding prevents that, the proxy
    /// logs in with the client's password instead.
    async fn challenge(
        &mut self,
        database: &mut Packets,
        request: &Message,
        kind: i32,
    ) -> Result<(), Failure> {
        let route = self.endpoint.route;
        let client = &self.applicant.client;
        let mut frame = request.frame.to_vec();
        if kind == CLEARTEXT_PASSWORD && exposes_password(route, self.origin, client, database) {
            return Err(Failure::Refused(error::fatal_response(&error::cleartext_password())));
        }

        // Channel binding works end to end only if the proxy shows the server's own certificate. Otherwise it is removed from the
        // offered mechanisms.
        let proxy_certificate = match &route.client_tls {
            Some(tls) if client.is_tls() => Some(tls.certificate()),
            _ => None,
        };
        let shows_server_certificate =
            || proxy_certificate.is_some() && proxy_certificate.as_ref() == database.peer_certificate();
        if kind == SASL && !shows_server_certificate() {
            let offered = without_channel_binding(request.body())
                .ok_or_else(|| invalid("a malformed list of SASL mechanisms"))?;

            // A client on TLS that is offered no binding says so in its proof, which the server rejects as an attack. So the
            // proxy asks the client for its password, and runs SCRAM itself (`super::scram`).
            if client.is_tls() && offered != request.body() {
                let answer = self.request(&framed(b'R', &CLEARTEXT_PASSWORD.to_be_bytes())).await?;
                let password = if answer.tag == b'p' { BodyReader(answer.body()).text() } else { None };
                let password = password.ok_or_else(|| invalid("not a password message"))?;
                return match scram::log_in(database, password).await? {
                    Some(error) => Err(Failure::Refused(error.frame.into())),
                    None => Ok(()),
                };
            }
            frame = framed(b'R', &offered);
        }
        let answer = self.request(&frame).await?;
        Ok(database.write(&answer.frame).await?)
    }

    /// Sends the client an authentication request, and returns its answer.
    async fn request(&mut self, request: &[u8]) -> Result<Message, Failure> {
        self.applicant.client.write(request).await?;
        tokio::select! {
            biased;
            answer = self.applicant.client.message(MESSAGE_LIMIT) => Ok(answer?),
            // The listener limits its unauthenticated clients. One that stays silent must give its place to one that waits.
            () = self.ticket.displaced() => Err(Failure::Refused(too_many_connections(Full::Unauthenticated))),
        }
    }

    fn unreachable(&self, cause: &io::Error) -> Failure {
        tracing::warn!(resource = self.endpoint.resource.backend.name(), %cause, "database cannot be reached");
        Failure::Refused(error::fatal_response(&error::unreachable(&cause.to_string())))
    }
}

/// Whether a cleartext password would be encrypted on one connection and readable on the other. A Unix socket to the server
/// counts as safe, and so does a client on loopback or in `treat_as_encrypted`. With a generated certificate the operator has not
/// asked for TLS, so the password may go on in clear (`may_expose_password`).
fn exposes_password(route: &Route, origin: Origin, client: &Packets, database: &Packets) -> bool {
    match (client.is_tls(), database.is_tls()) {
        (true, false) => !database.is_socket() && !route.may_expose_password(),
        (false, true) => !origin.address.is_loopback() && !route.is_encrypted(origin, client),
        _ => false,
    }
}

/// Why a handshake ends without a session.
enum Failure {
    /// The client gets this ErrorResponse.
    Refused(Vec<u8>),
    /// A connection has failed, or a peer has violated the protocol.
    Broken(io::Error),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Broken(error)
    }
}
