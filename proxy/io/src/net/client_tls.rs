//! TLS towards clients, with a configured certificate or a generated one.

use super::{Packets, Stream};
use atone_protocol::dyn_future;
use atone_proxy_config::Config;
use std::{
    fs,
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock},
};
use tokio::net::TcpStream;
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
        sign::{CertifiedKey, SingleCertAndKey},
    },
};

/// The generated certificate, in `data_dir`. Clients can pin it.
const CERTIFICATE_FILE: &str = "proxy-cert.pem";
/// Its key, followed by the certificate again, so that both appear in one atomic step.
const KEY_FILE: &str = "proxy-key.pem";

/// The proxy's certificate.
pub struct ClientTls {
    /// The configured certificate and key. None if they are generated.
    files: Option<(PathBuf, PathBuf)>,
    current: RwLock<Arc<Acceptors>>,
}

/// One certificate, and the TLS configuration of each protocol that uses it.
struct Acceptors {
    certificate: CertificateDer<'static>,
    mysql: TlsAcceptor,
    postgres: TlsAcceptor,
}

impl ClientTls {
    /// Reads the configured certificate, or the generated one, which it creates at the first start. None if TLS is
    /// turned off.
    pub fn new(config: &Config) -> Result<Option<Self>, String> {
        match (config.tls.enabled, &config.tls.certificate, &config.tls.key) {
            (Some(false), ..) => Ok(None),
            (_, Some(certificate), Some(key)) => Self::load(certificate, key).map(Some),
            _ => Ok(Some(Self { files: None, current: RwLock::new(generated(&config.data_dir)?) })),
        }
    }

    /// Reads a certificate from PEM files.
    pub fn load(certificate: &Path, key: &Path) -> Result<Self, String> {
        let current = RwLock::new(read(certificate, key)?);
        Ok(Self { files: Some((certificate.to_owned(), key.to_owned())), current })
    }

    /// Reads the configured files again, for new connections.
    pub fn renew(&self) -> Result<(), String> {
        if let Some((certificate, key)) = &self.files {
            let new = read(certificate, key)?;
            *self.current.write().unwrap_or_else(PoisonError::into_inner) = new;
        }
        Ok(())
    }

    pub(crate) fn is_generated(&self) -> bool {
        self.files.is_none()
    }

    fn current(&self) -> Arc<Acceptors> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn certificate(&self) -> CertificateDer<'static> {
        self.current().certificate.clone()
    }

    /// The Unix time at which the certificate expires, or 0 if that cannot be read.
    pub fn expires(&self) -> i64 {
        let certificate = self.certificate();
        x509_parser::parse_x509_certificate(&certificate)
            .map_or(0, |(_, read)| read.validity().not_after.timestamp())
    }

    #[dyn_future]
    pub async fn accept_mysql(&self, client: TcpStream) -> io::Result<Packets> {
        Ok(Packets::new(Stream::Client(Box::new(self.current().mysql.accept(client).await?))))
    }

    #[dyn_future]
    pub async fn accept_postgres(&self, client: TcpStream) -> io::Result<Packets> {
        Ok(Packets::new(Stream::Client(Box::new(self.current().postgres.accept(client).await?))))
    }
}

/// Reads a certificate chain and its key from two PEM files, which may be the same.
fn read(certificate: &Path, key: &Path) -> Result<Arc<Acceptors>, String> {
    let wrong = |path: &Path, e: &dyn std::fmt::Display| format!("{}: {e}", path.display());
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
    let chain = chain.map_err(|e| wrong(certificate, &e))?;
    let private = PrivateKeyDer::from_pem_file(key).map_err(|e| wrong(key, &e))?;
    acceptors(chain, private).map_err(|e| wrong(certificate, &e))
}

fn acceptors(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<Acceptors>, String> {
    let certificate = chain.first().ok_or("contains no certificate")?.clone();
    let both =
        CertifiedKey::from_der(chain, key, &aws_lc_rs::default_provider()).map_err(|e| e.to_string())?;
    atone_protocol::tls::install_provider();
    let mysql = ServerConfig::builder()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(both)));
    // PostgreSQL clients may start with a direct TLS handshake, which requires ALPN.
    let mut postgres = mysql.clone();
    postgres.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(Arc::new(Acceptors {
        certificate,
        mysql: Arc::new(mysql).into(),
        postgres: Arc::new(postgres).into(),
    }))
}

/// Reads the generated certificate, which it creates first if there is none. A proxy with external coordinators may have no
/// writable directory. Its certificate then lasts for one run.
fn generated(directory: &Path) -> Result<Arc<Acceptors>, String> {
    let file = directory.join(KEY_FILE);
    if fs::File::open(&file).is_err() {
        let made = rcgen::generate_simple_self_signed(["localhost", "127.0.0.1", "::1"].map(String::from))
            .map_err(|e| format!("cannot generate a certificate: {e}"))?;
        if let Err(error) = store(directory, &made.cert.pem(), &made.signing_key.serialize_pem()) {
            tracing::warn!(
                %error, directory = %directory.display(),
                "cannot store the generated certificate, so it changes at each start; set data_dir or [tls]"
            );
            return acceptors(vec![made.cert.der().clone()], made.signing_key.into());
        }
    }
    read(&file, &file).map_err(|error| format!("{error}; delete the file to generate a new certificate"))
}

/// Writes the files of a generated certificate. If another proxy has been faster, its files stay.
fn store(directory: &Path, certificate: &str, key: &str) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let draft = directory.join(format!("{KEY_FILE}.{:08x}", rand::random::<u32>()));
    let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&draft)?;
    // A link does not replace the file of a proxy that started at the same time.
    let linked = file
        .write_all([key, certificate].concat().as_bytes())
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::hard_link(&draft, directory.join(KEY_FILE)));
    fs::remove_file(&draft)?;
    match linked {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            // The existing file is used instead, so this process must be able to read it.
            fs::File::open(directory.join(KEY_FILE)).map(drop)
        }
        Err(error) => Err(error),
        Ok(()) => {
            let path = directory.join(CERTIFICATE_FILE);
            tracing::info!(file = %path.display(), "generated a self-signed certificate for clients");
            fs::write(path, certificate)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_certificate_is_renewed_in_its_place() {
        let directory = tempfile::tempdir().unwrap();
        let (certificate, key) = (directory.path().join("proxy.crt"), directory.path().join("proxy.key"));
        let write = || {
            let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
            fs::write(&certificate, made.cert.pem()).unwrap();
            fs::write(&key, made.signing_key.serialize_pem()).unwrap();
            made.cert.der().clone()
        };
        let first = write();
        let own = ClientTls::load(&certificate, &key).unwrap();
        assert_eq!(own.certificate(), first);
        let second = write();
        own.renew().unwrap();
        assert_eq!(own.certificate(), second);
        fs::write(&key, "").unwrap();
        assert!(own.renew().unwrap_err().contains("proxy.key"));
        assert_eq!(own.certificate(), second, "it goes on with what it has");
    }

    #[test]
    fn a_generated_certificate_is_kept_where_that_is_possible() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("data");
        let first = generated(&directory).unwrap().certificate.clone();
        assert_eq!(generated(&directory).unwrap().certificate, first);
        assert_eq!(CertificateDer::from_pem_file(directory.join(CERTIFICATE_FILE)).unwrap(), first);
        assert_eq!(fs::metadata(directory.join(KEY_FILE)).unwrap().permissions().mode() & 0o777, 0o600);
        assert_ne!(generated(&directory.join(KEY_FILE).join("unwritable")).unwrap().certificate, first);
    }
}
