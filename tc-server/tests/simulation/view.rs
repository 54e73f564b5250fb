//! A proxy's view of the global locks, and the feed's way to it. Events are late, and are lost with their stream.

use crate::bugs::Bug;
use crate::environment::Env;
use atone_protocol::feed::{Event, EventKind, LEASE, Position, Sink};
use atone_proxy_coordinator_client::view::{Database, LeaseRequest, Reaction, View};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The view of one proxy process.
pub(crate) struct ProxyView {
    env: Arc<Env>,
    view: Mutex<View>,
}

/// The events of one stream that have left the leader, and have not reached the proxy.
#[derive(Default)]
pub(crate) struct InFlight {
    events: Mutex<VecDeque<Event>>,
    /// The id of the feed.
    feed: OnceLock<u64>,
    pub sent: Notify,
}

impl InFlight {
    fn events(&self) -> MutexGuard<'_, VecDeque<Event>> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn sink(self: &Arc<Self>) -> Sink {
        let in_flight = Arc::clone(self);
        Box::new(move |event: Event| {
            if let EventKind::Started(feed) = event.kind {
                in_flight.feed.get_or_init(|| feed);
            }
            in_flight.events().push_back(event);
            in_flight.sent.notify_one();
            true
        })
    }

    pub(crate) fn feed(&self) -> u64 {
        self.feed.get().copied().unwrap_or_default()
    }

    /// The number of the newest event in flight, or 0.
    pub(crate) fn newest(&self) -> u64 {
        self.events().back().map_or(0, |event| event.number)
    }
}

impl ProxyView {
    pub(crate) fn new(env: &Arc<Env>) -> Self {
        Self { env: Arc::clone(env), view: Mutex::default() }
    }

    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies the events up to this number. Returns what the leader wants acknowledged.
    pub(crate) fn receive(&self, in_flight: &InFlight, number: u64) -> Option<Position> {
        let mut events = in_flight.events();
        let mut wanted = None;
        while events.front().is_some_and(|event| event.number <= number) {
            if let Reaction::Acknowledge(position) = self.view().apply(events.pop_front()?) {
                wanted = Some(position);
            }
        }
        wanted
    }

    pub(crate) fn end_stream(&self) {
        if !self.env.has(Bug::ViewOutlivesItsLease) {
            self.view().end_stream();
        }
    }

    pub(crate) fn drop_lease(&self) {
        self.view().drop_lease();
    }

    pub(crate) fn lease_request(&self) -> LeaseRequest {
        let start = if self.env.has(Bug::ViewOutlivesItsLease) {
            Instant::now() + 20 * LEASE
        } else {
            Instant::now()
        };
        self.view().lease_request(start)
    }

    pub(crate) fn lease_granted(&self, request: LeaseRequest, newest: Position) {
        self.view().lease_granted(request, newest);
    }

    /// Looks at the view as it is.
    pub(crate) fn peek<T>(&self, resource: &str, look: impl FnOnce(&Database) -> T) -> Option<T> {
        self.view().database(&resource.into()).map(look)
    }

    /// A moment before any read that starts after this call.
    pub(crate) fn now(&self) -> atone_proxy_coordinator_client::view::Moment {
        self.view().now()
    }

    /// Whether the view is current without a question.
    pub(crate) fn is_leased(&self) -> bool {
        self.view().is_leased(Instant::now()) || self.env.has(Bug::ViewWithoutLease)
    }

    pub(crate) fn has(&self, position: Position) -> bool {
        self.view().has(position)
    }
}
