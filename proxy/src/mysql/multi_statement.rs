//! Multi-statement queries that contain writes. Each statement runs separately, and the results are merged as
//! the server would send them.

use super::{Command, End, Session, diagnostics::buffer_reply};
use crate::wire::mysql::{
    capability::{AUTOCOMMIT, DEPRECATE_EOF, IN_TRANS, IN_TRANS_READONLY, MORE_RESULTS},
    command,
    packet::{self, HEADER, MAX_PAYLOAD, Reader},
    reply::{Expect, OkPacket},
};
use atone_undo_log::{
    mysql::{
        analyze::split,
        sql::{SqlMode, is_unconditional, tokens},
    },
    token::Kind as TokenKind,
};
use bytes::Bytes;
use std::ops::Range;

/// The statements of one query.
pub struct Parts {
    /// Their byte ranges.
    pub ranges: Vec<Range<usize>>,
    /// A semicolon and a comment follow the last one. The server treats that as an empty statement.
    empty: bool,
}

/// Whether there is a semicolon before the end.
pub fn may_be_multi_statement(text: &[u8]) -> bool {
    text.strip_suffix(b";").unwrap_or(text).contains(&b';')
}

/// Splits a query, if the server definitely splits it at the same places.
pub fn parts(text: &[u8], mode: SqlMode) -> Option<Parts> {
    // The meaning of a version comment depends on the server.
    if !is_unconditional(text, mode) {
        return None;
    }
    let ranges = split(text, mode).ok()?;
    let end = text.get(ranges.last()?.end..)?;
    let signs = |gap: &[u8]| gap.iter().filter(|b| **b == b';').count();
    let apart = ranges.windows(2).all(|pair| signs(&text[pair[0].end..pair[1].start]) == 1);
    let ends = tokens(end, mode).ok()?;
    let behind = ends.first().map_or(&[][..], |sign| end[sign.end..].trim_ascii());
    let empty = !behind.is_empty();

    let whole = |part: &Range<usize>| {
        let part = &text[part.clone()];
        let all = tokens(part, mode).unwrap_or_default();
        let begins = |word: &&str| all.first().is_some_and(|t| t.is_word(part, word));
        let has = |word: &&str| all.iter().any(|t| t.is_word(part, word));
        let compound = COMPOUND.iter().any(begins) && !(begins(&"BEGIN") && all.len() < 3);
        let defines = ["CREATE", "ALTER"].iter().any(begins) && ROUTINES.iter().any(has);
        all.first().is_some_and(|t| t.kind == TokenKind::Word) && !compound && !defines
    };
    let run_multi_statement = ranges.len() > 1 || empty;
    (run_multi_statement && apart && ends.len() <= 1 && ranges.iter().all(whole))
        .then_some(Parts { ranges, empty })
}

/// Objects whose definition may contain several statements.
pub const ROUTINES: [&str; 5] = ["PROCEDURE", "FUNCTION", "TRIGGER", "EVENT", "PACKAGE"];

/// First words of statements that contain semicolons or request a file.
const COMPOUND: [&str; 9] = ["BEGIN", "IF", "CASE", "LOOP", "WHILE", "REPEAT", "FOR", "DECLARE", "LOAD"];

/// ER_PARSE_ERROR.
pub const SYNTAX: u16 = 1064;

