//! The proxy's configuration file. Every error names the file and the key, and says how to fix it.
//!
//! The coordinator is either a separate cluster, which `coordinators` lists and whose nodes each have a `tc.toml`, or is
//! *embedded* in the proxy's process. A *tenant* is a group of proxies or databases that sees only its own global transactions.

#![allow(missing_docs, reason = "only the proxy's own crates use its items")]

mod counter;
mod database;
mod dialect;
mod first_file;
mod fixed_keys;
mod flags;
mod gateway;
mod isolation;
mod names;
mod pattern;
mod server_tls;
#[cfg(test)]
mod tests;
mod url;
mod version_column;
mod write_rules;

use atone_protocol::address;
pub(crate) use atone_protocol::address::Networks;
pub use counter::{Counter, Direction};
pub use database::{Access, Account, Database, Mode, TrustedOwners, WritableSchemas};
pub use dialect::Dialect;
pub use first_file::FirstFile;
pub use flags::Flags;
pub use gateway::{Gateway, Route, Success};
pub use isolation::Isolation;
pub use server_tls::{ServerTls, SslMode};
pub use version_column::VersionColumn;
pub use write_rules::WriteRules;

use atone_protocol::tls::{Files, Tls as Certificate};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    net::SocketAddr,
    num::NonZeroU32,
    path::{Path, PathBuf},
    sync::Arc,
};

/// `proxy.toml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The key `defaults`. It has only one valid value, so it is checked and not used (`fixed_keys`).
    #[serde(rename = "defaults")]
    _defaults: Option<fixed_keys::Defaults>,
    /// The coordinators' gRPC addresses. If empty, an embedded coordinator runs.
    #[serde(default)]
    pub coordinators: Vec<String>,
    /// The directory for the embedded coordinator and the generated certificate.
    #[serde(default = "default_data_dir")]
    pub data_dir: PathBuf,
    /// The address for health and metrics.
    #[serde(default = "default_http", deserialize_with = "address::listen")]
    pub http: SocketAddr,
    /// The address of the embedded coordinator's HTTP API.
    #[serde(default = "default_coordinator_http", deserialize_with = "address::listen")]
    pub coordinator_http: SocketAddr,
    /// With `coordinators`: this proxy's client certificate. Otherwise: the certificate of the embedded
    /// coordinator's HTTP API.
    pub coordinator_tls: Option<Files>,
    /// The tokens for the embedded coordinator's HTTP API.
    pub coordinator_tokens_file: Option<PathBuf>,
    /// Allows remote access to that API without TLS and tokens.
    #[serde(default)]
    pub coordinator_insecure: bool,
    /// The embedded coordinator's `[otlp]` section, for OpenTelemetry. The coordinator parses it itself.
    pub coordinator_otlp: Option<toml::Table>,
    /// The embedded coordinator's `[seata]` section, for the clients of Seata, another transaction system. The coordinator parses
    /// it itself.
    pub seata: Option<toml::Table>,
    /// The embedded coordinator's `[[target]]` sections: the services and brokers to which it sends calls and messages. The
    /// coordinator parses them itself.
    #[serde(default, rename = "target")]
    pub targets: Targets,
    /// How long a statement waits for global locks, in milliseconds; at most 600000.
    #[serde(default = "default_lock_wait")]
    pub lock_wait_timeout_ms: u64,
    /// The most rows that one branch may change.
    #[serde(default = "default_max_rows")]
    pub max_rows: usize,
    /// The budget for buffered results, row images and caches, in MiB.
    #[serde(default = "default_memory")]
    pub memory_mib: u32,
    /// How long sessions may take to finish their local transactions at shutdown, in seconds.
    #[serde(default = "default_drain")]
    pub drain_timeout_s: u64,
    /// How long the proxy keeps serving after SIGTERM while it reports not ready, in seconds.
    #[serde(default)]
    pub shutdown_delay_s: u64,
    /// How long the proxy waits after `shutdown_delay_s` for its clients to disconnect by themselves, in seconds.
    #[serde(default)]
    pub client_wait_s: u64,
    /// Who may commit a global transaction over SQL.
    #[serde(default)]
    pub commit_by: CommitBy,
    /// The embedded coordinator's `retention_mib`, the memory for its archive of finished transactions.
    pub coordinator_retention_mib: Option<NonZeroU32>,
    /// The databases.
    #[serde(default, rename = "database")]
    pub databases: Vec<Database>,
    /// The HTTP gateways.
    #[serde(default, rename = "gateway")]
    pub gateways: Vec<Gateway>,
    /// TLS towards clients.
    #[serde(default)]
    pub tls: Tls,
    /// The file that it was read from.
    #[serde(skip)]
    file: Option<PathBuf>,
}

