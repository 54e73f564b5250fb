//! A stream that can switch to MySQL's compressed protocol. Its users read and write plain frames either way.

use super::Stream;
use crate::wire::mysql::compression::{Algorithm, Codec};
use bytes::{Buf, Bytes, BytesMut};
use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

const READ_SIZE: usize = 16 << 10;
/// The most that one write compresses.
const WRITE_SIZE: usize = 64 << 10;

pub(super) struct Transport {
    pub socket: Stream,
    compression: Option<Box<Compression>>,
}

struct Compression {
    codec: Codec,
    /// Compressed bytes that have arrived.
    received: BytesMut,
    /// The unread content of one packet.
    plain: Bytes,
    /// Compressed packets that the socket has not taken yet. The next write or flush sends them first.
    unsent: Bytes,
}

impl Transport {
    pub(crate) fn new(socket: Stream) -> Self {
        Self { socket, compression: None }
    }

    /// Compresses from now on. `received` has the compressed bytes that were read from the socket already.
    pub(crate) fn compress(&mut self, algorithm: Algorithm, received: BytesMut) -> io::Result<()> {
        let codec = Codec::new(algorithm)?;
        let plain = Bytes::new();
        let unsent = Bytes::new();
        self.compression = Some(Box::new(Compression { codec, received, plain, unsent }));
        Ok(())
    }

    fn poll_unsent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(compression) = self.compression.as_mut().filter(|c| !c.unsent.is_empty()) {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &compression.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => compression.unsent.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Transport {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, compression } = self.get_mut();
        let Some(compression) = compression else { return Pin::new(socket).poll_read(cx, buf) };
        let Compression { codec, received, plain, .. } = &mut **compression;
        while plain.is_empty() {
            let decoded =
                codec.decode(received).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
            if let Some((length, content)) = decoded {
                received.advance(length);
                if length > READ_SIZE {
                    // Frees the space of a large packet.
                    *received = BytesMut::from(&received[..]);
                }
                *plain = content.into();
                continue;
            }
            received.reserve(READ_SIZE);
            if ready!(poll_read_buf(Pin::new(&mut *socket), cx, received))? == 0 {
                return Poll::Ready(Ok(()));
            }
        }
        buf.put_slice(&plain.split_to(plain.len().min(buf.remaining())));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Transport {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_unsent(cx))?;
        let Some(compression) = &mut this.compression else {
            return Pin::new(&mut this.socket).poll_write(cx, buf);
        };
        let taken = buf.len().min(WRITE_SIZE);
        let mut packets = Vec::new();
        compression.codec.encode(&buf[..taken], &mut packets);
        compression.unsent = packets.into();
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unsent(cx))?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unsent(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
