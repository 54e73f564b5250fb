//! Serves the proxy in whose process this coordinator runs. The proxy's tasks call the leader directly.
//!
//! A *stream* is one proxy's connection to the leader. A remote proxy opens it over gRPC, and starts it with a `Hello`. Here the
//! same messages are method calls on `Session`, and the leader's own messages arrive in the channel `pushed`. The stream closes
//! when this node stops, or is no longer the leader.

use super::Service;
use super::stream::{Accepted, ProxyStream, accept};
use crate::drain::Spawner;
use crate::leader::SharedEvent;
use crate::leader::{Delivery, Response};
use atone_protocol::embedded::{Embedded, EmbeddedLeader, Hello, OpenedStream, Started};
use atone_protocol::feed::{Sink, Subscription};
use atone_protocol::messages::{Answer, FromProxy, Request};
use atone_protocol::tls::Peer;
use futures_util::FutureExt;
use std::borrow::Cow;
use std::sync::Arc;
use tokio::sync::{oneshot, watch};
use tonic::Status;

impl Service {
    /// Opens streams for a proxy in this process, while this service exists.
    pub fn embedded(self: &Arc<Self>) -> Embedded {
        let service = Arc::downgrade(self);
        Arc::new(move |hello| {
            let service = service.upgrade().ok_or_else(|| Status::unavailable("the coordinator has stopped"));
            async move { service?.open_embedded(hello).await }.boxed()
        })
    }

    async fn open_embedded(&self, hello: Hello) -> Result<OpenedStream, Status> {
        let leader = self.leader()?;
        let Accepted { stream, pushed, log } =
            accept(&self.cluster, Arc::clone(&leader), &Peer::Anonymous, hello).await?;
        let stopped = self.spawner.stopped();
        let closed = async move {
            tokio::select! {
                () = leader.leadership_lost() => {}
                () = stopped => {}
            }
        };
        let session =
            Session { stream: Arc::new(stream), spawner: self.spawner.clone(), open: watch::Sender::new(()) };
        Ok(OpenedStream { leader: Box::new(session), pushed, closed: closed.boxed(), log })
    }
}

/// The leader as the embedded proxy sees it, for the length of one stream.
struct Session {
    /// Each waiting request shares it, so the proxy is disconnected only after the last of them has ended.
    stream: Arc<ProxyStream>,
    spawner: Spawner,
    /// Nothing is ever sent. Dropping it ends the waiting requests.
    open: watch::Sender<()>,
}

impl EmbeddedLeader for Session {
    fn report(&self, message: FromProxy) {
        self.stream.report(message);
    }

    /// Starts the leader's lock events, from which the proxy keeps its copy of the global locks. With `Direct`, the proxy has
    /// applied an event when `sink` returns, so the leader needs no acknowledgement.
    fn subscribe(&self, subscription: Subscription, sink: Sink) {
        self.stream.leader.subscribe(
            self.stream.id,
            subscription,
            SharedEvent::copy_to(sink),
            Delivery::Direct,
        );
    }

    fn start(&self, request: &Request) -> Started {
        let ProxyStream { leader, id, tenant, .. } = &*self.stream;

        // A *pipelined* begin does not wait for the Raft log: it is accepted at once, and only queued. Over gRPC a second answer
        // says that it is logged. That answer matters only where another node can become the leader. An embedded coordinator
        // cannot join a cluster, so the answer is left out here.
        if leader.accept_begin(tenant, request).is_some() {
            return Started::Answered(Answer::Accepted);
        }
        let answer = match leader.start_request(*id, tenant, Cow::Borrowed(request)) {
            Response::Now(answer) => return Started::Answered(answer),
            Response::Later(answer) => answer,
        };

        // The request gets its own task. A commit then goes on without its caller, and a caller that is busy with its database
        // holds up nobody in the leader's queues. Only a request that waits for locks ends when its caller gives up.
        let (mut reply, receiver) = oneshot::channel();
        let ends_with_caller = request.waits_for_locks();
        let stream = Arc::clone(&self.stream);
        let mut open = self.open.subscribe();
        self.spawner.spawn("request", async move {
            tokio::select! {
                biased;
                // Nobody listens if the caller has given up.
                answer = answer => drop(reply.send(answer)),
                () = reply.closed(), if ends_with_caller => {}
                _ = open.changed() => {}
            }
            drop(stream);
        });
        Started::Waiting(receiver)
    }

    /// The index of the last applied entry of the Raft log.
    fn applied(&self) -> u64 {
        self.stream.leader.applied()
    }

    fn clock_ms(&self) -> u64 {
        self.stream.leader.now()
    }
}
