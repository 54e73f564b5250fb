//! Handlers for what is going on now: waits, sessions and the overview.
//!
//! A *wait* is a session's wait for a lock. An *origin* describes the session that has run a branch. A *sample* is the leader's
//! reading of its counters at one moment, and rates are the differences between samples. A *resource* is a database, by its
//! configured name.
//!
//! `Shared` is axum's `State` extractor. `parameters` parses a query string, and refuses any name that is not in the given list,
//! such as `WAITS_QUERY`. The number passed to `limit` is its default. `show` converts values to the API's types.

use super::access::Principal;
use super::audit::{audited, event};
use super::transactions::{JsonResult, body, xid};
use super::{ApiError, SharedAdmin, limit, parameters, show};
use atone_protocol::activity::SessionInfo;
use atone_tc_server_management::api::{self, DecideBody};
use atone_tc_server_node::leader::{Actor, FromProxies, Sample, Wait};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, State as Shared};
use axum::http::StatusCode;
use std::collections::BTreeSet;

/// The length of the overview's lists.
const TOP: usize = 10;
/// The overview's rates are means over this many seconds.
const RATE_WINDOW: usize = 5;

pub(super) const WAITS_QUERY: &[&str] = &["limit"];

/// Lists the lock waits with the transactions involved, and the undos that have been postponed, each with its reason.
pub(super) async fn waits(
    Shared(admin): Shared<SharedAdmin>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::Waits> {
    let leader = admin.leader()?;
    let limit = limit(&parameters(query, WAITS_QUERY)?, 1_000)?;
    let mut waits = leader.waits();
    waits.truncate(limit);
    let now = show::Now::of(&leader);
    let transactions = leader.read_origins(|state, origins| {
        let actors = waits.iter().flat_map(|wait| wait.blockers.iter().chain([&wait.waiter]));
        let xids: BTreeSet<_> = actors.filter_map(|actor| actor.xid).collect();
        let summary = |xid| Some(show::summary(state, xid, state.transaction(xid)?, origins.of(xid), now));
        xids.into_iter().filter_map(|xid| Some((xid.to_string(), summary(xid)?))).collect()
    });
    let undos = leader.delayed_undos(limit).into_iter();
    let undos = undos
        .map(|(xid, branch, reason)| api::WaitingUndo {
            xid: xid.to_string(),
            branch: branch.to_string(),
            reason,
        })
        .collect();
    Ok(Json(api::Waits { waits: waits.iter().map(show::wait).collect(), transactions, undos }))
}

pub(super) const SESSIONS_QUERY: &[&str] = &["database", "account", "xid", "limit"];

/// Lists the sessions of all proxies. Waiting ones come first, then those in a global transaction.
pub(super) async fn sessions(
    Shared(admin): Shared<SharedAdmin>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::Sessions> {
    let leader = admin.leader()?;
    let parameters = parameters(query, SESSIONS_QUERY)?;
    let limit = limit(&parameters, 1_000)?;
    let bound = parameters.get("xid").map(|text| xid(&admin, text)).transpose()?;
    let is = |name: &str, value: &str| parameters.get(name).is_none_or(|wanted| wanted == value);

    // With `None`, `sessions` ends no session, and lists all. `missing` has the proxies that have not replied.
    let FromProxies { mut found, missing } = leader.sessions(None).await;
    found.retain(|one| is("database", &one.resource) && is("account", &one.origin.account));
    found.retain(|one| bound.is_none() || one.xid == bound);
    let waits = leader.waits();
    let waiting =
        BTreeSet::from_iter(waits.iter().map(|wait| (wait.resource.as_str(), wait.waiter.connection)));
    found.sort_by_cached_key(|one| {
        let waits = waiting.contains(&(one.resource.as_str(), Some(one.origin.connection)));
        (!waits, one.xid.is_none(), one.state == "idle", one.resource.clone(), one.origin.connection)
    });
    let rows: Vec<_> = found.iter().take(limit).map(|one| session(one, &waits)).collect();
    Ok(Json(api::Sessions { sessions: rows, missing_proxies: missing }))
}

/// A session in the API's form. If it is the waiter of one of `waits`, its state is `waiting`.
fn session(session: &SessionInfo, waits: &[Wait]) -> api::Session {
    let SessionInfo { resource, origin, xid, state, statement, connected } = session;
    let own = |wait: &&Wait| {
        matches!(wait.waiter, Actor { connection: Some(id), .. } if id == origin.connection)
            && wait.resource == *resource
    };
    let wait = waits.iter().find(own);
    api::Session {
        origin: show::origin(origin),
        resource: resource.clone(),
        xid: xid.map(|xid| xid.to_string()),
        state: if wait.is_some() { "waiting" } else { state }.to_owned(),
        statement: Some(statement.clone()).filter(|text| !text.is_empty()),
        connected_ms: connected.as_millis() as u64,
        wait: wait.map(show::wait),
    }
}

/// Ends one session, on whichever proxy has it.
pub(super) async fn kill(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    Path((resource, connection)): Path<(String, String)>,
    bytes: Bytes,
) -> JsonResult<api::Killed> {
    let leader = admin.leader()?;
    let id =
        connection.parse().map_err(|_| ApiError::bad(format!("'{connection}' is not a connection id")))?;
    if !leader.proxies().iter().any(|proxy| proxy.resources.contains(&resource)) {
        let why =
            format!("no connected proxy serves a database '{resource}'; atone health lists the databases");
        return Err(ApiError::new(StatusCode::NOT_FOUND, why));
    }
    let DecideBody { reason, by } = body(&bytes)?;

    // `by` is the operator's name for the audit log, and `principal` is the request's client. The audit event concerns no
    // transaction, so its xid is empty. `audited` stores it before `act` runs.
    let event = event(&format!("kill session {resource} {id}"), String::new(), (&by, &reason), &principal)?;
    let act = async {
        // With an argument, `sessions` ends that session, and lists only it.
        let FromProxies { found, missing } = leader.sessions(Some((resource.clone(), id))).await;
        match (found.first(), missing.first()) {
            (Some(killed), _) => {
                Ok(api::Killed { status: "killed".to_owned(), session: session(killed, &[]) })
            }
            (None, Some(proxy)) => {
                let why = format!("proxy {proxy} did not reply, and no other has session {id} on {resource}");
                Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why))
            }
            (None, None) => {
                let why = format!("no session {id} on {resource}; atone sessions list shows them");
                Err(ApiError::new(StatusCode::NOT_FOUND, why))
            }
        }
    };
    Ok(Json(audited(&admin.audit, event, act, |_| "killed".to_owned()).await?))
}

