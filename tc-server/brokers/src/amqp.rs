//! Publishes to a RabbitMQ exchange. A message counts as delivered once the broker has routed and confirmed it.
//!
//! A `Call` is one attempt to send a message of the outbox. Its `token` is the message's id, which stays the same in every
//! attempt, and its `key` is the optional ordering key.

use super::TOO_LARGE;
use atone_protocol::targets::FailureKind;
use atone_tc_server_targets::{Call, Failure, Receipt, TargetConfig, Transport};
use futures_util::future::BoxFuture;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::uri::AMQPUri;
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use std::sync::{Arc, PoisonError};
use tokio::sync::Mutex;

/// AMQP's delivery mode for messages that survive a restart of the broker.
const PERSISTENT: u8 = 2;

pub(super) struct Amqp {
    uri: AMQPUri,
    exchange: String,
    routing_key: Option<String>,
    connection: Mutex<Option<Arc<Connection>>>,
    /// The unused channels. A channel has one publication at a time, because a returned message does not say which one it was.
    idle: std::sync::Mutex<Vec<Channel>>,
}

impl Amqp {
    pub(super) fn new(config: &TargetConfig, password: Option<String>) -> Result<Self, String> {
        atone_protocol::tls::install_provider();
        // The parser's message would show the password.
        let mut uri: AMQPUri =
            config.url.parse().map_err(|_| "url: expected amqp://user:password@host:port/vhost")?;
        if let Some(password) = password {
            uri.authority.userinfo.password = password;
        }

        // The parser replaces an IPv6 address with `localhost`, so the address is taken from the URL itself.
        let server = config.url.split(['/', '?']).nth(2).and_then(|authority| authority.rsplit('@').next());
        if let Some((address, _)) = server.and_then(|server| server.strip_prefix('[')?.split_once(']')) {
            address.clone_into(&mut uri.authority.host);
        }
        let exchange = config
            .exchange
            .clone()
            .ok_or("exchange: required for an amqp:// URL; \"\" is the default exchange")?;
        if exchange.len().max(config.routing_key.as_ref().map_or(0, String::len)) > 255 {
            return Err("exchange and routing_key: at most 255 bytes".into());
        }
        let routing_key = config.routing_key.clone();
        Ok(Self { uri, exchange, routing_key, connection: Mutex::default(), idle: Default::default() })
    }

    /// An idle channel, or a new one with publisher confirms. It connects if there is no working connection.
    async fn channel(&self) -> lapin::Result<Channel> {
        {
            let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
            idle.retain(|channel| channel.status().connected());
            if let Some(channel) = idle.pop() {
                return Ok(channel);
            }
        }
        let mut current = self.connection.lock().await;
        let connection = match current.as_ref().filter(|connection| connection.status().connected()) {
            Some(connection) => Arc::clone(connection),
            None => {
                let connecting = Connection::connect_uri(self.uri.clone(), ConnectionProperties::default());
                Arc::clone(current.insert(Arc::new(connecting.await?)))
            }
        };
        drop(current);
        let channel = connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(channel)
    }

    async fn publish(&self, call: Call) -> lapin::Result<Confirmation> {
        let channel = self.channel().await?;
        let mut headers = FieldTable::default();
        for (name, value) in call.headers.iter().chain([("Atone-Key", call.key.as_str())]) {
            headers.insert(name.into(), AMQPValue::LongString(value.into()));
        }
        let properties = BasicProperties::default()
            .with_message_id(call.token.as_str().into())
            .with_content_type(call.content_type().into())
            .with_delivery_mode(PERSISTENT)
            .with_headers(headers);
        let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
        let exchange = self.exchange.as_str();
        let key = self.routing_key.as_deref().unwrap_or(&call.key);
        let sent = channel.basic_publish(exchange.into(), key.into(), options, call.body(), properties);
        let confirmation = sent.await?.await?;
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(channel);
        Ok(confirmation)
    }
}

impl Transport for Amqp {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Receipt, Failure>> {
        Box::pin(async move {
            let why = match self.publish(call).await {
                Ok(Confirmation::Ack(None)) => return Ok(Receipt::Confirmed),
                // With `mandatory`, the broker returns a message that it cannot route, and still acknowledges it.
                Ok(Confirmation::Ack(Some(_))) => {
                    "no queue is bound to the exchange for this routing key".to_owned()
                }
                Ok(Confirmation::Nack(_) | Confirmation::NotRequested) => {
                    "the broker did not accept the message".to_owned()
                }
                // A message that is too large fails in every attempt. Only the error's text shows that, because RabbitMQ uses the
                // same code for any failed precondition.
                Err(error) if error.to_string().contains("is larger than") => {
                    return Err(Failure::new(FailureKind::Permanent, format!("{TOO_LARGE}: {error}")));
                }
                Err(error) => error.to_string(),
            };
            Err(why.into())
        })
    }

    // A broker has no paths below its URL, so it takes only messages, and no calls for TCC branches or saga steps.
    fn has_paths(&self) -> bool {
        false
    }

    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { self.channel().await.map(drop).map_err(|error| error.to_string().into()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ip_address_stays_the_host() {
        for (server, host) in
            [("u:p@[::1]:5673/%2f", "::1"), ("[::1]", "::1"), ("127.0.0.2/%2f", "127.0.0.2")]
        {
            let config =
                toml::from_str(&format!("name = 'a'\nexchange = ''\nurl = 'amqp://{server}'")).unwrap();
            assert_eq!(Amqp::new(&config, None).unwrap().uri.authority.host, host);
        }
    }
}
