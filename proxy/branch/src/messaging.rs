//! The SQL functions `atone_tcc`, `atone_barrier` and `atone_publish`, which the proxy answers itself on MySQL and PostgreSQL.
//!
//! * `atone_tcc` registers a TCC (try, confirm, cancel) branch. The coordinator calls its confirm or cancel after the decision.
//! * `atone_barrier` makes a service's handler safe against repeated and reordered calls. It inserts the call's token into
//!   `atone.barrier`, in the local transaction that does the work.
//! * `atone_publish` inserts a message into the table `atone.outbox`. A message of a global transaction is delivered only after
//!   its commit.
//!
//! A *target* is the HTTP service or broker that receives the calls or messages. A *token* names one call of a handler, such as
//! the try of one branch. `session.insert` runs an INSERT in the session's local transaction, and returns whether it has added a
//! row.
//!
//! `binding.joined()` is the xid of the global transaction that the session is in. The *outbox task* is the proxy's background
//! task that delivers the messages in `atone.outbox`.

use crate::{
    ClientError, ErrorKind,
    control_session::{ControlError, ControlSession},
};
use atone_protocol::{
    Refusal, Xid,
    planted::{Bug, planted},
    targets::{
        Headers, MAX_KEY, MAX_TOKEN, Message, Operation, Payload, TargetRequest, Tcc, check_payload,
        reversed_token,
    },
};
use atone_proxy_coordinator_client::CallError;
use atone_proxy_database::Lane;
use atone_proxy_io::ids;
use std::time::Duration;

/// The longest delay of a message: 365 days.
const MAX_DELAY_MS: u64 = 365 * 86_400_000;

fn invalid(why: impl Into<String>) -> ClientError {
    ClientError::new(ErrorKind::InvalidValue, why)
}

fn required<'a>(argument: Option<&'a str>, name: &str) -> Result<&'a str, ClientError> {
    argument.ok_or_else(|| invalid(format!("the {name} is NULL")))
}

/// The client's error for a failed request to the coordinator. If the coordinator calls it invalid, an argument was wrong.
fn failed(xid: Option<Xid>, error: &CallError) -> ClientError {
    match (error, xid) {
        (CallError::Refused(Refusal::Invalid(why)), _) => invalid(why),
        (_, Some(xid)) => ClientError::call(xid, error),
        (_, None) => ClientError::new(ErrorKind::Unavailable, error.to_string()),
    }
}

/// Registers a TCC branch, and returns the barrier token for its try.
pub(crate) async fn tcc(
    session: &mut impl ControlSession,
    [target, confirm, cancel, payload, headers]: [Option<&str>; 5],
) -> Result<String, ClientError> {
    let binding = session.binding();
    let xid = binding.joined().ok_or_else(|| {
        ClientError::misuse("atone_tcc needs a global transaction; begin or join one first")
    })?;
    let branch = ids::branch();
    let payload = payload.unwrap_or_default().to_owned();
    check_payload(payload.len()).map_err(invalid)?;
    let mut headers: Headers = serde_json::from_str(headers.unwrap_or("{}"))
        .map_err(|_| invalid("the headers must be a JSON object of strings"))?;
    headers.add_trace(&binding.activity().traceparent());
    let tcc = Tcc {
        xid,
        branch,
        target: required(target, "target")?.to_owned(),
        confirm: required(confirm, "confirm path")?.to_owned(),
        cancel: required(cancel, "cancel path")?.to_owned(),
        payload,
        headers,
    };
    let added = binding.resource().coordinator.add_branch(TargetRequest::Tcc(tcc)).await;
    added.map_err(|error| failed(Some(xid), &error))?;
    Ok(Operation::Try.token(xid, branch))
}

/// Answers `run` if the local transaction is the first to pass with this token, and otherwise `skip`.
pub(crate) async fn barrier<S: ControlSession>(
    session: &mut S,
    token: Option<&str>,
) -> Result<String, ControlError<S::End>> {
    let backend = session.binding().resource().backend.clone();
    let token = token.filter(|token| (1..=MAX_TOKEN).contains(&token.len()));
    let token = token.ok_or_else(|| invalid(format!("a barrier token has 1 to {MAX_TOKEN} bytes")))?;
    let misuse = |why: &str| Err(ClientError::misuse(why).into());
    if backend.messaging().barrier.is_none() {
        return misuse("atone_barrier needs barrier = true in this database's configuration");
    }
    if !session.in_local_transaction() {
        return misuse("atone_barrier must be in the local transaction that does the work; send BEGIN first");
    }
    if session.binding().joined().is_some() {
        // A global rollback would undo the work and leave the barrier row.
        return misuse("atone_barrier cannot be used in a global transaction");
    }

    // A TCC cancel reverses a try, and a saga's compensation reverses an action. A call of either first inserts the token of what
    // it reverses. If that insert succeeds, the try or action has not run. Then there is nothing to reverse, and a try that
    // arrives later is skipped.
    let nothing_to_reverse = match reversed_token(token) {
        Some(reversed) => session.insert("atone.barrier", &backend.barrier_insert(&reversed)).await?,
        None => false,
    };
    let is_first_call = session.insert("atone.barrier", &backend.barrier_insert(token)).await?;
    Ok(if is_first_call && !nothing_to_reverse { "run" } else { "skip" }.to_owned())
}

