//! `GET /metrics`: the coordinator's metrics in the Prometheus text format.
//!
//! A `Scrape` collects the series of one response. Each metric's help text says what it counts. Some texts name the coordinator's
//! other kinds of work. It serves clients of Apache *Seata*, which find it in the registry *Nacos*. It also calls services, the
//! *targets*, for the steps of a *saga* and for *TCC* (try, confirm, cancel) branches.

use super::{SharedAdmin, verdict};
use atone_protocol::metrics::{self, Scrape, labels};
use atone_protocol::tls::Tls;
use atone_tc_server_node::leader::LeaderRef;
use atone_tc_server_raft::raft::Node;
use axum::Extension;
use axum::extract::State as Shared;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use std::{collections::BTreeMap, sync::Arc};

/// Collects and encodes this node's metrics.
///
/// Only the leader exports cluster-wide gauges, so that a sum over all nodes is right. Every node exports the cluster-wide
/// counters: a counter that moved to another node with each election would look like an increase.
pub(super) async fn render(
    Shared(admin): Shared<SharedAdmin>,
    Extension(tls): Extension<Option<Arc<Tls>>>,
) -> Response {
    if let Some(leader) = admin.cluster.leader() {
        // The leader accepts a begin before it is logged. Wait until those begins are logged and so counted, but only briefly. A
        // leader that is cut off must still be scraped.
        let _ = tokio::time::timeout(std::time::Duration::from_millis(500), leader.flush_begins()).await;
    }
    let mut scrape = Scrape::default();
    admin.seata.collect(&mut scrape);
    scrape.gauge(
        "atone_seata_nacos_failing",
        "1 if this node should register in Nacos, and cannot or must not",
        u64::from(admin.nacos_problem().is_some()),
    );
    if let Some(node) = admin.cluster.node() {
        raft(&mut scrape, &node, admin.cluster.leader().is_some());
        totals(&mut scrape, &node);
    }
    if let Some(leader) = admin.cluster.leader() {
        transactions(&mut scrape, &leader);

        // The verdict is `healthy`, `degraded` or `down`. Each has a series, and only the current one is 1.
        let current = verdict::of_leader(&admin, &leader).await.verdict;
        scrape.gauges(
            "atone_health_verdict",
            "1 for the current verdict on the deployment's health",
            verdict::OF_LEADER
                .map(|verdict| (labels(&[("verdict", verdict)]), u64::from(verdict == current))),
        );
    }
    if let Some(tls) = tls {
        scrape.gauge(
            "atone_certificate_expires_seconds",
            "Unix time at which this node's certificate or its CA certificate expires",
            u64::try_from(tls.expires()).unwrap_or_default(),
        );
    }
    ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], scrape.encode()).into_response()
}

/// Adds this node's Raft metrics. `leads` says that it is the leader.
fn raft(scrape: &mut Scrape, node: &Node, leads: bool) {
    node.metrics.collect(scrape);
    scrape.gauge("atone_raft_leader", "1 if this node is the leader", u64::from(leads));
    scrape.gauge("atone_raft_applied", "Index of the last log entry applied on this node", node.applied());
    scrape.counter("atone_raft_commits_total", "Raft commands committed by this process", node.commands());
    let members = node.members().into_iter();
    scrape.gauges(
        "atone_raft_behind",
        "Log entries that a node has not acknowledged yet",
        members.filter_map(|member| Some((labels(&[("node", &member.node.to_string())]), member.behind?))),
    );
}

/// Adds the cluster-wide counters, from this node's copy of the replicated state.
fn totals(scrape: &mut Scrape, node: &Node) {
    let totals = node.read(|state| state.totals());
    scrape.counter("atone_transactions_begun_total", "Global transactions begun", totals.begun);
    scrape.counters(
        "atone_transactions_total",
        "Global transactions decided, by outcome",
        [("committed", totals.committed), ("rolled_back", totals.rolled_back)]
            .map(|(outcome, count)| (labels(&[("outcome", outcome)]), count)),
    );
    scrape.counter(
        "atone_transactions_timed_out_total",
        "Global transactions rolled back because they timed out",
        totals.timed_out,
    );
    scrape.counter("atone_branches_total", "Branches registered", totals.branches);
}

/// Adds the gauges that only the leader exports.
fn transactions(scrape: &mut Scrape, leader: &LeaderRef) {
    let ((known, active), blocked, unfinished, locks) = leader.node().read(|state| {
        let blocked = state.blocked_rollbacks().count();
        (state.counts(), blocked, state.unfinished().count(), state.locks().len())
    });
    let archived = leader.node().read(|state| state.archived_bytes()) as usize;
    let counts = leader.counts();
    let failing = leader.failing_targets().iter().map(|problem| problem.count as usize).sum();

    // A *problem* is something that needs an operator's attention. Which of its fields are set depends on its `kind`. The
    // list has at most 20 of the kind `stalled`, so that gauge counts only "up to 20".
    let problems = leader.problems();
    let count = |kind| problems.iter().filter(|problem| problem.kind == kind).count();
    let skew = (leader.clock_skew().unsigned_abs() / 1000) as usize;
    for (name, help, value) in [
        (
            "atone_losses_unacknowledged",
            "Databases that went back in time and need an operator",
            count("lost_commits"),
        ),
        (
            "atone_transactions_stalled",
            "Commits and rollbacks that have waited for 10 s, up to 20",
            count("stalled"),
        ),
        ("atone_clock_skew_seconds", "Difference of the leader's wall clock from the cluster's clock", skew),
        ("atone_transactions_active", "Undecided global transactions", active),
        ("atone_transactions_unfinished", "Decided global transactions still in phase two", unfinished),
        ("atone_transactions_blocked", "Blocked rollbacks that need an operator", blocked),
        ("atone_transactions_known", "Global transactions in memory", known),
        (
            "atone_retention_bytes",
            "Memory of the older finished transactions, which retention_mib limits",
            archived,
        ),
        ("atone_target_calls_failing", "Saga steps and TCC branches that keep failing", failing),
        ("atone_locks", "Global locks held", locks),
        ("atone_lock_waiters", "Requests waiting for a global lock", counts.waiters),
        ("atone_proxies", "Connected proxies", counts.proxies),
        ("atone_tasks", "Phase-two tasks in progress", counts.tasks),
    ] {
        scrape.gauge(name, help, value as u64);
    }

    // One series always exists, so that a dashboard shows 0.
    let mut unhealthy = BTreeMap::from([(labels(&[("proxy", ""), ("cause", "")]), 0)]);
    for (proxy, cause) in
        problems.iter().filter_map(|problem| problem.proxy.as_ref().zip(problem.cause.as_ref()))
    {
        unhealthy.insert(labels(&[("proxy", proxy), ("cause", cause)]), 1);
    }
    scrape.gauges(
        "atone_proxies_unhealthy",
        "1 for each proxy that the leader passes over, by cause",
        unhealthy,
    );

    // A problem with both a database and a table names a table with two writers. Here too, one series always exists.
    let mut shared = BTreeMap::from([(labels(&[("database", ""), ("table", "")]), 0)]);
    for (database, table) in
        problems.iter().filter_map(|problem| problem.resource.as_ref().zip(problem.table.as_ref()))
    {
        shared.insert(labels(&[("database", database), ("table", table)]), 1);
    }
    scrape.gauges(
        "atone_tables_with_two_writers",
        "1 for each table that both Seata's client and a proxy write",
        shared,
    );
}
