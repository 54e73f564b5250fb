//! The TLS settings for connections to a database, from the parameters of its URL.
//!
//! Drivers spell those parameters differently. A `Key` stands for all spellings of one. `Key::Authority` is the CA file, as in
//! `sslrootcert`, or the word `system` for the system's CAs. `Key::Encrypt` is a switch such as `ssl=true`.

use super::{
    Dialect,
    url::{Key, Url, normalized},
};
use std::sync::Arc;
use tokio_rustls::rustls::{
    RootCertStore,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};
use x509_parser::{parse_x509_certificate, x509::X509Version};

/// libpq's `sslmode` and MySQL's `ssl-mode`, from the weakest up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    Disable,
    /// TLS if the server offers it.
    Prefer,
    /// TLS with any certificate.
    Require,
    /// The certificate must come from a trusted CA.
    VerifyCa,
    /// It must also name the host.
    VerifyFull,
}

/// How the service account and the sessions encrypt their connections.
#[derive(Clone, PartialEq)]
pub struct ServerTls {
    pub mode: SslMode,
    /// The trusted certificates. Empty unless the mode verifies.
    pub roots: Vec<CertificateDer<'static>>,
    /// Only the intended server can pass the handshake, so MySQL's cleartext authentication may send it a password or token. That
    /// needs `VerifyFull`, or `VerifyCa` with a CA file. The system's CAs do not suffice for `VerifyCa`, because anybody can get
    /// a certificate from them.
    pub authenticates_server: bool,
    /// The certificate that the proxy presents to the server.
    pub identity: Option<Identity>,
    /// PostgreSQL: the service account requires SCRAM channel binding.
    pub requires_channel_binding: bool,
}

/// A client certificate.
#[derive(Clone)]
pub struct Identity {
    pub chain_pem: Vec<u8>,
    pub key_pem: Vec<u8>,
    pub certified: Arc<CertifiedKey>,
}

impl PartialEq for Identity {
    fn eq(&self, other: &Self) -> bool {
        self.chain_pem == other.chain_pem
    }
}

impl ServerTls {
    /// Reads the parameters and the files that they name. Like the servers' own clients, it uses no TLS on a Unix
    /// socket.
    pub fn read(url: &Url, socket: bool) -> Result<Self, String> {
        let mode = mode(url)?;
        let mode = if socket { SslMode::Disable } else { mode };
        let roots = match url.get(Key::Authority) {
            _ if mode < SslMode::VerifyCa => Vec::new(),
            None | Some("system") => system_roots()?,
            Some(file) => file_roots(file)?,
        };
        let identity = match (url.get(Key::Certificate), url.get(Key::PrivateKeyFile)) {
            (None, Some(_)) => return Err("a client key is given without its certificate".into()),
            (Some(certificate), key) if mode != SslMode::Disable => {
                Some(Identity::read(certificate, key.unwrap_or(certificate), url.dialect)?)
            }
            _ => None,
        };
        let requires_channel_binding = match url.get(Key::ChannelBinding) {
            None | Some("disable" | "prefer") => false,
            Some("require") if url.dialect == Dialect::Postgres && mode != SslMode::Disable => true,
            Some("require") => return Err("channel_binding=require needs PostgreSQL and TLS".into()),
            Some(_) => return Err("channel_binding must be disable, prefer or require".into()),
        };
        let has_ca_file = url.get(Key::Authority).is_some_and(|file| file != "system");
        let authenticates_server = mode == SslMode::VerifyFull || mode == SslMode::VerifyCa && has_ca_file;
        Ok(Self { mode, roots, authenticates_server, identity, requires_channel_binding })
    }
}

