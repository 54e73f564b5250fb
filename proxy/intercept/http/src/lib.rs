//! The HTTP gateway: a reverse proxy that runs matching requests in global transactions.
//!
//! | Module | Job |
//! |---|---|
//! | `listener` | Accepts HTTP/1.1 and HTTP/2 connections |
//! | `routing` | Finds a request's route |
//! | `unrouted` | Counts the writing requests that have none |
//! | `transaction` | Begins, forwards and decides |
//! | `verdict` | Reads success or failure from a response |
//! | `success_rule` | Checks a rule against a JSON body |
//! | `rpc_error` | Recognizes the failures of GraphQL and JSON-RPC |
//! | `grpc_web` | Reads the status of a gRPC-Web call from its body |
//! | `replay` | Keeps a request for a retry |
//! | `precedence` | Lets a request that keeps losing conflicts run alone |
//! | `carriers` | The headers that carry an xid |
//! | `untrusted` | Refuses a client that sends an active transaction's xid, but may not join |
//! | `upstream` | Forwards a request to the application |
//!
//! A *route* is a configured pattern of requests that get a global transaction of their own. The gateway begins that transaction,
//! forwards the request with its xid in a header, and commits or rolls back by the response. A request is *writing* if its method
//! is one that HTTP does not call safe, such as POST.

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]

mod carriers;
mod grpc_web;
mod listener;
mod precedence;
mod replay;
mod routing;
mod rpc_error;
mod success_rule;
mod transaction;
mod unrouted;
mod untrusted;
mod upstream;
mod verdict;

pub use listener::serve;
pub use unrouted::UnroutedRequests;

use atone_protocol::Xid;
use atone_proxy_config as config;
use atone_proxy_coordinator_client::Client;
use atone_proxy_io::metrics::gateway::{GatewayMetrics, Outcome};
use axum::{
    Json,
    body::Body,
    response::{IntoResponse, Response},
};
use hyper::{Request, StatusCode, header::HeaderValue};
use precedence::Precedence;
use serde_json::json;
use std::{net::SocketAddr, sync::Arc};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;
use upstream::{Failure, Upstream};

/// One `[[gateway]]` section of the configuration, which is one listener in front of one application.
pub struct Gateway {
    config: config::Gateway,
    /// The client that forwards requests to the application.
    upstream: Upstream,
    coordinator: Client,
    metrics: Arc<GatewayMetrics>,
    /// Counts the writing requests that match no route, for `atone coverage`.
    unrouted: Arc<UnroutedRequests>,
    /// Has a permit for each request that may run in a transaction at the same time (`max_concurrency`).
    turns: Arc<Semaphore>,
    precedence: Precedence,
    /// The gateway's connections and undecided transactions, which a shutdown waits for.
    work: TaskTracker,
}

impl Gateway {
    pub fn new(
        config: config::Gateway,
        coordinator: Client,
        metrics: Arc<GatewayMetrics>,
        unrouted: Arc<UnroutedRequests>,
        work: TaskTracker,
    ) -> Self {
        let turns = config.max_concurrency.map_or(Semaphore::MAX_PERMITS, |limit| limit as usize);
        let turns = Arc::new(Semaphore::new(turns));
        let upstream = Upstream::new(&config);
        Self {
            upstream,
            turns,
            precedence: Precedence::default(),
            config,
            coordinator,
            metrics,
            unrouted,
            work,
        }
    }

    /// Answers one request: joins its caller's transaction, runs it in a new one if it has a route, or only forwards it.
    async fn handle(self: Arc<Self>, client: SocketAddr, mut request: Request<Body>) -> Response {
        // `address` turns the request into one for the application. That comes first, so that `Connection: atone-xid` cannot
        // remove the headers that are added below.
        if let Err(why) = self.upstream.address(&mut request, client) {
            return error(StatusCode::BAD_REQUEST, why);
        }

        // A trusted client that sends an xid joins that transaction.
        let trusted = self.config.trust_xid_from.contains(client.ip());
        let sent = carriers::take_xids(request.headers_mut());
        let joined = match trusted.then(|| carriers::single_xid(&sent)).transpose() {
            Ok(xid) => xid.flatten(),
            Err(why) => return error(StatusCode::BAD_REQUEST, &why),
        };
        if let Some(xid) = joined {
            return self.join(xid, request).await;
        }
        let route = routing::find(&self.config.routes, &request).map(ToString::to_string);
        let may_write = route.is_some() || !request.method().is_safe();
        // Only an untrusted client gets here with an xid.
        if let Some(refusal) = untrusted::refusal(&self.coordinator, client.ip(), &sent, may_write).await {
            return refusal;
        }
        match route {
            Some(name) => transaction::run(self, name, client, request).await,
            None => self.forward(request).await,
        }
    }

    /// Forwards a request in its caller's transaction, which the caller decides.
    async fn join(&self, xid: Xid, mut request: Request<Body>) -> Response {
        self.metrics.count(Outcome::Joined);
        carriers::put_xid(request.headers_mut(), xid);
        let is_writing = !request.method().is_safe();
        match self.upstream.relay(request).await {
            // The header `Atone-Joined` tells the caller that the request ran in its transaction. After a 5xx the application may
            // have failed halfway, so the gateway does not add it, and a client package then does not commit. The application may
            // send the header itself, to say that it has rolled its own work back.
            Ok(response) if response.status().is_server_error() => response,
            Ok(mut response) => {
                response.headers_mut().insert(carriers::JOINED, HeaderValue::from_static("true"));
                response
            }
            Err(failure) => {
                // The application may have done half of its work, and the caller sees only an answer that it may ignore. So the
                // gateway rolls the caller's transaction back, unless the request cannot have arrived.
                if is_writing && !matches!(failure, Failure::Unreachable) {
                    transaction::roll_back(self, xid, &failure.to_string()).await;
                }
                error(failure.status(), &failure.to_string())
            }
        }
    }

    /// Forwards a request without a transaction.
    async fn forward(&self, request: Request<Body>) -> Response {
        self.metrics.count(Outcome::Forwarded);
        let is_writing = !request.method().is_safe();
        let pattern = is_writing.then(|| unrouted::pattern(request.method(), request.uri().path()));
        let response = match self.upstream.relay(request).await {
            Ok(response) => response,
            Err(failure) => return error(failure.status(), &failure.to_string()),
        };
        // Failures are left out, because scanners would fill the list with paths that do not exist.
        if let Some(pattern) = pattern.filter(|_| response.status().as_u16() < 400) {
            self.unrouted.count(self.config.listen, pattern);
        }
        response
    }
}

fn error(status: StatusCode, text: &str) -> Response {
    (status, Json(json!({ "error": text }))).into_response()
}
