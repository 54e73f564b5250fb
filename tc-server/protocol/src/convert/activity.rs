//! Converts the details of sessions and branches, which operators see, to and from their protobuf (`wire`) types. Their texts are
//! bounded here, whatever a proxy sends.
//!
//! The domain types are documented in `crate::activity`.

use super::{WireError, ms, shown, some_xid, xid};
use crate::activity::{Details, MAX_SESSIONS, MAX_STATEMENTS, Origin, SessionInfo, SessionRequest, truncate};
use crate::{BranchId, wire};
use std::time::Duration;

impl From<Origin> for wire::Origin {
    fn from(origin: Origin) -> Self {
        // The proxy's name is not sent. It arrives empty, and the coordinator fills it in.
        let Origin { account, client, proxy: _, connection, statements, statement_count, traceparent } =
            origin;
        Self { account, client, connection, statements, statement_count, traceparent }
    }
}

impl From<wire::Origin> for Origin {
    fn from(origin: wire::Origin) -> Self {
        Self {
            account: truncate(origin.account),
            client: truncate(origin.client),
            proxy: String::new(),
            connection: origin.connection,
            statements: origin.statements.into_iter().take(MAX_STATEMENTS).map(truncate).collect(),
            statement_count: origin.statement_count,
            traceparent: truncate(origin.traceparent),
        }
    }
}

impl From<Details> for wire::Details {
    fn from(Details { xid, branch, origin, elapsed }: Details) -> Self {
        let branch = branch.map(BranchId::as_u64);
        let elapsed_ms = ms(elapsed);
        Self { xid: xid.to_string(), branch, origin: Some(origin.into()), elapsed_ms }
    }
}

pub(super) fn details(details: wire::Details) -> Result<Details, WireError> {
    Ok(Details {
        xid: xid(&details.xid)?,
        branch: details.branch.map(BranchId::new),
        origin: details.origin.unwrap_or_default().into(),
        elapsed: Duration::from_millis(details.elapsed_ms),
    })
}

impl From<SessionInfo> for wire::SessionInfo {
    fn from(SessionInfo { resource, origin, xid, state, statement, connected }: SessionInfo) -> Self {
        Self {
            resource,
            origin: Some(origin.into()),
            xid: shown(xid),
            state,
            statement,
            connected_ms: ms(connected),
        }
    }
}

pub(super) fn sessions(sessions: Vec<wire::SessionInfo>) -> Result<Vec<SessionInfo>, WireError> {
    let session = |session: wire::SessionInfo| {
        Ok(SessionInfo {
            resource: truncate(session.resource),
            origin: session.origin.unwrap_or_default().into(),
            xid: some_xid(&session.xid)?,
            state: truncate(session.state),
            statement: truncate(session.statement),
            connected: Duration::from_millis(session.connected_ms),
        })
    };
    sessions.into_iter().take(MAX_SESSIONS).map(session).collect()
}

impl From<SessionRequest> for wire::SessionRequest {
    fn from(request: SessionRequest) -> Self {
        let (kill_resource, kill_connection) = request.kill.unwrap_or_default();
        Self { request: request.id, kill_resource, kill_connection }
    }
}

impl From<wire::SessionRequest> for SessionRequest {
    fn from(request: wire::SessionRequest) -> Self {
        let kill =
            (!request.kill_resource.is_empty()).then_some((request.kill_resource, request.kill_connection));
        Self { id: request.request, kill }
    }
}
