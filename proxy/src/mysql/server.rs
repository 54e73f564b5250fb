//! A session's connection to the server, and the proxy's own queries on it. They run between the client's
//! statements, and the client never sees their results.

use super::{opened_tables::OpenedTables, tracking::StateTracker, xa::OpenXa};
use crate::{
    isolation::interrupt::InterruptGate,
    net::Packets,
    txn::{ClientError, ServerError, xa::PreparedWait},
    wire::mysql::{
        auth::Method,
        capability::{DEPRECATE_EOF, IN_TRANS, MORE_RESULTS, MULTI_STATEMENTS, QUERY_ATTRIBUTES},
        command, packet,
        packet::Reader,
        reply::OkPacket,
    },
};
use bytes::Bytes;
use std::{io, sync::Arc, time::Duration};

/// A larger packet from the server closes the connection.
const PACKET_LIMIT: usize = 1 << 30;
/// The size limit for the rows of one result.
const IMAGE_BYTES: usize = 256 << 20;
/// This much fits into the socket buffers. The server does not read while it writes.
const PIPELINE_LIMIT: usize = 16 << 10;

/// COM_SET_OPTION payloads that enable and disable multi-statements.
const ON: [u8; 3] = [command::SET_OPTION, 0, 0];
const OFF: [u8; 3] = [command::SET_OPTION, 1, 0];

/// After this much silence the proxy probes whether another result will come.
const SILENCE: Duration = Duration::from_secs(1);
/// The server's ERR payload for a killed statement (1317).
const KILLED: &[u8] = b"\xff\x25\x05#70100Query execution was interrupted";

/// Errors of a statement that was killed or timed out.
pub const STOPPED: [u16; 3] = [1317, 1969, 3024];
/// How often a killed ROLLBACK is retried.
const MAX_ROLLBACKS: usize = 50;

pub const FOUND_ROWS: &str = "SELECT FOUND_ROWS() LIMIT 1";

/// A row in the text protocol.
pub type TextRow = Vec<Option<Vec<u8>>>;

/// The result of one query.
#[derive(Debug)]
pub enum QueryResult {
    Ok(OkPacket, Bytes),
    Rows(Vec<TextRow>),
    /// The rows exceeded a limit, and were discarded.
    TooMany,
    Error(ServerError),
}

/// The session's database connection.
pub struct ServerConnection {
    pub packets: Packets,
    /// The capabilities that client and server agreed on.
    pub capabilities: u32,
    /// The server's id of this connection.
    pub id: u64,
    /// The server's identity. It is queried together with the first settings.
    pub identity: Option<Arc<str>>,
    /// How the client authenticated.
    pub auth_method: Method,
    /// The client has enabled multi-statements.
    pub multi_statements: bool,
    /// Whether they are enabled on the server. The proxy enables them and leaves them on until the client
    /// could notice. `None`: unknown.
    pub server_multi: Option<bool>,
    /// The last write enabled them, and that reply is still unread.
    turns_on: bool,
    /// FOUND_ROWS() as the client must see it, if the proxy's queries may have changed it.
    pub found: Option<i64>,
    pub opened: OpenedTables,
    /// Transaction state tracking.
    pub tracked: StateTracker,
    /// The most rows in one result.
    pub row_limit: usize,

    /// Set whenever a COM_STMT_EXECUTE is sent. The caller clears it first.
    pub executed: bool,
    /// The sequence id of the last packet read.
    sequence: u8,
    /// Set while the running statement may be interrupted.
    pub gate: Option<Arc<InterruptGate>>,
    /// The client's error, if the statement was interrupted as a deadlock victim.
    pub deadlock_error: Option<ClientError>,
    /// Watches the running statement for a wait on a prepared branch.
    pub prepared_wait: Option<Arc<PreparedWait>>,
    /// The proxy's XA transaction, if the local transaction is one.
    pub xa: Option<OpenXa>,
}

impl ServerConnection {
    /// Wraps an authenticated connection.
    pub fn new(packets: Packets, capabilities: u32, id: u64, auth_method: Method, row_limit: usize) -> Self {
        let multi_statements = capabilities & MULTI_STATEMENTS != 0;
        let server_multi = Some(multi_statements);
        Self {
            packets,
            capabilities,
            id,
            identity: None,
            auth_method,
            multi_statements,
            server_multi,
            turns_on: false,
            found: None,
            opened: OpenedTables::Unwanted,
            executed: false,
            sequence: 0,
            tracked: StateTracker::default(),
            row_limit,
            gate: None,
            deadlock_error: None,
            prepared_wait: None,
            xa: None,
        }
    }

