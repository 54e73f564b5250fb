//! The metrics of the HTTP gateways.
//!
//! A *gateway* is a reverse proxy in front of an application. It begins a global transaction for a request, forwards the request,
//! and commits or rolls back according to the application's response.

use atone_protocol::metrics::{Counter, Latency, Scrape, labels};
use std::{net::SocketAddr, sync::Arc};

/// What became of a request.
#[derive(Debug, Clone, Copy)]
pub enum Outcome {
    /// It was forwarded without a transaction.
    Forwarded,
    /// It was forwarded in its caller's transaction, which the caller decides.
    Joined,
    /// The gateway has committed its transaction.
    Committed,
    /// The application's response reported a failure, so the gateway has rolled back.
    RolledBack,
    /// The application's response did not arrive in time, or could not be read.
    UpstreamFailed,
    /// The application reported success, but its transaction could not be committed.
    CommitRefused,
    /// It was not forwarded, for example because it did not get its turn in time, or no transaction could begin.
    NotBegun,
    /// The coordinator did not confirm the commit.
    Unknown,
}

/// The label of each [`Outcome`], in its order.
const OUTCOMES: [&str; 8] = [
    "forwarded",
    "joined",
    "committed",
    "rolled_back",
    "upstream_failed",
    "commit_refused",
    "not_begun",
    "unknown",
];

/// The metrics of one gateway.
#[derive(Default)]
pub struct GatewayMetrics {
    requests: [Counter; OUTCOMES.len()],
    /// The requests that were sent again after a deadlock or a lock timeout.
    pub retries: Counter,
    /// From the arrival to the decision.
    pub transactions: Latency,
}

impl GatewayMetrics {
    pub fn count(&self, outcome: Outcome) {
        self.requests[outcome as usize].inc();
    }
}

/// Adds the gateways' metrics to a scrape.
pub fn render(scrape: &mut Scrape, gateways: &[(SocketAddr, Arc<GatewayMetrics>)]) {
    let requests = gateways.iter().flat_map(|(address, metrics)| {
        OUTCOMES.iter().zip(&metrics.requests).map(move |(outcome, count)| {
            (labels(&[("gateway", &address.to_string()), ("outcome", outcome)]), count.get())
        })
    });
    scrape.counters("atone_proxy_gateway_requests_total", "HTTP requests to a gateway, by outcome", requests);
    scrape.counters(
        "atone_proxy_gateway_retries_total",
        "Requests sent again after a deadlock or lock timeout",
        gateways
            .iter()
            .map(|(address, one)| (labels(&[("gateway", &address.to_string())]), one.retries.get())),
    );
    scrape.histograms(
        "atone_proxy_gateway_seconds",
        "Duration of a gateway's requests that run in a global transaction",
        gateways
            .iter()
            .map(|(address, one)| (labels(&[("gateway", &address.to_string())]), &one.transactions)),
    );
}
