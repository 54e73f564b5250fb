//! The connections to one Kafka broker, and the pause that follows an exceeded quota.
//!
//! A broker stores a record that exceeds a quota, and answers with a throttle time. It does not read that connection until the
//! time has passed. A record that is sent meanwhile could time out and still be stored, so none is sent.

use super::connection::{Connection, Connector};
use super::lock;
use super::messages::Produced;
use super::producers::{Attempt, Stamp};
use atone_protocol::targets::{Failure, FailureKind};
use kafka_protocol::messages::ProduceRequest;
use std::io;
use std::sync::{Mutex, Once};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// A connection has one request at a time, as the broker handles them.
const MAX_CONNECTIONS: usize = 16;
/// How long a connection is used. It is below the time after which a broker closes an idle one. It also bounds a pause,
/// because the connection that the broker does not read is closed by then.
const MAX_AGE: Duration = Duration::from_secs(300);

pub(crate) struct Broker {
    address: String,
    /// One permit for each request that may run at once, and so for each connection.
    slots: Semaphore,
    /// Each with the time at which it was opened.
    idle: Mutex<Vec<(Connection, Instant)>>,
    paused_until: Mutex<Instant>,
    /// Logs that the broker gives no producer id.
    warning: Once,
}

impl Broker {
    pub(crate) fn new(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            slots: Semaphore::new(MAX_CONNECTIONS),
            idle: Mutex::default(),
            paused_until: Mutex::new(Instant::now()),
            warning: Once::new(),
        }
    }

    /// Sends a Produce request once. During a pause it sends nothing, and fails with [`FailureKind::Busy`].
    ///
    /// A *producer id* lets the broker recognize a repeated or late copy of a record. `attempt` supplies an existing one if it
    /// can. Otherwise the broker is asked for a new one. `request` builds the request from the record's `Stamp`, which is its
    /// producer id, epoch and sequence number, or `None` if the broker gives no producer id.
    pub(crate) async fn produce(
        &self,
        connector: &Connector,
        mut attempt: Attempt<'_>,
        request: impl FnOnce(Option<Stamp>) -> io::Result<ProduceRequest>,
    ) -> Result<Produced, Failure> {
        let failed = |error: io::Error| format!("{}: {error}", self.address);
        let _slot = self.slots.acquire().await;
        let (mut connection, opened) = match self.take_idle()? {
            Some(idle) => idle,
            None => (connector.connect(&self.address).await.map_err(failed)?, Instant::now()),
        };
        let producer = match attempt.reuse() {
            None => connection.new_producer().await.map_err(failed)?,
            reused => reused,
        };
        if producer.is_none() {
            let advice =
                "a late copy of a message can follow newer ones; grant IDEMPOTENT_WRITE on the cluster";
            self.warning.call_once(|| {
                tracing::warn!(broker = self.address, "Kafka gives no producer id, so {advice}")
            });
        }
        let stamp = producer.map(|producer| attempt.send_by(producer));
        let produced = connection.produce(request(stamp).map_err(failed)?).await.map_err(failed)?;
        attempt.finish(produced.error);
        let mut paused_until = lock(&self.paused_until);
        *paused_until = (Instant::now() + produced.throttle.min(MAX_AGE)).max(*paused_until);
        lock(&self.idle).push((connection, opened));
        Ok(produced)
    }

    /// Closes the idle connections. Those in use stay open.
    pub(crate) fn disconnect(&self) {
        lock(&self.idle).clear();
    }

    /// An idle connection with the time at which it was opened, or `None` if one must be opened. Fails during a pause.
    fn take_idle(&self) -> Result<Option<(Connection, Instant)>, Failure> {
        // While this is locked, no throttled connection can become idle.
        let paused_until = lock(&self.paused_until);
        let pause = paused_until.saturating_duration_since(Instant::now());
        if !pause.is_zero() {
            let why = format!("{}: a quota is exceeded", self.address);
            return Err(Failure { why, kind: FailureKind::Busy, retry_after: Some(pause) });
        }
        let mut idle = lock(&self.idle);
        idle.retain_mut(|(connection, opened)| opened.elapsed() < MAX_AGE && connection.is_open());
        Ok(idle.pop())
    }
}
