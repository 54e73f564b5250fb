//! One request from its start to its answer: the timeout, the retries, and the difference between an embedded and a
//! remote coordinator.
//!
//! An *embedded* coordinator runs inside the proxy's process. The *stream* is the proxy's connection to the leader. It ends at an
//! election, and the client then opens a new one.

use super::{CallError, Client, MAX_REQUEST, RetryReason};
use super::{connection::Backoff, outgoing::Outgoing};
use atone_protocol::Refusal;
use atone_protocol::convert::request_to_wire;
use atone_protocol::embedded::{Boxed, Started};
use atone_protocol::messages::{Answer, FromProxy, Request};
use atone_protocol::wire::proxy_message::Body;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// After this long without a stream, it is an outage and not an election. Calls then fail without being sent.
const OUTAGE: Duration = Duration::from_secs(5);
/// Calls in an outage still wait for one more attempt to connect, because a coordinator may just be back. They look this many
/// times, every `RECONNECT_STEP`.
const RECONNECT_STEPS: usize = 7;
pub(super) const RECONNECT_STEP: Duration = Duration::from_millis(50);

/// The request that registers a branch with at most this many lock keys is far below [`MAX_REQUEST`], and need not be measured.
const FEW_KEYS: usize = 1_000;

/// A call to the coordinator. A caller can match on it, so that it sets up a timer or a task only if it really has to wait.
#[must_use]
pub enum Call<T> {
    /// The embedded coordinator has answered at once.
    Answered(Result<T, CallError>),
    /// The result follows. Dropping the future ends a wait for locks.
    Waiting(Boxed<Result<T, CallError>>),
}

impl<T> Call<T> {
    /// Waits for the result.
    pub async fn result(self) -> Result<T, CallError> {
        match self {
            Self::Answered(result) => result,
            Self::Waiting(result) => result.await,
        }
    }
}

impl Client {
    /// Sends a request, and repeats it for at most `budget`. A refusal is an error.
    pub(super) async fn call(&self, request: Request, budget: Duration) -> Result<Answer, CallError> {
        self.start_call(request, budget, |_, answer| Ok(answer)).result().await
    }

    /// Like [`Self::call`], but returns without waiting. `read` turns the answer into the result.
    pub(super) fn start_call<T: 'static>(
        &self,
        request: Request,
        budget: Duration,
        read: fn(&Self, Answer) -> Result<T, CallError>,
    ) -> Call<T> {
        // A request to the embedded coordinator is never encoded, so its size is measured only if it may be too large.
        if self.shared.embedded.get().is_some()
            && may_be_large(&request)
            && let Err(error) = check_size(&request_to_wire(request.clone()))
        {
            return Call::Answered(Err(error));
        }

        // `slot` has the open stream to an embedded coordinator. Without one, nothing is started yet.
        match self.shared.slot.start(&request) {
            Some(Started::Answered(answer)) if is_final(&answer) => {
                Call::Answered(unless_refused(answer).and_then(|answer| read(self, answer)))
            }
            started => {
                let client = self.clone();
                Call::Waiting(Box::pin(async move {
                    let answer = client.await_answer(request, started, budget).await?;
                    read(&client, answer)
                }))
            }
        }
    }

    /// Repeats a request until it has a final answer, or `budget` has passed. `started` is a first attempt at the embedded
    /// coordinator.
    async fn await_answer(
        &self,
        request: Request,
        started: Option<Started>,
        budget: Duration,
    ) -> Result<Answer, CallError> {
        // These requests use their whole budget even in an outage. A decision is worth waiting for. The report of a failed branch
        // (`Failed`) or of failed statements (`WritesFailed`) must arrive.
        let outlasts_outage = matches!(
            request,
            Request::Commit { .. }
                | Request::Rollback { .. }
                | Request::Failed { .. }
                | Request::WritesFailed(_)
        );
        if !self.connected() && !outlasts_outage {
            self.fail_in_outage().await?;
        }
        let mut retries = Retries::new(self);
        let answered = if self.shared.embedded.get().is_some() {
            tokio::time::timeout(budget, self.ask_embedded(&request, started, &mut retries)).await.map(Some)
        } else {
            let waits_for_locks = request.waits_for_locks();
            let body = request_to_wire(request);
            check_size(&body)?;
            tokio::time::timeout(budget, self.ask_remote(body, waits_for_locks, &mut retries)).await
        };

        // `Ok(None)` means that the connection's task has ended, and `Err` that the budget has passed.
        match answered {
            Ok(Some(answer)) => unless_refused(answer),
            Ok(None) => Err(self.unavailable("the connection task has stopped", budget)),
            Err(_) if !self.connected() => {
                Err(self.unavailable(self.trouble().as_deref().unwrap_or("not connected"), budget))
            }
            Err(_) => Err(self.unavailable(retries.why.as_deref().unwrap_or("no answer"), budget)),
        }
    }

    /// Whether there is no stream, and the last one has ended so recently that an election can explain it.
    pub(super) fn has_just_lost_leader(&self) -> bool {
        !self.connected() && self.shared.disconnected_at().elapsed() < OUTAGE
    }

    /// Whether there has been no stream for longer than an election takes.
    pub fn is_in_outage(&self) -> bool {
        !self.connected() && !self.has_just_lost_leader()
    }

    /// Fails if there has been no stream for `OUTAGE`, and a short further wait brings none.
    async fn fail_in_outage(&self) -> Result<(), CallError> {
        let outage = self.shared.disconnected_at().elapsed();
        if outage < OUTAGE {
            return Ok(());
        }
        for _ in 0..RECONNECT_STEPS {
            tokio::time::sleep(RECONNECT_STEP).await;
            if self.connected() {
                return Ok(());
            }
        }
        let why = self.trouble().unwrap_or_else(|| "not connected".to_owned());
        Err(CallError::Unavailable(format!(
            "no answer from the coordinator at {} for {} s ({why})",
            self.shared.addresses,
            outage.as_secs()
        )))
    }

    /// Starts the request at the embedded coordinator until its answer is final. `started` is the first attempt.
    async fn ask_embedded(
        &self,
        request: &Request,
        mut started: Option<Started>,
        retries: &mut Retries<'_>,
    ) -> Answer {
        loop {
            let attempt = match started.take() {
                Some(attempt) => attempt,
                None => self.shared.slot.start_when_open(request).await,
            };
            let answer = match attempt {
                Started::Answered(answer) => Some(answer),
                Started::Waiting(answer) => answer.await.ok(),
            };
            match answer {
                Some(answer) if is_final(&answer) => return answer,
                failure => retries.pause_after(failure).await,
            }
        }
    }

    /// Queues the request for the connection until its answer is final. After a broken stream, the connection repeats it.
    /// `None`: the connection's task has ended.
    async fn ask_remote(
        &self,
        body: Body,
        waits_for_locks: bool,
        retries: &mut Retries<'_>,
    ) -> Option<Answer> {
        // The semaphore `calls` limits the number of concurrent calls.
        let _permit = self.shared.calls.acquire().await.ok()?;
        let id = self.shared.ids.fetch_add(1, Ordering::Relaxed);
        let mut guard = QueueGuard { client: waits_for_locks.then_some(self), id };
        loop {
            let (reply, answer) = oneshot::channel();
            self.queue.send(Outgoing::Call { id, body: body.clone(), reply }).await.ok()?;
            let answer = answer.await.ok()?;
            if is_final(&answer) {
                guard.client = None;
                return Some(answer);
            }
            retries.pause_after(Some(answer)).await;
        }
    }

    fn unavailable(&self, why: &str, budget: Duration) -> CallError {
        CallError::Unavailable(format!(
            "no answer from the coordinator at {} within {} s ({why})",
            self.shared.addresses,
            budget.as_secs()
        ))
    }

    pub(super) fn unexpected(&self, answer: &Answer) -> CallError {
        CallError::Unavailable(format!(
            "unexpected answer from the coordinator at {}: {answer:?}",
            self.shared.addresses
        ))
    }
}

