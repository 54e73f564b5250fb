//! The services and brokers that the coordinator may call. A client names a target and a path below it, never a URL.

mod amqp;
mod http;

use crate::config::TargetConfig;
use atone_protocol::targets::Policy;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const MAX_TIMEOUT_MS: u64 = 60_000;
const MAX_PATH: usize = 1_024;

/// One attempt to reach a target.
#[derive(Debug, Clone)]
pub struct Call {
    /// The path below the target's URL. Empty for a message.
    pub path: String,
    /// The barrier token, which is the id of a message.
    pub token: String,
    /// The key of a message.
    pub key: String,
    /// The body.
    pub payload: Arc<str>,
}

impl Call {
    fn content_type(&self) -> &'static str {
        match serde_json::from_str::<serde::de::IgnoredAny>(&self.payload) {
            Ok(_) => "application/json",
            Err(_) => "text/plain; charset=utf-8",
        }
    }
}

/// Why a call failed.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The reason, for display.
    pub why: String,
    /// The service answered 409. After a saga's action, this is final.
    pub declined: bool,
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self { why, declined: false }
    }
}

/// A way to reach a target.
pub trait Transport: Send + Sync {
    /// Makes one attempt.
    fn call(&self, call: Call) -> BoxFuture<'_, Result<(), Failure>>;

    /// Whether it can run a TCC branch or a saga step. A broker cannot, because it does not answer for the service.
    fn has_paths(&self) -> bool;
}

/// A configured target.
pub struct Target {
    /// The limits for its calls.
    pub policy: Policy,
    /// How it is reached.
    pub transport: Box<dyn Transport>,
}

impl Target {
    /// Makes one attempt, within the target's timeout.
    pub async fn call(&self, call: Call) -> Result<(), Failure> {
        let answer = tokio::time::timeout(self.policy.timeout, self.transport.call(call)).await;
        answer.unwrap_or_else(|_| {
            Err(format!("no answer within {} ms", self.policy.timeout.as_millis()).into())
        })
    }
}

/// All targets, by tenant and name.
#[derive(Default)]
pub struct Targets(BTreeMap<(String, String), Target>);

impl Targets {
    /// Checks the settings and reads the secrets. It does not connect.
    pub fn new(configs: &[TargetConfig]) -> Result<Self, String> {
        let mut targets = BTreeMap::new();
        for config in configs {
            let wrong = |why| format!("[[target]] '{}': {why}", config.name);
            let key = (config.tenant.clone(), config.name.clone());
            if targets.insert(key, open(config).map_err(wrong)?).is_some() {
                return Err(wrong("another target has this name".to_owned()));
            }
        }
        Ok(Self(targets))
    }

    /// A tenant's target.
    pub fn find(&self, tenant: &str, name: &str) -> Result<&Target, String> {
        self.0.get(&(tenant.to_owned(), name.to_owned())).ok_or_else(|| {
            format!("unknown target '{name:.64}': add a [[target]] with this name to the coordinator's configuration")
        })
    }
}

/// Targets without a tenant, by name.
impl FromIterator<(String, Target)> for Targets {
    fn from_iter<I: IntoIterator<Item = (String, Target)>>(targets: I) -> Self {
        Self(targets.into_iter().map(|(name, target)| ((String::new(), name), target)).collect())
    }
}

fn open(config: &TargetConfig) -> Result<Target, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if !(1..=64).contains(&config.name.len()) || !config.name.chars().all(plain) {
        return Err("name: use 1 to 64 letters, digits, '-', '_' and '.'".into());
    }
    if config.max_attempts == Some(0) {
        return Err("max_attempts: must be at least 1; leave it out to retry without a limit".into());
    }
    if !(1..=MAX_TIMEOUT_MS).contains(&config.timeout_ms) {
        return Err(format!("timeout_ms: must be 1 to {MAX_TIMEOUT_MS}"));
    }
    let secret = match (&config.secret_file, &config.secret_env) {
        (None, None) => None,
        (Some(file), None) => {
            Some(std::fs::read_to_string(file).map_err(|e| format!("secret_file {}: {e}", file.display()))?)
        }
        (None, Some(name)) => Some(std::env::var(name).map_err(|e| format!("secret_env {name}: {e}"))?),
        (Some(_), Some(_)) => return Err("give secret_file or secret_env, not both".into()),
    };
    let secret = secret.as_deref().map(str::trim);
    if secret == Some("") {
        return Err("the secret is empty".into());
    }
    let timeout = Duration::from_millis(config.timeout_ms);
    let transport: Box<dyn Transport> = match config.url.split_once("://") {
        Some(("http" | "https", _)) => Box::new(http::Http::new(config, secret, timeout)?),
        Some(("amqp" | "amqps", _)) => Box::new(amqp::Amqp::new(config, secret)?),
        _ => return Err("url: must start with http://, https://, amqp:// or amqps://".into()),
    };
    Ok(Target { policy: Policy { max_attempts: config.max_attempts, timeout }, transport })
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

    #[test]
    fn a_wrong_setting_is_named() {
        for (settings, key) in [
            ("url = 'ftp://127.0.0.1'", "url"),
            ("url = 'http://127.0.0.1/?a=b'", "url"),
            ("url = 'http://127.0.0.1'\nmax_attempts = 0", "max_attempts"),
            ("url = 'http://127.0.0.1'\nexchange = 'x'", "exchange"),
            ("url = 'amqp://127.0.0.1'", "exchange"),
        ] {
            let config = toml::from_str(&format!("name = 'a'\n{settings}")).unwrap();
            let error = Targets::new(&[config]).err().unwrap();
            assert!(error.starts_with(&format!("[[target]] 'a': {key}")), "{error}");
        }
    }
}
