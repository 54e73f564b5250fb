//! INSERT … RETURNING in a global transaction, as Django and Rails send it to MariaDB.
//!
//! Its reply has no insert id and no affected-row count. The rows are buffered until the write is captured
//! and, in autocommit, committed.

use super::{
    write::{Job, Ran},
    write_error::{StatementError, WriteError},
};
use crate::{
    mysql::{
        Command, Connection, End, QueryResult, ServerConnection,
        autocommit::{combined, ended_outside},
        prepared::prepare_once,
        relay,
        server::STOPPED,
        server_errors::TOO_LARGE,
        settings_cache::send_between,
        state::ProtocolState,
    },
    net::Packets,
    txn::{ClientError, ServerError},
    wire::mysql::{
        command,
        reply::{Expect, OkPacket},
    },
};
use bytes::Bytes;
use std::io;

/// The most bytes of returned rows that are buffered.
const MAX_BUFFERED: usize = 64 << 20;

/// How often the query is retried after a KILL QUERY that was meant for the INSERT.
const MAX_RETRIES: usize = 10;

/// Buffered result frames, without the final packet.
pub struct Given {
    frames: Vec<u8>,
    /// The sequence id of the final packet.
    end: u8,
}

/// Returns the first generated key of the last INSERT. On MariaDB it preserves that INSERT's warnings.
pub const LAST_ID: &str = "SELECT LAST_INSERT_ID() LIMIT 1";

/// Runs the command unchanged and buffers its rows. `generated`: the server generates keys.
pub async fn run_returning(
    conn: &mut Connection,
    command: &Command,
    generated: bool,
    autocommit: bool,
) -> Result<(OkPacket, Bytes, Option<Given>), WriteError> {
    let behind = &[LAST_ID][..usize::from(generated && conn.frontend.mysql.is_mariadb())];
    send_between(conn, &[], false, command, behind).await.map_err(WriteError::End)?;
    conn.client.hold_up_to(MAX_BUFFERED);
    let relayed = relay::reply_but_end(&mut conn.client, &mut conn.server, Expect::Results, autocommit).await;
    let frames = conn.client.release_whole();
    let (relayed, end) = relayed.map_err(WriteError::End)?;
    let last_insert_id = match (behind, relayed.outcome.error) {
        ([], _) | (_, Some(TOO_LARGE)) => Some(0),
        _ => read_last_id(&mut conn.server).await?,
    };
    if let Some(code) = relayed.outcome.error {
        return Err(StatementError::Failed(ServerError { code, payload: end.payload }).into());
    }
    let aborted = |failure| WriteError::from(StatementError::Aborted(failure));
    let most = format!("the write returns over {} MiB", MAX_BUFFERED >> 20);
    let frames = frames.ok_or_else(|| aborted(ClientError::too_large(&most)))?;
    let last_insert_id = last_insert_id
        .ok_or_else(|| aborted(ClientError::rolled_back("its generated keys are not known")))?;
    let ok = OkPacket { affected: relayed.rows, last_insert_id, ..end_of_rows(&conn.server, &end.payload) };
    Ok((ok, end.payload, Some(Given { frames, end: end.sequence })))
}

/// Like [`run_returning`], for a text that replaces the client's.
pub async fn run_returning_instead(
    conn: &mut Connection,
    job: Job<'_>,
    sql: &str,
    generated: bool,
) -> Result<(OkPacket, Bytes, Option<Given>), WriteError> {
    let command = if job.command.code() == command::QUERY {
        let payload = conn.server.query_payload(sql);
        Command::new(payload)
    } else {
        // The client expects binary rows.
        let why =
            "the server cannot prepare the INSERT with its keys filled in (give the keys as parameters)";
        let refused = || StatementError::Refused(ClientError::table(&job.plan.entry.name, why));
        prepare_once(&mut conn.server, sql).await.map_err(WriteError::End)?.ok_or_else(refused)?
    };
    let executed = conn.server.executed;
    let ran = run_returning(conn, &command, generated, job.autocommit).await;
    conn.server.executed = executed;
    ran
}

/// Reads the result of [`LAST_ID`].
pub async fn read_last_id(server: &mut ServerConnection) -> io::Result<Option<u64>> {
    let mut result = server.single_result().await?;
    // A KILL QUERY for the INSERT arrived late and hit this query.
    for _ in 0..MAX_RETRIES {
        match &result {
            QueryResult::Error(error) if STOPPED.contains(&error.code) => {
                result = server.query_one(LAST_ID).await?;
            }
            _ => break,
        }
    }
    let reply = match &result {
        QueryResult::Rows(rows) => rows.first().and_then(|row| row.first()?.as_deref()),
        QueryResult::Ok(..) | QueryResult::TooMany | QueryResult::Error(_) => None,
    };
    Ok(reply.and_then(|reply| std::str::from_utf8(reply).ok()?.parse().ok()))
}

/// Reads the packet that ends a result set.
pub fn end_of_rows(server: &ServerConnection, end: &[u8]) -> OkPacket {
    let number = |at: usize| end.get(at..at + 2).map_or(0, |n| u16::from_le_bytes([n[0], n[1]]));
    let ok = OkPacket::read(end).filter(|_| server.deprecates_eof());
    ok.unwrap_or_else(|| OkPacket {
        affected: 0,
        last_insert_id: 0,
        status: number(3),
        status_at: 3,
        warnings: number(1),
        info: Vec::new(),
    })
}

/// Sends the buffered rows to the client.
pub async fn send_rows(client: &mut Packets, given: Option<&Given>) -> Result<(), End> {
    match given {
        Some(given) => Ok(client.write(&given.frames).await?),
        None => Ok(()),
    }
}

/// The sequence id of the reply's final packet.
pub fn end_of(state: &ProtocolState, ran: &Ran) -> u8 {
    ran.given.as_ref().map_or(state.reply_sequence, |given| given.end)
}

/// Replies to an autocommit statement as if it had committed by itself.
pub async fn send_autocommit_reply(
    conn: &mut Connection,
    ran: &Ran,
    commit: Option<&[u8]>,
) -> Result<(), End> {
    let deprecate_eof = conn.server.deprecates_eof();
    let reply = match (&ran.given, OkPacket::read(&ran.payload)) {
        (Some(_), Some(own)) if deprecate_eof => combined(&own, &ran.payload, commit),
        (Some(_), _) => ended_outside(&ran.payload, false, deprecate_eof),
        (None, _) => combined(&ran.ok, &ran.payload, commit),
    };
    send_rows(&mut conn.client, ran.given.as_ref()).await?;
    conn.send_last_packet(&reply, end_of(&conn.state, ran)).await
}
