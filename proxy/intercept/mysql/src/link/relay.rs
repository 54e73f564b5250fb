//! Relays commands and replies byte for byte.
//!
//! A reply streams through as it arrives, and is only scanned for its end. A caller that may still have to change the outcome
//! holds the final packet back: the client cannot act on a result before it has seen that packet.
//!
//! A `Tracker` does that scan. `Expect` tells it which kind of reply the command has. Each `advance` returns a `Progress` with
//! the number of bytes that can be forwarded: `More` must be read, the client must send a `File`, or these bytes `End` the reply.
//!
//! `server.tracked` has nothing to do with the `Tracker`. With `session_track_transaction_info`, the server reports to the client
//! what its transaction has done. `server.tracked` removes the traces of the proxy's own queries from those reports
//! (`super::tracking`).
//!
//! A packet travels as one or more *frames*, each with a header and up to `MAX_PAYLOAD` bytes. A packet that starts with 0xff is
//! an error, and one with 0xfe ends a result set.

use super::{
    command::{Command, End},
    server::ServerConnection,
    state::outside,
};
use crate::error::malformed;
use atone_proxy_io::{
    net::{Packet, Packets},
    wire::mysql::{
        command::{self, expect},
        packet::{HEADER, MAX_PAYLOAD, header},
        reply::{Expect, OkPacket, Outcome, Progress, Tracker},
    },
};
use std::io;

/// The greatest value of `max_allowed_packet`, and so the longest command, in bytes.
const MAX_LENGTH: usize = 1 << 30;

/// The size limit for a reply's final packet, in bytes.
const END_LIMIT: usize = 1 << 20;
/// The payload that stands in for a large command which is streamed without being read. That command may be a multi-statement, so
/// this is a COM_QUERY that looks like one.
const LARGE: &[u8] = b"\x03;;";

/// Commands whose replies carry transaction state tracking.
const TRACKED_COMMANDS: [u8; 5] =
    [command::QUERY, command::STMT_EXECUTE, command::PING, command::INIT_DB, command::STMT_RESET];

/// A summary of a relayed reply.
pub(crate) struct Relayed {
    pub outcome: Outcome,
    /// The number of rows.
    pub rows: u64,
}

impl Relayed {
    pub(crate) fn failed(&self) -> bool {
        self.outcome.error.is_some()
    }
}

/// Relays the reply to a command that the proxy has read in full and has already sent. For a larger one, see `stream_command`.
pub(crate) async fn relay_reply(
    client: &mut Packets,
    server: &mut ServerConnection,
    command: &Command,
) -> Result<Relayed, End> {
    let code = command.code();
    let Some(expect) = expect(code) else { return reply_to_unknown(client, server).await };

    // If the proxy's own queries have changed the tracked state, the final packet must be rewritten.
    if TRACKED_COMMANDS.contains(&code) && !server.tracked.leaves_replies_unchanged() {
        let hides_transaction = false;
        let (relayed, end) = reply_but_end(client, server, expect, hides_transaction).await?;
        if end.payload.first() == Some(&0xfe) {
            // The client has read a result set itself, so the flags for a read need no longer be hidden.
            server.tracked.read();
        }
        let reply = server.tracked.send_reply(&end.payload);
        client.send(&reply, end.sequence).await?;
        return Ok(relayed);
    }

    // Otherwise relay the reply as it is. Note the state that it reports, and whether the client has switched multi-statements
    // on or off.
    let relayed = reply(client, server, expect).await?;
    if let Some(state) = relayed.outcome.transaction {
        server.tracked.relayed(state);
    }
    if code == command::SET_OPTION && relayed.outcome.error.is_none() {
        server.option_set(&command.payload);
    }
    Ok(relayed)
}

