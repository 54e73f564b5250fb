//! Handlers for cluster status, membership changes and leadership transfer.
//!
//! Each change builds an audit `event`, whose empty string says that it concerns no xid. `by` is the operator's name from the
//! request's body, and `principal` is the client with its address and token. `audited` writes the event to the audit log, runs
//! the action, and logs its outcome. `run_detached` lets the action finish even if the client disconnects.

use super::access::Principal;
use super::audit::{audited, event};
use super::transactions::{JsonResult, body};
use super::{AdminState, ApiError, SharedAdmin, to};
use atone_tc_server_management::api::{self, LeaderBody, NodesBody};
use atone_tc_server_node::leader::LeaderRef;
use atone_tc_server_raft::raft::{ChangeError, Description, Identity, Member, PeerError, Role};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, State as Shared};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use futures_util::future::join_all;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long the first node of a new cluster may take to become leader.
const LEAD: Duration = Duration::from_secs(10);
/// How many times `init` continues after a new election.
const MAX_REELECTIONS: usize = 3;
/// How long after a failure to wait for a loss of leadership that explains it.
const DEPOSED: Duration = Duration::from_millis(500);
/// The lag, in log entries, up to which a node counts as up. The nodes are asked together but reply at different times.
const MAX_LAG: u64 = 1_000;

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        let code = match &error {
            ChangeError::Unknown(_) => StatusCode::NOT_FOUND,
            ChangeError::Already { .. }
            | ChangeError::AddressTaken { .. }
            | ChangeError::OtherCluster(_)
            | ChangeError::Release(..)
            | ChangeError::Last(_)
            | ChangeError::Leads(_)
            | ChangeError::Peer(PeerError::Refused(_)) => StatusCode::CONFLICT,
            ChangeError::CatchingUp(_)
            | ChangeError::NoMajority(..)
            | ChangeError::TransferFailed(..)
            | ChangeError::OtherNodeElected { .. }
            | ChangeError::Peer(PeerError::Unreachable { .. })
            | ChangeError::NoneElected(_)
            | ChangeError::Raft(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(code, error)
    }
}

/// The error of a node that belongs to no cluster.
fn waiting() -> ApiError {
    let why = "this node belongs to no cluster yet: use atone cluster init or atone cluster add";
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why)
}

/// Lists the members that this node knows, with each one's own description.
pub(super) async fn show(Shared(admin): Shared<SharedAdmin>) -> JsonResult<api::Cluster> {
    let me = admin.cluster.identity().ok_or_else(waiting)?;
    let node = admin.cluster.node().ok_or_else(|| {
        let why = format!("node {} is starting: waiting for other nodes of its cluster", me.node);
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why)
    })?;
    let mut members = node.members();
    // A restarted former leader considers itself the leader until it hears from the new one.
    let leads = admin.cluster.leader().is_some();
    members.iter_mut().filter(|member| member.node == me.node).for_each(|member| member.leads &= leads);
    let description = join_all(members.iter().map(|member| async {
        // This node describes itself directly, because a coordinator that is embedded in a proxy answers no peer requests.
        if member.node == me.node {
            Ok(admin.cluster.describe())
        } else {
            node.describe(&member.address).await
        }
    }))
    .await;
    let last = description.iter().flatten().map(|description| description.applied).max().unwrap_or_default();
    let lines: Vec<_> = members
        .iter()
        .zip(&description)
        .map(|(member, description)| line(me, member, description, last))
        .collect();
    let leader = members.iter().find(|member| member.leads).map(|member| member.node);
    Ok(Json(api::Cluster { cluster: me.cluster.to_string(), node_id: me.node, leader, nodes: lines }))
}

