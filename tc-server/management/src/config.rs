//! The coordinator's configuration file. Unknown keys are errors, so that a misspelled key is not silently
//! ignored.

mod nacos;

pub use nacos::NacosConfig;

use atone_protocol::address::{self, Networks};
use atone_protocol::tls::Files;
use atone_tc_server_targets::TargetConfig;
use serde::Deserialize;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

/// The contents of `tc.toml`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The id of a node that creates its own cluster (default 1). It cannot change later. A joining node is
    /// assigned its id.
    pub node_id: Option<u64>,
    /// The gRPC address for proxies and nodes, as `host:port`. Port 0 picks a free port.
    pub listen: String,
    /// The gRPC address as others reach it, if that differs from `listen` (`0.0.0.0`, or NAT).
    pub advertise: Option<String>,
    /// With an empty data directory, wait to be added to a cluster instead of creating one.
    pub join: bool,
    /// The gRPC addresses of all nodes, in the same order on each. With them the cluster forms by itself.
    pub members: Vec<String>,
    /// The memory for remembering older finished transactions, in MiB. The leader's value applies to all nodes.
    pub retention_mib: NonZeroU32,
    /// The HTTP address for operators and monitoring, as `host:port`.
    pub http: String,
    /// The directory for everything this node stores.
    pub data_dir: PathBuf,
    /// This node's certificate. With it, both ports require TLS.
    pub tls: Option<Files>,
    /// The tokens for the HTTP API (`atone token create`). Without it, the API has no authentication.
    pub tokens_file: Option<PathBuf>,
    /// Allows addresses other than loopback without TLS and tokens.
    pub insecure: bool,
    /// The export of global transactions as OpenTelemetry traces. It is off without this section.
    pub otlp: Option<Otlp>,
    /// The listener for the clients of Seata, another system for global transactions, whose library can use this coordinator. It
    /// is off without this section.
    pub seata: Option<SeataConfig>,
    /// The HTTP services and message brokers that the coordinator may call, to finish their part of a transaction or to deliver a
    /// message. All nodes need the same ones.
    #[serde(rename = "target")]
    pub targets: Vec<TargetConfig>,
    /// The coordinator is embedded in a proxy, its only gRPC client, which connects over loopback without
    /// TLS. Not a configuration key.
    #[serde(skip)]
    pub embedded: bool,
    /// Bytes of log after which a snapshot is taken. Not a configuration key; tests lower it.
    #[serde(skip)]
    pub snapshot_after: u64,
}

/// The `[otlp]` section.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Otlp {
    /// The URL of an OTLP/HTTP receiver.
    pub endpoint: String,
    /// The traces' `service.name`.
    #[serde(default = "default_service_name")]
    pub service_name: String,
    /// The share of transactions that are exported, among those that did not begin in a caller's trace (a `traceparent`).
    #[serde(default = "default_sample_ratio")]
    pub sample_ratio: f64,
}

/// The `[seata]` section.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SeataConfig {
    /// The address for clients.
    #[serde(deserialize_with = "address::listen")]
    pub listen: SocketAddr,
    /// The networks that may connect. Required off loopback.
    pub allow_from: Option<Networks>,
    /// The tenant of the clients' transactions, or empty. A tenant is a group of proxies or databases that sees only its own
    /// transactions.
    pub tenant: String,
    /// The most connections to this node.
    pub max_connections: NonZeroU32,
    /// The registration in Nacos, a service registry in which Seata's clients find their coordinator. It is off without this
    /// section.
    pub nacos: Option<NacosConfig>,
}

impl Default for SeataConfig {
    fn default() -> Self {
        Self {
            listen: ([127, 0, 0, 1], 8092).into(),
            allow_from: None,
            tenant: String::new(),
            max_connections: const { NonZeroU32::new(2048).unwrap() },
            nacos: None,
        }
    }
}

