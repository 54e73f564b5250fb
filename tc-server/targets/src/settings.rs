//! Checks the keys of a `[[target]]` that several kinds of target share. No error shows a secret.
//!
//! A *target* is an HTTP service or a message broker that the coordinator calls. It does so to deliver a message that an
//! application has published, and for the branches that a service runs in place of a database (TCC branches and saga steps). A
//! *pause* is the time between two attempts of a call.

use crate::config::TargetConfig;
use atone_protocol::targets::{Headers, Policy};
use std::path::Path;
use std::time::Duration;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

const MAX_TIMEOUT_MS: u64 = 60_000;
const MAX_PAUSE_MS: u64 = 86_400_000;
const MAX_CONCURRENCY: u64 = 1_024;
/// The first pause of a target with `max_attempts`, so that a few attempts outlast a restart of the service.
const LIMITED_RETRY_INITIAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Scheme {
    Http,
    Amqp,
    Kafka,
    RocketMq,
}

/// The kind of a target. Fails if it has a key of another kind.
pub(super) fn scheme(config: &TargetConfig) -> Result<Scheme, String> {
    let scheme = match config.url.split_once("://") {
        Some(("http" | "https", _)) => Scheme::Http,
        Some(("amqp" | "amqps", _)) => Scheme::Amqp,
        Some(("kafka", _)) => Scheme::Kafka,
        Some(("rocketmq", _)) => Scheme::RocketMq,
        _ => {
            return Err(
                "url: must start with http://, https://, amqp://, amqps://, kafka:// or rocketmq://".into()
            );
        }
    };
    let why = if scheme != Scheme::Amqp && (config.exchange.is_some() || config.routing_key.is_some()) {
        "exchange and routing_key: only for an amqp:// URL"
    } else if scheme != Scheme::Kafka && (config.tls.is_some() || config.sasl.is_some()) {
        "tls and sasl: only for a kafka:// URL"
    } else if matches!(scheme, Scheme::Http | Scheme::Amqp) && config.topic.is_some() {
        "topic: only for a kafka:// or rocketmq:// URL"
    } else if config.ca_file.is_some() && !uses_tls(config) {
        "ca_file: only for an https:// URL, or with tls = true"
    } else if config.certificate_file.is_some() != config.key_file.is_some() {
        "give both certificate_file and key_file, or neither"
    } else if config.certificate_file.is_some() && !uses_tls(config) {
        "certificate_file: only for an https:// URL, or with tls = true"
    } else {
        return Ok(scheme);
    };
    Err(why.into())
}

/// The limits for the calls of a target.
pub fn policy(config: &TargetConfig) -> Result<Policy, String> {
    let within = |key: &str, value: Option<u64>, most: u64| match value {
        Some(value) if !(1..=most).contains(&value) => Err(format!("{key}: must be 1 to {most}")),
        value => Ok(value),
    };
    let duration = |key, value, most| within(key, value, most).map(|value| value.map(Duration::from_millis));
    let default = Policy::default();
    let max_attempts = config.max_attempts;
    if max_attempts == Some(0) {
        return Err("max_attempts: must be at least 1; leave it out to retry without a limit".into());
    }

    // If only one of the two pauses is set, the other's default moves so that they do not cross.
    let initial = duration("retry_initial_ms", config.retry_initial_ms, MAX_PAUSE_MS)?;
    let longest = duration("retry_max_ms", config.retry_max_ms, MAX_PAUSE_MS)?;
    let retry_max = longest.unwrap_or(default.retry_max.max(initial.unwrap_or_default()));
    let usual = if max_attempts.is_some() { LIMITED_RETRY_INITIAL } else { default.retry_initial };
    let retry_initial = initial.unwrap_or(usual.min(retry_max));
    if retry_max < retry_initial {
        return Err("retry_max_ms: must be at least retry_initial_ms".into());
    }
    let timeout = duration("timeout_ms", config.timeout_ms, MAX_TIMEOUT_MS)?.unwrap_or(default.timeout);
    let calls = within("max_concurrency", config.max_concurrency, MAX_CONCURRENCY)?;
    let max_concurrency = calls.map_or(default.max_concurrency, |calls| calls as usize);

    // Only a Kafka message may have NULL as its payload.
    let takes_null = scheme(config)? == Scheme::Kafka;
    Ok(Policy { max_attempts, timeout, max_concurrency, retry_initial, retry_max, takes_null })
}

