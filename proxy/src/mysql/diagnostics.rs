//! Preserves a statement's diagnostics (warnings, ROW_COUNT() and FOUND_ROWS()) for the client's next
//! statement. The proxy's own queries, COMMIT and ROLLBACK overwrite them on the server.

use super::{
    Command, Connection, End, QueryResult, ServerConnection,
    result_set::{count_in, each_frame, first_rows, rows_in, with_values},
};
use crate::wire::mysql::{
    capability::{DEPRECATE_EOF, IN_TRANS, IN_TRANS_READONLY},
    command,
    reply::{Expect, OkPacket, Progress, Tracker},
};
use atone_undo_log::{
    mysql::sql::{SqlMode, tokens},
    token::Token,
};
use std::io;

/// The cursor flags of COM_STMT_EXECUTE.
const CURSORS: u8 = 7;

/// The value of ROW_COUNT() after an error or a result set.
pub const NO_ROWS: i64 = -1;

/// The queries that return a statement's warnings and errors.
const DIAGNOSTICS: [&str; 4] =
    ["SHOW WARNINGS", "SHOW ERRORS", "SHOW COUNT(*) WARNINGS", "SHOW COUNT(*) ERRORS"];

/// Returns FOUND_ROWS() without resetting the warning counts. MariaDB keeps them if the SELECT reads one.
const COUNTED: &str = "SELECT FOUND_ROWS(), @@warning_count LIMIT 1";

/// The saved diagnostics of one statement.
#[derive(Default)]
pub struct Diagnostics {
    /// ROW_COUNT(). `None`: the server's value is right.
    rows: Option<i64>,
    /// FOUND_ROWS(). `None`: the server's value is right.
    pub found: Option<i64>,
    /// The raw replies to [`DIAGNOSTICS`]. `None` if there were no warnings.
    reply: Option<[Vec<u8>; 4]>,
}

/// The session's diagnostics area, where the proxy's own statements have overwritten the server's.
#[derive(Default)]
pub struct DiagnosticsArea {
    /// What the client's last statement left. `None`: the server still has it.
    pub saved: Option<Diagnostics>,
    /// What remains if the proxy refuses the current command.
    on_refusal: Option<Diagnostics>,
}

impl DiagnosticsArea {
    /// Starts a command, and takes what the previous one left.
    pub fn begin_command(&mut self) -> Option<Diagnostics> {
        self.on_refusal = None;
        self.saved.take()
    }

    /// Keeps the previous diagnostics in case the current command never reaches the server.
    pub fn keep_for_refusal(&mut self, previous: Diagnostics) {
        self.on_refusal = Some(previous);
    }

    /// The proxy refused the current command, which leaves the previous diagnostics in place.
    pub fn command_refused(&mut self) {
        self.saved = self.on_refusal.take();
    }

    /// Saves the value of FOUND_ROWS() that the client must see next.
    pub fn save_found_rows(&mut self, found: i64) {
        self.saved.get_or_insert_default().found = Some(found);
    }
}

/// The raw replies to [`DIAGNOSTICS`].
pub struct DiagnosticsReplies([Vec<u8>; 4]);

impl DiagnosticsReplies {
    /// The statement's diagnostics. The replies are kept only if it `warned`.
    pub fn left(self, rows: i64, warned: bool) -> Diagnostics {
        Diagnostics { rows: Some(rows), found: None, reply: warned.then_some(self.0) }
    }
}

/// The diagnostics of a statement that the proxy commits. They must be fetched before any other query.
pub enum PendingDiagnostics {
    Known(Diagnostics),
    /// Not fetched yet. Holds the value of ROW_COUNT().
    Unfetched(i64),
}

impl PendingDiagnostics {
    pub fn of(rows: i64, warned: bool) -> Self {
        match warned {
            true => Self::Unfetched(rows),
            false => Self::Known(Diagnostics { rows: Some(rows), ..Diagnostics::default() }),
        }
    }

    /// No diagnostics to preserve.
    pub fn none() -> Self {
        Self::Known(Diagnostics::default())
    }

