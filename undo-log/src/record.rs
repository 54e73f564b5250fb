//! The undo record: a branch's changes, row by row, in a versioned stored format.
//!
//! Format: a version byte, a flag byte (1 = LZ4), the body's length, its CRC-32, and the body. Numbers are little-endian, and lengths and
//! counts have 32 bits.
//! Decoding never panics.
//!
//! A record has three main lists. `tables` describes the tables, `rows` has each written row with its final image, and `changes`
//! has each change with the image before it. A row that was updated twice has one entry and two changes.

mod adapt;
mod codec;
mod counters;
pub(crate) mod decimal;
mod direct_writes;
mod effects;
mod environment;
mod migrate;
mod reader;
#[cfg(test)]
mod tests;
mod version;

pub use adapt::Dropped;
pub use counters::{CounterTable, DeclaredColumns};
pub use direct_writes::SharedColumns;
pub use effects::Effect;
pub use environment::Environment;

use atone_sql::table::{Column, Datum, Row, Table};
use compact_str::CompactString;
use std::sync::Arc;

/// What a branch did to the rows of one database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UndoRecord {
    /// The tables, as they were described when the rows were read.
    pub tables: Vec<Arc<Shape>>,
    /// Each written row once, in the order of its first change.
    pub rows: Vec<RowEntry>,
    /// Every change in the order it was made; undone from the last to the first.
    pub changes: Vec<Change>,
    /// The rows whose undo the foreign key checks would refuse, as ascending indexes into `rows`. They stem from writes with
    /// those checks off. There are two kinds.
    ///
    /// An existing row already referenced a missing parent before the branch. The undo restores it, although its foreign key does
    /// not hold. A row that the branch has inserted was the missing parent of other rows. The undo deletes it without those
    /// children.
    pub orphans: Vec<u32>,
    /// Its tables that have counters, which are declared columns that several global transactions may add to at once.
    pub counters: Vec<CounterTable>,
    /// PostgreSQL: the OIDs of the large objects that the branch has created. The undo deletes them.
    pub large_objects: Vec<u32>,
    /// MySQL: the writer's time zone, if the undo fires a trigger and the zone is not the server's default.
    pub time_zone: Option<String>,
}

/// The description of a table on which an undo depends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shape {
    /// The schema.
    pub schema: String,
    /// The table.
    pub name: String,
    /// Its stored columns, which are those that are not generated. An image has a value for each.
    pub columns: Vec<Column>,
    /// The key's columns, as indexes into `columns`. Empty if the whole row is the key.
    pub key: Vec<u32>,
}

/// A row that the branch wrote. A table without a key may have several equal rows, and an entry then stands for one of them that
/// the branch added or removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowEntry {
    /// Index into [`UndoRecord::tables`].
    pub table: u32,
    /// Its key's values.
    pub key: Vec<Datum>,
    /// Its key in a form that is equal exactly when the database considers two keys equal. It matches the entry with the rows
    /// that an undo reads.
    pub canonical: Datum,
    /// Its key, formatted for display.
    pub shown: CompactString,
    /// Its after image. None if it was deleted.
    pub after: Option<Row>,
}

/// One change of one row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Index into [`UndoRecord::rows`].
    pub row: u32,
    /// Its before image. None if it did not exist.
    pub before: Option<Row>,
    /// For an UPDATE of the key, the row's new entry in [`UndoRecord::rows`]. That key was free at the time.
    pub moved_to: Option<u32>,
}

/// Why bytes are not a valid record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Written by a newer version of this program.
    #[error("undo record of version {0}; this program reads versions 1 to 10 only")]
    Version(u8),
    /// Corrupted since it was written.
    #[error("undo record is damaged: {0}")]
    Damaged(&'static str),
}

impl Shape {
    /// The description of a table.
    pub fn of(table: &Table) -> Self {
        Self {
            schema: table.schema.clone(),
            name: table.name.clone(),
            columns: table.columns.clone(),
            key: table.key.parts.iter().map(|p| p.column as u32).collect(),
        }
    }
}

impl UndoRecord {
    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        self.encode_with(&Environment::default())
    }

    /// The stored form of the record together with its environment, which is what the undo needs of the writer's session.
    pub fn encode_with(&self, environment: &Environment) -> Vec<u8> {
        codec::encode(self, environment)
    }

    /// The uncompressed size that the start of a stored form claims. It is not verified. An undo uses it to budget its memory
    /// before it decodes the record.
    pub fn claimed_size(bytes: &[u8]) -> Option<usize> {
        codec::claimed_size(bytes)
    }

    /// Reads a stored form.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Self::decode_with_environment(bytes).map(|(record, _)| record)
    }

    /// Reads a stored form together with its environment, which an undo must apply.
    pub fn decode_with_environment(bytes: &[u8]) -> Result<(Self, Environment), DecodeError> {
        codec::decode(bytes)
    }
}
