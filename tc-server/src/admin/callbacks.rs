//! Handlers for TCC branches, sagas and messages.
//!
//! A *TCC* branch (try, confirm, cancel) is a reservation in a service, which the coordinator confirms or cancels after the
//! decision. A *saga* is a list of steps that the coordinator calls and, on failure, compensates. A *message* waits in a
//! database's *outbox* table until it is delivered. A *barrier token* names one call, so that a service can recognize its
//! repetition.
//!
//! A *target* is a configured service or message broker that the coordinator calls. A *tenant* is a group of proxies or databases
//! that sees only its own transactions. `audited` logs an event, runs the action, and then logs its result.

use super::access::Principal;
use super::audit::{audited, event};
use super::transactions::{JsonResult, body, xid};
use super::{ApiError, SharedAdmin, api_error, limit, parameters};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::targets::{Headers, Operation, OutboxEntry, OutboxRequest, TargetRequest, Tcc};
use atone_protocol::tls::Peer;
use atone_protocol::{BranchId, TxStatus, Xid};
use atone_tc_server_management::api::{self, BranchBody, RetryBody, SagaBody, StepBody};
use atone_tc_server_node::leader::{LeaderRef, Saga};
use atone_tc_server_raft::state::{Callback, DEFAULT_TIMEOUT_MS, MAX_SAGA_TIMEOUT_MS, State};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, State as Shared};
use axum::http::{HeaderMap, StatusCode};
use serde_json::value::RawValue;
use std::time::Duration;

/// How long after its timeout a request waits for a saga's compensations.
const COMPENSATION_WAIT: Duration = Duration::from_secs(10);

/// The body for a service's calls. A string is sent as its content. Any other value is sent as written, so that its numbers are
/// not rounded.
fn payload(value: Option<Box<RawValue>>) -> String {
    value.map_or_else(String::new, |raw| {
        serde_json::from_str(raw.get()).unwrap_or_else(|_| raw.get().to_owned())
    })
}

/// Adds the request's W3C header `traceparent` to the `headers` for a service's calls. That links those calls to the
/// application's distributed trace.
fn traced(request: &HeaderMap, mut headers: Headers) -> Headers {
    if let Some(parent) = request.get("traceparent") {
        headers.add_trace(parent.to_str().unwrap_or_default());
    }
    headers
}

/// Registers a TCC branch. The reply has the barrier token for the try call, which the client makes itself.
pub(super) async fn tcc(
    Shared(admin): Shared<SharedAdmin>,
    Path(text): Path<String>,
    request: HeaderMap,
    bytes: Bytes,
) -> Result<(StatusCode, Json<api::TccBranch>), ApiError> {
    let leader = admin.leader()?;
    let xid = xid(&admin, &text)?;
    let branch = BranchId::new(rand::random());
    let BranchBody { target, confirm, cancel, headers, payload: value } = body(&bytes)?;
    let headers = traced(&request, headers);

    // The request is made in the name of the transaction's own tenant.
    let tenant = leader.node().read(|state| state.transaction(xid).map(|tx| tx.tenant.clone()));
    let request =
        TargetRequest::Tcc(Tcc { xid, branch, target, confirm, cancel, payload: payload(value), headers });
    match leader.answer_http(Some(&tenant.unwrap_or_default()), Request::Target(request)).await {
        Answer::Registered(_) => {
            let token = Operation::Try.token(xid, branch);
            let page = api::TccBranch { xid: xid.to_string(), branch: branch.to_string(), barrier: token };
            Ok((StatusCode::CREATED, Json(page)))
        }
        answer => Err(api_error(xid, answer, None)),
    }
}