/// Who may commit a global transaction over SQL. An operator always may, over the HTTP API.
#[derive(Debug, Default, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum CommitBy {
    /// Any account that knows the xid.
    Anyone,
    /// Only the account that began the transaction, on the same database.
    #[default]
    Creator,
}

/// The `[[target]]` sections.
#[derive(Default, Deserialize, PartialEq)]
#[serde(transparent)]
pub struct Targets(pub Vec<toml::Table>);

// Not derived, because a URL may hold a password.
impl Debug for Targets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} targets", self.0.len())
    }
}

/// The certificate that the proxy shows to clients. Without files, it generates one.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    /// With `false`, clients are not offered TLS.
    pub enabled: Option<bool>,
    /// The certificate chain, in PEM.
    pub certificate: Option<PathBuf>,
    /// The private key, in PEM.
    pub key: Option<PathBuf>,
}

/// `ATONE_DATA_DIR`, or else `./atone-data`. The systemd unit and the image set the variable, because their working directory is
/// read-only. A `./atone-data` that an earlier start has created stays in use.
fn default_data_dir() -> PathBuf {
    let usual = PathBuf::from("./atone-data");
    match std::env::var_os("ATONE_DATA_DIR") {
        Some(directory) if !usual.exists() => directory.into(),
        Some(_) | None => usual,
    }
}

fn default_http() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7092))
}

fn default_coordinator_http() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7091))
}

fn default_lock_wait() -> u64 {
    10_000
}

fn default_drain() -> u64 {
    30
}

fn default_memory() -> u32 {
    1024
}

fn default_max_rows() -> usize {
    100_000
}

/// Formats a parse error with its line and key. The `toml` crate would print the whole line, which may hold a
/// password.
fn without_values(text: &str, error: &toml::de::Error) -> String {
    let message = atone_protocol::config_error::without_quoted_string(error.message());
    let Some(span) = error.span() else { return message };
    let before = text[..span.start].rsplit('\n').next().unwrap_or_default();
    let line = text[..span.start].matches('\n').count() + 1;
    let key = before.split_once('=').map(|(key, _)| key.trim());
    let plain = |key: &&str| key.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-.".contains(&b));
    let key = key.filter(plain).map_or_else(String::new, |key| format!(", {key}"));
    format!("line {line}{key}: {message}")
}

/// The error for two sections that name one server. That server would have two separate sets of global locks.
pub fn same_server(one: &str, other: &str) -> String {
    format!("databases '{one}' and '{other}' are the same server; remove one of them")
}

impl Config {
    /// Reads and checks the file.
    pub fn load(path: &Path) -> Result<Self, String> {
        let at = |e: String| format!("{}: {e}", path.display());
        let text = std::fs::read_to_string(path).map_err(|e| at(format!("cannot be read: {e}")))?;
        let mut config = Self::parse(&text).map_err(at)?;
        config.file = Some(path.to_owned());
        Ok(config)
    }

    /// Reads and checks the text of a file.
    pub fn parse(text: &str) -> Result<Self, String> {
        let config: Self = toml::from_str(text).map_err(|error| without_values(text, &error))?;
        config.check()?;
        Ok(config)
    }

    /// Reads its file again.
    pub fn reread(&self) -> Result<Self, String> {
        Self::load(self.file.as_deref().ok_or("the proxy was started without a configuration file")?)
    }

    /// Where it came from, for messages.
    pub fn source(&self) -> String {
        self.file.as_ref().map_or_else(|| "command line".to_owned(), |file| file.display().to_string())
    }

    /// The client certificate for the coordinators. The embedded coordinator needs none.
    pub fn certificate(&self) -> Result<Option<Arc<Certificate>>, String> {
        let files = self.coordinator_tls.as_ref().filter(|_| !self.coordinators.is_empty());
        files.map(Certificate::of_proxy).transpose().map_err(|error| format!("[coordinator_tls] {error}"))
    }

