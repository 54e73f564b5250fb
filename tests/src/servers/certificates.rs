//! A private CA with a server and a client certificate, made with `openssl` as an operator would.

use super::database::SERVICE;
use super::temp_dir::TempDir;
use crate::install::{self, program, run};
use crate::{Context, Result};
use std::process::Command;

/// The user that runs PostgreSQL when the tests run as root.
const NOBODY: u32 = 65_534;

/// The files `NAME.crt` and `NAME.key` for these names:
/// * `ca`, and `other`, an unrelated CA;
/// * `server`, valid for `localhost` but not for `127.0.0.1`;
/// * `client`, whose common name is the service account.
pub struct Certificates(TempDir);

impl Certificates {
    /// Generates the files.
    pub fn new() -> Result<Self> {
        let made = Self(TempDir::new("certificates")?);
        let signed = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE";
        for (name, subject, more) in [
            ("ca", "ca", String::new()),
            ("other", "other", String::new()),
            ("server", "server", format!("{signed} -addext subjectAltName=DNS:localhost")),
            ("client", SERVICE.0, signed.to_owned()),
        ] {
            let arguments = format!(
                "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN={subject} \
                 -out {name}.crt -keyout {name}.key {more}"
            );
            let mut openssl = Command::new(program("openssl", &["openssl"])?);
            run(openssl.current_dir(made.0.path()).args(arguments.split_whitespace()))?;
        }
        if install::is_root() {
            std::os::unix::fs::chown(made.path("server.key"), Some(NOBODY), None).or_fail("server.key")?;
        }
        Ok(made)
    }

    /// The path of one of the files.
    pub fn path(&self, file: &str) -> String {
        self.0.join(file).display().to_string()
    }

    /// The text with `CERTS` replaced by the directory.
    pub fn fill(&self, text: &str) -> String {
        text.replace("CERTS", &self.0.path().display().to_string())
    }
}

/// Chooses the provider for the TLS clients in this process. The workspace links two, and rustls then has no default.
pub fn install_provider() {
    // This fails only if it was installed before.
    let _ = tokio_rustls::rustls::crypto::aws_lc_rs::default_provider().install_default();
}
