//! The handlers of the coordinator's HTTP API for transactions and locks.
//!
//! A read is *linearized* first: the node confirms with a majority that it still leads. Each change is written to an audit log
//! before it runs. `admin.requests` is the log for applications' routine requests, and `admin.audit` is that for operators'
//! actions. `audited` writes the event, runs the change, and then logs its result. `by` in a request is the name of the operator,
//! and a `Principal` is the client that has sent the request.
//!
//! A *tenant* is a group of proxies or databases that sees only its own transactions. `answer_http` answers for the given tenant,
//! or with `None` for an operator. A finished transaction is *retained* for a while, at first in full and then only as its
//! outcome. A `page` is the body of a reply.

use super::access::Principal;
use super::audit::{audited, event};
use super::filter::{self, Filter, LockFilter};
use super::{ApiError, SharedAdmin, api_error, limit, parameters, show, status};
use atone_protocol::messages::{Answer, Request};
use atone_protocol::tls::Peer;
use atone_protocol::{TxStatus, Xid, XidPrefix};
use atone_tc_server_management::api::{self, BeginBody, DecideBody};
use atone_tc_server_raft::state::{DEFAULT_TIMEOUT_MS, LockRow, MAX_TIMEOUT_MS, State, Transaction};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, State as Shared};
use axum::http::StatusCode;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long an operator's rollback waits for the branches.
pub(super) const ROLLBACK_WAIT: Duration = Duration::from_secs(10);

/// How many transactions a list examines while it holds the state's lock.
const SCAN_STEP: usize = 1_000;

/// How many locks a reply has if the request gives no `limit`.
const DEFAULT_LOCKS: usize = 1_000;

pub(super) type JsonResult<T> = Result<Json<T>, ApiError>;

/// Parses a JSON body. An empty one gives the defaults.
pub(super) fn body<T: DeserializeOwned + Default>(bytes: &[u8]) -> Result<T, ApiError> {
    if bytes.trim_ascii().is_empty() {
        return Ok(T::default());
    }
    serde_json::from_slice(bytes).map_err(|error| ApiError::bad(format!("invalid request body: {error}")))
}

/// Parses an xid, or finds the transaction that a prefix from an error message names.
pub(super) fn xid(admin: &SharedAdmin, text: &str) -> Result<Xid, ApiError> {
    if let Ok(xid) = text.parse() {
        return Ok(xid);
    }
    let prefix: XidPrefix = text.parse().map_err(ApiError::bad)?;
    let node = admin.cluster.node().ok_or_else(ApiError::starting)?;
    match node.read(|state| state.starting_with(prefix).take(2).collect::<Vec<_>>())[..] {
        [xid] => Ok(xid),
        [] => Err(ApiError::unknown(prefix)),
        _ => Err(ApiError::bad(format!("several xids start with {prefix}; atone tx list shows them"))),
    }
}

/// Begins a global transaction, and remembers its client, so that the client's own decision is not audited as an operator's.
pub(super) async fn begin(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    bytes: Bytes,
) -> Result<(StatusCode, Json<api::Begun>), ApiError> {
    let leader = admin.leader()?;
    let BeginBody { name, timeout_ms, strict, tenant, by } = body(&bytes)?;
    let timeout_ms = timeout_ms.unwrap_or(DEFAULT_TIMEOUT_MS);
    if !(1..=MAX_TIMEOUT_MS).contains(&timeout_ms) {
        return Err(ApiError::bad(format!("timeout_ms {timeout_ms} is not between 1 and {MAX_TIMEOUT_MS}")));
    }

    // Check that the tenant's name is well-formed. `Peer::Anonymous` has no certificate whose tenant it would have to match. An
    // empty name means no tenant.
    let tenant = Peer::Anonymous.effective_tenant(&tenant).map_err(ApiError::bad)?;

    // The xid itself carries the option `strict`. A strict transaction cannot commit after Atone has failed one of its writes.
    let xid = Xid::new(leader.now(), rand::random()).with_strict_option(strict);
    let timeout = Duration::from_millis(timeout_ms);
    let act = async {
        let request = Request::Begin { xid, name: name.clone(), timeout };
        match leader.answer_http(Some(&tenant), request).await {
            Answer::Done => {
                admin.begun.add(xid, &principal);
                Ok(api::Begun {
                    xid: xid.to_string(),
                    status: TxStatus::Active.as_str().to_owned(),
                    name,
                    timeout_ms,
                })
            }
            answer => Err(api_error(xid, answer, None)),
        }
    };
    let page =
        audited(&admin.requests, event("begin", xid.to_string(), (&by, ""), &principal)?, act, |page| {
            page.status.clone()
        })
        .await?;
    Ok((StatusCode::CREATED, Json(page)))
}

fn outcome(xid: Xid, status: TxStatus) -> api::Outcome {
    api::Outcome { xid: xid.to_string(), status: status.as_str().to_owned(), reason: None }
}

