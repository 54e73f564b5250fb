//! Messages for failed TLS handshakes, each with its remedy.

use std::io;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};
use x509_parser::time::ASN1Time;

/// Formats a Unix time as a date.
pub fn day(seconds: i64) -> String {
    let time = ASN1Time::from_timestamp(seconds);
    time.map_or_else(|_| format!("second {seconds}"), |time| time.to_datetime().date().to_string())
}

/// Explains why a TLS connection failed.
pub fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(error)) => certificate(error),
        Some(Error::AlertReceived(alert)) => refused(*alert),
        Some(Error::NoCertificatesPresented) => {
            "the peer sent no certificate: set its [tls] or [coordinator_tls] (see `atone certs`)".to_owned()
        }
        Some(Error::InvalidMessage(_)) => {
            "the peer does not use TLS: it has no [tls] section, or is not a coordinator".to_owned()
        }
        Some(error) => format!("TLS failed: {error}"),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the peer closed the connection during the TLS handshake".to_owned()
        }
        None => error.to_string(),
    }
}

fn certificate(error: &CertificateError) -> String {
    let seconds = |time: &tokio_rustls::rustls::pki_types::UnixTime| {
        day(i64::try_from(time.as_secs()).unwrap_or(i64::MAX))
    };
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("the peer's certificate expired on {}: renew it with `atone certs`", seconds(not_after))
        }
        CertificateError::Expired => {
            "the peer's certificate has expired: renew it with `atone certs`".to_owned()
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("the peer's certificate is not valid before {}: check both clocks", seconds(not_before))
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the peer's certificate is from an unknown CA: both ends must use the same authority".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, presented } => format!(
            "host name mismatch: the peer's certificate is not for {}, but for {}; connect by one of \
             those names, or reissue it with `atone certs node --host`",
            expected.to_str(),
            presented.join(", "),
        ),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "the peer has no node certificate: create one with `atone certs node`".to_owned()
        }
        error => format!("the peer's certificate is invalid: {error}"),
    }
}

/// Explains an alert sent by the peer.
fn refused(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateExpired => {
            "the peer rejected our certificate as expired: renew it with `atone certs`".to_owned()
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "the peer rejected our certificate as from an unknown CA: both ends must use the same authority"
                .to_owned()
        }
        AlertDescription::CertificateRequired => {
            "the peer requires a client certificate: create one with `atone certs`".to_owned()
        }
        AlertDescription::ProtocolVersion => "the peer uses another TLS version".to_owned(),
        alert => format!("the peer rejected the connection or our certificate: {alert:?}"),
    }
}