/// Whether the request need not be repeated.
fn is_final(answer: &Answer) -> bool {
    !matches!(answer, Answer::Unavailable(_) | Answer::NotLeader(_))
}

fn unless_refused(answer: Answer) -> Result<Answer, CallError> {
    if let Answer::Refused(refusal) = answer { Err(CallError::Refused(refusal)) } else { Ok(answer) }
}

/// Whether a request to the embedded coordinator must be measured. It crosses no network, so the size limit only keeps a huge
/// entry out of the Raft log. A `Target` request may have a payload for an HTTP service or a broker. `WritesFailed` lists
/// statements, and `Rollback` has the caller's own text as its reason.
fn may_be_large(request: &Request) -> bool {
    if let Request::Register(register) = request {
        return register.keys.len() + register.shared.len() > FEW_KEYS;
    }
    matches!(request, Request::Target(_) | Request::WritesFailed(_) | Request::Rollback { .. })
}

fn check_size(body: &Body) -> Result<(), CallError> {
    let size = body.encoded_len();
    if size > MAX_REQUEST {
        let why = format!("request of {size} bytes exceeds the limit of {MAX_REQUEST}: change fewer rows");
        return Err(CallError::Refused(Refusal::Invalid(why)));
    }
    Ok(())
}

/// The failed attempts of one call.
struct Retries<'c> {
    client: &'c Client,
    backoff: Backoff,
    /// Why the last attempt has failed.
    why: Option<String>,
}

impl<'c> Retries<'c> {
    fn new(client: &'c Client) -> Self {
        Self { client, backoff: Backoff::default(), why: None }
    }

    /// Counts an attempt that got this answer, or none because its stream has ended, and waits before the next.
    async fn pause_after(&mut self, answer: Option<Answer>) {
        let (reason, why) = match answer {
            Some(Answer::NotLeader(leader)) => {
                (RetryReason::NotLeader, format!("not the leader; the leader is '{leader}'"))
            }
            Some(Answer::Unavailable(why)) => (RetryReason::Unavailable, why),
            Some(_) | None => (RetryReason::Lost, "the stream was closed".to_owned()),
        };
        self.client.shared.count_retries(reason, 1);
        self.why = Some(why);
        tokio::time::sleep(self.backoff.next()).await;
    }
}

/// Removes a call from a remote coordinator's lock queue when its caller stops waiting.
struct QueueGuard<'c> {
    /// `None` if the call waits for no locks, or has been answered.
    client: Option<&'c Client>,
    id: u64,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        if let Some(client) = self.client {
            // If this is lost, the request ends with its own lock wait timeout.
            client.send_or_drop(FromProxy::GiveUp(self.id));
        }
    }
}
