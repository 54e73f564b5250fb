//! Produces to a Kafka topic. A message counts as delivered once all in-sync replicas have it (`acks=all`).
//!
//! The messages come from the *outbox*, a table in which applications store them until they are delivered. The outbox decides
//! when to try again, so one attempt must send its record only once. This module therefore uses libraries for the protocol and
//! for SASL, but not a whole client: rskafka sends a record again whenever a broker applies a quota, and librdkafka needs a long
//! C build.
//!
//! A `Call` is one attempt to send a message of the outbox. Its `token` is the message's id, which stays the same in every
//! attempt, and its `key` is the optional ordering key. To send it, `Kafka` looks up the partitions' leaders, chooses the
//! partition by the key, and passes the record to the leader's `Broker`. `Producers` supplies the producer id and sequence number
//! with which a broker drops a repeated record.

mod broker;
mod connection;
mod messages;
mod producers;
mod sasl;

use super::TOO_LARGE;
use super::destination::{Destination, partition_of};
use atone_protocol::targets::FailureKind;
use atone_protocol::wall_clock::wall_ms;
use atone_tc_server_targets::{Call, Failure, Receipt, TargetConfig, Transport, settings};
use broker::Broker;
use connection::Connector;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kafka_protocol::ResponseError;
use messages::{Metadata, Produced, Record};
use producers::Producers;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;

/// How long the partitions' leaders are used. It equals Java's `metadata.max.age.ms`.
const MAX_AGE: Duration = Duration::from_secs(300);
/// How long a failure to find them is the answer to further calls.
const FAILURE_AGE: Duration = Duration::from_millis(100);
/// The longest wait for a bootstrap server before the next one is tried too.
const MAX_STAGGER: Duration = Duration::from_millis(250);

pub(super) struct Kafka {
    /// The bootstrap servers, from the URL.
    servers: Vec<String>,
    /// The cluster's other brokers, as of the last metadata. They are asked if no bootstrap server answers.
    learned: Mutex<Vec<String>>,
    producers: Producers,
    topic: String,
    connector: Connector,
    /// How long a query for metadata waits for one server before it asks the next one too.
    stagger: Duration,
    /// The current lookup of the partitions' leaders. It is replaced when it is too old, or when a send has failed.
    leaders: Mutex<Arc<Lookup>>,
    /// The connections to each leader, by address. They outlive a lookup, because a pause that a broker's quota has demanded must
    /// too.
    brokers: Mutex<BTreeMap<String, Arc<Broker>>>,
}

/// The address of each partition's leader, if it has one.
type Leaders = Vec<Option<String>>;

