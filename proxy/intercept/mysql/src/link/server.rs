//! A session's connection to the server, and the proxy's own queries on it. They run between the client's
//! statements, and the client never sees their results.
//!
//! There are two ways to save round trips. *Pipelined* queries are separate commands that are sent together, and each runs even
//! if an earlier one fails. A *multi-statement* is one command, which stops at its first error.
//!
//! The rows of a result are kept in memory, within `max_rows`, `IMAGE_BYTES` and the memory budget. A larger result is read to
//! its end and dropped, and gives `QueryResult::TooMany`.

use super::{
    command::Command,
    found_rows::FoundRows,
    interrupt::Interrupts,
    multi_option::MultiOption,
    result_set::{QueryResult, end_packet, text_row},
    server_wait::Waits,
    tracking::StateTracker,
    xa::OpenXa,
};
use crate::error::malformed;
use atone_proxy_branch::{ServerError, resource::Resource};
use atone_proxy_io::{
    net::Packets,
    wire::mysql::{
        added_columns,
        capability::{DEPRECATE_EOF, FOUND_ROWS, IN_TRANS, MORE_RESULTS, MULTI_STATEMENTS, QUERY_ATTRIBUTES},
        command,
        packet::{self, PayloadReader},
        reply::OkPacket,
        scan::may_be_multi_statement,
    },
};
use atone_proxy_isolation::fence::Fence;
use atone_sql::mysql::sql::identifier;
use bytes::Bytes;
use std::{io, sync::Arc, time::Duration};

/// A larger packet from the server closes the connection.
const PACKET_LIMIT: usize = 1 << 30;
/// The size limit for the rows of one result.
const IMAGE_BYTES: usize = 256 << 20;
/// A result of at most this size is never refused for the memory budget. The proxy's queries for settings and the like must not fail.
const SMALL_RESULT: usize = 16 << 10;
/// A packet of at least this size can only be a row. Its header gives its length, so it is charged to the memory budget before it
/// is read.
const LARGE_ROW: usize = 1 << 20;
/// The memory of a value in a result, besides its bytes.
const BYTES_PER_VALUE: usize = 32;
/// Commands of this total size fit into the socket buffers, and can be written before any reply is read. More could deadlock,
/// because the server does not read while it writes.
const PIPELINE_LIMIT: usize = 16 << 10;

/// COM_SET_OPTION payloads that enable and disable multi-statements.
const MULTI_STATEMENTS_ON: [u8; 3] = [command::SET_OPTION, 0, 0];
const MULTI_STATEMENTS_OFF: [u8; 3] = [command::SET_OPTION, 1, 0];

/// After this much silence the proxy probes whether another result will come.
const SILENCE: Duration = Duration::from_secs(1);
/// The server's ERR payload for a killed statement (1317).
const KILLED: &[u8] = b"\xff\x25\x05#70100Query execution was interrupted";

/// How often a killed ROLLBACK is retried.
const MAX_ROLLBACKS: usize = 50;
/// Rolls back, whatever `completion_type` says.
pub(crate) const ROLLBACK: &str = "ROLLBACK AND NO CHAIN NO RELEASE";

#[derive(Clone, Copy, PartialEq, Eq)]
enum RowFormat {
    Text,
    Binary,
}

