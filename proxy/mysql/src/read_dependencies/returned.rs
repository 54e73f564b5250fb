//! Finds a table's keys in the reply to a read.

use crate::transaction::Described;
use atone_proxy_io::{
    net::Recorded,
    wire::mysql::result_rows::{BINARY_COLLATION, ResultColumn, ResultSet, RowFormat, result_sets},
};
use atone_proxy_txn::isolation::returned::{KeyColumn, Returned};
use atone_proxy_txn::read_dependencies::any_table;
use atone_undo_log::table::{ColumnKind, Datum, Table};

/// The tables from which a reply has columns.
pub(crate) fn described(reply: Recorded<'_>, capabilities: u32) -> Described {
    let Some(sets) = result_sets(reply.bytes(), capabilities).filter(|_| reply.is_whole()) else {
        return Described { schemas: Vec::new(), tables: any_table().to_vec() };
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
pub(crate) fn returned(reply: Recorded<'_>, capabilities: u32, format: RowFormat, table: &Table) -> Returned {
    let Some(sets) = result_sets(reply.bytes(), capabilities) else { return Returned::Unknown };
    let key_columns = |set: &ResultSet<'_>| {
        let mut columns = Vec::new();
        for (at, origin) in set.columns.iter().enumerate() {
            // A result that the server has sorted in a temporary table may lack the schema.
            let is_of_table = may_be(origin.table, &table.name)
                && (origin.schema.is_empty() || may_be(origin.schema, &table.schema));
            for part in table
                .key
                .parts
                .iter()
                .filter(|part| is_of_table && may_be(origin.name, &table.columns[part.column].name))
            {
                let value = |row: &&[u8]| match set.values(row, format)?.swap_remove(at) {
                    Some(value) => as_in_image(&value, origin, &table.columns[part.column].kind).map(Some),
                    None => Some(None),
                };
                columns.push(KeyColumn {
                    column: part.column,
                    values: set.rows.as_ref().and_then(|rows| rows.iter().map(value).collect()),
                });
            }
        }
        columns
    };
    Returned::Results(sets.iter().map(key_columns).collect())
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
