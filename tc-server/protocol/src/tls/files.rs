//! The paths of the three PEM files, and errors in loading them.

use serde::Deserialize;
use std::path::PathBuf;

/// The `certificate`, `key` and `authority` keys of a configuration file.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Files {
    /// The program's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The trusted CA certificates. The file holds several during a CA rotation.
    pub authority: PathBuf,
}

/// Why the TLS files cannot be used. Each message starts with the configuration key.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is unreadable or has the wrong content.
    #[error("{key} = \"{}\": {why}; create it with `atone certs`", path.display())]
    File {
        /// The key in the configuration.
        key: &'static str,
        /// Its value.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The key does not match the certificate.
    #[error("certificate = \"{}\" and key = \"{}\" do not match; use the two files that were created together", certificate.display(), key.display())]
    KeyMismatch {
        /// The certificate.
        certificate: PathBuf,
        /// The key.
        key: PathBuf,
    },
    /// The certificate has the wrong role: a coordinator node was given a proxy's certificate, or the reverse.
    #[error("certificate = \"{}\" is {whose}; create one for this program with `{remedy}`", path.display())]
    Role {
        /// The certificate.
        path: PathBuf,
        /// Its actual role.
        whose: &'static str,
        /// The command that creates the right one.
        remedy: &'static str,
    },
}

impl Files {
    pub(super) fn role(&self, whose: &'static str, remedy: &'static str) -> TlsError {
        TlsError::Role { path: self.certificate.clone(), whose, remedy }
    }

    pub(super) fn key_mismatch(&self) -> TlsError {
        TlsError::KeyMismatch { certificate: self.certificate.clone(), key: self.key.clone() }
    }
}