    pub fn known(self) -> Option<Diagnostics> {
        match self {
            Self::Known(diagnostics) => Some(diagnostics),
            Self::Unfetched(_) => None,
        }
    }

    /// Pipelines `queries`, preceded by the diagnostics queries if these are still needed.
    pub async fn query<Q: AsRef<str>>(
        &mut self,
        server: &mut ServerConnection,
        queries: &[Q],
    ) -> io::Result<Vec<QueryResult>> {
        let Self::Unfetched(rows) = *self else { return server.query_pipelined(queries).await };
        let mut all = Diagnostics::queries(server);
        all.extend(server.frames_of(queries));
        server.write(&all).await?;
        *self = Self::Known(Diagnostics::results(server).await?.left(rows, true));
        server.results(queries.len()).await
    }
}

/// What a client's query wants from the saved diagnostics.
enum DiagnosticsQuery {
    /// An index into [`DIAGNOSTICS`], and a LIMIT.
    Show(usize, Option<usize>),
    /// Values for these columns, and whether one is a warning or error count. MariaDB keeps the diagnostics
    /// after such a query.
    Values(Vec<(usize, i64)>, bool),
}

impl Diagnostics {
    /// Fetches the diagnostics that COMMIT would clear.
    pub async fn keep(server: &mut ServerConnection, rows: i64, warned: bool) -> io::Result<Self> {
        if !warned {
            return Ok(Self { rows: Some(rows), ..Self::default() });
        }
        let request = Self::queries(server);
        server.packets.write(&request).await?;
        Ok(Self::results(server).await?.left(rows, true))
    }

    /// The frames of the diagnostics queries, to pipeline after a statement.
    pub fn queries(server: &ServerConnection) -> Vec<u8> {
        let [warnings, errors, counts @ ..] = DIAGNOSTICS;
        let found = server.found.is_none().then_some(COUNTED);
        let all: Vec<&str> = [warnings, errors].into_iter().chain(found).chain(counts).collect();
        server.frames_of(&all)
    }

    /// Reads the replies to [`Self::queries`]. `server.found` must not have changed in between.
    pub async fn results(server: &mut ServerConnection) -> io::Result<DiagnosticsReplies> {
        let found = server.found.is_none();
        let mut results = [const { Vec::new() }; 4];
        for (at, result) in results.iter_mut().enumerate() {
            if found && at == 2 {
                let counted = server.single_result().await?;
                server.note_found(counted);
            }
            *result = buffer_reply(server, Expect::Results).await?;
        }
        // By now MySQL has reset the counts: it counts only its deprecation warning for FOUND_ROWS().
        let deprecate_eof = server.capabilities & DEPRECATE_EOF != 0;
        for at in 0..if found { 2 } else { 0 } {
            let (listed, count) =
                (rows_in(&results[at], deprecate_eof), count_in(&results[at + 2], deprecate_eof));
            let more = listed.filter(|listed| count.is_some_and(|count| count < *listed));
            let reply = more.and_then(|n| with_values(&results[at + 2], &[(0, n)], false, deprecate_eof));
            if let Some(reply) = reply {
                results[at + 2] = reply;
            }
        }
        Ok(DiagnosticsReplies(results))
    }

    /// Clears the in-transaction flags in the saved replies, which the client gets after the COMMIT.
    pub fn outside(mut self, deprecate_eof: bool) -> Self {
        for result in self.reply.iter_mut().flatten() {
            let _ = each_frame(result, |frame| {
                let status_at = match frame.first() {
                    Some(0xfe) if deprecate_eof => OkPacket::read(frame).map(|ok| ok.status_at),
                    Some(0xfe) => Some(3),
                    _ => None,
                };
                if let Some(status) = status_at.and_then(|at| frame.get_mut(at..at + 2)) {
                    let reply = u16::from_le_bytes([status[0], status[1]]);
                    let reply = reply & !(IN_TRANS | IN_TRANS_READONLY);
                    status.copy_from_slice(&reply.to_le_bytes());
                }
                Some(())
            });
        }
        self
    }

