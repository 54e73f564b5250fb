//! The clients with which the coordinator sends messages to RabbitMQ, Kafka and RocketMQ.
//!
//! Their libraries take long to compile. So only the coordinator's top crate, `atone-tc-server`, depends on this one, by its
//! default feature `brokers`. `cargo demo` turns that feature off. All other crates are the same either way, and need no second
//! build.

mod amqp;
mod destination;
mod kafka;
mod rocketmq;

use atone_tc_server_targets::{BrokerKind, TargetConfig, Transport};

const TOO_LARGE: &str = "the message is too large for the broker";

/// Checks the settings of a broker's target, and makes its client. It does not connect.
pub fn open(
    kind: BrokerKind,
    config: &TargetConfig,
    secret: Option<String>,
) -> Result<Box<dyn Transport>, String> {
    Ok(match kind {
        BrokerKind::Amqp => Box::new(amqp::Amqp::new(config, secret)?),
        BrokerKind::Kafka => Box::new(kafka::Kafka::new(config, secret)?),
        BrokerKind::RocketMq => Box::new(rocketmq::RocketMq::new(config, secret)?),
    })
}

#[cfg(test)]
mod tests {
    use atone_tc_server_targets::Targets;

    #[test]
    fn a_wrong_setting_is_named() {
        for (settings, key) in [
            ("url = 'ftp://127.0.0.1'", "url"),
            ("url = 'http://127.0.0.1/?a=b'", "url"),
            ("url = 'http://127.0.0.1'\nmax_attempts = 0", "max_attempts"),
            ("url = 'http://127.0.0.1'\nexchange = 'x'", "exchange"),
            ("url = 'amqp://127.0.0.1'", "exchange"),
            ("url = 'http://127.0.0.1'\nmax_concurrency = 0", "max_concurrency"),
            ("url = 'http://127.0.0.1'\nretry_initial_ms = 9\nretry_max_ms = 8", "retry_max_ms"),
            ("url = 'http://127.0.0.1'\nheaders = 'sesame'", "headers"),
            ("url = 'http://127.0.0.1'\nheaders.Host = 'sesame'", "headers"),
            ("url = 'http://127.0.0.1'\nheaders.A.env = 'ATONE_UNSET'", "headers"),
            ("url = 'http://127.0.0.1'\ntopic = 't'", "topic"),
            ("url = 'kafka://127.0.0.1:1'", "topic"),
            ("url = 'kafka://u:sesame@127.0.0.1:1/t'\ntopic = 't'", "url"),
            ("url = 'kafka://u:sesame@127.0.0.1:1'\ntopic = 't'", "sasl"),
            ("url = 'kafka://127.0.0.1:1'\ntopic = 't'\nca_file = 'ca'", "ca_file"),
            ("url = 'rocketmq://key@127.0.0.1:1'\ntopic = 't'", "url"),
        ] {
            let config = toml::from_str(&format!("name = 'a'\n{settings}")).unwrap();
            let error = Targets::new(&[config], super::open).err().unwrap();
            assert!(error.starts_with(&format!("[[target]] 'a': {key}")), "{error}");
            assert!(!error.contains("sesame"), "{error}");
        }
    }
}
