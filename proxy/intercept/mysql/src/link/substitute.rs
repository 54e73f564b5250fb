//! Statements that the proxy prepares on the client's connection, to check a text without running it or to get binary rows.
//!
//! Text that the proxy cannot parse is prepared but never run, so that the client gets the server's own syntax error. A
//! *substitute* is a changed text that runs in place of the client's prepared statement. It must be prepared too, because the
//! client expects rows in the binary format.

use super::{Link, QueryResult};
use super::{
    command::{Command, End},
    relay::buffer_reply,
    server::ServerConnection,
};
use atone_proxy_io::wire::mysql::{
    command,
    packet::{self, HEADER},
    reply::Expect,
};
use std::io;

/// The server's reply to a COM_STMT_PREPARE, and the statement's id if it has succeeded.
pub(super) async fn prepare(
    server: &mut ServerConnection,
    text: &[u8],
) -> io::Result<(Vec<u8>, Option<[u8; 4]>)> {
    server.packets.send(&[&[command::STMT_PREPARE], text].concat(), 0).await?;
    let reply = buffer_reply(server, Expect::Prepared).await?;

    // A successful reply has a zero byte after the packet's header, and then the id.
    let id = reply.get(HEADER..).and_then(|payload| payload.strip_prefix(&[0])?.first_chunk().copied());
    Ok((reply, id))
}

/// Prepares a text without running it, and returns the server's error packet with its header. That may be any error, so callers
/// test `code_of`. `None` if the server accepts the text.
pub(crate) async fn syntax_error(server: &mut ServerConnection, text: &[u8]) -> Result<Option<Vec<u8>>, End> {
    let (reply, id) = prepare(server, text).await?;
    let Some(id) = id else { return Ok(Some(reply)) };
    server.packets.send(&[&[command::STMT_CLOSE], &id[..]].concat(), 0).await?;
    Ok(None)
}

/// The error number, if a reply is an error.
pub(crate) fn code_of(result: &[u8]) -> Option<u16> {
    let error = result.get(HEADER..)?.strip_prefix(&[0xff])?;
    error.first_chunk().map(|code| u16::from_le_bytes(*code))
}

/// Prepares `sql`, a substitute without parameters. Returns the command that executes and closes it. `None`: the server rejects
/// it, as it will usually reject the original.
pub(crate) async fn prepare_once(server: &mut ServerConnection, sql: &str) -> Result<Option<Command>, End> {
    let (_, Some(id)) = prepare(server, sql.as_bytes()).await? else { return Ok(None) };

    // The five bytes behind the statement id are the flags, 0, and the iteration count, 1.
    let execution = [&[command::STMT_EXECUTE], &id[..], &[0, 1, 0, 0, 0]].concat();
    Ok(Some(execute_and_close(execution, id)))
}

/// Prepares `text` in place of the statement that a `command` executes. Returns the command that executes it with the same
/// parameters, and then closes it. `None`: the server rejects the text.
pub(crate) async fn prepare_in_place(
    link: &mut Link,
    command: &Command,
    text: &[u8],
) -> Result<Option<Command>, End> {
    // A client may leave out the parameter types that it has sent before. The new statement has never got them, so they are
    // added.
    let Some(mut payload) = link.statements.with_types(&command.payload, link.server.has_attributes()) else {
        return Ok(None);
    };
    let (_, Some(id)) = prepare(&mut link.server, text).await? else { return Ok(None) };

    // The statement id follows the command byte.
    payload[1..5].copy_from_slice(&id);
    Ok(Some(execute_and_close(payload, id)))
}

/// Runs one of the proxy's queries, whose columns are all strings, as a prepared statement. It takes its parameters from the
/// client's `command`, and `parameters` has their indexes there. `None` if they cannot be read.
pub(crate) async fn query_with_parameters(
    link: &mut Link,
    command: &Command,
    text: &str,
    parameters: &[usize],
) -> io::Result<Option<QueryResult>> {
    let server = &mut link.server;
    let Some(mut payload) = link.statements.selection(&command.payload, server.has_attributes(), parameters)
    else {
        return Ok(None);
    };
    let (reply, id) = prepare(server, text.as_bytes()).await?;
    let Some(id) = id else {
        let error = reply.get(HEADER..).unwrap_or_default().to_vec();
        return Ok(Some(QueryResult::Error(server.error(error.into()).await)));
    };
    payload[1..5].copy_from_slice(&id);
    server.write(&execute_and_close(payload, id).frames).await?;
    server.binary_result().await.map(Some)
}

/// One command whose frames are this execution, followed by the COM_STMT_CLOSE of its statement.
fn execute_and_close(payload: Vec<u8>, id: [u8; 4]) -> Command {
    let close = [&[command::STMT_CLOSE], &id[..]].concat();
    let frames = [packet::frames(&payload, 0).0, packet::frames(&close, 0).0].concat();
    Command { frames: frames.into(), payload: payload.into(), is_substitute: true }
}
