//! `atone certs`: creates a CA and certificates for nodes and proxies. Works offline and never overwrites a
//! file.
//!
//! Each certificate carries its program's role (`Peer`). A proxy's role may name a *tenant*, a group of proxies that see only
//! each other's transactions.

use super::files::{self, FileError};
use atone_protocol::tls::{Peer, day, tenant};
use clap::{Args, Subcommand};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Certificates are backdated by this much, to allow for clock skew.
const BEFORE: Duration = Duration::from_secs(3600);

/// The certificate to create.
#[derive(Debug, Subcommand)]
pub(super) enum Certs {
    /// Create the certificate authority (CA) that all coordinators and proxies trust.
    Authority {
        #[command(flatten)]
        location: Location,
        /// Validity in days.
        #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u16).range(1..))]
        days: u16,
    },
    /// Create a certificate for one coordinator node.
    Node {
        #[command(flatten)]
        location: Location,
        /// A host name or IP address of the node. Repeat it for each one. localhost is always included.
        #[arg(long = "host", required = true, value_name = "HOST")]
        hosts: Vec<String>,
        /// The base name of the files [default: the first host].
        #[arg(long, value_parser = file_name)]
        name: Option<String>,
        /// Validity in days.
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..))]
        days: u16,
    },
    /// Create a certificate for a proxy.
    Proxy {
        #[command(flatten)]
        location: Location,
        /// The name of the proxy and its files.
        #[arg(long, value_parser = file_name)]
        name: String,
        /// Restrict the proxy to this tenant's transactions.
        #[arg(long, value_parser = tenant)]
        tenant: Option<String>,
        /// Validity in days.
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u16).range(1..))]
        days: u16,
    },
}

/// The certificate directory.
#[derive(Debug, Args)]
pub(super) struct Location {
    /// The directory of the CA and the new files. Created if missing.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
}

impl Location {
    fn file(&self, name: &str, kind: &str) -> PathBuf {
        self.dir.join(format!("{name}.{kind}"))
    }
}

/// Validates a file's base name.
fn file_name(text: &str) -> Result<String, String> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    match text {
        "authority" => Err("this name is reserved for the CA".to_owned()),
        _ if (1..=128).contains(&text.len()) && !text.starts_with('.') && text.bytes().all(plain) => {
            Ok(text.to_owned())
        }
        _ => Err("use letters, digits, -, _ and .".to_owned()),
    }
}

/// Creates the files and returns instructions for using them.
pub(super) fn run(command: &Certs) -> Result<String, FileError> {
    match command {
        Certs::Authority { location, days } => authority(location, *days),
        Certs::Node { location, hosts, name, days } => {
            let name = match name {
                Some(name) => name.clone(),
                None => file_name(&hosts[0]).map_err(|_| FileError::Name(hosts[0].clone()))?,
            };
            let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
            let mut names = hosts.clone();
            names.extend(local.into_iter().filter(|name| !hosts.contains(name)));

            // A node accepts connections, and also connects to the other nodes.
            let both = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            let files = leaf(location, &name, &Peer::Node, (names, both), *days)?;
            Ok(format!("{files}\nIn tc.toml of this node:\n\n[tls]\n{}", lines(location, &name)))
        }
        Certs::Proxy { location, name, tenant, days } => {
            let peer = Peer::Proxy { tenant: tenant.clone().unwrap_or_default() };
            // Client use only, so that it cannot impersonate a node.
            let client = vec![ExtendedKeyUsagePurpose::ClientAuth];
            let files = leaf(location, name, &peer, (Vec::new(), client), *days)?;
            Ok(format!("{files}\nIn proxy.toml:\n\n[coordinator_tls]\n{}", lines(location, name)))
        }
    }
}

/// The lines for the configuration file.
fn lines(location: &Location, name: &str) -> String {
    let files = [("certificate", location.file(name, "pem")), ("key", location.file(name, "key"))];
    let files = files.into_iter().chain([("authority", location.file("authority", "pem"))]);
    files.map(|(key, path)| format!("{key} = {:?}\n", path.display().to_string())).collect()
}

/// Sets the validity period, and returns its end as Unix time.
fn valid(params: &mut CertificateParams, days: u16) -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let epoch = date_time_ymd(1970, 1, 1);
    let end = now + DAY * u32::from(days);
    params.not_before = epoch + now.saturating_sub(BEFORE);
    params.not_after = epoch + end;
    i64::try_from(end.as_secs()).unwrap_or(i64::MAX)
}

/// Creates the CA's certificate and key, and returns the lines that describe their files.
fn authority(location: &Location, days: u16) -> Result<String, FileError> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    // Each CA needs a unique name, or a client would report another CA's certificates as badly signed.
    params
        .distinguished_name
        .push(DnType::CommonName, format!("Atone authority {:08x}", rand::random::<u32>()));

    // The path length 0 forbids intermediate CAs below this one.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let end = day(valid(&mut params, days));
    let certificate = params.self_signed(&key)?;
    let public = location.file("authority", "pem");
    let private = location.file("authority", "key");
    files::folder(&location.dir)?;
    files::pair((&public, &certificate.pem()), (&private, &key.serialize_pem()))?;
    Ok(format!(
        "{}: the CA certificate, valid until {end}. Copy it to every coordinator and proxy.\n{}: the CA's \
         private key. It can issue node certificates: keep it only where you create \
         certificates.\n\nNext: atone certs node --dir {dir} --host HOST, and atone certs proxy --dir \
         {dir} --name NAME\n",
        public.display(),
        private.display(),
        dir = location.dir.display(),
    ))
}

/// Issues a certificate for one program, and returns the lines that describe its files. `peer` is the program's role, node or
/// proxy, which the certificate carries as a URI. `names` are its host names and addresses.
fn leaf(
    location: &Location,
    name: &str,
    peer: &Peer,
    (names, usages): (Vec<String>, Vec<ExtendedKeyUsagePurpose>),
    days: u16,
) -> Result<String, FileError> {
    let public = location.file("authority", "pem");
    let private = location.file("authority", "key");
    let read = |path: &Path| {
        std::fs::read_to_string(path).map_err(|source| FileError::Authority { path: path.to_owned(), source })
    };
    let issuer = Issuer::from_ca_cert_pem(&read(&public)?, KeyPair::from_pem(&read(&private)?)?)?;
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new(names)?;
    params.subject_alt_names.push(SanType::URI(peer.uri().as_str().try_into()?));
    params.distinguished_name.push(DnType::CommonName, name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages;
    params.use_authority_key_identifier_extension = true;
    let end = day(valid(&mut params, days));
    let certificate = params.signed_by(&key, &issuer)?;
    let certificate_file = location.file(name, "pem");
    let key_file = location.file(name, "key");
    files::pair((&certificate_file, &certificate.pem()), (&key_file, &key.serialize_pem()))?;
    Ok(format!(
        "{}: the certificate ({}), valid until {end}\n{}: its private key\n",
        certificate_file.display(),
        peer.uri(),
        key_file.display(),
    ))
}