fn variable(name: &str) -> Result<String, String> {
    std::env::var(name).map_err(|_| format!("the environment variable {name} is not set to UTF-8 text"))
}

/// Reads the target's secret from its file or its environment variable, if it has one.
pub(super) fn secret(config: &TargetConfig) -> Result<Option<String>, String> {
    let secret = match (&config.secret_file, &config.secret_env) {
        (None, None) => return Ok(None),
        (Some(file), None) => std::fs::read_to_string(file)
            .map_err(|error| format!("secret_file {}: {error}", file.display()))?,
        (None, Some(name)) => variable(name).map_err(|why| format!("secret_env: {why}"))?,
        (Some(_), Some(_)) => return Err("give secret_file or secret_env, not both".into()),
    };
    match secret.trim() {
        "" => Err("the secret is empty".into()),
        secret => Ok(Some(secret.to_owned())),
    }
}

/// The headers for every call. A value may come from an environment variable.
pub(super) fn headers(config: &TargetConfig) -> Result<Headers, String> {
    const FORM: &str = r#"headers: expected { Name = "value", Other = { env = "VARIABLE" } }"#;
    let Some(table) = &config.headers else { return Ok(Headers::default()) };
    let header = |(name, value): (&String, &toml::Value)| {
        let source =
            value.as_table().filter(|table| table.len() == 1).and_then(|table| table.get("env")?.as_str());
        let value = match source {
            Some(source) => variable(source).map_err(|why| format!("headers: {why}"))?.trim().to_owned(),
            None => value.as_str().ok_or(FORM)?.to_owned(),
        };
        Ok::<_, String>((name.clone(), value))
    };
    let headers: Headers = table.as_table().ok_or(FORM)?.iter().map(header).collect::<Result<_, _>>()?;
    headers.check().map(|()| headers)
}

/// Whether an HTTP or Kafka target is reached over TLS.
pub fn uses_tls(config: &TargetConfig) -> bool {
    config.tls == Some(true) || config.url.starts_with("https://")
}

/// The TLS settings of an HTTP or Kafka target.
pub fn tls(config: &TargetConfig) -> Result<ClientConfig, String> {
    client_tls(&TlsFiles {
        is_used: uses_tls(config),
        ca_file: config.ca_file.as_deref(),
        certificate_and_key: config.certificate_file.as_deref().zip(config.key_file.as_deref()),
    })
}

/// The keys `ca_file`, `certificate_file` and `key_file` of a section.
pub struct TlsFiles<'a> {
    /// Whether the connection has TLS. Otherwise the system's CA certificates are not loaded.
    pub is_used: bool,
    /// The CA certificates to trust in place of the system's.
    pub ca_file: Option<&'a Path>,
    /// The client certificate and its private key.
    pub certificate_and_key: Option<(&'a Path, &'a Path)>,
}

/// Loads the TLS settings of a client.
pub fn client_tls(files: &TlsFiles<'_>) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    if let Some(file) = files.ca_file {
        let certificates = CertificateDer::pem_file_iter(file)
            .map_err(|error| format!("ca_file {}: {error}", file.display()))?;
        if roots.add_parsable_certificates(certificates.map_while(Result::ok)).0 == 0 {
            return Err(format!("ca_file {}: it has no certificate", file.display()));
        }
    } else if files.is_used {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }

    // The Kafka client links a second crypto provider, and rustls panics unless one has been made the default.
    atone_protocol::tls::install_provider();
    let builder = ClientConfig::builder().with_root_certificates(roots);
    let Some((certificate, key)) = files.certificate_and_key else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
    let chain = chain.map_err(|error| format!("certificate_file {}: {error}", certificate.display()))?;
    let key =
        PrivateKeyDer::from_pem_file(key).map_err(|error| format!("key_file {}: {error}", key.display()))?;
    builder
        .with_client_auth_cert(chain, key)
        .map_err(|error| format!("certificate_file and key_file: {error}"))
}
