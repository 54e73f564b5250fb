//! Liveness and readiness. Every node answers for the whole cluster, as far as it can reach the leader.

use super::SharedAdmin;
use super::access::Principal;
use super::forward::{Caller, Forwarded};
use crate::leader::ProxyInfo;
use axum::extract::State as Shared;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::{Value, json};
use std::time::Duration;

/// Below the second that load balancers allow for a health check.
const LEADER_TIMEOUT: Duration = Duration::from_millis(700);
/// The most blocked rollbacks that are named.
const MAX_BLOCKED: usize = 20;

/// Liveness: the process responds. [`health`] reports readiness.
pub(super) async fn alive() -> Json<Value> {
    Json(json!({ "status": "alive" }))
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
    let mut body = json!({
        "status": status,
        "node_id": me,
        "leader": leads.as_ref().map(|(node, _)| node),
        "blocked": node.as_ref().map(|node| node.read(|state| state.blocked_rollbacks().count())),
    });
    // The health check needs no token, but names do.
    if !principal.may_view() {
        return (code, Json(body)).into_response();
    }
    if let Some(node) = &node {
        body["blocked_rollbacks"] = node.read(|state| {
            let blocked = state.blocked_rollbacks().take(MAX_BLOCKED);
            blocked.map(|(xid, tx)| json!({ "xid": xid.to_string(), "name": tx.name, "reason": tx.explanation() })).collect()
        });
    }
    body["proxies"] = json!([]);
    match (admin.cluster.leader(), leads.filter(|_| forwarded.is_none())) {
        (Some(leader), _) => {
            body["proxies"] = leader.proxies().iter().map(proxy).collect();
            body["refused_servers"] = json!(leader.refused_servers());
        }
        (None, Some((id, address))) => {
            match Caller(&principal, &headers).get(&admin, (id, &address), "/v1/health", LEADER_TIMEOUT).await
            {
                Ok(page) if page["leader"] == id => {
                    body["proxies"] = page["proxies"].clone();
                    body["refused_servers"] = page["refused_servers"].clone();
                }
                Ok(_) => body["proxies_unknown"] = json!("the leader has just changed"),
                Err(why) => body["proxies_unknown"] = json!(format!("cannot ask the leader: {why}")),
            }
        }
        (None, None) => body["proxies_unknown"] = json!("the cluster has no leader"),
    }
    (code, Json(body)).into_response()
}

fn proxy(ProxyInfo { name, resources, tenant, protocol, tasks }: &ProxyInfo) -> Value {
    json!({ "name": name, "resources": resources, "tenant": tenant, "protocol": protocol, "tasks": tasks })
}
