//! The stored format of an undo record. Every record is written in the current version, and [`migrate`] reads the earlier ones.
//!
//! A record has three main lists, which refer to each other by index. `tables` has each table's columns and key, its `Shape`.
//! `rows` has each written row once, with its table and its after image. `changes` has each write of a row, with its before
//! image.
//!
//! The other parts are usually empty. `orphans` are the rows whose foreign keys were broken before the branch. `counters`
//! describes the columns to which several global transactions may add at once. `large_objects` are those that the branch has
//! created on PostgreSQL. `UndoRecord` has the details.

use super::reader::Reader;
use super::{Change, CounterTable, DecodeError, Environment, RowEntry, Shape, UndoRecord, migrate};
use atone_sql::table::Row;
use lz4_flex::block::get_maximum_output_size;
use std::cell::RefCell;

/// The meaning of a released version never changes, so a change of the layout takes the next number.
const VERSION: u8 = 10;
/// The values of the flag byte, which says whether the body is compressed.
const PLAIN: u8 = 0;
const LZ4: u8 = 1;
/// The header has the version, the flag, the body's length and its CRC-32.
const HEADER: usize = 1 + 1 + 4 + 4;
/// Smaller bodies are not worth compressing.
const COMPRESS_FROM: usize = 512;
/// The bodies of most branches fit into this many bytes.
const USUAL_BODY: usize = 32 << 10;
/// No branch is larger, so a greater length is corruption and must not be allocated.
const BODY_LIMIT: usize = 1 << 30;

/// The stored form: the header, and then the body, which may be compressed. `environment` is what the undo needs of the writer's
/// session: its `settings`, and digests of what the tables' own expressions have `computed` for the old rows.
pub(super) fn encode(record: &UndoRecord, environment: &Environment) -> Vec<u8> {
    // Write the parts in the order in which `Reader::record` reads them.
    let mut body = Writer(Vec::with_capacity(USUAL_BODY));
    body.list(&record.tables, |w, shape| {
        w.text(&shape.schema);
        w.text(&shape.name);
        w.list(&shape.columns, |w, column| {
            // A column's type is stored as a number and a text, such as the name of a character set. The text may be empty.
            let (code, charset) = column.kind.code();
            w.text(&column.name);
            w.byte(code);
            w.text(charset);
        });
        w.list(&shape.key, |w, column| w.number(*column));
    });
    body.list(&record.rows, |w, row| {
        w.number(row.table);
        w.list(&row.key, |w, value| w.bytes(value));
        w.bytes(&row.canonical);
        w.text(&row.shown);
        w.row(row.after.as_ref());
    });
    body.list(&record.changes, |w, change| {
        w.number(change.row);
        w.row(change.before.as_ref());
        w.flag(change.moved_to.is_some());
        if let Some(to) = change.moved_to {
            w.number(to);
        }
    });
    body.list(&record.orphans, |w, row| w.number(*row));
    body.list(&record.counters, |w, counters| {
        w.number(counters.table);
        w.list(&counters.columns, |w, name| w.text(name));
        w.list(&counters.ignored, |w, name| w.text(name));
        w.list(&Vec::from_iter(&counters.rows), |w, row| w.number(**row));
    });
    body.list(&record.large_objects, |w, oid| w.number(*oid));
    // An empty text stands for no time zone.
    body.text(record.time_zone.as_deref().unwrap_or_default());
    body.list(&Vec::from_iter(&environment.settings), |w, (name, value)| {
        w.text(name);
        w.text(value);
    });
    body.list(&Vec::from_iter(&environment.computed), |w, (inputs, results)| {
        w.digest(**inputs);
        w.digest(**results);
    });

    // Add the header. The body is compressed if that makes it smaller.
    let Writer(body) = body;
    let stored_form = |flag: u8, stored: &[u8]| {
        let mut bytes = Vec::with_capacity(HEADER + stored.len());
        bytes.extend([VERSION, flag]);
        bytes.extend((body.len() as u32).to_le_bytes());
        bytes.extend(crc32fast::hash(&body).to_le_bytes());
        bytes.extend_from_slice(stored);
        bytes
    };
    if body.len() < COMPRESS_FROM {
        return stored_form(PLAIN, &body);
    }
    with_compressed(&body, |packed| {
        if packed.len() < body.len() { stored_form(LZ4, packed) } else { stored_form(PLAIN, &body) }
    })
}

/// Compresses a body, and lends the result to `read`.
fn with_compressed<T>(body: &[u8], read: impl FnOnce(&[u8]) -> T) -> T {
    thread_local! {
        /// The compressor needs initialized memory for its worst case, so a new buffer would have to be filled with zeros.
        static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; get_maximum_output_size(USUAL_BODY)]);
    }
    if body.len() > USUAL_BODY {
        return read(&lz4_flex::compress(body));
    }
    BUFFER.with_borrow_mut(|buffer| {
        let length = lz4_flex::compress_into(body, buffer).expect("the buffer has room for the worst case");
        read(&buffer[..length])
    })
}

