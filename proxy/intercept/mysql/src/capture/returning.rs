//! INSERT … RETURNING in a global transaction, as Django and Rails send it to MariaDB.
//!
//! Its reply has no insert id and no affected-row count, which the capture needs to find the new rows. So the proxy counts the
//! returned rows, and asks for the id. The rows are buffered until the write is captured and, in autocommit, committed.

use super::{
    job::{Job, Ran, ReturnedRows},
    write_error::{WriteError, aborted, refused},
};
use crate::plan::auto_increment::STEP_QUERY;
use crate::{
    error::TOO_LARGE,
    link::{
        Command, End, Link, ServerConnection, combined, end_packet, ended_outside, prepare_once,
        reply_but_end, send_between,
    },
};
use atone_proxy_branch::{ClientError, ServerError};
use atone_proxy_io::wire::mysql::reply::{Expect, OkPacket};
use atone_proxy_isolation::BUFFER_LIMIT;
use std::io;

/// How often the query `LAST_ID` is retried after a KILL QUERY that was meant for the INSERT.
const MAX_RETRIES: usize = 10;

/// Returns the first generated key of the last INSERT. On MariaDB it preserves that INSERT's warnings. `LIMIT 1` makes it return
/// its row even if the session has set `sql_select_limit` to 0.
pub(crate) const LAST_ID: &str = "SELECT LAST_INSERT_ID() LIMIT 1";

/// Runs the command unchanged and buffers its rows. `generated` says that the server generates keys for the new rows.
pub(crate) async fn run_returning(
    link: &mut Link,
    command: &Command,
    generated: bool,
    job: Job<'_>,
) -> Result<Ran, WriteError> {
    // Send the command between at most two queries: one for the `step` between generated keys, and one for the first such key.
    // MySQL has no RETURNING and rejects the command, so only MariaDB is asked for that key. `reads_settings` would add a query
    // for the session's settings.
    let before: &[&str] = if job.plan.needs_step() { &[STEP_QUERY] } else { &[] };
    let behind: &[&str] = if generated && link.mysql.is_mariadb() { &[LAST_ID] } else { &[] };
    let reads_settings = false;
    let mut results_before = send_between(link, before, reads_settings, command, behind).await?;
    let step = results_before.pop().and_then(|result| result.number());

    // Buffer the rows, and keep the last packet back. Until `release_whole`, whatever is written to the client goes into that
    // buffer. With `job.autocommit`, the open transaction is the proxy's, which the status flags must hide.
    link.client.buffer_up_to(BUFFER_LIMIT);
    let relayed = reply_but_end(&mut link.client, &mut link.server, Expect::Results, job.autocommit).await;
    let frames = link.client.release_whole();
    let (relayed, end) = relayed?;

    // There is no result to read if no query was sent, or if the server has closed the connection after a packet that is too
    // large.
    let last_insert_id = match (behind, relayed.outcome.error) {
        ([], _) | (_, Some(TOO_LARGE)) => Some(0),
        _ => read_last_id(&mut link.server).await?,
    };
    if let Some(code) = relayed.outcome.error {
        return Err(WriteError::Failed(ServerError { code, payload: end.payload }));
    }

    // Build the OK packet that the INSERT would have had without RETURNING.
    let frames = frames.map_err(|overflow| WriteError::Aborted(ClientError::returned_too_much(overflow)))?;
    let last_insert_id = last_insert_id.ok_or_else(|| aborted("its generated keys are not known"))?;
    let last = end_packet(&end.payload, link.server.deprecates_eof()).ok_or(End::Done)?;
    let ok = OkPacket { affected: relayed.rows, last_insert_id, ..last };
    let returned = Some(ReturnedRows { frames, end: end.sequence });
    Ok(Ran { payload: end.payload, ok, returned, diagnostics: None, step })
}

/// Like [`run_returning`], but it runs `sql` in place of the client's statement.
pub(crate) async fn run_returning_instead(
    link: &mut Link,
    job: Job<'_>,
    sql: &str,
    generated: bool,
) -> Result<Ran, WriteError> {
    let command = if job.statement.command.is_query() {
        Command::new(link.server.query_payload(sql))
    } else {
        // The client expects binary rows.
        let why =
            "the server cannot prepare the INSERT with its keys filled in (give the keys as parameters)";

        prepare_once(&mut link.server, sql).await?.ok_or_else(|| refused(&job.plan.entry.name, why))?
    };
    run_returning(link, &command, generated, job).await
}

/// Reads the result of [`LAST_ID`].
pub(crate) async fn read_last_id(server: &mut ServerConnection) -> io::Result<Option<u64>> {
    let mut result = server.single_result().await?;
    // A KILL QUERY for the INSERT arrived late and hit this query.
    for _ in 0..MAX_RETRIES {
        if !result.was_stopped() {
            break;
        }
        result = server.query_one(LAST_ID).await?;
    }
    Ok(result.number())
}

/// Replies to any autocommit write, with or without RETURNING, as if it had committed by itself. `ran` is the server's reply to
/// the write. `commit` is the server's reply to the proxy's COMMIT, if there is one.
pub(crate) async fn send_autocommit_reply(
    link: &mut Link,
    ran: &Ran,
    commit: Option<&[u8]>,
) -> Result<(), End> {
    // An OK packet is combined with the COMMIT's. A result set ends with one only under CLIENT_DEPRECATE_EOF. Otherwise its EOF
    // packet gets the status of a session outside a transaction. The `false` says that the statement has not failed.
    let deprecate_eof = link.server.deprecates_eof();
    let reply = match (&ran.returned, OkPacket::read(&ran.payload)) {
        (Some(_), Some(own)) if deprecate_eof => combined(&own, &ran.payload, commit),
        (Some(_), _) => ended_outside(&ran.payload, false, deprecate_eof),
        (None, _) => combined(&ran.ok, &ran.payload, commit),
    };
    send_write_reply(link, ran, &reply).await
}

/// Sends the rows that a write has returned, and then this final packet.
pub(crate) async fn send_write_reply(link: &mut Link, ran: &Ran, end: &[u8]) -> Result<(), End> {
    let Some(returned) = &ran.returned else { return link.send_reply(end).await };
    link.client.write(&returned.frames).await?;
    link.send_last_packet(end, returned.end).await
}
