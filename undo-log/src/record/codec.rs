//! The stored format of an undo record. The meaning of a released version never changes.
//!
//! Version 2 adds each change's new key. Version 3 adds columns with labels, and version 5 the orphans. The proxy uses
//! 4 for a signed record. A record is written in the lowest version that can express it, so that older proxies can
//! read it.

use super::{Change, CounterTable, DecodeError, Environment, RowEntry, Shape, UndoRecord};
use crate::table::{Column, ColumnKind, Datum, Row};
use lz4_flex::block::get_maximum_output_size;
use std::{cell::RefCell, sync::Arc};

const PLACES: u8 = 1;
const MOVES: u8 = 2;
const LABELS: u8 = 3;
const ORPHANS: u8 = 5;
/// The layout of version 5, with new rows among the orphans.
const ADOPTERS: u8 = 6;
/// Adds the counters.
const COUNTERS: u8 = 7;
/// Adds the large objects.
const LARGE_OBJECTS: u8 = 8;
/// Adds the writer's time zone.
const TIME_ZONE: u8 = 9;
/// Adds the environment. An empty time zone now stands for none.
const ENVIRONMENT: u8 = 10;
const PLAIN: u8 = 0;
const LZ4: u8 = 1;
const HEADER: usize = 1 + 1 + 4 + 4;
/// Smaller bodies are not worth compressing.
const COMPRESS_FROM: usize = 512;
/// The bodies of most branches fit into this many bytes.
const USUAL_BODY: usize = 32 << 10;
/// Room for this many items of a list is allocated before they are read. Its count alone does not justify more.
const USUAL_LIST: usize = 64;
/// No branch is larger, so a greater length is corruption and must not be allocated.
const BODY_LIMIT: usize = 1 << 30;

