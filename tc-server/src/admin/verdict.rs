//! The one verdict on a deployment's health. The leader computes it, and the command line, the console and the alerts show it.
//!
//! The verdict is `healthy`, `degraded` or `down`. A node that gets none from a leader answers `unknown`, or `down` if the
//! cluster has no quorum.

use super::access::Principal;
use super::forward::{Caller, Forwarded};
use super::readiness::Readiness;
use super::{AdminState, SharedAdmin};
use atone_tc_server_management::api::{HealthVerdict, Problem};
use atone_tc_server_node::leader::LeaderRef;
use atone_tc_server_raft::raft::Member;
use axum::extract::State as Shared;
use axum::http::HeaderMap;
use axum::{Extension, Json};
use futures_util::future::join_all;
use std::time::Duration;

/// The verdicts that a leader can give, best first.
pub(super) const OF_LEADER: [&str; 3] = ["healthy", "degraded", "down"];
/// A node that does not answer within this time is missing.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

fn reason(kind: &str, message: String) -> Problem {
    Problem { kind: kind.to_owned(), message, ..Problem::default() }
}

/// Returns the verdict. Every node answers, also while there is no leader. A follower asks the leader.
pub(super) async fn show(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    forwarded: Option<Extension<Forwarded>>,
    headers: HeaderMap,
) -> Json<HealthVerdict> {
    if let Some(leader) = admin.cluster.leader() {
        return Json(of_leader(&admin, &leader).await);
    }
    let caller = || forwarded.is_none().then_some(Caller(&principal, &headers));
    let Readiness { leader, obstacle, .. } = Readiness::of(&admin, caller()).await;
    let address = admin.cluster.node().and_then(|node| node.leader()).filter(|(id, _)| Some(*id) == leader);

    // The first value is set if a leader serves and this node may ask it, which it may not for a request that another node has
    // passed on. The second is why this node is not ready.
    let (verdict, why) = match (caller().zip(address), obstacle) {
        (Some((caller, (id, address))), _) => {
            match caller.get(&admin, (id, &address), "/v1/health/verdict", LEADER_TIMEOUT).await {
                Ok(verdict) => return Json(verdict),
                Err(why) => ("unknown", format!("cannot ask the leader: {why}")),
            }
        }
        (None, Some(("no quorum", why))) => ("down", format!("no transaction can begin: {why}")),
        (None, Some((_, why))) => ("unknown", why),
        (None, None) => ("unknown", "the leader is changing".to_owned()),
    };
    Json(HealthVerdict { verdict: verdict.to_owned(), reasons: vec![reason("no_leader", why)] })
}

/// Collects all that is wrong. The deployment is down if a database is not served, and degraded for any other reason.
pub(super) async fn of_leader(admin: &AdminState, leader: &LeaderRef) -> HealthVerdict {
    let missing_nodes = missing_nodes(admin, leader).await;
    let mut reasons = leader.unserved_databases();
    let is_down = !reasons.is_empty();
    if leader.databases().is_empty() {
        reasons.push(reason("no_database", "no proxy has announced a database".to_owned()));
    }
    if let count @ 1.. = leader.node().read(|state| state.blocked_rollbacks().count()) {
        let rollbacks =
            if count == 1 { "a rollback is".to_owned() } else { format!("{count} rollbacks are") };
        reasons.push(reason("blocked", format!("{rollbacks} blocked; run: atone tx list --status blocked")));
    }
    reasons
        .extend(admin.problems(leader).into_iter().chain(leader.differing_settings()).chain(missing_nodes));
    reasons.extend(leader.refused_servers().into_iter().map(|refused| Problem {
        resource: Some(refused.resource),
        ..reason(
            "refused_server",
            format!("proxy {} is not at the primary, but at {}", refused.proxy, refused.address),
        )
    }));
    let mut targets = Vec::from_iter(leader.delivery_problems().into_iter().map(|problem| problem.target));
    targets.sort_unstable();
    targets.dedup();
    let undelivered =
        |target| reason("delivery", format!("calls or messages do not reach the target '{target}'"));
    reasons.extend(targets.into_iter().map(undelivered));

    let [healthy, degraded, down] = OF_LEADER;
    let verdict = match reasons.first() {
        None => healthy,
        Some(_) if is_down => down,
        Some(_) => degraded,
    };
    HealthVerdict { verdict: verdict.to_owned(), reasons }
}

/// A problem for each other member that does not answer, or answers under another identity.
async fn missing_nodes(admin: &AdminState, leader: &LeaderRef) -> Vec<Problem> {
    let Some(me) = admin.cluster.identity() else { return Vec::new() };
    let ask = async |Member { node, address, .. }| {
        let how = match tokio::time::timeout(NODE_TIMEOUT, leader.node().describe(&address)).await {
            Ok(Ok(description)) if description.member_of == Some((me.cluster, node)) => return None,
            Ok(Ok(_)) => "has lost its data",
            Ok(Err(_)) | Err(_) => "does not answer",
        };
        Some(reason("missing_node", format!("node {node} at {address} {how}")))
    };
    let others = leader.node().members().into_iter().filter(|member| member.node != me.node);
    join_all(others.map(ask)).await.into_iter().flatten().collect()
}