    /// The keys that differ in `new` and take effect only after a restart. A reload warns about them.
    pub fn fixed(&self, new: &Self) -> Vec<&'static str> {
        // These are paths, addresses and numbers, so their debug output is complete and holds no secret.
        let differ = |old: &dyn Debug, new: &dyn Debug| format!("{old:?}") != format!("{new:?}");
        let keys: [(&str, &dyn Debug, &dyn Debug); 19] = [
            ("client_wait_s", &self.client_wait_s, &new.client_wait_s),
            ("commit_by", &self.commit_by, &new.commit_by),
            ("coordinator_retention_mib", &self.coordinator_retention_mib, &new.coordinator_retention_mib),
            ("coordinators", &self.coordinators, &new.coordinators),
            ("data_dir", &self.data_dir, &new.data_dir),
            ("http", &self.http, &new.http),
            ("coordinator_http", &self.coordinator_http, &new.coordinator_http),
            ("[coordinator_tls]", &self.coordinator_tls, &new.coordinator_tls),
            ("coordinator_tokens_file", &self.coordinator_tokens_file, &new.coordinator_tokens_file),
            ("coordinator_insecure", &self.coordinator_insecure, &new.coordinator_insecure),
            ("[coordinator_otlp]", &self.coordinator_otlp, &new.coordinator_otlp),
            ("[seata]", &self.seata, &new.seata),
            ("lock_wait_timeout_ms", &self.lock_wait_timeout_ms, &new.lock_wait_timeout_ms),
            ("max_rows", &self.max_rows, &new.max_rows),
            ("memory_mib", &self.memory_mib, &new.memory_mib),
            ("drain_timeout_s", &self.drain_timeout_s, &new.drain_timeout_s),
            ("shutdown_delay_s", &self.shutdown_delay_s, &new.shutdown_delay_s),
            ("[tls]", &self.tls, &new.tls),
            ("[[gateway]]", &self.gateways, &new.gateways),
        ];
        keys.into_iter().filter(|(_, old, new)| differ(old, new)).map(|(key, ..)| key).collect()
    }

    fn check(&self) -> Result<(), String> {
        // A gateway can run alone, with the coordinators of other proxies.
        if self.databases.is_empty() && (self.gateways.is_empty() || self.coordinators.is_empty()) {
            return Err("no [[database]]: add one with name, listen and url".into());
        }
        if self.lock_wait_timeout_ms > 600_000 {
            return Err("lock_wait_timeout_ms: at most 600000".into());
        }
        if self.memory_mib < 16 {
            return Err("memory_mib: at least 16".into());
        }
        if self.coordinator_otlp.is_some() && !self.coordinators.is_empty() {
            return Err(
                "[coordinator_otlp]: only for the embedded coordinator; put [otlp] into each tc.toml".into(),
            );
        }
        if self.seata.is_some() && !self.coordinators.is_empty() {
            return Err("[seata]: only for the embedded coordinator; put it into each tc.toml".into());
        }
        if !self.targets.0.is_empty() && !self.coordinators.is_empty() {
            return Err("[[target]]: only for the embedded coordinator; put it into each tc.toml".into());
        }
        if self.shutdown_delay_s > 3_600 {
            return Err("shutdown_delay_s: at most 3600".into());
        }
        if self.client_wait_s > 86_400 {
            return Err("client_wait_s: at most 86400".into());
        }
        if self.coordinator_retention_mib.is_some() && !self.coordinators.is_empty() {
            return Err("coordinator_retention_mib: only for the embedded coordinator; put retention_mib into each tc.toml".into());
        }
        if self.max_rows == 0 {
            return Err("max_rows: must be at least 1".into());
        }
        if self.tls.certificate.is_some() != self.tls.key.is_some() {
            return Err("[tls]: give both certificate and key, or neither".into());
        }

        // Check each database, and that no two share a name, a listening address or a server. Port 0 picks a free port, so it may
        // repeat. So may the server of a `read_only` section, which takes no global locks.
        let mut names = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        let mut servers = BTreeMap::new();
        for database in &self.databases {
            let name = &database.name;
            let plain = |b: u8| b.is_ascii_alphanumeric() || b == b'_' || b == b'-';
            if name.is_empty() || name.len() > 64 || !name.bytes().all(plain) {
                return Err(format!("database.name '{name}': use 1 to 64 letters, digits, - and _"));
            }
            if !names.insert(name) {
                return Err(format!("database.name '{name}' is given twice: each server has one name"));
            }
            if database.listen.port() != 0 && !addresses.insert(database.listen) {
                return Err(format!(
                    "database '{name}': listen {} is taken by another database",
                    database.listen
                ));
            }
            if database.require_tls && self.tls.enabled == Some(false) {
                return Err(format!("database '{name}': require_tls needs [tls], which has enabled = false"));
            }
            database.check()?;
            let account = database.account()?;
            if !database.read_only
                && let Some(other) = servers.insert((account.host, account.port, account.database), name)
            {
                return Err(same_server(other, name));
            }

            // Only the tenant's name is checked here. `None` stands for a proxy without a certificate.
            database.tenant(None)?;
        }
        for gateway in &self.gateways {
            gateway.check()?;
            let listen = gateway.listen;
            if listen.port() != 0 && !addresses.insert(listen) {
                return Err(format!("gateway {listen}: listen is taken by a database or another gateway"));
            }

            // With an embedded coordinator there is no other proxy, so a database of this file must belong to the gateway's
            // tenant.
            if self.coordinators.is_empty() && self.databases.iter().all(|one| one.tenant != gateway.tenant) {
                return Err(format!("gateway {listen}: tenant: must be that of a [[database]]"));
            }
        }
        Ok(())
    }
}
