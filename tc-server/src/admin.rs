//! The HTTP API for operators and monitoring. The CLI and the console can do only what this API can.
//!
//! This file has the routes, the error type and the parsing of parameters. The handlers are in the submodules. Most routes need
//! the leader, and another node redirects them there. The *console* is the web page for operators.
//!
//! A `Route` has a path, the name of its operation in the OpenAPI document, and a handler. `query`, `body` and `reply` describe
//! it for that document, and `reply` lists the status codes that come with the reply's type.

mod access;
mod activity;
mod audit;
mod branches;
mod callbacks;
mod cluster;
mod console;
mod coverage;
mod filter;
mod forward;
mod health;
mod losses;
mod metrics;
mod openapi;
mod primaries;
mod readiness;
mod resolutions;
mod show;
mod transactions;
mod verdict;

use atone_protocol::{Refusal, TxStatus, Xid, messages::Answer};
use atone_tc_server_management::api;
use atone_tc_server_management::audit::Audit;
use atone_tc_server_management::security::Security;
use atone_tc_server_node::cluster::Cluster;
use atone_tc_server_node::drain::Spawner;
use atone_tc_server_node::leader::LeaderRef;
use atone_tc_server_node::seata::Seata;
pub(crate) use audit::Begun;
use axum::extract::{Request, State as Shared};
use axum::http::{StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state, map_response};
use axum::response::{IntoResponse, Redirect, Response};
use axum::{Extension, Json, Router};
pub(crate) use forward::serve as serve_forwarded;
use openapi::Route;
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
pub(crate) struct AdminState {
    /// This node and its cluster.
    pub cluster: Arc<Cluster>,
    /// The audit log of operator actions.
    pub(crate) audit: Arc<Audit>,
    /// The log of applications' requests for their own transactions.
    pub(crate) requests: Arc<Audit>,
    /// Which client has begun each undecided transaction over HTTP.
    pub(crate) begun: Begun,
    /// This node's service for the clients of Seata, another system for global transactions.
    pub(crate) seata: Arc<Seata>,
    /// How this node's registration in *Nacos* stands, the service registry in which Seata's clients look for a coordinator.
    /// `None` without `[seata.nacos]`.
    pub(crate) nacos: Option<crate::nacos::Status>,
    pub(crate) spawner: Spawner,
}

type SharedAdmin = Arc<AdminState>;

impl AdminState {
    /// The leader's problems, with those of its audit logs and its registration in Nacos.
    fn problems(&self, leader: &LeaderRef) -> Vec<api::Problem> {
        let failures = [&self.audit, &self.requests].into_iter().filter_map(|log| log.failure());
        let problem = |why| api::Problem {
            kind: "audit_log".to_owned(),
            message: format!("{why}; requests that must be audited are refused"),
            ..api::Problem::default()
        };
        leader.problems().into_iter().chain(failures.map(problem)).chain(self.nacos_problem()).collect()
    }

    /// What is wrong with this node's registration in Nacos.
    fn nacos_problem(&self) -> Option<api::Problem> {
        self.nacos.as_ref()?.problem()
    }
}

impl AdminState {
    /// The leader. [`redirect_to_leader`] has already handled requests that reached another node.
    fn leader(&self) -> Result<LeaderRef, ApiError> {
        self.cluster.leader().ok_or_else(ApiError::starting)
    }

    /// Runs `act` to completion even if the client disconnects. It serves the changes of the cluster's members and leader, which
    /// must not stop halfway.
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
struct ApiError(StatusCode, api::Error);

impl ApiError {
    fn new(code: StatusCode, error: impl std::fmt::Display) -> Self {
        Self(code, api::Error { error: error.to_string(), status: None, untried: None })
    }

    /// The transaction's status does not allow the request.
    fn conflict(error: String, status: Option<TxStatus>) -> Self {
        let status = Some(status.map(|status| status.as_str().to_owned()));
        Self(StatusCode::CONFLICT, api::Error { error, status, untried: None })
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

    /// The error while this node knows no leader.
    fn starting() -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "the cluster has no leader; try again")
    }

    /// The response, with a mark that the request has certainly had no effect. So the client may send it to another node.
    fn untried(mut self) -> Response {
        self.1.untried = Some(true);
        self.into_response()
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, Json(self.1)).into_response()
    }
}

