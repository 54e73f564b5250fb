//! [`SharedEvent`]: an event of the feed that all proxies of its database share, so that it is built and encoded only once.
//!
//! The *feed* is the stream of lock events that the leader sends to each proxy. A *sink* takes one proxy's events, and returns
//! false when it cannot take more.

use atone_protocol::convert::pack_event;
use atone_protocol::feed::{Event, EventKind, Sink};
use std::sync::{Arc, OnceLock};

/// Like [`Sink`], for shared events.
pub type SharedSink = Box<dyn FnMut(SharedEvent) -> bool + Send>;

/// An event in one stream.
pub struct SharedEvent {
    /// Its number in that stream.
    pub number: u64,
    pub(super) body: Arc<EventBody>,
}

/// What is the same in all streams.
pub(super) struct EventBody {
    pub kind: EventKind,
    /// Its encoded form, once a stream has needed that.
    packed: OnceLock<Vec<u8>>,
}

impl EventBody {
    pub(super) fn new(kind: EventKind) -> Arc<Self> {
        Arc::new(Self { kind, packed: OnceLock::new() })
    }
}

impl SharedEvent {
    /// Adapts a sink for plain events, so that it gets its own copy of each shared one.
    pub fn copy_to(mut sink: Sink) -> SharedSink {
        Box::new(move |event| sink(event.into()))
    }

    pub(crate) fn kind(&self) -> &EventKind {
        &self.body.kind
    }

    /// Appends the encoded event to a message. If other streams still share it, the encoding is kept for them.
    pub(crate) fn pack(self, bytes: &mut Vec<u8>) {
        match Arc::try_unwrap(self.body) {
            Ok(EventBody { kind, packed }) => match packed.get() {
                Some(packed) => bytes.extend_from_slice(packed),
                None => pack_event(kind, bytes),
            },
            Err(shared) => bytes.extend_from_slice(shared.packed.get_or_init(|| {
                let mut packed = Vec::new();
                pack_event(shared.kind.clone(), &mut packed);
                packed
            })),
        }
    }
}

impl From<Event> for SharedEvent {
    fn from(Event { number, kind }: Event) -> Self {
        Self { number, body: EventBody::new(kind) }
    }
}

impl From<SharedEvent> for Event {
    fn from(SharedEvent { number, body }: SharedEvent) -> Self {
        Self { number, kind: Arc::try_unwrap(body).map_or_else(|shared| shared.kind.clone(), |own| own.kind) }
    }
}
