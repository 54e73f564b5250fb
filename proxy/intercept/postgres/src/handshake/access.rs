//! Applies `pg_hba.conf` to the client. The server can apply it only to the proxy.
//!
//! The server sees the proxy's address and TLS state, which *mask* the client's. Where they differ, the proxy reads the rules
//! itself.
//!
//! A `Masking` says in which of four ways the server may trust the proxy more than the client:
//!
//! * `address`: it sees the proxy's address, while the client is elsewhere.
//! * `encryption`: it sees TLS or a Unix socket, while the client sends plain text.
//! * `socket_user` and `certificate`: it sees the proxy's operating system user, or the proxy's client certificate.
//!
//! The first two decide which line of `pg_hba.conf` applies. The others may only spare the client its credentials.

use super::startup::{Applicant, MESSAGE_LIMIT, terminate};
use crate::{catalog::backend_of, error};
use atone_proxy_branch::{ClientError, ErrorKind, resource::Resource};
use atone_proxy_database::{Attempt, HbaVerdict};
use atone_proxy_io::{
    net::{
        Packets,
        route::{Masking, Origin, Route},
    },
    wire::postgres::{BodyReader, startup::Startup},
};
use std::io;

/// The database that a client has connected to, and the way to its server.
#[derive(Clone, Copy)]
pub(crate) struct Endpoint<'a> {
    pub resource: &'a Resource,
    pub route: &'a Route,
}

/// What a client may get.
pub(crate) enum Access {
    /// Whatever the server grants.
    Free,
    /// A session, but only if the server asks for credentials. If the server trusts the proxy without any, the caller refuses the
    /// client.
    WithCredentials,
    /// Only this ErrorResponse.
    Refused(Vec<u8>),
}

/// Finds out what the server would do if the client connected directly.
///
/// `applicant` is the client with its startup packet, and `origin` is its address. `database` is the connection that the proxy
/// has opened to the server for this client.
pub(crate) async fn check_access(
    endpoint: Endpoint<'_>,
    applicant: &Applicant,
    database: &Packets,
    origin: Origin,
) -> io::Result<Access> {
    let Applicant { client, startup, .. } = applicant;
    let masking = endpoint.route.masking(origin, client, database);
    let backend = &endpoint.resource.backend;

    // The server sees nothing that would make it trust the session more than its client, so its own check suffices.
    if !masking.any() {
        return Ok(Access::Free);
    }

    // Describe the connection that the client would have made directly. Without an `address`, it counts as coming from the
    // proxy's own. If the proxy reaches the server in plain text, the server may offer no TLS, so the client cannot count on
    // lines that need it.
    let attempt = Attempt {
        address: masking.address.then_some(origin.address),
        tls: endpoint.route.is_encrypted(origin, client) && (database.is_tls() || database.is_socket()),
        database: startup.database(),
        user: startup.user(),
        replication: startup.is_physical_replication(),
    };
    let verdict = match backend_of(endpoint.resource).hba(attempt.user).await {
        Ok(hba) => hba.map_or(HbaVerdict::Unknown, |hba| hba.verdict(&attempt)),
        Err(error) => {
            tracing::warn!(resource = backend.name(), %error, "cannot read pg_hba.conf");
            let error = ClientError::new(
                ErrorKind::Unavailable,
                "cannot read the server's host and TLS rules; see the proxy's log",
            );
            return Ok(Access::Refused(error::fatal_response(&error)));
        }
    };

    // The verdict is what the rules would do with the client. `Trusted` admits it without credentials, and `Challenged` asks for
    // them. `Unknown` means that the rules cannot be read, or depend on a host name or a regular expression.
    Ok(match verdict {
        HbaVerdict::Trusted => Access::Free,
        HbaVerdict::Refused if masking.address || masking.encryption => {
            let (what, key) = match (masking.address, masking.encryption) {
                (true, false) => ("no pg_hba.conf entry admits this address", "treat_as_local"),
                (true, true) => (
                    "no pg_hba.conf entry admits this address without TLS",
                    "treat_as_local with treat_as_encrypted",
                ),
                (false, _) => ("no pg_hba.conf entry admits a connection without TLS", "treat_as_encrypted"),
            };
            Access::Refused(refusal(endpoint, origin, startup, what, Some(key)))
        }
        // With `allow_from`, the client has passed that list, which then stands in for the server's address rules.
        HbaVerdict::Unknown if masking.address && endpoint.route.access.allow_from.is_none() => {
            let what = "the proxy cannot tell whether pg_hba.conf admits this address, and its allow_from is not set";
            Access::Refused(refusal(endpoint, origin, startup, what, Some("allow_from")))
        }
        // The server itself can tell whether it needs TLS. If the proxy reaches it by a Unix socket, such a test would show
        // nothing about a remote client, so that case takes the last arm.
        HbaVerdict::Unknown if masking.encryption && database.is_tls() => {
            try_plaintext(endpoint, applicant, masking).await?
        }
        // The server decides, but it must not admit the client on the proxy's trust alone. `Refused` gets here only if the server
        // sees the same address and encryption as it would directly, so that it applies the right line itself.
        HbaVerdict::Challenged | HbaVerdict::Refused | HbaVerdict::Unknown => Access::WithCredentials,
    })
}

/// Finds out whether the server would admit a client without TLS, when the rules do not tell. It sends the client's startup
/// packet on a new connection without TLS, and looks at the answer. No credentials follow.
async fn try_plaintext(
    endpoint: Endpoint<'_>,
    applicant: &Applicant,
    masking: Masking,
) -> io::Result<Access> {
    let mut probe = endpoint.route.server.connect().await?;
    probe.write(&applicant.packet).await?;
    loop {
        let message = probe.message(MESSAGE_LIMIT).await?;
        match message.tag {
            // An ErrorResponse: the server refuses the connection.
            b'E' => return Ok(Access::Refused(message.frame.into())),
            // AuthenticationOk: the server wants no password. It has decided that for the proxy's address, so a client on another
            // host must still give credentials.
            b'R' if BodyReader(message.body()).int() == Some(0) => {
                probe.write(&terminate()).await?;
                probe.close_and_wait().await;
                return Ok(if masking.address { Access::WithCredentials } else { Access::Free });
            }
            // Any other authentication request asks for credentials.
            b'R' => return Ok(Access::WithCredentials),
            _ => {}
        }
    }
}

/// Logs a refusal and returns its ErrorResponse. `key` is the configuration key that could exempt the client.
pub(crate) fn refusal(
    endpoint: Endpoint<'_>,
    origin: Origin,
    startup: &Startup,
    what: &str,
    key: Option<&str>,
) -> Vec<u8> {
    let client = origin.address;
    let user = startup.user();
    let database = startup.database();
    let advice = key.map(|key| format!("; {key} can exempt it")).unwrap_or_default();
    tracing::warn!(resource = endpoint.resource.backend.name(), %client, user, "refused a client: {what}{advice}");
    let message =
        format!("access denied for host \"{client}\", user \"{user}\", database \"{database}\": {what}");
    error::fatal_response(&ClientError::new(ErrorKind::Authentication, message))
}
