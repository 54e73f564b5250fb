//! The CLI's credentials and trust settings: the token and the CA.

use super::http::CallError;
use clap::Args;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, parse_pem};

/// Read here rather than by clap, which would show its value in `--help`.
const TOKEN: &str = "ATONE_TOKEN";

/// No argument takes the token itself, because every local user can read a process's arguments.
#[derive(Debug, Args)]
pub(crate) struct Trust {
    /// A file containing your token (`atone token create`) [default: the variable ATONE_TOKEN].
    #[arg(long, global = true, env = "ATONE_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The CA certificate (authority.pem) that verifies the coordinator. Makes https:// the default scheme
    /// [default: the public CAs].
    #[arg(long, global = true, env = "ATONE_AUTHORITY", value_name = "FILE")]
    pub(super) authority: Option<PathBuf>,
    /// Allow sending the token unencrypted to another machine.
    #[arg(long, global = true)]
    pub(super) insecure: bool,
}

impl Trust {
    /// The token, if there is one.
    pub(super) fn token(&self) -> Result<Option<String>, CallError> {
        let (text, of) = match &self.token_file {
            Some(path) => {
                let read = |source| CallError::File {
                    what: "--token-file",
                    path: path.clone(),
                    why: format!("{source}"),
                };
                (std::fs::read_to_string(path).map_err(read)?, path.display().to_string())
            }
            None => match std::env::var(TOKEN) {
                Ok(text) if !text.is_empty() => (text, TOKEN.to_owned()),
                Ok(_) | Err(_) => return Ok(None),
            },
        };
        match text.trim() {
            token if !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()) => {
                Ok(Some(token.to_owned()))
            }
            _ => Err(CallError::NoToken(of)),
        }
    }

    /// The TLS settings, with the trusted CAs.
    pub(super) fn tls(&self) -> Result<TlsConfig, CallError> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let config = TlsConfig::builder().unversioned_rustls_crypto_provider(provider);
        let Some(path) = &self.authority else { return Ok(config.build()) };
        let wrong = |why: String| CallError::File { what: "--authority", path: path.clone(), why };
        let text = std::fs::read(path).map_err(|error| wrong(error.to_string()))?;
        let certificate = |item| match item {
            Ok(PemItem::Certificate(certificate)) => Some(certificate),
            _ => None,
        };
        let roots: Vec<Certificate<'static>> = parse_pem(&text).filter_map(certificate).collect();
        if roots.is_empty() {
            return Err(wrong("no PEM certificate found".to_owned()));
        }
        Ok(config.root_certs(RootCerts::Specific(Arc::new(roots))).build())
    }
}

/// Whether requests to this URL are encrypted or stay on this machine.
pub(super) fn is_private(base: &str) -> bool {
    let Ok(url) = base.parse::<ureq::http::Uri>() else { return false };
    if url.scheme_str() == Some("https") {
        return true;
    }
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::is_private;

    #[test]
    fn a_token_travels_in_the_clear_within_this_machine_alone() {
        for base in
            ["http://127.0.0.1:7091", "http://localhost", "http://[::1]:7091/x", "https://tc1.example"]
        {
            assert!(is_private(base), "{base}");
        }
        for base in [
            "http://tc1.example:7091",
            "http://10.0.0.1",
            "http://localhost.example",
            "http://127.0.0.1.example",
            "HTTP://tc1.example",
            "http://localhost:x@tc1.example",
        ] {
            assert!(!is_private(base), "{base}");
        }
    }
}
