//! One request in its own global transaction. The client gets no response before the decision.

use super::{Gateway, carriers, error, replay::Replay, upstream::Failure, verdict::failure_of};
use crate::{config::Success, metrics::gateway::Outcome, tasks};
use atone_protocol::{
    CallError, Refusal, TxStatus, Xid,
    activity::{Details, Origin},
};
use axum::{
    Json,
    body::Body,
    response::{IntoResponse, Response},
};
use hyper::{
    Request, StatusCode,
    header::{HeaderName, HeaderValue},
};
use serde_json::json;
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::oneshot;

/// How long a response waits for the undo, so that the client's next request finds the old rows.
const ROLLBACK_WAIT: Duration = Duration::from_secs(10);
/// A retry ranks as old as its first attempt, up to this age, so that it is not the deadlock victim again.
const MAX_SENIORITY: Duration = Duration::from_secs(20);
const STATUS: HeaderName = HeaderName::from_static("atone-status");
/// Who decides, in the transaction's timeline.
const DECIDER: &str = "the gateway";

/// Runs in its own task, so that the transaction is decided even if the client disconnects.
pub async fn run(
    gateway: Arc<Gateway>,
    name: String,
    client: SocketAddr,
    request: Request<Body>,
) -> Response {
    let (mut done, response) = oneshot::channel();
    let work = gateway.work.clone();
    let task = async move {
        let started = Instant::now();
        let Some((outcome, response)) = serve(&gateway, &name, client, request, &mut done).await else {
            return gateway.metrics.count(Outcome::NotBegun);
        };
        gateway.metrics.count(outcome);
        gateway.metrics.transactions.observe(started.elapsed());
        // Nobody listens if the client has gone.
        let _ = done.send(response);
    };
    tasks::spawn("gateway request", work.track_future(task));
    response.await.unwrap_or_else(|_| error(StatusCode::INTERNAL_SERVER_ERROR, "the gateway failed"))
}

/// Queues the request, and runs its attempts. `None`: the client has gone before the first.
async fn serve(
    gateway: &Gateway,
    name: &str,
    client: SocketAddr,
    request: Request<Body>,
    done: &mut oneshot::Sender<Response>,
) -> Option<(Outcome, Response)> {
    let config = &gateway.config;
    let applies = |rule: &&Success| {
        rule.routes.is_empty()
            || rule.routes.iter().any(|route| route.matches(request.method(), request.uri().path()))
    };
    let rules = Vec::from_iter(config.success.iter().filter(applies).cloned());
    let admit = async {
        let request = match config.retries {
            0 => Replay::once(request),
            _ => Replay::read(request, config.max_retry_bytes).await.ok()?,
        };
        Some((request, gateway.turns.acquire().await.ok()?))
    };
    let admitted = tokio::select! {
        biased;
        admitted = tokio::time::timeout(Duration::from_millis(config.timeout_ms), admit) => admitted,
        () = done.closed() => return None,
    };
    let (mut request, _turn) = match admitted {
        Ok(Some(admitted)) => admitted,
        Ok(None) => {
            return Some(not_begun(
                StatusCode::BAD_REQUEST,
                "the request's body is incomplete",
                gateway.coordinator.new_xid(Duration::ZERO, false),
            ));
        }
        Err(_) => {
            let text = "the request did not get its turn, or its body did not arrive, within timeout_ms; it was not forwarded";
            return Some(not_begun(
                StatusCode::SERVICE_UNAVAILABLE,
                text,
                gateway.coordinator.new_xid(Duration::ZERO, false),
            ));
        }
    };
    let (first, mut retries) = (Instant::now(), config.retries);
    loop {
        let xid = gateway.coordinator.new_xid(first.elapsed().min(MAX_SENIORITY), config.strict);
        let (outcome, response) = transact(gateway, (xid, name), client, request.request(), &rules).await;
        let may_retry = matches!(outcome, Outcome::RolledBack | Outcome::CommitRefused)
            && retries > 0
            && request.is_repeatable()
            && !done.is_closed();
        if !may_retry || gateway.coordinator.is_retryable(xid).await != Ok(true) {
            return Some((outcome, response));
        }
        retries -= 1;
        gateway.metrics.retries.inc();
    }
}

