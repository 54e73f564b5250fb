//! The HTTP service behind the gateway, which the coordinator also calls. Like a real one, it commits a write for each request.
//!
//! | path | adds 1 to the row | status |
//! |---|---|---|
//! | `/orders/accept`, `/unrouted` | [`ORDER_ROW`] | 200 |
//! | `/orders/refuse` | [`ORDER_ROW`] | 409 |
//! | `/calls`, `/calls/forward` | [`FORWARD_ROW`] | 200 |
//! | `/calls/refuse` | [`FORWARD_ROW`] | 409 |
//! | `/calls/backward` | [`BACKWARD_ROW`] | 200 |

use super::connection::Connection;
use super::system::System;
use super::{Side, Sides};
use crate::bench::relay::ServerThread;
use crate::form::tagged;
use crate::servers::Kind;
use crate::{Context, Result, wait};
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::serve::ListenerExt;
use std::sync::Arc;
use tokio::sync::{Mutex, OnceCell, watch};

pub(super) const ORDER_ROW: usize = 1;
pub(super) const FORWARD_ROW: usize = 2;
pub(super) const BACKWARD_ROW: usize = 3;

/// The statement that adds 1 to a row.
pub(super) fn increment(row: usize) -> String {
    format!("UPDATE ware SET n = n + 1 WHERE id = {row}")
}

struct Shared {
    kind: Kind,
    ports: Sides<u16>,
    /// They are opened on the service's own thread.
    connections: OnceCell<Mutex<Sides<Connection>>>,
    requests: watch::Sender<usize>,
}

impl Shared {
    /// A write with an xid goes through the proxy, and any other through the relay.
    async fn write(&self, row: usize, xid: Option<&str>) -> Result<()> {
        let connect = async || {
            let atone = Connection::open(self.kind, self.ports.atone).await?;
            let relay = Connection::open(self.kind, self.ports.relay).await?;
            Result::Ok(Mutex::new(Sides { atone, relay }))
        };
        let mut connections = self.connections.get_or_try_init(connect).await?.lock().await;
        match xid {
            Some(xid) => connections.atone.run(&tagged(&increment(row), xid)).await?,
            None => connections.relay.run(&increment(row)).await?,
        };
        self.requests.send_modify(|requests| *requests += 1);
        Ok(())
    }
}

/// Answers with the request's body.
async fn respond(
    State(shared): State<Arc<Shared>>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, Bytes) {
    let path = uri.path();
    let written = match path {
        "/calls/backward" => shared.write(BACKWARD_ROW, None).await,
        _ if path.starts_with("/calls") => shared.write(FORWARD_ROW, None).await,
        _ => shared.write(ORDER_ROW, headers.get("atone-xid").and_then(|xid| xid.to_str().ok())).await,
    };
    match written {
        Err(failure) => (StatusCode::INTERNAL_SERVER_ERROR, failure.to_string().into()),
        Ok(()) if path.ends_with("/refuse") => (StatusCode::CONFLICT, body),
        Ok(()) => (StatusCode::OK, body),
    }
}

/// The running service. It stops when it is dropped.
pub(super) struct Service {
    requests: watch::Receiver<usize>,
    _thread: ServerThread,
}

impl Service {
    pub(super) fn start(system: &System) -> Result<Self> {
        let (sender, requests) = watch::channel(0);
        let ports = Sides { atone: system.port(Side::Atone), relay: system.port(Side::Relay) };
        let shared = Shared { kind: system.kind, ports, connections: OnceCell::new(), requests: sender };
        let router = axum::Router::new().fallback(respond).with_state(Arc::new(shared));
        let thread = ServerThread::start(system.service_port, async |listener| {
            let listener = listener.tap_io(|socket| socket.set_nodelay(true).expect("a TCP socket"));
            axum::serve(listener, router).await.or_fail("the service")
        })?;
        Ok(Self { requests, _thread: thread })
    }

    /// The requests whose write has succeeded.
    pub(super) fn requests(&self) -> usize {
        *self.requests.borrow()
    }

    /// Waits until [`Self::requests`] has reached this number.
    pub(super) async fn await_requests(&mut self, count: usize) -> Result<()> {
        let reached =
            tokio::time::timeout(wait::TIMEOUT, self.requests.wait_for(|requests| *requests >= count));
        reached.await.or_fail("waiting for the coordinator's calls")?.or_fail("the service").map(drop)
    }
}
