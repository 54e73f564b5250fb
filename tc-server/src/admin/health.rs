//! Liveness and readiness. Every node answers for the whole cluster, as far as it can reach the leader.

use super::SharedAdmin;
use super::access::Principal;
use super::forward::{Caller, Forwarded};
use atone_tc_server_management::api;
use atone_tc_server_node::leader::ProxyInfo;
use axum::extract::State as Shared;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use std::time::Duration;

/// Below the second that load balancers allow for a health check.
const LEADER_TIMEOUT: Duration = Duration::from_millis(700);
/// The most blocked rollbacks that are named.
const MAX_BLOCKED: usize = 20;

/// Liveness: the process responds. [`health`] reports readiness.
pub(super) async fn alive() -> Json<api::Alive> {
    Json(api::Alive { status: "alive".to_owned() })
}

/// Readiness: this node is the leader or knows it. A blocked rollback is reported, but must not make a load balancer
/// drop every node.
pub(super) async fn health(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    forwarded: Option<Extension<Forwarded>>,
    headers: HeaderMap,
) -> Response {
    let (me, node) = (admin.cluster.identity().map(|me| me.node), admin.cluster.node());
    let leads = node.as_ref().and_then(|node| node.leader());
    // A node that has lost the majority may still consider itself the leader.
    let leads = leads.filter(|(node, _)| Some(*node) != me || admin.cluster.leader().is_some());
    let (code, status) = match (me, &leads) {
        (None, _) => (StatusCode::SERVICE_UNAVAILABLE, "waiting for a cluster"),
        (Some(_), None) => (StatusCode::SERVICE_UNAVAILABLE, "starting"),
        (Some(_), Some(_)) => (StatusCode::OK, "ready"),
    };
    let mut body = api::Health {
        status: status.to_owned(),
        node_id: me,
        leader: leads.as_ref().map(|(node, _)| *node),
        blocked: node.as_ref().map(|node| node.read(|state| state.blocked_rollbacks().count())),
        ..Default::default()
    };
    // The health check needs no token, but names do.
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
    body.proxies = Some(Vec::new());
    let leader = admin.cluster.leader();
    match (&leader, leads.filter(|_| forwarded.is_none())) {
        (Some(leader), _) => {
            body.proxies = Some(leader.proxies().into_iter().map(proxy).collect());
            body.refused_servers = Some(leader.refused_servers());
            body.delivery_problems = Some(leader.delivery_problems());
            body.problems = Some(admin.problems(leader));
        }
        (None, Some((id, address))) => {
            match Caller(&principal, &headers)
                .get::<api::Health>(&admin, (id, &address), "/v1/health", LEADER_TIMEOUT)
                .await
            {
                Ok(page) if page.leader == Some(id) => {
                    body.proxies = page.proxies;
                    body.refused_servers = page.refused_servers;
                    body.delivery_problems = page.delivery_problems;
                    body.problems = page.problems;
                }
                Ok(_) => body.proxies_unknown = Some("the leader has just changed".to_owned()),
                Err(why) => body.proxies_unknown = Some(format!("cannot ask the leader: {why}")),
            }
        }
        (None, None) => body.proxies_unknown = Some("the cluster has no leader".to_owned()),
    }
    // The leader does not know about the registration of another node.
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