fn not_begun(code: StatusCode, text: &str, xid: Xid) -> (Outcome, Response) {
    (Outcome::NotBegun, failed(code, text, xid, "not_begun"))
}

/// One attempt.
async fn transact(
    gateway: &Gateway,
    (xid, name): (Xid, &str),
    client: SocketAddr,
    mut request: Request<Body>,
    rules: &[Success],
) -> (Outcome, Response) {
    let timeout = Duration::from_millis(gateway.config.timeout_ms);
    let deadline = tokio::time::Instant::now() + timeout;
    carriers::put_xid(request.headers_mut(), xid);
    if let Err(error) = gateway.coordinator.begin_pipelined(xid, name, timeout).await {
        tracing::warn!(%error, "the gateway cannot begin a global transaction");
        let text = "cannot begin a global transaction; the request was not forwarded";
        return not_begun(StatusCode::SERVICE_UNAVAILABLE, text, xid);
    }
    let traceparent = request.headers()[carriers::TRACEPARENT].to_str().unwrap_or_default().to_owned();
    let origin = Origin { client: client.to_string(), traceparent, ..Origin::default() };
    gateway.coordinator.report_details(Details { xid, branch: None, origin, elapsed: Duration::ZERO });
    let fetch = gateway.upstream.fetch(request, gateway.config.max_response_bytes);
    match tokio::time::timeout_at(deadline, fetch).await.unwrap_or(Err(Failure::Timeout)) {
        Ok(mut complete) => match failure_of(&mut complete, rules, gateway.config.max_response_bytes).await {
            None => commit(gateway, xid, complete.response).await,
            Some(reason) => {
                let status = roll_back(gateway, xid, &reason).await;
                (Outcome::RolledBack, labelled(complete.response, xid, status))
            }
        },
        Err(failure) => {
            let reason = failure.to_string();
            let status = roll_back(gateway, xid, &reason).await;
            (Outcome::UpstreamFailed, failed(failure.status(), &reason, xid, status))
        }
    }
}

async fn commit(gateway: &Gateway, xid: Xid, response: Response) -> (Outcome, Response) {
    match gateway.coordinator.commit_as(DECIDER, xid).await {
        Ok(status) => (Outcome::Committed, labelled(response, xid, status.as_str())),
        Err(CallError::Refused(
            refusal @ (Refusal::Finished { .. } | Refusal::RollbackOnly { .. } | Refusal::ReadUndone { .. }),
        )) => {
            // The reason may name rows and databases, so only the log has it.
            tracing::warn!(%xid, %refusal, "the gateway cannot commit");
            let status = roll_back(gateway, xid, "the commit failed").await;
            let text = "the commit failed: the global transaction was rolled back";
            (Outcome::CommitRefused, failed(StatusCode::CONFLICT, text, xid, status))
        }
        Err(error) => {
            tracing::error!(%xid, %error, "the gateway does not know whether its commit succeeded");
            let text = "the coordinator did not confirm the commit; the outcome is unknown";
            (Outcome::Unknown, failed(StatusCode::SERVICE_UNAVAILABLE, text, xid, "unknown"))
        }
    }
}

/// Returns the transaction's status.
async fn roll_back(gateway: &Gateway, xid: Xid, reason: &str) -> &'static str {
    match gateway.coordinator.rollback_as(DECIDER, xid, reason, ROLLBACK_WAIT).await {
        // The application has the xid, and may have committed it.
        Ok(status) | Err(CallError::Refused(Refusal::Finished { status, .. })) => status.as_str(),
        Err(error) => {
            tracing::warn!(%xid, %error, "the gateway cannot roll back; the transaction will time out");
            TxStatus::RollingBack.as_str()
        }
    }
}

fn failed(code: StatusCode, text: &str, xid: Xid, status: &'static str) -> Response {
    let body = json!({ "error": text, "xid": xid.to_string(), "status": status });
    labelled((code, Json(body)).into_response(), xid, status)
}

fn labelled(mut response: Response, xid: Xid, status: &'static str) -> Response {
    let headers = response.headers_mut();
    headers.extend(xid.to_string().parse().ok().map(|value: HeaderValue| (carriers::XID, value)));
    headers.insert(STATUS, HeaderValue::from_static(status));
    response
}
