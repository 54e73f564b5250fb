//! The role in a certificate, which says whether a coordinator node or a proxy is at the other end of a connection.
//!
//! The role is `atone://node`, `atone://proxy` or `atone://proxy/TENANT`. It is a URI among the subject alternative names, so
//! that an operator's own CA can issue it too. A *tenant* is a group of proxies that see only each other's global transactions.

use tokio_rustls::rustls::pki_types::CertificateDer;
use tonic::{Request, Status};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Maximum length of a tenant name, in bytes.
const TENANT: usize = 64;
const SCHEME: &str = "atone://";

/// The role of the other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// An unauthenticated client on a port without TLS. Such a port is on loopback unless `insecure` is set.
    Anonymous,
    /// A coordinator node.
    Node,
    /// A proxy.
    Proxy {
        /// The tenant whose transactions it sees. Empty: no tenant.
        tenant: String,
    },
}

impl Peer {
    /// The sender of a request; `None` if it did not arrive through one of our listeners.
    pub fn of<T>(request: &Request<T>) -> Option<&Self> {
        request.extensions().get()
    }

    /// The role in a certificate. Does not verify the certificate.
    pub fn of_certificate(certificate: &CertificateDer<'_>) -> Result<Self, String> {
        Holder::of(certificate).map(|holder| holder.peer)
    }

    /// The tenant whose transactions this proxy sees. `named` is the tenant in the proxy's configuration, or empty. It applies if
    /// the certificate has none. It is an error if both name a tenant and they differ.
    pub fn effective_tenant(&self, named: &str) -> Result<String, String> {
        match self {
            Self::Proxy { tenant: own } if !own.is_empty() && !named.is_empty() && own != named => {
                Err(format!(
                    "tenant mismatch: the proxy is configured for tenant '{named}', but its certificate \
                     is for '{own}'"
                ))
            }
            Self::Proxy { tenant: own } if !own.is_empty() => Ok(own.clone()),
            Self::Proxy { .. } | Self::Anonymous if named.is_empty() => Ok(String::new()),
            Self::Proxy { .. } | Self::Anonymous => tenant(named),
            Self::Node => Err("a node certificate has no tenant".to_owned()),
        }
    }

    /// The URI that represents this role in a certificate.
    pub fn uri(&self) -> String {
        match self {
            Self::Anonymous => String::new(),
            Self::Node => format!("{SCHEME}node"),
            Self::Proxy { tenant } if tenant.is_empty() => format!("{SCHEME}proxy"),
            Self::Proxy { tenant } => format!("{SCHEME}proxy/{tenant}"),
        }
    }

    fn read(uri: &str) -> Result<Self, String> {
        match uri.strip_prefix(SCHEME).and_then(|role| role.split_once('/').or(Some((role, "")))) {
            Some(("node", "")) => Ok(Self::Node),
            Some(("proxy", "")) => Ok(Self::Proxy { tenant: String::new() }),
            Some(("proxy", tenant)) => Ok(Self::Proxy { tenant: self::tenant(tenant)? }),
            _ => {
                Err(format!("invalid role '{uri}'; use atone://node, atone://proxy or atone://proxy/TENANT"))
            }
        }
    }
}

/// Validates a tenant name, which appears in certificates, configuration files and logs.
pub fn tenant(name: &str) -> Result<String, String> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    match name.len() {
        1..=TENANT if name.bytes().all(plain) => Ok(name.to_owned()),
        _ => Err(format!("invalid tenant name '{name}': use 1 to {TENANT} letters, digits, -, _ and .")),
    }
}

/// A gRPC interceptor that rejects proxies. A port without TLS cannot tell the roles apart, so its clients pass.
pub fn only_nodes(request: Request<()>) -> Result<Request<()>, Status> {
    match Peer::of(&request) {
        Some(Peer::Anonymous | Peer::Node) => Ok(request),
        Some(Peer::Proxy { .. }) | None => Err(Status::permission_denied(
            "a node certificate is required, but this is a proxy certificate: use `atone certs node`",
        )),
    }
}

/// Like `only_nodes`, but it rejects nodes.
pub fn only_proxies(request: Request<()>) -> Result<Request<()>, Status> {
    match Peer::of(&request) {
        Some(Peer::Anonymous | Peer::Proxy { .. }) => Ok(request),
        Some(Peer::Node) | None => Err(Status::permission_denied(
            "a proxy certificate is required, but this is a node certificate: use `atone certs proxy`",
        )),
    }
}

/// The role and expiry of a certificate.
pub(super) struct Holder {
    pub(super) peer: Peer,
    /// The expiry as Unix time.
    pub(super) expires: i64,
}

impl Holder {
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Result<Self, String> {
        let parsed = parse(certificate)?;
        let names = parsed
            .subject_alternative_name()
            .map_err(|error| format!("invalid subject alternative names: {error}"))?;
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let mut roles = names.filter_map(|name| match name {
            GeneralName::URI(uri) if uri.starts_with(SCHEME) => Some(*uri),
            _ => None,
        });
        let peer = match (roles.next(), roles.next()) {
            (Some(uri), None) => Peer::read(uri)?,
            (None, _) => {
                return Err(
                    "the certificate has no role: it needs the name URI:atone://node or URI:atone://proxy"
                        .to_owned(),
                );
            }
            (Some(one), Some(other)) => {
                return Err(format!("the certificate has two roles, {one} and {other}"));
            }
        };
        Ok(Self { peer, expires: parsed.validity().not_after.timestamp() })
    }

    /// The expiry of a certificate as Unix time. Unlike `of`, it accepts one without a role, such as a CA's.
    pub(super) fn end(certificate: &CertificateDer<'_>) -> Result<i64, String> {
        Ok(parse(certificate)?.validity().not_after.timestamp())
    }
}

fn parse<'c>(certificate: &'c CertificateDer<'_>) -> Result<X509Certificate<'c>, String> {
    let parsed = X509Certificate::from_der(certificate)
        .map_err(|error| format!("cannot parse the certificate: {error}"))?;
    Ok(parsed.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_read_as_it_is_written() {
        for peer in
            [Peer::Node, Peer::Proxy { tenant: String::new() }, Peer::Proxy { tenant: "acme".to_owned() }]
        {
            assert_eq!(Peer::read(&peer.uri()), Ok(peer));
        }
        for uri in
            ["atone://", "atone://admin", "atone://node/acme", "atone://proxy/a/b", "atone://proxy/a b"]
        {
            assert!(Peer::read(uri).is_err(), "{uri}");
        }
    }

    #[test]
    fn the_certificates_tenant_takes_precedence() {
        let proxy = |tenant: &str| Peer::Proxy { tenant: tenant.to_owned() };
        for (peer, named, effective_tenant) in [
            (Peer::Anonymous, "", Some("")),
            (Peer::Anonymous, "acme", Some("acme")),
            (proxy(""), "acme", Some("acme")),
            (proxy("acme"), "", Some("acme")),
            (proxy("acme"), "acme", Some("acme")),
            (proxy("acme"), "rival", None),
            (proxy(""), "a b", None),
            (Peer::Node, "", None),
        ] {
            assert_eq!(peer.effective_tenant(named).ok().as_deref(), effective_tenant, "{peer:?} {named}");
        }
    }

    #[test]
    fn a_request_without_a_peer_is_rejected() {
        assert!(only_nodes(Request::new(())).is_err());
        assert!(only_proxies(Request::new(())).is_err());
    }
}
