//! Gives the rows of one result set the column definitions of another.
//!
//! The proxy may run a client's read again in a rewritten form, such as with before images in place of some rows. The rewritten
//! read returns the same kind of values, but the server may describe a TINYINT as a BIGINT, or an ENUM as a string. Drivers
//! choose a class by that description, and binary rows are laid out by it.
//!
//! So the client gets the *original* definitions, from the reply to its own read, and the rows of the *answer* to the rewritten
//! one. The answer's columns are the *given* ones, and the original's are the *wanted* ones.
//!
//! A *frame* is a packet with its header, whose last byte is the sequence id. The *head* of a reply is the frames before its
//! first row: the column count, the definitions, and perhaps an EOF.

use super::{
    packet::{self, HEADER, MAX_PAYLOAD, put_lenenc},
    result_rows::{ResultColumn, ResultSet, RowFormat, head_of, result_sets, whole_frames},
};

// The protocol's codes of column types.
const FLOAT: u8 = 0x04;
const DOUBLE: u8 = 0x05;
const TIMESTAMP: u8 = 0x07;
const DATETIME: u8 = 0x0c;
const BIT: u8 = 0x10;
const JSON: u8 = 0xf5;
const DECIMAL: u8 = 0xf6;
/// A text row has this byte for NULL.
const NULL: u8 = 0xfb;
/// The bitmap of a binary row leaves this many bits unused.
const UNUSED_BITS: usize = 2;

/// Converts the frames of one result set, as they arrive.
pub struct Retyper {
    /// The frames before the first row of the original reply, with the definitions that the client gets. See [`head_of`].
    original: Vec<u8>,
    /// The frames before the first row of the answer, once they have arrived.
    answer: Option<Vec<u8>>,
    has_sent_head: bool,
    format: RowFormat,
    capabilities: u32,
}

impl Retyper {
    pub fn new(original: Vec<u8>, format: RowFormat, capabilities: u32) -> Self {
        Self { original, answer: None, has_sent_head: false, format, capabilities }
    }

    /// Removes the complete frames from `arrived`, the next bytes of the answer, and returns them converted. The caller must
    /// leave out the packet that ends the reply, since it is no row. Each frame keeps its sequence id. `None` if a value of one
    /// type cannot be written exactly in the other, or if a row needs several frames.
    pub fn convert(&mut self, arrived: &mut Vec<u8>) -> Option<Vec<u8>> {
        let mut converted = Vec::new();
        if self.answer.is_none() {
            let Some(length) = head_of(arrived, self.capabilities).map(<[u8]>::len) else {
                return Some(converted);
            };
            self.answer = Some(arrived.drain(..length).collect());
        } else if arrived.is_empty() {
            return Some(converted);
        }

        // Each head must describe exactly one result set. Compare their columns, and send the original definitions once.
        let answer = self.answer.as_ref()?;
        let [wanted] = <[_; 1]>::try_from(result_sets(&self.original, self.capabilities)?).ok()?;
        let [given] = <[_; 1]>::try_from(result_sets(answer, self.capabilities)?).ok()?;
        let count = wanted.columns.len();
        if count != given.columns.len()
            || !wanted.columns.iter().zip(&given.columns).all(|(to, from)| is_convertible(from, to))
        {
            return None;
        }

        // The count and the definitions come from the original. The EOF after them, if there is one, comes from the answer.
        if !self.has_sent_head {
            self.has_sent_head = true;
            converted.extend(
                whole_frames(&self.original)
                    .take(count + 1)
                    .chain(whole_frames(answer).skip(count + 1))
                    .flatten(),
            );
        }

        // Convert the rows that have arrived completely.
        let mut length = 0;
        for frame in whole_frames(arrived) {
            let row = &frame[HEADER..];
            if row.len() >= MAX_PAYLOAD {
                return None;
            }
            let payload = converted_row(&given, row, &wanted.columns, self.format)?;
            if payload.len() >= MAX_PAYLOAD {
                return None;
            }
            let sequence_id = frame[HEADER - 1];
            let (frames, _) = packet::frames(&payload, sequence_id);
            converted.extend(frames);
            length += frame.len();
        }
        arrived.drain(..length);
        Some(converted)
    }
}

/// Whether the values of the column `from` can be written in the type of `to`.
fn is_convertible(from: &ResultColumn<'_>, to: &ResultColumn<'_>) -> bool {
    let is_whole_number = |column: &ResultColumn<'_>| {
        column.integer_size().is_some() || column.kind == DECIMAL && column.decimals == 0
    };
    // VARCHAR, ENUM, SET, the BLOBs, the strings and GEOMETRY.
    let is_string = |column: &ResultColumn<'_>| matches!(column.kind, 0x0f | JSON | 0xf7..=0xff);
    let is_moment = |column: &ResultColumn<'_>| matches!(column.kind, TIMESTAMP | DATETIME);
    if is_whole_number(from) {
        // A text row has the leading zeros of ZEROFILL, and the conversion neither adds nor removes them.
        (is_whole_number(to) || to.kind == BIT) && from.is_zero_filled() == to.is_zero_filled()
    } else if is_string(from) {
        // The collations must be equal, except for JSON. A JSON column is described as binary, and always has UTF-8. A JSON
        // expression has the character set of the session, which must then be utf8mb4. These are the ids of its collations.
        let is_utf8mb4 = matches!(from.collation, 45 | 46 | 224..=247 | 255..=323);
        is_string(to) && (from.collation == to.collation || to.kind == JSON && is_utf8mb4)
    } else {
        (from.kind == to.kind || is_moment(from) && is_moment(to)) && from.decimals == to.decimals
    }
}

/// The payload of a row of `given`, written for the `wanted` columns. `None` if it is malformed.
fn converted_row(
    given: &ResultSet<'_>,
    row: &[u8],
    wanted: &[ResultColumn<'_>],
    format: RowFormat,
) -> Option<Vec<u8>> {
    // A binary row keeps its header byte and its bitmap of NULLs.
    let is_binary = format == RowFormat::Binary;
    let mut payload =
        row.get(..if is_binary { 1 + (wanted.len() + UNUSED_BITS).div_ceil(8) } else { 0 })?.to_vec();
    for ((value, from), to) in given.values(row, format)?.into_iter().zip(&given.columns).zip(wanted) {
        let Some(value) = value else {
            if !is_binary {
                payload.push(NULL);
            }
            continue;
        };

        // `values` gives an integer as its digits, even in a binary row.
        let number = || std::str::from_utf8(&value).ok()?.parse::<i128>().ok();
        let mut put_string = |bytes: &[u8]| {
            put_lenenc(&mut payload, bytes.len() as u64);
            payload.extend(bytes);
        };
        match to.integer_size().filter(|_| is_binary) {
            // A binary integer has the size of its type.
            Some(size) => payload.extend(&number()?.to_le_bytes()[..size]),
            // A BIT value is a string of big-endian bytes. The length of its column counts bits.
            None if to.kind == BIT && from.kind != BIT => {
                let size = usize::try_from(to.length.div_ceil(8)).ok()?;
                put_string(number()?.to_be_bytes().rchunks(size.max(1)).next()?);
            }
            // A binary float has no length prefix. All remaining values have one.
            None if is_binary && matches!(to.kind, FLOAT | DOUBLE) => payload.extend(&*value),
            None => put_string(&value),
        }
    }
    Some(payload)
}
