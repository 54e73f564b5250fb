//! The results of the proxy's own queries: decoded into rows, or buffered as raw frames and edited in place.
//!
//! A raw result set consists of these frames, each with its sequence id in the last byte of its header:
//!
//! ```text
//! column count | one definition for each column | EOF, unless `deprecate_eof` | rows… | OK or EOF
//! ```
//!
//! So the first row is the frame with the index `columns + 1 + usize::from(!deprecate_eof)`. `deprecate_eof` says that the
//! connection has the capability CLIENT_DEPRECATE_EOF. The functions on raw results return `None` if they cannot parse one.

use crate::error::STOPPED;
use atone_proxy_branch::ServerError;
use atone_proxy_io::wire::mysql::{
    packet::{self, HEADER, PayloadReader},
    reply::{Expect, OkPacket, Outcome, Progress, Tracker},
};
use atone_sql::table::Datum;
use bytes::Bytes;

/// A row in the text protocol.
pub(crate) type TextRow = Vec<Option<Datum>>;

/// The result of one query.
#[derive(Debug)]
pub(crate) enum QueryResult {
    /// The parsed OK packet, and its payload.
    Ok(OkPacket, Bytes),
    Rows(Vec<TextRow>),
    /// The rows exceeded a limit, and were discarded.
    TooMany,
    Error(ServerError),
}

impl QueryResult {
    pub(crate) fn error(&self) -> Option<&ServerError> {
        if let Self::Error(error) = self { Some(error) } else { None }
    }

    /// Whether the query was killed or timed out.
    pub(crate) fn was_stopped(&self) -> bool {
        self.error().is_some_and(|error| STOPPED.contains(&error.code))
    }

    /// The first row, or an empty one.
    pub(crate) fn first_row(&self) -> &[Option<Datum>] {
        if let Self::Rows(rows) = self { rows.first().map_or(&[], Vec::as_slice) } else { &[] }
    }

    /// A column of the first row.
    pub(crate) fn text(&self, column: usize) -> Option<String> {
        Some(String::from_utf8_lossy(self.first_row().get(column)?.as_deref()?).into_owned())
    }

    /// The first column of the first row.
    pub(crate) fn number<N: std::str::FromStr>(&self) -> Option<N> {
        self.text(0)?.parse().ok()
    }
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
    let columns = PayloadReader(frames.first()?.get(HEADER..)?).lenenc()?;
    Some((usize::try_from(columns).ok()?, frames))
}

/// The payload of a reply's last frame.
pub(crate) fn last_payload(mut reply: &[u8]) -> &[u8] {
    let mut last = &[][..];
    while let Some((frame, more)) =
        packet::header(reply).and_then(|(length, _)| reply.split_at_checked(HEADER + length))
    {
        last = &frame[HEADER..];
        reply = more;
    }
    last
}

/// Replaces values in a one-row result. `values` has the index and the new value of each column to replace. `binary` says that
/// the row is in the binary protocol.
pub(crate) fn with_values(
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
                        *row.get_mut(*at)? = Some(value.to_string().into());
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

/// Replaces columns in a binary row of 8-byte integers. `None` if its length shows that it has other columns, or a NULL.
fn numbers_row(row: &[u8], columns: usize, values: &[(usize, i64)]) -> Option<Vec<u8>> {
    // The values follow a header byte and the NULL bitmap. That has a bit for each column and two unused ones, and is rounded up
    // to whole bytes: `(columns + 2 + 7) / 8`.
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
pub(crate) fn rows_in(result: &[u8], deprecate_eof: bool) -> Option<i64> {
    let (columns, frames) = frames_of(result)?;

    // The other frames are the column count, the column definitions, an EOF in the old protocol, and the end.
    i64::try_from(frames.len()).ok()?.checked_sub_unsigned(columns as u64 + 2 + u64::from(!deprecate_eof))
}

/// The integer in a result of one row and one column.
pub(crate) fn count_in(result: &[u8], deprecate_eof: bool) -> Option<i64> {
    let (columns, frames) = frames_of(result)?;
    let frame = frames.get(columns + 1 + usize::from(!deprecate_eof))?;
    let row = text_row(&frame[HEADER..], columns)?;
    std::str::from_utf8(row.first()?.as_deref()?).ok()?.parse().ok()
}

/// A result truncated to `max_rows` rows.
pub(crate) fn first_rows(result: &[u8], max_rows: usize, deprecate_eof: bool) -> Option<Vec<u8>> {
    let (columns, mut frames) = frames_of(result)?;
    let end = frames.pop()?;
    frames.truncate(columns + 1 + usize::from(!deprecate_eof) + max_rows);

    // The final frame gets the sequence id that follows the last row that is kept.
    let number = frames.last()?[HEADER - 1].wrapping_add(1);
    let mut reply = frames.concat();
    reply.extend(packet::frames(&end[HEADER..], number).0);
    Some(reply)
}

/// Splits a text row into its columns. The byte 0xfb stands for NULL.
pub(crate) fn text_row(payload: &[u8], columns: usize) -> Option<TextRow> {
    let mut reader = PayloadReader(payload);
    let mut row = Vec::with_capacity(columns);
    for _ in 0..columns {
        if reader.0.first() == Some(&0xfb) {
            reader.byte()?;
            row.push(None);
        } else {
            row.push(Some(reader.lenenc_bytes()?.into()));
        }
    }
    Some(row)
}

/// Reads the OK or EOF packet that ends a reply. `None` for an error.
pub(crate) fn end_packet(end: &[u8], deprecate_eof: bool) -> Option<OkPacket> {
    match *end {
        [0xff, ..] => None,
        // The old EOF packet has only the warning count and the status flags.
        [0xfe, a, b, c, d, ..] if !deprecate_eof => {
            let warnings = u16::from_le_bytes([a, b]);
            let status = u16::from_le_bytes([c, d]);
            Some(OkPacket {
                affected: 0,
                last_insert_id: 0,
                status,
                status_at: 3,
                warnings,
                info: Vec::new(),
            })
        }
        _ => OkPacket::read(end),
    }
}

/// Applies `edit` to the status flags of each OK and EOF packet in a whole buffered reply to a query. The `Outcome` says how the
/// reply ends. `None` if it is malformed.
pub(crate) fn edit_statuses(
    reply: &mut [u8],
    capabilities: u32,
    edit: impl Fn(u16) -> u16,
) -> Option<Outcome> {
    edit_statuses_of(Expect::Results, reply, capabilities, edit)
}

/// Like [`edit_statuses`], for the reply to any command. `expect` says which form that reply has.
pub(crate) fn edit_statuses_of(
    expect: Expect,
    reply: &mut [u8],
    capabilities: u32,
    edit: impl Fn(u16) -> u16,
) -> Option<Outcome> {
    let mut tracker = Tracker::new(expect, capabilities);
    let progress = tracker.advance(reply);
    for at in tracker.statuses {
        let status = reply[at..].first_chunk_mut()?;
        *status = edit(u16::from_le_bytes(*status)).to_le_bytes();
    }
    (!matches!(progress, Progress::Malformed(_))).then_some(tracker.outcome)
}
