//! The interface of a coordinator in the same process as its proxy. Nothing is encoded, and no queue lies in between.

use crate::log_position::LogPosition;
use crate::{
    feed::{Sink, Subscription},
    messages::{Answer, FromProxy, Request, Resource, ToProxy},
};
use std::{pin::Pin, sync::Arc};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

/// A boxed future that borrows nothing.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// What a proxy says of itself when it opens a stream.
pub struct Hello {
    /// The protocol version.
    pub version: u32,
    /// A name for logs.
    pub proxy: String,
    /// The databases it serves.
    pub resources: Vec<Resource>,
    /// The tenant of every message on the stream.
    pub tenant: String,
}

/// Opens a stream to the embedded coordinator, as the gRPC call `Session` does.
pub type Embedded = Arc<dyn Fn(Hello) -> Boxed<Result<OpenedStream, Status>> + Send + Sync>;

/// A stream that the embedded coordinator has accepted.
pub struct OpenedStream {
    /// The leader's end. Dropping it closes the stream, and ends the requests that wait.
    pub leader: Box<dyn EmbeddedLeader>,
    /// The messages that the coordinator initiates.
    pub pushed: mpsc::Receiver<ToProxy>,
    /// Completes when the coordinator closes the stream.
    pub closed: Boxed<()>,
    /// The coordinator's log position.
    pub log: LogPosition,
}

/// The leader's end of a stream. No method blocks, or calls the client. The client is the proxy's end of the stream.
pub trait EmbeddedLeader: Send + Sync {
    /// Handles a message that has no answer.
    fn report(&self, message: FromProxy);

    /// Starts the feed, which is the leader's stream of lock events. The leader calls `sink` with an event before it answers the
    /// request that has caused the event.
    fn subscribe(&self, subscription: Subscription, sink: Sink);

    /// Starts a request.
    fn start(&self, request: &Request) -> Started;

    /// The index of the last applied log entry.
    fn applied(&self) -> u64;

    /// The cluster's time in Unix milliseconds.
    fn clock_ms(&self) -> u64;
}

/// A request that the embedded leader has started.
pub enum Started {
    /// The leader has answered at once.
    Answered(Answer),
    /// The answer follows, unless the stream ends first. Dropping the receiver ends a wait for locks.
    Waiting(oneshot::Receiver<Answer>),
}