/// Lists the transactions that match the filters, newest first.
pub(super) async fn list(
    Shared(admin): Shared<SharedAdmin>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::Transactions> {
    let leader = admin.leader()?;
    let parameters = parameters(query, &filter::PARAMETERS)?;
    let now = show::Now::of(&leader);
    let filter = Filter::new(&parameters, now.at)?;
    let limit = limit(&parameters, 100)?;
    let wanted = parameters.get("status").map(|text| status(text)).transpose()?;
    leader.node().linearize().await.map_err(|why| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why))?;
    let mut rows = Vec::new();
    let mut before = None;

    // A search may scan every retained transaction, and must not hold up commits meanwhile. So it takes the state's lock for one
    // step at a time. `before` is the last xid that a step has examined, and `None` once the list is full or the scan is over.
    loop {
        before = leader.read_origins(|state, origins| {
            let mut last = None;
            for (xid, tx) in newest(state, wanted, before).take(SCAN_STEP) {
                // `origins` says which sessions have run a transaction.
                let record = origins.of(xid);

                // The status `blocked` is only for rollbacks. A committed or active transaction can have a blocked branch too, if
                // the coordinator's call to a service is blocked. The filter `blocked` includes those.
                let has = |status| tx.status() == status || status == TxStatus::Blocked && tx.is_blocked();
                if wanted.is_none_or(has) && filter.matches(xid, &tx, record) {
                    rows.push(show::summary(state, xid, &tx, record, now));
                }
                if rows.len() == limit {
                    return None;
                }
                last = Some(xid);
            }
            last
        });
        if before.is_none() {
            return Ok(Json(api::Transactions { transactions: rows }));
        }
        tokio::task::yield_now().await;
    }
}

