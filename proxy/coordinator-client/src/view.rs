//! A proxy's copy of its databases' global locks, kept up to date by the [`atone_protocol::feed`].
//!
//! [`View`] follows the events and knows whether it is current. [`Database`] answers the questions about one database.
//! Nothing here does I/O, so the simulation runs the same code as the proxy.
//!
//! A *stream* is one connection to the leader. It starts with a *snapshot* of the undecided branches, and goes on with numbered
//! events. The view is *current* if it has every lock. The proxy knows that in two ways. It may hold a *lease*, during which a
//! registration waits until this proxy has acknowledged its event. Or it sends the leader a *question* for the position of the
//! newest event.
//!
//! The events of one stream are its *feed*. A `Moment` is a time on the view's logical clock, which ticks with each change. The
//! clock and the history of ended branches outlast a stream, so that an election alone fails no running statement.
//!
//! A `resource` is the name of a database. The proxy's *peers* are the other proxies that serve one of its databases.

mod branch;
mod database;
mod history;
pub(crate) mod key_index;
mod lease_policy;
mod moment;
#[cfg(test)]
mod tests;

use atone_protocol::feed::{Event, EventKind, LEASE, Position};
pub use database::{ANY_TABLE, BranchState, Changes, Database, KeyTest, RowKeys, RowSet, Seen, SeenBranch};
pub use lease_policy::LeasePolicy;
pub use moment::{Moment, Window};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// The global locks of all databases that one stream serves.
#[derive(Default)]
pub struct View {
    stage: Stage,
    /// The number of the last event.
    number: u64,
    lease: Option<Lease>,
    /// Counts the times that leases were dropped. A grant counts only if none was dropped since its request.
    lease_epoch: u64,
    has_peers: bool,
    /// The value of `has_peers` at the end of the last stream that had a complete snapshot.
    had_peers: bool,
    clock: Moment,
    databases: BTreeMap<Arc<str>, Database>,
    /// Until the snapshot is complete: the databases as the last stream has left them. They may lack the newest locks, so only
    /// `last_known` returns them. The complete snapshot takes over their history (`continue_from`).
    previous: BTreeMap<Arc<str>, Database>,
}

/// How far the present stream's feed has come. Each stage but the first has the feed's id.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Stage {
    #[default]
    NoStream,
    InSnapshot(u64),
    Synced(u64),
}

struct Lease {
    /// The leader's newest event at the time of the grant. The lease counts only once the view has that event.
    from: Position,
    until: Instant,
}

/// A request for a lease. Make it with [`View::lease_request`] before the request is sent.
#[derive(Debug, Clone, Copy)]
pub struct LeaseRequest {
    sent_at: Instant,
    epoch: u64,
}

/// What the proxy must do after an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Reaction {
    /// The event has only changed the view.
    Nothing,
    /// Tell the leader that the view has this event.
    Acknowledge(Position),
    /// Tell the leader of the reservations that only this proxy knows, because another proxy has joined and may want the same
    /// keys.
    SendReservations,
}

impl View {
    /// Applies the next event of the stream.
    pub fn apply(&mut self, event: Event) -> Reaction {
        if let EventKind::Started(feed) = event.kind {
            self.end_stream();
            self.stage = Stage::InSnapshot(feed);
        }
        let (Stage::InSnapshot(feed) | Stage::Synced(feed)) = self.stage else { return Reaction::Nothing };
        self.number = event.number;
        match event.kind {
            EventKind::Started(_) => {}
            EventKind::Synced => {
                self.stage = Stage::Synced(feed);
                let now = self.clock.tick();
                let mut previous = std::mem::take(&mut self.previous);
                for (resource, database) in &mut self.databases {
                    database.continue_from(previous.remove(resource), now);
                }
            }
            EventKind::Peers(has_peers) => {
                self.has_peers = has_peers;
                if has_peers {
                    return Reaction::SendReservations;
                }
            }
            EventKind::AckRequest => return Reaction::Acknowledge(Position { feed, number: event.number }),
            EventKind::Changed(resource, change) => {
                let database = self.databases.entry(resource).or_default();
                database.apply(change, self.clock.tick());
            }
        }
        Reaction::Nothing
    }

    /// The stream has ended, and with it the lease. The view answers nothing until the next stream's snapshot is complete.
    pub fn end_stream(&mut self) {
        let was_synced = matches!(self.stage, Stage::Synced(_));
        let had_peers = if was_synced { self.has_peers } else { self.had_peers };

        // An incomplete snapshot is of no use, so the databases of the stream before it are kept instead.
        let latest = if was_synced { &mut self.databases } else { &mut self.previous };
        let previous = std::mem::take(latest);
        *self = Self {
            lease_epoch: self.lease_epoch + 1,
            clock: self.clock,
            previous,
            had_peers,
            ..Self::default()
        };
    }

    /// Gives up the lease, and any that has been requested so far.
    pub fn drop_lease(&mut self) {
        self.lease = None;
        self.lease_epoch += 1;
    }

    /// Notes the start of a request for a lease. The lease counts from now, so it ends no later here than at the leader.
    pub fn lease_request(&self, now: Instant) -> LeaseRequest {
        LeaseRequest { sent_at: now, epoch: self.lease_epoch }
    }

    /// The leader has granted a lease, and has named its newest event.
    pub fn lease_granted(&mut self, request: LeaseRequest, newest: Position) {
        if request.epoch == self.lease_epoch {
            self.lease = Some(Lease { from: newest, until: request.sent_at + LEASE });
        }
    }

    /// Whether a lease shows the view to be current, so that the leader need not be asked.
    pub fn is_leased(&self, now: Instant) -> bool {
        self.lease.as_ref().is_some_and(|lease| now < lease.until && self.has(lease.from))
    }

    /// Whether the view has this event. The numbers of another stream mean nothing here.
    pub fn has(&self, position: Position) -> bool {
        self.stage == Stage::Synced(position.feed) && self.number >= position.number
    }

    /// The moment of the last event.
    pub fn now(&self) -> Moment {
        self.clock
    }

    /// Advances the clock without an event, and returns the new moment.
    pub(crate) fn tick(&mut self) -> Moment {
        self.clock.tick()
    }

    /// Whether another proxy serves one of these databases.
    pub fn has_peers(&self) -> bool {
        self.has_peers
    }

    /// Whether another proxy served one of these databases when the previous stream ended.
    pub fn had_peers(&self) -> bool {
        self.had_peers
    }

    /// What the view has of one database, whether or not that is current. `None`: there is no complete snapshot.
    pub fn database(&mut self, resource: &Arc<str>) -> Option<&Database> {
        let Stage::Synced(_) = self.stage else { return None };
        Some(self.databases.entry(Arc::clone(resource)).or_default())
    }

    /// The latest that is known of one database, even between two streams. `None`: there has been no complete snapshot.
    pub fn last_known(&mut self, resource: &Arc<str>) -> Option<&Database> {
        if matches!(self.stage, Stage::Synced(_)) {
            self.database(resource)
        } else {
            self.previous.get(resource)
        }
    }
}