pub(super) fn encode(record: &UndoRecord, environment: &Environment) -> Vec<u8> {
    let version = if environment.is_empty() { version(record) } else { ENVIRONMENT };
    let moves = version >= MOVES;
    let mut body = Writer(Vec::with_capacity(USUAL_BODY));
    body.list(&record.tables, |w, shape| {
        w.text(&shape.schema);
        w.text(&shape.name);
        w.list(&shape.columns, |w, column| {
            let (code, charset) = column.kind.code();
            w.text(&column.name);
            w.0.push(code);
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
        if moves {
            w.0.push(u8::from(change.moved_to.is_some()));
            change.moved_to.iter().for_each(|to| w.number(*to));
        }
    });
    if version >= ORPHANS {
        body.list(&record.orphans, |w, row| w.number(*row));
    }
    if version >= COUNTERS {
        body.list(&record.counters, |w, counters| {
            w.number(counters.table);
            w.list(&counters.columns, |w, name| w.text(name));
            w.list(&counters.ignored, |w, name| w.text(name));
            w.list(&Vec::from_iter(&counters.rows), |w, row| w.number(**row));
        });
    }
    if version >= LARGE_OBJECTS {
        body.list(&record.large_objects, |w, oid| w.number(*oid));
    }
    if version >= TIME_ZONE {
        body.text(record.time_zone.as_deref().unwrap_or_default());
    }
    if version >= ENVIRONMENT {
        body.list(&Vec::from_iter(&environment.settings), |w, (name, value)| {
            w.text(name);
            w.text(value);
        });
        body.list(&Vec::from_iter(&environment.computed), |w, (inputs, results)| {
            w.0.extend(inputs.to_le_bytes());
            w.0.extend(results.to_le_bytes());
        });
    }
    let body = body.0;
    let stored_form = |flag: u8, stored: &[u8]| {
        let mut bytes = Vec::with_capacity(HEADER + stored.len());
        bytes.extend([version, flag]);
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

/// The lowest version that can express the record.
fn version(record: &UndoRecord) -> u8 {
    if record.time_zone.is_some() {
        return TIME_ZONE;
    }
    if !record.large_objects.is_empty() {
        return LARGE_OBJECTS;
    }
    if !record.counters.is_empty() {
        return COUNTERS;
    }
    if !record.orphans.is_empty() {
        let mut is_new = vec![false; record.rows.len()];
        for change in record.changes.iter().rev() {
            is_new[change.row as usize] = change.before.is_none();
            change.moved_to.iter().for_each(|to| is_new[*to as usize] = true);
        }
        let adopts = record.orphans.iter().any(|row| is_new.get(*row as usize) == Some(&true));
        return if adopts { ADOPTERS } else { ORPHANS };
    }
    let mut columns = record.tables.iter().flat_map(|shape| &shape.columns);
    if columns.any(|column| matches!(column.kind, ColumnKind::Labels(_))) {
        return LABELS;
    }
    if record.changes.iter().any(|c| c.moved_to.is_some()) { MOVES } else { PLACES }
}

pub(super) fn decode(bytes: &[u8]) -> Result<(UndoRecord, Environment), DecodeError> {
    let damaged = DecodeError::Damaged;
    let version = *bytes.first().ok_or(damaged("it is empty"))?;
    if !matches!(version, PLACES..=LABELS | ORPHANS..=ENVIRONMENT) {
        return Err(DecodeError::Version(version));
    }
    let header = bytes.get(..HEADER).ok_or(damaged("it is truncated"))?;
    let length = u32::from_le_bytes([header[2], header[3], header[4], header[5]]) as usize;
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
    let (record, environment) = Reader(&body).record(version).ok_or(damaged("malformed body"))?;
    consistent(&record).then_some((record, environment)).ok_or(damaged("inconsistent body"))
}

/// Whether every index is in range and every row has its table's columns.
fn consistent(record: &UndoRecord) -> bool {
    let fits =
        |row: &Option<Row>, shape: &Shape| row.as_ref().is_none_or(|r| r.0.len() == shape.columns.len());
    let shape_of = |row: u32| record.rows.get(row as usize).and_then(|r| record.tables.get(r.table as usize));
    let shapes = record.tables.iter().all(|s| s.key.iter().all(|k| (*k as usize) < s.columns.len()));
    let rows = record.rows.iter().all(|r| {
        record.tables.get(r.table as usize).is_some_and(|s| fits(&r.after, s) && r.key.len() == s.key.len())
    });
    // A move leads from one row to another of the same table.
    let moves = |c: &Change| {
        let table = |row: u32| record.rows.get(row as usize).map(|r| r.table);
        c.moved_to.is_none_or(|to| to != c.row && table(to) == table(c.row) && c.before.is_some())
    };
    let has_own_rows = |counters: &CounterTable| {
        let is_own =
            |row: &u32| record.rows.get(*row as usize).is_some_and(|row| row.table == counters.table);
        (counters.table as usize) < record.tables.len() && counters.rows.iter().all(is_own)
    };
    let changes = record.changes.iter();
    shapes
        && record.counters.iter().all(has_own_rows)
        && rows
        && record.orphans.iter().all(|row| (*row as usize) < record.rows.len())
        && changes.clone().all(|c| shape_of(c.row).is_some_and(|s| fits(&c.before, s)))
        && changes.clone().all(moves)
}

struct Writer(Vec<u8>);

impl Writer {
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
        self.0.push(u8::from(row.is_some()));
        if let Some(row) = row {
            self.list(&row.0, |w, value| {
                w.0.push(u8::from(value.is_some()));
                if let Some(value) = value {
                    w.bytes(value);
                }
            });
        }
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn record(mut self, version: u8) -> Option<(UndoRecord, Environment)> {
        let moves = version >= MOVES;
        let tables = self.list(|r| {
            Some(Arc::new(Shape {
                schema: r.text()?,
                name: r.text()?,
                columns: r.list(Self::column)?,
                key: r.list(Self::number)?,
            }))
        })?;
        let rows = self.list(|r| {
            Some(RowEntry {
                table: r.number()?,
                key: r.list(Self::datum)?,
                canonical: r.datum()?,
                shown: std::str::from_utf8(r.bytes()?).ok()?.into(),
                after: r.row()?,
            })
        })?;
        let changes = self.list(|r| {
            let (row, before) = (r.number()?, r.row()?);
            let moved_to = if moves && r.flag()? { Some(r.number()?) } else { None };
            Some(Change { row, before, moved_to })
        })?;
        let orphans = if version >= ORPHANS { self.list(Self::number)? } else { Vec::new() };
        let counters = if version >= COUNTERS { self.list(Self::counters)? } else { Vec::new() };
        let large_objects = if version >= LARGE_OBJECTS { self.list(Self::number)? } else { Vec::new() };
        let time_zone = if version >= TIME_ZONE { Some(self.text()?) } else { None };
        let time_zone = time_zone.filter(|zone| version == TIME_ZONE || !zone.is_empty());
        let environment = if version >= ENVIRONMENT { self.environment()? } else { Environment::default() };
        let record = UndoRecord { tables, rows, changes, orphans, counters, large_objects, time_zone };
        self.0.is_empty().then_some((record, environment))
    }

    fn environment(&mut self) -> Option<Environment> {
        let settings = self.list(|r| Some((r.text()?, r.text()?)))?.into_iter().collect();
        let computed = self.list(|r| Some((r.digest()?, r.digest()?)))?.into_iter().collect();
        Some(Environment { settings, computed })
    }

    fn digest(&mut self) -> Option<u64> {
        let (digest, rest) = self.0.split_first_chunk::<8>()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*digest))
    }

    fn counters(&mut self) -> Option<CounterTable> {
        let (table, columns, ignored) = (self.number()?, self.list(Self::text)?, self.list(Self::text)?);
        Some(CounterTable { table, columns, ignored, rows: self.list(Self::number)?.into_iter().collect() })
    }

    fn column(&mut self) -> Option<Column> {
        let name = self.text()?;
        let code = self.byte()?;
        Some(Column { name, kind: ColumnKind::from_code(code, self.text()?)? })
    }

    fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    fn flag(&mut self) -> Option<bool> {
        match self.byte()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    fn number(&mut self) -> Option<u32> {
        let (number, rest) = self.0.split_first_chunk::<4>()?;
        self.0 = rest;
        Some(u32::from_le_bytes(*number))
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.number()? as usize;
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }

    fn datum(&mut self) -> Option<Datum> {
        self.bytes().map(Datum::from)
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.to_vec()).ok()
    }

    fn list<T>(&mut self, mut read: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = self.number()? as usize;
        // Every item takes at least one byte, so a larger count is corruption.
        if count > self.0.len() {
            return None;
        }
        let mut items = Vec::with_capacity(count.min(USUAL_LIST));
        for _ in 0..count {
            items.push(read(self)?);
        }
        Some(items)
    }

    fn row(&mut self) -> Option<Option<Row>> {
        if !self.flag()? {
            return Some(None);
        }
        let values = self.list(|r| if r.flag()? { r.datum().map(Some) } else { Some(None) })?;
        Some(Some(Row(values)))
    }
}