    /// Parses a client's query for the saved values that it wants.
    fn parse_query(&self, text: &[u8], deprecate_eof: bool) -> Option<DiagnosticsQuery> {
        let mut tokens = tokens(text, SqlMode::default()).ok()?;
        while tokens.last().is_some_and(|token| token.is_punct(text, b';')) {
            tokens.pop();
        }
        let [first, rest @ ..] = tokens.as_slice() else { return None };
        if first.is_word(text, "SHOW") {
            self.reply.as_ref()?;
            let words: Vec<Vec<u8>> = rest.iter().map(|t| t.text(text).to_ascii_uppercase()).collect();
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            return match words.as_slice() {
                [b"WARNINGS"] => Some(DiagnosticsQuery::Show(0, None)),
                [b"ERRORS"] => Some(DiagnosticsQuery::Show(1, None)),
                [b"WARNINGS", b"LIMIT", most] => Some(DiagnosticsQuery::Show(0, Some(number(most)?))),
                [b"ERRORS", b"LIMIT", most] => Some(DiagnosticsQuery::Show(1, Some(number(most)?))),
                [b"COUNT", b"(", b"*", b")", b"WARNINGS"] => Some(DiagnosticsQuery::Show(2, None)),
                [b"COUNT", b"(", b"*", b")", b"ERRORS"] => Some(DiagnosticsQuery::Show(3, None)),
                _ => None,
            };
        }
        if !first.is_word(text, "SELECT") {
            return None;
        }
        let items = rest.split(|token| token.is_punct(text, b','));
        let left: Vec<Left> = items.map(|item| left(text, item)).collect::<Option<_>>()?;
        let value = |(at, left): (usize, &Left)| {
            let count = |which: usize| count_in(self.reply.as_ref()?.get(which)?, deprecate_eof);
            let value = match left {
                Left::Rows => self.rows,
                Left::Found => self.found,
                Left::Warnings => count(2),
                Left::Errors => count(3),
                Left::LastId => None,
            };
            Some((at, value?))
        };
        let values: Vec<(usize, i64)> = left.iter().enumerate().filter_map(value).collect();
        let counts = left.iter().any(|left| matches!(left, Left::Warnings | Left::Errors));
        (!values.is_empty()).then_some(DiagnosticsQuery::Values(values, counts))
    }
}

/// A diagnostic value in a select list.
enum Left {
    Rows,
    Found,
    LastId,
    Warnings,
    Errors,
}

fn number(text: &[u8]) -> Option<usize> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Parses one select item. `None`: it is something else, which may have any effect.
fn left(text: &[u8], item: &[Token]) -> Option<Left> {
    let (found, alias) = match item {
        [function, open, close, alias @ ..] if open.is_punct(text, b'(') && close.is_punct(text, b')') => {
            let known =
                [("ROW_COUNT", Left::Rows), ("FOUND_ROWS", Left::Found), ("LAST_INSERT_ID", Left::LastId)];
            (known.into_iter().find(|(name, _)| function.is_word(text, name))?.1, alias)
        }
        [variable, alias @ ..] => {
            let name = variable.text(text).to_ascii_lowercase();
            match name.as_slice() {
                b"@@warning_count" | b"@@session.warning_count" => (Left::Warnings, alias),
                b"@@error_count" | b"@@session.error_count" => (Left::Errors, alias),
                _ => return None,
            }
        }
        [] => return None,
    };
    let named = match alias {
        [] | [_] => true,
        [word, _] => word.is_word(text, "AS"),
        _ => false,
    };
    named.then_some(found)
}

