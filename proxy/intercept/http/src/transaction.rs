//! Runs one HTTP request in its own global transaction, for the *gateway*, the reverse proxy in front of an application. The
//! client gets no response before the decision.
//!
//! The request first waits for its *turn*, a place within `max_concurrency`. Each *attempt* then begins a transaction, forwards
//! the request with the xid, and commits or rolls back according to the response. An attempt that has lost a conflict with
//! another transaction is repeated, up to `retries` times.

use super::{
    Gateway, carriers, error,
    replay::Replay,
    routing,
    upstream::Failure,
    verdict::{self, ResponseVerdict},
};
use atone_protocol::{
    Refusal, TxStatus, Xid,
    activity::{Details, Origin},
};
use atone_proxy_config::Success;
use atone_proxy_coordinator_client::CallError;
use atone_proxy_io::{metrics::gateway::Outcome, tasks};
use axum::{
    Json,
    body::Body,
    response::{IntoResponse, Response},
};
use hyper::{
    Request, StatusCode,
    header::{HeaderName, HeaderValue, VARY},
};
use serde_json::json;
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// How long a response waits for the undo, so that the client's next request finds the old rows.
const ROLLBACK_WAIT: Duration = Duration::from_secs(10);
/// A retry gets an xid that is as old as its first attempt, up to this age. The youngest transaction of a deadlock is its victim,
/// so the retry is not chosen again.
const MAX_SENIORITY: Duration = Duration::from_secs(20);
const STATUS: HeaderName = HeaderName::from_static("atone-status");
/// The name under which the gateway begins and decides transactions. Operators see it in a transaction's timeline.
const DECIDER: &str = "the gateway";

