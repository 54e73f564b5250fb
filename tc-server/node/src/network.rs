//! The network threads, which let a coordinator go on answering pings and heartbeats while its workers are busy.
//!
//! A large transaction can occupy every thread of the main runtime, the *workers*: one applies its entry, and the others wait
//! for the state's lock. So the gRPC connections have a runtime of their own. It moves bytes, answers HTTP/2 pings, and sends
//! and answers heartbeats. It hands everything else to the workers, including the decoding and encoding of messages.
//!
//! Code on the network threads must never lock the replicated state or the leader's memory, or it would wait like the workers.

use crate::cluster::Cluster;
use crate::drain::Spawner;
use crate::listener::Acceptor;
use crate::service::{self, PeerService};
use atone_protocol::tls::{only_nodes, only_proxies};
use atone_protocol::wire::coordinator_server::CoordinatorServer;
use atone_protocol::wire::peers_server::PeersServer;
use atone_protocol::wire::{self, peers_server::Peers};
use atone_tc_server_raft::raft::{BUSY_LIMIT, MAX_PEER_MESSAGE, is_heartbeat};
use axum::body::HttpBody;
use axum::http;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};
use tower::{Service, ServiceExt};

/// The largest frame a proxy may send.
const MAX_FRAME: usize = 64 << 20;
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// There is one network thread for this many workers.
const WORKERS_PER_THREAD: usize = 4;
/// Encoded frames of one response that wait for the network threads.
const FRAMES: usize = 2;
/// How often a stream checks that the workers still run.
const WORKER_CHECK: Duration = Duration::from_secs(1);

/// Serves proxies and other nodes on the network threads, until the coordinator stops.
pub fn serve_grpc(
    cluster: &Arc<Cluster>,
    peers: PeerService,
    acceptor: Acceptor,
    network: &NetworkThreads,
    spawner: &Spawner,
) {
    // The caller runs on the workers. While `_entered` lives, new tasks are spawned on the network threads instead.
    let workers = Handle::current();
    let _entered = network.handle.enter();
    let proxies = CoordinatorServer::new(service::Service::new(Arc::clone(cluster), spawner.clone()))
        .max_decoding_message_size(MAX_FRAME)
        .max_encoding_message_size(MAX_FRAME);
    let proxies = OnWorkers { service: proxies, workers: workers.clone() };
    let peers = PeersServer::new(PeerDispatcher {
        service: Arc::new(peers),
        cluster: Arc::clone(cluster),
        spawner: spawner.clone(),
        workers,
    })
    .max_decoding_message_size(MAX_PEER_MESSAGE)
    .max_encoding_message_size(MAX_PEER_MESSAGE);
    let server = tonic::transport::Server::builder()
        // Large windows, so that a branch with many keys does not need a round trip per 64 kB.
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20)
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .add_service(InterceptedService::new(proxies, only_proxies))
        .add_service(InterceptedService::new(peers, only_nodes));
    let serve = server.serve_with_incoming_shutdown(acceptor.connections(), spawner.stopped());
    spawner.spawn_finishing("grpc", async move {
        if let Err(error) = serve.await {
            tracing::error!("the gRPC server has stopped: {error}");
        }
    });
}

/// The runtime of the gRPC connections. Dropping it closes them.
pub struct NetworkThreads {
    pub handle: Handle,
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
}

