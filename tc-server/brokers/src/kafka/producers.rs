//! The producer ids and sequence numbers that make a repeated record harmless. Atone sends each *message* that an application has
//! published as one Kafka record, and repeats the *attempt* until the broker confirms it.
//!
//! An attempt that has timed out may still reach the broker, even after its repetition and after later messages of its key. A broker
//! drops such a late copy if it has seen the same producer id and sequence number before, or a higher epoch of that producer.
//!
//! Each producer id has one record in flight, so messages do not wait for each other. A producer whose record has no answer is kept
//! for the next attempt on the same key. That attempt uses the same sequence number if it repeats the message, and a higher epoch if
//! it has another one.
//!
//! A message's `token` is its id, which is the same in all its attempts. A sender calls `Producers::attempt`, and then the
//! attempt's `reuse`, `send_by` and `finish`.

use super::lock;
use kafka_protocol::ResponseError;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The most producers that wait for a repetition. Beyond it, a late copy of some record may be stored.
const MAX_UNANSWERED: usize = 10_000;

/// What identifies one record to the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub producer_id: i64,
    pub epoch: i16,
    pub sequence: i32,
}

pub(crate) struct Producer {
    id: i64,
    epoch: i16,
    /// The next sequence number for each partition.
    sequences: BTreeMap<usize, i32>,
    /// The token of the message that it has sent without an answer.
    unanswered: Option<String>,
}

impl Producer {
    pub(crate) fn new(id: i64, epoch: i16) -> Self {
        Self { id, epoch, sequences: BTreeMap::new(), unanswered: None }
    }

    /// The same producer in its next epoch, whose sequences start anew (KIP-360). `None` if the epochs are used up.
    fn next_epoch(self) -> Option<Self> {
        Some(Self::new(self.id, self.epoch.checked_add(1)?))
    }
}

/// A partition, and a message's key. The messages of one lane must stay in order. A message without a key has its token in that
/// place.
type Lane = (usize, String);

/// The producers that no attempt is using. Each *target*, which is a Kafka topic in the coordinator's configuration, has its own.
#[derive(Default)]
pub(crate) struct Producers {
    /// Those whose last record was answered. Any message may take one.
    idle: Mutex<Vec<Producer>>,
    /// Those whose last record may or may not be stored, each kept for the next attempt in its lane.
    unanswered: Mutex<BTreeMap<Lane, Producer>>,
}

impl Producers {
    /// Starts an attempt to send a message.
    pub(crate) fn attempt<'a>(&'a self, partition: usize, key: &str, token: &'a str) -> Attempt<'a> {
        let lane = (partition, if key.is_empty() { token } else { key }.to_owned());
        Attempt { producers: self, lane, token, producer: None }
    }
}

/// One attempt. It returns its producer when it is dropped, which is also how a timeout ends it.
pub(crate) struct Attempt<'a> {
    producers: &'a Producers,
    lane: Lane,
    token: &'a str,
    producer: Option<Producer>,
}

impl Attempt<'_> {
    /// Takes an existing producer for this attempt. `None`: the broker must create one.
    pub(crate) fn reuse(&self) -> Option<Producer> {
        let waiting = lock(&self.producers.unanswered).remove(&self.lane);
        match waiting {
            // The same message is repeated. It gets the same sequence number, so the broker stores only one copy.
            Some(producer) if producer.unanswered.as_deref() == Some(self.token) => Some(producer),
            // Another message follows. The higher epoch makes the broker refuse a late copy of the earlier one.
            Some(producer) => producer.next_epoch(),
            None => lock(&self.producers.idle).pop(),
        }
    }

    /// Notes that the record is about to be sent by this producer, and returns the numbers that the record must carry.
    pub(crate) fn send_by(&mut self, producer: Producer) -> Stamp {
        let producer = self.producer.insert(producer);
        producer.unanswered = Some(self.token.to_owned());
        let sequence = *producer.sequences.entry(self.lane.0).or_default();
        Stamp { producer_id: producer.id, epoch: producer.epoch, sequence }
    }

    /// Handles the broker's answer.
    pub(crate) fn finish(mut self, error: Option<ResponseError>) {
        let Some(mut producer) = self.producer.take() else { return };
        self.producer = match error {
            // The record is stored, so the producer is free again. Kafka's sequence numbers wrap to 0.
            None | Some(ResponseError::DuplicateSequenceNumber) => {
                producer.unanswered = None;
                let next = producer.sequences.entry(self.lane.0).or_default();
                *next = next.checked_add(1).unwrap_or(0);
                Some(producer)
            }
            // The broker has lost the producer's state, or would refuse any copy of this record. A new epoch frees the producer,
            // with new sequence numbers.
            Some(
                ResponseError::OutOfOrderSequenceNumber
                | ResponseError::UnknownProducerId
                | ResponseError::InvalidProducerEpoch
                | ResponseError::MessageTooLarge
                | ResponseError::RecordListTooLarge
                | ResponseError::InvalidRecord,
            ) => producer.next_epoch(),
            // The record may be stored, as after NOT_ENOUGH_REPLICAS_AFTER_APPEND. So it still counts as unanswered.
            Some(_) => Some(producer),
        };
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let Some(producer) = self.producer.take() else { return };
        if producer.unanswered.is_none() {
            return lock(&self.producers.idle).push(producer);
        }
        let mut unanswered = lock(&self.producers.unanswered);
        if unanswered.len() >= MAX_UNANSWERED {
            unanswered.pop_first();
        }
        unanswered.insert(std::mem::take(&mut self.lane), producer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_copy_is_a_duplicate_or_has_an_old_epoch() {
        let producers = Producers::default();
        let mut ids = 1..;
        let mut send = |key, token, is_answered| {
            let mut attempt = producers.attempt(0, key, token);
            let producer = attempt.reuse().unwrap_or_else(|| Producer::new(ids.next().unwrap(), 0));
            let Stamp { producer_id, epoch, sequence } = attempt.send_by(producer);
            if is_answered {
                attempt.finish(None);
            }
            (producer_id, epoch, sequence)
        };
        assert_eq!(send("lamp", "a", true), (1, 0, 0));
        assert_eq!(send("lamp", "b", false), (1, 0, 1));
        assert_eq!(send("desk", "c", true), (2, 0, 0), "the broker would take it for a copy of b");
        assert_eq!(send("lamp", "b", true), (1, 0, 1));
        assert_eq!(send("lamp", "given up", false), (1, 0, 2));
        assert_eq!(send("lamp", "d", true), (1, 1, 0));
    }
}