/// Serves a request whose route is called `name`. The work runs in its own task, so that the transaction is decided even if the
/// client disconnects.
pub(crate) async fn run(
    gateway: Arc<Gateway>,
    name: String,
    client: SocketAddr,
    request: Request<Body>,
) -> Response {
    let (mut done, response) = oneshot::channel();

    // `work` tracks the tasks that a shutdown waits for.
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

/// Queues the request, and runs its attempts. Returns the outcome for the metrics and the response, or `None` if the client has
/// gone before the first attempt. `done` only shows whether the client is still there.
async fn serve(
    gateway: &Gateway,
    name: &str,
    client: SocketAddr,
    request: Request<Body>,
    done: &mut oneshot::Sender<Response>,
) -> Option<(Outcome, Response)> {
    let config = &gateway.config;

    // Choose the route's `success` rules, which say what a response's body must contain for a commit.
    let applies = |rule: &&Success| rule.routes.is_empty() || routing::find(&rule.routes, &request).is_some();
    let rules = Vec::from_iter(config.success.iter().filter(applies).cloned());

    // Wait for the request's body and its turn.
    let admitted = tokio::select! {
        biased;
        admitted = tokio::time::timeout(Duration::from_millis(config.timeout_ms), admit(gateway, request)) => admitted,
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

    // Run attempts until one commits or may not be repeated. The coordinator allows a retry only if the failed attempt is wholly
    // undone, and its writes have failed only because of other transactions. `losses` counts those failed attempts. After
    // several, `precedence` holds back the gateway's other requests for a while, so that this one can run alone.
    let first = Instant::now();
    let mut losses = 0;
    loop {
        let attempt = async {
            // The xid carries the option `strict`, with which a write that has failed because of Atone prevents the commit. The
            // `false` leaves the option unset, and the next call sets it as configured.
            let age = first.elapsed().min(MAX_SENIORITY);
            let xid = gateway.coordinator.new_xid(age, false).with_strict_option(Some(config.strict));
            let attempt = Attempt { xid, name, client, is_retry: losses > 0 };
            (xid, transact(gateway, attempt, request.request(), &rules).await)
        };
        let (xid, (outcome, response)) = gateway.precedence.run(losses, first.elapsed(), attempt).await;
        let may_retry = matches!(outcome, Outcome::RolledBack | Outcome::CommitRefused)
            && losses < config.retries
            && request.is_repeatable()
            && !done.is_closed();
        if !may_retry || gateway.coordinator.is_retryable(xid).await != Ok(true) {
            return Some((outcome, response));
        }
        losses += 1;
        gateway.metrics.retries.inc();
    }
}

/// A request's place within `max_concurrency`, which is free again once this is dropped.
///
/// It is a channel, because the place may come later. A body above `max_retry_bytes` is not kept, but streamed to the application
/// at once, and only its last frame waits for the place. An application that reads the whole request before it works thus still
/// starts in its turn.
type Turn = oneshot::Receiver<OwnedSemaphorePermit>;

/// Reads a request's body and then waits for its turn, so that a slow upload keeps nobody waiting. The `Replay` gives the request
/// for each attempt. `None` if the body breaks off.
async fn admit(gateway: &Gateway, request: Request<Body>) -> Option<(Replay, Turn)> {
    let config = &gateway.config;
    let mut request = if config.retries > 0 || config.max_concurrency.is_some() {
        Replay::read(request, config.max_retry_bytes).await.ok()?
    } else {
        Replay::once(request)
    };
    let (give, turn) = oneshot::channel();
    let turns = gateway.turns.clone();
    let take_turn = async move {
        // The semaphore is never closed. If the request has ended meanwhile, the turn is dropped at once.
        if let Ok(permit) = turns.acquire_owned().await {
            let _ = give.send(permit);
        }
    };
    if request.is_repeatable() || config.max_concurrency.is_none() {
        take_turn.await;
    } else {
        request.hold_back_end(take_turn);
    }
    Some((request, turn))
}

/// The gateway's response to a request that was not forwarded. It names an xid, even if no transaction has begun under that.
fn not_begun(code: StatusCode, text: &str, xid: Xid) -> (Outcome, Response) {
    (Outcome::NotBegun, failed(code, text, xid, "not_begun"))
}

/// One attempt of a request, with its own global transaction.
struct Attempt<'a> {
    xid: Xid,
    name: &'a str,
    client: SocketAddr,
    is_retry: bool,
}

/// Begins the attempt's transaction, forwards the request, and decides.
async fn transact(
    gateway: &Gateway,
    Attempt { xid, name, client, is_retry }: Attempt<'_>,
    mut request: Request<Body>,
    rules: &[Success],
) -> (Outcome, Response) {
    let timeout = Duration::from_millis(gateway.config.timeout_ms);
    let deadline = tokio::time::Instant::now() + timeout;
    carriers::put_xid(request.headers_mut(), xid);

    // Begin the transaction. This proxy is its *owner*, so it is rolled back if the proxy is gone. Then tell the coordinator, for
    // operators, where the request came from: the client's address, and the W3C trace header that `put_xid` has ensured.
    let owner = Some(gateway.coordinator.gateway_owner());
    if let Err(error) = gateway.coordinator.begin_as(DECIDER, owner, xid, name, timeout).await {
        tracing::warn!(%error, "the gateway cannot begin a global transaction");
        let text = "cannot begin a global transaction; the request was not forwarded";
        return not_begun(StatusCode::SERVICE_UNAVAILABLE, text, xid);
    }
    let traceparent = request.headers()[carriers::TRACEPARENT].to_str().unwrap_or_default().to_owned();
    let origin = Origin { client: client.to_string(), traceparent, ..Origin::default() };
    gateway.coordinator.report_details(Details { xid, branch: None, origin, elapsed: Duration::ZERO });

    // Forward the request, and judge the complete response.
    let fetch = gateway.upstream.fetch(request, gateway.config.max_response_bytes);
    let mut complete = match tokio::time::timeout_at(deadline, fetch).await.unwrap_or(Err(Failure::Timeout)) {
        Ok(complete) => complete,
        Err(failure) => {
            let response = fail(gateway, xid, failure.status(), &failure.to_string()).await;
            return (Outcome::UpstreamFailed, response);
        }
    };
    let verdict = verdict::of(&mut complete, rules, gateway.config.max_response_bytes).await;
    let response = complete.response;

    // From here on, the gateway may replace the application's response with an error of its own.
    let (outcome, mut error) = match verdict {
        ResponseVerdict::Failed(reason) => {
            let status = roll_back(gateway, xid, &reason).await;
            return (Outcome::RolledBack, labelled(response, xid, status));
        }
        ResponseVerdict::Unreadable(reason) => {
            (Outcome::UpstreamFailed, fail(gateway, xid, StatusCode::BAD_GATEWAY, &reason).await)
        }
        // A retry follows an attempt that has written and was undone, so it should write too. If it succeeds without a branch,
        // the application may have answered from a cache, with the response of the undone attempt. That success is not trusted.
        ResponseVerdict::Succeeded if is_retry && gateway.coordinator.has_branches(xid).await != Ok(true) => {
            let reason = "the request was undone, and its retry reports success without a write";
            (Outcome::CommitRefused, fail(gateway, xid, StatusCode::CONFLICT, reason).await)
        }
        ResponseVerdict::Succeeded => match commit(gateway, xid).await {
            Ok(status) => return (Outcome::Committed, labelled(response, xid, status.as_str())),
            Err(refused) => refused,
        },
    };
    // Without the application's CORS headers, a browser would hide the error from the page.
    let is_cors = |name: &HeaderName| name.as_str().starts_with("access-control-") || name == VARY;
    for (name, value) in response.headers().iter().filter(|(name, _)| is_cors(name)) {
        error.headers_mut().append(name, value.clone());
    }
    (outcome, error)
}

/// Rolls back, and makes the gateway's own response.
async fn fail(gateway: &Gateway, xid: Xid, code: StatusCode, reason: &str) -> Response {
    let status = roll_back(gateway, xid, reason).await;
    failed(code, reason, xid, status)
}

/// Commits. If that fails, it returns the outcome for the metrics, and the gateway's own response in place of the application's.
async fn commit(gateway: &Gateway, xid: Xid) -> Result<TxStatus, (Outcome, Response)> {
    match gateway.coordinator.commit_as(DECIDER, xid).await {
        Ok(status) => Ok(status),
        // The transaction is already decided, or a branch has failed, or it has read a change that has not committed.
        Err(CallError::Refused(
            refusal @ (Refusal::Finished { .. } | Refusal::RollbackOnly { .. } | Refusal::ReadUndone { .. }),
        )) => {
            // The reason may name rows and databases, so only the log has it.
            tracing::warn!(%xid, %refusal, "the gateway cannot commit");
            let status = roll_back(gateway, xid, "the commit failed").await;
            let text = "the commit failed: the global transaction was rolled back";
            Err((Outcome::CommitRefused, failed(StatusCode::CONFLICT, text, xid, status)))
        }
        Err(error) => {
            tracing::error!(%xid, %error, "the gateway does not know whether its commit succeeded");
            let text = "the coordinator did not confirm the commit; the outcome is unknown";
            // HTTP clients and load balancers repeat a request after 502, 503 or 504, which could commit it twice.
            Err((Outcome::Unknown, failed(StatusCode::INTERNAL_SERVER_ERROR, text, xid, "unknown")))
        }
    }
}

/// Rolls back, and returns the transaction's status.
pub(crate) async fn roll_back(gateway: &Gateway, xid: Xid, reason: &str) -> &'static str {
    match gateway.coordinator.rollback_as(DECIDER, xid, reason, ROLLBACK_WAIT).await {
        // The application has the xid, and may have committed it.
        Ok(status) | Err(CallError::Refused(Refusal::Finished { status, .. })) => status.as_str(),
        Err(error) => {
            tracing::warn!(%xid, %error, "the gateway cannot roll back; the transaction will time out");
            TxStatus::RollingBack.as_str()
        }
    }
}

/// The gateway's own JSON error response. `status` is that of the transaction.
fn failed(code: StatusCode, text: &str, xid: Xid, status: &'static str) -> Response {
    let body = json!({ "error": text, "xid": xid.to_string(), "status": status });
    labelled((code, Json(body)).into_response(), xid, status)
}

/// Adds the headers `Atone-Xid` and `Atone-Status` to a response.
fn labelled(mut response: Response, xid: Xid, status: &'static str) -> Response {
    let headers = response.headers_mut();
    headers.extend(xid.to_string().parse().ok().map(|value: HeaderValue| (carriers::XID, value)));
    headers.insert(STATUS, HeaderValue::from_static(status));
    response
}
