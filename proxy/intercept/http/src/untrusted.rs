//! Screens the xids in the headers of an HTTP client that is not in `trust_xid_from`, the gateway's list of trusted networks. The
//! *gateway* is Atone's reverse proxy for HTTP, which runs an application's requests in global transactions.
//!
//! Such a client may not join a transaction. But if its xid is that of a running one, it expects to join. Without the xid, its
//! request would commit even if that transaction rolls back, so it is refused. Any other xid is only dropped: a partner that uses
//! the coordinator Seata sends its own xid to every host, and a job may carry the trace of a request that has ended.

use super::error;
use atone_protocol::{TxStatus, Xid};
use atone_proxy_coordinator_client::Client;
use axum::response::Response;
use hyper::StatusCode;
use std::{collections::BTreeSet, net::IpAddr};

/// The most xids of one request that are looked up. Each costs a request to the coordinator.
const MAX_XIDS: usize = 4;

/// The response that refuses a request with these xids, or `None` if it may run without them.
pub(crate) async fn refusal(
    coordinator: &Client,
    client: IpAddr,
    sent: &[String],
    may_write: bool,
) -> Option<Response> {
    // A text that does not parse is not an xid of Atone.
    let xids: BTreeSet<Xid> = sent.iter().filter_map(|text| text.parse().ok()).collect();
    if xids.len() > MAX_XIDS {
        return Some(error(StatusCode::BAD_REQUEST, "the request's headers carry different xids"));
    }
    for xid in xids {
        match coordinator.status_for_join(xid).await {
            Ok(None | Some((TxStatus::Committed | TxStatus::RolledBack, _))) => {}
            Ok(Some((TxStatus::Active | TxStatus::RollingBack | TxStatus::Blocked, _))) => {
                let text = format!(
                    "the request carries the xid of a running global transaction, but {} is not in the gateway's \
                     trust_xid_from; it was not forwarded. Add the caller's network there, or send the request \
                     without the xid",
                    client.to_canonical()
                );
                tracing::warn!(xid = %xid.prefix(), "{text}");
                return Some(error(StatusCode::FORBIDDEN, &text));
            }
            // A read has nothing to commit, and must go on during an outage of the coordinator.
            Err(_) if !may_write => return None,
            Err(cause) => {
                tracing::warn!(%cause, "the gateway cannot look up a client's xid");
                let text = "cannot check whether the request's xid is in use; the request was not forwarded. Try again";
                return Some(error(StatusCode::SERVICE_UNAVAILABLE, text));
            }
        }
    }
    None
}
