//! Builds a Kafka producer's requests, and takes what it needs from their responses.

use super::producers::Stamp;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    ApiKey, ApiVersionsResponse, MetadataRequest, MetadataResponse, ProduceRequest, ProduceResponse,
    TopicName,
};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::{self, Compression, RecordBatchEncoder, RecordEncodeOptions, TimestampType};
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The supported versions of Produce. The first has record headers, and the last says why a record is invalid.
const PRODUCE_VERSIONS: RangeInclusive<i16> = 3..=8;
/// The value of `acks=all`.
const ALL_REPLICAS: i16 = -1;
/// How long a broker waits for its replicas, as with Java's `request.timeout.ms`.
const REPLICATION_TIMEOUT_MS: i32 = 30_000;

pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// The newest version of Produce that both sides support.
pub(crate) fn produce_version(response: &ApiVersionsResponse) -> Result<i16, String> {
    let offered = response.api_keys.iter().find(|api| api.api_key == ApiKey::Produce as i16);
    let common =
        |version: &i16| offered.is_some_and(|api| (api.min_version..=api.max_version).contains(version));
    PRODUCE_VERSIONS.rev().find(common).ok_or_else(|| {
        match ResponseError::try_from_code(response.error_code) {
            Some(error) => format!("Kafka answered {error}"),
            None => format!("it supports none of the versions {PRODUCE_VERSIONS:?} of Produce"),
        }
    })
}

/// What a broker knows of one topic.
pub(crate) struct Metadata {
    pub error: Option<ResponseError>,
    /// The address of each partition's leader, if it has one. The index is the partition's number.
    pub leaders: Vec<Option<String>>,
    /// The addresses of all the cluster's live brokers.
    pub brokers: Vec<String>,
}

impl Metadata {
    pub(crate) fn request(topic: &str, create: bool) -> MetadataRequest {
        let topic = MetadataRequestTopic::default().with_name(Some(TopicName(text(topic))));
        MetadataRequest::default().with_topics(Some(vec![topic])).with_allow_auto_topic_creation(create)
    }

    /// `None` if the topic or one of its partitions is missing.
    pub(crate) fn of(MetadataResponse { brokers, mut topics, .. }: MetadataResponse) -> Option<Self> {
        let mut topic = topics.pop()?;
        topic.partitions.sort_by_key(|partition| partition.partition_index);
        let leaders = topic.partitions.iter().zip(0..).map(|(partition, at)| {
            let leader = brokers.iter().find(|broker| broker.node_id == partition.leader_id);
            (partition.partition_index == at)
                .then(|| leader.map(|leader| format!("{}:{}", &*leader.host, leader.port)))
        });
        Some(Self {
            error: ResponseError::try_from_code(topic.error_code),
            leaders: leaders.collect::<Option<_>>()?,
            brokers: brokers.iter().map(|broker| format!("{}:{}", &*broker.host, broker.port)).collect(),
        })
    }
}

pub(crate) struct Record<'a> {
    pub key: Option<&'a [u8]>,
    /// `None` is a tombstone.
    pub value: Option<&'a [u8]>,
    pub headers: Vec<(&'a str, &'a str)>,
    pub timestamp_ms: i64,
}

/// A request with only this record, without compression. The `stamp` has the producer id, epoch and sequence number by which the
/// broker recognizes a repeated record. Without one, the request is not idempotent.
pub(crate) fn produce(
    topic: &str,
    partition: i32,
    record: &Record,
    stamp: Option<Stamp>,
) -> io::Result<ProduceRequest> {
    let bytes = |bytes: &[u8]| bytes.to_vec().into();
    let record = records::Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: records::NO_PARTITION_LEADER_EPOCH,
        producer_id: stamp.map_or(records::NO_PRODUCER_ID, |stamp| stamp.producer_id),
        producer_epoch: stamp.map_or(records::NO_PRODUCER_EPOCH, |stamp| stamp.epoch),
        timestamp_type: TimestampType::Creation,
        offset: 0,
        sequence: stamp.map_or(records::NO_SEQUENCE, |stamp| stamp.sequence),
        timestamp: record.timestamp_ms,
        key: record.key.map(bytes),
        value: record.value.map(bytes),
        headers: record
            .headers
            .iter()
            .map(|(name, value)| (text(name), Some(bytes(value.as_bytes()))))
            .collect(),
    };
    let mut batch = Vec::new();
    let options = RecordEncodeOptions { version: 2, compression: Compression::None };
    RecordBatchEncoder::encode(&mut batch, [&record], &options).map_err(io::Error::other)?;
    let partition = PartitionProduceData::default().with_index(partition).with_records(Some(batch.into()));
    let topic =
        TopicProduceData::default().with_name(TopicName(text(topic))).with_partition_data(vec![partition]);
    Ok(ProduceRequest::default()
        .with_acks(ALL_REPLICAS)
        .with_timeout_ms(REPLICATION_TIMEOUT_MS)
        .with_topic_data(vec![topic]))
}

/// The answer for one record.
pub(crate) struct Produced {
    pub error: Option<ResponseError>,
    pub reason: Option<String>,
    /// The pause that a quota demands. It says nothing about whether the record is stored.
    pub throttle: Duration,
}

impl Produced {
    pub(crate) fn of(mut response: ProduceResponse) -> Option<Self> {
        let partition = response.responses.pop()?.partition_responses.pop()?;
        let reasons = partition.record_errors.into_iter().map(|record| record.batch_index_error_message);
        let reason = reasons.chain([partition.error_message]).flatten().find(|reason| !reason.is_empty());
        Some(Self {
            error: ResponseError::try_from_code(partition.error_code),
            reason: reason.map(|reason| reason.as_str().to_owned()),
            throttle: Duration::from_millis(response.throttle_time_ms.max(0) as u64),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kafka_protocol::messages::api_versions_response::ApiVersion;

    #[test]
    fn the_newest_common_version_of_produce_is_chosen() {
        let chosen = |(oldest, newest)| {
            let offered = ApiVersion::default().with_min_version(oldest).with_max_version(newest);
            produce_version(&ApiVersionsResponse::default().with_api_keys(vec![offered])).ok()
        };
        assert_eq!([(0, 2), (0, 5), (3, 13), (9, 13)].map(chosen), [None, Some(5), Some(8), None]);
    }
}