    /// Whether commands carry query attributes.
    pub fn has_attributes(&self) -> bool {
        self.capabilities & QUERY_ATTRIBUTES != 0
    }

    /// Whether a result set ends with an OK packet.
    pub fn deprecates_eof(&self) -> bool {
        self.capabilities & DEPRECATE_EOF != 0
    }

    /// A COM_QUERY payload.
    pub fn query_payload(&self, sql: &str) -> Vec<u8> {
        let mut payload = vec![command::QUERY];
        if self.capabilities & QUERY_ATTRIBUTES != 0 {
            payload.extend([0, 1]);
        }
        payload.extend(sql.as_bytes());
        payload
    }

    /// The frames for a series of queries.
    pub fn frames_of<Q: AsRef<str>>(&self, queries: &[Q]) -> Vec<u8> {
        queries.iter().flat_map(|query| packet::frames(&self.query_payload(query.as_ref()), 0).0).collect()
    }

    /// Runs queries with one result each, pipelined if they are small. It preserves FOUND_ROWS() for the
    /// client.
    pub async fn query<Q: AsRef<str>>(&mut self, queries: &[Q]) -> io::Result<Vec<QueryResult>> {
        let small = queries.iter().map(|q| q.as_ref().len()).sum::<usize>() <= PIPELINE_LIMIT;
        self.query_with(queries, small).await
    }

    /// Like [`Self::query`], but always pipelined. The results must be small.
    pub async fn query_pipelined<Q: AsRef<str>>(&mut self, queries: &[Q]) -> io::Result<Vec<QueryResult>> {
        self.query_with(queries, true).await
    }

    async fn query_with<Q: AsRef<str>>(
        &mut self,
        queries: &[Q],
        at_once: bool,
    ) -> io::Result<Vec<QueryResult>> {
        let mut all: Vec<&str> = queries.iter().map(AsRef::as_ref).collect();
        let found = with_found(&mut all, self.found);
        let mut results = self.send_queries(&all, at_once).await?;
        if let Some(at) = found {
            self.note_found(results.remove(at));
        }
        Ok(results)
    }

    /// Stores the result of [`FOUND_ROWS`], unless an earlier value is already saved.
    pub fn note_found(&mut self, result: QueryResult) {
        if let (None, QueryResult::Rows(rows)) = (self.found, result) {
            let text = rows.into_iter().next().and_then(|row| row.into_iter().next()).flatten();
            self.found = text.and_then(|text| std::str::from_utf8(&text).ok()?.parse().ok());
        }
    }

    /// Writes pipelined commands, buffering any replies that arrive meanwhile.
    pub async fn write(&mut self, all: &[u8]) -> io::Result<()> {
        match all.len() <= PIPELINE_LIMIT {
            true => self.packets.write(all).await,
            false => self.packets.write_while_reading(all).await,
        }
    }

    async fn send_queries(&mut self, queries: &[&str], at_once: bool) -> io::Result<Vec<QueryResult>> {
        if at_once && !queries.is_empty() && matches!(self.opened, OpenedTables::Wanted) {
            return self.query_counting_opens(queries).await;
        }
        if at_once {
            self.write(&self.frames_of(queries)).await?;
            return self.results(queries.len()).await;
        }
        let mut results = Vec::with_capacity(queries.len());
        for query in queries {
            self.packets.send(&self.query_payload(query), 0).await?;
            results.push(self.single_result().await?);
        }
        Ok(results)
    }

    /// Runs one query.
    pub async fn query_one(&mut self, sql: &str) -> io::Result<QueryResult> {
        Ok(self.query(&[sql]).await?.remove(0))
    }

