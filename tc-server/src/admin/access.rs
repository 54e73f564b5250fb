//! Authentication and authorization for the HTTP API.
//!
//! The roles are ordered, and each includes the ones before it: `Monitor` reads metrics, `View` reads the rest except database
//! rows, and `Operate` may do anything. `None`, for no role, is below all of them.
//!
//! With tokens, the token's role decides. Without them, the process's own user and root may do anything, except through a web
//! page of another site. Any other client is a *stranger*, and gets only health and metrics. With `insecure = true`, no client is
//! a stranger.

use super::ApiError;
use atone_tc_server_management::api;
use atone_tc_server_management::tokens::{Holder, Role, Tokens, TokensError};
use atone_tc_server_node::listener::{HttpClient, Stranger};
use axum::extract::{ConnectInfo, FromRequestParts, Request, State as Shared};
use axum::http::header::{AUTHORIZATION, HOST, HeaderName, ORIGIN, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The client of a request.
#[derive(Debug, Clone)]
pub(super) struct Principal {
    /// Its network address.
    pub peer: SocketAddr,
    /// The name and role of its token, if it sent one.
    holder: Option<Holder>,
    /// `None` for a client that has sent no token although tokens are configured.
    role: Option<Role>,
}

impl Principal {
    /// The name for the audit log: the token's name, followed by `by` in parentheses if that differs. `by` is the name that the
    /// request itself gives.
    pub(crate) fn who(&self, by: &str) -> String {
        match &self.holder {
            None => by.to_owned(),
            Some(holder) if by.is_empty() || by == holder.name => holder.name.clone(),
            Some(holder) => format!("{} ({by})", holder.name),
        }
    }

    /// The token name and IP address, which identify the client across requests.
    pub(crate) fn origin(&self) -> String {
        format!("{}@{}", self.who(""), self.peer.ip())
    }

    /// Whether it may see more than the health status.
    pub(crate) fn may_view(&self) -> bool {
        self.role >= Some(Role::View)
    }
}

impl<S: Sync> FromRequestParts<S> for Principal {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parts.extensions.get::<Self>().cloned().ok_or_else(|| unauthorized("not authenticated"))
    }
}

/// The client's token name and role, so that the web console offers only what it may do.
pub(super) async fn whoami(principal: Principal) -> axum::Json<api::Whoami> {
    let name = principal.holder.map(|holder| holder.name);
    axum::Json(api::Whoami { name, role: principal.role.map(|role| role.as_str().to_owned()) })
}

/// The role a request needs, or `None` if anyone may send it. Changing anything, or reading database rows, needs `operate`.
/// `/v1/resolutions` shows such rows too. The web console's files hold no data, so anyone may fetch them.
pub(super) fn needed(method: &Method, path: &str) -> Option<Role> {
    match *method {
        Method::GET | Method::HEAD if matches!(path, "/v1/health" | "/v1/health/alive") => None,
        Method::GET | Method::HEAD if super::console::is_file(path) => None,
        Method::GET | Method::HEAD if path == "/metrics" => Some(Role::Monitor),
        Method::GET | Method::HEAD if !path.ends_with("/rows") && path != "/v1/resolutions" => {
            Some(Role::View)
        }
        _ => Some(Role::Operate),
    }
}

/// Middleware that enforces the required role.
pub(super) async fn guard(
    Shared(tokens): Shared<Option<Arc<Tokens>>>,
    ConnectInfo(client): ConnectInfo<HttpClient>,
    mut request: Request,
    next: Next,
) -> Response {
    let principal = match tokens {
        Some(tokens) => known(tokens, client.address, request.headers()).await,
        None => anonymous(&client, request.headers()),
    };
    let allowed = principal.and_then(|principal| {
        let needed = needed(request.method(), request.uri().path());
        if principal.role >= needed {
            Ok(principal)
        } else if let Some(stranger) = &client.stranger {
            Err(stranger_refusal(stranger))
        } else {
            Err(refusal(&principal, needed, request.uri().path()))
        }
    });
    match allowed {
        Ok(principal) => {
            request.extensions_mut().insert(principal);
            next.run(request).await
        }
        Err(api_error) => api_error.into_response(),
    }
}

/// The error for a client whose role is too low: 403 with a token, and 401 without one.
fn refusal(principal: &Principal, needed: Option<Role>, path: &str) -> ApiError {
    match (&principal.holder, needed) {
        (Some(Holder { name, role }), Some(needed)) => {
            // Logged only for known tokens, so that anonymous clients cannot fill the disk.
            tracing::warn!(who = name, peer = %principal.peer, path, "permission denied: the token's role is insufficient");
            let role = role.as_str();
            let needed = needed.as_str();
            let why = format!(
                "permission denied: token {name} has the role {role}, but this needs {needed}: atone \
                 token create --role {needed}"
            );
            ApiError::new(StatusCode::FORBIDDEN, why)
        }
        _ => unauthorized(
            "a token is required: --token-file or ATONE_TOKEN (curl: -H 'Authorization: Bearer …')",
        ),
    }
}

fn stranger_refusal(stranger: &Stranger) -> ApiError {
    let why = format!(
        "permission denied: without tokens, {stranger}. Run this as that user or with sudo, or set tokens_file \
         (coordinator_tokens_file in proxy.toml; see `atone token create`)"
    );
    ApiError::new(StatusCode::FORBIDDEN, why)
}

