//! Finds a table's keys in the reply to a read.

use atone_proxy_backend::Entry;
use atone_proxy_io::wire::postgres::{result_rows::ResultColumn, row};
use atone_proxy_txn::isolation::returned::{ColumnValues, ResultSet};
use atone_undo_log::{
    decode_hex,
    table::{ColumnKind, Datum},
};

// The OIDs of the types that keys usually have.
const INT8: u32 = 20;
const INT2: u32 = 21;
const INT4: u32 = 23;
const TEXT: u32 = 25;
const JSON: u32 = 114;
const JSONB: u32 = 3802;
const BPCHAR: u32 = 1042;
const VARCHAR: u32 = 1043;
const UUID: u32 = 2950;

/// One result.
pub(crate) struct Rows<'a> {
    pub columns: &'a [ResultColumn],
    /// The body of each DataRow. `None` if they are not all known.
    pub bodies: Option<&'a [&'a [u8]]>,
    pub is_utf8: bool,
}

impl Rows<'_> {
    fn values(&self, position: usize, convert: impl Fn(&[u8]) -> Option<Datum>) -> Option<ColumnValues> {
        // Rows of another width belong to another statement of the batch.
        let value = |body: &&[u8]| match row(body)
            .filter(|values| values.len() == self.width())
            .and_then(|values| values[position])
        {
            Some(value) => convert(value).map(Some),
            None => Some(None),
        };
        self.bodies?.iter().map(value).collect()
    }
}

impl ResultSet for Rows<'_> {
    fn width(&self) -> usize {
        self.columns.len()
    }

    fn is_from(&self, position: usize, entry: &Entry, column: usize) -> bool {
        let origin = &self.columns[position];
        entry.as_postgres().layout.as_ref().is_some_and(|layout| {
            origin.table == layout.oid
                && layout
                    .fields
                    .iter()
                    .any(|field| field.number == origin.number && field.column == Some(column))
        })
    }

    fn stored_values(&self, position: usize, kind: &ColumnKind) -> Option<ColumnValues> {
        let origin = &self.columns[position];
        // A UNION or USING may have converted a value that is not straight from its table.
        let is_stored_type = match origin.kind {
            INT2 => kind.is_postgres_type(&["int2"]),
            INT4 => kind.is_postgres_type(&["int4"]),
            INT8 => kind.is_postgres_type(&["int8"]),
            UUID => kind.is_postgres_type(&["uuid"]),
            TEXT | VARCHAR => kind.is_postgres_type(&["text", "varchar"]),
            _ => false,
        };
        self.values(position, |value| as_in_image(value, origin, self.is_utf8))
            .filter(|_| is_stored_type || origin.table != 0)
    }

    fn texts(&self, position: usize) -> Option<ColumnValues> {
        let origin = &self.columns[position];
        // In some other encodings, the second byte of a character may look like a letter.
        let text = |value: &[u8]| (self.is_utf8 || value.is_ascii()).then(|| value.into());
        match origin.kind {
            INT2 | INT4 | INT8 if origin.format == 1 => {
                let integer = ColumnKind::Postgres("pg_catalog.int8".into());
                self.values(position, |value| Some(integer.text_of_key(value)?.as_bytes().into()))
            }
            TEXT | BPCHAR | VARCHAR | JSON | JSONB => self.values(position, text),
            _ => self.values(position, text).filter(|_| origin.format == 0),
        }
    }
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