/// The session's database connection.
pub(crate) struct ServerConnection {
    pub packets: Packets,
    /// The FOUND_ROWS() that the client must see.
    pub found: FoundRows,
    /// The transaction state that a client with `session_track_transaction_info` must see.
    pub tracked: StateTracker,
    /// Replaces the error of a statement that the proxy has interrupted as a deadlock victim.
    pub interrupts: Interrupts,
    /// The *fence* of a running statement that commits by itself, such as DDL. That is a global lock which keeps global
    /// transactions out of the statement's tables. Killing a session drops the futures that run the statement, but the fence must
    /// last until the server has ended it. So it is kept here.
    pub fence: Option<Fence>,
    /// The state for the session's lock waits: the running statement with its timeouts, and the warnings and counts that the
    /// proxy's queries during a wait have overwritten.
    pub(super) waits: Waits,
    /// The capabilities that client and server agreed on.
    capabilities: u32,
    id: u64,
    identity: Option<Arc<str>>,
    /// Whether multi-statements are on, for the client and for the proxy.
    multi_option: MultiOption,
    xa: Option<OpenXa>,
    /// The most rows in one result, which is the setting `max_rows`.
    row_limit: usize,
    /// The size of the results that the proxy has read for the client's running command.
    result_bytes: usize,
    /// How many of the client's own COM_STMT_EXECUTE commands were sent. Comparing it before and after a command shows whether
    /// that execution has reached the server.
    executions: u64,
    /// The sequence id of the last packet read.
    sequence: u8,
}

impl ServerConnection {
    /// Wraps an authenticated connection.
    pub(crate) fn new(packets: Packets, capabilities: u32, id: u64, resource: &Arc<Resource>) -> Self {
        Self {
            packets,
            found: FoundRows::new(None),
            tracked: StateTracker::default(),
            interrupts: Interrupts::default(),
            fence: None,
            waits: Waits::new(resource.clone()),
            capabilities,
            id,
            identity: None,
            multi_option: MultiOption::chosen(capabilities & MULTI_STATEMENTS != 0),
            xa: None,
            row_limit: resource.max_rows,
            result_bytes: 0,
            executions: 0,
            sequence: 0,
        }
    }

    /// The server's id of this connection.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// The server's *identity*, a text that names this server and its current run, and so changes with a restart or failover. It
    /// is queried together with the first settings.
    pub(crate) fn identity(&self) -> Option<&Arc<str>> {
        self.identity.as_ref()
    }

    pub(super) fn identified(&mut self, identity: &str) {
        self.identity = Some(identity.into());
    }

    /// The proxy's XA transaction, if the local transaction is one.
    pub(crate) fn xa(&self) -> Option<&OpenXa> {
        self.xa.as_ref()
    }

    /// The proxy is about to send XA START.
    pub(crate) fn xa_started(&mut self, xa: OpenXa) {
        self.xa = Some(xa);
    }

    /// The XA transaction was prepared or committed.
    pub(crate) fn xa_ended(&mut self) {
        self.xa = None;
    }

    /// Whether the client has enabled multi-statements.
    pub(crate) fn multi_statements(&self) -> bool {
        self.multi_option.is_on_for_client()
    }

    /// The server has accepted the client's COM_SET_OPTION.
    pub(super) fn option_set(&mut self, payload: &[u8]) {
        self.multi_option = MultiOption::chosen(payload.starts_with(&MULTI_STATEMENTS_ON));
    }

    /// The server has reset the session, which ends any transaction.
    pub(super) fn session_reset(&mut self) {
        self.xa = None;
        self.multi_option.session_reset();
    }

    /// The client has the reply to its command, so the results that the proxy has read for it are gone.
    pub(super) fn command_answered(&mut self) {
        self.result_bytes = 0;
        self.waits.statement = None;
        self.packets.reply_sent();
    }

    pub(super) fn executions(&self) -> u64 {
        self.executions
    }

    pub(crate) fn capabilities(&self) -> u32 {
        self.capabilities
    }

    /// Whether an UPDATE reports its matched rows as affected, and not its changed ones.
    pub(crate) fn counts_matched(&self) -> bool {
        self.capabilities & FOUND_ROWS != 0
    }

    /// The number of rows that an UPDATE matched.
    pub(crate) fn updated_rows(&self, ok: &OkPacket) -> u64 {
        ok.matched().filter(|_| !self.counts_matched()).unwrap_or(ok.affected)
    }

    /// Whether commands carry query attributes.
    pub(crate) fn has_attributes(&self) -> bool {
        self.capabilities & QUERY_ATTRIBUTES != 0
    }