fn unauthorized(why: &str) -> ApiError {
    ApiError::new(StatusCode::UNAUTHORIZED, why)
}

/// Authenticates by token. A client without one may only check health.
async fn known(tokens: Arc<Tokens>, peer: SocketAddr, headers: &HeaderMap) -> Result<Principal, ApiError> {
    let Some(shown) = headers.get(AUTHORIZATION) else {
        return Ok(Principal { peer, holder: None, role: None });
    };
    let token = shown.to_str().ok().and_then(|text| text.split_once(' '));
    let Some((_, token)) = token.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) else {
        return Err(unauthorized("the Authorization header must be 'Bearer TOKEN'"));
    };
    let token = token.trim().to_owned();

    // The lookup reads the tokens file, so it runs on a blocking thread.
    let found = tokio::task::spawn_blocking(move || tokens.holder(&token)).await;
    match found {
        Ok(Ok(Some(holder))) => Ok(Principal { peer, role: Some(holder.role), holder: Some(holder) }),
        Ok(Ok(None)) => Err(unauthorized("unknown or revoked token: create one with atone token create")),
        Ok(Err(error)) => Err(unreadable(&error)),
        Err(error) => Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error)),
    }
}

/// An unreadable file admits no client. The details go to the log, not to the client.
fn unreadable(error: &TokensError) -> ApiError {
    tracing::error!("the HTTP API is unavailable: tokens_file = {error}");
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "the coordinator cannot read its tokens_file; see its log")
}

/// Authenticates a client when no tokens are configured. The user of a browser may then have full access, so requests that a web
/// page makes through it are refused. They have a foreign `Origin`, or, with DNS rebinding, a foreign `Host`.
fn anonymous(client: &HttpClient, headers: &HeaderMap) -> Result<Principal, ApiError> {
    let peer = client.address;
    let text = |name: HeaderName| headers.get(name).map(|value: &HeaderValue| value.to_str().unwrap_or("?"));
    let host = text(HOST);

    // `foreign` means that a page of another site has sent the request. `renamed` means that a client on this machine has used a
    // DNS name other than `localhost`, which a web page can point at the loopback address.
    let foreign = text(ORIGIN).is_some_and(|origin| origin.split_once("://").map(|(_, host)| host) != host);
    let renamed = peer.ip().is_loopback() && !host.is_none_or(is_this_machine);
    if foreign || renamed {
        let why = "cross-origin request or unexpected Host header: without tokens, the API serves only local \
             programs";
        return Err(ApiError::new(StatusCode::FORBIDDEN, why));
    }
    let role = if client.stranger.is_some() { Role::Monitor } else { Role::Operate };
    Ok(Principal { peer, holder: None, role: Some(role) })
}

/// Whether DNS rebinding cannot produce this host: an IP address or `localhost`.
fn is_this_machine(host: &str) -> bool {
    let name =
        host.rsplit_once(':').map_or(host, |(name, port)| if port.ends_with(']') { host } else { name });
    let name = name.trim_matches(['[', ']']);
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

/// Adds `WWW-Authenticate` to a 401.
pub(super) async fn challenge(mut response: Response) -> Response {
    if response.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_need_the_operate_role() {
        let role = |method, path| needed(&method, path);
        assert_eq!(role(Method::GET, "/v1/health"), None);
        assert_eq!(role(Method::GET, "/v1/health/alive"), None);
        assert_eq!(role(Method::POST, "/v1/health"), Some(Role::Operate));
        assert_eq!(role(Method::GET, "/metrics"), Some(Role::Monitor));
        assert_eq!(role(Method::GET, "/v1/locks"), Some(Role::View));
        assert_eq!(role(Method::GET, "/v1/transactions/X/branches/B/rows"), Some(Role::Operate));
        assert_eq!(role(Method::GET, "/v1/resolutions"), Some(Role::Operate));
        assert_eq!(role(Method::DELETE, "/v1/locks"), Some(Role::Operate));
    }

    #[test]
    fn cross_site_requests_are_refused_without_tokens() {
        let asks = |headers: &[(HeaderName, &str)]| {
            let headers = headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap()));
            let client = HttpClient { address: "127.0.0.1:9".parse().unwrap(), stranger: None };
            anonymous(&client, &headers.collect()).is_ok()
        };
        for host in ["127.0.0.1:7091", "localhost:7091", "[::1]:7091", "[::1]", "localhost"] {
            assert!(asks(&[(HOST, host)]), "{host}");
            assert!(asks(&[(HOST, host), (ORIGIN, &format!("http://{host}"))]), "{host}");
            assert!(!asks(&[(HOST, host), (ORIGIN, "https://evil.example")]), "{host}");
        }
        assert!(!asks(&[(HOST, "evil.example:7091")]));
    }

    #[test]
    fn the_token_name_precedes_the_declared_name() {
        let mut principal = Principal { peer: "127.0.0.1:9".parse().unwrap(), holder: None, role: None };
        assert_eq!(principal.who("oncall"), "oncall");
        principal.holder = Some(Holder { name: "dba".into(), role: Role::View });
        assert_eq!(
            (principal.who("dba"), principal.who(""), principal.who("oncall")),
            ("dba".into(), "dba".into(), "dba (oncall)".into())
        );
    }
}
