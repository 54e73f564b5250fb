//! Sends API requests to other nodes over the peer connection. Browsers cannot follow a redirect to another node, and
//! `health` and `audit` need answers from several. The other node checks the client's token itself.

use super::access::Principal;
use super::{AdminState, ApiError};
use atone_tc_server_management::api;
use atone_tc_server_node::listener::HttpClient;
use atone_tc_server_raft::raft::{ApiRequest, ApiResponse, PeerError};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{ConnectInfo, Request};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderName};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::de::DeserializeOwned;
use std::time::Duration;
use tower::ServiceExt;

/// With this header, a follower passes a request on to the leader instead of redirecting it.
pub(super) const FORWARD: HeaderName = HeaderName::from_static("atone-forward");
const MAX_REQUEST: usize = 1 << 20;
const MAX_RESPONSE: usize = 32 << 20;
/// The timeout of a request that is passed on. Adding a node may take a minute.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Marks a request that came from another node. It is never passed on again.
#[derive(Clone)]
pub(super) struct Forwarded;

/// The client on whose behalf a request is sent, and the headers of its own request, which have its token.
pub(super) struct Caller<'a>(pub &'a Principal, pub &'a HeaderMap);

impl Caller<'_> {
    fn request(&self, method: &str, target: &str, body: Vec<u8>) -> ApiRequest {
        let authorization = self.1.get(AUTHORIZATION).map(|value| value.as_bytes().to_vec());
        ApiRequest {
            method: method.to_owned(),
            target: target.to_owned(),
            authorization,
            client: self.0.peer,
            body,
        }
    }

    /// The health page of a node, also of one that is not ready.
    pub(crate) async fn health(
        &self,
        admin: &AdminState,
        node: (u64, &str),
        limit: Duration,
    ) -> Result<api::Health, String> {
        let own = admin.cluster.node().ok_or("this node is starting")?;
        let response = own.forward(node, self.request("GET", "/v1/health", Vec::new()), limit).await;
        let ApiResponse { status, body } = response.map_err(|error| error.to_string())?;
        let page = serde_json::from_slice::<api::Health>(&body).ok().filter(|page| !page.status.is_empty());
        page.ok_or_else(|| format!("it answers with HTTP {status}"))
    }

    /// GETs a page from a node, given by its id and gRPC address.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        admin: &AdminState,
        node: (u64, &str),
        target: &str,
        limit: Duration,
    ) -> Result<T, String> {
        let own = admin.cluster.node().ok_or("this node is starting")?;
        let response = own.forward(node, self.request("GET", target, Vec::new()), limit).await;
        let ApiResponse { status, body } = response.map_err(|error| error.to_string())?;
        if status == StatusCode::OK {
            return serde_json::from_slice(&body).map_err(|error| error.to_string());
        }
        let api::Error { error, .. } = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        Err(if error.is_empty() { "not ready".to_owned() } else { error })
    }
}

/// Passes a request on to a node, and returns its response.
pub(super) async fn to_node(
    admin: &AdminState,
    node: (u64, &str),
    request: Request,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let body = to_bytes(body, MAX_REQUEST).await.map_err(ApiError::bad)?;
    let principal = head.extensions.get().ok_or_else(ApiError::starting)?;
    let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
    let request = Caller(principal, &head.headers).request(head.method.as_str(), target, body.into());
    let response = admin.cluster.node().ok_or_else(ApiError::starting)?.forward(node, request, TIMEOUT).await;
    let failed =
        |error: PeerError| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("the leader: {error}"));
    let ApiResponse { status, body } = response.map_err(failed)?;

    // A redirect means that the other node no longer leads. The client cannot follow it, and is told to try again.
    let status = StatusCode::from_u16(status).ok().filter(|status| !status.is_redirection());
    Ok((status.ok_or_else(ApiError::starting)?, [(CONTENT_TYPE, "application/json")], body).into_response())
}

/// Serves a request that another node has passed on.
pub(crate) async fn serve(routes: Router, forwarded: ApiRequest) -> Result<ApiResponse, String> {
    let ApiRequest { method, target, authorization, client, body } = forwarded;
    let mut request = Request::builder().method(method.as_str()).uri(target);
    if let Some(authorization) = authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    // Without tokens, a *stranger* is a client whose operating-system user is not trusted. The node that the client has connected
    // to has checked that already.
    let client = HttpClient { address: client, stranger: None };
    let request = request.extension(ConnectInfo(client)).extension(Forwarded).body(Body::from(body));
    let Ok(response) = routes.oneshot(request.map_err(|error| error.to_string())?).await;
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), MAX_RESPONSE).await.map_err(|error| error.to_string())?;
    Ok(ApiResponse { status, body: body.into() })
}