impl NetworkThreads {
    pub fn start() -> io::Result<Self> {
        let threads = Handle::current().metrics().num_workers().div_ceil(WORKERS_PER_THREAD);
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("atone-network")
            .enable_all()
            .build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// Moves a listener here. A socket gets its events from the runtime that has registered it.
    pub fn adopt(&self, listener: TcpListener) -> io::Result<TcpListener> {
        let _entered = self.handle.enter();
        TcpListener::from_std(listener.into_std()?)
    }
}

impl Drop for NetworkThreads {
    fn drop(&mut self) {
        // A plain drop blocks, which tokio forbids in async code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs a request on the workers. Dropping the future cancels it.
async fn run_on<T: Send + 'static>(
    workers: &Handle,
    request: impl Future<Output = T> + Send + 'static,
) -> Result<T, Status> {
    let task = AbortOnDropHandle::new(workers.spawn(request));
    task.await.map_err(|error| Status::unavailable(format!("the request was not finished: {error}")))
}

/// The service for other nodes. It answers heartbeats in place, and runs other requests on the workers.
struct PeerDispatcher {
    service: Arc<PeerService>,
    cluster: Arc<Cluster>,
    spawner: Spawner,
    workers: Handle,
}

#[tonic::async_trait]
impl Peers for PeerDispatcher {
    type ReplicateStream = BoxStream<'static, Result<wire::PeerMessage, Status>>;

    /// Answers the Raft leader's stream of log entries.
    async fn replicate(
        &self,
        request: Request<Streaming<wire::PeerMessage>>,
    ) -> Result<Response<Self::ReplicateStream>, Status> {
        // After a transport error, the leader opens another stream.
        let bodies =
            tokio_stream::StreamExt::map_while(request.into_inner(), |message| Some(message.ok()?.body));
        // openraft spawns the task that reads and decodes the requests on the current runtime.
        let _entered = self.workers.enter();
        let replies = self.cluster.answer_appends(bodies.boxed()).take_until(self.spawner.stopped());
        Ok(Response::new(replies.map(|body| Ok(wire::PeerMessage { body })).boxed()))
    }

    async fn ask(&self, request: Request<wire::PeerMessage>) -> Result<Response<wire::PeerMessage>, Status> {
        if is_heartbeat(&request.get_ref().body) {
            return self.service.ask(request).await;
        }
        let service = Arc::clone(&self.service);
        run_on(&self.workers, async move { service.ask(request).await }).await?
    }
}

/// A streaming gRPC service that runs on the workers.
#[derive(Clone)]
struct OnWorkers<S> {
    service: S,
    workers: Handle,
}

impl<S: NamedService> NamedService for OnWorkers<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for OnWorkers<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S: Clone + Send + 'static,
    S::Future: Send,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response: Self::Future = Box::pin(self.service.clone().oneshot(request));
        let workers = self.workers.clone();
        Box::pin(async move {
            match run_on(&workers, response).await {
                Ok(response) => Ok(response?.map(|body| encode_on(workers, body))),
                Err(status) => Ok(status.into_http()),
            }
        })
    }
}

/// Lets the workers poll a response's body, because that is when tonic encodes its messages.
fn encode_on(workers: Handle, mut body: Body) -> Body {
    // A gRPC error response has only headers, and must not get a body.
    if body.is_end_stream() {
        return body;
    }
    let (frames, encoded) = mpsc::channel(FRAMES);
    workers.spawn(async move {
        while let Ok(slot) = frames.reserve().await {
            let frame = tokio::select! {
                biased;
                frame = body.frame() => frame,
                () = frames.closed() => None,
            };
            let Some(frame) = frame else { return };
            slot.send(frame);
        }
    });
    // End the stream if the workers are stuck. Such a node still answers pings, so a proxy would never leave it by itself.
    Body::new(StreamBody::new(ReceiverStream::new(encoded).take_until(stuck(workers))))
}

/// Returns when the workers have not run a task for [`BUSY_LIMIT`].
async fn stuck(workers: Handle) {
    while tokio::time::timeout(BUSY_LIMIT, workers.spawn(async {})).await.is_ok() {
        tokio::time::sleep(WORKER_CHECK).await;
    }
    tracing::error!(
        "closing a proxy's stream: all worker threads have been blocked for {} s",
        BUSY_LIMIT.as_secs()
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stream_ends_when_the_workers_are_stuck() {
        // Nothing drives this runtime.
        let workers = Builder::new_current_thread().build().unwrap();
        let mut body = encode_on(workers.handle().clone(), Body::new("a message".to_owned()));
        assert!(body.frame().await.is_none());
        workers.shutdown_background();
    }
}
