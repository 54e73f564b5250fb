//! Whether a transaction could begin through this node, and why not.

use super::AdminState;
use super::forward::Caller;
use atone_tc_server_management::api;
use std::time::Duration;

/// Below the second that load balancers allow for a health check.
const LEADER_TIMEOUT: Duration = Duration::from_millis(700);

/// What a node finds out about its cluster.
pub(super) struct Readiness {
    /// The node that leads.
    pub leader: Option<u64>,
    /// On a follower, the leader's health page, or why it is missing.
    pub leaders_page: Result<api::Health, String>,
    /// The status and the reason, if this node is not ready.
    pub obstacle: Option<(&'static str, String)>,
}

impl Readiness {
    /// Finds out whether this node is ready. A follower asks the leader on behalf of `caller`. That is `None` if another node has
    /// passed the request on, and then this node is ready only if it leads.
    pub(super) async fn of(admin: &AdminState, caller: Option<Caller<'_>>) -> Self {
        let Some(me) = admin.cluster.identity().map(|me| me.node) else {
            return Self::without_leader(
                "waiting for a cluster",
                "this node belongs to no cluster yet".to_owned(),
            );
        };
        let Some(node) = admin.cluster.node() else {
            let reason = "this node reads its log, or waits for a quorum of the other nodes";
            return Self::without_leader("starting", reason.to_owned());
        };

        // `cluster.leader()` exists only while this node serves as the leader. `node.leader()`, below, is whichever node Raft
        // names.
        if admin.cluster.leader().is_some() {
            return Self {
                leader: Some(me),
                leaders_page: Err("this node leads".to_owned()),
                obstacle: None,
            };
        }
        let no_leader = || Self::without_leader("starting", "the cluster is electing a leader".to_owned());
        let Some(caller) = caller else { return no_leader() };

        // A leader that has lost its majority still sends heartbeats, so it must be asked. It serves if its own page names it as
        // the leader.
        if let Some((id, address)) = node.leader().filter(|(id, _)| *id != me) {
            let page = caller.health(admin, (id, &address), LEADER_TIMEOUT).await;
            let serves = match &page {
                Ok(page) => page.leader == Some(id),
                // The leader has not answered, but may only be busy. A load balancer must not drop all nodes for that.
                Err(_) => is_majority(node.count_voters(None).await) && node.leader().is_some(),
            };
            if serves {
                let reason = || "this node is still applying the log".to_owned();
                let obstacle = (!node.has_caught_up()).then(|| ("catching up", reason()));
                let leaders_page = page.map_err(|why| format!("cannot ask the leader: {why}"));
                return Self { leader: Some(id), leaders_page, obstacle };
            }
        }

        // No leader serves. Tell an election from a lost majority.
        match node.count_voters(None).await {
            voters if is_majority(voters) => no_leader(),
            (there, all) => {
                Self::without_leader("no quorum", format!("no quorum: {there} of {all} voters answer"))
            }
        }
    }

    fn without_leader(status: &'static str, reason: String) -> Self {
        Self {
            leader: None,
            leaders_page: Err("the cluster has no leader".to_owned()),
            obstacle: Some((status, reason)),
        }
    }
}

/// Whether the voters that answer are a majority of all voters.
fn is_majority((there, all): (usize, usize)) -> bool {
    there > all / 2
}
