//! Accepts the gateway's connections, in HTTP/1.1 or in HTTP/2 with prior knowledge.
//!
//! The *gateway* is the proxy's HTTP listener, which runs requests in global transactions.

use super::Gateway;
use atone_protocol::dyn_future;
use atone_protocol::socket;
use atone_proxy_io::tasks;
use axum::body::Body;
use futures_util::FutureExt;
use hyper::{Request, body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use std::{
    convert::Infallible,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
};
use tokio_util::sync::CancellationToken;

/// A connection that starts no request for this long is closed after its last response. Load balancers commonly
/// keep idle connections for 60 s, and must be the ones to close them.
const IDLE: Duration = Duration::from_secs(75);
/// The pause after `accept` fails, usually for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections, at most `max_connections` at a time. The caller drops this future when `closing` is cancelled. The open
/// connections watch that token themselves, and then finish their current requests.
#[dyn_future]
pub async fn serve(gateway: Arc<Gateway>, listener: Arc<TcpListener>, closing: CancellationToken) {
    let slots = Arc::new(Semaphore::new(gateway.config.max_connections as usize));
    loop {
        let Ok(slot) = slots.clone().acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, client)) => {
                let connection = connection(gateway.clone(), stream, client, closing.clone());
                let connection = gateway.work.track_future(connection.map(move |()| drop(slot)));
                tasks::spawn("gateway connection", connection);
            }
            Err(error) => {
                tracing::warn!(%error, "the gateway cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves one connection until the client closes it, it is idle, or the gateway shuts down.
async fn connection(
    gateway: Arc<Gateway>,
    stream: TcpStream,
    client: SocketAddr,
    closing: CancellationToken,
) {
    socket::configure(&stream);
    let used = Arc::new(AtomicBool::new(false));
    let service = service_fn(|request: Request<Incoming>| {
        used.store(true, Relaxed);
        gateway.clone().handle(client, request.map(Body::new)).map(Ok::<_, Infallible>)
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());

    // hyper would write header names in lower case. Relayed headers keep their spelling instead, and the gateway's own are
    // written like `Content-Type`.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE).preserve_header_case(true);
    builder.http1().title_case_headers(true);
    builder.http2().timer(TokioTimer::new()).keep_alive_interval(IDLE);
    let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));

    // This future ends after a whole period in which no request has started.
    let idle = async {
        tokio::time::sleep(IDLE).await;
        while used.swap(false, Relaxed) {
            tokio::time::sleep(IDLE).await;
        }
    };
    let result = tokio::select! {
        result = connection.as_mut() => result,
        _ = closing.run_until_cancelled(idle) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%client, %error, "gateway connection ended");
    }
}