impl SeataConfig {
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), String> {
        match &self.allow_from {
            Some(networks) if networks.is_empty() => {
                Err("[seata] allow_from is empty, so no client could connect".into())
            }
            None if !self.listen.ip().is_loopback() => Err(format!(
                "[seata] listen = \"{}\" is not on loopback, and Seata's protocol has no authentication; \
                 list the clients' networks in allow_from",
                self.listen
            )),
            Some(_) | None => Ok(()),
        }
    }
}

fn default_service_name() -> String {
    "atone".to_owned()
}

fn default_sample_ratio() -> f64 {
    1.0
}

impl Default for Config {
    fn default() -> Self {
        Self {
            node_id: None,
            listen: "127.0.0.1:8091".to_owned(),
            advertise: None,
            join: false,
            members: Vec::new(),
            retention_mib: const { NonZeroU32::new(atone_protocol::DEFAULT_RETENTION_MIB).unwrap() },
            http: "127.0.0.1:7091".to_owned(),
            data_dir: PathBuf::from("./atone-tc-data"),
            tls: None,
            tokens_file: None,
            insecure: false,
            otlp: None,
            seata: None,
            targets: Vec::new(),
            embedded: false,
            snapshot_after: 16 << 20,
        }
    }
}

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: {source}; name an existing file with --config", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file is invalid.
    #[error("{}: {why}valid keys: node_id, listen, advertise, join, members, http, data_dir, retention_mib, tokens_file, insecure, \
         [tls], [otlp], [seata] and [[target]]", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// The parser's message, which ends with a line break.
        why: String,
    },
}

impl Config {
    /// The prefix of this configuration's keys in error messages. An embedded coordinator's keys are in the proxy's file, where
    /// `http` is called `coordinator_http`.
    #[doc(hidden)]
    pub fn prefix(&self) -> &'static str {
        if self.embedded { "coordinator_" } else { "" }
    }

    /// Checks that `members`, if it is set, names this node and no node twice.
    #[doc(hidden)]
    pub fn check_members(&self) -> Result<(), String> {
        let own = self.advertise.as_ref().unwrap_or(&self.listen);
        if !self.members.is_empty() && !self.members.contains(own) {
            return Err(format!(
                "members does not list this node's address, {own}; add it, or correct advertise"
            ));
        }
        if std::collections::BTreeSet::from_iter(&self.members).len() < self.members.len() {
            return Err("members lists an address twice".into());
        }
        Ok(())
    }

    /// Reads a file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let read = |source| ConfigError::Read { path: path.to_owned(), source };
        let text = std::fs::read_to_string(path).map_err(read)?;
        toml::from_str(&text)
            .map_err(|error| ConfigError::Parse { path: path.to_owned(), why: describe(&error, &text) })
    }
}

/// A parser's error with its line number and key. The parser's own text would quote the whole line, which may hold a secret.
fn describe(error: &toml::de::Error, text: &str) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let index = before.matches('\n').count();
    let key = text.lines().nth(index).and_then(|line| line.split_once('=')).map(|(key, _)| key.trim());
    let key = key.filter(|key| !key.contains([' ', ':'])).map(|key| format!(", key {key}"));
    let message = atone_protocol::config_error::without_quoted_string(error.message());
    format!("line {}{}: {message}\n", index + 1, key.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_file_means_the_defaults() {
        let config: Config = toml::from_str("").unwrap();
        assert_eq!((config.node_id, config.listen.as_str()), (None, "127.0.0.1:8091"));
        assert_eq!(config.snapshot_after, Config::default().snapshot_after);
    }

    #[test]
    fn a_value_of_the_wrong_type_is_not_printed() {
        let text = "target = 'amqp://u:secret@h'";
        let said = describe(&toml::from_str::<Config>(text).unwrap_err(), text);
        assert!(said.contains("invalid type") && !said.contains("secret"), "{said}");
    }

    #[test]
    fn an_unknown_key_is_named_with_the_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "node_id = 1\nlisten_on = \"x\"\n").unwrap();
        let error = Config::load(file.path()).unwrap_err().to_string();
        assert!(error.contains("listen_on") && error.contains(&file.path().display().to_string()), "{error}");
    }
}
