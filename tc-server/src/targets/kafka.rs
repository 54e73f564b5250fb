//! Produces to a Kafka topic. A message counts as delivered once all in-sync replicas have it (`acks=all`).

use super::settings::{self, Destination};
use super::{Call, Failure, TOO_LARGE, Transport};
use crate::config::TargetConfig;
use atone_protocol::targets::FailureKind;
use futures_util::future::BoxFuture;
use rskafka::BackoffConfig;
use rskafka::client::error::{Error, ProtocolError};
use rskafka::client::partition::{Compression, PartitionClient, UnknownTopicHandling};
use rskafka::client::{Client, ClientBuilder, Credentials, SaslConfig};
use rskafka::record::Record;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::OnceCell;
use tokio_rustls::rustls::ClientConfig;

/// How long connections and the number of partitions are used. It equals Java's `metadata.max.age.ms`, and is below the
/// time after which a broker closes an idle connection.
const MAX_AGE: Duration = Duration::from_secs(300);
/// How long a failure to connect is the answer to further calls.
const FAILURE_AGE: Duration = Duration::from_millis(100);

pub(super) struct Kafka {
    destination: Destination,
    tls: Option<Arc<ClientConfig>>,
    sasl: Option<SaslConfig>,
    current: Mutex<Arc<Connecting>>,
}

/// One attempt to connect, which concurrent calls share, and when it ended.
type Connecting = OnceCell<(Result<Producer, Failure>, Instant)>;

struct Producer {
    client: Client,
    /// Each is connected at its first message, so that one without a leader holds up no other.
    partitions: Vec<OnceCell<PartitionClient>>,
}

impl Kafka {
    pub(super) fn new(config: &TargetConfig, secret: Option<String>) -> Result<Self, String> {
        let destination = Destination::new(config, secret)?;
        let login = destination.login.clone().map(|(user, password)| Credentials::new(user, password));
        let sasl = match (config.sasl.as_deref().map(str::to_ascii_uppercase).as_deref(), login) {
            (None, None) => None,
            (Some("PLAIN"), Some(login)) => Some(SaslConfig::Plain(login)),
            (Some("SCRAM-SHA-256"), Some(login)) => Some(SaslConfig::ScramSha256(login)),
            (Some("SCRAM-SHA-512"), Some(login)) => Some(SaslConfig::ScramSha512(login)),
            (_, Some(_)) => return Err("sasl: must be PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512".into()),
            (Some(_), None) => {
                return Err("sasl: needs a user in the URL, and secret_file or secret_env".into());
            }
        };
        let tls = settings::uses_tls(config).then(|| settings::tls(config)).transpose()?.map(Arc::new);
        Ok(Self { destination, tls, sasl, current: Mutex::default() })
    }

    async fn client(&self) -> Result<Client, Failure> {
        // The outbox retries.
        let no_retries = BackoffConfig { deadline: Some(Duration::ZERO), ..BackoffConfig::default() };
        let mut builder = ClientBuilder::new(self.destination.servers.clone())
            .client_id("atone")
            .backoff_config(no_retries);
        if let Some(tls) = &self.tls {
            builder = builder.tls_config(Arc::clone(tls));
        }
        if let Some(sasl) = &self.sasl {
            builder = builder.sasl_config(sasl.clone());
        }
        builder.build().await.map_err(failure)
    }

    async fn count_partitions(&self, client: &Client) -> Result<usize, Failure> {
        let (name, topics) = (&self.destination.topic, client.list_topics().await.map_err(failure)?);
        let count = topics.iter().find(|topic| topic.name == *name).map(|topic| topic.partitions.len());
        count
            .filter(|count| *count > 0)
            .ok_or_else(|| format!("topic {name} does not exist, or this user may not see it").into())
    }

    async fn connect(&self) -> Result<Producer, Failure> {
        let client = self.client().await?;
        let count = self.count_partitions(&client).await;
        if count.is_err() {
            // A broker with `auto.create.topics.enable` now creates it, in time for the next attempt.
            let _ = client.partition_client(&self.destination.topic, 0, UnknownTopicHandling::Error).await;
        }
        Ok(Producer { client, partitions: (0..count?).map(|_| OnceCell::new()).collect() })
    }

    fn current(&self) -> Arc<Connecting> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.get().is_some_and(|(result, since)| {
            since.elapsed() > if result.is_ok() { MAX_AGE } else { FAILURE_AGE }
        }) {
            *current = Arc::default();
        }
        Arc::clone(&current)
    }

    async fn produce(&self, call: Call) -> Result<(), Failure> {
        let current = self.current();
        let (producer, _) = current.get_or_init(|| async { (self.connect().await, Instant::now()) }).await;
        let Producer { client, partitions } = producer.as_ref().map_err(Failure::clone)?;
        let index = call.partition(partitions.len());
        let open =
            || client.partition_client(&self.destination.topic, index as i32, UnknownTopicHandling::Error);
        let produced = match partitions[index].get_or_try_init(open).await {
            Ok(partition) => partition.produce(vec![record(&call)], Compression::NoCompression).await,
            Err(error) => Err(error),
        };
        // The brokers or the partitions' leaders may have changed.
        produced.map(drop).map_err(failure).inspect_err(|_| self.reset())
    }
}

fn record(call: &Call) -> Record {
    let headers = call.headers.iter().chain([("Atone-Barrier", call.token.as_str())]);
    Record {
        key: (!call.key.is_empty()).then(|| call.key.as_str().into()),
        value: Some(call.payload.as_bytes().to_vec()),
        headers: headers.map(|(name, value)| (name.to_owned(), value.into())).collect(),
        timestamp: SystemTime::now().into(),
    }
}

fn failure(error: Error) -> Failure {
    match error {
        Error::ServerError {
            protocol_error: ProtocolError::MessageTooLarge | ProtocolError::RecordListTooLarge,
            ..
        } => Failure::new(FailureKind::Permanent, format!("{TOO_LARGE}: see the topic's max.message.bytes")),
        Error::ServerError { protocol_error, .. } => format!("Kafka answered {protocol_error}").into(),
        // The cause comes after the words about retries.
        error => error.to_string().rsplit("Source: ").next().unwrap_or_default().to_owned().into(),
    }
}

impl Transport for Kafka {
    fn call(&self, call: Call) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.produce(call))
    }

    fn has_paths(&self) -> bool {
        false
    }

    fn probe(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async { self.count_partitions(&self.client().await?).await.map(drop) })
    }

    fn reset(&self) {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = Arc::default();
    }
}
