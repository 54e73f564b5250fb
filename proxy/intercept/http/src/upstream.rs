//! Forwards the requests of the HTTP gateway to the application behind it, which is its *upstream*. The gateway is a reverse
//! proxy that can run a request in a global transaction, and decide that by the response.
//!
//! `address` prepares a request. `relay` then streams the response to the client. `fetch` instead reads all of it first, so that
//! the gateway can decide the request's global transaction before the client gets the response.

use super::grpc_web;
use atone_proxy_config as config;
use atone_proxy_io::tasks;
use axum::{
    body::{Body, HttpBody},
    response::Response,
};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::{
    HeaderMap, Method, Request, StatusCode, Uri, Version,
    header::{CONNECTION, COOKIE, HOST, HeaderName, HeaderValue, TE, TRANSFER_ENCODING, UPGRADE},
    http::uri::Authority,
    upgrade::OnUpgrade,
};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use std::{error::Error, net::SocketAddr, time::Duration};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an idle connection is kept. It is below the keep-alive time of common servers (gunicorn: 2 s), so that no request
/// meets a closing connection.
const KEEP_ALIVE: Duration = Duration::from_millis(1500);
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Why the application gave no usable response. The texts go to clients, so they name no address.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum Failure {
    #[error("the upstream is unreachable")]
    Unreachable,
    #[error("the connection broke before the response was complete")]
    Broken,
    #[error("the upstream did not answer within timeout_ms")]
    Timeout,
    #[error("the upstream's response exceeds max_response_bytes")]
    TooLarge,
    #[error("the upstream's gRPC-Web response has no readable grpc-status")]
    NoStatus,
}

impl Failure {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::Unreachable | Self::Broken | Self::TooLarge | Self::NoStatus => StatusCode::BAD_GATEWAY,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

/// The application, with a pool of connections to it.
pub(crate) struct Upstream {
    client: Client<HttpConnector, Body>,
    /// Opens a new connection for each request.
    unpooled: Client<HttpConnector, Body>,
    authority: Authority,
    http2: bool,
}

/// A response that has been read to its end.
pub(crate) struct Complete {
    pub response: Response,
    /// A gRPC call reports its result here, under the HTTP status 200.
    pub grpc_status: Option<HeaderValue>,
    /// A copy of the response's body, in which the gateway looks for a failure. `None` if the response keeps its trailers.
    pub body: Option<Bytes>,
}

impl Upstream {
    pub(crate) fn new(config: &config::Gateway) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let mut builder = Client::builder(TokioExecutor::new());
        let client = builder
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(KEEP_ALIVE)
            .http1_preserve_header_case(true)
            .http1_title_case_headers(true)
            .http2_only(config.upstream_http2)
            .build(connector.clone());
        let unpooled = builder.pool_max_idle_per_host(0).build(connector);
        Self { client, unpooled, authority: config.upstream.0.clone(), http2: config.upstream_http2 }
    }

    /// Turns a client's request into one for the application. The error is the reason for refusing the request.
    pub(crate) fn address(
        &self,
        request: &mut Request<Body>,
        client: SocketAddr,
    ) -> Result<(), &'static str> {
        if request.method() == Method::CONNECT {
            return Err("CONNECT is not supported");
        }
        let authority = request.uri().authority().and_then(|host| host.as_str().parse().ok());
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        let uri =
            Uri::builder().scheme("http").authority(self.authority.clone()).path_and_query(path).build();
        *request.uri_mut() = uri.map_err(|_| "invalid request target")?;
        *request.version_mut() = if self.http2 { Version::HTTP_2 } else { Version::HTTP_11 };

        // Remove the headers of the client's connection, and restore those that the application's HTTP version needs.
        let headers = request.headers_mut();
        let host: Option<HeaderValue> = authority.or_else(|| headers.get(HOST).cloned());
        // Only an upgrade to WebSocket is passed on. One to HTTP/2 would carry later requests past the gateway.
        let upgrade =
            headers.get(UPGRADE).filter(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket")).cloned();
        let trailers = headers.get(TE).filter(|te| *te == "trailers").cloned();
        remove_hop_by_hop(headers);
        headers.remove(HOST);
        if self.http2 {
            headers.extend(trailers.map(|value| (TE, value)));

            // In HTTP/2 the URI names the host, and that is the application's address. So the client's host goes into
            // `X-Forwarded-Host`.
            if !headers.contains_key(FORWARDED_HOST) {
                headers.extend(host.map(|host| (FORWARDED_HOST, host)));
            }
        } else {
            headers.extend(host.map(|host| (HOST, host)));
            // HTTP/2 may split the cookies over several fields, and HTTP/1.1 may not.
            join(headers, COOKIE, b"; ");
            if let Some(protocol) = upgrade {
                headers.extend([(UPGRADE, protocol), (CONNECTION, HeaderValue::from_static("upgrade"))]);
            }
        }
        if let Ok(address) = client.ip().to_canonical().to_string().parse() {
            headers.append(FORWARDED_FOR, address);
            join(headers, FORWARDED_FOR, b", ");
        }
        Ok(())
    }

