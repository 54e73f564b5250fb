//! Records operator actions before and after they run, and serves `GET /v1/audit`.
//!
//! There are two logs. `audit` has the actions of operators, and `requests` has what applications ask for their own transactions.
//!
//! A `Principal` is the client of a request: its network address, and the holder of its token if it has sent one.

use super::access::Principal;
use super::forward::{Caller, Forwarded};
use super::{ApiError, SharedAdmin, limit, parameters};
use atone_protocol::Xid;
use atone_tc_server_management::api;
use atone_tc_server_management::audit::{Audit, AuditEvent};
use axum::extract::{RawQuery, State as Shared};
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Maximum bytes of a name.
const WHO: usize = 128;
/// Maximum bytes of a reason.
const WHY: usize = 1024;

/// How long another node may take to read its log.
const NODE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Maximum entries in [`Begun`]. Beyond it, the oldest is evicted.
const BEGUN: usize = 100_000;

/// The undecided transactions begun over HTTP on this node, each with its client's token name and IP address. If that client
/// decides one without naming an operator in `by`, it is an application's request, not an operator action.
#[derive(Default)]
pub(crate) struct Begun(Mutex<BTreeMap<Xid, String>>);

impl Begun {
    fn all(&self) -> MutexGuard<'_, BTreeMap<Xid, String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, xid: Xid, principal: &Principal) {
        let mut begun = self.all();
        begun.insert(xid, principal.origin());
        if begun.len() > BEGUN {
            begun.pop_first();
        }
    }

    /// Whether this client began the transaction.
    pub(super) fn is_of(&self, xid: Xid, principal: &Principal) -> bool {
        self.all().get(&xid).is_some_and(|origin| *origin == principal.origin())
    }

    /// Removes a decided transaction.
    pub(super) fn forget(&self, xid: Xid) {
        self.all().remove(&xid);
    }
}

/// Replaces control characters in a name or reason, and rejects one that is too long.
fn clean(what: &str, text: &str, most: usize) -> Result<String, ApiError> {
    let text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    let text = text.trim().to_owned();
    match text.len() {
        length if length > most => {
            Err(ApiError::bad(format!("{what} of {length} bytes exceeds the limit of {most}")))
        }
        _ => Ok(text),
    }
}

/// Builds an audit event from a request. `who` and `why` are the request's `by` and `reason`. The event names the token's holder,
/// with `by` in parentheses if that differs. `xid` may be empty.
pub(super) fn event(
    action: &str,
    xid: String,
    (who, why): (&str, &str),
    principal: &Principal,
) -> Result<AuditEvent, ApiError> {
    let who = clean("'by'", who, WHO)?;
    let why = clean("'reason'", why, WHY)?;
    Ok(AuditEvent {
        action: action.to_owned(),
        xid,
        branch: String::new(),
        who: principal.who(&who),
        why,
        peer: principal.peer.to_string(),
    })
}

/// Runs `act` once the event is on disk, then records its result. `outcome` describes a success.
pub(super) async fn audited<T>(
    audit: &Arc<Audit>,
    event: AuditEvent,
    act: impl Future<Output = Result<T, ApiError>>,
    outcome: impl FnOnce(&T) -> String,
) -> Result<T, ApiError> {
    let log = Arc::clone(audit);
    let action = event.action.clone();
    let noted = tokio::task::spawn_blocking(move || log.begin(&event)).await;
    let pending = noted.map_err(std::io::Error::other).flatten().map_err(|error| {
        let path = audit.path().display();
        let why = format!(
            "{action} was not started, because the audit log {path} cannot be written ({error}); free \
             disk space or fix the file"
        );
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, why)
    })?;
    let done = act.await;
    let outcome = match &done {
        Ok(done) => outcome(done),
        Err(ApiError(code, body)) => {
            format!("{}: {}", code.as_u16(), body.error)
        }
    };
    let _ = tokio::task::spawn_blocking(move || pending.ended(&outcome)).await;
    done
}

pub(super) const AUDIT_QUERY: &[&str] = &["xid", "forced", "limit"];

/// Lists the newest audit events. Each node has logged what it did as the leader, so this asks them all.
pub(super) async fn list(
    Shared(admin): Shared<SharedAdmin>,
    principal: Principal,
    forwarded: Option<Extension<Forwarded>>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Result<Json<api::AuditLog>, ApiError> {
    let parameters = parameters(query, AUDIT_QUERY)?;
    let limit = limit(&parameters, 100)?;
    let xid = parameters.get("xid").map(|text| super::transactions::xid(&admin, text)).transpose()?;
    let xid = xid.map(|xid| xid.to_string());
    let forced = match parameters.get("forced").map(String::as_str) {
        None | Some("false") => false,
        Some("true") => true,
        Some(text) => return Err(ApiError::bad(format!("forced '{text}' is neither true nor false"))),
    };

    // Read this node's logs. `forced` selects the operators' actions, without the applications' requests.
    let mut lines = Vec::new();
    for log in [&admin.audit, &admin.requests].into_iter().take(if forced { 1 } else { 2 }) {
        let audit = Arc::clone(log);
        let xid = xid.clone();
        let read = tokio::task::spawn_blocking(move || audit.latest(xid.as_deref(), limit)).await;
        lines.extend(read.map_err(std::io::Error::other).flatten().map_err(|error| {
            let path = log.path().display();
            ApiError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the audit log {path} cannot be read: {error}"),
            )
        })?);
    }
    let me = admin.cluster.identity().map(|me| me.node);
    let entries = lines.into_iter().filter_map(|line| serde_json::from_value(line).ok());
    let mut events: Vec<_> = entries.map(|entry| api::AuditEntry { node: me, ..entry }).collect();

    // Ask the other nodes, unless one of them has sent this request (`forwarded`). `Caller` passes the client's own token on to
    // them.
    let members = admin.cluster.node().filter(|_| forwarded.is_none()).map(|node| node.members());
    let others = members.into_iter().flatten().filter(|member| Some(member.node) != me);
    let of_xid = xid.map(|xid| format!("&xid={xid}")).unwrap_or_default();
    let caller = Caller(&principal, &headers);
    let target = format!("/v1/audit?limit={limit}&forced={forced}{of_xid}");
    let ask = async |member: atone_tc_server_raft::raft::Member| {
        (member.node, caller.get(&admin, (member.node, &member.address), &target, NODE_TIMEOUT).await)
    };
    let mut missing = Vec::new();
    for (node, page) in join_all(others.map(ask)).await {
        match page {
            Ok(api::AuditLog { audit, .. }) => events.extend(audit),
            Err(error) => missing.push(api::MissingNode { node, error }),
        }
    }
    // The timestamps have a fixed width, so they sort as strings.
    events.sort_by(|one, other| other.at.cmp(&one.at));
    events.truncate(limit);
    Ok(Json(api::AuditLog { node_id: me, audit: events, missing_nodes: missing }))
}