impl Session {
    pub async fn run_multi_statement(
        &mut self,
        text: &Bytes,
        parts: Parts,
        command: Command,
    ) -> Result<(), End> {
        if !self.server.multi_statements && parts.ranges.len() > 1 {
            // The server rejects it with its own error.
            return self.relay(command).await.map(drop);
        }
        // Without multi-statements the comment is part of the one statement.
        let empty = parts.empty && self.server.multi_statements;
        let head = command.payload.slice(..command.payload.len() - text.len());
        let deprecate_eof = self.server.capabilities & DEPRECATE_EOF != 0;
        let mut number = self.state.reply_sequence;
        for (at, part) in parts.ranges.iter().enumerate() {
            let last = at + 1 == parts.ranges.len() && !empty;
            let autocommit = self.part(&head, text.slice(part.clone())).await?;
            let mut merged = MergedResults { reply: Vec::new(), number, error: None };
            if merged.add(&autocommit, !last, deprecate_eof).is_none() {
                return Err(End::Done);
            }
            if merged.error == Some(SYNTAX) {
                // The server's message quotes the text after the error, up to the end of the query.
                let rest = self.syntax_error(&text[part.start..]).await?.unwrap_or(autocommit);
                merged = MergedResults { reply: Vec::new(), number, error: Some(SYNTAX) };
                if merged.add(&rest, false, deprecate_eof).is_none() {
                    return Err(End::Done);
                }
            }
            self.client.write(&merged.reply).await?;
            number = merged.number;
            if merged.error.is_some() {
                return Ok(());
            }
        }
        if empty {
            let kept = AUTOCOMMIT | IN_TRANS | IN_TRANS_READONLY;
            self.client.send(&packet::ok(0, 0, self.state.status & kept), number).await?;
        }
        Ok(())
    }

    /// Runs one statement and returns its whole reply.
    async fn part(&mut self, head: &Bytes, text: Bytes) -> Result<Vec<u8>, End> {
        let payload = [head, &text[..]].concat();
        let frames = packet::frames(&payload, 0).0.into();
        let command = Command { frames, payload: payload.into() };
        self.client.hold();
        let done = Box::pin(self.dispatch(command)).await;
        let reply = self.client.release();
        done.map(|()| reply)
    }

    /// The server's error for a text, found by preparing it without running it.
    pub async fn syntax_error(&mut self, text: &[u8]) -> Result<Option<Vec<u8>>, End> {
        let prepare = [&[command::STMT_PREPARE], text].concat();
        self.server.packets.write(&packet::frames(&prepare, 0).0).await?;
        let result = buffer_reply(&mut self.server, Expect::Prepared).await?;
        if result.get(HEADER) == Some(&0xff) {
            return Ok(Some(result));
        }
        if let Some(number) = result.get(HEADER + 1..HEADER + 5) {
            let close = [&[command::STMT_CLOSE], number].concat();
            self.server.packets.write(&packet::frames(&close, 0).0).await?;
        }
        Ok(None)
    }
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

#[cfg(test)]
mod tests {
    use super::parts;
    use atone_undo_log::mysql::sql::SqlMode;

    #[test]
    fn only_unambiguous_queries_are_split() {
        let cut = |sql: &str| parts(sql.as_bytes(), SqlMode::default()).map(|p| (p.ranges.len(), p.empty));
        assert_eq!(cut("UPDATE t SET v = ';'; SELECT 1;"), Some((2, false)));
        assert_eq!(cut("BEGIN; UPDATE t SET v = 1; COMMIT"), Some((3, false)));
        assert_eq!(cut("UPDATE t SET v = 1; SELECT 1; -- end"), Some((2, true)));
        assert_eq!(cut("UPDATE t SET v = 1; # end"), Some((1, true)));
        for sql in [
            "UPDATE t SET v = 1;",
            "UPDATE t SET v = 1;; SELECT 1",
            "CREATE PROCEDURE p() BEGIN UPDATE t SET v = 1; END",
            "BEGIN NOT ATOMIC UPDATE t SET v = 1; END",
            "SELECT 1; LOAD DATA LOCAL INFILE 'x' INTO TABLE t",
            "IF 1 THEN UPDATE t SET v = 1; END IF",
            "/*!99999 DELETE FROM t */; SELECT 1",
            "CREATE TABLE c (a INT) /*!50100 PARTITION BY HASH (a) */; SELECT 1",
        ] {
            assert_eq!(cut(sql), None, "{sql}");
        }
    }
}
