//! How the command line and a coordinator know each other: a token, and an authority.

use super::http::CallError;
use clap::Args;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, parse_pem};

/// Holds a token, for those who have it in no file. Read here and not by clap, which would know its value.
const TOKEN: &str = "ATONE_TOKEN";

/// How we and the coordinator know each other. No argument takes a token itself: everybody on the machine reads arguments.
#[derive(Debug, Args)]
pub struct Trust {
    /// A file that holds your token (`atone token create`); without it, the variable ATONE_TOKEN.
    #[arg(long, global = true, env = "ATONE_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The authority of the coordinator's certificate, for https://, which it makes the default (authority.pem); without it, the public ones.
    #[arg(long, global = true, env = "ATONE_AUTHORITY", value_name = "FILE")]
    pub(super) authority: Option<PathBuf>,
    /// Send the token unencrypted to another machine, too.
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

    /// Whose certificates we believe.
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
            return Err(wrong("it holds no certificate in PEM".to_owned()));
        }
        Ok(config.root_certs(RootCerts::Specific(Arc::new(roots))).build())
    }
}

/// Is what we send there read by nobody else?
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
