//! Puts the feed's events into frames.
//!
//! The *feed* is the stream of lock events that the leader sends to each proxy. A *frame* is a list of messages that are sent on
//! that stream together.

use crate::leader::SharedEvent;
use atone_protocol::wire::{CoordinatorMessage, PackedEvents, coordinator_message::Body};

/// The approximate maximum of the events in one frame, in bytes.
const FRAME_BYTES: usize = 1 << 20;

/// Starts the next frame, to which the caller may add other messages. It has one message with as many of these consecutive events
/// as fit, or none if no event is left. That message has the id 0, because it answers no request.
pub(super) fn next(events: &mut impl Iterator<Item = SharedEvent>) -> Vec<CoordinatorMessage> {
    let Some(first) = events.next() else { return Vec::new() };
    let mut packed = PackedEvents { first_number: first.number, events: Vec::new() };
    first.pack(&mut packed.events);
    while packed.events.len() < FRAME_BYTES
        && let Some(event) = events.next()
    {
        event.pack(&mut packed.events);
    }
    vec![CoordinatorMessage { id: 0, body: Some(Body::PackedEvents(packed)) }]
}

#[cfg(test)]
mod tests {
    use super::*;
    use atone_protocol::convert::{FromCoordinator, coordinator_from_wire};
    use atone_protocol::feed::{Change, Event, EventKind};
    use atone_protocol::{BranchId, Xid};

    #[test]
    fn all_events_arrive_with_their_numbers_in_frames_of_limited_size() {
        let event = |number: u64| {
            let branch = (Xid::from_u128(7), BranchId::new(number));
            let change = Change::XaRegistered(branch, vec![number as u8; FRAME_BYTES / 3]);
            Event { number, kind: EventKind::Changed("shop".into(), change) }
        };
        let sent = Vec::from_iter((5..13).map(event));
        let mut events = sent.iter().cloned().map(SharedEvent::from);
        let frames = Vec::from_iter(
            std::iter::repeat_with(|| next(&mut events)).take_while(|frame| !frame.is_empty()),
        );
        assert_eq!(frames.len(), 3);
        let mut received = Vec::new();
        for message in frames.concat() {
            let Ok(FromCoordinator::Events(events)) = coordinator_from_wire(message) else {
                panic!("the frame has another message")
            };
            received.extend(events);
        }
        assert!(received == sent);
    }
}
