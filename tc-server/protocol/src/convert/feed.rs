//! Converts the feed's messages to their protobuf types (`wire`), and back.
//!
//! The *feed* is the stream of events by which the leader keeps a proxy's copy of the global locks up to date. That copy is the
//! proxy's *view*. The domain types are documented in `crate::feed`.
//!
//! On the wire, `Done {}` is the body of a variant without data, and an xid is a text. `shown` writes an optional xid, with the
//! empty text for none, and `some_xid` reads it back. `all` converts each item of a list. `missing` makes the error for a message
//! that lacks something.

use super::undecided::{self, all};
use super::{WireError, missing, open_branches, shown, some_xid, status, wire_status, xid};
use crate::feed::{Change, Event, EventKind, FeedRequest, Outcome, Position, Releases, Reservation};
use crate::undecided::BranchChanges;
use crate::wire::{self, Done, feed_event::Body, feed_request};
use prost::Message;

impl From<Position> for wire::FeedPosition {
    fn from(Position { feed, number }: Position) -> Self {
        Self { feed, number }
    }
}

impl From<wire::FeedPosition> for Position {
    fn from(wire::FeedPosition { feed, number }: wire::FeedPosition) -> Self {
        Self { feed, number }
    }
}

impl From<FeedRequest> for wire::FeedRequest {
    fn from(request: FeedRequest) -> Self {
        let body = match request {
            FeedRequest::Position(resource) => feed_request::Body::Position(resource),
            FeedRequest::Lease => feed_request::Body::Lease(Done {}),
            FeedRequest::ReturnLease => feed_request::Body::ReturnLease(Done {}),
        };
        Self { body: Some(body) }
    }
}

pub(super) fn request(request: wire::FeedRequest) -> Result<FeedRequest, WireError> {
    Ok(match request.body.ok_or_else(|| missing("a known request about the feed"))? {
        feed_request::Body::Position(resource) => FeedRequest::Position(resource),
        feed_request::Body::Lease(_) => FeedRequest::Lease,
        feed_request::Body::ReturnLease(_) => FeedRequest::ReturnLease,
    })
}

impl From<Event> for wire::FeedEvent {
    fn from(Event { number, kind }: Event) -> Self {
        // Only a change names its database, the `resource`. For other events the field stays empty.
        let mut resource = String::new();
        let body = match kind {
            EventKind::Started(feed) => Body::Started(feed),
            EventKind::Synced => Body::Synced(Done {}),
            EventKind::Peers(has_peers) => Body::Peers(has_peers),
            EventKind::AckRequest => Body::AckRequest(Done {}),
            EventKind::Changed(name, change) => {
                resource.push_str(&name);
                change_to_wire(change)
            }
        };
        Self { number, resource, body: Some(body) }
    }
}

fn change_to_wire(change: Change) -> Body {
    match change {
        Change::Registered(branch) => Body::Registered(branch.into()),
        Change::Reported((xid, branch), tables) => {
            Body::Reported(BranchChanges { xid, branch, tables }.into())
        }
        Change::Status(branch, now) => {
            Body::Status(wire::BranchStatus { branch: Some(branch.into()), status: wire_status(now) })
        }
        Change::Released(branch, Outcome::Committed) => Body::Committed(branch.into()),
        Change::Released(branch, Outcome::Undone) => Body::Undone(branch.into()),
        Change::Released(branch, Outcome::Failed) => Body::Failed(branch.into()),
        Change::Reserved(Reservation { id, xid, keys, shared }) => {
            Body::Reserved(wire::FedReservation { id, xid: shown(xid), keys: all(keys), shared: all(shared) })
        }
        Change::XaRegistered(branch, writes) => {
            Body::XaRegistered(wire::XaRegistered { branch: Some(branch.into()), writes })
        }
        Change::XaDecided(xid) => Body::XaDecided(xid.to_string()),
        Change::Unreserved(id) => Body::Unreserved(id),
        Change::Counted(Releases { all, undone }) => Body::Counted(wire::Releases { all, undone }),
    }
}

/// Appends an event to the bytes of [`wire::PackedEvents`]. The event's number is left out, so the same bytes serve every proxy.
pub fn pack_event(kind: EventKind, packed: &mut Vec<u8>) {
    let event = wire::FeedEvent::from(Event { number: 0, kind });
    event.encode_length_delimited(packed).expect("a vector grows as needed");
}

/// Decodes packed events, and numbers them consecutively from `first_number`.
pub(super) fn unpack_events(packed: &wire::PackedEvents) -> Result<Vec<Event>, WireError> {
    let mut rest = &packed.events[..];
    let mut events = Vec::new();
    while !rest.is_empty() {
        let next =
            wire::FeedEvent::decode_length_delimited(&mut rest).map_err(|_| missing("a whole event"))?;
        let number = packed.first_number.saturating_add(events.len() as u64);
        events.push(event(wire::FeedEvent { number, ..next })?);
    }
    Ok(events)
}

/// Decodes an event. One of an unknown kind is an error, because a view that skipped it would be wrong.
fn event(event: wire::FeedEvent) -> Result<Event, WireError> {
    let wire::FeedEvent { number, resource, body } = event;
    let changed = |change| EventKind::Changed(resource.as_str().into(), change);
    let branch_key = |key| open_branches::key(Some(key));
    let kind = match body.ok_or_else(|| missing("a known kind of event"))? {
        Body::Started(feed) => EventKind::Started(feed),
        Body::Synced(_) => EventKind::Synced,
        Body::Peers(has_peers) => EventKind::Peers(has_peers),
        Body::AckRequest(_) => EventKind::AckRequest,
        Body::Registered(branch) => changed(Change::Registered(undecided::branch(branch)?)),
        Body::Reported(changes) => {
            let BranchChanges { xid, branch, tables } = undecided::changes(changes)?;
            changed(Change::Reported((xid, branch), tables))
        }
        Body::Status(now) => changed(Change::Status(open_branches::key(now.branch)?, status(now.status)?)),
        Body::Committed(branch) => changed(Change::Released(branch_key(branch)?, Outcome::Committed)),
        Body::Undone(branch) => changed(Change::Released(branch_key(branch)?, Outcome::Undone)),
        Body::Failed(branch) => changed(Change::Released(branch_key(branch)?, Outcome::Failed)),
        Body::Reserved(wire::FedReservation { id, xid, keys, shared }) => {
            changed(Change::Reserved(Reservation {
                id,
                xid: some_xid(&xid)?,
                keys: all(keys),
                shared: all(shared),
            }))
        }
        Body::XaRegistered(wire::XaRegistered { branch, writes }) => {
            changed(Change::XaRegistered(open_branches::key(branch)?, writes))
        }
        Body::XaDecided(text) => changed(Change::XaDecided(xid(&text)?)),
        Body::Unreserved(id) => changed(Change::Unreserved(id)),
        Body::Counted(wire::Releases { all, undone }) => changed(Change::Counted(Releases { all, undone })),
    };
    Ok(Event { number, kind })
}
