//! Calls a target with HTTP POST. Redirects are not followed.

use super::{Call, Failure, Transport};
use crate::clock::wall_ms;
use crate::config::TargetConfig;
use futures_util::future::BoxFuture;
use hmac::{Hmac, Mac};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sha2::Sha256;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use ureq::http::{StatusCode, Uri};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// The most concurrent calls to one target.
const CALLS: usize = 64;
/// How much of a response is read. The connection is reused only if that is all of it.
const MAX_RESPONSE: u64 = 16 << 10;
/// The ASCII characters that are escaped in a header.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

pub(super) struct Http {
    client: Arc<Client>,
    calls: Arc<Semaphore>,
}

struct Client {
    agent: ureq::Agent,
    url: String,
    signer: Option<Hmac<Sha256>>,
}

impl Http {
    pub(super) fn new(
        config: &TargetConfig,
        secret: Option<&str>,
        timeout: Duration,
    ) -> Result<Self, String> {
        let is_base = |url: Uri| url.host().is_some() && url.query().is_none();
        if !config.url.parse().is_ok_and(is_base) || config.url.contains('#') {
            return Err(
                "url: expected a URL without a query, such as \"http://127.0.0.1:9000/payments\"".into()
            );
        }
        if config.exchange.is_some() || config.routing_key.is_some() {
            return Err("exchange and routing_key: only for an amqp:// URL".into());
        }
        let mut tls =
            TlsConfig::builder().unversioned_rustls_crypto_provider(Arc::new(aws_lc_rs::default_provider()));
        if config.url.starts_with("https") {
            let roots = rustls_native_certs::load_native_certs().certs;
            tls = tls
                .root_certs(RootCerts::from(roots.iter().map(|der| Certificate::from_der(der).to_owned())));
        }
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(timeout))
            .max_redirects(0)
            .proxy(None)
            .http_status_as_error(false)
            .max_idle_connections(CALLS)
            .max_idle_connections_per_host(CALLS)
            .user_agent(concat!("atone/", env!("CARGO_PKG_VERSION")))
            .tls_config(tls.build());
        let signer = secret.map(|secret| Hmac::new_from_slice(secret.as_bytes())).transpose();
        let signer = signer.map_err(|error| format!("the secret: {error}"))?;
        let client = Client { agent: agent.build().into(), url: config.url.clone(), signer };
        Ok(Self { client: Arc::new(client), calls: Arc::new(Semaphore::new(CALLS)) })
    }
}

impl Transport for Http {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let permit = Arc::clone(&self.calls).acquire_owned().await.map_err(|error| error.to_string())?;
            let (client, (done, answer)) = (Arc::clone(&self.client), tokio::sync::oneshot::channel());
            // Not the runtime's blocking pool, which dead targets could fill while the log needs it.
            let thread = std::thread::Builder::new().name("target".to_owned()).spawn(move || {
                // Nobody listens after the timeout.
                let _ = done.send(client.post(&call));
                drop(permit);
            });
            thread.map_err(|error| error.to_string())?;
            answer.await.map_err(|error| error.to_string())?
        })
    }

    fn has_paths(&self) -> bool {
        true
    }
}

impl Client {
    fn post(&self, call: &Call) -> Result<(), Failure> {
        let url = match call.path.as_str() {
            "" => self.url.clone(),
            path => format!("{}/{}", self.url.trim_end_matches('/'), path.trim_start_matches('/')),
        };
        let mut request =
            self.agent.post(url).content_type(call.content_type()).header("Atone-Barrier", &call.token);
        if !call.key.is_empty() {
            request = request.header("Atone-Key", utf8_percent_encode(&call.key, ESCAPED).to_string());
        }
        if let Some(mut signer) = self.signer.clone() {
            let now = wall_ms() / 1000;
            signer.update(format!("{now}.{}.{}.", call.token, call.path).as_bytes());
            signer.update(call.payload.as_bytes());
            request =
                request.header("Atone-Signature", format!("t={now},v1={:x}", signer.finalize().into_bytes()));
        }
        let response = request.send(&*call.payload).map_err(|error| error.to_string())?;
        let (status, mut body) = (response.status(), Vec::new());
        // The status alone decides.
        let _ = response.into_body().into_reader().take(MAX_RESPONSE).read_to_end(&mut body);
        if status.is_success() {
            return Ok(());
        }
        let text: String =
            String::from_utf8_lossy(&body).chars().filter(|c| !c.is_control()).take(200).collect();
        let separator = if text.is_empty() { "" } else { ": " };
        Err(Failure {
            why: format!("HTTP {}{separator}{text}", status.as_u16()),
            declined: status == StatusCode::CONFLICT,
        })
    }
}
