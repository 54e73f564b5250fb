//! A target as the configuration file describes it. A *target* is an HTTP service or a message broker that Atone calls, or to
//! which it delivers messages.

use serde::Deserialize;
use std::path::PathBuf;

/// A `[[target]]` section.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TargetConfig {
    /// The name that applications use.
    pub name: String,
    /// The URL of a service or a broker.
    pub url: String,
    /// AMQP: the exchange.
    pub exchange: Option<String>,
    /// AMQP: the routing key. The default is the message's key.
    pub routing_key: Option<String>,
    /// Kafka and RocketMQ: the topic.
    pub topic: Option<String>,
    /// Kafka: whether to connect with TLS.
    pub tls: Option<bool>,
    /// HTTPS and Kafka: the CA certificates to trust in place of the system's.
    pub ca_file: Option<PathBuf>,
    /// HTTPS and Kafka: the client certificate, in PEM.
    pub certificate_file: Option<PathBuf>,
    /// The private key of that certificate, in PEM.
    pub key_file: Option<PathBuf>,
    /// Kafka: the SASL mechanism.
    pub sasl: Option<String>,
    /// Headers for every call. Untyped, because the parser's errors would show their values.
    pub headers: Option<toml::Value>,
    /// The most calls at a time.
    pub max_concurrency: Option<u64>,
    /// The pause after the first failed attempt.
    pub retry_initial_ms: Option<u64>,
    /// The longest pause between attempts.
    pub retry_max_ms: Option<u64>,
    /// The most attempts of one call. The default is no limit.
    pub max_attempts: Option<u32>,
    /// The limit for one attempt.
    pub timeout_ms: Option<u64>,
    /// A file with the key that signs HTTP calls, or with the broker's password.
    pub secret_file: Option<PathBuf>,
    /// An environment variable that holds that secret.
    pub secret_env: Option<String>,
    /// The tenant that may use this target, or empty without tenants. A tenant is a group of proxies or databases that sees only
    /// its own transactions.
    #[serde(default)]
    pub tenant: String,
}

// Not derived, because the URL may hold a password.
impl std::fmt::Debug for TargetConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TargetConfig").field("name", &self.name).finish_non_exhaustive()
    }
}
