//! TLS towards databases: certificate verification for each `sslmode`.
//!
//! The service account's TLS on PostgreSQL does not use `tokio-postgres-rustls`. That crate has no channel binding for
//! certificates signed with ECDSA and SHA-512.

use atone_proxy_config::{ServerTls, SslMode};
use aws_lc_rs::digest;
use std::{io, sync::Arc};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
        client::{
            danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
            verify_server_cert_signed_by_trust_anchor, verify_server_name,
        },
        crypto::{self, WebPkiSupportedAlgorithms},
        pki_types::{CertificateDer, ServerName, UnixTime},
        server::ParsedCertificate,
        sign::SingleCertAndKey,
    },
};
use x509_parser::{certificate::X509Certificate, oid_registry as oid, parse_x509_certificate};

/// The error for a server without TLS.
pub const NOT_OFFERED: &str = "the server does not offer TLS, which sslmode in url requires";

/// A connector with these settings.
pub fn connector(settings: &ServerTls) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(settings.roots.iter().cloned());
    let algorithms = crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
    let verifier = Verifier { mode: settings.mode, roots, trusted: settings.roots.clone(), algorithms };

    // `builder` takes the default crypto provider of rustls, and panics if several are linked and none is installed.
    atone_protocol::tls::install_provider();
    let config = ClientConfig::builder().dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    TlsConnector::from(Arc::new(match &settings.identity {
        Some(identity) => {
            config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified.clone())))
        }
        None => config.with_no_client_auth(),
    }))
}

/// The name that is sent to a database (SNI) and verified. An invalid host becomes the address `0.0.0.0`, which is meant to match
/// no certificate.
pub fn server_name(host: &str) -> ServerName<'static> {
    ServerName::try_from(host.to_owned())
        .unwrap_or(ServerName::IpAddress(std::net::Ipv4Addr::UNSPECIFIED.into()))
}

/// Adds advice on how to fix it to the error of a TLS handshake.
pub fn explain(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(inner) => io::Error::new(error.kind(), describe(inner)),
        None => error,
    }
}

/// A TLS error with its fix.
pub fn describe(error: &Error) -> String {
    let fix = match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "; name the server's CA in sslrootcert or ssl-ca"
        }
        Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }) => {
            "; use a host that the certificate names, or sslmode=verify-ca"
        }
        Error::InvalidCertificate(CertificateError::Other(_)) => {
            "; the server needs an X.509 version 3 certificate that is not itself a CA"
        }
        _ => "",
    };
    format!("TLS: {error}{fix}")
}

/// The `tls-server-end-point` channel binding of a certificate (RFC 5929). That is a hash of the certificate, by which a SCRAM
/// login is tied to the TLS connection. The signature's algorithm decides the hash function. None for an algorithm that is not
/// listed here.
pub fn end_point(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let signature = parse(certificate).ok()?.signature_algorithm.algorithm;
    let hashes = [
        (oid::OID_PKCS1_SHA1WITHRSA, &digest::SHA256),
        (oid::OID_PKCS1_SHA256WITHRSA, &digest::SHA256),
        (oid::OID_SIG_ECDSA_WITH_SHA256, &digest::SHA256),
        (oid::OID_PKCS1_SHA384WITHRSA, &digest::SHA384),
        (oid::OID_SIG_ECDSA_WITH_SHA384, &digest::SHA384),
        (oid::OID_PKCS1_SHA512WITHRSA, &digest::SHA512),
        (oid::OID_SIG_ECDSA_WITH_SHA512, &digest::SHA512),
    ];
    let (_, hash) = hashes.into_iter().find(|(known, _)| *known == signature)?;
    Some(digest::digest(hash, certificate).as_ref().to_vec())
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    Ok(parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?.1)
}

/// Checks a server's certificate as the `sslmode` says: its issuer from `verify-ca` on, and also its name with `verify-full`.
#[derive(Debug)]
struct Verifier {
    mode: SslMode,
    roots: RootCertStore,
    /// The certificates in `roots`, in full, so that the server's own can be compared with them.
    trusted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.mode >= SslMode::VerifyCa {
            let parsed = ParsedCertificate::try_from(certificate)?;
            // PostgreSQL's manual makes a self-signed certificate its own CA, and webpki refuses a CA's certificate for a server.
            // So a certificate that is itself among the trusted ones needs no chain. Only its dates are checked.
            if !self.trusted.iter().any(|trusted| **trusted == **certificate) {
                verify_server_cert_signed_by_trust_anchor(
                    &parsed,
                    &self.roots,
                    intermediates,
                    now,
                    self.algorithms.all,
                )?;
            } else if !parse(certificate)?.validity().is_valid() {
                return Err(CertificateError::Expired.into());
            }
            if self.mode == SslMode::VerifyFull {
                verify_server_name(&parsed, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // The signature is checked with the certificate's bare public key. The usual check would refuse a certificate of X.509
        // version 1, which older OpenSSL issues by default.
        let key = parse(certificate)?.tbs_certificate.subject_pki.raw.into();
        crypto::verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
