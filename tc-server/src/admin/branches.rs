//! The handlers of the HTTP API for one branch: inspecting its rows and resolving it.
//!
//! A branch is *blocked* if its undo has found rows that were changed outside the proxy. An operator inspects those rows, and
//! then *resolves* the branch: retries the undo, restores the before images, keeps the current rows, or gives the branch up.
//!
//! A request reaches these handlers only on the leader, because other nodes redirect it. A `Principal` is the client that has
//! sent it.

use super::access::Principal;
use super::audit::{audited, event};
use super::transactions::{JsonResult, ROLLBACK_WAIT, body, xid};
use super::{ApiError, SharedAdmin, api_error, limit, parameters};
use atone_protocol::messages::Answer;
use atone_protocol::{BranchId, Inspection, Refusal, Xid};
use atone_tc_server_management::api::{self, ResolveBody};
use atone_tc_server_node::leader::{LeaderRef, Resolved, TaskTarget};
use atone_tc_server_raft::state::{Branch, BranchStatus, Resolution, Transaction};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, RawQuery, State as Shared};
use axum::http::StatusCode;

/// The number of rows that an inspection returns if the request has no `limit`.
const ROWS: usize = 20;
/// The highest `limit`.
const MAX_ROWS: usize = 1_000;

fn branch_id(text: &str) -> Result<BranchId, ApiError> {
    text.parse().map_err(ApiError::bad)
}

/// Reads a branch and its transaction. It first waits until this node has applied all that the cluster has committed.
async fn branch(leader: &LeaderRef, (xid, id): (Xid, BranchId)) -> Result<(Transaction, Branch), ApiError> {
    let node = leader.node();
    node.linearize().await.map_err(|why| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why))?;
    let tx = node.read(|state| state.transaction(xid).cloned()).ok_or_else(|| ApiError::unknown(xid))?;
    let branch = tx.branches.get(&id).cloned().ok_or_else(|| {
        let why = format!("global transaction {xid} has no branch {id}; atone tx show {xid} lists them");
        ApiError::new(StatusCode::NOT_FOUND, why)
    })?;
    Ok((tx, *branch))
}

/// The query parameters of `rows`. With `all=true`, the result also has the rows that were not changed outside the proxy.
pub(super) const ROWS_QUERY: &[&str] = &["limit", "all"];

/// Has a proxy compare the rows of a branch with its undo record, and returns the result.
pub(super) async fn rows(
    Shared(admin): Shared<SharedAdmin>,
    Path((text, id)): Path<(String, String)>,
    RawQuery(query): RawQuery,
) -> JsonResult<api::BranchRows> {
    let leader = admin.leader()?;
    let xid = xid(&admin, &text)?;
    let id = branch_id(&id)?;
    let parameters = parameters(query, ROWS_QUERY)?;
    let limit = limit(&parameters, ROWS)?.min(MAX_ROWS);
    let all = match parameters.get("all").map(String::as_str) {
        None | Some("false") => false,
        Some("true") => true,
        Some(other) => return Err(ApiError::bad(format!("all '{other}' is neither true nor false"))),
    };
    let (tx, branch) = branch(&leader, (xid, id)).await?;

    // `resource` is the name of the branch's database, which the coordinator learns at the registration.
    if branch.resource.is_empty() {
        let why = format!(
            "branch {id} of global transaction {xid} failed before it was registered: it has no rows"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, why));
    }

    // Only an ordinary branch (`At`) has an undo record.
    if branch.kind != atone_tc_server_raft::state::Kind::At {
        let why = format!("branch {id} is of the kind {}: it has no rows", branch.kind.as_str());
        return Err(ApiError::new(StatusCode::CONFLICT, why));
    }

    // `TaskTarget` selects the proxies that may read the rows: those of the branch's database and of the transaction's tenant.
    let max_rows = u32::try_from(limit).unwrap_or(u32::MAX);
    let inspection = leader.inspect_rows(xid, id, TaskTarget::of(&tx, &branch), max_rows, all).await;
    let inspection = inspection.map_err(|why| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why))?;
    Ok(Json(page(xid, id, branch, inspection)))
}

/// The response of `rows`: the proxy's findings, with the branch's status from the coordinator.
fn page(xid: Xid, id: BranchId, branch: Branch, inspection: Inspection) -> api::BranchRows {
    api::BranchRows {
        status: branch.status.as_str().to_owned(),
        reason: branch.reason,
        ..api::BranchRows::new(xid, id, &branch.resource, inspection)
    }
}

/// Applies an operator's choice for a blocked branch. The operator's name and the reason are required, and go into the audit log.
pub(super) async fn resolve(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    Path((text, id)): Path<(String, String)>,
    bytes: Bytes,
) -> JsonResult<api::Resolved> {
    let leader = admin.leader()?;
    let xid = xid(&admin, &text)?;
    let id = branch_id(&id)?;
    let ResolveBody { how, by, reason } = body(&bytes)?;
    let how = how.ok_or_else(|| {
        ApiError::bad("\"how\" is required: one of \"retry\", \"restore\", \"keep-current\" or \"gone\"")
    })?;

    // Build the entry for the audit log. Its `who` comes from the request's `by` and the client's token, and its `why` from
    // `reason`.
    let mut event = event(&format!("resolve {}", how.as_str()), xid.to_string(), (&by, &reason), &principal)?;
    event.branch = id.to_string();
    if event.who.is_empty() {
        return Err(ApiError::bad("\"by\" is required (--by): the name of the operator"));
    }
    if event.why.is_empty() {
        let why =
            format!("{} needs a \"reason\" (--reason), which is recorded with the transaction", how.as_str());
        return Err(ApiError::bad(why));
    }
    let operator = event.who.clone();
    let reason = event.why.clone();
    let act = async {
        // The first call only checks that the branch exists. `resolve` then waits up to `ROLLBACK_WAIT` for the outcome.
        branch(&leader, (xid, id)).await?;
        match leader.resolve(xid, id, how, operator, reason, ROLLBACK_WAIT).await {
            Ok(resolved) => ended(xid, id, how, &resolved),
            Err(Answer::Refused(Refusal::Invalid(why))) => {
                let status = leader.node().read(|state| state.transaction(xid).map(Transaction::status));
                Err(ApiError::conflict(why, status))
            }
            Err(answer) => Err(api_error(xid, answer, None)),
        }
    };

    // `audited` runs `act` only once the event is on disk, and then records the branch's new status as its outcome.
    let done = audited(&admin.audit, event, act, |page| page.branch_status.clone());
    Ok(Json(done.await?))
}

/// The response to a resolution. It is an error if the branch is blocked again.
fn ended(xid: Xid, id: BranchId, how: Resolution, resolved: &Resolved) -> Result<api::Resolved, ApiError> {
    let Resolved { status, branch, reason } = resolved;
    if *branch == BranchStatus::Blocked {
        let why = format!(
            "{} of branch {id} of global transaction {xid} failed; nothing was changed, and the branch is \
             still blocked: {reason}",
            how.as_str()
        );
        return Err(ApiError::conflict(why, Some(*status)));
    }
    Ok(api::Resolved {
        xid: xid.to_string(),
        branch: id.to_string(),
        how: how.as_str().to_owned(),
        status: status.as_str().to_owned(),
        branch_status: branch.as_str().to_owned(),
    })
}
