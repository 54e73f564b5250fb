//! Decodes the result sets in a reply: which table column each value comes from, and the values themselves.
//!
//! A result set is the number of its columns, their definitions, an EOF unless the client has negotiated `DEPRECATE_EOF`, and the
//! rows up to a final EOF or ERR. A payload's first byte is 0x00 for an OK, 0xfe for an EOF, 0xff for an ERR, and 0xfb for a
//! request for a file. In a text row, 0xfb is NULL.
//!
//! A *frame* is one packet of MySQL's protocol: a header of `HEADER` bytes with the length, and then the *payload*. `lenenc`
//! reads a length-encoded integer, and `lenenc_bytes` a string that follows such a length. `capabilities` are the flags that the
//! connection has negotiated.

use super::{
    capability::{CURSOR_EXISTS, DEPRECATE_EOF},
    packet::{HEADER, PayloadReader, header},
    reply::OkPacket,
};
use std::borrow::Cow;

/// The flag of an unsigned column.
const UNSIGNED: u64 = 0x20;
/// The flag of a column whose numbers are shown with leading zeros.
const ZEROFILL: u64 = 0x40;

/// How a command's rows are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowFormat {
    Text,
    /// As for a prepared statement.
    Binary,
}

/// A column definition. The names are those of the table, not the statement's aliases, and are empty for a computed value.
#[derive(Debug)]
pub struct ResultColumn<'a> {
    pub schema: &'a [u8],
    pub table: &'a [u8],
    pub name: &'a [u8],
    pub collation: u64,
    /// The maximum length of its values.
    pub(super) length: u64,
    /// The protocol's code for its type.
    pub(super) kind: u8,
    flags: u64,
    pub(super) decimals: u8,
}

/// One result set.
#[derive(Debug)]
pub struct ResultSet<'a> {
    pub columns: Vec<ResultColumn<'a>>,
    /// The payload of each row. `None` if the bytes end early, or a cursor has the rows.
    pub rows: Option<Vec<&'a [u8]>>,
}

/// The frames at the start of these bytes that have arrived completely.
pub fn whole_frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || bytes.split_off(..HEADER + header(bytes)?.0))
}

/// The frames before the first row of a reply. `None` if it does not begin with a result set, or if they are incomplete.
pub fn head_of(reply: &[u8], capabilities: u32) -> Option<&[u8]> {
    let first = &whole_frames(reply).next()?[HEADER..];
    let columns =
        PayloadReader(first).lenenc().filter(|_| !matches!(first.first(), Some(0x00 | 0xfb | 0xff)))?;

    // One frame for each definition, one for the count, and perhaps an EOF.
    let frames = usize::try_from(columns).ok()? + 1 + usize::from(capabilities & DEPRECATE_EOF == 0);
    let lengths = Vec::from_iter(whole_frames(reply).take(frames).map(<[u8]>::len));
    (lengths.len() == frames).then(|| &reply[..lengths.iter().sum()])
}

/// The tables whose columns have values in the first row of a reply, each by its schema and name.
pub fn tables_of_first_row(
    reply: &[u8],
    capabilities: u32,
    format: RowFormat,
) -> Option<Vec<(&[u8], &[u8])>> {
    let head = head_of(reply, capabilities)?;
    let set = result_sets(head, capabilities)?.pop()?;
    let row = &whole_frames(&reply[head.len()..]).next()?[HEADER..];
    if matches!(row.first()?, 0xfe | 0xff) {
        return None;
    }
    let filled = set.columns.iter().zip(set.values(row, format)?).filter(|(_, value)| value.is_some());
    Some(filled.map(|(column, _)| (column.schema, column.table)).collect())
}

/// The result sets in a reply, or in its start. An OK or ERR between them is skipped. `None` if the column definitions of one are
/// incomplete or malformed.
pub fn result_sets(mut bytes: &[u8], capabilities: u32) -> Option<Vec<ResultSet<'_>>> {
    let mut payloads = std::iter::from_fn(|| bytes.split_off(..HEADER + header(bytes)?.0)?.get(HEADER..));
    let mut sets = Vec::new();
    while let Some(first) = payloads.next() {
        if matches!(first.first()?, 0x00 | 0xff) {
            continue;
        }
        let count = PayloadReader(first).lenenc()?;
        let columns = (0..count).map(|_| ResultColumn::read(payloads.next()?)).collect::<Option<_>>()?;
        sets.push(ResultSet { columns, rows: rows(&mut payloads, capabilities) });
    }
    Some(sets)
}

/// Reads from the end of the column definitions to the end of their result set. Returns the payloads of the rows, or `None` if
/// the bytes end early or the server has kept the rows in a cursor.
fn rows<'a>(payloads: &mut impl Iterator<Item = &'a [u8]>, capabilities: u32) -> Option<Vec<&'a [u8]>> {
    let has_eof = capabilities & DEPRECATE_EOF == 0;
    if has_eof {
        payloads.next()?;
    }
    let mut rows = Vec::new();
    loop {
        let payload = payloads.next()?;
        match payload.first()? {
            0xfe if !has_eof && OkPacket::read(payload)?.status & CURSOR_EXISTS != 0 => return None,
            0xfe | 0xff => return Some(rows),
            _ => rows.push(payload),
        }
    }
}

