//! Random values, as literals and as parameters of each wire type.
//!
//! The values of one kind lie close together. So a value that the server rounds or converts is often that of another row.

use rand::prelude::*;

/// Longer than the smallest `max_allowed_packet` that a session gets.
pub(super) const LONG_TEXT: &str = "REPEAT('a', 600000)";

const INTEGERS: [&str; 14] = [
    "0",
    "1",
    "2",
    "3",
    "4",
    "5",
    "1",
    "2",
    "3",
    "-1",
    "127",
    "2025",
    "9007199254740993",
    "18446744073709551615",
];
const FRACTIONS: [&str; 9] = ["0.5", "1.5", "2.5", "2.4", "1.23456", "-0.0", "0.1", "1e0", "3.4e38"];
const TEXTS: [&str; 16] =
    ["", "a", "A", "a ", "b", "ss", "ß", "?", "茶", "é", "😀", "1", "01", "abcdefgh", "it's", "a\\b\n"];
const ADDRESSES: [&str; 5] = [
    "123e4567-e89b-12d3-a456-426655440000",
    "123E4567-E89B-12D3-A456-426655440001",
    "10.0.0.1",
    "::ffff:10.0.0.1",
    "::1",
];
const DOCUMENTS: [&str; 12] = [
    r#"'{"a": 1.5}'"#,
    r#"'{"a": "text"}'"#,
    "'[5000000000, -0.0]'",
    "'null'",
    "'7'",
    "JSON_OBJECT('a', 19.99)",
    "JSON_OBJECT('a', 19.90)",
    "JSON_ARRAY(5000000000, CAST(1 AS UNSIGNED))",
    "JSON_ARRAY(DATE '2025-03-01')",
    "JSON_ARRAY(1, TIMESTAMP '2025-03-01 10:00:00')",
    "JSON_OBJECT('a', x'00ff')",
    "JSON_ARRAY(REPEAT('a', 600000))",
];
const SHAPES: [&str; 8] = [
    "POINT(1, 2)",
    "POINT(0.1, -0.0e0)",
    "ST_GeomFromText('LINESTRING(0 0, 1 1)')",
    "ST_GeomFromText('POLYGON((0 0, 1 0, 1 1, 0 0))')",
    "ST_GeomFromText('MULTIPOINT(1 2)', 4326)",
    "ST_GeomFromText('MULTILINESTRING((0 0, 1 1))')",
    "ST_GeomFromText('MULTIPOLYGON(((0 0, 1 0, 1 1, 0 0)))')",
    "ST_GeomFromText('GEOMETRYCOLLECTION(POINT(1 2))')",
];

/// The protocol's integer types, each with its size.
const INTEGER_TYPES: [(u8, usize); 6] = [(1, 1), (2, 2), (3, 4), (8, 8), (8, 8), (3, 4)];
/// VARCHAR, VAR_STRING, STRING, and the four of BLOB.
const STRING_TYPES: [u8; 9] = [253, 253, 254, 15, 254, 249, 250, 251, 252];
const DECIMAL_TYPES: [u8; 2] = [0, 246];
/// DATE, DATETIME and TIMESTAMP.
const DATE_TYPES: [u8; 3] = [10, 12, 7];
const FLOAT: u8 = 4;
const DOUBLE: u8 = 5;
const NULL: u8 = 6;
const TIME: u8 = 11;
const UNSIGNED: u8 = 0x80;