/// Replies from the saved diagnostics. Returns both arguments if the command does not ask for them.
pub async fn reply_from_diagnostics(
    conn: &mut Connection,
    diagnostics: Diagnostics,
    command: Command,
) -> Result<Option<(Command, Diagnostics)>, End> {
    if command.code() == command::PING {
        return ping(conn, diagnostics, command).await.map(|()| None);
    }
    let prepared = command.code() == command::STMT_EXECUTE;
    let cursor = prepared && command.payload.get(5).is_none_or(|flags| flags & CURSORS != 0);
    if !(command.code() == command::QUERY || prepared) || cursor {
        return Ok(Some((command, diagnostics)));
    }
    let deprecate_eof = conn.server.deprecates_eof();
    let text = conn.text_of(&command);
    match text.and_then(|text| diagnostics.parse_query(&text, deprecate_eof)) {
        None => return Ok(Some((command, diagnostics))),
        Some(DiagnosticsQuery::Show(..)) if prepared => return Ok(Some((command, diagnostics))),
        Some(DiagnosticsQuery::Show(which, most)) => {
            let Some(reply) = &diagnostics.reply else { return Ok(Some((command, diagnostics))) };
            let cut = most.and_then(|most| first_rows(&reply[which], most, deprecate_eof));
            conn.client.write(cut.as_ref().unwrap_or(&reply[which])).await?;
            // The client may ask again.
            conn.diagnostics.saved = Some(Diagnostics { rows: Some(NO_ROWS), ..diagnostics });
        }
        Some(DiagnosticsQuery::Values(values, counts)) => {
            conn.server.restore_multi_statements(&command.payload).await?;
            conn.server.send(&command.frames).await?;
            let result = buffer_reply(&mut conn.server, Expect::Results).await?;
            let reply = with_values(&result, &values, prepared, deprecate_eof).unwrap_or(result);
            conn.client.write(&reply).await?;
            if counts && conn.frontend.mysql.is_mariadb() {
                conn.diagnostics.saved =
                    Some(Diagnostics { rows: Some(NO_ROWS), found: None, ..diagnostics });
            }
        }
    }
    Ok(None)
}

/// A ping preserves the warnings, and MySQL's reply counts them.
async fn ping(conn: &mut Connection, diagnostics: Diagnostics, command: Command) -> Result<(), End> {
    let QueryResult::Ok(ok, payload) = conn.server.run_raw(&command.frames).await? else {
        return Err(End::Done);
    };
    let deprecate_eof = conn.server.deprecates_eof();
    let reply = diagnostics.reply.as_ref().filter(|_| !conn.frontend.mysql.is_mariadb());
    let warnings = reply.and_then(|reply| count_in(&reply[2], deprecate_eof));
    let mut payload = payload.to_vec();
    if let Some(warnings) = warnings.and_then(|count| u16::try_from(count).ok()) {
        payload[ok.status_at + 2..ok.status_at + 4].copy_from_slice(&warnings.to_le_bytes());
    }
    conn.state.status = ok.status;
    conn.diagnostics.saved = Some(diagnostics);
    conn.send_reply(&payload).await
}

/// Reads one whole reply as raw frames.
pub async fn buffer_reply(server: &mut ServerConnection, expect: Expect) -> io::Result<Vec<u8>> {
    let malformed = |what| io::Error::new(io::ErrorKind::InvalidData, what);
    let mut tracker = Tracker::new(expect, server.capabilities);
    let mut result = Vec::new();
    loop {
        let progress = tracker.advance(server.packets.arrived());
        let (count, ended) = match progress {
            Progress::End(count) => (count, true),
            Progress::More(count) => (count, false),
            Progress::File(_) => return Err(malformed("unexpected LOCAL INFILE request")),
            Progress::Malformed(what) => return Err(malformed(what)),
        };
        result.extend(server.packets.take(count));
        if ended {
            return Ok(result);
        }
        if !server.packets.fill().await? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diagnostics_survive_a_refused_command_but_not_an_executed_one() {
        let mut area = DiagnosticsArea::default();
        area.save_found_rows(3);
        let previous = area.begin_command().unwrap();
        area.keep_for_refusal(previous);
        area.command_refused();
        let previous = area.begin_command().unwrap();
        assert_eq!(previous.found, Some(3));
        area.keep_for_refusal(previous);
        assert!(area.begin_command().is_none());
        area.command_refused();
        assert!(area.saved.is_none());
    }
}
