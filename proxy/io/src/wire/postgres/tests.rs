//! Decoding never panics, and built messages round-trip.

use super::{
    build,
    message::{Bind, Fault, HEADER, Parse, header, row},
    pending::Pending,
    startup::{First, read, without_channel_binding},
};
use proptest::prelude::*;

fn body(out: &[u8]) -> &[u8] {
    assert_eq!(header(out), Some(Ok((out[0], out.len()))));
    &out[HEADER..]
}

#[test]
fn errors_can_be_read_back() {
    let mut out = Vec::new();
    build::error(&mut out, "ERROR", "0A000", "atone: no\0pe");
    let fault = Fault::read(body(&out));
    assert_eq!((fault.state.as_str(), fault.message.as_str()), ("0A000", "atone: nope"));
}

#[test]
fn invalid_lengths_are_errors() {
    assert_eq!(header(b"Q\0\0\0"), None);
    assert!(header(b"Q\0\0\0\x03").is_some_and(|h| h.is_err()));
    assert!(header(b"Q\xff\xff\xff\xff").is_some_and(|h| h.is_err()));
}

#[test]
fn startup_packets() {
    let packet = b"\0\0\0\x1a\0\x03\0\0user\0me\0database\0\0\0";
    let Some(First::Session(startup)) = read(packet) else { panic!("a session") };
    assert_eq!(startup.get("user"), Some("me"));
    assert_eq!(read(&super::startup::TLS_REQUEST), Some(First::Tls));
    assert_eq!(read(b"\0\0\0\x08\0\x02\0\0"), None);
    let offered = b"\0\0\0\x0aSCRAM-SHA-256-PLUS\0SCRAM-SHA-256\0\0";
    assert_eq!(without_channel_binding(offered).unwrap(), b"\0\0\0\x0aSCRAM-SHA-256\0\0");
}

/// Replays messages in the order in which the proxy sees them. `>` marks the client's and `<` the server's.
fn pending(script: &str) -> Pending {
    let mut pending = Pending::default();
    for word in script.split_whitespace() {
        let tag = word.as_bytes()[1];
        if word.starts_with('>') { pending.sent(tag) } else { pending.answered(tag) }
    }
    pending
}

#[test]
fn everything_is_answered_in_the_end() {
    for script in [
        ">Q <T <D <C <Z",
        ">Q <E <Z",
        ">P >B >D >E >S <1 <2 <T <D <C <Z",
        ">P >B >E >P >B >E >S <1 <2 <E <Z",
        ">P >D >S <1 <t <n <Z",
        // COPY FROM: simple, and extended with the Sync before, between and after the rows.
        ">Q <G >d >c <C <Z",
        ">Q >d >c <G <C <Z",
        ">P >B >E >S <1 <2 <G >d >c >S <C <Z",
        ">P >B >E >S >d >c >S <1 <2 <G <C <Z",
        ">P >B >E <1 <2 <G >d >S >c >S <C <Z",
        ">P >B >E >S <1 <2 <G >f >S <E <Z",
        ">P >B >E >C >S <1 <2 <s <3 <Z",
        ">F <V <Z",
    ] {
        assert!(pending(script).is_empty(), "{script}: {:?}", pending(script));
    }
    for script in [">Q <T", ">P >B >E >S <1 <2 <C", ">P >S >Q <1 <Z", ">P >B >E >S <1 <2 <G >c >S <C"] {
        assert!(!pending(script).is_empty(), "{script}");
    }
}

#[test]
fn parameters_are_read_by_their_type_and_format() {
    let value = |oid, bytes: &[u8], formats: &[u16]| {
        let bind = Bind {
            portal: Vec::new(),
            statement: Vec::new(),
            formats: formats.to_vec(),
            values: vec![None, Some(bytes.to_vec())],
            results: Vec::new(),
        };
        assert_eq!(bind.text(0, oid), Ok(None));
        bind.text(1, oid).map_or("refused".to_owned(), |text| String::from_utf8(text.unwrap()).unwrap())
    };
    assert_eq!(value(23, b"30000", &[]), "30000");
    assert_eq!(value(23, b"30000", &[1, 0]), "30000");
    assert_eq!(value(21, &200_i16.to_be_bytes(), &[1]), "200");
    assert_eq!(value(23, &(-5_i32).to_be_bytes(), &[0, 1]), "-5");
    assert_eq!(value(20, &30_000_i64.to_be_bytes(), &[1]), "30000");
    assert_eq!(value(2950, &255_u128.to_be_bytes(), &[1]), "00000000-0000-0000-0000-0000000000ff");
    assert_eq!(value(3802, b"\x01{}", &[1]), "{}");
    assert_eq!([value(23, b"123", &[1]), value(1082, b"date", &[1])], ["refused"; 2]);
}

proptest! {
    #[test]
    fn reading_is_total(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = (header(&bytes), Parse::read(&bytes), Bind::read(&bytes), Fault::read(&bytes), row(&bytes));
        let _ = (read(&bytes), without_channel_binding(&bytes));
    }

    #[test]
    fn built_messages_round_trip(
        portal in "[a-z]{0,5}", statement in "[a-z]{0,5}", formats in prop::collection::vec(0..2_u16, 0..3),
        values in prop::collection::vec(prop::option::of(prop::collection::vec(any::<u8>(), 0..9)), 0..4),
        types in prop::collection::vec(any::<u32>(), 0..4),
    ) {
        let bind = Bind {
            portal: portal.into_bytes(), statement: statement.clone().into_bytes(), formats: formats.clone(), values, results: formats,
        };
        let mut out = Vec::new();
        build::bind(&mut out, &bind);
        prop_assert_eq!(Bind::read(body(&out)), Some(bind));
        let mut out = Vec::new();
        build::parse(&mut out, &statement, b"SELECT 1", &types);
        let parse = Parse { name: statement.as_bytes(), text: b"SELECT 1", types };
        prop_assert_eq!(Parse::read(body(&out)), Some(parse));
    }

    #[test]
    fn pending_never_panics(script in prop::collection::vec(any::<(bool, u8)>(), 0..60)) {
        let mut pending = Pending::default();
        for (ours, tag) in script {
            if ours { pending.sent(tag) } else { pending.answered(tag) }
        }
    }
}

#[test]
fn the_relay_encodes_requests_as_a_driver_does() {
    use postgres_protocol::message::frontend;
    let mut ours = Vec::new();
    build::describe(&mut ours, b'S', "s1");
    build::execute(&mut ours, "p1", 300);
    build::close(&mut ours, b'P', "");
    build::flush(&mut ours);
    build::empty_query(&mut ours);
    build::sync(&mut ours);

    let mut expected = bytes::BytesMut::new();
    frontend::describe(b'S', "s1", &mut expected).unwrap();
    frontend::execute("p1", 300, &mut expected).unwrap();
    frontend::close(b'P', "", &mut expected).unwrap();
    frontend::flush(&mut expected);
    frontend::query("", &mut expected).unwrap();
    frontend::sync(&mut expected);
    assert_eq!(ours, expected);
}
