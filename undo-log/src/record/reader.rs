//! Reads the parts of an undo record's body, in the layout that `super::codec` writes.
//!
//! A number has 32 bits and is little-endian. Bytes, texts and lists follow their length, and a flag byte precedes what may be
//! absent.
//!
//! Each method reads one type, whose definition explains its fields (`crate::record`). A `Shape` describes a table, a `RowEntry`
//! has a written row's key and after image, and a `Change` has a before image. The `Environment` has the session settings that
//! the undo needs.

use super::{Change, CounterTable, Environment, RowEntry, Shape, UndoRecord};
use atone_sql::table::{Column, ColumnKind, Datum, Row};
use std::sync::Arc;

/// Room for at most this many items of a list is allocated before they are read. The list's count is not trusted for more, since
/// it may be corrupt.
const USUAL_LIST: usize = 64;

/// The bytes of a body that are still unread. Each method consumes one part, and returns `None` if the bytes are not such a part.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn record(&mut self) -> Option<(UndoRecord, Environment)> {
        let record = UndoRecord {
            tables: self.list(Self::shape)?,
            rows: self.list(Self::row_entry)?,
            changes: self.list(Self::change)?,
            orphans: self.list(Self::number)?,
            counters: self.list(Self::counters)?,
            large_objects: self.list(Self::number)?,
            // No flag precedes the zone. An empty text stands for none.
            time_zone: Some(self.text()?).filter(|zone| !zone.is_empty()),
        };
        Some((record, self.environment()?))
    }

    pub(super) fn shape(&mut self) -> Option<Arc<Shape>> {
        Some(Arc::new(Shape {
            schema: self.text()?,
            name: self.text()?,
            columns: self.list(Self::column)?,
            key: self.list(Self::number)?,
        }))
    }

    pub(super) fn row_entry(&mut self) -> Option<RowEntry> {
        Some(RowEntry {
            table: self.number()?,
            key: self.list(Self::datum)?,
            canonical: self.datum()?,
            shown: std::str::from_utf8(self.bytes()?).ok()?.into(),
            after: self.row()?,
        })
    }

    pub(super) fn change(&mut self) -> Option<Change> {
        Some(Change {
            row: self.number()?,
            before: self.row()?,
            moved_to: if self.flag()? { Some(self.number()?) } else { None },
        })
    }

    fn environment(&mut self) -> Option<Environment> {
        let settings = self.list(|r| Some((r.text()?, r.text()?)))?.into_iter().collect();

        // Each pair concerns one old row: a hash of the inputs of its table's expressions, and a hash of their results. On MySQL,
        // the undo checks by them that the expressions still give the same results.
        let computed = self.list(|r| Some((r.digest()?, r.digest()?)))?.into_iter().collect();
        Some(Environment { settings, computed })
    }

    fn digest(&mut self) -> Option<u64> {
        let (digest, rest) = self.0.split_first_chunk::<8>()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*digest))
    }

    pub(super) fn counters(&mut self) -> Option<CounterTable> {
        Some(CounterTable {
            table: self.number()?,
            columns: self.list(Self::text)?,
            ignored: self.list(Self::text)?,
            rows: self.list(Self::number)?.into_iter().collect(),
        })
    }

    /// Reads a column: its name, the code of its kind, and a text. That text is the character set or the name of the type, for
    /// the kinds that have one.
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

    pub(super) fn number(&mut self) -> Option<u32> {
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

    pub(super) fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.to_vec()).ok()
    }

    pub(super) fn list<T>(&mut self, mut read: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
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

    /// Reads an image that may be absent. The outer `None` means malformed bytes, and the inner one that there is no image.
    pub(super) fn row(&mut self) -> Option<Option<Row>> {
        if !self.flag()? {
            return Some(None);
        }
        let values = self.list(|r| if r.flag()? { r.datum().map(Some) } else { Some(None) })?;
        Some(Some(Row(values)))
    }
}
