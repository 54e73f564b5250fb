//! The *targets*: the HTTP services and message brokers that the coordinator may call. A client names a target and a path below
//! it, never a URL.
//!
//! The coordinator calls a target for three reasons. This crate makes single attempts, and its caller repeats them.
//!
//! * To confirm or cancel a *TCC* branch (try, confirm, cancel), which is a service's part of a global transaction.
//! * To run or compensate a step of a *saga*, which is a series of actions, each with a compensation.
//! * To deliver a message.
//!
//! Each target belongs to one *tenant*, a group of proxies or databases that sees only its own transactions. Without tenants,
//! that name is empty.

mod capacity;
mod config;
mod http;
pub mod settings;

pub use atone_protocol::targets::Failure;
pub use config::TargetConfig;
pub use http::retry_after;

use atone_protocol::dyn_future;
use atone_protocol::targets::{FailureKind, Headers, Policy};
use capacity::Capacity;
use futures_util::future::{BoxFuture, join_all};
use std::collections::BTreeMap;
use std::sync::Arc;

const MAX_PATH: usize = 1_024;

/// One attempt to reach a target.
#[derive(Debug, Clone, Default)]
pub struct Call {
    /// The path below the target's URL. Empty for a message.
    pub path: String,
    /// Names the operation, as `xid.branch.operation`. This *barrier token* is the same in each attempt, so that a service can
    /// ignore a duplicate. For a message it is its id.
    pub token: String,
    /// The key of a message. Messages with the same key are delivered in order.
    pub key: String,
    /// The body. `None` is a tombstone, Kafka's message without a value, which only a target with [`Policy::takes_null`] gets.
    pub payload: Option<Arc<[u8]>>,
    /// Further headers.
    pub headers: Headers,
}

impl Call {
    /// The payload. That of a tombstone is empty.
    pub fn body(&self) -> &[u8] {
        self.payload.as_deref().unwrap_or_default()
    }

    /// The media type of the payload.
    pub fn content_type(&self) -> &'static str {
        match str::from_utf8(self.body()).map(serde_json::from_str::<serde::de::IgnoredAny>) {
            Ok(Ok(_)) => "application/json",
            Ok(Err(_)) => "text/plain; charset=utf-8",
            Err(_) => "application/octet-stream",
        }
    }
}

/// How a target has accepted a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Receipt {
    /// As durably as it is configured to.
    Confirmed,
    /// A broker has stored the message, but its disk or its replica has not confirmed it.
    Unconfirmed,
}

/// A way to reach a target.
pub trait Transport: Send + Sync {
    /// Makes one attempt.
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Receipt, Failure>>;

    /// Whether its calls can name a path, as a TCC branch or a saga step needs. A broker cannot run those, because it does not
    /// answer for the service.
    fn has_paths(&self) -> bool;

    /// Connects without sending a call.
    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>>;

    /// Forgets its connections after a timeout, because their host may have disappeared.
    fn reset(&self) {}
}

/// The protocol of a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokerKind {
    /// AMQP 0-9-1, as RabbitMQ speaks it.
    Amqp,
    /// Kafka's protocol.
    Kafka,
    /// RocketMQ's remoting protocol.
    RocketMq,
}

/// Makes the client for a broker from its settings and its secret. The crate `atone-tc-server-brokers` implements it.
pub type OpenBroker = fn(BrokerKind, &TargetConfig, Option<String>) -> Result<Box<dyn Transport>, String>;

/// A configured target.
pub struct Target {
    /// The limits for its calls.
    pub policy: Policy,
    /// How it is reached.
    pub transport: Box<dyn Transport>,
    /// The limit on its concurrent calls.
    pub capacity: Arc<Capacity>,
    headers: Headers,
}

impl Target {
    /// A target that adds these headers to every call.
    pub fn new(policy: Policy, transport: Box<dyn Transport>, headers: Headers) -> Self {
        Self { policy, transport, capacity: Arc::new(Capacity::new(&policy)), headers }
    }

    /// Makes one attempt, within the target's timeout. The target's own headers take precedence.
    pub async fn call(&self, call: Call) -> Result<Receipt, Failure> {
        // A tombstone was allowed when it was published, but the target may have been reconfigured since.
        if call.payload.is_none() && !self.policy.takes_null {
            return Err(Failure::new(FailureKind::Permanent, "the payload is NULL, which only Kafka takes"));
        }
        let mut headers = self.headers.clone();
        call.headers.iter().for_each(|(name, value)| headers.add(name, value));
        self.in_time(self.transport.call(Call { headers, ..call })).await
    }

