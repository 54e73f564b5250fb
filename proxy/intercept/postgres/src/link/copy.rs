//! Forwards COPY … FROM STDIN data while watching for an error from the server.

use atone_proxy_io::{
    net::Packets,
    wire::postgres::{LIMIT, Message},
};
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use std::io;

/// Data is forwarded when this much is buffered.
const PASS_ON: usize = 64 << 10;

/// Forwards the client's data until the server sends a message, or the client finishes (`None`).
pub(crate) async fn forward_copy_data(
    database: &mut Packets,
    client: &mut Packets,
) -> io::Result<Option<Message>> {
    let mut waiting = BytesMut::new();
    loop {
        if !waiting.is_empty() && (waiting.len() >= PASS_ON || client.arrived().is_empty()) {
            database.write_while_reading(&waiting).await?;
            waiting.clear();
        }
        tokio::select! {
            biased;
            messages = database.message(LIMIT) => return messages.map(Some),
            message = client.message(LIMIT) => {
                let message = message?;

                // CopyData is collected. CopyDone and CopyFail end the data.
                match message.tag {
                    b'd' => waiting.extend_from_slice(&message.frame),
                    b'c' | b'f' => {
                        waiting.extend_from_slice(&message.frame);
                        // The server ignored any Flush sent before the data.
                        frontend::flush(&mut waiting);
                        database.write_while_reading(&waiting).await?;
                        return Ok(None);
                    }
                    // Drivers send these before they know that it is a COPY. The server ignores them too.
                    b'H' | b'S' => {}
                    tag => {
                        let what = format!("message '{}' in the middle of a COPY", tag.escape_ascii());
                        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
                    }
                }
            }
        }
    }
}