/// Reads a stored form of any known version.
pub(super) fn decode(bytes: &[u8]) -> Result<(UndoRecord, Environment), DecodeError> {
    // Check the header, and then the body against it.
    let damaged = DecodeError::Damaged;
    let version = *bytes.first().ok_or(damaged("it is empty"))?;
    if version != VERSION && !migrate::reads(version) {
        return Err(DecodeError::Version(version));
    }
    let header = bytes.get(..HEADER).ok_or(damaged("it is truncated"))?;
    let length = claimed_size(header).ok_or(damaged("it is truncated"))?;
    let checksum = u32::from_le_bytes([header[6], header[7], header[8], header[9]]);
    if length > BODY_LIMIT {
        return Err(damaged("invalid length"));
    }
    let body = match header[1] {
        PLAIN => bytes[HEADER..].to_vec(),
        LZ4 => lz4_flex::decompress(&bytes[HEADER..], length).map_err(|_| damaged("decompression failed"))?,
        _ => return Err(damaged("unknown flags")),
    };
    if body.len() != length || crc32fast::hash(&body) != checksum {
        return Err(damaged("checksum mismatch"));
    }

    // Read the body. Later code indexes into the record without checks, so every index is checked here.
    let mut reader = Reader(&body);
    let read = match version {
        VERSION => reader.record(),
        _ => migrate::record(&mut reader, version).map(|record| (record, Environment::default())),
    };
    let (record, environment) = read.filter(|_| reader.0.is_empty()).ok_or(damaged("malformed body"))?;
    if !consistent(&record) {
        return Err(damaged("inconsistent body"));
    }
    Ok((record, environment))
}

/// The length of the body, as the header gives it.
pub(super) fn claimed_size(bytes: &[u8]) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(2..)?.first_chunk()?) as usize)
}

/// Whether every index is in range and every row has its table's columns.
fn consistent(record: &UndoRecord) -> bool {
    let has_key_in_range =
        |shape: &Shape| shape.key.iter().all(|column| (*column as usize) < shape.columns.len());
    record.tables.iter().all(|shape| has_key_in_range(shape))
        && record.counters.iter().all(|counters| are_counters_consistent(record, counters))
        && record.rows.iter().all(|row| is_row_consistent(record, row))
        && record.orphans.iter().all(|row| (*row as usize) < record.rows.len())
        && record.changes.iter().all(|change| is_change_consistent(record, change))
}

/// Whether the table exists, and the listed rows are its own.
fn are_counters_consistent(record: &UndoRecord, counters: &CounterTable) -> bool {
    let is_own = |row: &u32| record.rows.get(*row as usize).is_some_and(|row| row.table == counters.table);
    (counters.table as usize) < record.tables.len() && counters.rows.iter().all(is_own)
}

fn is_row_consistent(record: &UndoRecord, row: &RowEntry) -> bool {
    let Some(shape) = record.tables.get(row.table as usize) else { return false };
    has_all_columns(row.after.as_ref(), shape) && row.key.len() == shape.key.len()
}

fn is_change_consistent(record: &UndoRecord, change: &Change) -> bool {
    let Some(row) = record.rows.get(change.row as usize) else { return false };
    let Some(shape) = record.tables.get(row.table as usize) else { return false };
    if !has_all_columns(change.before.as_ref(), shape) {
        return false;
    }

    // An UPDATE of the key leads from one entry of `rows` to another of the same table, and has a before image.
    let Some(moved_to) = change.moved_to else { return true };
    let stays_in_table = record.rows.get(moved_to as usize).is_some_and(|target| target.table == row.table);
    moved_to != change.row && stays_in_table && change.before.is_some()
}

fn has_all_columns(image: Option<&Row>, shape: &Shape) -> bool {
    image.is_none_or(|row| row.0.len() == shape.columns.len())
}

/// Writes the parts of a body. Bytes and lists follow their length, and a flag byte precedes what may be absent.
struct Writer(Vec<u8>);

impl Writer {
    fn byte(&mut self, byte: u8) {
        self.0.push(byte);
    }

    fn flag(&mut self, is_present: bool) {
        self.byte(u8::from(is_present));
    }

    fn digest(&mut self, digest: u64) {
        self.0.extend(digest.to_le_bytes());
    }

    fn number(&mut self, number: u32) {
        self.0.extend(number.to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u32);
        self.0.extend_from_slice(bytes);
    }

    fn text(&mut self, text: &str) {
        self.bytes(text.as_bytes());
    }

    fn list<T>(&mut self, items: &[T], write: impl Fn(&mut Self, &T)) {
        self.number(items.len() as u32);
        items.iter().for_each(|item| write(self, item));
    }

    fn row(&mut self, row: Option<&Row>) {
        self.flag(row.is_some());
        if let Some(row) = row {
            self.list(&row.0, |w, value| {
                w.flag(value.is_some());
                if let Some(value) = value {
                    w.bytes(value);
                }
            });
        }
    }
}
