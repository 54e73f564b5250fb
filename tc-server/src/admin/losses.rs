//! The HTTP API's handlers for databases that have lost commits.
//!
//! A database loses commits when it goes back in time, by an asynchronous failover or a restore. A *loss* lists the committed
//! transactions that lack a branch there, and the rolled-back ones whose changes have *returned*. A returned one that cannot be
//! undone again is shown as an `orphan`.

use super::access::Principal;
use super::audit::{audited, event};
use super::show::Now;
use super::transactions::{JsonResult, body};
use super::{ApiError, SharedAdmin};
use atone_tc_server_management::api;
use atone_tc_server_node::leader::LeaderRef;
use atone_tc_server_raft::state::{BranchCopy, Entry, Key, Loss, LostTransaction};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, State as Shared};
use axum::http::StatusCode;
use std::sync::Arc;

fn summary(number: u64, loss: &Loss, now: Now) -> api::Loss {
    api::Loss {
        loss: number,
        resource: loss.resource.clone(),
        server: loss.server.clone(),
        since: now.time(loss.since),
        noticed_at: now.time(loss.noticed_at),
        incomplete: loss.is_incomplete,
        lost_count: loss.transactions.len(),
        returned_count: loss.returned.len(),
        acknowledged_by: loss.acknowledged_by.clone(),
    }
}

fn row(key: &Key) -> api::LostRow {
    api::LostRow { table: key.table().to_owned(), index: key.index().to_owned(), key: key.shown().to_owned() }
}

fn find(leader: &LeaderRef, number: &str) -> Result<(u64, Arc<Loss>), ApiError> {
    let found =
        |number| Some((number, leader.node().read(|state| state.losses().all.get(&number).cloned())?));
    let missing = || ApiError::new(StatusCode::NOT_FOUND, "no such loss; atone lost list shows them");
    number.parse().ok().and_then(found).ok_or_else(missing)
}

/// Lists all losses, newest first.
pub(super) async fn list(Shared(admin): Shared<SharedAdmin>) -> JsonResult<api::Losses> {
    let leader = admin.leader()?;
    let all = leader.node().read(|state| state.losses().all.clone());
    let now = Now::of(&leader);
    Ok(Json(api::Losses {
        losses: all.iter().rev().map(|(number, loss)| summary(*number, loss, now)).collect(),
    }))
}

/// One loss with its transactions, and the rows and statements of their branches as far as those are known.
pub(super) async fn show(
    Shared(admin): Shared<SharedAdmin>,
    Path(number): Path<String>,
) -> JsonResult<api::LossDetails> {
    let leader = admin.leader()?;
    let (number, loss) = find(&leader, &number)?;
    let now = Now::of(&leader);
    let lost = |one: &LostTransaction| {
        let branch = |copy: &BranchCopy| api::LostBranch {
            branch: copy.id.to_string(),
            resource: copy.resource.clone(),
            kind: copy.kind.clone(),
            lost: copy.is_lost,
            keys: copy.keys,
            rows: leader.node().read(|state| state.lost_rows(number, one.xid, copy.id).map(row).collect()),
            statements: leader.read_origins(|state, origins| {
                let tx = state.retained(one.xid);
                let branch = tx.as_ref().and_then(|tx| tx.branch(copy.id));
                let origin = branch.and_then(|branch| origins.of(one.xid).origin(copy.id, branch));
                origin.map(|origin| origin.statements.clone()).unwrap_or_default()
            }),
        };
        api::LostTransaction {
            xid: one.xid.to_string(),
            name: one.name.clone(),
            committed_at: now.time(one.committed_at),
            branches: one.branches.iter().map(branch).collect(),
        }
    };

    // `is_reopened` says that the transaction could be undone again. It is then shown with its current status.
    // The state forgets a transaction only after it has finished, so one without a status has rolled back.
    let returned = loss.returned.iter().map(|(xid, is_reopened)| {
        let status = leader
            .node()
            .read(|state| state.status(*xid))
            .map_or("rolled_back", |(status, _)| status.as_str());
        api::ReturnedTransaction {
            xid: xid.to_string(),
            status: if *is_reopened { status } else { "orphan" }.to_owned(),
        }
    });
    Ok(Json(api::LossDetails {
        summary: summary(number, &loss, now),
        lost: loss.transactions.iter().map(lost).collect(),
        returned: returned.collect(),
    }))
}

/// Records that an operator has taken note of a loss.
pub(super) async fn acknowledge(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    Path(text): Path<String>,
    bytes: Bytes,
) -> JsonResult<api::Loss> {
    let leader = admin.leader()?;
    let api::DecideBody { by, reason } = body(&bytes)?;
    let (number, _) = find(&leader, &text)?;
    let event = event(&format!("acknowledge loss {number}"), String::new(), (&by, &reason), &principal)?;
    let act = async {
        let logged = leader.proposer().propose(Entry::AcknowledgeLoss(number, principal.who(&by))).await;
        logged.map_err(|why| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why.to_string()))?;
        let (_, acknowledged) = find(&leader, &text)?;
        Ok(summary(number, &acknowledged, Now::of(&leader)))
    };
    Ok(Json(audited(&admin.audit, event, act, |_| "acknowledged".to_owned()).await?))
}
