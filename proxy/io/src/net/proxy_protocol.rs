//! The PROXY protocol, versions 1 and 2, with which a load balancer names its client.

use ppp::{v1, v2};
use std::{io, net::SocketAddr};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The longest header of version 1.
const MAX_LINE: usize = 107;

/// Reads the header and nothing after it. `None`: the connection is the load balancer's own, such as a health check.
pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let mut header = vec![0; 4];
    stream.read_exact(&mut header).await?;
    if !is_header(&header) {
        return Err(io::Error::other("it sent something else"));
    }
    if v2::PROTOCOL_PREFIX.starts_with(&header) {
        // Version 2 has 16 fixed bytes, of which the last two give the length of the rest.
        header.resize(16, 0);
        stream.read_exact(&mut header[4..]).await?;
        header.resize(16 + usize::from(u16::from_be_bytes([header[14], header[15]])), 0);
        stream.read_exact(&mut header[16..]).await?;
        let parsed = v2::Header::try_from(&header[..]).map_err(io::Error::other)?;
        return Ok(match (parsed.command, parsed.addresses) {
            (v2::Command::Proxy, v2::Addresses::IPv4(ends)) => {
                Some((ends.source_address, ends.source_port).into())
            }
            (v2::Command::Proxy, v2::Addresses::IPv6(ends)) => {
                Some((ends.source_address, ends.source_port).into())
            }
            _ => None,
        });
    }

    // Version 1 is a line of text. It is read byte by byte, so that none of the client's own bytes are consumed.
    while header.len() < MAX_LINE && !header.ends_with(b"\n") {
        header.push(stream.read_u8().await?);
    }
    Ok(match v1::Header::try_from(&header[..]).map_err(io::Error::other)?.addresses {
        v1::Addresses::Tcp4(ends) => Some((ends.source_address, ends.source_port).into()),
        v1::Addresses::Tcp6(ends) => Some((ends.source_address, ends.source_port).into()),
        v1::Addresses::Unknown => None,
    })
}

/// Fails if a client's first packet is a header.
pub(super) fn refuse_header(first: &[u8]) -> io::Result<()> {
    if !is_header(first) {
        return Ok(());
    }
    tracing::warn!("refused a client that sent a PROXY header: its address is not in proxy_protocol_from");
    Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected PROXY header"))
}

/// Whether these first bytes begin a PROXY header of either version. Neither database protocol starts with the same four bytes.
fn is_header(first: &[u8]) -> bool {
    first.starts_with(b"PROX") || first.starts_with(&v2::PROTOCOL_PREFIX[..4])
}
