//! Calls of the HTTP API. An error names the address that gave it, or did not answer.

use super::trust::{Trust, is_private};
use atone_protocol::tls::explain;
use serde_json::Value;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio_rustls::rustls;

/// What changes nothing is answered soon, or by another node.
const LOOK: Duration = Duration::from_secs(20);
/// A commit may take the coordinator ten seconds, and a new node a minute to catch up.
const TIMEOUT: Duration = Duration::from_secs(90);
const CONNECT: Duration = Duration::from_secs(3);

/// Why a call brought nothing.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Nobody answered.
    #[error(
        "no answer from {url}: {source}; is the coordinator running there? (--server or ATONE_SERVER names another)"
    )]
    Silent {
        /// Where.
        url: String,
        /// What happened.
        source: Box<ureq::Error>,
    },
    /// Somebody is there, but he and we do not trust each other.
    #[error("{url}: {why} (--authority names the file of the authority that we trust)")]
    Tls {
        /// Where.
        url: String,
        /// What is wrong.
        why: String,
    },
    /// A file of ours is not what it should be.
    #[error("{what} {}: {why}", path.display())]
    File {
        /// Which argument.
        what: &'static str,
        /// Its value.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// What should be a token is none. It is not repeated: it may be another secret.
    #[error("{0} holds no token: it should be one line, as `atone token create` prints it")]
    NoToken(String),
    /// Everybody between here and there would read the token.
    #[error("the token would travel unencrypted to {0}: use https:// and --authority, or say --insecure")]
    Readable(String),
    /// The coordinator said no.
    #[error("{0}")]
    Refused(String),
    /// The coordinator cannot say now.
    #[error("{0}")]
    NotNow(String),
    /// This node knows no way to one that leads, and has done nothing.
    #[error("{0}")]
    Untried(String),
    /// Something else lives there.
    #[error("{url} answered {status} with something that is no answer of a coordinator's")]
    Strange {
        /// Where.
        url: String,
        /// With which status.
        status: u16,
    },
}

/// The coordinator: any node of it, the first that answers. Those that do not lead say who does.
pub(super) struct Server {
    agent: ureq::Agent,
    bases: Vec<String>,
    /// The header of a token.
    bearer: Option<String>,
    /// The token may be sent where others can read it.
    insecure: bool,
}

/// More than this many nodes that each name another one know nothing.
const HOPS: usize = 4;

/// Whoever names an authority means to be encrypted.
fn base(address: &str, trust: &Trust) -> String {
    let address = address.trim().trim_end_matches('/');
    let scheme = match (address.contains("://"), &trust.authority) {
        (true, _) => "",
        (false, Some(_)) => "https://",
        (false, None) => "http://",
    };
    format!("{scheme}{address}")
}

impl Server {
    pub(super) fn new(bases: &str, trust: &Trust) -> Result<Self, CallError> {
        let config = ureq::Agent::config_builder()
            .timeout_connect(Some(CONNECT))
            .timeout_global(Some(TIMEOUT))
            .http_status_as_error(false)
            // Followed here: a body goes with it.
            .max_redirects(0)
            // Nobody in between is to see a token, whatever the environment says.
            .proxy(None)
            .tls_config(trust.tls()?)
            .build();
        let bearer = trust.token()?.map(|token| format!("Bearer {token}"));
        let bases = bases.split(',').map(|address| base(address, trust)).collect();
        Ok(Self { agent: config.into(), bases, bearer, insecure: trust.insecure })
    }

    pub(super) fn get(&self, path: &str, query: &[(&str, Option<&str>)]) -> Result<Value, CallError> {
        let pairs = query.iter().filter_map(|(name, value)| Some((*name, (*value)?)));
        let pairs: Vec<_> = pairs.map(|(name, value)| format!("{name}={}", segment(value))).collect();
        let path = if pairs.is_empty() { path.to_owned() } else { format!("{path}?{}", pairs.join("&")) };
        self.ask(&path, None)
    }

    pub(super) fn post(&self, path: &str, body: &Value) -> Result<Value, CallError> {
        self.ask(path, Some(body))
    }

    /// Asks the first of them and no other: what is asked is meant for that one.
    pub(super) fn post_to_first(&self, path: &str, body: &Value) -> Result<Value, CallError> {
        let base = self.bases.first().map(String::as_str).unwrap_or_default();
        self.follow(format!("{base}{path}"), Some(body))
    }

