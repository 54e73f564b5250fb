//! The servers, topic and partition of a message for Kafka or RocketMQ.

use atone_tc_server_targets::{Call, TargetConfig};
use percent_encoding::percent_decode_str;

/// The partition or queue of a message, out of `count`, as Kafka's Java client chooses it.
///
/// A message without a key is placed by its id, the `token`, so every attempt chooses the same partition.
pub(super) fn partition_of(call: &Call, count: usize) -> usize {
    let key = if call.key.is_empty() { &call.token } else { &call.key };
    (murmur2::murmur2(key.as_bytes(), murmur2::KAFKA_SEED) & 0x7fff_ffff) as usize % count
}

/// Where the messages for Kafka or RocketMQ go.
pub(super) struct Destination {
    /// `host:port` of the servers that know the others.
    pub servers: Vec<String>,
    /// A user and a password.
    pub login: Option<(String, String)>,
    pub topic: String,
}

impl Destination {
    /// Parses a URL such as `kafka://user@host:9092,host:9093`, and the topic. `secret` is the password from `secret_file` or
    /// `secret_env`, and overrides one in the URL. A semicolon may separate the servers too.
    pub(crate) fn new(config: &TargetConfig, secret: Option<String>) -> Result<Self, String> {
        let (scheme, rest) = config.url.split_once("://").unwrap_or_default();
        let (account, servers) = rest.rsplit_once('@').unwrap_or(("", rest));
        let servers: Vec<_> =
            servers.trim_end_matches('/').split([',', ';']).map(|server| server.trim().to_owned()).collect();
        let is_server = |server: &String| {
            server.rsplit_once(':').is_some_and(|(host, port)| {
                !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok()
            })
        };
        if !servers.iter().all(is_server) {
            return Err(format!(
                "url: expected {scheme}://host:port, or {scheme}://user@host:port,host:port"
            ));
        }
        let (user, password) = account.split_once(':').unwrap_or((account, ""));
        let [user, password] =
            [user, password].map(|text| percent_decode_str(text).decode_utf8_lossy().into_owned());
        let password = secret.unwrap_or(password);
        if user.is_empty() != password.is_empty() {
            return Err("url: a login needs both a user in the URL, and secret_file or secret_env".into());
        }
        // One rule serves both brokers. It also lets `%` and `|` pass, which only RocketMQ allows in a topic.
        let plain = |c: char| c.is_ascii_alphanumeric() || "-_.%|".contains(c);
        let topic =
            config.topic.clone().filter(|topic| (1..=249).contains(&topic.len()) && topic.chars().all(plain));
        let topic = topic.ok_or("topic: required, with 1 to 249 letters, digits, '-', '_' and '.'")?;
        Ok(Self { servers, login: (!user.is_empty()).then_some((user, password)), topic })
    }
}
