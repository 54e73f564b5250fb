//! The CLI's HTTP client. It follows redirects to the leader and fails over between nodes.

use super::Shown;
use super::trust::{Trust, is_private};
use atone_protocol::tls::explain;
use atone_tc_server_management::api;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio_rustls::rustls;

/// Timeout of a GET, after which the next node is tried.
const GET_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout of a POST. A commit may take ten seconds, and adding a node a minute.
const TIMEOUT: Duration = Duration::from_secs(90);
const CONNECT: Duration = Duration::from_secs(3);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The server did not respond.
    #[error(
        "no answer from {url}: {source}; is the coordinator running? (set its address with --server or \
         ATONE_SERVER)"
    )]
    NoResponse {
        /// The URL.
        url: String,
        /// The cause.
        source: Box<ureq::Error>,
    },
    /// The TLS handshake failed.
    #[error("{url}: {why} (set the trusted CA with --authority)")]
    Tls {
        /// The URL.
        url: String,
        /// What is wrong.
        why: String,
    },
    /// A file named by an argument is unusable.
    #[error("{what} {}: {why}", path.display())]
    File {
        /// The argument.
        what: &'static str,
        /// Its value.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The token is malformed. It is not quoted, because it may be some other secret.
    #[error("{0} contains no valid token: expected one line, as `atone token create` prints it")]
    NoToken(String),
    /// The token would be sent unencrypted over the network.
    #[error("refusing to send the token unencrypted to {0}: use https:// and --authority, or --insecure")]
    Unencrypted(String),
    /// The coordinator refused the request.
    #[error("{0}")]
    Refused(String),
    /// The coordinator does not know what the request names.
    #[error("{0}")]
    NotFound(String),
    /// The coordinator is temporarily unavailable.
    #[error("{0}")]
    Unavailable(String),
    /// The health check has failed. There is one line for each node that has said why.
    #[error("{0}")]
    NotReady(String),
    /// The node cannot reach a leader, and did not attempt the request.
    #[error("{0}")]
    Untried(String),
    /// The response is not from a coordinator.
    #[error("unexpected response from {url} (HTTP {status}); is it a coordinator?")]
    UnexpectedResponse {
        /// The URL.
        url: String,
        /// The HTTP status.
        status: u16,
    },
}

/// The coordinator, reached through the first node that responds.
pub(super) struct Server {
    agent: ureq::Agent,
    /// The nodes' URLs, in the order in which they are tried.
    bases: Vec<String>,
    /// The `Authorization` header.
    bearer: Option<String>,
    /// The token may be sent unencrypted.
    insecure: bool,
}

/// A successful response.
pub(super) struct Reply<T> {
    pub body: T,
    /// The body as it was sent, so that `--json` prints exactly the fields of the coordinator's release.
    pub json: Value,
}

impl<T> Reply<T> {
    /// Gives the response in both output formats: as the text that `format` makes, and as JSON.
    pub(super) fn show(self, format: impl FnOnce(&T) -> String) -> Shown {
        Shown { text: format(&self.body), json: self.json }
    }
}

/// Maximum redirects.
const MAX_REDIRECTS: usize = 4;

