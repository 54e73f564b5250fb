//! The five requests of a producer and their responses, as in <https://kafka.apache.org/protocol>. All versions are older than
//! the "flexible" encoding.

use super::codec::{Reader, Writer};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The first version of Produce with record headers.
const OLDEST_PRODUCE: i16 = 3;
const ALL_REPLICAS: i16 = -1;
/// How long a broker waits for its replicas, as with Java's `request.timeout.ms`.
const REPLICATION_TIMEOUT_MS: i32 = 30_000;

/// A kind of request, and its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Api {
    pub key: i16,
    pub version: i16,
}

impl Api {
    /// The newest version that is used. The request is the same in all of them.
    pub const PRODUCE: Self = Self { key: 0, version: 8 };
    pub const METADATA: Self = Self { key: 3, version: 4 };
    pub const SASL_HANDSHAKE: Self = Self { key: 17, version: 1 };
    pub const VERSIONS: Self = Self { key: 18, version: 0 };
    pub const SASL_AUTHENTICATE: Self = Self { key: 36, version: 0 };
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErrorCode(i16);

/// Defines a constant for each code, and displays it by that name.
macro_rules! error_codes {
    ($($name:ident = $code:literal,)*) => {
        impl ErrorCode {
            $(pub const $name: Self = Self($code);)*
        }

        impl fmt::Display for ErrorCode {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match *self {
                    $(Self::$name => f.write_str(stringify!($name)),)*
                    Self(code) => write!(f, "error {code}"),
                }
            }
        }
    };
}

error_codes! {
    UNKNOWN_SERVER_ERROR = -1,
    NONE = 0,
    CORRUPT_MESSAGE = 2,
    UNKNOWN_TOPIC_OR_PARTITION = 3,
    LEADER_NOT_AVAILABLE = 5,
    NOT_LEADER_OR_FOLLOWER = 6,
    REQUEST_TIMED_OUT = 7,
    MESSAGE_TOO_LARGE = 10,
    INVALID_TOPIC_EXCEPTION = 17,
    RECORD_LIST_TOO_LARGE = 18,
    NOT_ENOUGH_REPLICAS = 19,
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20,
    TOPIC_AUTHORIZATION_FAILED = 29,
    INVALID_TIMESTAMP = 32,
    UNSUPPORTED_SASL_MECHANISM = 33,
    ILLEGAL_SASL_STATE = 34,
    UNSUPPORTED_VERSION = 35,
    POLICY_VIOLATION = 44,
    KAFKA_STORAGE_ERROR = 56,
    SASL_AUTHENTICATION_FAILED = 58,
    INVALID_RECORD = 87,
}

/// Reads the response to ApiVersions, and chooses the version of Produce.
pub fn read_produce_version(response: &mut Reader) -> Option<Result<Api, String>> {
    let error = ErrorCode(response.i16()?);
    if error != ErrorCode::NONE {
        return Some(Err(format!("Kafka answered {error}")));
    }
    let apis = response.array(|api| Some((api.i16()?, api.i16()?, api.i16()?)))?;
    let common = apis.into_iter().find_map(|(key, oldest, newest)| {
        let version = newest.min(Api::PRODUCE.version);
        (key == Api::PRODUCE.key && version >= oldest.max(OLDEST_PRODUCE)).then_some(Api { key, version })
    });
    let newest = Api::PRODUCE.version;
    Some(
        common.ok_or_else(|| {
            format!("it supports none of the versions {OLDEST_PRODUCE} to {newest} of Produce")
        }),
    )
}

pub fn sasl_handshake(mechanism: &str) -> Vec<u8> {
    Writer::default().string(mechanism).0
}

pub fn read_sasl_handshake(response: &mut Reader) -> Option<Result<(), String>> {
    let (error, offered) = (ErrorCode(response.i16()?), response.array(Reader::string)?);
    Some(match error {
        ErrorCode::NONE => Ok(()),
        error => Err(format!("authentication failed with {error}; the broker offers {offered:?}")),
    })
}

pub fn sasl_authenticate(token: &str) -> Vec<u8> {
    Writer::default().bytes(token.as_bytes()).0
}

/// The broker's token.
pub fn read_sasl_authenticate(response: &mut Reader) -> Option<Result<String, String>> {
    let (error, reason, token) = (ErrorCode(response.i16()?), response.string()?, response.bytes()?);
    Some(match error {
        ErrorCode::NONE => Ok(String::from_utf8_lossy(token).into_owned()),
        ErrorCode::SASL_AUTHENTICATION_FAILED => Err(format!("the login is refused: {reason:.200}")),
        error => Err(format!("Kafka answered {error}: {reason:.200}")),
    })
}

/// What a broker knows of one topic.
pub struct Metadata {
    pub error: ErrorCode,
    /// The address of each partition's leader, if it has one.
    pub leaders: Vec<Option<String>>,
}

pub fn metadata(topic: &str, create: bool) -> Vec<u8> {
    Writer::default().i32(1).string(topic).i8(create.into()).0
}