/// The candidates for a status that are older than `before`, newest first. Active and unfinished transactions have
/// indexes, which avoid a scan of the finished ones.
fn newest(
    state: &State,
    wanted: Option<TxStatus>,
    before: Option<Xid>,
) -> Box<dyn Iterator<Item = (Xid, Cow<'_, Transaction>)> + '_> {
    let borrowed = |(xid, tx)| (xid, Cow::Borrowed(tx));
    let before = before.unwrap_or(Xid::from_u128(u128::MAX));
    match wanted {
        Some(status @ (TxStatus::Active | TxStatus::Blocked)) => {
            let mut found: Vec<_> = if status == TxStatus::Active {
                state.active().collect()
            } else {
                state.blocked_rollbacks().collect()
            };
            found.retain(|(xid, _)| *xid < before);
            found.sort_unstable_by_key(|(xid, _)| std::cmp::Reverse(*xid));
            Box::new(found.into_iter().map(borrowed))
        }
        Some(TxStatus::RollingBack) => {
            Box::new(state.unfinished().rev().filter(move |(xid, _)| *xid < before).map(borrowed))
        }
        None | Some(TxStatus::Committed | TxStatus::RolledBack) => Box::new(state.retained_before(before)),
    }
}

pub(super) const SHOW_QUERY: &[&str] = &["limit"];

/// The details of one transaction. `limit` bounds the number of its locks that are listed.
pub(super) async fn show(
    Shared(admin): Shared<SharedAdmin>,
    Path(text): Path<String>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::Retained> {
    let leader = admin.leader()?;
    let max_locks = limit(&parameters(query, SHOW_QUERY)?, DEFAULT_LOCKS)?;
    let xid = xid(&admin, &text)?;
    leader.node().linearize().await.map_err(|why| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why))?;
    let now = show::Now::of(&leader);
    let page = leader.read_origins(|state, origins| {
        match state.retained(xid).as_deref() {
            Some(tx) => {
                let details = show::details(state, xid, tx, max_locks, origins.of(xid), now);
                Some(api::Retained::Details(Box::new(details)))
            }
            // Only its outcome may be retained.
            None => state.status(xid).map(|(status, _)| api::Retained::Outcome(outcome(xid, status))),
        }
    });
    let mut page = page.ok_or_else(|| ApiError::unknown(xid))?;
    if let api::Retained::Details(details) = &mut page {
        show::add_delay_reasons(&mut details.branches, &leader, xid);

        // An open branch is a local transaction that has written under the xid and has not ended.
        let active = details.transaction.status == TxStatus::Active.as_str();
        details.open_branches = active.then(|| leader.open_branches(xid));
    }
    Ok(Json(page))
}

/// Commits a transaction. If its own client asks without a `by`, that is logged as an application's request. Any other commit is
/// audited as an operator's action.
pub(super) async fn commit(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    Path(text): Path<String>,
    bytes: Bytes,
) -> JsonResult<api::Outcome> {
    let leader = admin.leader()?;
    let xid = xid(&admin, &text)?;
    let DecideBody { reason, by } = body(&bytes)?;
    let event = event("commit", xid.to_string(), (&by, &reason), &principal)?;
    let log =
        if by.is_empty() && admin.begun.is_of(xid, &principal) { &admin.requests } else { &admin.audit };
    let by = event.who.clone();
    let act = async {
        // Without `only_own`, the caller need not be the transaction's creator.
        match leader.answer_http(None, Request::Commit { xid, by, only_own: false }).await {
            Answer::Status(status, _) => Ok(outcome(xid, status)),
            answer => {
                let now = leader.node().read(|state| state.transaction(xid).map(Transaction::status));
                Err(api_error(xid, answer, now))
            }
        }
    };
    let page = audited(log, event, act, |page| page.status.clone()).await?;
    admin.begun.forget(xid);
    Ok(Json(page))
}

/// Rolls a transaction back, and waits briefly for its branches. As with a commit, it is logged as an application's request if
/// the transaction's own client asks without a `by`, and otherwise as an operator's action.
pub(super) async fn rollback(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    Path(text): Path<String>,
    bytes: Bytes,
) -> JsonResult<api::Outcome> {
    let leader = admin.leader()?;
    let xid = xid(&admin, &text)?;
    let DecideBody { reason, by } = body(&bytes)?;
    let event = event("rollback", xid.to_string(), (&by, &reason), &principal)?;
    let (log, default) = match (by.is_empty(), admin.begun.is_of(xid, &principal)) {
        (true, true) => (&admin.requests, "asked by the application"),
        (true, false) => (&admin.audit, "asked over HTTP"),
        (false, _) => (&admin.audit, "rolled back by an operator"),
    };
    let reason = if event.why.is_empty() { default } else { &event.why }.to_owned();
    let by = event.who.clone();
    let act = async {
        match leader.answer_http(None, Request::Rollback { xid, reason, by, wait: ROLLBACK_WAIT }).await {
            Answer::Status(status @ TxStatus::Blocked, _) => {
                let reason =
                    leader.node().read(|state| Some(state.transaction(xid)?.explanation().to_owned()));
                Ok(api::Outcome { reason: Some(reason), ..outcome(xid, status) })
            }
            Answer::Status(status, _) => Ok(outcome(xid, status)),
            answer => Err(api_error(xid, answer, None)),
        }
    };
    let page = audited(log, event, act, |page| page.status.clone()).await?;
    admin.begun.forget(xid);
    Ok(Json(page))
}

pub(super) const LOCKS_QUERY: &[&str] = &["database", "table", "key", "xid", "limit"];

/// Lists the held locks that match the filters, each with its waiters.
pub(super) async fn locks(
    Shared(admin): Shared<SharedAdmin>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::Locks> {
    let leader = admin.leader()?;
    let parameters = parameters(query, LOCKS_QUERY)?;
    let limit = limit(&parameters, DEFAULT_LOCKS)?;
    let holder = parameters.get("xid").map(|text| xid(&admin, text)).transpose()?;
    let filter = LockFilter::new(&parameters);
    leader.node().linearize().await.map_err(|why| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why))?;

    // `waiters` lists the waits for each lock. `waiting`, which the leader passes below, only counts the waiters of a lock.
    let mut waiters: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for wait in leader.waits() {
        waiters.entry(wait.lock.clone()).or_default().push(wait);
    }
    let now = show::Now::of(&leader);
    let rows: Vec<_> = leader.read_locks(|state, waiting| {
        let rows: Box<dyn Iterator<Item = LockRow<'_>>> = match holder {
            Some(xid) => Box::new(state.locks_of(xid).filter(|row| filter.matches(row.resource, row.key))),
            None => Box::new(state.lock_rows(|resource, key| filter.matches(resource, key))),
        };
        rows.take(limit)
            .map(|row| {
                show::held_lock(
                    &row,
                    &waiting,
                    waiters.get(&Some(row.lock())).map_or(&[], Vec::as_slice),
                    now,
                )
            })
            .collect()
    });
    Ok(Json(api::Locks { locks: rows }))
}

/// Applies an operator's decision on a transaction that is in doubt, because it was undecided when the cluster was rebuilt.
pub(super) async fn decide(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    Path(text): Path<String>,
    bytes: Bytes,
) -> JsonResult<api::Outcome> {
    let leader = admin.leader()?;
    let xid = xid(&admin, &text)?;
    let api::InDoubtBody { outcome: verdict, reason, by } = body(&bytes)?;
    let verdict = verdict.filter(|_| !reason.trim().is_empty());
    let commit = verdict.ok_or_else(|| ApiError::bad("\"outcome\" and \"reason\" are required"))?
        == api::OperatorDecision::Commit;
    let event = event(
        if commit { "decide commit" } else { "decide rollback" },
        xid.to_string(),
        (&by, &reason),
        &principal,
    )?;
    let decided = leader.decide_in_doubt(xid, commit, event.who.clone(), event.why.clone());
    let act = async {
        match decided.await {
            Answer::Status(status, _) => Ok(outcome(xid, status)),
            answer => Err(api_error(xid, answer, None)),
        }
    };
    Ok(Json(audited(&admin.audit, event, act, |page| page.status.clone()).await?))
}
