//! What the decoders must do with any input. The fuzz targets in `tests/fuzz` and the seeded tests below call these.
//!
//! No decoder may panic. Where a result is dropped, that is all that is checked.

#![allow(unreachable_pub, reason = "the fuzz targets include this file, and export its checks")]

use crate::wire::{
    mysql::{
        attributes,
        auth::{Legs, Method},
        capability::DEPRECATE_EOF,
        changes, command,
        compression::{Algorithm, Codec},
        greeting::{self, Answer, Greeting},
        params,
        reply::{Expect, OkPacket, Progress, Tracker},
        scan,
    },
    postgres::{Bind, Fault, Parse, Pending, build, message, startup},
};

/// The MySQL decoders. The first byte is a command. In the second, bit 0 turns query attributes on, bit 1 turns `DEPRECATE_EOF`
/// on, and the upper four bits are a parameter count. Bit 0 also picks between the two variants of other options.
pub fn mysql_wire(input: &[u8]) {
    let [command, flags, payload @ ..] = input else { return };
    let attributes = flags & 1 != 0;
    let count = usize::from(flags >> 4);
    if let Some(greeting) = Greeting::read(payload.to_vec()) {
        assert!(Greeting::read(greeting.for_client(attributes)).is_some());
    }
    let _ = greeting::plugin_of_change_user(payload);
    if Answer::read(payload).is_some() {
        greeting::strip_unrelayed(&mut payload.to_vec(), u32::MAX);
    }
    // A codec is slow to create, so only one command byte in 256 tries it.
    if *command == u8::MAX {
        let algorithm = if attributes { Algorithm::Zlib } else { Algorithm::Zstd { level: 1 } };
        let decoded = Codec::new(algorithm).expect("a codec").decode(payload);
        assert!(decoded.ok().flatten().is_none_or(|(used, _)| used <= payload.len()));
    }
    for legs in [Legs::Alike, Legs::PlaintextClient, Legs::PlaintextDatabase { cleartext: attributes }] {
        let mut method = Method::new(b"caching_sha2_password", &[1; 20]);
        let _ = (method.on_database(payload, legs), method.on_client(payload, legs));
    }
    if let Some(ok) = OkPacket::read(payload) {
        let _ = (ok.matched(), changes::transaction(payload, &ok));
        let _ = changes::replaced(payload, &ok, &changes::of(payload, &ok));
    }
    let _ = (scan::effect(payload), scan::names_schema(payload), scan::keeps_found(payload, attributes));

    assert!(params::query_text(payload, attributes).is_none_or(|at| at <= payload.len()));
    let mut types = vec![[*command, 0]; count];
    let long = vec![false; count];
    assert!(
        attributes::of_query(payload)
            .is_none_or(|(_, at)| attributes::query_without(payload, at).len() <= payload.len())
    );
    let _ = attributes::of_execution(payload, &long);
    assert!(attributes::execution_without(payload, &long).is_none_or(|plain| plain.len() <= payload.len()));
    let _ = params::with_types(payload, count, attributes, &types);
    if let Some(values) = params::execute(payload, count, attributes, &mut types, &[]) {
        assert_eq!(values.len(), count);
        for value in values {
            let _ = (value.literal("utf8mb4"), value.count("utf8mb4"), value.key_value("utf8mb4"));
        }
    }

    // A reply must end at the same byte, whether it arrives in small pieces or whole. `% 32` makes a known command likely.
    if let Some(expect) = command::expect(command % 32) {
        let capabilities = if flags & 2 == 0 { 0 } else { DEPRECATE_EOF };
        let in_pieces = end_of_reply(expect, capabilities, payload, count + 1);
        assert_eq!(in_pieces, end_of_reply(expect, capabilities, payload, payload.len() + 1));
    }
}

/// Where a reply ends if it arrives in pieces of this size.
fn end_of_reply(expect: Expect, capabilities: u32, bytes: &[u8], piece: usize) -> Option<Progress> {
    let mut tracker = Tracker::new(expect, capabilities);
    let mut at = 0;
    for end in (piece..bytes.len()).step_by(piece).chain([bytes.len()]) {
        match tracker.advance(&bytes[at..end]) {
            Progress::More(used) => at += used,
            Progress::End(used) => return Some(Progress::End(at + used)),
            Progress::File(used) => return Some(Progress::File(at + used)),
            malformed @ Progress::Malformed(_) => return Some(malformed),
        }
    }
    None
}

/// The PostgreSQL decoders.
pub fn postgres_wire(body: &[u8]) {
    let _ = (message::header(body), Parse::read(body), Fault::read(body), message::row(body));
    let _ = (message::parameter(body), message::rows_of(message::command_tag(body)));
    let _ = (startup::read(body), startup::without_channel_binding(body));
    if let Some(bind) = Bind::read(body) {
        // Read a parameter as `int8`, `text`, `uuid` and `jsonb`.
        let _ = [20, 25, 2950, 3802].map(|oid| bind.text(1, oid));
        let mut built = Vec::new();
        build::bind(&mut built, &bind);
        assert_eq!(Bind::read(&built[5..]), Some(bind));
    }

    // Feed the tracker of outstanding replies. An ASCII byte is the type of a client's message. Any other is that of a server's
    // message, with the high bit set.
    let mut pending = Pending::default();
    for byte in body {
        if byte.is_ascii() { pending.sent(*byte) } else { pending.answered(byte & 0x7f) }
    }
}

/// The readers of result rows, in both protocols. The first byte selects the capabilities and the formats.
pub fn result_rows(input: &[u8]) {
    use crate::wire::{mysql::result_rows as mysql, postgres::records, postgres::result_rows as postgres};
    let [flags, bytes @ ..] = input else { return };
    let format = if flags & 1 == 0 { mysql::RowFormat::Text } else { mysql::RowFormat::Binary };
    for set in mysql::result_sets(bytes, if flags & 2 == 0 { 0 } else { DEPRECATE_EOF }).into_iter().flatten()
    {
        for values in set.rows.iter().flatten().filter_map(|row| set.values(row, format)) {
            assert_eq!(values.len(), set.columns.len());
        }
    }

    let _ = (postgres::has_result(bytes), postgres::result_columns(bytes), postgres::result_sets(bytes));
    let formats = [u16::from(flags & 1), u16::from((flags >> 1) & 1)];
    let _ = records::describe_portal(bytes, &formats, &mut Vec::new());
    let mut unwrapped = Vec::new();
    if records::unwrap_row(bytes, &formats, &mut unwrapped).is_some() {
        let columns = |body| message::row(body).map(|values| values.len());
        assert_eq!(columns(&unwrapped[message::HEADER..]), columns(bytes));
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    /// Mostly the bytes that lengths, counts and packet tags consist of.
    fn input() -> impl Strategy<Value = Vec<u8>> {
        vec(
            prop_oneof![4 => Just(0), 3 => 1..12_u8, 1 => select(vec![0xfb, 0xfc, 0xfe, 0xff]), 2 => any::<u8>()],
            0..80,
        )
    }

    #[test]
    fn a_first_packet_of_16_mib_is_malformed_however_it_arrives() {
        super::mysql_wire(&[0x7a, 0x10, 0xff, 0xff, 0xff, 0x20, 0xff, 0x7a, 0x04]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 3_000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn mysql_wire(input in input()) {
            super::mysql_wire(&input);
        }

        #[test]
        fn result_rows(input in input()) {
            super::result_rows(&input);
        }

        #[test]
        fn postgres_wire(input in input()) {
            super::postgres_wire(&input);
        }
    }
}