/// The TLS mode that a URL asks for, by `sslmode` or by a driver's switches such as `ssl=true`. Fails if they contradict each
/// other.
fn mode(url: &Url) -> Result<SslMode, String> {
    let flag = |key| match url.get(key).map(normalized).as_deref() {
        None => Ok(None),
        Some("true" | "1" | "on" | "yes") => Ok(Some(true)),
        Some("false" | "0" | "off" | "no") => Ok(Some(false)),
        Some(_) => Err("a TLS switch must be true or false; sslmode has more choices".to_owned()),
    };
    let verify_ca = flag(Key::VerifyCa)?;
    let verify_identity = flag(Key::VerifyIdentity)?;

    // Drivers that have a switch instead of a mode verify unless they are told not to.
    let switched = match (flag(Key::Encrypt), verify_ca, verify_identity) {
        // The switch is no boolean, so it must name a mode, as in `tls=skip-verify`.
        (Err(_), ..) => Some(parse_mode(url.get(Key::Encrypt).unwrap_or_default())?),
        (Ok(Some(false)), ..) => Some(SslMode::Disable),
        // A check of the host name implies TLS and a check of the CA.
        (_, _, Some(true)) => Some(SslMode::VerifyFull),
        // TLS is on, and the check of the CA is off.
        (Ok(Some(true)), Some(false), _) => Some(SslMode::Require),
        // Only the check of the host name is off, or only the check of the CA is asked for.
        (Ok(Some(true)), _, Some(false)) | (Ok(None), Some(true), _) => Some(SslMode::VerifyCa),
        (Ok(Some(true)), ..) => Some(SslMode::VerifyFull),
        (Ok(None), ..) => None,
    };
    let mode = url.get(Key::SslMode).map(parse_mode).transpose()?;

    // The mode and the switches must not contradict each other.
    if let (Some(mode), Some(switched)) = (mode, switched) {
        let one_allows_plain_text = mode != switched && mode.min(switched) < SslMode::Require;
        let asks_to_verify = verify_ca == Some(true) || verify_identity == Some(true);
        let mode_verifies_less = asks_to_verify && mode < switched;
        if one_allows_plain_text || mode_verifies_less {
            return Err("sslmode contradicts another TLS parameter; keep only sslmode".into());
        }
    }

    // As in libpq and mysql, a CA turns verification on.
    Ok(match (mode.or(switched), url.get(Key::Authority)) {
        (None | Some(SslMode::Prefer | SslMode::Require), Some("system")) => SslMode::VerifyFull,
        (None | Some(SslMode::Prefer | SslMode::Require), Some(_)) => SslMode::VerifyCa,
        (mode, _) => mode.unwrap_or(SslMode::Prefer),
    })
}

/// Parses a mode in the spelling of any common driver.
fn parse_mode(mode: &str) -> Result<SslMode, String> {
    match normalized(mode).as_str() {
        "disable" | "disabled" => Ok(SslMode::Disable),
        "allow" | "prefer" | "preferred" => Ok(SslMode::Prefer),
        "require" | "required" | "noverify" | "skipverify" | "trust" => Ok(SslMode::Require),
        "verifyca" => Ok(SslMode::VerifyCa),
        "verifyfull" | "verifyidentity" => Ok(SslMode::VerifyFull),
        _ => Err("sslmode must be disable, prefer, require, verify-ca or verify-full \
                  (or DISABLED, PREFERRED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY)"
            .into()),
    }
}

/// Keeps the certificates that rustls can use as trust anchors.
fn usable(mut roots: Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
    roots.retain(|root| RootCertStore::empty().add(root.clone()).is_ok());
    roots
}

fn system_roots() -> Result<Vec<CertificateDer<'static>>, String> {
    let roots = usable(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err("this system has no CA certificates; install them, or name a file in sslrootcert".into());
    }
    Ok(roots)
}

fn file_roots(file: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let bytes = std::fs::read(file).map_err(|e| format!("CA file {file}: {e}"))?;
    let mut roots: Vec<_> = CertificateDer::pem_slice_iter(&bytes).flatten().collect();

    // The file is not PEM, so try it as one DER certificate.
    if roots.is_empty() {
        roots.push(bytes.into());
    }
    Some(usable(roots))
        .filter(|roots| !roots.is_empty())
        .ok_or(format!("CA file {file}: contains no certificate"))
}

impl Identity {
    /// Reads a certificate chain and its private key from two PEM files, which may be the same, and checks
    /// that they belong together.
    fn read(certificate: &str, key: &str, dialect: Dialect) -> Result<Self, String> {
        let in_certificate =
            |what: &dyn std::fmt::Display| format!("client certificate {certificate}: {what}");
        let in_key = |what: &dyn std::fmt::Display| format!("client key {key}: {what}");
        let chain_pem = std::fs::read(certificate).map_err(|e| in_certificate(&e))?;
        let key_pem = std::fs::read(key).map_err(|e| in_key(&e))?;
        let chain: Vec<_> = CertificateDer::pem_slice_iter(&chain_pem).flatten().collect();
        let Some((_, first)) = chain.first().and_then(|first| parse_x509_certificate(first).ok()) else {
            return Err(in_certificate(&"contains no PEM certificate"));
        };
        // mysql_async checks the certificate with webpki, which reads only version 3.
        if dialect == Dialect::MySql && first.version() != X509Version::V3 {
            return Err(in_certificate(&"it is X.509 version 1; issue it again with an extension"));
        }
        let private = PrivateKeyDer::from_pem_slice(&key_pem)
            .map_err(|_| in_key(&"contains no PEM private key, or an encrypted one"))?;
        let private = aws_lc_rs::sign::any_supported_type(&private).map_err(|e| in_key(&e))?;
        if private.public_key().is_some_and(|public| *public != *first.public_key().raw) {
            return Err(in_key(&"it does not belong to the certificate"));
        }
        Ok(Self { certified: Arc::new(CertifiedKey::new(chain, private)), chain_pem, key_pem })
    }
}