/// Starts a saga, or finds the one with the same id, and waits for its end if asked to. The status is 200 for a committed saga,
/// 202 for a running one, and 409 for one that rolls back.
pub(super) async fn saga(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    request: HeaderMap,
    bytes: Bytes,
) -> Result<(StatusCode, Json<api::Outcome>), ApiError> {
    let leader = admin.leader()?;
    let SagaBody { steps, id, name, timeout_ms, wait, headers, tenant } = body(&bytes)?;
    let headers = traced(&request, headers);
    let timeout_ms = timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS);
    if !(1..=MAX_SAGA_TIMEOUT_MS).contains(&timeout_ms) {
        return Err(ApiError::bad(format!(
            "timeout_ms {timeout_ms} is not between 1 and {MAX_SAGA_TIMEOUT_MS}"
        )));
    }

    // For an `Anonymous` peer, which has no certificate that could name a tenant, this only validates the given name. An empty
    // one means no tenant.
    let tenant = Peer::Anonymous.effective_tenant(&tenant).map_err(ApiError::bad)?;
    let steps = steps.into_iter().map(|StepBody { target, action, compensate, payload: value }| Callback {
        target,
        forward: action,
        backward: compensate,
        payload: payload(value).into(),
    });

    // An xid carries the option `strict`, which says whether a failed write prevents the commit. With `None`, each proxy applies
    // its own default.
    let new = Xid::new(leader.now(), rand::random()).with_strict_option(None);
    let name = name.or_else(|| id.clone()).unwrap_or_default();
    let saga = Saga {
        xid: new,
        name,
        timeout_ms,
        tenant: tenant.clone(),
        id: id.clone(),
        steps: steps.collect(),
        headers,
    };

    // If a saga with this id and the same steps exists, its xid is returned in place of the new one. With other steps,
    // `begin_saga` returns `None`.
    let begin = async {
        let xid = leader.begin_saga(saga).await.map_err(|answer| api_error(new, answer, None))?;
        let xid =
            xid.ok_or_else(|| ApiError::new(StatusCode::CONFLICT, "a saga with this id has other steps"))?;
        Ok(xid)
    };

    // The request is recorded in the log of applications' requests, and not in the operators' audit log. It has no `by` and no
    // `reason`, so both are empty.
    let event = event("saga", new.to_string(), ("", ""), &principal)?;
    let xid = audited(&admin.requests, event, begin, |xid| format!("running as {xid}")).await?;
    if wait {
        leader.settled(xid, Duration::from_millis(timeout_ms) + COMPENSATION_WAIT).await;
    }

    // Of an old saga, only the id and the outcome may be retained.
    let by_id = |state: &State| Some((state.saga_outcome(&tenant, id.as_ref()?)?, String::new()));
    let (status, reason) = leader
        .node()
        .read(|state| state.status(xid).or_else(|| by_id(state)))
        .ok_or_else(|| ApiError::unknown(xid))?;
    let code = match status {
        TxStatus::Committed => StatusCode::OK,
        TxStatus::Active => StatusCode::ACCEPTED,
        TxStatus::RollingBack | TxStatus::Blocked | TxStatus::RolledBack => StatusCode::CONFLICT,
    };
    Ok((
        code,
        Json(api::Outcome {
            xid: xid.to_string(),
            status: status.as_str().to_owned(),
            // The outer `Some` makes the field appear in the JSON, and the inner one keeps it from being null.
            reason: Some(Some(reason)),
        }),
    ))
}

/// The query parameters that `messages` accepts.
pub(super) const MESSAGES_QUERY: &[&str] = &["target", "limit"];

/// Lists the undelivered messages of all databases.
pub(super) async fn messages(
    Shared(admin): Shared<SharedAdmin>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::Messages> {
    let mut parameters = parameters(query, MESSAGES_QUERY)?;
    let request =
        OutboxRequest { target: parameters.remove("target").unwrap_or_default(), ..Default::default() };
    Ok(Json(outbox(&admin.leader()?, request, limit(&parameters, 100)?).await))
}

/// Resumes the delivery of messages that were *given up*, so that no further attempt would be made. It takes the one with an id,
/// or those of a target.
pub(super) async fn retry(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    bytes: Bytes,
) -> JsonResult<api::Messages> {
    let leader = admin.leader()?;
    let RetryBody { id, target, by, reason } = body(&bytes)?;
    if id.is_empty() && target.is_empty() {
        return Err(ApiError::bad("give the \"id\" of a message, or a \"target\""));
    }
    let what = format!("retry messages {:.64}", if id.is_empty() { &target } else { &id });
    let event = event(&what, String::new(), (&by, &reason), &principal)?;

    // `message` is the message's id. The request's own `id` is filled in by the leader.
    let act = async {
        let page =
            outbox(&leader, OutboxRequest { id: 0, target, message: id, retry: true }, usize::MAX).await;
        match page.messages.is_empty() && page.missing.is_empty() {
            true => Err(ApiError::new(StatusCode::NOT_FOUND, "no such message has been given up")),
            false => Ok(page),
        }
    };
    let count = |page: &api::Messages| format!("{} messages", page.messages.len());
    Ok(Json(audited(&admin.audit, event, act, count).await?))
}

/// Passes a request on to the outboxes of the databases, and lists the messages that they name. `missing` has the outboxes that
/// could not be read.
async fn outbox(leader: &LeaderRef, request: OutboxRequest, limit: usize) -> api::Messages {
    let list = leader.outboxes(request).await;
    let line =
        |OutboxEntry { resource, id, xid, target, key, state, attempts, age_ms, error }| api::Message {
            id,
            resource,
            xid: Some(xid).filter(|xid| !xid.is_empty()),
            target,
            key,
            state,
            attempts,
            age_ms,
            error,
        };
    api::Messages {
        messages: list.entries.into_iter().take(limit).map(line).collect(),
        missing: list.missing,
    }
}
