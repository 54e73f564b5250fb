//! Takes the last columns out of a result set, so that the rest is what the server would have sent without them.
//!
//! The proxy adds columns to a client's locking read, to get the row's image in the same query. The client must not see them.
//!
//! A *frame* is one MySQL packet with its header. In a row, `lenenc` is the protocol's length-encoded form of a number or string.

use super::packet::{HEADER, MAX_PAYLOAD, PayloadReader, header, put_lenenc};
use atone_sql::table::Datum;

/// A text row has this byte for NULL.
const NULL: u8 = 0xfb;
/// The NULL bitmap of a binary row leaves its first bits unused. So column 0 has bit 2, and column 6 has bit 0 of the
/// second byte.
const UNUSED_BITS: usize = 2;

/// A result set in two parts.
#[derive(Debug, PartialEq, Eq)]
pub struct Split {
    /// The frames with the first columns only.
    pub frames: Vec<u8>,
    /// The values of the added columns, for each row. `None` is NULL.
    pub added: Vec<Vec<Option<Datum>>>,
    /// The sequence id of the packet after `frames`.
    pub next_sequence: u8,
}

/// Splits a result set into the client's frames and the values of its last `count` columns, which must be strings. `frames` are
/// the result set without its final packet. `is_binary` says that it answers the execution of a prepared statement.
/// `deprecate_eof` says that no EOF packet follows the column definitions. Returns `None` if the frames are not such a result
/// set.
pub fn split_off_columns(frames: &[u8], count: usize, is_binary: bool, deprecate_eof: bool) -> Option<Split> {
    let (_, next_sequence) = header(frames)?;
    let mut split = Split { frames: Vec::with_capacity(frames.len()), added: Vec::new(), next_sequence };
    let mut rest = frames;

    // The number of columns.
    let mut first = PayloadReader(next_payload(&mut rest)?);
    let total = usize::try_from(first.lenenc()?).ok()?;
    if !first.0.is_empty() {
        return None;
    }
    let kept = total.checked_sub(count)?;
    split.push(|payload| put_lenenc(payload, kept as u64));

    // Their definitions. Only a binary row needs the types. The type is the sixth byte from the end of a definition.
    let mut types = Vec::new();
    for column in 0..total {
        let definition = next_payload(&mut rest)?;
        if is_binary {
            types.push(*definition.get(definition.len().checked_sub(6)?)?);
        }
        if column < kept {
            split.push(|payload| payload.extend_from_slice(definition));
        }
    }
    if !deprecate_eof {
        let eof = next_payload(&mut rest)?;
        split.push(|payload| payload.extend_from_slice(eof));
    }

    // The rows.
    while !rest.is_empty() {
        let row = next_payload(&mut rest)?;
        if is_binary { split.binary_row(row, &types, kept)? } else { split.text_row(row, total, kept)? }
    }
    Some(split)
}

/// Takes the first frame off `frames`. `None` if its payload continues in the next one.
fn next_payload<'a>(frames: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, _) = header(frames).filter(|(length, _)| *length < MAX_PAYLOAD)?;
    let (frame, rest) = frames.split_at_checked(HEADER + length)?;
    *frames = rest;
    Some(&frame[HEADER..])
}

impl Split {
    /// Appends a frame, whose payload `write` appends.
    fn push(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.frames.len();
        self.frames.extend([0, 0, 0, self.next_sequence]);
        write(&mut self.frames);
        let length = (self.frames.len() - start - HEADER) as u32;
        self.frames[start..start + 3].copy_from_slice(&length.to_le_bytes()[..3]);
        self.next_sequence = self.next_sequence.wrapping_add(1);
    }

    /// Appends the first `kept` of a text row's `total` values to the frames, and the others to `added`. `None` if it
    /// is malformed.
    fn text_row(&mut self, row: &[u8], total: usize, kept: usize) -> Option<()> {
        let mut reader = PayloadReader(row);
        for _ in 0..kept {
            text_value(&mut reader)?;
        }
        self.push(|payload| payload.extend_from_slice(&row[..row.len() - reader.0.len()]));
        let mut added = Vec::with_capacity(total - kept);
        for _ in kept..total {
            added.push(text_value(&mut reader)?.map(Datum::from));
        }
        self.added.push(added);
        Some(())
    }

