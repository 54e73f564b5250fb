//! Sends the one-row result of a control statement, such as `SELECT atone_create()`, which the proxy answers itself.
//!
//! The server renders the first result, so that it has the client's character set, flags and format. Later results of the same
//! *shape* (column name, length of the value and status flags) reuse those packets, and usually cost no round trip.

use super::{
    command::{Command, End},
    connection::Link,
    result_set::end_packet,
    server::one_row,
};
use crate::settings::Settings;
use atone_proxy_io::wire::mysql::{changes::STATE_CHANGED, packet};
use atone_sql::{mysql::sql::identifier, secret};
use std::sync::Arc;

/// The most shapes that a session remembers.
const SHAPES: usize = 8;
/// The first byte of an ERR packet.
const ERROR: u8 = 0xff;
/// A NULL in a text row.
const NULL: u8 = 0xfb;

/// Everything that the packets around the row depend on.
#[derive(PartialEq)]
struct Shape {
    column: String,
    /// The value's length. None for NULL.
    length: Option<usize>,
    /// The session's status flags before the query.
    status: u16,
}

/// The server's reply, as payloads: column count, column definition, optional EOF, row, end.
struct Rendered {
    shape: Shape,
    /// The session variables under which the server has rendered it. It is reused only under the same ones.
    settings: Arc<Settings>,
    packets: Vec<Vec<u8>>,
}

/// The replies that a session has seen.
#[derive(Default)]
pub(crate) struct ControlResults {
    rendered: Vec<Rendered>,
}

/// Sends one value as a result set whose only column has the name `column`. `binary` asks for the row format of prepared
/// statements.
///
/// `has_joined` is set for the call that joins a local transaction (`Function::JoinLocal`). The reply then says that a local
/// transaction is open, even if the server has none yet. A driver that trusts the flag would otherwise skip its ROLLBACK after an
/// error, and leave an aborted transaction in its pool.
pub(crate) async fn send_control_result(
    link: &mut Link,
    control_results: &mut ControlResults,
    value: Option<&str>,
    column: &str,
    binary: bool,
    has_joined: bool,
) -> Result<(), End> {
    // The end of an xid is secret, because whoever has the whole xid can join or roll back its transaction. The server's logs
    // must not get that part, so the server renders a mask in its place.
    let (shown, secret) = value.map(secret::split).unzip();
    let secret = secret.unwrap_or_default();
    let query = || {
        let mask = char::from(secret::MASK).to_string().repeat(secret.len());
        let value = shown.map_or("NULL".to_owned(), |shown| format!("'{shown}{mask}'"));
        // `one_row` makes the query return its row even if `sql_select_limit` is 0.
        one_row(&format!("SELECT {value} AS {}", identifier(column)))
    };
    let settings = settings_for_reuse(link);

    // If the reply can be neither reused nor remembered, and needs no edit, the query is simply relayed.
    if settings.is_none() && !binary && !has_joined && secret.is_empty() {
        return link.relay(&Command::new(link.server.query_payload(&query()))).await.map(drop);
    }

    // Take the packets of a known shape with a new row, after dropping those that were rendered under other settings. Otherwise
    // have the server render them, and put the secret in.
    let shape =
        Shape { column: column.to_owned(), length: value.map(str::len), status: link.state.lasting_status() };
    let rendered = &mut control_results.rendered;
    rendered.retain(|known| settings.as_ref().is_some_and(|now| Arc::ptr_eq(now, &known.settings)));
    let mut packets = match rendered.iter().find(|known| known.shape == shape) {
        Some(known) => {
            let mut packets = known.packets.clone();
            let row = packets.len() - 2;
            packets[row] = packet::text_row(&[value.map(|value| value.as_bytes().to_vec())]);
            packets
        }
        None => {
            let mut packets = render(link, control_results, &query(), shape, settings).await?;
            if let Some(row) = row_of(&mut packets) {
                unmask(row, secret);
            }
            packets
        }
    };

    // Set the flag for an open transaction. The flags have the same place in an EOF packet and in the OK packet that replaces it.
    if has_joined && let Some([0xfe, _, _, flags, ..]) = packets.last_mut().map(Vec::as_mut_slice) {
        *flags |= atone_proxy_io::wire::mysql::capability::IN_TRANS as u8;
    }
    if binary && let Some(row) = row_of(&mut packets) {
        // Convert the text row to a binary one: a header byte, a NULL bitmap whose first two bits are unused, and the value.
        *row = if row.first() == Some(&NULL) { vec![0, 0b100] } else { [&[0, 0], &row[..]].concat() };
    }
    let mut reply = Vec::new();
    for (payload, sequence) in packets.iter().zip(1..) {
        let (frames, _) = packet::frames(payload, sequence);
        reply.extend(frames);
    }
    Ok(link.client.write(&reply).await?)
}

/// Puts the `secret` in place of the mask that ends a rendered row. It goes byte by byte from the end, because in UTF-16 and
/// UTF-32 zero bytes lie between the characters.
fn unmask(row: &mut [u8], secret: &str) {
    let masked = row.iter_mut().rev().filter(|byte| **byte == secret::MASK);
    for (byte, real) in masked.zip(secret.bytes().rev()) {
        *byte = real;
    }
}

/// The session's variables, if a reply may be remembered or reused now. With state tracking, or after a failed statement, the
/// server's reply may tell the client something new.
fn settings_for_reuse(link: &Link) -> Option<Arc<Settings>> {
    let reports_nothing_new = link.server.tracked.leaves_replies_unchanged()
        && !link.state.is_tracked()
        && link.state.unverified_error().is_none();
    let settings = link.settings.current()?;
    if reports_nothing_new && settings.unreadable.is_none() { Some(settings.clone()) } else { None }
}

/// The row among the packets of a reply. `None` if the reply is an error.
fn row_of(packets: &mut [Vec<u8>]) -> Option<&mut Vec<u8>> {
    match packets {
        [.., row, end] if end.first() != Some(&ERROR) => Some(row),
        _ => None,
    }
}

/// Runs the query. With `settings`, its reply is remembered, unless it has a warning or reports a change of the session's state.
async fn render(
    link: &mut Link,
    control_results: &mut ControlResults,
    query: &str,
    shape: Shape,
    settings: Option<Arc<Settings>>,
) -> Result<Vec<Vec<u8>>, End> {
    link.server.packets.send(&link.server.query_payload(query), 0).await?;
    let deprecate_eof = link.server.deprecates_eof();
    let mut packets = Vec::new();

    // The reply has the column count, the column's definition, an EOF in the old protocol, the row and the end.
    let packet_count = if deprecate_eof { 4 } else { 5 };
    while packets.len() < packet_count {
        packets.push(link.server.packets.packet(1 << 20).await?.payload.to_vec());
        if packets.last().is_some_and(|payload| payload.first() == Some(&ERROR)) {
            return Ok(packets);
        }
    }
    let Some(end) = packets.last().and_then(|end| end_packet(end, deprecate_eof)) else { return Ok(packets) };
    link.state.server_replied(end.status);
    let is_reusable =
        end.warnings == 0 && end.status & STATE_CHANGED == 0 && link.state.lasting_status() == shape.status;
    if is_reusable
        && control_results.rendered.len() < SHAPES
        && let Some(settings) = settings
    {
        control_results.rendered.push(Rendered { shape, settings, packets: packets.clone() });
    }
    Ok(packets)
}