/// One query for the leaders, which concurrent calls share, and when it ended.
type Lookup = OnceCell<(Result<Leaders, String>, Instant)>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Kafka {
    pub(super) fn new(config: &TargetConfig, secret: Option<String>) -> Result<Self, String> {
        let Destination { servers, login, topic } = Destination::new(config, secret)?;
        let login = sasl::Login::new(config.sasl.as_deref(), login)?;
        let tls = settings::uses_tls(config).then(|| settings::tls(config)).transpose()?;
        let connector = Connector { tls: tls.map(|tls| TlsConnector::from(Arc::new(tls))), login };

        // All bootstrap servers are asked within the first half of an attempt's timeout, so the last one has at least half of it.
        let stagger = MAX_STAGGER.min(settings::policy(config)?.timeout / 2 / servers.len() as u32);
        Ok(Self {
            servers,
            learned: Mutex::default(),
            producers: Producers::default(),
            topic,
            connector,
            stagger,
            leaders: Mutex::default(),
            brokers: Mutex::default(),
        })
    }

    /// The first answer of any known broker. With `create`, a broker with `auto.create.topics.enable` creates the topic.
    async fn query_metadata(&self, create: bool) -> Result<Metadata, String> {
        let query = async |server: &str| {
            let metadata =
                async { self.connector.connect(server).await?.metadata(&self.topic, create).await };
            metadata.await.map_err(|error| format!("{server}: {error}"))
        };

        // Start at a random bootstrap server. Each failure, and each `stagger` without an answer, adds a query to the next
        // server.
        let (earlier, later) = self.servers.split_at(rand::random_range(0..self.servers.len()));
        let learned = lock(&self.learned).clone();
        let mut untried = later.iter().chain(earlier).chain(&learned);
        let mut queries = FuturesUnordered::new();
        let mut why = String::new();
        loop {
            queries.extend(untried.next().map(|server| query(server)));
            match tokio::time::timeout(self.stagger, queries.next()).await {
                Ok(Some(Ok(metadata))) => return Ok(metadata),
                Ok(Some(Err(error))) => why = error,
                Ok(None) => return Err(why),
                Err(_still_silent) => {}
            }
        }
    }

    /// Queries the metadata for the partitions' leaders, and remembers the cluster's other brokers.
    async fn find_leaders(&self, create: bool) -> Result<Leaders, String> {
        let Metadata { error, leaders, mut brokers } = self.query_metadata(create).await?;
        if !brokers.is_empty() {
            brokers.retain(|broker| !self.servers.contains(broker));
            *lock(&self.learned) = brokers;
        }
        match error {
            _ if !leaders.is_empty() => Ok(leaders),
            None | Some(ResponseError::UnknownTopicOrPartition | ResponseError::TopicAuthorizationFailed) => {
                Err(format!("topic {} does not exist, or this user may not see it", self.topic))
            }
            Some(error) => Err(format!("Kafka answered {error} for topic {}", self.topic)),
        }
    }

    /// The current lookup of the leaders, or a new one if its result is too old.
    fn lookup(&self) -> Arc<Lookup> {
        let mut lookup = lock(&self.leaders);
        if lookup.get().is_some_and(|(result, since)| {
            since.elapsed() > if result.is_ok() { MAX_AGE } else { FAILURE_AGE }
        }) {
            *lookup = Arc::default();
        }
        Arc::clone(&lookup)
    }

    /// Makes the next call start a new lookup, unless another call has done so.
    fn forget(&self, stale: &Arc<Lookup>) {
        let mut lookup = lock(&self.leaders);
        if Arc::ptr_eq(&lookup, stale) {
            *lookup = Arc::default();
        }
    }

    /// Runs a lookup, and drops the connections to brokers that no longer lead a partition.
    async fn refresh(&self) -> (Result<Leaders, String>, Instant) {
        let found = self.find_leaders(true).await;
        if let Ok(leaders) = &found {
            lock(&self.brokers).retain(|address, _| leaders.iter().flatten().any(|leader| leader == address));
        }
        (found, Instant::now())
    }

    async fn produce(&self, call: Call) -> Result<Receipt, Failure> {
        let lookup = self.lookup();
        let (leaders, _) = lookup.get_or_init(|| self.refresh()).await;
        let sent = self.send(leaders.as_ref().map_err(String::clone)?, &call).await;
        if sent.as_ref().is_err_and(|failure| failure.kind == FailureKind::Failed) {
            // The partition may have another leader. The other kinds of failure, a quota or an invalid record, do not suggest
            // that.
            self.forget(&lookup);
        }
        sent
    }

    async fn send(&self, leaders: &Leaders, call: &Call) -> Result<Receipt, Failure> {
        let partition = partition(leaders, call);
        let leader = leaders[partition].as_ref();
        let leader =
            leader.ok_or_else(|| format!("partition {partition} of {} has no leader", self.topic))?;
        let broker = Arc::clone(
            lock(&self.brokers).entry(leader.clone()).or_insert_with(|| Arc::new(Broker::new(leader))),
        );
        let record = Record {
            key: (!call.key.is_empty()).then_some(call.key.as_bytes()),
            value: call.payload.as_deref(),
            // `Atone-Barrier` has the message's id, by which a consumer can recognize a repeated message.
            headers: call.headers.iter().chain([("Atone-Barrier", call.token.as_str())]).collect(),
            timestamp_ms: wall_ms() as i64,
        };

        // `stamp` has the producer id and sequence number, which the broker's connection gets from `attempt`.
        let request = |stamp| messages::produce(&self.topic, partition as i32, &record, stamp);
        let attempt = self.producers.attempt(partition, &call.key, &call.token);
        outcome(broker.produce(&self.connector, attempt, request).await?)
    }
}

/// The partition of a message. One without a key has no order to keep, so it avoids the partitions that have no leader.
fn partition(leaders: &Leaders, call: &Call) -> usize {
    if call.key.is_empty() {
        let available = Vec::from_iter((0..leaders.len()).filter(|at| leaders[*at].is_some()));
        if !available.is_empty() {
            return available[partition_of(call, available.len())];
        }
    }
    partition_of(call, leaders.len())
}

/// Turns Kafka's answer into a receipt, a permanent failure, or one that the outbox retries.
fn outcome(Produced { error, reason, .. }: Produced) -> Result<Receipt, Failure> {
    let permanent = |why: String| Err(Failure::new(FailureKind::Permanent, why));
    match error {
        // A duplicate means that an earlier attempt has stored the record.
        None | Some(ResponseError::DuplicateSequenceNumber) => Ok(Receipt::Confirmed),
        Some(ResponseError::MessageTooLarge | ResponseError::RecordListTooLarge) => {
            permanent(format!("{TOO_LARGE}: see the topic's max.message.bytes"))
        }
        Some(error @ ResponseError::InvalidRecord) => permanent(format!(
            "Kafka answered {error}: {:.200}",
            reason.as_deref().unwrap_or("if the topic is compacted, the message needs a key")
        )),
        Some(error) => Err(format!("Kafka answered {error}").into()),
    }
}

impl Transport for Kafka {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Receipt, Failure>> {
        Box::pin(self.produce(call))
    }

    /// A broker can only take messages. It cannot run the calls that a transaction makes to a service's URL paths, as for a TCC
    /// branch or a saga step, because those need the service's answer.
    fn has_paths(&self) -> bool {
        false
    }

    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>> {
        // `false`: a probe must not create the topic.
        Box::pin(async { Ok(self.find_leaders(false).await.map(drop)?) })
    }

    /// Forgets the leaders and the connections after a timeout, because their host may have disappeared.
    fn reset(&self) {
        *lock(&self.leaders) = Arc::default();
        lock(&self.brokers).values().for_each(|broker| broker.disconnect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_waits_for_a_partition_without_a_leader() {
        let leaders = vec![None, Some("b".to_owned()), None];
        let keyed = |n: u8| partition(&leaders, &Call { key: n.to_string(), ..Call::default() });
        let keyless = |n: u8| partition(&leaders, &Call { token: n.to_string(), ..Call::default() });
        assert!((0..20).any(|n| keyed(n) != 1));
        assert!((0..20).all(|n| keyless(n) == 1));
    }
}
