//! The authentication of both ports, decided at startup. A port beyond loopback without authentication fails
//! the start, unless `insecure` is set. One on loopback admits only the process's own user and root.
//!
//! The two ports are the gRPC port, for proxies and other nodes, and the HTTP port, for operators. An *embedded* coordinator runs
//! inside a proxy, and its configuration keys have the prefix `coordinator_`.

use crate::config::Config;
use crate::tokens::{Tokens, TokensError};
use atone_protocol::tls::{Tls, TlsError};
use std::net::SocketAddr;
use std::sync::Arc;

/// The authentication settings.
#[derive(Debug, Default)]
pub struct Security {
    /// TLS for both ports, with client certificates on the gRPC port.
    pub tls: Option<Arc<Tls>>,
    /// The tokens for the HTTP port.
    pub tokens: Option<Arc<Tokens>>,
    /// Who may use the gRPC port.
    pub grpc_users: Users,
    /// Who may use the HTTP API, apart from health and metrics.
    pub http_users: Users,
}

/// The users of the operating system that a port admits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Users {
    /// The process's own user and root.
    #[default]
    OwnAndRoot,
    /// Every user, because the port authenticates its clients, or `insecure` is set.
    All,
}

/// Why the security settings are rejected. `of` is what precedes each key in the configuration file. An embedded coordinator,
/// which runs inside a proxy, has such a prefix.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// The gRPC port would be exposed without TLS.
    #[error(
        "listen = \"{0}\": this address is reachable from other machines without authentication; add \
         [tls] (see `atone certs`) or listen on 127.0.0.1 (insecure = true disables this check)"
    )]
    Listen(String),
    /// The HTTP port would be exposed without tokens or TLS.
    #[error(
        "{of}http = \"{at}\": this address is reachable from other machines, and {lacks}, or use \
         127.0.0.1 ({of}insecure = true disables this check)"
    )]
    Http {
        /// The key prefix.
        of: &'static str,
        /// The address.
        at: String,
        /// What is missing, and how to add it.
        lacks: String,
    },
    /// The TLS files are unusable.
    #[error("[{of}tls] {source}")]
    Tls {
        /// The key prefix.
        of: &'static str,
        /// What is wrong.
        source: TlsError,
    },
    /// The tokens file is unusable.
    #[error("{of}tokens_file = {source}")]
    Tokens {
        /// The key prefix.
        of: &'static str,
        /// What is wrong.
        source: TokensError,
    },
}

impl Security {
    /// Loads and validates the settings for these listen addresses.
    pub fn new(config: &Config, grpc: SocketAddr, http: SocketAddr) -> Result<Self, SecurityError> {
        let of = config.prefix();
        let tls = config.tls.as_ref().map(Tls::of_node).transpose();
        let tls = tls.map_err(|source| SecurityError::Tls { of, source })?;
        let tokens = config.tokens_file.as_deref().map(Tokens::open).transpose();
        let tokens = tokens.map_err(|source| SecurityError::Tokens { of, source })?.map(Arc::new);

        // Whether a port beyond loopback has no authentication at all.
        let everybody =
            (tls.is_none() && !grpc.ip().is_loopback()) || (tokens.is_none() && !http.ip().is_loopback());
        if config.insecure && everybody {
            tracing::warn!(
                "{of}insecure = true: any client that reaches this machine can decide transactions, and \
                 read and restore their rows"
            );
        }

        // Beyond loopback, the gRPC port needs TLS, and the HTTP port needs both tokens and TLS.
        if !config.insecure {
            if tls.is_none() && !grpc.ip().is_loopback() {
                return Err(SecurityError::Listen(config.listen.clone()));
            }
            let lacks = match (&tokens, &tls) {
                (None, _) => {
                    format!("it has no authentication; add {of}tokens_file (see `atone token create`)")
                }
                (_, None) => format!("tokens would be sent unencrypted; add [{of}tls] (see `atone certs`)"),
                (Some(_), Some(_)) => String::new(),
            };
            if !lacks.is_empty() && !http.ip().is_loopback() {
                return Err(SecurityError::Http { of, at: config.http.clone(), lacks });
            }
        }
        let users = |authenticates: bool| {
            if authenticates || config.insecure { Users::All } else { Users::OwnAndRoot }
        };
        Ok(Self { grpc_users: users(tls.is_some()), http_users: users(tokens.is_some()), tls, tokens })
    }

    /// TLS for the gRPC port. An embedded coordinator needs none, since it keeps no such port open: it has no peers, and its
    /// proxy calls it directly.
    pub fn of_peers(&self, config: &Config) -> Option<Arc<Tls>> {
        if config.embedded { None } else { self.tls.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(config: &Config, grpc: &str, http: &str) -> String {
        let config = Config { listen: grpc.to_owned(), http: http.to_owned(), ..config.clone() };
        let security = Security::new(&config, grpc.parse().unwrap(), http.parse().unwrap());
        security.map_or_else(|error| error.to_string(), |_| String::new())
    }

    #[test]
    fn a_port_beyond_loopback_needs_authentication() {
        let (here, there) = ("127.0.0.1:1", "0.0.0.0:1");
        let open = Config::default();
        assert_eq!(refused(&open, here, "[::1]:1"), "");
        let error = refused(&open, there, here);
        assert!(error.starts_with("listen = \"0.0.0.0:1\": ") && error.contains("add [tls]"), "{error}");
        let error = refused(&open, here, there);
        assert!(error.starts_with("http = \"0.0.0.0:1\": ") && error.contains("add tokens_file"), "{error}");
        let tokens = tempfile::NamedTempFile::new().unwrap();
        let with =
            Config { tokens_file: Some(tokens.path().to_owned()), embedded: true, ..Config::default() };
        let error = refused(&with, here, there);
        assert!(error.starts_with("coordinator_http") && error.contains("add [coordinator_tls]"), "{error}");
        assert_eq!(refused(&Config { insecure: true, ..open }, there, there), "");
    }
}
