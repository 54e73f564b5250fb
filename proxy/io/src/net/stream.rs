//! A connection that can be upgraded to TLS.

use super::Packets;
use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::{client, rustls::pki_types::CertificateDer, server};

pub enum Stream {
    Plain(TcpStream),
    /// A Unix socket to a database.
    Socket(UnixStream),
    /// TLS with a client.
    Client(Box<server::TlsStream<TcpStream>>),
    /// TLS with a database.
    Database(Box<client::TlsStream<TcpStream>>),
}

impl Stream {
    pub fn is_tls(&self) -> bool {
        matches!(self, Self::Client(_) | Self::Database(_))
    }
}

/// What a handshake needs to know about a connection.
impl Packets {
    pub fn is_socket(&self) -> bool {
        matches!(self.stream.socket, Stream::Socket(_))
    }

    /// The certificate of a database.
    pub fn peer_certificate(&self) -> Option<&CertificateDer<'static>> {
        let Stream::Database(stream) = &self.stream.socket else { return None };
        stream.get_ref().1.peer_certificates()?.first()
    }

    /// The socket, for a TLS handshake. Bytes that came before the handshake must not count as encrypted.
    pub fn into_tcp(self) -> io::Result<TcpStream> {
        match self.into_stream() {
            Some(Stream::Plain(stream)) => Ok(stream),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "bytes before the TLS handshake, or TLS inside TLS",
            )),
        }
    }
}

/// Treats a close without TLS's closing alert as a normal end, since many peers close that way. Both database protocols have
/// frames, so a truncated message is still noticed.
fn tolerate_eof(read: Poll<io::Result<()>>) -> Poll<io::Result<()>> {
    read.map(|read| read.or_else(|e| if e.kind() == io::ErrorKind::UnexpectedEof { Ok(()) } else { Err(e) }))
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(s) => Pin::new(s).poll_read(cx, buf),
            Self::Socket(s) => Pin::new(s).poll_read(cx, buf),
            Self::Client(s) => tolerate_eof(Pin::new(s).poll_read(cx, buf)),
            Self::Database(s) => tolerate_eof(Pin::new(s).poll_read(cx, buf)),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(s) => Pin::new(s).poll_write(cx, buf),
            Self::Socket(s) => Pin::new(s).poll_write(cx, buf),
            Self::Client(s) => Pin::new(s).poll_write(cx, buf),
            Self::Database(s) => Pin::new(s).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(s) => Pin::new(s).poll_flush(cx),
            Self::Socket(s) => Pin::new(s).poll_flush(cx),
            Self::Client(s) => Pin::new(s).poll_flush(cx),
            Self::Database(s) => Pin::new(s).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(s) => Pin::new(s).poll_shutdown(cx),
            Self::Socket(s) => Pin::new(s).poll_shutdown(cx),
            Self::Client(s) => Pin::new(s).poll_shutdown(cx),
            Self::Database(s) => Pin::new(s).poll_shutdown(cx),
        }
    }
}
