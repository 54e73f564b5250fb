//! One version of the TLS files, and the rustls configurations built from it.
//!
//! There are three files: the program's certificate, its private key, and the certificates of the authority (CA). The `key` of a
//! `TlsError::File` is the configuration key that names the file.

use super::errors::day;
use super::peer::Holder;
use super::{Files, TlsError};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{self, ClientConfig, RootCertStore, ServerConfig};

/// Warn when a certificate expires within this many seconds.
const SOON: i64 = 30 * 24 * 3600;

/// The change time, inode and size of each file, which show whether it must be read again. The change time also covers owner and
/// permissions.
#[derive(PartialEq, Eq)]
pub(super) struct Stamp([Option<[i64; 4]>; 3]);

impl Stamp {
    pub(super) fn of(files: &Files) -> Self {
        let of = |path: &Path| {
            let data = std::fs::metadata(path).ok()?;
            Some([data.ctime(), data.ctime_nsec(), data.ino().cast_signed(), data.len().cast_signed()])
        };
        Self([of(&files.certificate), of(&files.key), of(&files.authority)])
    }
}

/// What one reading of the three files has given.
pub(super) struct Loaded {
    /// What the program's own certificate states: its expiry, and its role, which is a coordinator node or a proxy.
    pub(super) holder: Holder,
    /// The earlier expiry of the certificate and the CA certificate, as Unix time in seconds.
    pub(super) expires: i64,
    /// The server configuration for the gRPC port, to which proxies and other nodes connect with their certificates.
    pub(super) peers: Arc<ServerConfig>,
    /// The server configuration for the HTTP port. It asks clients for no certificate.
    pub(super) operators: Arc<ServerConfig>,
    /// The client configuration for connecting to a node.
    pub(super) nodes: Arc<ClientConfig>,
}

impl Loaded {
    pub(super) fn read(files: &Files) -> Result<Self, TlsError> {
        let chain = certificates("certificate", &files.certificate)?;
        let trusted = certificates("authority", &files.authority)?;
        let key = key(&files.key)?;

        // `own` blames an error on the program's certificate, which is the first of the chain, and `theirs` on the CA's.
        let own = |why| TlsError::File { key: "certificate", path: files.certificate.clone(), why };
        let theirs = |why| TlsError::File { key: "authority", path: files.authority.clone(), why };
        let holder = Holder::of(&chain[0]).map_err(own)?;

        // The file holds several CA certificates during a rotation. The one that expires last counts.
        let mut authorities = RootCertStore::empty();
        let mut expires = 0;
        for authority in trusted {
            expires = expires.max(Holder::end(&authority).map_err(theirs)?);
            authorities.add(authority).map_err(|error| theirs(error.to_string()))?;
        }
        let expires = expires.min(holder.expires);
        let material = Material {
            chain,
            key,
            authorities: Arc::new(authorities),
            provider: Arc::new(aws_lc_rs::default_provider()),
        };
        let key_mismatch = |error| match error {
            rustls::Error::InconsistentKeys(_) => files.key_mismatch(),
            error => own(error.to_string()),
        };
        Ok(Self {
            holder,
            expires,
            peers: material.peers().map_err(key_mismatch)?,
            operators: material.operators().map_err(key_mismatch)?,
            nodes: material.nodes().map_err(key_mismatch)?,
        })
    }

    /// Warns about an expiring certificate or a world-readable key.
    pub(super) fn warn(&self, files: &Files) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let left = self.expires - i64::try_from(now).unwrap_or(i64::MAX);
        let certificate = files.certificate.display();
        let day = day(self.expires);
        if left <= 0 {
            tracing::error!(
                "certificate {certificate} or its CA certificate expired on {day}: TLS connections will \
                 fail; create a new one with `atone certs`"
            );
        } else if left < SOON {
            tracing::warn!(
                "certificate {certificate} or its CA certificate expires on {day}: replace it with a new \
                 one from `atone certs`"
            );
        }
        if std::fs::metadata(&files.key).is_ok_and(|data| others_read(&data)) {
            let key = files.key.display();
            tracing::warn!("private key {key} is world-readable: run chmod 600 on it");
        }
    }
}

#[cfg(unix)]
fn others_read(data: &std::fs::Metadata) -> bool {
    std::os::unix::fs::PermissionsExt::mode(&data.permissions()) & 0o004 != 0
}

#[cfg(not(unix))]
fn others_read(_: &std::fs::Metadata) -> bool {
    false
}

fn read(key: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|error| TlsError::File { key, path: path.to_owned(), why: error.to_string() })
}

/// Fails unless the file holds at least one certificate.
fn certificates(key: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(key, path)?).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) | Err(_) => {
            Err(TlsError::File { key, path: path.to_owned(), why: "no PEM certificate found".to_owned() })
        }
    }
}

fn key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    // The parser's error is dropped, because it might quote the key.
    PrivateKeyDer::from_pem_slice(&read("key", path)?).map_err(|_| TlsError::File {
        key: "key",
        path: path.to_owned(),
        why: "no PEM private key found".to_owned(),
    })
}

/// The parsed files, from which the three configurations are built.
struct Material {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    authorities: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl Material {
    /// TLS 1.3 only: all peers are Atone programs of the same or an adjacent release.
    fn peers(&self) -> Result<Arc<ServerConfig>, rustls::Error> {
        let verifier = WebPkiClientVerifier::builder_with_provider(
            Arc::clone(&self.authorities),
            Arc::clone(&self.provider),
        )
        .build()
        .map_err(|error| rustls::Error::General(error.to_string()))?;
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(self.chain.clone(), self.key.clone_key())?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        // No session resumption: a resumed session could outlive its certificate.
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    fn operators(&self) -> Result<Arc<ServerConfig>, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(self.chain.clone(), self.key.clone_key())?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }

    fn nodes(&self) -> Result<Arc<ClientConfig>, rustls::Error> {
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(Arc::clone(&self.authorities))
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())?;
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config))
    }
}
