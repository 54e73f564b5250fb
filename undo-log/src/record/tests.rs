//! The stored form: round trips, damage, and the golden samples.

use super::{Change, CounterTable, DecodeError, Environment, RowEntry, Shape, UndoRecord};
use atone_sql::table::{Column, ColumnKind, Datum, Row};
use proptest::prelude::*;
use std::sync::Arc;

fn kind() -> impl Strategy<Value = ColumnKind> {
    prop_oneof![
        Just(ColumnKind::Number),
        Just(ColumnKind::Float),
        Just(ColumnKind::Binary),
        Just(ColumnKind::Timestamp),
        "[a-z0-9]{3,8}".prop_map(ColumnKind::Text),
        "[a-z0-9]{3,8}".prop_map(ColumnKind::Char),
        "[a-z0-9]{3,8}".prop_map(ColumnKind::Labels),
    ]
}

fn value() -> impl Strategy<Value = Option<Datum>> {
    prop::option::of(prop::collection::vec(any::<u8>(), 0..80).prop_map(Datum::from))
}

fn row(width: usize) -> impl Strategy<Value = Option<Row>> {
    prop::option::of(prop::collection::vec(value(), width).prop_map(Row))
}

fn record() -> impl Strategy<Value = UndoRecord> {
    prop::collection::vec(kind(), 1..5).prop_flat_map(|kinds| {
        let width = kinds.len();
        let columns: Vec<Column> =
            kinds.into_iter().enumerate().map(|(n, kind)| Column { name: format!("c`{n}é"), kind }).collect();
        let shape = Shape { schema: "s".into(), name: "t".into(), columns, key: vec![0] };
        let row_entry =
            (prop::collection::vec(any::<u8>(), 0..20), row(width)).prop_map(|(key, after)| RowEntry {
                table: 0,
                canonical: key.clone().into(),
                shown: "1".into(),
                key: vec![key.into()],
                after,
            });
        prop::collection::vec(row_entry, 1..6).prop_flat_map(move |rows| {
            let shape = shape.clone();
            let count = rows.len() as u32;
            let change = (0..count, row(width), prop::option::of(0..count)).prop_map(|(row, before, to)| {
                let moved_to = to.filter(|to| *to != row && before.is_some());
                Change { row, before, moved_to }
            });
            prop::collection::vec(change, 0..9).prop_map(move |changes| UndoRecord {
                tables: vec![shape.clone().into()],
                rows: rows.clone(),
                changes,
                orphans: Vec::new(),
                counters: Vec::new(),
                large_objects: Vec::new(),
                time_zone: None,
            })
        })
    })
}

proptest! {
    #[test]
    fn records_round_trip(record in record()) {
        prop_assert_eq!(UndoRecord::decode(&record.encode()), Ok(record));
    }

    #[test]
    fn a_changed_bit_never_gives_another_record(record in record(), at: prop::sample::Index, bit in 0..8u8) {
        let mut bytes = record.encode();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        // A changed bit of a compressed body may still mean the same bytes, never others.
        let decoded = UndoRecord::decode(&bytes);
        prop_assert!(decoded.is_err() || decoded == Ok(record));
    }

    #[test]
    fn truncation_is_detected(record in record(), at: prop::sample::Index) {
        let bytes = record.encode();
        prop_assert!(UndoRecord::decode(&bytes[..at.index(bytes.len())]).is_err());
    }

    #[test]
    fn decoding_is_total(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = UndoRecord::decode(&bytes);
    }
}

/// Stored in databases since version 1 and readable for ever: this constant never changes.
const GOLDEN_V1: &str = "01008200000065a67bb6010000000400000073686f70040000006974656d020000000200000069640100000000040000006e6f74650507000000757466386d623401000000000000000100000000000000010000000100000037020000006b370100000037010200000001010000003701030000006e65770100000000000000010200000001010000003700";

