//! The `[[gateway]]` section.
//!
//! The gateway is the proxy's HTTP listener. It forwards each request to an application, the *upstream*. A request that matches a
//! *route* runs in a global transaction, which the gateway decides by the response.

use super::{Networks, address};
use atone_protocol::tls::{Peer, Tls as Certificate};
use hyper::{Method, Uri, http::uri::Authority};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use std::{fmt, net::SocketAddr};

/// An HTTP gateway that runs matching requests in global transactions.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Gateway {
    /// Where HTTP clients connect.
    #[serde(deserialize_with = "address::listen")]
    pub listen: SocketAddr,
    /// The application.
    pub upstream: Upstream,
    /// The upstream speaks HTTP/2 without TLS, as gRPC servers do.
    #[serde(default)]
    pub upstream_http2: bool,
    /// The requests that get a global transaction.
    pub routes: Vec<Route>,
    /// The timeout of such a request and of its transaction.
    #[serde(default = "default_timeout")]
    pub timeout_ms: u64,
    /// The largest response that is held back until the decision.
    #[serde(default = "default_max_response")]
    pub max_response_bytes: usize,
    /// If set, a write that Atone has failed, as by a timeout on a global lock, prevents the commit until the application has
    /// repeated it with success.
    #[serde(default = "default_strict")]
    pub strict: bool,
    /// What the JSON body of a successful response must say, for a commit.
    #[serde(default)]
    pub success: Vec<Success>,
    /// How often a request is sent again after it was undone because of a deadlock or lock timeout.
    #[serde(default)]
    pub retries: u8,
    /// The largest request body that is kept for a retry.
    #[serde(default = "default_max_retry")]
    pub max_retry_bytes: usize,
    /// The most requests that are in a transaction at once. Further ones wait.
    pub max_concurrency: Option<u32>,
    /// The most client connections. Further ones wait in the listen backlog.
    #[serde(default = "default_max_connections")]
    pub max_connections: u32,
    /// The clients that may send an xid of their own. Their request then joins that transaction, which the client decides.
    #[serde(default)]
    pub trust_xid_from: Networks,
    /// The tenant of its transactions. A *tenant* is a group of proxies or databases that sees only its own transactions.
    pub tenant: Option<String>,
}

fn default_timeout() -> u64 {
    30_000
}

fn default_strict() -> bool {
    true
}

fn default_max_retry() -> usize {
    1 << 20
}

fn default_max_response() -> usize {
    16 << 20
}

fn default_max_connections() -> u32 {
    4096
}

impl Gateway {
    /// Its tenant: the one in the proxy's client certificate, or else the key `tenant`. It is empty if neither names one. Fails
    /// if they name different ones.
    pub fn tenant(&self, certificate: Option<&Certificate>) -> Result<String, String> {
        let peer = certificate.map_or(Peer::Anonymous, Certificate::peer);
        let named = self.tenant.as_deref().unwrap_or_default();
        peer.effective_tenant(named).map_err(|why| format!("gateway {}: tenant: {why}", self.listen))
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let wrong = |what: &str| Err(format!("gateway {}: {what}", self.listen));
        if self.routes.is_empty() {
            return wrong("routes: give at least one, such as \"POST /orders\"");
        }
        if !(1..=600_000).contains(&self.timeout_ms) {
            return wrong("timeout_ms: must be 1 to 600000");
        }
        if self.max_response_bytes == 0 {
            return wrong("max_response_bytes: must be at least 1");
        }
        if self.max_connections == 0 {
            return wrong("max_connections: must be at least 1");
        }
        if self.max_concurrency == Some(0) {
            return wrong("max_concurrency: must be at least 1; leave it out for no limit");
        }
        if self.retries > 10 {
            return wrong("retries: must be 0 to 10");
        }
        if self.retries > 0 && !self.strict {
            return wrong("retries: needs strict = true, which records the deadlocks and lock timeouts");
        }
        if let Some(why) = self.success.iter().find_map(Success::problem) {
            return wrong(&format!("success: {why}"));
        }
        if self.upstream.is_at(self.listen) {
            return wrong("upstream: is the gateway's own address; give the application's");
        }

        // Without a certificate, this only checks the tenant's name.
        self.tenant(None).map(drop)
    }
}

/// A condition on a response's JSON body.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Success {
    /// A JSON pointer (RFC 6901).
    pub pointer: String,
    /// The values there that mean success.
    #[serde(default)]
    pub values: Vec<serde_json::Value>,
    /// Success means that the pointer finds no value. It excludes `values`.
    #[serde(default)]
    pub absent: bool,
    /// The requests that it applies to. Empty: all.
    #[serde(default)]
    pub routes: Vec<Route>,
}

impl Success {
    /// What is wrong with this condition, if anything.
    fn problem(&self) -> Option<&'static str> {
        if !self.pointer.starts_with('/') {
            return Some("pointer must start with /, as in \"/code\"");
        }
        (self.absent != self.values.is_empty()).then_some("give either values = […] or absent = true")
    }
}

