//! Our own questions on the application's database connection: sent between its statements, read to the end, and
//! never seen by it.

use super::tracking::StateTracker;
use crate::{
    isolation::interrupt::InterruptGate,
    net::Packets,
    txn::{ClientError, ServerError},
    wire::mysql::{
        auth::Method,
        capability::{DEPRECATE_EOF, IN_TRANS, MORE_RESULTS, MULTI_STATEMENTS, QUERY_ATTRIBUTES},
        command,
        packet::{self, Reader},
        reply::OkPacket,
    },
};
use bytes::Bytes;
use std::{io, sync::Arc, time::Duration};

/// An answer packet that is larger than this breaks the connection.
const PACKET_LIMIT: usize = 1 << 30;
/// Bytes of rows that one image may hold.
const IMAGE_BYTES: usize = 256 << 20;
/// So much fits into the socket's buffers: the server does not read while it writes.
const PIPELINE_LIMIT: usize = 16 << 10;

/// Turns several statements in one query on, and off.
const ON: [u8; 3] = [command::SET_OPTION, 0, 0];
const OFF: [u8; 3] = [command::SET_OPTION, 1, 0];

/// After so long without an answer it is found out whether there will be one.
const SILENCE: Duration = Duration::from_secs(1);
/// What the server says when a statement was killed, 1317.
const KILLED: &[u8] = b"\xff\x25\x05#70100Query execution was interrupted";

/// Errors of a statement that was killed, and of one that took too long.
pub const STOPPED: [u16; 3] = [1317, 1969, 3024];
/// So often a ROLLBACK is tried.
const MAX_ROLLBACKS: usize = 50;

/// Asks what FOUND_ROWS() is.
pub const FOUND_ROWS: &str = "SELECT FOUND_ROWS()";

/// A row in the text protocol.
pub type TextRow = Vec<Option<Vec<u8>>>;

/// One result.
#[derive(Debug)]
pub enum QueryResult {
    /// No rows.
    Ok(OkPacket, Bytes),
    /// Rows.
    Rows(Vec<TextRow>),
    /// More rows, or bytes of rows, than allowed; all were read.
    TooMany,
    /// An error.
    Error(ServerError),
}

/// The application's database connection.
pub struct ServerConnection {
    /// Its packets.
    pub packets: Packets,
    /// What client and server agreed on.
    pub capabilities: u32,
    /// The server's id of this connection.
    pub id: u64,
    /// The server's identity. It is queried together with the first settings.
    pub identity: Option<Arc<str>>,
    /// How the client authenticated.
    pub auth_method: Method,
    /// Several statements in one query are allowed, as the client asked for.
    pub multi_statements: bool,
    /// The same as the server has it, which we turn on and leave so until it would make a difference; None: not known.
    pub server_multi: Option<bool>,
    /// They were turned on with what was sent last.
    turns_on: bool,
    /// What FOUND_ROWS() is to the application, where our own questions may have changed it.
    pub found: Option<i64>,
    /// How the local transaction fares.
    pub tracked: StateTracker,
    /// Rows that one answer may hold.
    pub row_limit: usize,

    /// A prepared statement was sent to be executed; for whoever sets it to false before.
    pub executed: bool,
    /// The number of the last packet of an answer to us.
    sequence: u8,
    /// What may interrupt the statement that runs.
    pub gate: Option<Arc<InterruptGate>>,
    /// It was interrupted for a circle, and what the client is told.
    pub deadlock_error: Option<ClientError>,
}

