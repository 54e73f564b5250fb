//! Multi-statement queries that contain writes. Each statement runs separately, and the results are merged as
//! the server would send them.

use super::{
    Command, Connection, End, ServerConnection, diagnostics::buffer_reply, statement::parts::sole_statement,
};
use crate::wire::mysql::{
    capability::MORE_RESULTS,
    command, packet,
    packet::{HEADER, MAX_PAYLOAD, Reader},
    reply::{Expect, OkPacket},
};
use atone_undo_log::mysql::sql::SqlMode;
use bytes::Bytes;

/// ER_PARSE_ERROR.
pub const SYNTAX: u16 = 1064;

/// Sends the reply to the first statement of `rest`. Returns the next sequence id, or None after an error.
pub async fn send_part(
    conn: &mut Connection,
    reply: Vec<u8>,
    rest: &[u8],
    number: u8,
    more: bool,
) -> Result<Option<u8>, End> {
    let mut merged = MergedResults { reply: Vec::new(), number, error: None };
    merged.add(&reply, more, conn.server.deprecates_eof()).ok_or(End::Done)?;
    if merged.error == Some(SYNTAX) {
        // The server's message quotes the text after the error, up to the end of the query.
        let error = syntax_error(&mut conn.server, rest).await?.unwrap_or(reply);
        merged = MergedResults { reply: Vec::new(), number, error: Some(SYNTAX) };
        merged.add(&error, false, conn.server.deprecates_eof()).ok_or(End::Done)?;
    }
    conn.client.write(&merged.reply).await?;
    Ok(merged.error.is_none().then_some(merged.number))
}

/// The server's error for a text, found by preparing it without running it.
pub async fn syntax_error(server: &mut ServerConnection, text: &[u8]) -> Result<Option<Vec<u8>>, End> {
    let prepare = [&[command::STMT_PREPARE], text].concat();
    server.packets.write(&packet::frames(&prepare, 0).0).await?;
    let result = buffer_reply(server, Expect::Prepared).await?;
    if result.get(HEADER) == Some(&0xff) {
        return Ok(Some(result));
    }
    if let Some(number) = result.get(HEADER + 1..HEADER + 5) {
        let close = [&[command::STMT_CLOSE], number].concat();
        server.packets.write(&packet::frames(&close, 0).0).await?;
    }
    Ok(None)
}

/// The error number, if a reply is an error.
pub fn code_of(result: &[u8]) -> Option<u16> {
    let error = result.get(HEADER..)?.strip_prefix(&[0xff])?;
    error.first_chunk().map(|code| u16::from_le_bytes(*code))
}

/// Replies renumbered into one sequence.
struct MergedResults {
    reply: Vec<u8>,
    number: u8,
    error: Option<u16>,
}

impl MergedResults {
    /// Appends one statement's reply. `more`: another result follows.
    fn add(&mut self, result: &[u8], more: bool, deprecate_eof: bool) -> Option<()> {
        let mut rest = result;
        // A result set is column definitions, an optional EOF, then rows.
        let (mut definitions, mut rows, mut continued) = (0_u64, false, false);
        while !rest.is_empty() {
            let (length, _) = packet::header(rest)?;
            let (frame, behind) = rest.split_at_checked(HEADER + length)?;
            let mut frame = frame.to_vec();
            frame[HEADER - 1] = self.number;
            self.number = self.number.wrapping_add(1);
            rest = behind;
            let body = &frame[HEADER..];
            let (part, tag) = (continued, body.first().copied());
            continued = length == MAX_PAYLOAD;
            let status_at = match tag {
                _ if part => None,
                Some(0xff) if definitions == 0 || rows => {
                    self.error = body.get(1..3).map(|c| u16::from_le_bytes([c[0], c[1]]));
                    None
                }
                _ if definitions > 1 => {
                    definitions -= 1;
                    None
                }
                _ if definitions == 1 => {
                    (definitions, rows) = (0, true);
                    (!deprecate_eof).then_some(3)
                }
                Some(0xfe) if rows && (length < 9 || deprecate_eof && length < MAX_PAYLOAD) => {
                    rows = false;
                    if deprecate_eof { Some(OkPacket::read(body)?.status_at) } else { Some(3) }
                }
                _ if rows => None,
                Some(0x00) => Some(OkPacket::read(body)?.status_at),
                _ => {
                    // The EOF after the definitions is one more frame.
                    definitions = Reader(body).lenenc()? + u64::from(!deprecate_eof);
                    None
                }
            };
            if let (Some(at), true) = (status_at, more) {
                let status = frame.get_mut(HEADER + at..HEADER + at + 2)?;
                let reply = u16::from_le_bytes([status[0], status[1]]) | MORE_RESULTS;
                status.copy_from_slice(&reply.to_le_bytes());
            }
            self.reply.extend(frame);
        }
        Some(())
    }
}

/// Strips a trailing semicolon or comment, which would make the server send two results.
pub fn trimmed(text: &Bytes, command: Command, mode: SqlMode) -> (Bytes, Command) {
    let sole = if command.code() == command::QUERY { sole_statement(text, mode) } else { text.clone() };
    if sole.len() == text.len() {
        return (sole, command);
    }
    let payload = [&command.payload[..command.payload.len() - text.len()], &sole].concat();
    (sole, Command::new(payload))
}
