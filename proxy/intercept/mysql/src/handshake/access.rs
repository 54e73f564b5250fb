//! Applies an account's host and TLS rules to the client. The server can apply them only to the proxy.
//!
//! The server sees the proxy's address and connection. So an account such as `'app'@'10.0.0.%'`, or one with `REQUIRE SSL`, would
//! admit any client of the proxy.
//!
//! The flags of `Masking` say that the server sees the proxy's `address`, its `encryption`, its `socket_user` or its
//! `certificate` in place of the client's. A `Login` is one account of the server, with its rules. One user name may have several
//! accounts, for different hosts, and the server chooses one of them at the login.

use atone_proxy_branch::{ClientError, ErrorKind};
use atone_proxy_database::{Login, MySql};
use atone_proxy_io::{
    net::{Packets, route::Masking},
    wire::mysql::{capability::QUERY_ATTRIBUTES, command, packet::PayloadReader},
};
use ipnet::IpNet;
use std::{io, net::IpAddr};

/// The size limit for a packet of the reply to [`CURRENT_USER`].
const PACKET_LIMIT: usize = 4096;
/// The query does not depend on the session's character set or `sql_select_limit`.
const CURRENT_USER: &[u8] = b"SELECT CAST(CURRENT_USER() AS BINARY) LIMIT 1";
/// ER_SECURE_TRANSPORT_REQUIRED
const INSECURE_TRANSPORT: u16 = 3159;

/// The check of one login.
pub(crate) struct AccountCheck<'a> {
    pub mysql: &'a MySql,
    /// The database's name, for the log.
    pub resource: &'a str,
    pub masking: Masking,
    /// The user name as the client sent it.
    pub user: &'a [u8],
}

/// What is known before the server sees the credentials.
pub(crate) enum Precheck {
    /// The client may use each of these accounts, one of which the server will choose.
    Admit(Vec<Login>),
    Refuse(ClientError),
    /// The outcome depends on the account that the server chooses, so `AccountCheck::after` must decide.
    Undecided,
}

/// Why a client may not use an account. `AccountCheck::refusal` has the message for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    Host,
    Tls,
    SecureTransport,
    Identity,
    UnknownAccount,
}

impl AccountCheck<'_> {
    /// The check before the server sees the credentials. It decides only if the client may use all accounts of its user name, or
    /// none. That spares the query for the chosen account (`current_user`), which [`Self::after`] needs.
    pub(crate) async fn before(&self) -> Precheck {
        // Only a name of plain ASCII characters is looked up. The server unquotes and transcodes other names, so it may choose an
        // account that a lookup would miss.
        let plain = |name: &&str| name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-.$".contains(&b));
        let Some(user) = std::str::from_utf8(self.user).ok().filter(plain) else {
            return Precheck::Undecided;
        };
        let logins = match self.logins(user).await {
            Ok(logins) if logins.iter().any(|login| login.user == user) => logins,
            Ok(_) => return Precheck::Undecided,
            Err(error) => return Precheck::Refuse(error),
        };
        let mut refused = Vec::new();
        for login in &logins {
            refused.extend(self.objection(login).await.map(|reason| (login, reason)));
        }

        // `logins` may include anonymous accounts. The message names an account with the user's own name, if one is refused.
        match refused.iter().max_by_key(|(login, _)| login.user == user) {
            None => Precheck::Admit(logins),
            Some((login, reason)) if refused.len() == logins.len() => {
                Precheck::Refuse(self.refusal(&format!("{}@{}", login.user, login.host), *reason))
            }
            Some(_) => Precheck::Undecided,
        }
    }

    /// The check after the login, of the account that the server chose, given as `user@host`.
    pub(crate) async fn after(&self, account: &str) -> Result<Login, ClientError> {
        let (user, host) = account.rsplit_once('@').unwrap_or_default();
        let chosen = |login: &Login| login.user == user && login.host.eq_ignore_ascii_case(host);
        let login = self.logins(user).await?.into_iter().find(chosen);
        let login = login.ok_or_else(|| self.refusal(account, Reason::UnknownAccount))?;
        self.objection(&login).await.map_or(Ok(login), |reason| Err(self.refusal(account, reason)))
    }

    /// The accounts that the server may choose for this user name.
    async fn logins(&self, user: &str) -> Result<Vec<Login>, ClientError> {
        self.mysql.logins(user).await.map_err(|error| {
            tracing::warn!(resource = self.resource, %error, "cannot read an account's host and TLS rules");
            ClientError::new(
                ErrorKind::Unavailable,
                "cannot read the account's host and TLS rules; see the proxy's log",
            )
        })
    }

    /// Why the client may not use this account, or `None` if it may.
    async fn objection(&self, login: &Login) -> Option<Reason> {
        let masking = self.masking;
        // The server would accept the proxy's operating system user or certificate as the proof of identity, without a password.
        // An account that also has a password is admitted, because the client must still know that.
        let accepts_socket_user = masking.socket_user && login.by_socket;
        let accepts_certificate =
            masking.certificate && login.requires_certificate && login.password_hash.is_empty();
        if masking.encryption && login.secure_transport {
            Some(Reason::SecureTransport)
        } else if masking.address && !host_matches(&login.host, masking.origin.address).await {
            Some(Reason::Host)
        } else if masking.encryption && login.requires_tls {
            Some(Reason::Tls)
        } else if accepts_socket_user || accepts_certificate {
            Some(Reason::Identity)
        } else {
            None
        }
    }

    /// Logs the refusal together with the setting that would exempt the client, and returns the client's error.
    fn refusal(&self, account: &str, reason: Reason) -> ClientError {
        let (what, key) = match reason {
            Reason::Host => ("the account is limited to other hosts", "treat_as_local"),
            Reason::Tls => ("the account requires TLS", "treat_as_encrypted"),
            Reason::SecureTransport => {
                ("the server requires TLS (require_secure_transport)", "treat_as_encrypted")
            }
            Reason::Identity => {
                ("the account would be identified by the proxy's socket or certificate", "treat_as_local")
            }
            Reason::UnknownAccount => {
                ("the account's host and TLS rules cannot be checked", "treat_as_local")
            }
        };
        let client = self.masking.origin.address;
        tracing::warn!(resource = self.resource, %client, account, "refused a client: {what}; {key} can exempt it");
        let kind = match reason == Reason::SecureTransport && !self.mysql.is_mariadb() {
            true => ErrorKind::Server(INSECURE_TRANSPORT),
            false => ErrorKind::Authentication,
        };
        let user: String = String::from_utf8_lossy(self.user).chars().take(128).collect();
        ClientError::new(kind, format!("Access denied for user '{user}'@'{client}': {what}"))
    }
}

