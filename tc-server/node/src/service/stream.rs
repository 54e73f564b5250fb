//! The leader's end of a proxy's stream, whether that is a gRPC call or lies within one process.
//!
//! A stream starts with the proxy's *hello*, which names its protocol version, its tenant and its databases, or *resources*.
//! `accept` checks that. `ProxyStream::report` then hands each message that needs no answer to the leader.
//!
//! A *tenant* is a group of proxies or databases that sees only its own global transactions.

use crate::cluster::Cluster;
use crate::leader::{LeaderRef, SessionId};
use atone_protocol::messages::{FromProxy, ToProxy};
use atone_protocol::tls::Peer;
use atone_protocol::{OLDEST, VERSION};
use atone_protocol::{embedded::Hello, log_position::LogPosition};
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::Status;

/// Capacity of a stream's queue of the messages that the leader initiates, such as tasks and deadlock requests. It has nothing to
/// do with the table `atone.outbox`.
const OUTBOX: usize = 512;

/// A connected proxy. Dropping it disconnects the proxy, so that its tasks are reassigned however the stream ends.
pub(super) struct ProxyStream {
    pub leader: LeaderRef,
    /// The leader's id of this stream.
    pub id: SessionId,
    /// The tenant of every message on this stream.
    pub tenant: Arc<str>,
    /// The proxy's name, for logs and operators.
    proxy: String,
}

/// A stream whose hello the leader has accepted.
pub(super) struct Accepted {
    pub stream: ProxyStream,
    /// The messages that the leader initiates.
    pub pushed: mpsc::Receiver<ToProxy>,
    /// How far the leader's log has got. Before it uses the stream, the proxy compares this with the position that its databases
    /// have recorded. That reveals a coordinator which was started empty or restored from an old backup.
    pub log: LogPosition,
}

/// Connects a proxy, unless its version, its tenant or one of its databases is refused. `peer` is the role as which the other end
/// has authenticated.
pub(super) async fn accept(
    cluster: &Cluster,
    leader: LeaderRef,
    peer: &Peer,
    hello: Hello,
) -> Result<Accepted, Status> {
    let Hello { version, proxy, resources, tenant } = hello;

    // The log position includes the ids of the clusters from which this one was rebuilt.
    let predecessors = atone_tc_server_raft::raft::predecessors(cluster.directory().path());
    let log = LogPosition { predecessors, ..leader.reached() };
    if let Some(why) = unsupported_version(version) {
        tracing::error!(proxy, "proxy refused: {why}");
        return Err(Status::failed_precondition(why));
    }

    // The Raft log's *format* says which entries all nodes understand. It must be recent enough for new work, or be able to rise
    // to that now.
    if let Err(why) = leader.require_working_format().await {
        tracing::warn!(proxy, "proxy refused: {why}");
        return Err(Status::unavailable(why));
    }

    // A *lineage* is the identity of a database, which the first proxy generates and stores in `atone.lineage`.
    if let Some(resource) = resources.iter().find(|resource| resource.lineage.is_none()) {
        return Err(Status::invalid_argument(format!("resource '{}' has no lineage", resource.name)));
    }

    // A tenant in the proxy's certificate takes precedence, and the hello must not name another one.
    let tenant: Arc<str> = peer.effective_tenant(&tenant).map_err(Status::permission_denied)?.into();

    let (outbox, pushed) = mpsc::channel(OUTBOX);
    let names: Vec<_> = resources.iter().map(|resource| resource.name.as_str()).collect();
    let names = names.join(", ");
    let id = match leader.connect(proxy.clone(), Arc::clone(&tenant), version, resources, outbox) {
        Ok(id) => id,
        Err(why) => {
            tracing::error!(proxy, "proxy refused: {why}");
            return Err(Status::already_exists(why));
        }
    };
    tracing::info!(proxy, resources = names, tenant = &*tenant, "proxy connected");
    Ok(Accepted { stream: ProxyStream { leader, id, tenant, proxy }, pushed, log })
}

impl ProxyStream {
    /// Handles a message that has no answer. It takes effect at once. `FromProxy` says what each message means.
    pub(crate) fn report(&self, message: FromProxy) {
        let leader = &self.leader;

        // A message about another tenant's transaction is ignored.
        if leader.is_foreign_to(&self.tenant, &message) {
            return;
        }
        match message {
            FromProxy::BranchReport { xid, branch, resource, primary } => {
                leader.report_committed(xid, branch, &resource, &primary);
            }
            FromProxy::Changes(changes) => leader.report_changes(changes),
            FromProxy::WritesCommitted(committed) => leader.report_writes(committed),
            FromProxy::Progress(report) => leader.report_progress(self.id, &report),
            FromProxy::Contents(contents) => leader.report_contents(self.id, contents),
            FromProxy::Coverage(list) => leader.report_coverage(self.id, list),
            FromProxy::Pong(pong) => leader.report_pong(self.id, pong),
            FromProxy::Owner(id, presence) => leader.report_owner(self.id, id, presence),
            FromProxy::Hold(reserve) => leader.hold(self.id, &reserve),
            FromProxy::Release(tickets) => leader.release(self.id, &tickets),
            FromProxy::Unconfirmed((xid, branch)) => leader.report_unconfirmed(xid, branch),
            FromProxy::Completed(key) => leader.report_completed(key),
            FromProxy::OpenBranches(list) => leader.report_open_branches(self.id, list),
            FromProxy::RowLockWait(stuck) => leader.report_row_wait(self.id, stuck),
            FromProxy::Bound(bound) => leader.report_binding(self.id, bound),
            FromProxy::Details(details) => leader.report_details(&self.proxy, details),
            FromProxy::Sessions(request, list) => leader.report_sessions(self.id, request, list),
            FromProxy::Outbox(list) => leader.report_outbox(self.id, list),
            FromProxy::Primary(resource) => leader.report_primary(self.id, resource),
            FromProxy::Report { task, outcome, primary } => leader.report(self.id, task, outcome, &primary),
            FromProxy::Acknowledged(position) => leader.acknowledge(self.id, position),
            FromProxy::Cancel(cancelled) => leader.forward_cancel(self.id, &cancelled),
            // These belong to the gRPC transport, which handles them itself.
            FromProxy::Hello { .. }
            | FromProxy::Request(..)
            | FromProxy::Subscribe(_)
            | FromProxy::GiveUp(_) => {}
        }
    }
}

impl Drop for ProxyStream {
    fn drop(&mut self) {
        tracing::info!(proxy = self.proxy, "proxy disconnected");
        self.leader.disconnect(self.id);
    }
}

/// The error for an unsupported protocol version, which says what to upgrade.
fn unsupported_version(version: u32) -> Option<String> {
    if (OLDEST..=VERSION).contains(&version) {
        return None;
    }
    let ahead = version > VERSION;
    let which = if ahead { "the coordinators, all of them before the first proxy" } else { "the proxy" };
    Some(format!(
        "this coordinator supports protocol versions {OLDEST} to {VERSION}, but the proxy uses {version}: \
         upgrade {which}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsupported_version_says_what_to_upgrade() {
        assert_eq!((unsupported_version(OLDEST), unsupported_version(VERSION)), (None, None));
        assert!(unsupported_version(OLDEST - 1).is_some_and(|why| why.ends_with("upgrade the proxy")));
        assert!(unsupported_version(VERSION + 1).is_some_and(|why| why.contains("upgrade the coordinators")));
    }
}