/// One member of the list. `description` is what the node at its address says of itself, and `last` is the highest index that any
/// node has applied.
fn line(me: Identity, member: &Member, description: &Result<Description, PeerError>, last: u64) -> api::Node {
    let (state, there) = match description {
        // The node at this address has another identity, or none.
        Ok(description) if description.member_of != Some((me.cluster, member.node)) => {
            ("lost its data", None)
        }
        // A node replies before it has applied its log. A rolling restart must not stop the next node until
        // then.
        Ok(description) if description.applied == 0 || last.saturating_sub(description.applied) > MAX_LAG => {
            ("catching up", Some(description))
        }
        Ok(description) => ("up", Some(description)),
        Err(_) => ("unreachable", None),
    };
    api::Node {
        node: member.node,
        address: member.address.clone(),
        http: there.map(|there| there.http.clone()),
        role: match member.role {
            Role::Voter => "voter",
            Role::Learner => "learner",
        }
        .to_owned(),
        leads: member.leads,
        state: state.to_owned(),
        applied: there.map(|there| there.applied),
        behind: there.map(|there| last.saturating_sub(there.applied)),
        release: there.map(|there| there.release.clone()),
    }
}

/// The only address in a request's `nodes`.
fn one(nodes: &[String]) -> Result<&str, ApiError> {
    match nodes {
        [node] => Ok(node),
        _ => Err(ApiError::bad("exactly one node is required: \"nodes\": [\"host:port\"]")),
    }
}

/// Requires an address that other nodes can connect to.
fn reachable(admin: &AdminState) -> Result<(), ApiError> {
    let address = &admin.cluster.addresses().grpc;
    let nowhere = address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_unspecified());
    if !nowhere {
        return Ok(());
    }
    let why = format!(
        "other nodes cannot reach this one at {address}: set advertise = \"host:port\" in its configuration, and restart it"
    );
    Err(ApiError::new(StatusCode::CONFLICT, why))
}

async fn add_node(leader: &LeaderRef, address: &str) -> Result<u64, ApiError> {
    Ok(leader.node().add(leader.proposer(), address).await?)
}

/// Adds a node. The reply also names the member that it has replaced at that address, if any.
pub(super) async fn add(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    bytes: Bytes,
) -> JsonResult<api::NodeAdded> {
    let leader = admin.leader()?;
    let NodesBody { nodes, by } = body(&bytes)?;
    let address = one(&nodes)?;
    reachable(&admin)?;
    let event = event("cluster add", String::new(), (&by, address), &principal)?;
    // A client that disconnects must not leave the node half added.
    let adding = Arc::clone(&leader);
    let at = address.to_owned();
    let before = leader.node().members();
    let act = admin.run_detached(async move { add_node(&adding, &at).await });
    let node = audited(&admin.audit, event, act, |node| format!("node {node}")).await?;
    let after = leader.node().members();

    // A node that has lost its data is added under a new id. Its old id is then no member any more.
    let replaced = before.iter().map(|old| old.node).find(|old| after.iter().all(|new| new.node != *old));
    Ok(Json(api::NodeAdded { node, address: address.to_owned(), replaced }))
}

/// Removes a node from the cluster.
pub(super) async fn remove(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    Path(node): Path<u64>,
    page: Uri,
    bytes: Bytes,
) -> Result<Response, ApiError> {
    let leader = admin.leader()?;
    let LeaderBody { by, .. } = body(&bytes)?;
    let event = event("cluster remove", String::new(), (&by, &format!("node {node}")), &principal)?;
    // A leader cannot commit its own removal. It transfers leadership and redirects the request.
    if leader.node().identity().node == node {
        let successor = leader.node().successor().ok_or(ChangeError::Last(node))?;
        let act = admin.run_detached(async move { Ok(leader.transfer_leadership(successor).await?) });
        audited(&admin.audit, event, act, |()| format!("redirected to the new leader, node {successor}"))
            .await?;
        let next = admin.cluster.leader_http().await.map_err(|_| ApiError::starting())?;

        // `to` redirects the client to the same path, `page`, on the new leader.
        return Ok(to(&next, &page));
    }
    let act = admin.run_detached(async move { Ok(leader.node().remove(node).await?) });
    audited(&admin.audit, event, act, |()| "removed".to_owned()).await?;
    Ok(Json(api::NodeRemoved { node, status: "removed".to_owned() }).into_response())
}