/// The current rates and their history, the blocked and the oldest transactions, and the rows with the most contention. It also
/// lists the leader's problems. *Delivery problems* are those of the calls and messages for HTTP services and brokers.
pub(super) async fn overview(
    Shared(admin): Shared<SharedAdmin>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::Overview> {
    let leader = admin.leader()?;
    parameters(query, &[])?;
    let samples = leader.samples();
    let now = leader.sample();
    let clock = show::Now::of(&leader);
    let (blocked_count, blocked, oldest) = leader.read_origins(|state, origins| {
        let summary = |(xid, tx)| show::summary(state, xid, tx, origins.of(xid), clock);
        let mut active: Vec<_> = state.active().collect();
        active.sort_unstable_by_key(|(xid, _)| *xid);
        let blocked: Vec<_> = state.blocked_rollbacks().take(TOP).map(summary).collect();
        (
            state.blocked_rollbacks().count(),
            blocked,
            active.into_iter().take(TOP).map(summary).collect::<Vec<_>>(),
        )
    });
    let hot = leader.hot_rows(TOP).into_iter().map(|(lock, contention)| api::HotRow {
        resource: lock.resource.to_string(),
        table: lock.key.table().to_owned(),
        index: lock.key.index().to_owned(),
        key: lock.key.shown().to_owned(),
        waits: contention.waits,
        waited_ms: contention.waited_ms,
    });

    // The current rates span the last `RATE_WINDOW` samples.
    let start = samples.get(samples.len().saturating_sub(RATE_WINDOW)).unwrap_or(&now);
    let current = api::Current {
        interval: interval(start, &now, clock),
        blocked: blocked_count,
        proxies: leader.counts().proxies,
    };
    Ok(Json(api::Overview {
        now: current,
        history: samples.windows(2).map(|pair| interval(&pair[0], &pair[1], clock)).collect(),
        blocked,
        oldest,
        hot_rows: hot.collect(),
        delivery_problems: leader.delivery_problems(),
        problems: admin.problems(&leader),
    }))
}

/// The rates between two samples, and the counts at the second.
fn interval(from: &Sample, to: &Sample, clock: show::Now) -> api::Interval {
    let seconds = to.at.saturating_sub(from.at).max(1) as f64 / 1000.0;

    // Per second, rounded to one decimal.
    let rate =
        |of: fn(&Sample) -> u64| (of(to).saturating_sub(of(from)) as f64 / seconds * 10.0).round() / 10.0;
    api::Interval {
        at: clock.time(to.at),
        commits_per_s: rate(|sample| sample.totals.committed),
        rollbacks_per_s: rate(|sample| sample.totals.rolled_back),
        timeouts_per_s: rate(|sample| sample.totals.timed_out),
        branches_per_s: rate(|sample| sample.totals.branches),
        waits_per_s: rate(|sample| sample.waits),
        active: to.active,
        locks: to.locks,
        waiters: to.waiters,
    }
}

/// Lists the clients of Seata that are connected to any node. Seata is another transaction manager, whose client library can use
/// this coordinator as its server.
pub(super) async fn seata_clients(
    Shared(admin): Shared<SharedAdmin>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::SeataClients> {
    parameters(query, &[])?;
    Ok(Json(admin.seata.list().await))
}
