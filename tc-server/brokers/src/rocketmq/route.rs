//! A topic's brokers and queues, and the choice of a queue for a message.
//!
//! RocketMQ's *name servers* tell which brokers have the topic. A broker's name stands for one *master* and its replicas, and
//! only the master takes messages.
//!
//! The coordinator publishes the messages of committed transactions to RocketMQ. A `Call` is one attempt to send one. Messages
//! with the same *key* must stay in order, so they go to the same queue. `partition_of` chooses a queue by a hash of the key, or
//! of the message's id if it has no key.

use crate::destination::partition_of;
use atone_tc_server_targets::Call;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The bit of a queue's permissions that allows writes.
const WRITABLE: u8 = 2;
/// The id of the master among the brokers of one name.
const MASTER: &str = "0";
/// How long messages without a key avoid a broker that has failed. Name servers list a silent broker for two minutes.
const AVOIDANCE: Duration = Duration::from_secs(30);

/// The topic's queues. A broker that has disappeared keeps its place, because its keys must not move to other queues.
#[derive(Default)]
pub(crate) struct Route {
    /// By name.
    brokers: BTreeMap<String, Broker>,
    /// When the name servers were last asked. `None` makes the next message ask them again.
    pub loaded: Option<Instant>,
}

#[derive(Default)]
struct Broker {
    /// The master's address.
    master: String,
    writable_queues: u16,
    /// Whether the last answer of a name server has named this broker's master.
    is_listed: bool,
    /// When its last message failed, if it did.
    failed_at: Option<Instant>,
}

/// A name server's answer.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RouteData {
    broker_datas: Vec<BrokerData>,
    queue_datas: Vec<QueueData>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BrokerData {
    broker_name: String,
    /// The addresses of the master and its replicas, by their ids.
    broker_addrs: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct QueueData {
    broker_name: String,
    write_queue_nums: u16,
    perm: u8,
}

impl RouteData {
    pub(crate) fn read(body: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(&quote_numeric_keys(body))
    }
}

/// Puts quotes around numeric keys. Name servers before 4.9.4 write `{0:"host:port"}`, which is not JSON.
fn quote_numeric_keys(mut rest: &[u8]) -> Vec<u8> {
    let mut json = Vec::new();
    let mut in_string = false;
    while let [first, ..] = rest {
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit() || **byte == b'-').count();

        // A token is an escape with the byte after it, a number, or any other single byte. A number before a colon is a key.
        let length = if *first == b'\\' { rest.len().min(2) } else { digits.max(1) };
        let (token, after) = rest.split_at(length);
        let is_key = !in_string && digits > 0 && after.trim_ascii_start().starts_with(b":");
        if is_key {
            json.extend([b"\"", token, b"\""].concat());
        } else {
            json.extend(token);
        }
        if *first == b'"' {
            in_string = !in_string;
        }
        rest = after;
    }
    json
}

impl Route {
    /// Applies a name server's answer. A broker that it no longer lists keeps its queues, and is only marked.
    pub(crate) fn update(&mut self, data: RouteData) {
        self.brokers.values_mut().for_each(|broker| broker.is_listed = false);
        for queues in data.queue_datas {
            let listed = data.broker_datas.iter().find(|broker| broker.broker_name == queues.broker_name);
            let Some(master) = listed.and_then(|broker| broker.broker_addrs.get(MASTER)) else { continue };
            let broker = self.brokers.entry(queues.broker_name).or_default();
            broker.writable_queues = if queues.perm & WRITABLE == 0 { 0 } else { queues.write_queue_nums };
            broker.master = master.clone();
            broker.is_listed = true;
        }
    }

    /// Records how a message to the broker at this address has ended.
    pub(crate) fn record(&mut self, address: &str, has_failed: bool) {
        for broker in self.brokers.values_mut().filter(|broker| broker.master == address) {
            broker.failed_at = has_failed.then(Instant::now);
        }
    }

    /// The broker's address and the queue for a message. One without a key has no order to keep, so it prefers a healthy broker.
    pub(crate) fn queue(&self, call: &Call) -> Option<(String, u16)> {
        let among = |is_eligible: fn(&Broker) -> bool| {
            let brokers = self.brokers.values().filter(|broker| is_eligible(broker));
            let mut queues =
                brokers.flat_map(|broker| (0..broker.writable_queues).map(move |queue| (broker, queue)));
            let index = partition_of(call, queues.clone().count().max(1));
            queues.nth(index).map(|(broker, queue)| (broker.master.clone(), queue))
        };

        // A key always selects from all queues, even those of a failed broker. Otherwise its messages could overtake each other.
        if !call.key.is_empty() {
            return among(|_| true);
        }
        among(|broker| broker.is_listed && broker.failed_at.is_none_or(|at| at.elapsed() > AVOIDANCE))
            .or_else(|| self.least_recently_failed(call))
    }

    /// Gives the brokers turns while none is healthy, so that the first to recover is found.
    fn least_recently_failed(&self, call: &Call) -> Option<(String, u16)> {
        let writable = self.brokers.values().filter(|broker| broker.writable_queues > 0);

        // Listed brokers come first, and among them the one whose failure is the oldest.
        let broker = writable.min_by_key(|broker| (!broker.is_listed, broker.failed_at))?;
        Some((broker.master.clone(), partition_of(call, broker.writable_queues.into()) as u16))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn data(names: &[&str]) -> RouteData {
        RouteData {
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
        }
    }

    #[test]
    fn a_key_keeps_its_queue_while_a_broker_is_down() {
        let queues = |route: &Route| {
            Vec::from_iter(
                (0..20).map(|key| route.queue(&Call { key: key.to_string(), ..Call::default() }).unwrap()),
            )
        };
        let mut route = Route::default();
        route.update(data(&["a", "b"]));
        let before = queues(&route);
        route.record("a", true);
        route.update(data(&["b"]));
        assert_eq!(queues(&route), before);
    }

    #[test]
    fn a_message_without_a_key_prefers_a_healthy_broker() {
        let used = |route: &Route| {
            let broker = |id: u8| route.queue(&Call { token: id.to_string(), ..Call::default() }).unwrap().0;
            String::from_iter(BTreeSet::from_iter((0..40).map(broker)))
        };
        let mut route = Route::default();
        route.update(data(&["a", "b", "c"]));
        assert_eq!(used(&route), "abc");
        route.record("a", true);
        route.update(data(&["a", "b"]));
        assert_eq!(used(&route), "b");
        route.record("b", true);
        assert_eq!(used(&route), "a");
        ["a", "b"].iter().for_each(|broker| route.record(broker, false));
        assert_eq!(used(&route), "ab");
    }

    #[test]
    fn only_numbers_that_are_keys_are_quoted() {
        let quoted = quote_numeric_keys(br#"{"a":{0:"h:1",-1 :"\",2:\\",12:3},"b":[4,5]}"#);
        assert_eq!(quoted, br#"{"a":{"0":"h:1","-1" :"\",2:\\","12":3},"b":[4,5]}"#);
    }
}
