//! Finds a table's keys in the reply to a read.

use crate::transaction::Described;
use atone_proxy_backend::Entry;
use atone_proxy_io::{
    net::Recorded,
    wire::mysql::result_rows::{BINARY_COLLATION, ResultColumn, ResultSet, RowFormat, result_sets},
};
use atone_proxy_txn::isolation::returned::{self, ColumnValues, ReturnedKeys, WantedKeys};
use atone_undo_log::table::{ColumnKind, Datum};

/// The tables from which a reply has columns.
pub(crate) fn described(reply: Recorded<'_>, capabilities: u32) -> Described {
    let Some(sets) = result_sets(reply.bytes(), capabilities).filter(|_| reply.is_whole()) else {
        return Described::any_table();
    };
    let mut described = Described::default();
    for column in sets.iter().flat_map(|set| &set.columns).filter(|column| !column.table.is_empty()) {
        described.schemas.push(String::from_utf8_lossy(column.schema).to_lowercase());
        described.tables.push(String::from_utf8_lossy(column.table).to_lowercase());
    }
    described.schemas.dedup();
    described.tables.dedup();
    described
}

/// The values that a reply has of a table's row key.
pub(crate) fn returned(
    reply: Recorded<'_>,
    capabilities: u32,
    format: RowFormat,
    wanted: WantedKeys<'_>,
) -> Option<ReturnedKeys> {
    let sets = result_sets(reply.bytes(), capabilities)?;
    wanted.among(&Vec::from_iter(sets.into_iter().map(|set| Rows { set, format })))
}

struct Rows<'a> {
    set: ResultSet<'a>,
    format: RowFormat,
}

impl Rows<'_> {
    fn values(&self, position: usize, convert: impl Fn(&[u8]) -> Option<Datum>) -> Option<ColumnValues> {
        let value = |row: &&[u8]| match self.set.values(row, self.format)?.swap_remove(position) {
            Some(value) => convert(&value).map(Some),
            None => Some(None),
        };
        self.set.rows.as_ref()?.iter().map(value).collect()
    }
}

impl returned::ResultSet for Rows<'_> {
    fn width(&self) -> usize {
        self.set.columns.len()
    }

    fn is_from(&self, position: usize, entry: &Entry, column: usize) -> bool {
        let origin = &self.set.columns[position];
        // A result that the server has sorted in a temporary table may lack the schema.
        entry.table.as_ref().is_ok_and(|table| {
            may_be(origin.table, &table.name)
                && (origin.schema.is_empty() || may_be(origin.schema, &table.schema))
                && may_be(origin.name, &table.columns[column].name)
        })
    }

    fn stored_values(&self, position: usize, kind: &ColumnKind) -> Option<ColumnValues> {
        self.values(position, |value| as_in_image(value, &self.set.columns[position], kind))
    }

    /// A zero byte shows a character set such as UTF-16, or a binary string.
    fn texts(&self, position: usize) -> Option<ColumnValues> {
        let is_text = self.format == RowFormat::Text || self.set.columns[position].is_text_in_binary_row();
        self.values(position, |value| (is_text && !value.contains(&0)).then(|| value.into()))
    }
}

/// Whether a name in a description may be this name of the catalog. The session's character set may have garbled it.
fn may_be(described: &[u8], name: &str) -> bool {
    match std::str::from_utf8(described) {
        Ok(text) if !text.contains('?') => {
            text.eq_ignore_ascii_case(name) || !name.is_ascii() && text.to_lowercase() == name.to_lowercase()
        }
        Ok(_) | Err(_) => !name.is_ascii() || described == name.as_bytes(),
    }
}

/// The bytes that an image has for a returned value. `None` if they cannot be told.
fn as_in_image(value: &[u8], origin: &ResultColumn<'_>, kind: &ColumnKind) -> Option<Datum> {
    // The server puts a question mark for a character that the session's character set lacks.
    let is_plain_text = |charset: &str| {
        ["utf8", "latin", "ascii"].iter().any(|family| charset.starts_with(family))
            && value.iter().all(|byte| (b' '..=b'~').contains(byte) && *byte != b'?')
    };
    let is_same = match kind {
        // ZEROFILL pads the digits in one of the two forms.
        ColumnKind::Number => {
            origin.integer_size().is_some() && !origin.is_zero_filled() && is_plain_text("ascii")
        }
        ColumnKind::Binary => origin.collation == BINARY_COLLATION,
        ColumnKind::Text(charset) => is_plain_text(charset),
        ColumnKind::Char(charset) => is_plain_text(charset) && !value.ends_with(b" "),
        ColumnKind::Name => is_plain_text("ascii"),
        ColumnKind::Float
        | ColumnKind::Ordinal
        | ColumnKind::Temporal
        | ColumnKind::Timestamp
        | ColumnKind::Json
        | ColumnKind::Geometry
        | ColumnKind::Labels(_)
        | ColumnKind::Postgres(_) => false,
    };
    is_same.then(|| value.into())
}
