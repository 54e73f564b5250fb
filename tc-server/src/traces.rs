//! Exports finished transactions as OpenTelemetry traces, in its protocol OTLP over HTTP with JSON. A slow or missing collector
//! loses traces, and never delays a transaction.
//!
//! The leader puts each finished transaction into a queue. The `Exporter` takes them out in batches, and `spans` turns each one
//! that is sampled into its spans.

mod spans;

use atone_protocol::targets::{FailureKind, Policy};
use atone_tc_server_management::config::Otlp;
use atone_tc_server_node::cluster::Cluster;
use atone_tc_server_node::leader::Finished;
use atone_tc_server_targets::{Failure, retry_after};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use ureq::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use ureq::tls::TlsConfig;

/// The most transactions that wait for export. Further ones are dropped.
const QUEUE: usize = 16_384;
/// The most transactions in one request.
const BATCH: usize = 512;
/// The pause after a batch that was not full, in which more transactions gather.
const DELAY: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(5);
/// How a batch is sent again, while later transactions wait in the queue. `Policy` is the type for calls to services, so
/// `max_concurrency` and `takes_null` have no effect here.
const RETRIES: Policy = Policy {
    max_attempts: Some(5),
    timeout: TIMEOUT,
    max_concurrency: 1,
    retry_initial: DELAY,
    retry_max: TIMEOUT,
    takes_null: false,
};
/// The statuses after which OTLP allows a retry.
const RETRYABLE: [u16; 4] = [429, 502, 503, 504];
/// OpenTelemetry's environment variable for request headers. They often hold a secret, so the configuration file has no key for
/// them.
const HEADERS: &str = "OTEL_EXPORTER_OTLP_HEADERS";

/// A client for the collector.
pub(crate) struct Exporter {
    agent: ureq::Agent,
    url: Uri,
    headers: HeaderMap,
    settings: Otlp,
}

impl Exporter {
    /// Checks the settings. It does not connect.
    pub(crate) fn new(settings: &Otlp) -> Result<Self, String> {
        let base = settings.endpoint.trim_end_matches('/').trim_end_matches("/v1/traces");
        let url = format!("{base}/v1/traces").parse().ok();
        let url = url
            .filter(|url: &Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none());
        let url = url.ok_or(
            "endpoint: expected the URL of an OTLP/HTTP receiver, such as \"http://localhost:4318\"",
        )?;
        if !(0.0..=1.0).contains(&settings.sample_ratio) {
            return Err("sample_ratio: must be 0 to 1".into());
        }
        let headers = headers(&std::env::var(HEADERS).unwrap_or_default());
        let headers = headers.ok_or(format!("{HEADERS}: expected name=value pairs, separated by commas"))?;
        let tls =
            TlsConfig::builder().unversioned_rustls_crypto_provider(Arc::new(aws_lc_rs::default_provider()));
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(TIMEOUT))
            .max_redirects(0)
            .http_status_as_error(false)
            .proxy(None);
        Ok(Self {
            agent: agent.tls_config(tls.build()).build().into(),
            url,
            headers,
            settings: settings.clone(),
        })
    }

    /// Subscribes to the node's finished transactions. The future exports them, forever.
    pub(crate) fn start(self, cluster: Arc<Cluster>) -> impl Future<Output = ()> {
        let (queue, mut finished) = mpsc::channel(QUEUE);
        cluster.export_to(queue);

        // `failing` says that the last batch was dropped, so that only the first failure of a series is logged.
        let exporter = Arc::new(self);
        let mut failing = false;
        async move {
            let mut batch = Vec::new();
            while finished.recv_many(&mut batch, BATCH).await > 0 {
                let count = batch.len();
                let error = exporter.export(std::mem::take(&mut batch).into()).await.err();
                if let (Some(error), Some(node)) = (&error, cluster.node()) {
                    node.metrics.traces_dropped.inc_by(count as u64);
                    if !failing {
                        tracing::warn!(
                            error,
                            "cannot export traces; they are dropped until the collector accepts them"
                        );
                    }
                }
                failing = error.is_some();
                if count < BATCH {
                    tokio::time::sleep(DELAY).await;
                }
            }
        }
    }

    /// Sends a batch, with retries.
    async fn export(self: &Arc<Self>, batch: Arc<[Finished]>) -> Result<(), String> {
        let mut attempts = 0;
        loop {
            let exporter = Arc::clone(self);
            let batch = Arc::clone(&batch);
            let sent = tokio::task::spawn_blocking(move || exporter.send(&batch)).await;
            let Err(failure) = sent.map_err(|error| error.to_string())? else { return Ok(()) };
            attempts += 1;
            if RETRIES.gives_up(&failure, attempts) {
                return Err(failure.why);
            }
            tokio::time::sleep(RETRIES.pause(&failure, attempts, rand::random())).await;
        }
    }

    /// Makes one blocking attempt to send a batch.
    fn send(&self, batch: &[Finished]) -> Result<(), Failure> {
        let spans: Vec<Value> =
            batch.iter().flat_map(|one| spans::of(one, self.settings.sample_ratio)).collect();
        if spans.is_empty() {
            return Ok(());
        }
        let body = json!({ "resourceSpans": [{
            "resource": { "attributes": spans::attributes(&[("service.name", &self.settings.service_name)]) },
            "scopeSpans": [{ "scope": { "name": "atone", "version": env!("CARGO_PKG_VERSION") }, "spans": spans }],
        }] });
        let request = self.agent.post(&self.url).content_type("application/json");
        let request = self.headers.iter().fold(request, |request, (name, value)| request.header(name, value));
        let mut response = request.send(body.to_string()).map_err(|error| error.to_string())?;
        // The connection is reused only after its response has been read.
        let _ = response.body_mut().read_to_vec();

        // `Failed` allows another attempt, and `Permanent` does not.
        let kind = match response.status() {
            status if status.is_success() => return Ok(()),
            status if RETRYABLE.contains(&status.as_u16()) => FailureKind::Failed,
            _ => FailureKind::Permanent,
        };
        Err(Failure {
            why: format!("http status: {}", response.status()),
            kind,
            retry_after: retry_after(response.headers()),
        })
    }
}

/// Parses `name=value,name=value`, with percent-encoded values.
fn headers(text: &str) -> Option<HeaderMap> {
    let header = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        let value: Vec<u8> = percent_encoding::percent_decode_str(value.trim()).collect();
        Some((name.trim().parse::<HeaderName>().ok()?, HeaderValue::from_bytes(&value).ok()?))
    };
    text.split(',').filter(|pair| !pair.trim().is_empty()).map(header).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_checked() {
        let url = |keys: &str| {
            Exporter::new(&toml::from_str(keys).unwrap()).map(|exporter| exporter.url.to_string())
        };
        for endpoint in ["http://a:4318", "http://a:4318/", "http://a:4318/v1/traces"] {
            assert_eq!(url(&format!("endpoint = '{endpoint}'")).unwrap(), "http://a:4318/v1/traces");
        }
        assert!(url("endpoint = 'a:4317'").unwrap_err().starts_with("endpoint"));
        assert!(url("endpoint = 'http://a'\nsample_ratio = 2").unwrap_err().starts_with("sample_ratio"));
        assert_eq!(headers("Authorization=Basic%20eA==, a=b").unwrap()["authorization"], "Basic eA==");
        assert!(headers("secret").is_none());
    }
}
