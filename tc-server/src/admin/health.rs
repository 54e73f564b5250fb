//! Liveness and readiness. Every node answers for the whole cluster, as far as it can reach the leader.

use super::SharedAdmin;
use super::access::Principal;
use super::forward::{Caller, Forwarded};
use super::readiness::Readiness;
use atone_tc_server_management::api;
use atone_tc_server_node::leader::ProxyInfo;
use axum::extract::State as Shared;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};

/// The most blocked rollbacks that are named.
const MAX_BLOCKED: usize = 20;

/// Liveness: the process responds. [`health`] reports readiness.
pub(super) async fn alive() -> Json<api::Alive> {
    Json(api::Alive { status: "alive".to_owned() })
}

/// Readiness: a transaction could begin, and this node has caught up. A blocked rollback is reported, but must not make a load balancer
/// drop every node.
pub(super) async fn health(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    forwarded: Option<Extension<Forwarded>>,
    headers: HeaderMap,
) -> Response {
    let me = admin.cluster.identity().map(|me| me.node);
    let node = admin.cluster.node();

    // A request that another node has passed on must not be passed on again.
    let caller = forwarded.is_none().then_some(Caller(&principal, &headers));

    // `obstacle` has the status and the reason if this node is not ready. A follower also fetches the leader's own reply to this
    // request, `leaders_page`.
    let Readiness { leader, leaders_page, obstacle } = Readiness::of(&admin, caller).await;
    let code = if obstacle.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    let (status, reason) = obstacle.unzip();
    let mut body = api::Health {
        status: status.unwrap_or("ready").to_owned(),
        reason,
        node_id: me,
        leader,
        blocked: node.as_ref().map(|node| node.read(|state| state.blocked_rollbacks().count())),
        ..Default::default()
    };
    // Anyone gets the fields above. The rest names transactions, proxies and problems, so it needs a token that may view those.
    if !principal.may_view() {
        return (code, Json(body)).into_response();
    }
    if let Some(node) = &node {
        body.blocked_rollbacks = node.read(|state| {
            let blocked = state.blocked_rollbacks().take(MAX_BLOCKED);
            Some(
                blocked
                    .map(|(xid, tx)| api::BlockedRollback {
                        xid: xid.to_string(),
                        name: tx.name.clone(),
                        reason: tx.explanation().to_owned(),
                    })
                    .collect(),
            )
        });
    }

    // Only the leader knows the proxies and the problems. A follower copies them from the leader's page.
    body.proxies = Some(Vec::new());
    let leader = admin.cluster.leader();
    match (&leader, leaders_page) {
        (Some(leader), _) => {
            body.proxies = Some(leader.proxies().into_iter().map(proxy).collect());
            body.refused_servers = Some(leader.refused_servers());
            body.delivery_problems = Some(leader.delivery_problems());
            body.problems = Some(admin.problems(leader));
        }
        (None, Ok(page)) => {
            body.proxies = page.proxies;
            body.refused_servers = page.refused_servers;
            body.delivery_problems = page.delivery_problems;
            body.problems = page.problems;
        }
        (None, Err(why)) => body.proxies_unknown = Some(why),
    }
    // A follower adds a problem with its own registration in Nacos, the service registry, since the leader does not know of that.
    if leader.is_none()
        && let Some(problem) = admin.nacos_problem()
    {
        body.problems.get_or_insert_default().push(problem);
    }
    (code, Json(body)).into_response()
}

fn proxy(ProxyInfo { name, resources, tenant, protocol, tasks }: ProxyInfo) -> api::Proxy {
    api::Proxy { name, resources: resources.into_iter().collect(), tenant, protocol, tasks }
}