    /// Whether a result set ends with an OK packet.
    pub(crate) fn deprecates_eof(&self) -> bool {
        self.capabilities & DEPRECATE_EOF != 0
    }

    /// A COM_QUERY payload. With query attributes, it starts with their number, 0, and the number of their sets, which is always
    /// 1.
    pub(crate) fn query_payload(&self, sql: &str) -> Vec<u8> {
        let start: &[u8] = if self.has_attributes() { &[command::QUERY, 0, 1] } else { &[command::QUERY] };
        [start, sql.as_bytes()].concat()
    }

    /// The frames for a series of queries.
    pub(crate) fn frames_of<Q: AsRef<str>>(&self, queries: &[Q]) -> Vec<u8> {
        let frames = queries.iter().map(|query| command_frames(&self.query_payload(query.as_ref())));
        Vec::from_iter(frames).concat()
    }

    /// Runs queries with one result each, pipelined if they are small. It preserves FOUND_ROWS() for the client.
    pub(crate) async fn query<Q: AsRef<str>>(&mut self, queries: &[Q]) -> io::Result<Vec<QueryResult>> {
        self.query_with(queries, fit_in_pipeline(queries).then_some(&[])).await
    }

    /// Like [`Self::query`], but always pipelined. The results must be small.
    pub(crate) async fn query_pipelined<Q: AsRef<str>>(
        &mut self,
        queries: &[Q],
    ) -> io::Result<Vec<QueryResult>> {
        self.query_with(queries, Some(&[])).await
    }

    /// Runs the queries, and returns their results. With `behind`, they are pipelined together with those frames, whose replies
    /// stay unread. With `None`, each query has its own round trip.
    pub(super) async fn query_with<Q: AsRef<str>>(
        &mut self,
        queries: &[Q],
        behind: Option<&[u8]>,
    ) -> io::Result<Vec<QueryResult>> {
        let mut all: Vec<&str> = queries.iter().map(AsRef::as_ref).collect();

        // A SELECT would overwrite FOUND_ROWS(), so a query that saves it may be inserted. Its position is kept.
        let found_rows_query = self.found.add_query(&mut all);
        let mut results = Vec::new();
        if let Some(behind) = behind {
            self.write(&[&self.frames_of(&all)[..], behind].concat()).await?;
            results = self.results(all.len()).await?;
        } else {
            for query in all {
                self.packets.send(&self.query_payload(query), 0).await?;
                results.push(self.single_result().await?);
            }
        }
        if let Some(at) = found_rows_query {
            self.found.queried(&results.remove(at));
        }
        Ok(results)
    }

    /// Writes pipelined commands, buffering any replies that arrive meanwhile.
    pub(crate) async fn write(&mut self, all: &[u8]) -> io::Result<()> {
        match all.len() <= PIPELINE_LIMIT {
            true => self.packets.write(all).await,
            false => self.packets.write_while_reading(all).await,
        }
    }

    /// Runs one query.
    pub(crate) async fn query_one(&mut self, sql: &str) -> io::Result<QueryResult> {
        Ok(self.query(&[sql]).await?.remove(0))
    }

    /// Sends a ping, which returns the status flags and preserves the diagnostics.
    pub(crate) async fn ping(&mut self) -> io::Result<QueryResult> {
        self.run(&Command::new(vec![command::PING])).await
    }

    /// Ends the period in which the proxy's deadlock monitor may interrupt the statement with KILL QUERY. That period is called
    /// the *gate*.
    pub(crate) async fn close_gate(&mut self) -> io::Result<()> {
        if self.interrupts.close_gate().await {
            // A KILL QUERY was sent, but has not hit the statement. A ping absorbs it, so that it cannot hit the next one.
            self.packets.send(&[command::PING], 0).await?;
            self.packets.packet(PACKET_LIMIT).await?;
        }
        Ok(())
    }

