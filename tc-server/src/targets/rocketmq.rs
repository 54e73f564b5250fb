//! Sends to a RocketMQ topic. A message counts as delivered once the broker has stored it, as durably as it is configured to.

mod remoting;

use super::settings::Destination;
use super::{Call, Failure, TOO_LARGE, Transport};
use crate::clock::wall_ms;
use crate::config::TargetConfig;
use atone_protocol::targets::FailureKind;
use futures_util::future::{BoxFuture, select_ok};
use remoting::{Remoting, Response};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const SEND_MESSAGE: i32 = 10;
const GET_ROUTE: i32 = 105;
const SUCCESS: i32 = 0;
const MESSAGE_ILLEGAL: i32 = 13;
const TOPIC_NOT_EXIST: i32 = 17;
/// The bit of a queue's permissions that allows writes.
const WRITABLE: u8 = 2;
/// The id of the master among the brokers of one name.
const MASTER: &str = "0";
/// How long a route is used, as by the Java client.
const ROUTE_TTL: Duration = Duration::from_secs(30);

pub(super) struct RocketMq {
    destination: Destination,
    remoting: Remoting,
    route: Mutex<Route>,
}

/// The topic's queues. A broker that has disappeared keeps its place, because its keys must not move to other queues.
#[derive(Default)]
struct Route {
    /// The master's address and the number of writable queues, by broker name.
    brokers: BTreeMap<String, (String, u16)>,
    loaded: Option<Instant>,
}

/// A name server's answer.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RouteData {
    broker_datas: Vec<BrokerData>,
    queue_datas: Vec<QueueData>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BrokerData {
    broker_name: String,
    broker_addrs: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct QueueData {
    broker_name: String,
    write_queue_nums: u16,
    perm: u8,
}

impl Route {
    fn update(&mut self, data: RouteData) {
        for queues in data.queue_datas {
            let broker = data.broker_datas.iter().find(|broker| broker.broker_name == queues.broker_name);
            let Some(master) = broker.and_then(|broker| broker.broker_addrs.get(MASTER)) else { continue };
            let count = if queues.perm & WRITABLE == 0 { 0 } else { queues.write_queue_nums };
            self.brokers.insert(queues.broker_name, (master.clone(), count));
        }
    }

    /// The broker's address and the queue for a message.
    fn queue(&self, call: &Call) -> Option<(String, u16)> {
        let mut queues =
            self.brokers.values().flat_map(|(address, count)| (0..*count).map(move |queue| (address, queue)));
        let index = call.partition(queues.clone().count().max(1));
        queues.nth(index).map(|(address, queue)| (address.clone(), queue))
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
            SUCCESS => serde_json::from_slice(&response.body)
                .map_err(|error| format!("{server}: unreadable route: {error}")),
            TOPIC_NOT_EXIST => Err(format!("no running broker has the topic {topic}")),
            _ => Err(describe(&response)),
        }
    }

    /// Chooses the queue. The last route stays in use while no name server answers.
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

    async fn send(&self, call: Call) -> Result<(), Failure> {
        let (broker, queue) = self.queue(&call).await?;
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
        let response = self.remoting.request(&broker, SEND_MESSAGE, &fields, call.payload.as_bytes()).await?;
        match response.code {
            SUCCESS => Ok(()),
            MESSAGE_ILLEGAL => Err(Failure::new(
                FailureKind::Permanent,
                format!("{TOO_LARGE}, or invalid: {}", describe(&response)),
            )),
            _ => Err(describe(&response).into()),
        }
    }
}

/// The bytes 1 and 2 end a name and a value. Of two properties with one name, the last counts.
fn properties(call: &Call) -> String {
    let key = call.key.replace(['\u{1}', '\u{2}'], "\u{fffd}");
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
    fn call(&self, call: Call) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { self.send(call).await.inspect_err(|_| self.route().loaded = None) })
    }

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
    fn a_key_keeps_its_queue_while_a_broker_is_down() {
        let data = |names: &[&str]| RouteData {
            broker_datas: names
                .iter()
                .map(|&name| BrokerData {
                    broker_name: name.into(),
                    broker_addrs: [(MASTER.into(), name.into())].into(),
                })
                .collect(),
            queue_datas: names
                .iter()
                .map(|&name| QueueData { broker_name: name.into(), write_queue_nums: 4, perm: 6 })
                .collect(),
        };
        let queues = |route: &Route| {
            Vec::from_iter(
                (0..20).map(|key| route.queue(&Call { key: key.to_string(), ..Call::default() }).unwrap()),
            )
        };
        let mut route = Route::default();
        route.update(data(&["a", "b"]));
        let before = queues(&route);
        route.update(data(&["b"]));
        assert_eq!(queues(&route), before);
    }

    #[test]
    fn a_key_cannot_add_a_property() {
        let call = Call { key: "k\u{2}DELAY\u{1}3".into(), token: "id".into(), ..Call::default() };
        assert_eq!(properties(&call).matches('\u{2}').count(), 3);
    }
}