/// Maps an unsuccessful answer of the leader to an HTTP error. `status` is the transaction's status, for a refusal that does not
/// carry one.
fn api_error(xid: Xid, answer: Answer, status: Option<TxStatus>) -> ApiError {
    match answer {
        Answer::Refused(Refusal::Unknown) => ApiError::unknown(xid),
        Answer::Refused(refusal @ (Refusal::Finished { .. } | Refusal::RollbackOnly { .. })) => {
            let status = match &refusal {
                Refusal::Finished { status, .. } => Some(*status),
                _ => status,
            };
            ApiError::conflict(refusal.to_string(), status)
        }
        Answer::Refused(refusal) => ApiError::bad(refusal),
        Answer::Unavailable(why) => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why),
        Answer::NotLeader(leader) => ApiError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("this node is not the leader; try '{leader}'"),
        ),
        answer @ (Answer::Done
        | Answer::Registered(_)
        | Answer::ReadChecked
        | Answer::Policy(_)
        | Answer::Undelivered(_)
        | Answer::Accepted
        | Answer::Lease(_)
        | Answer::Newest(_)
        | Answer::Reserved { .. }
        | Answer::Retryable(_)
        | Answer::HasBranches(_)
        | Answer::Active(_)
        | Answer::Decisions(_)
        | Answer::Status(..)) => {
            ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, format!("unexpected answer {answer:?}"))
        }
    }
}

/// The routes that only the leader serves. Other nodes redirect.
fn leader_routes() -> Vec<Route> {
    vec![
        Route::get("/v1/transactions", "list_transactions", transactions::list)
            .query(&filter::PARAMETERS)
            .reply::<api::Transactions>(&[200]),
        Route::post("/v1/transactions", "begin_transaction", transactions::begin)
            .body::<api::BeginBody>()
            .reply::<api::Begun>(&[201]),
        Route::get("/v1/transactions/{xid}", "show_transaction", transactions::show)
            .query(transactions::SHOW_QUERY)
            .reply::<api::Retained>(&[200]),
        Route::post("/v1/transactions/{xid}/commit", "commit_transaction", transactions::commit)
            .body::<api::DecideBody>()
            .reply::<api::Outcome>(&[200]),
        Route::post("/v1/transactions/{xid}/rollback", "roll_back_transaction", transactions::rollback)
            .body::<api::DecideBody>()
            .reply::<api::Outcome>(&[200]),
        Route::get("/v1/transactions/{xid}/branches/{branch}/rows", "list_branch_rows", branches::rows)
            .query(branches::ROWS_QUERY)
            .reply::<api::BranchRows>(&[200]),
        Route::post("/v1/transactions/{xid}/branches/{branch}/resolve", "resolve_branch", branches::resolve)
            .body::<api::ResolveBody>()
            .reply::<api::Resolved>(&[200]),
        Route::post("/v1/resolutions", "resolve_with_preview", resolutions::resolve)
            .body::<api::ResolutionBody>()
            .reply::<api::ResolutionPlan>(&[200]),
        Route::get("/v1/resolutions", "list_resolutions", resolutions::list)
            .query(resolutions::LIST_QUERY)
            .reply::<api::RecordedResolutions>(&[200]),
        Route::post("/v1/transactions/{xid}/decide", "decide_in_doubt", transactions::decide)
            .body::<api::InDoubtBody>()
            .reply::<api::Outcome>(&[200]),
        Route::post("/v1/transactions/{xid}/branches", "register_tcc_branch", callbacks::tcc)
            .body::<api::BranchBody>()
            .reply::<api::TccBranch>(&[201]),
        Route::post("/v1/sagas", "start_saga", callbacks::saga)
            .body::<api::SagaBody>()
            .reply::<api::Outcome>(&[200, 202, 409]),
        Route::get("/v1/messages", "list_messages", callbacks::messages)
            .query(callbacks::MESSAGES_QUERY)
            .reply::<api::Messages>(&[200]),
        Route::post("/v1/messages/retry", "retry_messages", callbacks::retry)
            .body::<api::RetryBody>()
            .reply::<api::Messages>(&[200]),
        Route::get("/v1/locks", "list_locks", transactions::locks)
            .query(transactions::LOCKS_QUERY)
            .reply::<api::Locks>(&[200]),
        Route::get("/v1/waits", "list_waits", activity::waits)
            .query(activity::WAITS_QUERY)
            .reply::<api::Waits>(&[200]),
        Route::get("/v1/sessions", "list_sessions", activity::sessions)
            .query(activity::SESSIONS_QUERY)
            .reply::<api::Sessions>(&[200]),
        Route::get("/v1/coverage", "coverage", coverage::report)
            .query(coverage::QUERY)
            .reply::<api::Coverage>(&[200]),
        Route::post("/v1/sessions/{resource}/{connection}/kill", "kill_session", activity::kill)
            .body::<api::DecideBody>()
            .reply::<api::Killed>(&[200]),
        Route::get("/v1/losses", "list_losses", losses::list).reply::<api::Losses>(&[200]),
        Route::get("/v1/losses/{loss}", "show_loss", losses::show).reply::<api::LossDetails>(&[200]),
        Route::post("/v1/losses/{loss}/ack", "acknowledge_loss", losses::acknowledge)
            .body::<api::DecideBody>()
            .reply::<api::Loss>(&[200]),
        Route::get("/v1/resources", "list_databases", primaries::list).reply::<api::Databases>(&[200]),
        Route::post("/v1/resources/{resource}/primary", "set_primary", primaries::set)
            .body::<api::PrimaryBody>()
            .reply::<api::Primary>(&[200]),
        Route::post("/v1/resources/{resource}/retire", "retire_database", primaries::retire)
            .body::<api::DecideBody>()
            .reply::<api::Databases>(&[200]),
        Route::get("/v1/overview", "show_overview", activity::overview).reply::<api::Overview>(&[200]),
        Route::post("/v1/cluster/nodes", "add_node", cluster::add)
            .body::<api::NodesBody>()
            .reply::<api::NodeAdded>(&[200]),
        Route::post("/v1/cluster/nodes/{node}/remove", "remove_node", cluster::remove)
            .body::<api::LeaderBody>()
            .reply::<api::NodeRemoved>(&[200]),
        Route::post("/v1/cluster/leader", "transfer_leadership", cluster::transfer)
            .body::<api::LeaderBody>()
            .reply::<api::Leader>(&[200]),
    ]
}