pub fn read_metadata(response: &mut Reader) -> Option<Metadata> {
    let _throttle = response.i32()?;
    let brokers = BTreeMap::from_iter(response.array(|broker| {
        let (id, host, port, _rack) = (broker.i32()?, broker.string()?, broker.i32()?, broker.string()?);
        Some((id, format!("{host}:{port}")))
    })?);
    let (_cluster, _controller) = (response.string()?, response.i32()?);
    let mut topics = response.array(|topic| {
        let (error, _name, _is_internal) = (ErrorCode(topic.i16()?), topic.string()?, topic.take(1)?);
        let mut partitions = topic.array(|partition| {
            let (_error, index, leader) = (partition.i16()?, partition.i32()?, partition.i32()?);
            let (_replicas, _in_sync) = (partition.array(Reader::i32)?, partition.array(Reader::i32)?);
            Some((index, brokers.get(&leader).cloned()))
        })?;
        partitions.sort();
        let leaders =
            partitions.into_iter().zip(0..).map(|((index, leader), at)| (index == at).then_some(leader));
        Some(Metadata { error, leaders: leaders.collect::<Option<_>>()? })
    })?;
    topics.pop()
}

pub struct Record<'a> {
    pub key: Option<&'a [u8]>,
    /// `None` is a tombstone.
    pub value: Option<&'a [u8]>,
    pub headers: Vec<(&'a str, &'a str)>,
    pub timestamp_ms: i64,
}

impl Record<'_> {
    /// A batch of version 2 with only this record, without compression or a producer id.
    fn batch(&self) -> Vec<u8> {
        let (attributes, delta, unset, magic) = (0, 0, -1, 2);
        let start = Writer::default().i8(attributes).varint(delta).varint(delta);
        let fields = start.varbytes(self.key).varbytes(self.value).varint(self.headers.len() as i32);
        let record = self.headers.iter().fold(fields, |record, (name, value)| {
            record.varbytes(Some(name.as_bytes())).varbytes(Some(value.as_bytes()))
        });
        let checked = Writer::default()
            .i16(attributes.into())
            .i32(delta) // last offset
            .i64(self.timestamp_ms) // first
            .i64(self.timestamp_ms) // greatest
            .i64(unset.into()) // producer id
            .i16(unset) // producer epoch
            .i32(unset.into()) // sequence number
            .i32(1) // records
            .varbytes(Some(&record.0));
        let (leader_epoch, base_offset, crc) = (unset.into(), 0, crc32c::crc32c(&checked.0));
        let batch = Writer::default().i32(leader_epoch).i8(magic).i32(crc.cast_signed()).raw(&checked.0);
        Writer::default().i64(base_offset).bytes(&batch.0).0
    }
}

/// The answer for one record.
#[derive(Debug, PartialEq, Eq)]
pub struct Produced {
    pub error: ErrorCode,
    pub reason: Option<String>,
    /// The pause that a quota demands. It says nothing about whether the record is stored.
    pub throttle: Duration,
}

pub fn produce(topic: &str, partition: i32, record: &Record) -> Vec<u8> {
    let no_transactional_id = -1;
    let start = Writer::default().i16(no_transactional_id).i16(ALL_REPLICAS).i32(REPLICATION_TIMEOUT_MS);
    start.i32(1).string(topic).i32(1).i32(partition).bytes(&record.batch()).0
}

pub fn read_produced(response: &mut Reader, version: i16) -> Option<Produced> {
    let partition = |partition: &mut Reader| {
        let (_index, error) = (partition.i32()?, ErrorCode(partition.i16()?));
        // The offset and the time of the record, and from version 5 the start of the log.
        partition.take(if version >= 5 { 24 } else { 16 })?;
        let mut reasons = Vec::new();
        if version >= 8 {
            reasons = partition.array(|record| record.i32().and_then(|_index| record.string()))?;
            reasons.push(partition.string()?);
        }
        Some((error, reasons.into_iter().find(|reason| !reason.is_empty())))
    };
    let mut topics = response.array(|topic| topic.string().and_then(|_name| topic.array(partition)))?;
    let (error, reason) = topics.pop()?.pop()?;
    Some(Produced { error, reason, throttle: Duration::from_millis(response.i32()?.max(0) as u64) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_common_version_of_produce_is_chosen() {
        let chosen = |(oldest, newest)| {
            let response = Writer::default().i16(0).i32(1).i16(0).i16(oldest).i16(newest).0;
            read_produce_version(&mut Reader(&response)).unwrap().ok().map(|api| api.version)
        };
        assert_eq!([(0, 2), (0, 5), (3, 13), (9, 13)].map(chosen), [None, Some(5), Some(8), None]);
    }

    #[test]
    fn an_error_and_a_throttle_time_are_both_read_in_each_version() {
        for (version, rest) in [(3, vec![0; 16]), (5, vec![0; 24]), (8, vec![0; 30])] {
            let response = Writer::default().i32(1).string("t").i32(1).i32(0).i16(6).raw(&rest).i32(700).0;
            let (error, throttle) = (ErrorCode::NOT_LEADER_OR_FOLLOWER, Duration::from_millis(700));
            let read = |end| read_produced(&mut Reader(&response[..end]), version);
            assert_eq!(read(response.len()), Some(Produced { error, reason: None, throttle }));
            assert!((0..response.len()).all(|end| read(end).is_none()));
        }
    }
}