/// Inserts a message into the outbox, and returns its id. Messages with the same target and `key` are delivered in order.
pub(crate) async fn publish<S: ControlSession>(
    session: &mut S,
    [target, key, delay]: [Option<&str>; 3],
    payload: Payload,
) -> Result<String, ControlError<S::End>> {
    let resource = session.binding().resource().clone();
    let xid = session.binding().joined();
    let backend = &resource.backend;
    let coordinator = &resource.coordinator;

    // Check the configuration and the arguments.
    if !backend.messaging().outbox {
        return Err(ClientError::misuse(
            "atone_publish needs outbox = true in this database's configuration",
        )
        .into());
    }
    let target = required(target, "target")?;
    let key = key.unwrap_or_default();
    let id = ids::message().to_string();
    let is_null = payload == Payload::Null;
    let payload = payload.encode(&id).map_err(invalid)?;
    if key.len() > MAX_KEY {
        return Err(invalid(format!("the key of a message has at most {MAX_KEY} bytes")).into());
    }
    let delay = match delay.unwrap_or("0").parse() {
        Ok(ms) if ms <= MAX_DELAY_MS => Duration::from_millis(ms),
        _ => return Err(invalid(format!("the delay must be 0 to {MAX_DELAY_MS} milliseconds")).into()),
    };

    // `is_migrated` says that the table `atone.outbox` has version 2, which lets applications delay a message.
    if !delay.is_zero() && !backend.messaging().is_migrated() {
        let why = "cannot delay a message until atone.outbox is migrated; see the proxy's log";
        return Err(ClientError::new(ErrorKind::Unavailable, why).into());
    }

    // Get the target's limits and rules. The coordinator refuses an unknown target.
    let policy =
        backend.messaging().policy(coordinator, target).await.map_err(|error| failed(xid, &error))?;
    if is_null && !policy.takes_null {
        return Err(invalid("the payload is NULL, which only a Kafka target takes").into());
    }

    // Tie the message to the global transaction, unless it is *late*. A request's background job may inherit the xid with the
    // request's tracing headers, and publish after that transaction has committed. The job is no part of the transaction, so its
    // message goes out with the local commit, as if it had no xid.
    let xid = crate::tag::unless_late(session.binding()).await;
    if let Some(xid) = xid {
        if session.in_local_transaction() {
            // Like any write, it makes the local transaction an *open branch*, for which a global commit waits. `None` says that
            // the call brings no tag of its own, and `false` that no `require_xid` rule applies.
            crate::tag::follow(session, None, crate::tag::Access::Enters, false).await?;
        }

        // Register a branch for the messages. It makes the coordinator keep the transaction's outcome until the outbox has
        // learned it. The `lineage` is the database's identity, which only its replicas and backups share.
        let branch = TargetRequest::Messages {
            xid,
            resource: backend.name().to_owned(),
            lineage: Some(backend.lineage()),
        };
        coordinator.add_branch(branch).await.map_err(|error| failed(Some(xid), &error))?;
    }

    // Build the message.
    let message = Message {
        id,
        target: target.to_owned(),
        key: key.to_owned(),
        payload,
        traceparent: session.binding().activity().traceparent(),
        is_retry: false,
    };

    // Insert the message. It waits in the outbox for the decision of `awaited`. `planted` is true only in a build that tests
    // whether the test suite notices a bug.
    let awaited = xid.filter(|_| !planted(Bug::DeliverBeforeDecision));
    session.insert("atone.outbox", &backend.outbox_insert(&message, awaited, delay)).await?;

    // A message of a global transaction counts as a write of its branch. Any other can be delivered after the local commit, so
    // unless it is delayed, the outbox task is woken then. A `Lane` is the messages of a target that must be delivered in order.
    if xid.is_some() {
        // With autocommit the insert has already committed, so there is no open branch to mark.
        session.binding().open_branch.has_published = session.in_local_transaction();
        session.binding().write_log.published();
    } else if delay.is_zero() {
        session.binding().note_published(message.target, Lane::of(&message.id, key));
    }
    Ok(message.id)
}