    /// Rolls the transaction back. On MariaDB a killed ROLLBACK may leave it open, and the next BEGIN would
    /// commit it. So it is retried, and finally the connection is closed.
    pub async fn roll_back(&mut self) -> io::Result<QueryResult> {
        let ping = packet::frames(&[command::PING], 0).0;
        for _ in 0..MAX_ROLLBACKS {
            if !self.roll_back_xa().await? {
                continue;
            }
            match self.query_one("ROLLBACK AND NO CHAIN NO RELEASE").await? {
                QueryResult::Error(error) if STOPPED.contains(&error.code) => {}
                result => return Ok(result),
            }
            match self.run_raw(&ping).await? {
                QueryResult::Ok(ok, payload) if ok.status & IN_TRANS == 0 => {
                    return Ok(QueryResult::Ok(ok, payload));
                }
                _ => {}
            }
        }
        self.packets.close().await;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "every ROLLBACK was killed"))
    }

    /// Runs a multi-statement. Returns the results up to the first error.
    pub async fn run_together(&mut self, sql: &str) -> io::Result<Vec<QueryResult>> {
        let payload = self.query_payload(sql);
        self.run_payload(&payload, &[]).await
    }

    /// Like [`Self::run_together`], for a whole COM_QUERY payload. The replies to the commands in `behind`
    /// stay unread.
    pub async fn run_payload(&mut self, payload: &[u8], behind: &[u8]) -> io::Result<Vec<QueryResult>> {
        self.send_payload(&[], payload, behind).await?;
        self.multi_results(behind).await
    }

    /// Sends a multi-statement, with other commands before and after it.
    pub async fn send_payload(&mut self, before: &[u8], payload: &[u8], behind: &[u8]) -> io::Result<()> {
        self.turns_on = self.server_multi != Some(true);
        let on = if self.turns_on { packet::frames(&ON, 0).0 } else { Vec::new() };
        self.write(&[before, &on, &packet::frames(payload, 0).0, behind].concat()).await
    }

    /// Reads the multi-statement's results, once those of the commands before it are read.
    pub async fn multi_results(&mut self, behind: &[u8]) -> io::Result<Vec<QueryResult>> {
        if std::mem::take(&mut self.turns_on) {
            self.packets.packet(PACKET_LIMIT).await?;
            self.server_multi = Some(true);
        }
        let (mut results, mut probed) = (Vec::new(), false);
        loop {
            let (result, more) = self.result().await?;
            results.push(result);
            if !more {
                break;
            }
            // A KILL QUERY between two statements ends the query silently, and the next packet belongs to
            // another command. If none follows, send one that has no side effects.
            if behind.is_empty() && !probed && self.is_silent().await {
                self.packets.write(&packet::frames(&[command::STATISTICS], 0).0).await?;
                probed = true;
            }
            self.packets.fill_to(packet::HEADER).await?;
            if self.packets.arrived()[packet::HEADER - 1] != self.sequence.wrapping_add(1) {
                results.push(QueryResult::Error(self.error(Bytes::from_static(KILLED)).await));
                break;
            }
        }
        if probed {
            self.next().await?;
        }
        Ok(results)
    }

    /// Whether the server sends nothing for [`SILENCE`].
    async fn is_silent(&mut self) -> bool {
        tokio::time::timeout(SILENCE, self.packets.fill_to(packet::HEADER)).await.is_err()
    }

    async fn next(&mut self) -> io::Result<Bytes> {
        let packet = self.packets.packet(PACKET_LIMIT).await?;
        self.sequence = packet.sequence;
        Ok(packet.payload)
    }

    /// Restores the client's multi-statement option before a query for which it may matter.
    pub async fn restore_multi_statements(&mut self, payload: &[u8]) -> io::Result<()> {
        if self.multi_statements || self.server_multi != Some(true) {
            return Ok(());
        }
        let text = payload.strip_suffix(b";").unwrap_or(payload);
        let is_multi_statement = payload.first() == Some(&command::QUERY) && text.contains(&b';');
        if is_multi_statement { self.give_back_multi_statements().await } else { Ok(()) }
    }

    /// Disables multi-statements if only the proxy enabled them.
    pub async fn give_back_multi_statements(&mut self) -> io::Result<()> {
        if self.server_multi == Some(true) && !self.multi_statements {
            self.packets.write(&packet::frames(&OFF, 0).0).await?;
            self.packets.packet(PACKET_LIMIT).await?;
            self.server_multi = Some(false);
        }
        Ok(())
    }

    /// Sends a client's command unchanged and reads its one result.
    pub async fn run_raw(&mut self, frames: &[u8]) -> io::Result<QueryResult> {
        self.restore_multi_statements(frames.get(packet::HEADER..).unwrap_or_default()).await?;
        self.send(frames).await?;
        self.single_result().await
    }

    /// Sends a client's frames, possibly followed by more.
    pub async fn send(&mut self, frames: &[u8]) -> io::Result<()> {
        self.executed |= frames.get(packet::HEADER) == Some(&command::STMT_EXECUTE);
        self.packets.write(frames).await
    }

    /// Reads a result that must be the last. A further one would be mistaken for the next query's.
    pub async fn single_result(&mut self) -> io::Result<QueryResult> {
        match self.result().await? {
            (result, false) => Ok(result),
            (_, true) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected second result for one query"))
            }
        }
    }

    /// Reads the results of `count` queries.
    pub async fn results(&mut self, count: usize) -> io::Result<Vec<QueryResult>> {
        let mut results = Vec::with_capacity(count);
        for _ in 0..count {
            results.push(self.single_result().await?);
        }
        Ok(results)
    }

    /// Reads one result, and whether another follows.
    async fn result(&mut self) -> io::Result<(QueryResult, bool)> {
        let malformed = |what| io::Error::new(io::ErrorKind::InvalidData, what);
        let first = self.next().await?;
        match first.first() {
            Some(0x00) => {
                let ok = OkPacket::read(&first).ok_or_else(|| malformed("a short OK packet"))?;
                let more = ok.status & MORE_RESULTS != 0;
                self.tracked.observe_reply(&first, &ok, true);
                Ok((QueryResult::Ok(ok, first), more))
            }
            Some(0xff) => Ok((QueryResult::Error(self.error(first).await), false)),
            _ => {
                let columns = Reader(&first).lenenc().filter(|c| (1..=65535).contains(c));
                self.rows(columns.ok_or_else(|| malformed("a result without columns"))? as usize).await
            }
        }
    }

    async fn error(&mut self, payload: Bytes) -> ServerError {
        let code = payload.get(1..3).map_or(0, |c| u16::from_le_bytes([c[0], c[1]]));
        self.translate_error(code, payload).await
    }

    async fn rows(&mut self, columns: usize) -> io::Result<(QueryResult, bool)> {
        let malformed = || io::Error::new(io::ErrorKind::InvalidData, "a malformed row");
        let deprecate_eof = self.capabilities & DEPRECATE_EOF != 0;
        for _ in 0..columns + usize::from(!deprecate_eof) {
            self.next().await?;
        }
        let (mut rows, mut bytes, mut too_many) = (Vec::new(), 0, false);
        loop {
            let payload = self.next().await?;
            match payload.first() {
                Some(0xff) => return Ok((QueryResult::Error(self.error(payload).await), false)),
                Some(0xfe) if payload.len() < if deprecate_eof { packet::MAX_PAYLOAD } else { 9 } => {
                    let status = if deprecate_eof {
                        let ok = OkPacket::read(&payload);
                        ok.iter().for_each(|ok| self.tracked.observe_reply(&payload, ok, true));
                        ok.map(|ok| ok.status)
                    } else {
                        payload.get(3..5).map(|s| u16::from_le_bytes([s[0], s[1]]))
                    };
                    let more = status.ok_or_else(malformed)? & MORE_RESULTS != 0;
                    return Ok((if too_many { QueryResult::TooMany } else { QueryResult::Rows(rows) }, more));
                }
                _ => {}
            }
            bytes += payload.len();
            too_many |= rows.len() >= self.row_limit || bytes > IMAGE_BYTES;
            if too_many {
                rows = Vec::new();
                continue;
            }
            rows.push(text_row(&payload, columns).ok_or_else(malformed)?);
        }
    }
}

/// Makes a query return its row even if the session has set `sql_select_limit` to 0.
pub fn one_row(query: &str) -> String {
    format!("{query} LIMIT 1")
}

/// Inserts [`FOUND_ROWS`] before the first SELECT, unless the value is `known`. Returns its position.
pub fn with_found(queries: &mut Vec<&str>, known: Option<i64>) -> Option<usize> {
    let counts = |query: &&str| {
        query.starts_with("SELECT") || query.get(..4).is_some_and(|w| w.eq_ignore_ascii_case("WITH"))
    };
    let at = queries.iter().position(counts).filter(|_| known.is_none())?;
    queries.insert(at, FOUND_ROWS);
    Some(at)
}

/// Splits a text row into its columns.
pub fn text_row(payload: &[u8], columns: usize) -> Option<TextRow> {
    let mut reader = Reader(payload);
    let mut row = Vec::with_capacity(columns);
    for _ in 0..columns {
        if reader.0.first() == Some(&0xfb) {
            reader.byte()?;
            row.push(None);
        } else {
            row.push(Some(reader.lenenc_bytes()?.to_vec()));
        }
    }
    Some(row)
}