    /// Like `text_row`, for a binary row. That has a zero byte, a bitmap of its NULLs, and then the values that are not NULL.
    fn binary_row(&mut self, row: &[u8], types: &[u8], kept: usize) -> Option<()> {
        let bitmap_length = |columns: usize| (columns + UNUSED_BITS).div_ceil(8);
        let (bitmap, values) = row.get(1..)?.split_at_checked(bitmap_length(types.len()))?;
        let is_null =
            |column: usize| bitmap[(column + UNUSED_BITS) / 8] >> ((column + UNUSED_BITS) % 8) & 1 == 1;

        // Skip the client's values, to find where the added ones begin.
        let mut reader = PayloadReader(values);
        for column in (0..kept).filter(|column| !is_null(*column)) {
            match fixed_length(types[column]) {
                Some(length) => reader.take(length)?,
                None => reader.lenenc_bytes()?,
            };
        }
        self.push(|payload| {
            payload.push(0);
            payload.extend_from_slice(&bitmap[..bitmap_length(kept)]);
            // The last byte may have bits of the added columns.
            let used_bits = (kept + UNUSED_BITS) % 8;
            if let Some(last) = payload.last_mut().filter(|_| used_bits > 0) {
                *last &= (1 << used_bits) - 1;
            }
            payload.extend_from_slice(&values[..values.len() - reader.0.len()]);
        });

        let mut added = Vec::with_capacity(types.len() - kept);
        for (column, kind) in types.iter().enumerate().skip(kept) {
            if is_null(column) {
                added.push(None);
            } else if is_string(*kind) {
                added.push(Some(reader.lenenc_bytes()?.into()));
            } else {
                return None;
            }
        }
        self.added.push(added);
        Some(())
    }
}

/// Whether a column definition has a string type. A definition's last six bytes are the type, two of flags, the decimals and two
/// unused ones.
pub fn defines_string(definition: &[u8]) -> bool {
    definition.last_chunk::<6>().is_some_and(|end| is_string(end[0]))
}

/// The values of a binary row whose columns are all strings.
pub fn strings_of_binary_row(row: &[u8], columns: usize) -> Option<Vec<Option<Datum>>> {
    let (bitmap, values) = row.get(1..)?.split_at_checked((columns + UNUSED_BITS).div_ceil(8))?;
    let mut reader = PayloadReader(values);
    let value = |bit: usize| match bitmap[bit / 8] >> (bit % 8) & 1 {
        1 => Some(None),
        _ => reader.lenenc_bytes().map(|bytes| Some(bytes.into())),
    };
    (UNUSED_BITS..UNUSED_BITS + columns).map(value).collect()
}

/// Reads one value of a text row. The inner `None` is NULL.
fn text_value<'a>(reader: &mut PayloadReader<'a>) -> Option<Option<&'a [u8]>> {
    if reader.0.first() == Some(&NULL) {
        reader.byte()?;
        return Some(None);
    }
    reader.lenenc_bytes().map(Some)
}

/// The length of a binary value of this type, unless a length precedes the value.
fn fixed_length(kind: u8) -> Option<usize> {
    match kind {
        // TINY.
        0x01 => Some(1),
        // SHORT, YEAR.
        0x02 | 0x0d => Some(2),
        // LONG, FLOAT, INT24.
        0x03 | 0x04 | 0x09 => Some(4),
        // DOUBLE, LONGLONG.
        0x05 | 0x08 => Some(8),
        _ => None,
    }
}

/// Whether a value of this type has the same bytes in a binary row as in a text row: VARCHAR, the BLOBs, the strings, GEOMETRY.
fn is_string(kind: u8) -> bool {
    matches!(kind, 0x0f | 0xf9..=0xff)
}