/// Transfers the leadership to the given node, or else to the voter with the longest log.
pub(super) async fn transfer(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    bytes: Bytes,
) -> JsonResult<api::Leader> {
    let leader = admin.leader()?;
    let LeaderBody { node, by } = body(&bytes)?;
    let Some(node) = node.or_else(|| leader.node().successor()) else {
        return Err(ApiError::new(StatusCode::CONFLICT, "there is no other voter to transfer leadership to"));
    };
    let event =
        event("cluster transfer-leader", String::new(), (&by, &format!("to node {node}")), &principal)?;
    let act = admin.run_detached(async move { Ok(leader.transfer_leadership(node).await?) });
    audited(&admin.audit, event, act, |()| "leads".to_owned()).await?;
    Ok(Json(api::Leader { leader: node }))
}

/// Creates a cluster on this node and adds the others.
pub(super) async fn init(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    bytes: Bytes,
) -> JsonResult<api::ClusterCreated> {
    let NodesBody { nodes, by } = body(&bytes)?;
    if !nodes.is_empty() {
        reachable(&admin)?;
    }
    let event = event("cluster init", String::new(), (&by, &nodes.join(", ")), &principal)?;
    let beginning = Arc::clone(&admin.cluster);
    let act = admin.run_detached(async move {
        // `found` creates the cluster, with this node as its only member.
        beginning.found().map_err(|why| ApiError::new(StatusCode::CONFLICT, why))?;

        // Add the nodes one at a time. `again` counts the failures. After one, the node may have been added all the same.
        let mut left = nodes.as_slice();
        let mut again = 0;
        loop {
            let leader = tokio::time::timeout(LEAD, beginning.wait_for_leadership()).await.ok().flatten();
            let leader = leader.ok_or_else(ApiError::starting)?;
            let members = leader.node().members();
            let [address, rest @ ..] = left else { return Ok(members.len()) };

            // `taken` says that an attempt which seemed to fail has added this node.
            let taken = again > 0 && members.iter().any(|m| m.address == *address && m.role == Role::Voter);
            if !taken && let Err(api_error) = add_node(&leader, address).await {
                // A slow disk can cost this node its leadership, and it is then elected again. Only such a failure is retried.
                again += 1;
                if again > MAX_REELECTIONS
                    || tokio::time::timeout(DEPOSED, leader.leadership_lost()).await.is_err()
                {
                    return Err(api_error);
                }
                continue;
            }
            left = rest;
        }
    });
    let count = audited(&admin.audit, event, act, |count| format!("{count} nodes")).await?;
    let cluster = admin.cluster.identity().map(|me| me.cluster.to_string());
    Ok(Json(api::ClusterCreated { cluster, nodes: count }))
}

#[cfg(test)]
mod tests {
    use super::{Description, Identity, MAX_LAG, Member, Role, line};
    use atone_tc_server_raft::raft::ClusterId;
    use std::collections::BTreeMap;

    #[test]
    fn a_node_is_up_when_it_has_its_log_again() {
        let me = Identity { cluster: ClusterId::random(), node: 1, founder: true, removed: false };
        let member =
            Member { node: 2, address: String::new(), role: Role::Voter, leads: false, behind: None };
        let state = |applied| {
            let (http, release, reached) = (String::new(), String::new(), BTreeMap::new());
            let description =
                Description { member_of: Some((me.cluster, 2)), http, release, applied, reached };
            line(me, &member, &Ok(description), 5_000).state
        };
        assert_eq!(state(0), "catching up");
        assert_eq!(state(4_999 - MAX_LAG), "catching up");
        assert_eq!(state(5_000 - MAX_LAG), "up");
        // It replied later than the leader.
        assert_eq!(state(5_001), "up");
    }
}
