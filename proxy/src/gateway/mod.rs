//! The HTTP gateway: a reverse proxy that runs matching requests in global transactions.
//!
//! | Module | Job |
//! |---|---|
//! | `listener` | Accepts HTTP/1.1 and HTTP/2 connections |
//! | `transaction` | Begins, forwards and decides |
//! | `verdict` | Reads success or failure from a response |
//! | `replay` | Keeps a request for a retry |
//! | `carriers` | The headers that carry an xid |
//! | `upstream` | Forwards a request to the application |

mod carriers;
mod grpc_web;
mod listener;
mod replay;
mod transaction;
mod upstream;
mod verdict;

pub use listener::serve;

use crate::{
    config,
    metrics::gateway::{GatewayMetrics, Outcome},
};
use atone_protocol::Client;
use axum::{
    Json,
    body::Body,
    response::{IntoResponse, Response},
};
use hyper::{Request, StatusCode};
use serde_json::json;
use std::{net::SocketAddr, sync::Arc};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;
use upstream::Upstream;

/// One `[[gateway]]`.
pub struct Gateway {
    config: config::Gateway,
    upstream: Upstream,
    coordinator: Client,
    metrics: Arc<GatewayMetrics>,
    /// `max_concurrency`.
    turns: Semaphore,
    /// Its connections and undecided transactions, which a shutdown waits for.
    work: TaskTracker,
}

impl Gateway {
    pub fn new(
        config: config::Gateway,
        coordinator: Client,
        metrics: Arc<GatewayMetrics>,
        work: TaskTracker,
    ) -> Self {
        let turns =
            Semaphore::new(config.max_concurrency.map_or(Semaphore::MAX_PERMITS, |limit| limit as usize));
        Self { upstream: Upstream::new(&config), turns, config, coordinator, metrics, work }
    }

    async fn handle(self: Arc<Self>, client: SocketAddr, mut request: Request<Body>) -> Response {
        // This comes first, so that `Connection: atone-xid` cannot remove the headers that are added below.
        if let Err(why) = self.upstream.address(&mut request, client) {
            return error(StatusCode::BAD_REQUEST, why);
        }
        let trusted = self.config.trust_xid_from.contains(client.ip());
        let sent = carriers::take_xids(request.headers_mut());
        let joined = match trusted.then(|| carriers::single_xid(&sent)).transpose() {
            Ok(xid) => xid.flatten(),
            Err(why) => return error(StatusCode::BAD_REQUEST, &why),
        };
        let route =
            self.config.routes.iter().find(|route| route.matches(request.method(), request.uri().path()));
        let outcome = match (joined, route) {
            (None, Some(route)) => {
                let name = route.to_string();
                return transaction::run(self, name, client, request).await;
            }
            // The caller began this transaction, and decides it.
            (Some(xid), _) => {
                carriers::put_xid(request.headers_mut(), xid);
                Outcome::Joined
            }
            (None, None) => Outcome::Forwarded,
        };
        self.metrics.count(outcome);
        match self.upstream.relay(request).await {
            Ok(response) => response,
            Err(failure) => error(failure.status(), &failure.to_string()),
        }
    }
}

fn error(status: StatusCode, text: &str) -> Response {
    (status, Json(json!({ "error": text }))).into_response()
}
