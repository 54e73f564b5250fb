//! Sends to a RocketMQ topic. A message counts as delivered once the broker has stored it.
//!
//! The name servers give the topic's *route*: its brokers and their queues. Messages with the same key go to the same queue.
//!
//! Applications publish messages in their transactions, and those wait in a table, the *outbox*. A `Call` is one attempt to send
//! such a message. Its `token` is the message's id, which stays the same in every attempt, and its `key` is the optional ordering
//! key.

mod remoting;
mod route;

use super::TOO_LARGE;
use super::destination::Destination;
use atone_protocol::targets::FailureKind;
use atone_protocol::wall_clock::wall_ms;
use atone_tc_server_targets::{Call, Failure, Receipt, TargetConfig, Transport};
use futures_util::future::{BoxFuture, select_ok};
use remoting::{Remoting, Response};
use route::{Route, RouteData};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The request codes of *remoting*, which is RocketMQ's wire protocol.
const SEND_MESSAGE: i32 = 10;
const GET_ROUTE: i32 = 105;
/// Its response codes.
const SUCCESS: i32 = 0;
const FLUSH_DISK_TIMEOUT: i32 = 10;
const SLAVE_NOT_AVAILABLE: i32 = 11;
const FLUSH_SLAVE_TIMEOUT: i32 = 12;
const MESSAGE_ILLEGAL: i32 = 13;
const TOPIC_NOT_EXIST: i32 = 17;
/// How long a route is used, as by the Java client.
const ROUTE_TTL: Duration = Duration::from_secs(30);

pub(super) struct RocketMq {
    /// The name servers, the login and the topic.
    destination: Destination,
    remoting: Remoting,
    route: Mutex<Route>,
}

/// A message on its way to a broker. When it is dropped, it records in the route whether the broker has failed. `has_failed`
/// starts as true, so a timeout, which drops the attempt, counts as a failure too.
struct Attempt<'a> {
    target: &'a RocketMq,
    broker: &'a str,
    has_failed: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.target.route().record(self.broker, self.has_failed);
    }
}

impl RocketMq {
    pub(super) fn new(config: &TargetConfig, secret: Option<String>) -> Result<Self, String> {
        let destination = Destination::new(config, secret)?;
        Ok(Self { remoting: Remoting::new(destination.login.clone()), destination, route: Mutex::default() })
    }

    fn route(&self) -> MutexGuard<'_, Route> {
        self.route.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn query_route(&self, server: &str) -> Result<RouteData, String> {
        let topic = self.destination.topic.as_str();
        let response = self
            .remoting
            .request(server, GET_ROUTE, &[("topic", topic), ("acceptStandardJsonOnly", "true")], &[])
            .await?;
        match response.code {
            SUCCESS => RouteData::read(&response.body)
                .map_err(|error| format!("{server}: unreadable route: {error}")),
            TOPIC_NOT_EXIST => Err(format!("no running broker has the topic {topic}")),
            _ => Err(describe(&response)),
        }
    }

    /// Chooses the queue, and returns its broker's address and its number. The last route stays in use while no name server
    /// answers.
    async fn queue(&self, call: &Call) -> Result<(String, u16), String> {
        let mut why = format!("topic {} has no writable queue", self.destination.topic);
        if self.route().loaded.is_none_or(|loaded| loaded.elapsed() > ROUTE_TTL) {
            let queries: Vec<_> =
                self.destination.servers.iter().map(|server| Box::pin(self.query_route(server))).collect();
            match select_ok(queries).await {
                Ok((data, _)) => self.route().update(data),
                Err(error) => why = error,
            }
            self.route().loaded = Some(Instant::now());
        }
        self.route().queue(call).ok_or(why)
    }

    async fn send(&self, call: Call) -> Result<Receipt, Failure> {
        let (broker, queue) = self.queue(&call).await?;

        // `TBW102` and 4 are the Java client's defaults: the template and the number of queues for a topic that a broker creates
        // on its first use. Neither `sysFlag` nor `flag` has an option set.
        let fields = [
            ("producerGroup", "atone"),
            ("topic", &self.destination.topic),
            ("defaultTopic", "TBW102"),
            ("defaultTopicQueueNums", "4"),
            ("queueId", &queue.to_string()),
            ("sysFlag", "0"),
            ("bornTimestamp", &wall_ms().to_string()),
            ("flag", "0"),
            ("properties", &properties(&call)),
        ];
        let mut attempt = Attempt { target: self, broker: &broker, has_failed: true };
        let response = self.remoting.request(&broker, SEND_MESSAGE, &fields, call.body()).await?;
        let outcome = match response.code {
            SUCCESS => Ok(Receipt::Confirmed),
            // The broker has stored the message, but its disk or its replica has not confirmed that. Consumers get the message,
            // so another attempt would only add a copy.
            FLUSH_DISK_TIMEOUT | SLAVE_NOT_AVAILABLE | FLUSH_SLAVE_TIMEOUT => Ok(Receipt::Unconfirmed),
            MESSAGE_ILLEGAL => Err(Failure::new(
                FailureKind::Permanent,
                format!("{TOO_LARGE}, or invalid: {}", describe(&response)),
            )),
            _ => return Err(describe(&response).into()),
        };
        attempt.has_failed = false;
        outcome
    }
}

/// The message's properties as one string. The byte 0x01 ends a name, and 0x02 ends a value. Of two properties with one name, the
/// last counts.
fn properties(call: &Call) -> String {
    let key = call.key.replace(['\u{1}', '\u{2}'], "\u{fffd}");

    // RocketMQ indexes a message by `KEYS`, and takes `UNIQ_KEY` as its id. `WAIT` has the broker answer only once it has stored
    // the message. These come last, so no header can override one that has a value.
    let own = [("KEYS", key.as_str()), ("UNIQ_KEY", &call.token), ("WAIT", "true")];
    let all = call.headers.iter().chain(own).filter(|(_, value)| !value.is_empty());
    all.flat_map(|(name, value)| [name, "\u{1}", value, "\u{2}"]).collect()
}

fn describe(Response { code, remark, .. }: &Response) -> String {
    format!(
        "RocketMQ answered {code}: {:.200}",
        remark.as_deref().and_then(|remark| remark.lines().next()).unwrap_or_default()
    )
}

impl Transport for RocketMq {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Receipt, Failure>> {
        // After a failure, the next attempt loads the route again.
        Box::pin(async { self.send(call).await.inspect_err(|_| self.route().loaded = None) })
    }

    // A call can name a path only on an HTTP service. So a broker cannot run the branches that need one (TCC branches and saga
    // steps).
    fn has_paths(&self) -> bool {
        false
    }

    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async {
            let (broker, _) = self.queue(&Call::default()).await?;
            tokio::net::TcpStream::connect(&broker)
                .await
                .map(drop)
                .map_err(|error| format!("{broker}: {error}").into())
        })
    }

    fn reset(&self) {
        self.remoting.disconnect();
        self.route().loaded = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_cannot_add_a_property() {
        let call = Call { key: "k\u{2}DELAY\u{1}3".into(), token: "id".into(), ..Call::default() };
        assert_eq!(properties(&call).matches('\u{2}').count(), 3);
    }
}