    fn ask(&self, path: &str, body: Option<&Value>) -> Result<Value, CallError> {
        let mut silent = None;
        for base in &self.bases {
            match self.follow(format!("{base}{path}"), body) {
                // Nothing was asked of it, or nothing that changes anything: the next one may be there.
                Err(error @ CallError::Silent { .. }) if unasked(&error) || body.is_none() => {
                    silent = silent.or(Some(error));
                }
                // Another one may know, and asking changes nothing.
                Err(error @ CallError::NotNow(_)) if body.is_none() => silent = Some(error),
                Err(error @ CallError::Untried(_)) => silent = Some(error),
                answer => return answer,
            }
        }
        Err(silent.unwrap_or_else(|| CallError::Refused("no server is named".to_owned())))
    }

    fn signed<B>(&self, request: ureq::RequestBuilder<B>) -> ureq::RequestBuilder<B> {
        match &self.bearer {
            Some(bearer) => request.header("authorization", bearer),
            None => request,
        }
    }

    fn follow(&self, mut url: String, body: Option<&Value>) -> Result<Value, CallError> {
        for _ in 0..HOPS {
            // Wherever a node sends us on to, too.
            if self.bearer.is_some() && !self.insecure && !is_private(&url) {
                return Err(CallError::Readable(url));
            }
            let answer = match body {
                Some(body) => self.signed(self.agent.post(&url)).send_json(body),
                None => {
                    let get = self.agent.get(&url).config().timeout_global(Some(LOOK)).build();
                    self.signed(get).call()
                }
            };
            let answer = answer.map_err(|error| failed(&url, error))?;
            let next = answer.headers().get("location").and_then(|to| to.to_str().ok()).map(str::to_owned);
            match next.filter(|_| answer.status().is_redirection()) {
                Some(next) => url = next,
                None => return read(&url, answer),
            }
        }
        Err(CallError::Refused("the nodes do not agree on who leads; try again".to_owned()))
    }
}

/// Nobody answered, or somebody who is not to be trusted.
fn failed(url: &str, error: ureq::Error) -> CallError {
    let url = url.to_owned();
    match error {
        ureq::Error::Rustls(error) => CallError::Tls { url, why: explain(&io::Error::other(error)) },
        ureq::Error::Io(error) if error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) => {
            CallError::Tls { url, why: explain(&error) }
        }
        error => CallError::Silent { url, source: Box::new(error) },
    }
}

/// What says that nobody was reached.
const UNREACHED: [io::ErrorKind; 3] =
    [io::ErrorKind::ConnectionRefused, io::ErrorKind::HostUnreachable, io::ErrorKind::NetworkUnreachable];

/// There was no connection over which anything could have been asked.
fn unasked(error: &CallError) -> bool {
    let CallError::Silent { source, .. } = error else { return false };
    matches!(
        **source,
        ureq::Error::ConnectionFailed
            | ureq::Error::HostNotFound
            | ureq::Error::Timeout(ureq::Timeout::Connect)
    ) || matches!(&**source, ureq::Error::Io(error) if UNREACHED.contains(&error.kind()))
}

fn read(url: &str, mut answer: ureq::http::Response<ureq::Body>) -> Result<Value, CallError> {
    let status = answer.status();
    let strange = || CallError::Strange { url: url.to_owned(), status: status.as_u16() };
    let body: Value = answer.body_mut().read_json().map_err(|_| strange())?;
    if status.is_success() {
        return Ok(body);
    }
    match (body["error"].as_str(), body["status"].as_str()) {
        (Some(error), _) if body["untried"] == true => Err(CallError::Untried(error.to_owned())),
        (Some(error), _) if status.as_u16() == 503 => Err(CallError::NotNow(error.to_owned())),
        (Some(error), _) => Err(CallError::Refused(error.to_owned())),
        (None, Some(state)) => Err(CallError::Refused(format!("the coordinator at {url} is {state}"))),
        (None, None) => Err(strange()),
    }
}

/// A path segment: what is no letter or digit is escaped, so that an argument cannot name another page.
pub(super) fn segment(text: &str) -> String {
    text.bytes()
        .map(
            |byte| {
                if byte.is_ascii_alphanumeric() {
                    char::from(byte).to_string()
                } else {
                    format!("%{byte:02X}")
                }
            },
        )
        .collect()
}
