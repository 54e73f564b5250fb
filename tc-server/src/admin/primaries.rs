//! The handlers with which an operator lists the databases, retires one, or names its primary.
//!
//! A server's *identity* is the text by which proxies tell servers apart. Each change first stores an `event` in the audit log,
//! and `audited` then runs it and records its result. These events concern no transaction, so their xid is empty.

use super::access::Principal;
use super::audit::{audited, event};
use super::transactions::{JsonResult, body};
use super::{ApiError, SharedAdmin};
use atone_tc_server_management::api::{self, PrimaryBody};
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, State as Shared};
use axum::http::StatusCode;

/// Maximum bytes of an address or identity.
const MAX_SERVER: usize = 1024;

pub(super) async fn list(Shared(admin): Shared<SharedAdmin>) -> JsonResult<api::Databases> {
    Ok(Json(api::Databases { databases: admin.leader()?.databases() }))
}

/// Makes a server the primary of a database. The operator names it by its address or its identity.
pub(super) async fn set(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    Path(resource): Path<String>,
    bytes: Bytes,
) -> JsonResult<api::Primary> {
    let leader = admin.leader()?;
    let PrimaryBody { server, by, reason } = body(&bytes)?;
    if !(1..=MAX_SERVER).contains(&server.len()) {
        return Err(ApiError::bad("\"server\" must be an address or identity that atone health shows"));
    }
    let event =
        event(&format!("set primary {resource} {server}"), String::new(), (&by, &reason), &principal)?;
    let act = async {
        leader.set_primary(&resource, &server).await.map_err(|why| ApiError::new(StatusCode::CONFLICT, why))
    };
    let primary = audited(&admin.audit, event, act, String::clone).await?;
    Ok(Json(api::Primary { resource, primary }))
}

/// Retires a database that is no longer used. The cluster lists every database that a proxy has served, and reports one without a
/// proxy as a problem, until it is retired. Replies with the databases that remain.
pub(super) async fn retire(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    Path(resource): Path<String>,
    bytes: Bytes,
) -> JsonResult<api::Databases> {
    let leader = admin.leader()?;
    let api::DecideBody { by, reason, .. } = body(&bytes)?;
    let event = event(&format!("retire {resource}"), String::new(), (&by, &reason), &principal)?;
    let act =
        async { leader.retire(&resource).await.map_err(|why| ApiError::new(StatusCode::CONFLICT, why)) };
    audited(&admin.audit, event, act, |()| "retired".to_owned()).await?;
    Ok(Json(api::Databases { databases: leader.databases() }))
}
