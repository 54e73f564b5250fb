//! Reads and edits small result sets that are buffered as raw frames.

use super::server::text_row;
use crate::wire::mysql::{
    packet,
    packet::{HEADER, Reader},
};

/// Visits each frame's payload. All frames must be small.
pub fn each_frame(bytes: &mut [u8], mut look: impl FnMut(&mut [u8]) -> Option<()>) -> Option<()> {
    let mut at = 0;
    while at < bytes.len() {
        let start = at + HEADER;
        let (length, _) = packet::header(&bytes[at..])?;
        look(bytes.get_mut(start..start + length)?)?;
        at = start + length;
    }
    Some(())
}

/// Splits a reply into its column count and its frames.
fn frames_of(result: &[u8]) -> Option<(usize, Vec<&[u8]>)> {
    let mut rest = result;
    let mut frames = Vec::new();
    while let Some((length, _)) = packet::header(rest) {
        let (frame, more) = rest.split_at_checked(HEADER + length)?;
        frames.push(frame);
        rest = more;
    }
    let columns = Reader(frames.first()?.get(HEADER..)?).lenenc()?;
    Some((usize::try_from(columns).ok()?, frames))
}

/// Replaces these columns in a one-row result.
pub fn with_values(
    result: &[u8],
    values: &[(usize, i64)],
    binary: bool,
    deprecate_eof: bool,
) -> Option<Vec<u8>> {
    let (columns, frames) = frames_of(result)?;
    let mut reply = Vec::with_capacity(result.len() + 16);
    for (number, frame) in frames.into_iter().enumerate() {
        if number == columns + 1 + usize::from(!deprecate_eof) {
            let row = match binary {
                true => numbers_row(&frame[HEADER..], columns, values)?,
                false => {
                    let mut row = text_row(&frame[HEADER..], columns)?;
                    for (at, value) in values {
                        *row.get_mut(*at)? = Some(value.to_string().into_bytes());
                    }
                    packet::text_row(&row)
                }
            };
            reply.extend(packet::frames(&row, frame[HEADER - 1]).0);
        } else {
            reply.extend(frame);
        }
    }
    Some(reply)
}

/// Replaces columns in a binary row of 8-byte integers.
fn numbers_row(row: &[u8], columns: usize, values: &[(usize, i64)]) -> Option<Vec<u8>> {
    let start = 1 + (columns + 9) / 8;
    let mut row = row.to_vec();
    if row.len() != start + 8 * columns {
        return None;
    }
    for (at, value) in values {
        row.get_mut(start + 8 * at..)?.first_chunk_mut::<8>()?.copy_from_slice(&value.to_le_bytes());
    }
    Some(row)
}

/// The number of rows in a result.
pub fn rows_in(result: &[u8], deprecate_eof: bool) -> Option<i64> {
    let (columns, frames) = frames_of(result)?;
    i64::try_from(frames.len()).ok()?.checked_sub_unsigned(columns as u64 + 2 + u64::from(!deprecate_eof))
}

/// The integer in a result of one row and one column.
pub fn count_in(result: &[u8], deprecate_eof: bool) -> Option<i64> {
    let (columns, frames) = frames_of(result)?;
    let frame = frames.get(columns + 1 + usize::from(!deprecate_eof))?;
    let row = text_row(&frame[HEADER..], columns)?;
    std::str::from_utf8(row.first()?.as_deref()?).ok()?.parse().ok()
}

/// A result truncated to `most` rows.
pub fn first_rows(result: &[u8], most: usize, deprecate_eof: bool) -> Option<Vec<u8>> {
    let (columns, mut frames) = frames_of(result)?;
    let end = frames.pop()?;
    frames.truncate(columns + 1 + usize::from(!deprecate_eof) + most);
    let number = frames.last()?[HEADER - 1].wrapping_add(1);
    let mut reply = frames.concat();
    reply.extend(packet::frames(&end[HEADER..], number).0);
    Some(reply)
}
