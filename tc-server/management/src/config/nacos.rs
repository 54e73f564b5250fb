//! The `[seata.nacos]` section as the file has it. The coordinator checks the values when it starts.
//!
//! Seata is another coordinator of distributed transactions, whose clients can use Atone in its place. Nacos is a service
//! registry, in which they find the coordinator's address.

use serde::{Deserialize, Deserializer, de::Error};
use std::path::PathBuf;

/// Where Seata's clients look their coordinator up. The defaults are those of Seata's Spring Boot starter.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NacosConfig {
    /// The nodes of one Nacos cluster, as `host:port` or as URLs.
    #[serde(deserialize_with = "addresses")]
    pub servers: Vec<String>,
    /// The path under which those servers have their API.
    pub context_path: String,
    /// Nacos's major version, 2 or 3. The default is to detect it.
    pub version: Option<u8>,
    /// The id of the namespace. Empty means `public`.
    pub namespace: String,
    /// The group of the service.
    pub group: String,
    /// The name of the service.
    pub service: String,
    /// The cluster within the service.
    pub cluster: String,
    /// The address at which clients reach this node, as `host` or `host:port`.
    pub advertise: Option<String>,
    /// The user to log in as.
    pub username: Option<String>,
    /// A file with that user's password.
    pub password_file: Option<PathBuf>,
    /// HTTPS: the CA certificates to trust in place of the system's.
    pub ca_file: Option<PathBuf>,
    /// HTTPS: the client certificate, in PEM.
    pub certificate_file: Option<PathBuf>,
    /// The private key of that certificate, in PEM.
    pub key_file: Option<PathBuf>,
    /// The time between two heartbeats.
    pub interval_ms: u64,
}

impl Default for NacosConfig {
    fn default() -> Self {
        Self {
            servers: Vec::new(),
            context_path: "/nacos".to_owned(),
            version: None,
            namespace: String::new(),
            group: "SEATA_GROUP".to_owned(),
            service: "seata-server".to_owned(),
            cluster: "default".to_owned(),
            advertise: None,
            username: None,
            password_file: None,
            ca_file: None,
            certificate_file: None,
            key_file: None,
            interval_ms: 5_000,
        }
    }
}

// Not derived, because a URL that has not been checked yet may hold a password.
impl std::fmt::Debug for NacosConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NacosConfig").field("service", &self.service).finish_non_exhaustive()
    }
}

/// Reads a list, or one string with commas as in Seata's `server-addr`. The error does not repeat the value.
fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let items = match toml::Value::deserialize(deserializer)? {
        toml::Value::Array(items) => items,
        one => vec![one],
    };
    let mut addresses = Vec::new();
    for item in items {
        let text =
            item.as_str().ok_or_else(|| D::Error::custom("expected a list such as [\"nacos:8848\"]"))?;
        addresses.extend(text.split(',').map(|address| address.trim().to_owned()));
    }
    Ok(addresses)
}
