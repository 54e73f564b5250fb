//! The HTTP API for operators and monitoring. The CLI and the console can do only what this API can.

mod access;
mod activity;
mod audit;
mod branches;
mod callbacks;
mod cluster;
mod console;
mod filter;
mod forward;
mod health;
mod metrics;
mod primaries;
mod show;
mod transactions;

use crate::audit::Audit;
use crate::cluster::Cluster;
use crate::drain::Spawner;
use crate::leader::LeaderRef;
use crate::security::Security;
use atone_protocol::{Refusal, TxStatus, Xid, messages::Answer};
pub(crate) use audit::Begun;
use axum::extract::{Request, State as Shared};
use axum::http::{StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
pub(crate) use forward::serve as serve_forwarded;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// How long a request waits for an election.
const ELECTION: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state shared by all handlers.
pub struct AdminState {
    /// This node and its cluster.
    pub cluster: Arc<Cluster>,
    /// The audit log of operator actions.
    pub(crate) audit: Arc<Audit>,
    /// The log of applications' requests for their own transactions.
    pub(crate) requests: Arc<Audit>,
    pub(crate) begun: Begun,
    pub(crate) spawner: Spawner,
}

type SharedAdmin = Arc<AdminState>;

impl AdminState {
    /// The leader. [`redirect_to_leader`] has already handled requests that reached another node.
    fn leader(&self) -> Result<LeaderRef, ApiError> {
        self.cluster.leader().ok_or_else(ApiError::starting)
    }

    /// Runs `act` to completion even if the client disconnects.
    async fn run_detached<T: Send + 'static>(
        &self,
        act: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (done, end) = oneshot::channel();
        self.spawner.spawn("membership change", async move {
            let _ = done.send(act.await);
        });
        end.await.unwrap_or_else(|_| Err(ApiError::starting()))
    }
}

/// An HTTP error response.
struct ApiError(StatusCode, Value);

impl ApiError {
    fn new(code: StatusCode, error: impl std::fmt::Display) -> Self {
        Self(code, json!({ "error": error.to_string() }))
    }

    fn bad(error: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, error)
    }

    fn unknown(xid: impl std::fmt::Display) -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            format!("no global transaction {xid}: it never began, or is no longer retained"),
        )
    }

    fn starting() -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "the cluster has no leader; try again")
    }

    /// Marks the request as not attempted, so that the client may send it to another node.
    fn untried(mut self) -> Response {
        self.1["untried"] = true.into();
        self.into_response()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, Json(self.1)).into_response()
    }
}

/// Maps an unsuccessful answer to an HTTP error.
fn api_error(xid: Xid, answer: Answer, status: Option<TxStatus>) -> ApiError {
    match answer {
        Answer::Refused(Refusal::Unknown) => ApiError::unknown(xid),
        Answer::Refused(refusal @ (Refusal::Finished { .. } | Refusal::RollbackOnly { .. })) => {
            let status = match &refusal {
                Refusal::Finished { status, .. } => Some(*status),
                _ => status,
            };
            let status = status.map(TxStatus::as_str);
            ApiError(StatusCode::CONFLICT, json!({ "error": refusal.to_string(), "status": status }))
        }
        Answer::Refused(refusal) => ApiError::bad(refusal),
        Answer::Unavailable(why) => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why),
        Answer::NotLeader(leader) => ApiError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("this node is not the leader; try '{leader}'"),
        ),
        answer @ (Answer::Done
        | Answer::Registered(_)
        | Answer::ReadChecked { .. }
        | Answer::Policy(_)
        | Answer::Accepted
        | Answer::Lease(_)
        | Answer::Status(..)) => {
            ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("unexpected answer {answer:?}"))
        }
    }
}

