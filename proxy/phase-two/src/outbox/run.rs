//! Delivers consecutive messages of a claimed lane.
//!
//! A *lane* is the outbox messages of one key, which must be delivered in order. The *claim* keeps other proxies off it for a
//! limited time. A *run* is the messages that are delivered under one claim. It ends at the first failure.
//!
//! The *target* is the HTTP service or broker that gets the messages, and its `Policy` has the timeout and the rules for retries.
//! Each run takes one *slot* of the target's concurrency limit. A `Due` is a message that may be delivered now, and a `Setback`
//! is what the outbox stores about a failed one.

use atone_protocol::targets::{Failure, FailureKind, MAX_QUEUE_WAIT, Policy};
use atone_proxy_coordinator_client::Client;
use atone_proxy_database::{Backend, Due, Setback};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until};

/// A run starts further messages for this long after they were read. Then other lanes have their turn.
const RUN_TIME: Duration = Duration::from_millis(500);
/// The time allowed for the coordinator's answer to arrive, and again for the acknowledgement.
const MARGIN: Duration = Duration::from_secs(1);
/// A failed retry keeps its slot for this long, which bounds the load from a dead target with many keys.
const MIN_FAILED_RETRY: Duration = Duration::from_millis(100);

/// How long a run needs its claim.
pub(crate) fn lease(policy: &Policy) -> Duration {
    RUN_TIME + call_budget(policy) + MARGIN
}

/// The longest time that one delivery through the coordinator may take.
fn call_budget(policy: &Policy) -> Duration {
    MAX_QUEUE_WAIT + policy.timeout + MARGIN
}

/// What the runs of one claim share.
#[derive(Clone)]
pub(crate) struct Claim {
    pub backend: Arc<Backend>,
    pub coordinator: Client,
    pub policy: Policy,
    /// When the messages were requested from the database.
    pub since: Instant,
    /// The end of the claim, in microseconds on the server's clock.
    pub until: i64,
}

#[derive(Default)]
pub(crate) struct Outcome {
    /// The ids of the delivered messages, in order.
    pub delivered: Vec<String>,
    /// What ended the run early.
    pub setback: Option<Setback>,
}

impl Claim {
    /// Delivers the messages in order, until one fails or `RUN_TIME` has passed.
    pub(crate) async fn deliver(self, run: Vec<Due>) -> Outcome {
        let mut outcome = Outcome::default();
        for due in run {
            let (id, attempts, is_retry) = (due.message.id.clone(), due.attempts, due.message.is_retry);
            if let Err(failure) = self.attempt(due).await {
                // Keep the slot until `MIN_FAILED_RETRY` has passed, unless this was the message's first attempt. It is also kept
                // after a failure that does not count as an attempt, which can repeat without limit. That is one in which the
                // target is still at work or not configured yet, or nothing was sent.
                if is_retry || !failure.is_attempt() {
                    sleep_until(self.since + MIN_FAILED_RETRY).await;
                }
                outcome.setback = Some(self.setback(id, attempts, failure));
                break;
            }
            outcome.delivered.push(id);
            if self.since.elapsed() > RUN_TIME {
                break;
            }
        }
        outcome
    }

    /// Has the coordinator deliver one message. A payload that was too large to be read with the run is read first.
    async fn attempt(&self, Due { mut message, has_payload, .. }: Due) -> Result<(), Failure> {
        if !has_payload {
            match self.backend.message_payload(&message.id).await {
                Ok(Some(payload)) => message.payload = payload,
                // An operator has deleted it.
                Ok(None) => return Ok(()),
                // The target is not at fault, so this gets a kind of failure that uses up none of the message's attempts.
                Err(error) => return Err(Failure::new(FailureKind::InProgress, error.to_string())),
            }
        }
        self.coordinator.deliver(message, call_budget(&self.policy)).await
    }

    /// What to store for a failed message that had `earlier` attempts. It has no pause if the policy gives up.
    fn setback(&self, id: String, earlier: u32, failure: Failure) -> Setback {
        let attempts = earlier.saturating_add(failure.is_attempt().into());
        let pause = (!self.policy.gives_up(&failure, attempts))
            .then(|| self.policy.pause(&failure, attempts, rand::random()));
        if pause.is_none() {
            tracing::warn!(
                resource = self.backend.name(),
                id,
                attempt = attempts,
                "gave up on a message: {}",
                failure.why
            );
        }
        Setback { id, failure, attempts, pause, claimed_until: self.until }
    }
}