/// Relays a reply, but returns the final packet instead of sending it. `hides_transaction` says that the proxy has begun the open
/// transaction, so the status flags that the client gets must not show it.
pub(crate) async fn reply_but_end(
    client: &mut Packets,
    server: &mut ServerConnection,
    expect: Expect,
    hides_transaction: bool,
) -> Result<(Relayed, Packet), End> {
    let mut tracker = Tracker::new(expect, server.capabilities());
    loop {
        let progress = tracker.advance(server.packets.arrived());

        // Forward all bytes before the final packet, which starts at `tracker.last`.
        let count = match progress {
            Progress::End(_) => tracker.last,
            Progress::More(count) | Progress::File(count) => count,
            Progress::Malformed(_) => 0,
        };
        let mut bytes = server.packets.take(count).to_vec();

        // `statuses` has the offsets of the two-byte status flags in these bytes. `outside` turns them into those of a session
        // without an open transaction.
        if hides_transaction {
            for &at in tracker.statuses.iter().filter(|at| **at + 2 <= count) {
                let status = outside(u16::from_le_bytes([bytes[at], bytes[at + 1]]));
                bytes[at..at + 2].copy_from_slice(&status.to_le_bytes());
            }
        }
        client.write(&bytes).await?;
        match progress {
            Progress::End(_) => {
                let end = final_packet(server, &mut tracker).await?;
                if end.payload.first() != Some(&0xff)
                    && let Some(ok) = OkPacket::read(&end.payload)
                {
                    let answers_proxy = false;
                    server.tracked.observe_reply(&end.payload, &ok, answers_proxy);
                }
                return Ok((Relayed { rows: tracker.rows, outcome: tracker.outcome }, end));
            }
            // The count is 0, because the bytes have been forwarded above.
            Progress::File(_) => forward_part(Progress::File(0), &mut tracker, client, server).await?,
            Progress::More(_) => forward_part(Progress::More(0), &mut tracker, client, server).await?,
            wrong @ Progress::Malformed(_) => forward_part(wrong, &mut tracker, client, server).await?,
        }
    }
}

/// Reads a reply's final packet. An error that the proxy has caused, as by interrupting a deadlock victim, is replaced.
async fn final_packet(server: &mut ServerConnection, tracker: &mut Tracker) -> io::Result<Packet> {
    let mut end = server.packets.packet(END_LIMIT).await?;
    if let Some(code) = tracker.outcome.error {
        let error = server.interrupts.translate_error(code, end.payload).await;
        tracker.outcome.error = Some(error.code);
        end.payload = error.payload;
    }
    Ok(end)
}

/// Streams a command whose first frame has not been read yet, and relays its reply. `first` is the length of that frame.
pub(crate) async fn stream_command(
    client: &mut Packets,
    server: &mut ServerConnection,
    first: usize,
) -> Result<Relayed, End> {
    client.fill_to(HEADER + 1).await?;
    let expect = expect(client.arrived()[HEADER]);
    pass_frames(client, server, first).await?;
    match expect {
        Some(expect) => reply(client, server, expect).await,
        None => reply_to_unknown(client, server).await,
    }
}

/// Streams a large command to the server. `first` is the length of its first frame. A frame below the maximum length is the last.
async fn pass_frames(client: &mut Packets, server: &mut ServerConnection, first: usize) -> io::Result<()> {
    // The proxy may have enabled multi-statements for its own queries. The client's command must run under the client's option.
    server.restore_multi_statements(LARGE).await?;
    let mut length = first;
    loop {
        pass_frame(client, &mut server.packets, length).await?;
        if length < MAX_PAYLOAD {
            return Ok(());
        }
        length = next_frame_length(client).await?;
    }
}

/// Waits for the header of the client's next frame, and returns the length of its payload.
async fn next_frame_length(client: &mut Packets) -> io::Result<usize> {
    client.fill_to(HEADER).await?;
    Ok(header(client.arrived()).map_or(0, |(length, _)| length))
}

/// Streams one frame.
async fn pass_frame(from: &mut Packets, to: &mut Packets, length: usize) -> io::Result<()> {
    let mut remaining = HEADER + length;
    while remaining > 0 {
        if from.arrived().is_empty() && !from.fill().await? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let available = from.arrived().len().min(remaining);
        from.pass_on(available, to).await?;
        remaining -= available;
    }
    Ok(())
}