    async fn in_time<T>(&self, attempt: BoxFuture<'_, Result<T, Failure>>) -> Result<T, Failure> {
        tokio::time::timeout(self.policy.timeout, attempt).await.unwrap_or_else(|_| {
            self.transport.reset();
            Err(format!("no answer within {} ms", self.policy.timeout.as_millis()).into())
        })
    }
}

/// All targets, by tenant and name.
#[derive(Default)]
pub struct Targets(BTreeMap<(String, String), Arc<Target>>);

impl Targets {
    /// Checks the settings and reads the secrets. It does not connect.
    pub fn new(configs: &[TargetConfig], open_broker: OpenBroker) -> Result<Self, String> {
        let mut targets = BTreeMap::new();
        for config in configs {
            let wrong = |why| format!("[[target]] '{}': {why}", config.name);
            let key = (config.tenant.clone(), config.name.clone());
            if targets.insert(key, Arc::new(open(config, open_broker).map_err(wrong)?)).is_some() {
                return Err(wrong("another target has this name".to_owned()));
            }
        }
        Ok(Self(targets))
    }

    /// Takes the place of `old`. Calls that are under way still count towards an unchanged `max_concurrency`.
    pub fn replace(mut self, old: &mut Self) {
        for (key, new) in &mut self.0 {
            if let (Some(new), Some(old)) = (Arc::get_mut(new), old.0.get(key))
                && new.policy.max_concurrency == old.policy.max_concurrency
            {
                new.capacity = Arc::clone(&old.capacity);
            }
        }
        *old = self;
    }

    /// Tries to reach each target, and describes the results.
    #[dyn_future]
    pub async fn probe(&self) -> Vec<Result<String, String>> {
        join_all(self.0.iter().map(async |((_, name), target)| {
            match target.in_time(target.transport.probe()).await {
                Ok(()) => Ok(format!("target '{name}' is reachable")),
                Err(failure) => Err(format!("target '{name}' cannot be used now: {}", failure.why)),
            }
        }))
        .await
    }

    /// A tenant's target.
    pub fn find(&self, tenant: &str, name: &str) -> Result<Arc<Target>, String> {
        self.0.get(&(tenant.to_owned(), name.to_owned())).cloned().ok_or_else(|| {
            format!("unknown target '{name:.64}': add a [[target]] with this name to the coordinator's configuration")
        })
    }
}

/// Targets without a tenant, by name.
impl FromIterator<(String, Target)> for Targets {
    fn from_iter<I: IntoIterator<Item = (String, Target)>>(targets: I) -> Self {
        Self(targets.into_iter().map(|(name, target)| ((String::new(), name), Arc::new(target))).collect())
    }
}

/// Builds a target from its `[[target]]` section. It does not connect.
fn open(config: &TargetConfig, open_broker: OpenBroker) -> Result<Target, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if !(1..=64).contains(&config.name.len()) || !config.name.chars().all(plain) {
        return Err("name: use 1 to 64 letters, digits, '-', '_' and '.'".into());
    }
    let scheme = settings::scheme(config)?;
    let secret = settings::secret(config)?;
    let transport: Box<dyn Transport> = match scheme {
        settings::Scheme::Http => Box::new(http::Http::new(config, secret)?),
        settings::Scheme::Amqp => open_broker(BrokerKind::Amqp, config, secret)?,
        settings::Scheme::Kafka => open_broker(BrokerKind::Kafka, config, secret)?,
        settings::Scheme::RocketMq => open_broker(BrokerKind::RocketMq, config, secret)?,
    };
    Ok(Target::new(settings::policy(config)?, transport, settings::headers(config)?))
}

/// Fails unless the path stays below its target. Escapes, `;` and `\` are refused too, because some servers turn them
/// into `..` or `/`.
pub fn check_path(path: &str) -> Result<(), String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-._~:@,+=".contains(c);
    let below = |segment: &str| !segment.trim_matches('.').is_empty() && segment.chars().all(plain);
    let inner = path.strip_prefix('/').unwrap_or(path);
    if path.len() <= MAX_PATH && inner.strip_suffix('/').unwrap_or(inner).split('/').all(below) {
        return Ok(());
    }
    Err(format!(
        "'{path:.64}' is not a path below the target: use segments of letters, digits and -._~:@,+= such as /orders/confirm"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_below_its_target() {
        for path in ["confirm", "/confirm", "/orders/7/confirm/", "/v1.2/a:b"] {
            assert_eq!(check_path(path), Ok(()), "{path}");
        }
        let leaving = [
            "",
            "/",
            "..",
            "/a/../b",
            "//other",
            "http://other/",
            "/%2e%2e/",
            "/..;/",
            "/a\\b",
            "/a?b",
            "/a b",
        ];
        for path in leaving {
            assert!(check_path(path).is_err(), "{path}");
        }
    }
}