/// The error for a plaintext client of a database with `require_tls`.
pub(crate) fn tls_required() -> ClientError {
    ClientError::new(
        ErrorKind::Server(INSECURE_TRANSPORT),
        "connections without TLS are prohibited (require_tls)",
    )
}

/// Asks the server which account it chose. Empty if it does not say, as with an expired password.
pub(crate) async fn current_user(database: &mut Packets, capabilities: u32) -> io::Result<String> {
    // With query attributes, a query starts with their number, which is 0, and the number of their sets, which is 1.
    let attributes: &[u8] = if capabilities & QUERY_ATTRIBUTES == 0 { &[] } else { &[0, 1] };
    database.send(&[&[command::QUERY], attributes, CURRENT_USER].concat(), 0).await?;
    loop {
        let packet = database.packet(PACKET_LIMIT).await?;
        let mut reader = PayloadReader(&packet.payload);
        match packet.payload.first() {
            // An error.
            Some(0xff) => return Ok(String::new()),
            // The EOF packet after the column definition.
            Some(0xfe) => {}
            // Of the other packets, only the row is a single string with an @.
            _ => {
                if let Some(row) =
                    reader.lenenc_bytes().filter(|row| row.contains(&b'@') && reader.0.is_empty())
                {
                    // Read the packet that ends the result.
                    database.packet(PACKET_LIMIT).await?;
                    return Ok(String::from_utf8_lossy(row).into_owned());
                }
            }
        }
    }
}

/// Whether an account's host covers this client. A client on the proxy's host never gets here, because `Masking::address` is not
/// set for it. So `localhost` never matches. Nor does a host name with wildcards, which would need a reverse lookup.
async fn host_matches(pattern: &str, client: IpAddr) -> bool {
    let pattern = pattern.to_ascii_lowercase();

    // A network has a prefix length or a mask, as in `10.0.0.0/8` or `10.0.0.0/255.0.0.0`.
    if let Some((address, mask)) = pattern.split_once('/') {
        let masked = || IpNet::with_netmask(address.parse().ok()?, mask.parse().ok()?).ok();
        return pattern.parse().ok().or_else(masked).is_some_and(|network: IpNet| network.contains(&client));
    }
    if pattern.is_empty() || like(pattern.as_bytes(), client.to_string().as_bytes()) {
        return true;
    }
    if pattern == "localhost" || pattern.contains('%') || pattern.parse::<IpAddr>().is_ok() {
        return false;
    }

    // What remains is a host name.
    let found = tokio::net::lookup_host((pattern.as_str(), 0)).await;
    found.is_ok_and(|mut found| found.any(|address| address.ip().to_canonical() == client))
}

/// SQL's LIKE, in quadratic time at worst.
fn like(pattern: &[u8], text: &[u8]) -> bool {
    // `matches[n]` says whether the pattern so far matches the first `n` bytes of the text.
    let mut matches: Vec<bool> = (0..=text.len()).map(|n| n == 0).collect();
    for &symbol in pattern {
        if symbol == b'%' {
            let first = matches.iter().position(|m| *m).unwrap_or(matches.len());
            matches[first..].fill(true);
        } else {
            let next = text
                .iter()
                .zip(&matches)
                .map(|(&byte, &before)| before && (symbol == b'_' || symbol == byte));
            matches = std::iter::once(false).chain(next).collect();
        }
    }
    matches[text.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn host_patterns_match_as_on_the_server() {
        let client = [10, 1, 2, 3].into();
        for pattern in
            ["", "%", "10.1.2.3", "10.%", "10.%.3", "10._.2.%", "10.1.0.0/16", "10.1.2.0/255.255.255.0"]
        {
            assert!(host_matches(pattern, client).await, "{pattern}");
        }
        for pattern in
            ["localhost", "127.0.0.1", "::1", "10.1.2.30", "10.2.%", "%.example.com", "10.2.0.0/16", "a/b"]
        {
            assert!(!host_matches(pattern, client).await, "{pattern}");
        }
    }
}