/// The routes that every node serves.
fn node_routes() -> Vec<Route> {
    vec![
        Route::get("/v1/whoami", "show_token", access::whoami).reply::<api::Whoami>(&[200]),
        Route::get("/v1/health", "check_readiness", health::health).reply::<api::Health>(&[200, 503]),
        Route::get("/v1/health/alive", "check_liveness", health::alive).reply::<api::Alive>(&[200]),
        Route::get("/v1/health/verdict", "show_verdict", verdict::show).reply::<api::HealthVerdict>(&[200]),
        Route::get("/v1/cluster", "show_cluster", cluster::show).reply::<api::Cluster>(&[200]),
        Route::post("/v1/cluster/init", "create_cluster", cluster::init)
            .body::<api::NodesBody>()
            .reply::<api::ClusterCreated>(&[200]),
        Route::get("/v1/seata/clients", "list_seata_clients", activity::seata_clients)
            .reply::<api::SeataClients>(&[200]),
        Route::get("/v1/audit", "list_audit_events", audit::list)
            .query(audit::AUDIT_QUERY)
            .reply::<api::AuditLog>(&[200]),
        Route::get("/v1/openapi.json", "show_openapi_document", async || Json(openapi_document()))
            .reply::<serde_json::Value>(&[200]),
        Route::get("/metrics", "show_metrics", metrics::render),
    ]
}

/// The OpenAPI document of all routes.
pub fn openapi_document() -> serde_json::Value {
    openapi::document(&leader_routes(), &node_routes())
}

/// All routes. `access::guard` checks that the request's token has the role that a route needs, and `access::challenge` adds
/// `WWW-Authenticate` to a 401.
pub(crate) fn router(admin: Arc<AdminState>, security: &Security) -> Router {
    let led = openapi::router(leader_routes())
        .route_layer(from_fn_with_state(Arc::clone(&admin), redirect_to_leader));
    openapi::router(node_routes())
        .merge(led)
        .merge(console::routes())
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
            // This node leads. It may have answered the begin of a transaction before logging it. Log such begins first, so that
            // the request finds its transaction in the state.
            leader.flush_begins().await;
            return next.run(request).await;
        }

        // `other` is the leader, if that is another node. A client that cannot follow a redirect, such as the console, asks this
        // node with a header to pass its request on.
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

/// The `limit` parameter, or `default` without one.
fn limit(parameters: &BTreeMap<String, String>, default: usize) -> Result<usize, ApiError> {
    match parameters.get("limit") {
        None => Ok(default),
        Some(text) => match text.parse() {
            Ok(limit @ 1..=10_000) => Ok(limit),
            _ => Err(ApiError::bad(format!("limit '{text}' is not a number from 1 to 10000"))),
        },
    }
}

/// Parses the name of a transaction's status.
fn status(text: &str) -> Result<TxStatus, ApiError> {
    use TxStatus::{Active, Blocked, Committed, RolledBack, RollingBack};
    let all = [Active, Committed, RollingBack, Blocked, RolledBack];
    all.into_iter().find(|status| status.as_str() == text).ok_or_else(|| {
        let words = all.map(TxStatus::as_str).join(", ");
        ApiError::bad(format!("status '{text}' is not one of {words}"))
    })
}