fn golden() -> UndoRecord {
    let column = |name: &str, kind| Column { name: name.into(), kind };
    let columns = vec![column("id", ColumnKind::Number), column("note", ColumnKind::Text("utf8mb4".into()))];
    let image = |note: Option<&[u8]>| Row(vec![Some(b"7".into()), note.map(Into::into)]);
    UndoRecord {
        tables: vec![Shape { schema: "shop".into(), name: "item".into(), columns, key: vec![0] }.into()],
        rows: vec![RowEntry {
            table: 0,
            key: vec![b"7".into()],
            canonical: b"k7".into(),
            shown: "7".into(),
            after: Some(image(Some(b"new"))),
        }],
        changes: vec![Change { row: 0, before: Some(image(None)), moved_to: None }],
        orphans: Vec::new(),
        counters: Vec::new(),
        large_objects: Vec::new(),
        time_zone: None,
    }
}

/// Asserts that a stored sample holds this record, and that today's version can express it.
#[track_caller]
fn assert_migrates(sample: &str, record: UndoRecord) {
    let read = UndoRecord::decode_with_environment(&const_hex::decode(sample).unwrap());
    assert_eq!(read, Ok((record.clone(), Environment::default())));
    let stored = record.encode();
    assert_eq!(stored[0], 10);
    assert_eq!(UndoRecord::decode(&stored), Ok(record));
}

#[test]
fn the_golden_sample_of_version_1_is_still_read() {
    assert_migrates(GOLDEN_V1, golden());
}

#[test]
fn another_version_is_named() {
    let mut bytes = golden().encode();
    bytes[0] = 4;
    assert_eq!(UndoRecord::decode(&bytes), Err(DecodeError::Version(4)));
}

/// Stored in databases since version 2, for records with moves; this constant never changes either.
const GOLDEN_V2: &str = "020099000000bb680f7c010000000400000073686f70040000006974656d020000000200000069640100000000040000006e6f74650507000000757466386d623401000000000000000200000000000000010000000100000037020000006b3701000000370000000000010000000100000038020000006b38010000003801020000000101000000380001000000000000000102000000010100000037000101000000";

/// Row 7 was moved to 8.
fn golden_move() -> UndoRecord {
    let mut record = golden();
    let image = |id: &[u8]| Row(vec![Some(id.into()), None]);
    record.rows[0].after = None;
    record.rows.push(RowEntry {
        table: 0,
        key: vec![b"8".into()],
        canonical: b"k8".into(),
        shown: "8".into(),
        after: Some(image(b"8")),
    });
    record.changes = vec![Change { row: 0, before: Some(image(b"7")), moved_to: Some(1) }];
    record
}

#[test]
fn the_golden_sample_of_version_2_is_still_read() {
    assert_migrates(GOLDEN_V2, golden_move());
}

/// Stored in databases since version 3, for tables with ENUM or SET columns; this constant never changes either.
const GOLDEN_V3: &str = "03008d0000007763ddd4010000000400000073686f70040000006974656d020000000200000069640100000000040000006e6f74650d11000000656e756d28276e6577272c276f6c64272901000000000000000100000000000000010000000100000037020000006b370100000037010200000001010000003701030000006e6577010000000000000001020000000101000000370000";

/// Row 7 has a column with labels.
fn golden_labels() -> UndoRecord {
    let mut record = golden();
    Arc::make_mut(&mut record.tables[0]).columns[1].kind = ColumnKind::Labels("enum('new','old')".into());
    record
}

#[test]
fn the_golden_sample_of_version_3_is_still_read() {
    assert_migrates(GOLDEN_V3, golden_labels());
}

/// Stored in databases since version 5, for records with orphans.
const GOLDEN_V5: &str = "05008b000000694a8972010000000400000073686f70040000006974656d020000000200000069640100000000040000006e6f74650507000000757466386d623401000000000000000100000000000000010000000100000037020000006b370100000037010200000001010000003701030000006e65770100000000000000010200000001010000003700000100000000000000";

#[test]
fn the_golden_sample_of_version_5_is_still_read() {
    let record = UndoRecord { orphans: vec![0], ..golden() };
    assert_migrates(GOLDEN_V5, record);
    assert!(UndoRecord::decode(&UndoRecord { orphans: vec![1], ..golden() }.encode()).is_err());
}

