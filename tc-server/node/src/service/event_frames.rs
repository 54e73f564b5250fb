//! Puts the feed's events into frames, in the form that a proxy's version understands.

use crate::leader::SharedEvent;
use atone_protocol::wire::{CoordinatorMessage, PackedEvents, coordinator_message::Body};
use atone_protocol::{PACKED_EVENTS, convert};
use prost::Message;

/// The approximate maximum of the events in one frame, in bytes.
const FRAME_BYTES: usize = 1 << 20;

/// The messages with as many of these consecutive events as fit into one frame.
pub(super) fn next(events: &mut impl Iterator<Item = SharedEvent>, version: u32) -> Vec<CoordinatorMessage> {
    if version < PACKED_EVENTS {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        while bytes < FRAME_BYTES
            && let Some(event) = events.next()
        {
            let message = convert::event_to_wire(event.into());
            bytes += message.encoded_len();
            messages.push(message);
        }
        return messages;
    }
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
    fn each_version_gets_all_events_with_their_numbers_in_frames_of_limited_size() {
        let event = |number: u64| {
            let branch = (Xid::from_u128(7), BranchId::new(number));
            let change = Change::XaRegistered(branch, vec![number as u8; FRAME_BYTES / 3]);
            Event { number, kind: EventKind::Changed("shop".into(), change) }
        };
        let sent = Vec::from_iter((5..13).map(event));
        for version in [PACKED_EVENTS - 1, PACKED_EVENTS] {
            let mut events = sent.iter().cloned().map(SharedEvent::from);
            let frames = Vec::from_iter(
                std::iter::repeat_with(|| next(&mut events, version)).take_while(|frame| !frame.is_empty()),
            );
            assert_eq!(frames.len(), 3);
            let mut received = Vec::new();
            for message in frames.concat() {
                match coordinator_from_wire(message) {
                    Ok(FromCoordinator::Event(event)) if version < PACKED_EVENTS => received.push(event),
                    Ok(FromCoordinator::Events(events)) if version == PACKED_EVENTS => {
                        received.extend(events)
                    }
                    _ => panic!("version {version} does not understand this message"),
                }
            }
            assert!(received == sent, "version {version}");
        }
    }
}
