//! One request in its own global transaction. The client gets no response before the decision.

use super::{
    Gateway, carriers, error,
    upstream::{Complete, Failure},
};
use crate::{ids, metrics::gateway::Outcome, tasks};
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
    let (done, response) = oneshot::channel();
    let work = gateway.work.clone();
    let task = async move {
        let started = Instant::now();
        let (outcome, response) = transact(&gateway, &name, client, request).await;
        gateway.metrics.count(outcome);
        gateway.metrics.transactions.observe(started.elapsed());
        // Nobody listens if the client has gone.
        let _ = done.send(response);
    };
    tasks::spawn("gateway request", work.track_future(task));
    response.await.unwrap_or_else(|_| error(StatusCode::INTERNAL_SERVER_ERROR, "the gateway failed"))
}

async fn transact(
    gateway: &Gateway,
    name: &str,
    client: SocketAddr,
    mut request: Request<Body>,
) -> (Outcome, Response) {
    let (xid, timeout) = (ids::xid(), Duration::from_millis(gateway.config.timeout_ms));
    let deadline = tokio::time::Instant::now() + timeout;
    carriers::put_xid(request.headers_mut(), xid);
    if let Err(error) = gateway.coordinator.begin_pipelined(xid, name, timeout).await {
        tracing::warn!(%error, "the gateway cannot begin a global transaction");
        let text = "cannot begin a global transaction; the request was not forwarded";
        return (Outcome::NotBegun, failed(StatusCode::SERVICE_UNAVAILABLE, text, xid, "not_begun"));
    }
    let traceparent = request.headers()[carriers::TRACEPARENT].to_str().unwrap_or_default().to_owned();
    let origin = Origin { client: client.to_string(), traceparent, ..Origin::default() };
    gateway.coordinator.report_details(Details { xid, branch: None, origin, elapsed: Duration::ZERO });
    let fetch = gateway.upstream.fetch(request, gateway.config.max_response_bytes);
    match tokio::time::timeout_at(deadline, fetch).await.unwrap_or(Err(Failure::Timeout)) {
        Ok(complete) => match failure_of(&complete) {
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

/// The reason for a rollback, if the response reports a failure.
fn failure_of(Complete { response, grpc_status }: &Complete) -> Option<String> {
    let status = response.status();
    if !status.is_success() && !status.is_redirection() {
        return Some(format!("the upstream answered {}", status.as_u16()));
    }
    let code = grpc_status.as_ref().filter(|code| *code != "0")?;
    Some(format!("the upstream answered with gRPC status {}", code.to_str().unwrap_or("?")))
}

async fn commit(gateway: &Gateway, xid: Xid, response: Response) -> (Outcome, Response) {
    match gateway.coordinator.commit_as(DECIDER, xid).await {
        Ok(status) => (Outcome::Committed, labelled(response, xid, status.as_str())),
        Err(CallError::Refused(refusal @ (Refusal::Finished { .. } | Refusal::RollbackOnly { .. }))) => {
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