/// All routes, behind the access check.
pub(crate) fn router(admin: Arc<AdminState>, security: &Security) -> Router {
    // Routes that only the leader serves. Other nodes redirect.
    let led = Router::new()
        .route("/v1/transactions", get(transactions::list).post(transactions::begin))
        .route("/v1/transactions/{xid}", get(transactions::show))
        .route("/v1/transactions/{xid}/commit", post(transactions::commit))
        .route("/v1/transactions/{xid}/rollback", post(transactions::rollback))
        .route("/v1/transactions/{xid}/branches/{branch}/rows", get(branches::rows))
        .route("/v1/transactions/{xid}/branches/{branch}/resolve", post(branches::resolve))
        .route("/v1/transactions/{xid}/branches", post(callbacks::tcc))
        .route("/v1/sagas", post(callbacks::saga))
        .route("/v1/messages", get(callbacks::messages))
        .route("/v1/messages/retry", post(callbacks::retry))
        .route("/v1/locks", get(transactions::locks))
        .route("/v1/waits", get(activity::waits))
        .route("/v1/sessions", get(activity::sessions))
        .route("/v1/sessions/{resource}/{connection}/kill", post(activity::kill))
        .route("/v1/resources/{resource}/primary", post(primaries::set))
        .route("/v1/overview", get(activity::overview))
        .route("/v1/cluster/nodes", post(cluster::add))
        .route("/v1/cluster/nodes/{node}/remove", post(cluster::remove))
        .route("/v1/cluster/leader", post(cluster::transfer))
        .route_layer(from_fn_with_state(Arc::clone(&admin), redirect_to_leader));
    Router::new()
        .merge(led)
        .merge(console::routes())
        .route("/v1/whoami", get(access::whoami))
        .route("/v1/health", get(health::health))
        .route("/v1/health/alive", get(health::alive))
        .route("/v1/cluster", get(cluster::show))
        .route("/v1/cluster/init", post(cluster::init))
        .route("/v1/audit", get(audit::list))
        .route("/metrics", get(metrics::render))
        .fallback(|| async { ApiError::new(StatusCode::NOT_FOUND, "not found; the API is under /v1") })
        .method_not_allowed_fallback(|| async {
            ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method not allowed")
        })
        .with_state(admin)
        .layer(from_fn_with_state(security.tokens.clone(), access::guard))
        .layer(Extension(security.tls.clone()))
        .layer(map_response(access::challenge))
}

/// Redirects to the leader. While there is none, waits briefly for an election.
async fn redirect_to_leader(Shared(admin): Shared<SharedAdmin>, request: Request, next: Next) -> Response {
    let deadline = Instant::now() + ELECTION;
    loop {
        if let Some(leader) = admin.cluster.leader() {
            leader.flush_begins().await;
            return next.run(request).await;
        }
        let me = admin.cluster.identity().map(|me| me.node);
        let other = admin.cluster.node().and_then(|node| node.leader()).filter(|(node, _)| Some(*node) != me);
        if let Some((node, address)) =
            other.as_ref().filter(|_| request.headers().contains_key(forward::FORWARD))
        {
            return forward::to_node(&admin, (*node, address), request).await.into_response();
        }
        let error = match admin.cluster.leader_http().await {
            Ok(http) if http != admin.cluster.addresses().http => return to(&http, request.uri()),
            // Both nodes have the same HTTP address, so each listens on loopback only.
            Ok(http) if other.is_some() => {
                let (node, address) = other.unwrap_or_default();
                let why = format!(
                    "the leader, node {node} ({address}), serves HTTP only on its own machine, at {http}; \
                     set http in its configuration to an address that other machines can reach"
                );
                return ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why).untried();
            }
            // This node is about to lead, or has just stopped leading.
            Ok(_) => ApiError::starting(),
            Err(error) => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error),
        };
        if Instant::now() >= deadline {
            return error.untried();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Redirects to the same path on another node. With TLS, `http` already includes the scheme.
fn to(http: &str, page: &Uri) -> Response {
    let scheme = if http.contains("://") { "" } else { "http://" };
    Redirect::temporary(&format!("{scheme}{http}{page}")).into_response()
}

/// Parses a query string. Unknown and repeated parameters are errors.
fn parameters(query: Option<String>, known: &[&str]) -> Result<BTreeMap<String, String>, ApiError> {
    let uri: Uri = format!("/?{}", query.unwrap_or_default()).parse().map_err(ApiError::bad)?;
    let axum::extract::Query(pairs) =
        axum::extract::Query::<Vec<(String, String)>>::try_from_uri(&uri).map_err(ApiError::bad)?;
    let mut found = BTreeMap::new();
    for (key, value) in pairs {
        if !known.contains(&key.as_str()) {
            let expected =
                if known.is_empty() { "none".to_owned() } else { format!("one of {}", known.join(", ")) };
            return Err(ApiError::bad(format!("unknown parameter '{key}'; expected {expected}")));
        }
        if found.insert(key.clone(), value).is_some() {
            return Err(ApiError::bad(format!("duplicate parameter '{key}'")));
        }
    }
    Ok(found)
}

fn limit(parameters: &BTreeMap<String, String>, default: usize) -> Result<usize, ApiError> {
    match parameters.get("limit") {
        None => Ok(default),
        Some(text) => match text.parse() {
            Ok(limit @ 1..=10_000) => Ok(limit),
            _ => Err(ApiError::bad(format!("limit '{text}' is not a number from 1 to 10000"))),
        },
    }
}

fn status(text: &str) -> Result<TxStatus, ApiError> {
    use TxStatus::{Active, Blocked, Committed, RolledBack, RollingBack};
    let all = [Active, Committed, RollingBack, Blocked, RolledBack];
    all.into_iter().find(|status| status.as_str() == text).ok_or_else(|| {
        let words = all.map(TxStatus::as_str).join(", ");
        ApiError::bad(format!("status '{text}' is not one of {words}"))
    })
}