    /// Rolls the transaction back, and clears the characteristics that were set for it, such as READ ONLY.
    ///
    /// On MariaDB a killed ROLLBACK may have done neither, so it is retried. If the transaction is still open at the end, the
    /// connection is closed, because the next BEGIN would commit it.
    pub(crate) async fn roll_back(&mut self) -> io::Result<QueryResult> {
        for _ in 0..MAX_ROLLBACKS {
            if let Some(OpenXa { name, .. }) = &self.xa {
                // XA END fails after a deadlock, which leaves the transaction ended already.
                let statements = [format!("XA END {name}"), format!("XA ROLLBACK {name}")];
                if self.query_pipelined(&statements).await?.iter().any(QueryResult::was_stopped) {
                    continue;
                }
                self.xa = None;
            }
            let result = self.query_one(ROLLBACK).await?;
            if !result.was_stopped() {
                return Ok(result);
            }
        }
        let result = self.ping().await?;
        if self.xa.is_none() && matches!(&result, QueryResult::Ok(ok, _) if ok.status & IN_TRANS == 0) {
            return Ok(result);
        }
        self.packets.close().await;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "every ROLLBACK was killed"))
    }

    /// Runs a multi-statement, given as a COM_QUERY payload. Returns the results up to the first error. The replies to the
    /// commands in `behind` stay unread.
    pub(crate) async fn run_payload(
        &mut self,
        payload: &[u8],
        behind: &[u8],
    ) -> io::Result<Vec<QueryResult>> {
        // If multi-statements are off on the server, a COM_SET_OPTION goes first, and its reply is dropped.
        let set_option =
            if self.multi_option.needed() { command_frames(&MULTI_STATEMENTS_ON) } else { Vec::new() };
        self.write(&[&set_option[..], &command_frames(payload), behind].concat()).await?;
        if !set_option.is_empty() {
            self.packets.packet(PACKET_LIMIT).await?;
        }
        let mut results = Vec::new();
        let mut probed = false;
        loop {
            let (result, more) = self.result().await?;
            results.push(result);
            if !more {
                break;
            }
            // A KILL QUERY between two statements ends the multi-statement silently, and the next packet then belongs to another
            // command. If no command follows, the proxy would wait forever. So after a silence it sends a *probe*, a command
            // without side effects.
            if behind.is_empty() && !probed && self.is_silent().await {
                self.packets.write(&command_frames(&[command::STATISTICS])).await?;
                probed = true;
            }
            self.packets.fill_to(packet::HEADER).await?;

            // A reply to another command starts its sequence ids anew. So a gap shows that the multi-statement was killed.
            let next_sequence = self.packets.arrived()[packet::HEADER - 1];
            if next_sequence != self.sequence.wrapping_add(1) {
                results.push(QueryResult::Error(self.error(Bytes::from_static(KILLED)).await));
                break;
            }
        }

        // Drop the reply to the probe.
        if probed {
            self.next().await?;
        }
        Ok(results)
    }

    /// Whether the server sends nothing for [`SILENCE`].
    async fn is_silent(&mut self) -> bool {
        tokio::time::timeout(SILENCE, self.packets.fill_to(packet::HEADER)).await.is_err()
    }

    /// Reads the next packet, and notes its sequence id.
    async fn next(&mut self) -> io::Result<Bytes> {
        let packet = self.packets.packet(PACKET_LIMIT).await?;
        self.sequence = packet.sequence;
        Ok(packet.payload)
    }

    /// The next packet among the rows of a result. `None` for a large row that exceeds `room` or the memory budget.
    async fn next_if_room(&mut self, room: usize) -> io::Result<Option<Bytes>> {
        self.packets.fill_to(packet::HEADER).await?;
        if packet::header(self.packets.arrived()).is_none_or(|(length, _)| length < LARGE_ROW) {
            return self.next().await.map(Some);
        }
        let (sequence, row) = Box::pin(self.packets.packet_if_room(room, self.result_bytes)).await?;
        self.sequence = sequence;
        Ok(row)
    }

    /// Restores the client's multi-statement option before a query for which it may matter. The option is `Borrowed` if the proxy
    /// has enabled it for itself, although the client has it off.
    pub(super) async fn restore_multi_statements(&mut self, payload: &[u8]) -> io::Result<()> {
        let is_query = payload.first() == Some(&command::QUERY);
        if self.multi_option == MultiOption::Borrowed && is_query && may_be_multi_statement(payload) {
            self.give_back_multi_statements().await
        } else {
            Ok(())
        }
    }

    /// Disables multi-statements if only the proxy enabled them.
    pub(crate) async fn give_back_multi_statements(&mut self) -> io::Result<()> {
        if self.multi_option.given_back() {
            self.packets.send(&MULTI_STATEMENTS_OFF, 0).await?;
            self.packets.packet(PACKET_LIMIT).await?;
        }
        Ok(())
    }

    /// Sends a command unchanged and reads its one result.
    pub(crate) async fn run(&mut self, command: &Command) -> io::Result<QueryResult> {
        self.send(command).await?;
        self.single_result().await
    }

    /// Sends a command unchanged.
    pub(crate) async fn send(&mut self, command: &Command) -> io::Result<()> {
        self.restore_multi_statements(&command.payload).await?;
        self.executions += u64::from(command.is_clients_execution());
        self.packets.write(&command.frames).await
    }

    /// Sends a command in one write with the frames of other commands `before` and `behind` it. The caller reads all replies.
    pub(crate) async fn send_between(
        &mut self,
        before: &[u8],
        command: &Command,
        behind: &[u8],
    ) -> io::Result<()> {
        self.executions += u64::from(command.is_clients_execution());
        self.write(&[before, &command.frames, behind].concat()).await
    }

    /// Reads a result that must be the last. A further one would be mistaken for the next query's.
    pub(crate) async fn single_result(&mut self) -> io::Result<QueryResult> {
        match self.result().await? {
            (result, false) => Ok(result),
            (_, true) => Err(malformed("unexpected second result for one query")),
        }
    }

    /// Reads the results of `count` queries.
    pub(crate) async fn results(&mut self, count: usize) -> io::Result<Vec<QueryResult>> {
        let mut results = Vec::with_capacity(count);
        for _ in 0..count {
            results.push(self.single_result().await?);
        }
        Ok(results)
    }

    /// Reads the result of a prepared query, all of whose columns are strings.
    pub(super) async fn binary_result(&mut self) -> io::Result<QueryResult> {
        Ok(self.result_of(RowFormat::Binary).await?.0)
    }

    /// Reads one result with text rows, and whether another follows.
    fn result(&mut self) -> impl Future<Output = io::Result<(QueryResult, bool)>> {
        self.result_of(RowFormat::Text)
    }

    /// Reads one result, and whether another follows. Its first packet is an OK (0x00), an error (0xff), or the column count of a
    /// result set.
    async fn result_of(&mut self, format: RowFormat) -> io::Result<(QueryResult, bool)> {
        let first = self.next().await?;
        match first.first() {
            Some(0x00) => {
                let ok = OkPacket::read(&first).ok_or_else(|| malformed("a short OK packet"))?;
                let more = ok.status & MORE_RESULTS != 0;

                // `true` says that the packet answers one of the proxy's own queries.
                self.tracked.observe_reply(&first, &ok, true);
                Ok((QueryResult::Ok(ok, first), more))
            }
            Some(0xff) => Ok((QueryResult::Error(self.error(first).await), false)),
            _ => {
                let columns = PayloadReader(&first).lenenc().filter(|c| (1..=65535).contains(c));
                self.rows(columns.ok_or_else(|| malformed("a result without columns"))? as usize, format)
                    .await
            }
        }
    }

    /// The error in an ERR payload, or its replacement if the statement was interrupted as a deadlock victim.
    pub(super) async fn error(&mut self, payload: Bytes) -> ServerError {
        let code = payload.get(1..3).map_or(0, |c| u16::from_le_bytes([c[0], c[1]]));
        self.interrupts.translate_error(code, payload).await
    }

    /// Reads a result set after its column count, and whether another result follows. Rows beyond a limit are read and discarded.
    async fn rows(&mut self, columns: usize, format: RowFormat) -> io::Result<(QueryResult, bool)> {
        let bad_row = || malformed("a malformed row");
        let deprecate_eof = self.deprecates_eof();

        // Skip the column definitions, and in the old protocol the EOF packet behind them.
        for at in 0..columns + usize::from(!deprecate_eof) {
            let definition = self.next().await?;
            if format == RowFormat::Binary && at < columns && !added_columns::defines_string(&definition) {
                return Err(malformed("a column of an image is no string"));
            }
        }
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut too_many = false;
        loop {
            let room = if too_many { 0 } else { IMAGE_BYTES - bytes };
            let Some(payload) = self.next_if_room(room).await? else {
                too_many = true;
                rows = Vec::new();
                continue;
            };

            // 0xff starts an error, and 0xfe the end of the rows. A row whose first value has 16 MiB or more starts with 0xfe
            // too, so the packet's length decides. An EOF packet has fewer than 9 bytes. The OK packet that replaces it under
            // `deprecate_eof` may be longer, but never fills a whole frame.
            let shortest_such_row = if deprecate_eof { packet::MAX_PAYLOAD } else { 9 };
            match payload.first() {
                Some(0xff) => return Ok((QueryResult::Error(self.error(payload).await), false)),
                Some(0xfe) if payload.len() < shortest_such_row => {
                    let end = end_packet(&payload, deprecate_eof).ok_or_else(bad_row)?;
                    if deprecate_eof {
                        self.tracked.observe_reply(&payload, &end, true);
                    }
                    let more = end.status & MORE_RESULTS != 0;
                    return Ok((if too_many { QueryResult::TooMany } else { QueryResult::Rows(rows) }, more));
                }
                _ => {}
            }
            bytes += payload.len();
            too_many |= rows.len() >= self.row_limit || bytes > IMAGE_BYTES;
            if !too_many {
                // Charge the rows to the memory budget. The charge covers the command's earlier results too, whose rows may still
                // be in use.
                self.result_bytes += payload.len() + columns * BYTES_PER_VALUE;
                too_many = bytes > SMALL_RESULT && self.packets.buffered.raise_to(self.result_bytes).is_err();
            }
            if too_many {
                rows = Vec::new();
                continue;
            }
            let row = match format {
                RowFormat::Text => text_row(&payload, columns),
                RowFormat::Binary => added_columns::strings_of_binary_row(&payload, columns),
            };
            rows.push(row.ok_or_else(bad_row)?);
        }
    }
}

/// The frames of a command. Its sequence ids start at 0.
fn command_frames(payload: &[u8]) -> Vec<u8> {
    let (frames, _) = packet::frames(payload, 0);
    frames
}

/// Makes a query return its row even if the session has set `sql_select_limit` to 0.
pub(crate) fn one_row(query: &str) -> String {
    format!("{query} LIMIT 1")
}

/// Whether the queries are small enough to be written before any reply is read.
pub(crate) fn fit_in_pipeline<Q: AsRef<str>>(queries: &[Q]) -> bool {
    queries.iter().map(|query| query.as_ref().len()).sum::<usize>() <= PIPELINE_LIMIT
}

/// The query that shows whether a temporary table shadows this one. The definition in its result then starts with `CREATE
/// TEMPORARY`.
pub(crate) fn show_create(schema: &str, table: &str) -> String {
    format!("SHOW CREATE TABLE {}.{}", identifier(schema), identifier(table))
}