    /// Streams a request and its response. After an upgrade to WebSocket, a task goes on copying in both directions.
    pub(crate) async fn relay(&self, mut request: Request<Body>) -> Result<Response, Failure> {
        let client = request.headers().contains_key(UPGRADE).then(|| hyper::upgrade::on(&mut request));

        // The application may close a kept connection just as the request arrives. A safe request without a body is then sent
        // again, on a new connection.
        let is_repeatable = request.method().is_safe() && request.body().is_end_stream();
        let (head, body) = request.into_parts();
        let again = is_repeatable.then(|| Request::from_parts(head.clone(), Body::empty()));
        let mut response = match (self.send(&self.client, Request::from_parts(head, body)).await, again) {
            (Err(Failure::Broken), Some(again)) => self.send(&self.unpooled, again).await?,
            (response, _) => response?,
        };
        match (response.status(), client) {
            (StatusCode::SWITCHING_PROTOCOLS, Some(client)) => {
                tasks::spawn("gateway tunnel", tunnel(client, hyper::upgrade::on(&mut response)));
            }
            (StatusCode::SWITCHING_PROTOCOLS, None) => return Err(Failure::Broken),
            _ => remove_hop_by_hop(response.headers_mut()),
        }
        Ok(response)
    }

    /// Streams a request, and reads all of its response. The headers alone cannot decide the transaction, because the application
    /// may still write, or fail, after it has sent them. `limit` is the most bytes of the body.
    pub(crate) async fn fetch(&self, mut request: Request<Body>, limit: usize) -> Result<Complete, Failure> {
        remove_upgrade(request.headers_mut());

        // gRPC-Web has its status in the body, which the gateway can read only if it is not compressed.
        if grpc_web::is_grpc_web(request.headers()) {
            grpc_web::request_uncompressed(request.headers_mut());
        }
        let (mut head, body) = self.send(&self.client, request).await?.into_parts();
        remove_hop_by_hop(&mut head.headers);
        let body = Limited::new(body, limit).collect().await.map_err(|error| {
            if error.is::<LengthLimitError>() {
                Failure::TooLarge
            } else {
                self.failed(&*error, Failure::Broken)
            }
        })?;

        // Find the gRPC status: in the trailers, in the headers, or for gRPC-Web in the body. A response with trailers is passed
        // on whole, since turning its body into bytes would drop them. The exception is a gRPC-Web response whose status is not
        // found yet, because its body must be read.
        let mut grpc_status = body
            .trailers()
            .into_iter()
            .chain([&head.headers])
            .find_map(|fields| fields.get("grpc-status"))
            .cloned();
        if body.trailers().is_some() && (grpc_status.is_some() || !grpc_web::is_grpc_web(&head.headers)) {
            return Ok(Complete {
                response: Response::from_parts(head, Body::new(body)),
                grpc_status,
                body: None,
            });
        }
        let body = body.to_bytes();
        if grpc_status.is_none() && head.status.is_success() && grpc_web::is_grpc_web(&head.headers) {
            grpc_status = Some(grpc_web::status(&head.headers, &body).ok_or(Failure::NoStatus)?);
        }
        Ok(Complete {
            response: Response::from_parts(head, body.clone().into()),
            grpc_status,
            body: Some(body),
        })
    }

    async fn send(
        &self,
        client: &Client<HttpConnector, Body>,
        request: Request<Body>,
    ) -> Result<Response, Failure> {
        let mut response = client.request(request).await.map_err(|error| {
            self.failed(&error, if error.is_connect() { Failure::Unreachable } else { Failure::Broken })
        })?;
        // The client's connection has its own version.
        *response.version_mut() = Version::default();
        Ok(response.map(Body::new))
    }

    /// Logs the root cause of `error`, and returns `failure`.
    fn failed(&self, error: &dyn Error, failure: Failure) -> Failure {
        let cause =
            std::iter::successors(Some(error), |error| (*error).source()).last().map(ToString::to_string);
        tracing::warn!(upstream = %self.authority, cause, "gateway: {failure}");
        failure
    }
}

/// Copies bytes in both directions after an upgrade to WebSocket.
async fn tunnel(client: OnUpgrade, application: OnUpgrade) {
    if let Ok((client, application)) = tokio::try_join!(client, application) {
        // Either side may end it in any way.
        let _ =
            tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(application)).await;
    }
}

/// Removes the headers that describe one connection (RFC 9110, section 7.6.1).
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let listed =
        headers.get_all(CONNECTION).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let listed: Vec<_> = listed.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok()).collect();
    let fixed = [HeaderName::from_static("keep-alive"), HeaderName::from_static("proxy-connection")];
    for name in listed.into_iter().chain(fixed).chain([TE, TRANSFER_ENCODING]) {
        headers.remove(name);
    }
    remove_upgrade(headers);
}

fn remove_upgrade(headers: &mut HeaderMap) {
    headers.remove(CONNECTION);
    headers.remove(UPGRADE);
}

/// Merges the fields of one name.
fn join(headers: &mut HeaderMap, name: HeaderName, separator: &[u8]) {
    let values: Vec<&[u8]> = headers.get_all(&name).iter().map(HeaderValue::as_bytes).collect();
    if values.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&values.join(separator))
    {
        headers.insert(name, joined);
    }
}