/// Stored in databases since version 6, for records with a new row that orphans already referenced.
const GOLDEN_V6: &str = "060080000000bb34e9d1010000000400000073686f70040000006974656d020000000200000069640100000000040000006e6f74650507000000757466386d623401000000000000000100000000000000010000000100000037020000006b370100000037010200000001010000003701030000006e6577010000000000000000000100000000000000";

#[test]
fn the_golden_sample_of_version_6_is_still_read() {
    let changes = vec![Change { row: 0, before: None, moved_to: None }];
    let record = UndoRecord { orphans: vec![0], changes, ..golden() };
    assert_migrates(GOLDEN_V6, record);
}

/// Stored in databases since version 7, for records with counters.
const GOLDEN_V7: &str = "0700ad000000767ede9a010000000400000073686f70040000006974656d020000000200000069640100000000040000006e6f74650507000000757466386d623401000000000000000100000000000000010000000100000037020000006b370100000037010200000001010000003701030000006e65770100000000000000010200000001010000003700000000000001000000000000000100000002000000696401000000040000006e6f74650100000000000000";

#[test]
fn the_golden_sample_of_version_7_is_still_read() {
    let with_row = |row| {
        let counters = vec![CounterTable {
            table: 0,
            columns: vec!["id".into()],
            ignored: vec!["note".into()],
            rows: [row].into(),
        }];
        UndoRecord { counters, ..golden() }
    };
    assert_migrates(GOLDEN_V7, with_row(0));
    assert!(UndoRecord::decode(&with_row(1).encode()).is_err());
}

/// Stored in databases since version 8, for records with large objects.
const GOLDEN_V8: &str = "08009300000075935506010000000400000073686f70040000006974656d020000000200000069640100000000040000006e6f74650507000000757466386d623401000000000000000100000000000000010000000100000037020000006b370100000037010200000001010000003701030000006e657701000000000000000102000000010100000037000000000000000000000100000074400000";

#[test]
fn the_golden_sample_of_version_8_is_still_read() {
    let record = UndoRecord { large_objects: vec![16_500], ..golden() };
    assert_migrates(GOLDEN_V8, record);
}

/// Stored in databases since version 9, for records with the writer's time zone.
const GOLDEN_V9: &str = "090099000000c3af421c010000000400000073686f70040000006974656d020000000200000069640100000000040000006e6f74650507000000757466386d623401000000000000000100000000000000010000000100000037020000006b370100000037010200000001010000003701030000006e6577010000000000000001020000000101000000370000000000000000000000000000060000002b30383a3030";

#[test]
fn the_golden_sample_of_version_9_is_still_read() {
    let record = UndoRecord { time_zone: Some("+08:00".into()), ..golden() };
    assert_migrates(GOLDEN_V9, record);
}

/// Stored in databases since version 10, for records with an environment.
const GOLDEN_V10: &str = "0a00c90000002d7fc70b010000000400000073686f70040000006974656d020000000200000069640100000000040000006e6f74650507000000757466386d623401000000000000000100000000000000010000000100000037020000006b370100000037010200000001010000003701030000006e657701000000000000000102000000010100000037000000000000000000000000000000000000010000000900000074696d655f7a6f6e650d0000004575726f70652f4265726c696e0100000007000000000000000900000000000000";

#[test]
fn the_golden_sample_of_version_10_is_still_read() {
    let environment = Environment {
        settings: [("time_zone".into(), "Europe/Berlin".into())].into(),
        computed: [(7, 9)].into(),
    };
    let stored = golden().encode_with(&environment);
    assert_eq!(const_hex::encode(&stored), GOLDEN_V10);
    assert_eq!(UndoRecord::decode_with_environment(&stored), Ok((golden(), environment)));
}

#[test]
fn a_move_to_nowhere_is_damage() {
    for (to, before) in [(0, true), (2, true), (1, false)] {
        let mut record = golden_move();
        record.changes[0].moved_to = Some(to);
        if !before {
            record.changes[0].before = None;
        }
        assert!(UndoRecord::decode(&record.encode()).is_err(), "{to} {before}");
    }
}
