//! Runs a client's read with more columns than it has asked for, and takes those out of the reply again.
//!
//! A locking read needs the keys of its rows, and a write that follows needs their images. With the added columns one read gives
//! the client its rows and the proxy both of those:
//!
//! ```sql
//! SELECT n FROM stock WHERE id = 7 FOR UPDATE                                         -- from the client
//! SELECT n , CAST(id AS BINARY) AS `atone 0`, … FROM stock WHERE id = 7 FOR UPDATE    -- to the server
//! ```
//!
//! The client's own columns keep their names, types and bytes. For a prepared read the longer text is prepared beside the
//! client's statement, once, and gets the client's parameters.

use super::{
    command::{Command, End},
    connection::Link,
    relay::Relayed,
    result_set::TextRow,
    substitute::prepare,
};
use atone_proxy_branch::ServerError;
use atone_proxy_io::{
    net::Packet,
    wire::mysql::{
        added_columns::{Split, split_off_columns},
        packet::MAX_PAYLOAD,
    },
};

/// A reply that the client has not got yet.
pub(crate) struct HeldReply {
    /// All of it but the final packet.
    pub frames: Vec<u8>,
    /// A summary of the reply.
    pub relayed: Relayed,
    /// The final packet.
    pub end: Packet,
}

/// The result of a read with added columns.
pub(crate) enum ExtendedRead {
    /// The client's reply, and the values of the added columns in each row.
    Rows(HeldReply, Vec<TextRow>),
    /// The server's error. It may concern an added column, which the account may have no right to read.
    Failed(ServerError),
    /// The read cannot run in this form, or its reply is too large to hold.
    Impossible,
}

/// Runs `command`, whose SQL is `text`, with `columns` inserted at the offset `at`. `columns` is the SQL for `count` further
/// items of the select list, each of which gives a binary string. `in_own_transaction`: the proxy has begun the open transaction,
/// so the status flags must not show it.
pub(crate) async fn read_with_added_columns(
    link: &mut Link,
    command: &Command,
    text: &[u8],
    at: usize,
    columns: &str,
    count: usize,
    in_own_transaction: bool,
) -> Result<ExtendedRead, End> {
    let extended_text = || [&text[..at], columns.as_bytes(), &text[at..]].concat();
    let extended = if command.is_query() {
        Some(command.with_text(text, &extended_text()))
    } else {
        extended_execution(link, command, columns, extended_text).await?
    };
    let Some(extended) = extended else { return Ok(ExtendedRead::Impossible) };

    // Run the read, and buffer its reply instead of sending it. `frames` is `None` if the reply is too large for the buffer.
    link.client.buffer_up_to(MAX_PAYLOAD);
    let run = link.relay_but_end(&extended, in_own_transaction).await;
    let frames = link.client.release_whole().ok();
    let (relayed, mut end) = run?;
    if let Some(code) = relayed.outcome.error {
        return Ok(ExtendedRead::Failed(ServerError { code, payload: end.payload }));
    }

    // Take the added columns out. The reply then has fewer packets, so its last one gets a new sequence id. The rows of a
    // prepared statement are in the binary format.
    let split = |frames: Vec<u8>| {
        split_off_columns(&frames, count, !command.is_query(), link.server.deprecates_eof())
    };
    let Some(Split { frames, added, next_sequence }) = frames.and_then(split) else {
        return Ok(ExtendedRead::Impossible);
    };
    end.sequence = next_sequence;
    Ok(ExtendedRead::Rows(HeldReply { frames, relayed, end }, added))
}

/// Builds a COM_STMT_EXECUTE with the client's parameters, for the statement with the added columns. That statement is prepared
/// at its first use. `None` if the server rejects it, or if the parameter types are not known.
async fn extended_execution(
    link: &mut Link,
    command: &Command,
    columns: &str,
    extended_text: impl FnOnce() -> Vec<u8>,
) -> Result<Option<Command>, End> {
    // A client may leave out the parameter types that it has sent before. The longer statement may never have got them, so they
    // are added.
    let Some(mut payload) = link.statements.with_types(&command.payload, link.server.has_attributes()) else {
        return Ok(None);
    };
    let id = match link.statements.extended(&command.payload, columns) {
        Some(id) => id,
        None => {
            // The client's statement has only one such companion, so close any that has other columns.
            link.close_extended(command).await?;
            let (_, Some(id)) = prepare(&mut link.server, &extended_text()).await? else { return Ok(None) };
            let id = u32::from_le_bytes(id);
            link.statements.extended_prepared(&command.payload, columns, id);
            id
        }
    };

    // The statement's id follows the command byte.
    payload[1..5].copy_from_slice(&id.to_le_bytes());
    Ok(Some(Command { is_substitute: true, ..Command::new(payload) }))
}