/// Relays a whole reply. Only a final error may be replaced, as that of a deadlock victim is.
async fn reply(client: &mut Packets, server: &mut ServerConnection, expect: Expect) -> Result<Relayed, End> {
    let mut tracker = Tracker::new(expect, server.capabilities());
    loop {
        match tracker.advance(server.packets.arrived()) {
            Progress::End(count) => {
                if tracker.outcome.error.is_some_and(|code| server.interrupts.may_translate(code)) {
                    server.packets.pass_on(tracker.last, client).await?;
                    let end = final_packet(server, &mut tracker).await?;
                    client.send(&end.payload, end.sequence).await?;
                } else {
                    server.packets.pass_on(count, client).await?;
                }
                return Ok(Relayed { rows: tracker.rows, outcome: tracker.outcome });
            }
            progress => forward_part(progress, &mut tracker, client, server).await?,
        }
    }
}

/// Forwards a part of a reply that is not its end. Then it waits for more bytes, or streams the file that the server has
/// requested.
async fn forward_part(
    progress: Progress,
    tracker: &mut Tracker,
    client: &mut Packets,
    server: &mut ServerConnection,
) -> Result<(), End> {
    match progress {
        Progress::More(count) | Progress::End(count) => {
            server.packets.pass_on(count, client).await?;
            if !server.packets.fill().await? {
                let rest = server.packets.arrived().len();
                server.packets.pass_on(rest, client).await?;
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
        Progress::File(count) => {
            server.packets.pass_on(count, client).await?;
            client.send_held().await?;
            send_file(client, server).await?;
            tracker.file_sent();
        }
        Progress::Malformed(what) => return Err(malformed(what).into()),
    }
    Ok(())
}

/// LOCAL INFILE: streams the client's frames up to an empty packet, which ends the file.
///
/// An empty frame after a full one is no packet of its own. It only ends a packet whose size is a multiple of `MAX_PAYLOAD`.
async fn send_file(client: &mut Packets, server: &mut ServerConnection) -> io::Result<()> {
    let mut continues_packet = false;
    loop {
        let length = next_frame_length(client).await?;
        pass_frame(client, &mut server.packets, length).await?;
        if length == 0 && !continues_packet {
            return Ok(());
        }
        continues_packet = length == MAX_PAYLOAD;
    }
}

/// Relays the reply to an unknown command. If the server accepts the command, as for replication or clone, the proxy only copies
/// bytes for the rest of the session. If the server rejects it, the session goes on as usual. Otherwise any account could escape
/// the proxy's checks by sending an invalid command.
async fn reply_to_unknown(client: &mut Packets, server: &mut ServerConnection) -> Result<Relayed, End> {
    server.packets.fill_to(HEADER + 1).await?;
    match server.packets.arrived()[HEADER] {
        0xff => reply(client, server, Expect::One).await,
        _ => Err(copy_both_ways(client, server).await),
    }
}

/// Copies both directions until one side closes.
async fn copy_both_ways(client: &mut Packets, server: &mut ServerConnection) -> End {
    loop {
        let from_client = client.arrived().len();
        let from_server = server.packets.arrived().len();
        let passed = async {
            client.pass_on(from_client, &mut server.packets).await?;
            server.packets.pass_on(from_server, client).await?;
            tokio::select! {
                more = client.fill() => more,
                more = server.packets.fill() => more,
            }
        };
        match passed.await {
            Ok(true) => {}
            Ok(false) => return End::Done,
            Err(error) => return End::Broken(error),
        }
    }
}

/// Waits until the whole command is buffered, and returns its size with the frame headers, and its last sequence id.
///
/// A caller needs this to search the whole command, or before it takes a *fence*, the lock that keeps global transactions out of
/// tables. If the command were streamed under that fence, a slow client could prolong the fence.
pub(crate) async fn await_whole(client: &mut Packets) -> Result<(usize, u8), End> {
    let mut bytes = 0;
    while bytes <= MAX_LENGTH {
        client.fill_to(bytes + HEADER).await?;
        let (length, sequence) = header(&client.arrived()[bytes..]).unwrap_or_default();
        bytes += HEADER + length;
        client.fill_to(bytes).await?;
        if length < MAX_PAYLOAD {
            return Ok((bytes, sequence));
        }
    }
    Err(malformed("the query exceeds 1 GiB").into())
}

/// Reads one whole reply as raw frames.
pub(crate) async fn buffer_reply(server: &mut ServerConnection, expect: Expect) -> io::Result<Vec<u8>> {
    let mut tracker = Tracker::new(expect, server.capabilities());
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