/// The host and port of the application.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
pub struct Upstream(pub Authority);

impl Upstream {
    /// Its `host:port`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.0.host(), self.0.port_u16().unwrap_or(80))
    }

    /// Whether the upstream is this listening address, so that the gateway would forward requests to itself.
    fn is_at(&self, listen: SocketAddr) -> bool {
        let Ok(address) = self.address().replace("localhost:", "127.0.0.1:").parse::<SocketAddr>() else {
            return false;
        };
        let everywhere = listen.ip().is_unspecified() && address.ip().is_loopback();
        address.port() == listen.port() && (address.ip() == listen.ip() || everywhere)
    }
}

impl TryFrom<String> for Upstream {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        const FORM: &str = "expected http://host:port, without a path or an account";
        let uri: Uri = text.parse().map_err(|_| FORM)?;
        if uri.scheme_str() == Some("https") {
            return Err("https is not supported; run the gateway beside the application, and use http://");
        }

        // The URL must have no path and no account, and its port, if any, must be a valid number.
        let bare = uri.path_and_query().is_none_or(|path| path == "/");
        let plain = |authority: &&Authority| {
            let text = authority.as_str();
            !text.contains('@') && (text == authority.host() || authority.port_u16().is_some())
        };
        let authority = uri.authority().filter(plain).filter(|_| bare && uri.scheme_str() == Some("http"));
        authority.cloned().map(Self).ok_or(FORM)
    }
}

/// A method and a path pattern, such as `PUT /orders/*`.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
pub struct Route {
    text: String,
    /// `None` matches every method.
    method: Option<Method>,
    /// `None` matches any one segment.
    segments: Vec<Option<String>>,
    /// It ends with `*`, which also matches further segments.
    open: bool,
}

impl Route {
    /// Whether it was written with `*` for its method.
    pub fn has_any_method(&self) -> bool {
        self.method.is_none()
    }

    /// Whether it matches a request. A missed request would run without a transaction, so this accepts every
    /// spelling of the path that a web framework may send to the same handler.
    pub fn matches(&self, method: &Method, path: &str) -> bool {
        if self.method.as_ref().is_some_and(|own| !own.as_str().eq_ignore_ascii_case(method.as_str())) {
            return false;
        }

        // Frameworks differ in whether %2F separates segments, and in whether they resolve `..`. So the path is read in two ways.
        // `literal` splits it before decoding and keeps `..`. `resolved` decodes it first and applies `.` and `..`.
        let decoded = decode(path);
        let literal: Vec<String> = path.split('/').map(decode).filter_map(|part| segment(&part)).collect();
        let mut resolved = Vec::new();
        for part in decoded.split('/').filter_map(segment) {
            match part.as_str() {
                "." => {}
                ".." => drop(resolved.pop()),
                _ => resolved.push(part),
            }
        }
        self.matches_segments(&literal) || self.matches_segments(&resolved)
    }

    /// Whether the segments of a request's path, already decoded and in lower case, fit the pattern.
    fn matches_segments(&self, path: &[String]) -> bool {
        let length = path.len() == self.segments.len() || (self.open && path.len() > self.segments.len());
        let is_same = |index: usize, own: &str| {
            // Rails and others send `/orders.json` to the handler of `/orders`.
            let stem = path[index].rsplit_once('.').map(|(stem, _format)| stem);
            own == path[index] || (index + 1 == path.len() && stem == Some(own))
        };
        let mut segments = self.segments.iter().enumerate();
        length && segments.all(|(index, own)| own.as_deref().is_none_or(|own| is_same(index, own)))
    }
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// A path segment in lower case and without `;parameters`. `None` if it is empty.
fn segment(part: &str) -> Option<String> {
    part.split(';').next().filter(|part| !part.is_empty()).map(str::to_lowercase)
}

impl TryFrom<String> for Route {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        const METHODS: [&str; 8] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "QUERY"];
        let wrong = |what: &str| format!("route '{text}': {what}");
        let words: Vec<&str> = text.split_whitespace().collect();
        let (method, path) = match words[..] {
            [method, path] if path.starts_with('/') => (method.to_ascii_uppercase(), path),
            _ => return Err(wrong("expected a method and a path, such as \"POST /orders\"")),
        };
        if method != "*" && !METHODS.contains(&method.as_str()) {
            return Err(wrong(&format!("the method must be * or one of {}", METHODS.join(", "))));
        }
        if path.contains(['?', '#']) {
            return Err(wrong("a route cannot match a query string"));
        }
        let parts = Vec::from_iter(path.split('/').map(decode).filter_map(|part| segment(&part)));

