//! Sends one request to one Nacos server, within limits of time and size. Redirects are not followed.
//!
//! Nacos is a service registry, in which the coordinator lists its nodes for the clients of Seata (`super::api`).

use super::api::Request;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, USER_AGENT};
use hyper::{Method, StatusCode};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use std::error::Error;
use std::time::Duration;
use tokio_rustls::rustls::ClientConfig;

/// The limit for one request, as in Nacos's own clients.
const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RESPONSE: usize = 1 << 20;

pub(super) struct Response {
    pub status: StatusCode,
    pub body: String,
}

pub(super) struct Http(Client<HttpsConnector<HttpConnector>, Full<Bytes>>);

impl Http {
    pub(super) fn new(tls: ClientConfig) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        // The TLS connector passes `https` URLs on to this one, which would otherwise reject them.
        tcp.enforce_http(false);
        // Requests are seconds apart. A new connection for each never meets one that the server is closing.
        let mut builder = Client::builder(TokioExecutor::new());
        Self(builder.pool_max_idle_per_host(0).build(HttpsConnector::from((tcp, tls))))
    }

    /// `server` is the URL of the server's API.
    pub(super) async fn send(
        &self,
        server: &str,
        request: Request,
        token: Option<&str>,
    ) -> Result<Response, String> {
        let mut head = hyper::Request::builder()
            .uri(format!("{server}{}", request.path_and_query))
            .header(USER_AGENT, concat!("atone/", env!("CARGO_PKG_VERSION")));
        if request.method != Method::GET {
            head = head.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
            head = head.header(CONTENT_LENGTH, request.form.len());
        }
        // Every release takes this header. The parameter `accessToken` would appear in the server's access log.
        if let Some(token) = token {
            head = head.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = head.method(request.method).body(request.form.into());
        let request = request.map_err(|error| root_cause(&error))?;
        let exchange = async {
            let (head, body) =
                self.0.request(request).await.map_err(|error| root_cause(&error))?.into_parts();
            let body =
                Limited::new(body, MAX_RESPONSE).collect().await.map_err(|error| root_cause(&*error))?;
            Ok(Response { status: head.status, body: String::from_utf8_lossy(&body.to_bytes()).into_owned() })
        };
        let timed_out = |_| Err(format!("no response within {} s", TIMEOUT.as_secs()));
        tokio::time::timeout(TIMEOUT, exchange).await.unwrap_or_else(timed_out)
    }
}

fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