#[derive(Clone, Debug)]
pub(super) enum Value {
    Null,
    Number(&'static str),
    Text(&'static str),
    Bytes(Vec<u8>),
    /// A day of March 2025, where 0 stands for the zero date, and perhaps a time on it.
    Date(u8, Option<Time>),
    Time(Time),
    /// An expression, which is never a parameter.
    Sql(&'static str),
}

/// A time shortly after ten o'clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Time {
    second: u8,
    micros: u32,
}

impl Time {
    fn random(rng: &mut StdRng) -> Self {
        Self {
            second: rng.random_range(2..5),
            micros: *[0, 0, 400_000, 600_000, 999_999].choose(rng).unwrap(),
        }
    }

    fn text(self) -> String {
        let fraction = if self.micros == 0 { String::new() } else { format!(".{:06}", self.micros) };
        format!("10:00:{:02}{fraction}", self.second)
    }

    fn bytes(self) -> Vec<u8> {
        let micros = self.micros.to_le_bytes();
        [&[10, 0, self.second][..], if self.micros == 0 { &[][..] } else { &micros[..] }].concat()
    }
}

/// A parameter of COM_STMT_EXECUTE.
#[derive(Clone, Debug)]
pub(super) struct Parameter {
    /// Its type and flags.
    pub kind: [u8; 2],
    /// `None` for NULL.
    pub bytes: Option<Vec<u8>>,
}

impl Value {
    /// A value for a column with this `DATA_TYPE`. Now and then it is one for another type, as it is for an unknown one.
    pub(super) fn random(rng: &mut StdRng, data_type: &str) -> Self {
        const KINDS: [&str; 10] =
            ["int", "dec", "datetime", "time", "char", "blob", "json", "geom", "uuid", "date"];
        let has = |parts: &[&str]| parts.iter().any(|part| data_type.contains(part));
        let pick = |rng: &mut StdRng, all: &[&'static str]| *all.choose(rng).unwrap();
        match rng.random_range(0..100) {
            0..4 => Self::Null,
            4..10 => {
                let other = pick(rng, &KINDS);
                Self::random(rng, other)
            }
            _ if has(&["geom", "point", "line", "polygon"]) => Self::Sql(pick(rng, &SHAPES)),
            10..25 if has(&["int"]) => Self::Number(pick(rng, &FRACTIONS)),
            _ if has(&["int", "bit", "year"]) => Self::Number(pick(rng, &INTEGERS)),
            10..40 if has(&["dec", "float", "double"]) => Self::Number(pick(rng, &INTEGERS)),
            _ if has(&["dec", "float", "double"]) => Self::Number(pick(rng, &FRACTIONS)),
            10..14 if has(&["date", "timestamp"]) => Self::Date(0, None),
            14..50 if data_type == "date" => Self::Date(rng.random_range(1..4), None),
            _ if has(&["date", "timestamp"]) => Self::Date(rng.random_range(1..4), Some(Time::random(rng))),
            _ if has(&["time"]) => Self::Time(Time::random(rng)),
            _ if has(&["json"]) => Self::Sql(pick(rng, &DOCUMENTS)),
            _ if has(&["uuid", "inet"]) => Self::Text(pick(rng, &ADDRESSES)),
            10..20 if has(&["mediumtext", "longtext", "longblob"]) => Self::Sql(LONG_TEXT),
            10..30 => Self::Bytes(Vec::from_iter((0..rng.random_range(1..5)).map(|_| rng.random()))),
            _ => Self::Text(pick(rng, &TEXTS)),
        }
    }

    fn text(&self) -> Vec<u8> {
        match self {
            Self::Null => Vec::new(),
            Self::Number(text) | Self::Text(text) | Self::Sql(text) => text.as_bytes().to_vec(),
            Self::Bytes(bytes) => bytes.clone(),
            Self::Date(0, _) => b"0000-00-00".to_vec(),
            Self::Date(day, None) => format!("2025-03-{day:02}").into(),
            Self::Date(day, Some(time)) => format!("2025-03-{day:02} {}", time.text()).into(),
            Self::Time(time) => time.text().into(),
        }
    }

    pub(super) fn literal(&self) -> String {
        match self {
            Self::Null => "NULL".to_owned(),
            Self::Number(sql) | Self::Sql(sql) => (*sql).to_owned(),
            Self::Bytes(bytes) => {
                format!("x'{}'", String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))))
            }
            _ => format!("'{}'", String::from_utf8_lossy(&self.text()).replace('\'', "''")),
        }
    }

    /// The value in one of the wire types that can carry it.
    pub(super) fn parameter(&self, rng: &mut StdRng) -> Option<Parameter> {
        let of = |kind: u8, bytes: Vec<u8>| Some(Parameter { kind: [kind, 0], bytes: Some(bytes) });
        let counted = |bytes: Vec<u8>| [&[bytes.len() as u8], &bytes[..]].concat();
        match (self, rng.random_range(0..10)) {
            (Self::Sql(_), _) => None,
            (Self::Null, _) => Some(Parameter { kind: [NULL, 0], bytes: None }),
            (Self::Number(text), 0..4) if text.parse::<i128>().is_ok() => {
                let number: i128 = text.parse().unwrap();
                let (kind, size) = *INTEGER_TYPES.choose(rng).unwrap();
                let flags = if number >= 0 && rng.random() { UNSIGNED } else { 0 };
                Some(Parameter { kind: [kind, flags], bytes: Some(number.to_le_bytes()[..size].to_vec()) })
            }
            (Self::Number(text), 0..2 | 4) => of(DOUBLE, text.parse::<f64>().unwrap().to_le_bytes().into()),
            (Self::Number(text), 2 | 5) => of(FLOAT, text.parse::<f32>().unwrap().to_le_bytes().into()),
            (Self::Number(_), 3 | 6) => of(*DECIMAL_TYPES.choose(rng).unwrap(), counted(self.text())),
            (Self::Date(0, _), 0..6) => of(*DATE_TYPES.choose(rng).unwrap(), vec![0]),
            (Self::Date(day, time), 0..6) => {
                let parts =
                    [&2025_u16.to_le_bytes()[..], &[3, *day], &time.map(Time::bytes).unwrap_or_default()]
                        .concat();
                of(*DATE_TYPES.choose(rng).unwrap(), counted(parts))
            }
            (Self::Time(time), 0..5) => of(TIME, counted([vec![0; 5], time.bytes()].concat())),
            _ => of(*STRING_TYPES.choose(rng).unwrap(), counted(self.text())),
        }
    }
}