        // Elsewhere `**` means any number of segments. Here it would match one, and longer paths would get no transaction.
        if parts.iter().rev().skip(1).any(|part| part == "**") {
            return Err(wrong("** is allowed only at the end; use * for each segment"));
        }
        let mut segments = Vec::new();
        for part in parts {
            // A path variable, `:id` or `{id}`, matches any segment, like `*`. Frameworks have further forms, such as `{*rest}`,
            // that match several segments. Here those would match one too, so they are refused.
            let variable = part.strip_prefix(':').or_else(|| part.strip_prefix('{')?.strip_suffix('}'));
            let is_name = |name: &str| name.chars().all(|c| c.is_alphanumeric() || c == '_' || c == '-');
            if variable.is_some_and(|name| !is_name(name)) {
                return Err(wrong(
                    "a variable has only a name, as in {id}; use ** at the end for any number of segments",
                ));
            }
            let named = variable.is_some();
            segments.push(match part.as_str() {
                "*" | "**" => None,
                _ if named => None,
                _ if part.contains(['*', '{', '<']) => return Err(wrong("use * for a whole segment")),
                _ => Some(part),
            });
        }
        let open = path.trim_end_matches('/').ends_with('*');
        let text = format!("{method} {path}");
        Ok(Self { text, method: method.parse().ok().filter(|_| method != "*"), segments, open })
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(route: &str, request: &str) -> bool {
        let (method, path) = request.split_once(' ').unwrap();
        Route::try_from(route.to_owned()).unwrap().matches(&method.parse().unwrap(), path)
    }

    #[test]
    fn a_route_matches_every_spelling_of_its_path() {
        for path in ["/orders", "/orders/", "//orders", "/Orders", "/%6Frders", "/a/../orders", "/orders;v=1"]
        {
            assert!(matches("post /orders", &format!("POST {path}")), "{path}");
        }
        assert!(matches("POST /orders", "POST /orders.json"));
        assert!(matches("PUT /orders/*/pay", "PUT /orders/1/pay.xml/"));
        assert!(!matches("PUT /orders/*", "PUT /orders.json/1"));
        for request in ["GET /orders", "POST /orders/1", "POST /order", "POST /"] {
            assert!(!matches("POST /orders", request), "{request}");
        }
    }

    #[test]
    fn wildcards_match_segments() {
        for (route, request, expected) in [
            ("PUT /orders/*", "PUT /orders/1", true),
            ("PUT /orders/*", "PUT /orders/1/lines", true),
            ("PUT /orders/*", "PUT /orders", false),
            ("PUT /orders/**/", "PUT /orders/1/lines", true),
            ("PUT /orders/*/pay", "PUT /orders/a%2Fb/pay", true),
            ("PUT /orders/*/pay", "PUT /orders/1/2/pay", false),
            ("PUT /orders/{id}", "PUT /orders/1", true),
            ("PUT /orders/:id", "PUT /orders/1/lines", false),
            ("* /", "DELETE /", true),
        ] {
            assert_eq!(matches(route, request), expected, "{route} and {request}");
        }
    }

    #[test]
    fn a_bad_section_names_its_key() {
        let error = |keys: &str| {
            let mut table: toml::Table =
                "listen = 8080\nupstream = 'http://app'\nroutes = ['POST /']".parse().unwrap();
            table.extend(keys.parse::<toml::Table>().unwrap());
            table.try_into::<Gateway>().map_err(|error| error.to_string())?.check()
        };
        assert_eq!(error(""), Ok(()));
        for (keys, expected) in [
            ("routes = []", "at least one"),
            ("routes = ['/orders']", "a method and a path"),
            ("routes = ['PSOT /orders']", "the method must be"),
            ("routes = ['POST /orders*']", "whole segment"),
            ("routes = ['POST /orders/**/pay']", "only at the end"),
            ("routes = ['* /**/pay/**']", "only at the end"),
            ("routes = ['PUT /files/{*rest}']", "only a name"),
            ("routes = ['PUT /files/{path:path}']", "only a name"),
            ("routes = ['PUT /files/:rest+']", "only a name"),
            ("routes = ['POST /orders?a=1']", "query string"),
            ("upstream = 'https://app'", "https is not supported"),
            ("upstream = 'http://app/api'", "without a path"),
            ("upstream = 'http://app:99999'", "host:port"),
            ("upstream = 'app:3000'", "host:port"),
            ("upstream = 'http://localhost:8080'", "own address"),
            ("timeout_ms = 0", "timeout_ms"),
            ("max_concurrency = 0", "max_concurrency"),
            ("retries = 1\nstrict = false", "needs strict"),
            ("success = [{ pointer = 'code', values = [0] }]", "must start with /"),
            ("success = [{ pointer = '/code' }]", "either values"),
            ("success = [{ pointer = '/code', values = [0], absent = true }]", "either values"),
            ("success = [{ pointer = '/code', value = 0 }]", "unknown field"),
            ("time_out = 1", "unknown field"),
        ] {
            assert!(error(keys).unwrap_err().contains(expected), "{keys}: {:?}", error(keys));
        }
    }
}
