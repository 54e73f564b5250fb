//! Finds a table's keys in the reply to a read.

use atone_proxy_backend::Entry;
use atone_proxy_io::wire::postgres::{result_rows::ResultColumn, row};
use atone_proxy_txn::isolation::returned::KeyColumn;
use atone_undo_log::{decode_hex, table::Datum};

// The OIDs of the types that keys usually have.
const INT8: u32 = 20;
const INT2: u32 = 21;
const INT4: u32 = 23;
const TEXT: u32 = 25;
const BPCHAR: u32 = 1042;
const VARCHAR: u32 = 1043;
const UUID: u32 = 2950;

/// The columns of one result that come from a table's row key. `rows` is `None` if they are not all known.
pub(crate) fn key_columns(
    columns: &[ResultColumn],
    rows: Option<&[&[u8]]>,
    entry: &Entry,
    is_utf8: bool,
) -> Vec<KeyColumn> {
    // A table that cannot be captured has no undecided rows.
    let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Vec::new() };
    let key_column = |(at, origin): (usize, &ResultColumn)| {
        let column = layout
            .fields
            .iter()
            .find(|field| origin.table == layout.oid && field.number == origin.number)?
            .column?;
        if table.key.parts.iter().all(|part| part.column != column) {
            return None;
        }
        // Rows of another width belong to another statement of the batch.
        let value = |body: &&[u8]| match row(body)
            .filter(|values| values.len() == columns.len())
            .and_then(|values| values[at])
        {
            Some(value) => as_in_image(value, origin, is_utf8).map(Some),
            None => Some(None),
        };
        Some(KeyColumn { column, values: rows.and_then(|rows| rows.iter().map(value).collect()) })
    };
    columns.iter().enumerate().filter_map(key_column).collect()
}

/// The bytes that an image has for a returned value, which are its binary form. `None` if they cannot be told.
fn as_in_image(value: &[u8], origin: &ResultColumn, is_utf8: bool) -> Option<Datum> {
    let is_number = [INT2, INT4, INT8, UUID].contains(&origin.kind);
    if origin.format == 1 || [TEXT, BPCHAR, VARCHAR].contains(&origin.kind) {
        return (is_utf8 || is_number || value.is_ascii()).then(|| value.into());
    }
    let text = std::str::from_utf8(value).ok()?;
    Some(match origin.kind {
        INT2 => text.parse::<i16>().ok()?.to_be_bytes().into(),
        INT4 => text.parse::<i32>().ok()?.to_be_bytes().into(),
        INT8 => text.parse::<i64>().ok()?.to_be_bytes().into(),
        UUID => decode_hex(text.replace('-', ""))?.into(),
        _ => return None,
    })
}