/// Adds a missing scheme: `https` if a CA file is given, otherwise `http`.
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
    /// `bases` has the nodes' addresses, separated by commas. `trust` has the command line's options for the token and the CA.
    pub(super) fn new(bases: &str, trust: &Trust) -> Result<Self, CallError> {
        let config = ureq::Agent::config_builder()
            .timeout_connect(Some(CONNECT))
            .timeout_global(Some(TIMEOUT))
            .http_status_as_error(false)
            // `follow` handles redirects, because the body must be sent again.
            .max_redirects(0)
            // Ignore proxy variables in the environment: an HTTP proxy would see the token.
            .proxy(None)
            .tls_config(trust.tls()?)
            .build();
        let bearer = trust.token()?.map(|token| format!("Bearer {token}"));
        let bases = bases.split(',').map(|address| base(address, trust)).collect();
        Ok(Self { agent: config.into(), bases, bearer, insecure: trust.insecure })
    }

    /// Sends a GET. A parameter of `query` that has no value is left out.
    pub(super) fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, Option<&str>)],
    ) -> Result<Reply<T>, CallError> {
        let pairs = query.iter().filter_map(|(name, value)| Some((*name, (*value)?)));
        let pairs: Vec<_> = pairs.map(|(name, value)| format!("{name}={}", segment(value))).collect();
        let path = if pairs.is_empty() { path.to_owned() } else { format!("{path}?{}", pairs.join("&")) };
        self.ask(&path, None::<&()>)
    }

    pub(super) fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Reply<T>, CallError> {
        self.ask(path, Some(body))
    }

    /// Posts to the first server only, without failover.
    pub(super) fn post_to_first<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Reply<T>, CallError> {
        let base = self.bases.first().map(String::as_str).unwrap_or_default();
        self.follow(format!("{base}{path}"), Some(body))
    }

    /// Tries the nodes in order. It goes on to the next only if that cannot run a change twice. Without a `body` it is a GET.
    fn ask<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<Reply<T>, CallError> {
        // The error to return if no node succeeds. One that a node has sent is preferred to a missing response.
        let mut silent = None;
        for base in &self.bases {
            match self.follow(format!("{base}{path}"), body) {
                // The request was not sent, or is read-only, so it is safe to try the next node.
                Err(error @ CallError::NoResponse { .. }) if not_sent(&error) || body.is_none() => {
                    silent = silent.or(Some(error));
                }
                // Read-only, and another node may be able to answer.
                Err(error @ CallError::Unavailable(_)) if body.is_none() => silent = Some(error),
                // The node has not attempted the request, so even a change may go to the next one.
                Err(error @ CallError::Untried(_)) => silent = Some(error),
                // A health check has failed. Collect the reason of each node.
                Err(CallError::NotReady(why)) => {
                    silent = Some(CallError::NotReady(match silent {
                        Some(CallError::NotReady(earlier)) => format!("{earlier}\n{why}"),
                        _ => why,
                    }));
                }
                answer => return answer,
            }
        }
        Err(silent.unwrap_or_else(|| CallError::Refused("no server was given".to_owned())))
    }

    /// Adds the token to a request, if there is one.
    fn signed<B>(&self, request: ureq::RequestBuilder<B>) -> ureq::RequestBuilder<B> {
        match &self.bearer {
            Some(bearer) => request.header("authorization", bearer),
            None => request,
        }
    }

    /// Sends a request to one node, and follows its redirects to the leader.
    fn follow<T: DeserializeOwned>(
        &self,
        mut url: String,
        body: Option<&impl Serialize>,
    ) -> Result<Reply<T>, CallError> {
        for _ in 0..MAX_REDIRECTS {
            // The token goes only to a URL that is encrypted or on this machine. This is checked for redirect targets too.
            if self.bearer.is_some() && !self.insecure && !is_private(&url) {
                return Err(CallError::Unencrypted(url));
            }
            let answer = match body {
                Some(body) => self.signed(self.agent.post(&url)).send_json(body),
                None => {
                    let get = self.agent.get(&url).config().timeout_global(Some(GET_TIMEOUT)).build();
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
        Err(CallError::Refused(
            "too many redirects: the nodes disagree about the leader; try again".to_owned(),
        ))
    }
}

/// Tells TLS failures from other transport errors.
fn failed(url: &str, error: ureq::Error) -> CallError {
    let url = url.to_owned();
    match error {
        ureq::Error::Rustls(error) => CallError::Tls { url, why: explain(&io::Error::other(error)) },
        ureq::Error::Io(error) if error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) => {
            CallError::Tls { url, why: explain(&error) }
        }
        error => CallError::NoResponse { url, source: Box::new(error) },
    }
}

/// The errors that mean no connection was made.
const UNREACHED: [io::ErrorKind; 3] =
    [io::ErrorKind::ConnectionRefused, io::ErrorKind::HostUnreachable, io::ErrorKind::NetworkUnreachable];

/// Whether the request was certainly not sent.
fn not_sent(error: &CallError) -> bool {
    let CallError::NoResponse { source, .. } = error else { return false };
    matches!(
        **source,
        ureq::Error::ConnectionFailed
            | ureq::Error::HostNotFound
            | ureq::Error::Timeout(ureq::Timeout::Connect)
    ) || matches!(&**source, ureq::Error::Io(error) if UNREACHED.contains(&error.kind()))
}

/// Decodes a response, or turns its error body into a `CallError`.
fn read<T: DeserializeOwned>(
    url: &str,
    mut answer: ureq::http::Response<ureq::Body>,
) -> Result<Reply<T>, CallError> {
    let status = answer.status();
    let unexpected = || CallError::UnexpectedResponse { url: url.to_owned(), status: status.as_u16() };
    let json: Value = answer.body_mut().read_json().map_err(|_| unexpected())?;
    if status.is_success() {
        return Ok(Reply { body: T::deserialize(&json).map_err(|_| unexpected())?, json });
    }
    // A node that is not ready replies to a health check with a status and no error.
    let body = api::Error::deserialize(&json).map_err(|_| unexpected())?;
    match (Some(body.error).filter(|error| !error.is_empty()), body.status.flatten()) {
        (Some(error), _) if body.untried == Some(true) => Err(CallError::Untried(error)),
        (Some(error), _) if status.as_u16() == 503 => Err(CallError::Unavailable(error)),
        (Some(error), _) if status.as_u16() == 404 => Err(CallError::NotFound(error)),
        (Some(error), _) => Err(CallError::Refused(error)),
        (None, Some(state)) => Err(CallError::NotReady(match json["reason"].as_str() {
            Some(reason) => format!("the coordinator at {url} is not ready: {reason}"),
            None => format!("the coordinator at {url} is {state}"),
        })),
        (None, None) => Err(unexpected()),
    }
}

/// Percent-encodes a path segment, so that an argument cannot select another route.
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