impl ServerConnection {
    /// A connection that has been signed in.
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
            executed: false,
            sequence: 0,
            tracked: StateTracker::default(),
            row_limit,
            gate: None,
            deadlock_error: None,
        }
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

    /// Questions as they are sent, one behind the other.
    pub fn frames_of<Q: AsRef<str>>(&self, queries: &[Q]) -> Vec<u8> {
        queries.iter().flat_map(|query| packet::frames(&self.query_payload(query.as_ref()), 0).0).collect()
    }

    /// Asks several questions, each with one answer; in one go when they are small. What FOUND_ROWS() was before them is
    /// kept.
    pub async fn query<Q: AsRef<str>>(&mut self, queries: &[Q]) -> io::Result<Vec<QueryResult>> {
        let small = queries.iter().map(|q| q.as_ref().len()).sum::<usize>() <= PIPELINE_LIMIT;
        self.query_with(queries, small).await
    }

    /// The same in one go, however long they are. Their answers must not be large.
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

    /// The answer to [`FOUND_ROWS`]. If it followed others of our questions, it is known already.
    pub fn note_found(&mut self, result: QueryResult) {
        if let (None, QueryResult::Rows(rows)) = (self.found, result) {
            let text = rows.into_iter().next().and_then(|row| row.into_iter().next()).flatten();
            self.found = text.and_then(|text| std::str::from_utf8(&text).ok()?.parse().ok());
        }
    }

    /// Writes several commands at once, and keeps the answers that come meanwhile.
    pub async fn write(&mut self, all: &[u8]) -> io::Result<()> {
        match all.len() <= PIPELINE_LIMIT {
            true => self.packets.write(all).await,
            false => self.packets.write_while_reading(all).await,
        }
    }

    async fn send_queries(&mut self, queries: &[&str], at_once: bool) -> io::Result<Vec<QueryResult>> {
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

    /// Asks one question.
    pub async fn query_one(&mut self, sql: &str) -> io::Result<QueryResult> {
        Ok(self.query(&[sql]).await?.remove(0))
    }

    /// Rolls the local transaction back. A ROLLBACK that is killed may leave it open (on MariaDB), and the next BEGIN would commit
    /// it: then it is said again, and in the end the connection is given up.
    pub async fn roll_back(&mut self) -> io::Result<QueryResult> {
        let ping = packet::frames(&[command::PING], 0).0;
        for _ in 0..MAX_ROLLBACKS {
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

    /// Runs statements in one message, of which each is run only if those before it succeeded; their answers, up to
    /// the first error.
    pub async fn run_together(&mut self, sql: &str) -> io::Result<Vec<QueryResult>> {
        let payload = self.query_payload(sql);
        self.run_payload(&payload, &[]).await
    }

    /// The same with the whole COM_QUERY, and `behind` it other commands, whose answers are still to be read.
    pub async fn run_payload(&mut self, payload: &[u8], behind: &[u8]) -> io::Result<Vec<QueryResult>> {
        self.send_payload(&[], payload, behind).await?;
        self.multi_results(behind).await
    }

    /// Sends a COM_QUERY of several statements, and commands before it and behind it.
    pub async fn send_payload(&mut self, before: &[u8], payload: &[u8], behind: &[u8]) -> io::Result<()> {
        self.turns_on = self.server_multi != Some(true);
        let on = if self.turns_on { packet::frames(&ON, 0).0 } else { Vec::new() };
        self.write(&[before, &on, &packet::frames(payload, 0).0, behind].concat()).await
    }

    /// The answers to its text, when those to what was before it are read.
    pub async fn multi_results(&mut self, behind: &[u8]) -> io::Result<Vec<QueryResult>> {
        if std::mem::take(&mut self.turns_on) {
            self.packets.packet(PACKET_LIMIT).await?;
            self.server_multi = Some(true);
        }
        let (mut results, mut asked) = (Vec::new(), false);
        loop {
            let (result, more) = self.result().await?;
            results.push(result);
            if !more {
                break;
            }
            // KILL QUERY between two statements ends the text, and the server says no word of it: what is heard next answers
            // another command. Without one behind there must come one, which changes nothing that could be asked for.
            if behind.is_empty() && !asked && self.is_silent().await {
                self.packets.write(&packet::frames(&[command::STATISTICS], 0).0).await?;
                asked = true;
            }
            self.packets.fill_to(packet::HEADER).await?;
            if self.packets.arrived()[packet::HEADER - 1] != self.sequence.wrapping_add(1) {
                results.push(QueryResult::Error(self.error(Bytes::from_static(KILLED)).await));
                break;
            }
        }
        if asked {
            self.next().await?;
        }
        Ok(results)
    }

    /// Does the server say nothing for a while?
    async fn is_silent(&mut self) -> bool {
        tokio::time::timeout(SILENCE, self.packets.fill_to(packet::HEADER)).await.is_err()
    }

    /// One packet.
    async fn next(&mut self) -> io::Result<Bytes> {
        let packet = self.packets.packet(PACKET_LIMIT).await?;
        self.sequence = packet.sequence;
        Ok(packet.payload)
    }

    /// Before a command of the client's: what holds several statements, or may, must find them allowed or not as it wants.
    pub async fn restore_multi_statements(&mut self, payload: &[u8]) -> io::Result<()> {
        if self.multi_statements || self.server_multi != Some(true) {
            return Ok(());
        }
        let text = payload.strip_suffix(b";").unwrap_or(payload);
        let run_multi_statement = payload.first() == Some(&command::QUERY) && text.contains(&b';');
        if run_multi_statement { self.give_back_multi_statements().await } else { Ok(()) }
    }

    /// Turns several statements in one query off again, if we turned them on.
    pub async fn give_back_multi_statements(&mut self) -> io::Result<()> {
        if self.server_multi == Some(true) && !self.multi_statements {
            self.packets.write(&packet::frames(&OFF, 0).0).await?;
            self.packets.packet(PACKET_LIMIT).await?;
            self.server_multi = Some(false);
        }
        Ok(())
    }

    /// Sends a command's frames as the application made them, and reads its one answer.
    pub async fn run_raw(&mut self, frames: &[u8]) -> io::Result<QueryResult> {
        self.restore_multi_statements(frames.get(packet::HEADER..).unwrap_or_default()).await?;
        self.send(frames).await?;
        self.single_result().await
    }

    /// Sends what came from the client, perhaps with more behind it.
    pub async fn send(&mut self, frames: &[u8]) -> io::Result<()> {
        self.executed |= frames.get(packet::HEADER) == Some(&command::STMT_EXECUTE);
        self.packets.write(frames).await
    }

    /// An answer that no other follows. If one did, every later answer would be taken for another question's.
    pub async fn single_result(&mut self) -> io::Result<QueryResult> {
        match self.result().await? {
            (result, false) => Ok(result),
            (_, true) => Err(io::Error::new(io::ErrorKind::InvalidData, "a second answer to one question")),
        }
    }

    /// So many answers to as many questions.
    pub async fn results(&mut self, count: usize) -> io::Result<Vec<QueryResult>> {
        let mut results = Vec::with_capacity(count);
        for _ in 0..count {
            results.push(self.single_result().await?);
        }
        Ok(results)
    }

    /// One answer, and whether another follows.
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

/// Puts [`FOUND_ROWS`] before the first question that changes what that is, if it is not known; where?
pub fn with_found(queries: &mut Vec<&str>, known: Option<i64>) -> Option<usize> {
    let counts = |query: &&str| query.starts_with("SELECT");
    let at = queries.iter().position(counts).filter(|_| known.is_none())?;
    queries.insert(at, FOUND_ROWS);
    Some(at)
}

/// A row of text, cut into its columns.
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