impl<'a> ResultColumn<'a> {
    fn read(payload: &'a [u8]) -> Option<Self> {
        let mut reader = PayloadReader(payload);
        let [_catalog, schema, _table_alias, table, _alias, name] =
            std::array::from_fn(|_| reader.lenenc_bytes());
        // The fields of fixed length come last.
        let mut fixed = PayloadReader(reader.0.last_chunk::<12>()?);
        let collation = fixed.number(2)?;

        Some(Self {
            schema: schema?,
            table: table?,
            name: name?,
            collation,
            length: fixed.number(4)?,
            kind: fixed.byte()?,
            flags: fixed.number(2)?,
            decimals: fixed.byte()?,
        })
    }

    pub fn is_zero_filled(&self) -> bool {
        self.flags & ZEROFILL != 0
    }

    /// The size of its values in a binary row, if they are integers.
    pub fn integer_size(&self) -> Option<usize> {
        // TINY, then SHORT and YEAR, LONG and INT24, and LONGLONG.
        match self.kind {
            0x01 => Some(1),
            0x02 | 0x0d => Some(2),
            0x03 | 0x09 => Some(4),
            0x08 => Some(8),
            _ => None,
        }
    }

    /// Reads a value of a binary row. An integer becomes its digits.
    fn binary_value<'r>(&self, reader: &mut PayloadReader<'r>) -> Option<Cow<'r, [u8]>> {
        const FLOAT: u8 = 0x04;
        const DOUBLE: u8 = 0x05;
        let Some(size) = self.integer_size() else {
            return match self.kind {
                FLOAT => reader.take(4),
                DOUBLE => reader.take(8),
                _ => reader.lenenc_bytes(),
            }
            .map(Cow::Borrowed);
        };
        let number = reader.number(size)?;

        // For a signed column, the two shifts extend the sign to 64 bits.
        let unused_bits = 64 - 8 * size;
        let digits = if self.flags & UNSIGNED == 0 {
            ((number << unused_bits).cast_signed() >> unused_bits).to_string()
        } else {
            number.to_string()
        };
        Some(digits.into_bytes().into())
    }
}

impl ResultSet<'_> {
    /// The values of a row, with `None` for each NULL. The whole result is `None` if the row is malformed.
    pub fn values<'r>(&self, row: &'r [u8], format: RowFormat) -> Option<Vec<Option<Cow<'r, [u8]>>>> {
        let mut reader = PayloadReader(row);
        // A binary row has a header byte, and a bitmap of NULLs whose first two bits are unused.
        let nulls = match format {
            RowFormat::Text => &[],
            RowFormat::Binary => &reader.take(1 + (self.columns.len() + 2).div_ceil(8))?[1..],
        };
        let value = |(bit, column): (usize, &ResultColumn<'_>)| match format {
            RowFormat::Text if reader.0.first() == Some(&0xfb) => reader.byte().map(|_| None),
            RowFormat::Text => Some(Some(reader.lenenc_bytes()?.into())),
            RowFormat::Binary if nulls[bit / 8] & (1 << (bit % 8)) != 0 => Some(None),
            RowFormat::Binary => column.binary_value(&mut reader).map(Some),
        };

        // The first column has bit 2 of the bitmap.
        (2..).zip(&self.columns).map(value).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{super::packet::frames, *};

    const ID: &[u8] = b"\x03def\x01s\x01a\x01t\x01x\x02id\x0c\x3f\0\x0b\0\0\0\x03\0\0\0\0\0";

    fn reply(row: &[u8], status: u8) -> Vec<u8> {
        [b"\x02", ID, ID, row, &[0xfe, 0, 0, status, 0, 0, 0]]
            .iter()
            .flat_map(|payload| frames(payload, 0).0)
            .collect()
    }

    #[test]
    fn both_formats_give_an_integer_as_digits() {
        for (format, row) in
            [(RowFormat::Text, &b"\xfb\x02-2"[..]), (RowFormat::Binary, b"\0\x04\xfe\xff\xff\xff")]
        {
            let reply = reply(row, 0);
            let set = result_sets(&reply, DEPRECATE_EOF).unwrap().remove(0);
            assert_eq!([set.columns[0].table, set.columns[0].name], [&b"t"[..], b"id"]);
            assert_eq!(set.rows, Some(vec![row]));
            assert_eq!(set.values(row, format), Some(vec![None, Some(b"-2".into())]));
        }
    }

    #[test]
    fn a_cut_reply_and_a_cursor_have_unknown_rows() {
        let has_rows =
            |bytes: &[u8]| result_sets(bytes, DEPRECATE_EOF).iter().flatten().any(|set| set.rows.is_some());
        let whole = reply(b"\xfb\xfb", 0);
        assert!(has_rows(&whole) && !(0..whole.len()).any(|length| has_rows(&whole[..length])));
        assert!(!has_rows(&reply(b"\xfb\xfb", CURSOR_EXISTS as u8)));
    }
}
