//! The files as they were read at one time, and the settings of each kind of connection made from them.

use super::peer::Holder;
use super::words::day;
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

/// A certificate that ends within this is warned about: time enough to renew it.
const SOON: i64 = 30 * 24 * 3600;

/// When each file was last touched, its owner and rights included, and which one it is.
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

pub(super) struct Loaded {
    pub(super) holder: Holder,
    /// Whatever ends first, the certificate or its authority.
    pub(super) expires: i64,
    pub(super) peers: Arc<ServerConfig>,
    pub(super) people: Arc<ServerConfig>,
    pub(super) nodes: Arc<ClientConfig>,
}

impl Loaded {
    pub(super) fn read(files: &Files) -> Result<Self, TlsError> {
        let chain = certificates("certificate", &files.certificate)?;
        let trusted = certificates("authority", &files.authority)?;
        let key = key(&files.key)?;
        let own = |why| TlsError::File { key: "certificate", path: files.certificate.clone(), why };
        let theirs = |why| TlsError::File { key: "authority", path: files.authority.clone(), why };
        let holder = Holder::of(&chain[0]).map_err(own)?;
        let mut authorities = RootCertStore::empty();
        let mut expires = 0;
        for authority in trusted {
            expires = expires.max(Holder::end(&authority).map_err(theirs)?);
            authorities.add(authority).map_err(|error| theirs(error.to_string()))?;
        }
        let expires = expires.min(holder.expires);
        let made = Made {
            chain,
            key,
            authorities: Arc::new(authorities),
            provider: Arc::new(aws_lc_rs::default_provider()),
        };
        let apart = |error| match error {
            rustls::Error::InconsistentKeys(_) => files.apart(),
            error => own(error.to_string()),
        };
        Ok(Self {
            holder,
            expires,
            peers: made.peers().map_err(apart)?,
            people: made.people().map_err(apart)?,
            nodes: made.nodes().map_err(apart)?,
        })
    }

    /// Says what will soon be in the way.
    pub(super) fn warn(&self, files: &Files) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let left = self.expires - i64::try_from(now).unwrap_or(i64::MAX);
        let (certificate, day) = (files.certificate.display(), day(self.expires));
        if left <= 0 {
            tracing::error!(
                "the certificate {certificate}, or its authority, expired on {day}: nobody will connect; make a new one with `atone certs`"
            );
        } else if left < SOON {
            tracing::warn!(
                "the certificate {certificate}, or its authority, expires on {day}: make a new one with `atone certs`, and put it in its place"
            );
        }
        if std::fs::metadata(&files.key).is_ok_and(|data| others_read(&data)) {
            let key = files.key.display();
            tracing::warn!("every user of this machine can read the private key {key}: chmod 600 it");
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

/// At least one.
fn certificates(key: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(key, path)?).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) | Err(_) => Err(TlsError::File {
            key,
            path: path.to_owned(),
            why: "it holds no certificate in PEM".to_owned(),
        }),
    }
}

fn key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    // What the reader says of a broken key is not repeated: it might quote it.
    PrivateKeyDer::from_pem_slice(&read("key", path)?).map_err(|_| TlsError::File {
        key: "key",
        path: path.to_owned(),
        why: "it holds no private key in PEM".to_owned(),
    })
}

struct Made {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    authorities: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl Made {
    /// All who speak here are of one release or the next: the newest TLS alone.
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
        // A session that is taken up again would outlive the certificate that began it.
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    fn people(&self) -> Result<Arc<ServerConfig>, rustls::Error> {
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
