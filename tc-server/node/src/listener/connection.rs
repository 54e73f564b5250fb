//! An accepted connection, with or without TLS, adapted for tonic and axum.

use super::{Acceptor, Stranger};
use atone_protocol::tls::Peer;
use axum::extract::connect_info;
use axum::serve::{IncomingStream, Listener};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, Sleep, sleep};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tonic::transport::server::Connected;

/// An HTTP connection that sends nothing for this long is closed. No response takes longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// An accepted connection.
pub struct Connection {
    stream: Either<TcpStream, Box<TlsStream<TcpStream>>>,
    /// Whether the client is a coordinator node or a proxy, according to its certificate. It is anonymous without one.
    peer: Peer,
    /// Why the client is not admitted, if the port is limited to the process's own operating system user and root.
    stranger: Option<Stranger>,
    /// Counts the connection against the port's limit until it is dropped.
    _slot: OwnedSemaphorePermit,
    /// The idle timer, if there is one.
    idle: Option<Pin<Box<Sleep>>>,
}

impl Connection {
    pub(super) fn plain(socket: TcpStream, slot: OwnedSemaphorePermit) -> Self {
        Self { stream: Either::Left(socket), peer: Peer::Anonymous, stranger: None, _slot: slot, idle: None }
    }

    pub(super) fn encrypted(stream: TlsStream<TcpStream>, peer: Peer, slot: OwnedSemaphorePermit) -> Self {
        Self { stream: Either::Right(Box::new(stream)), peer, stranger: None, _slot: slot, idle: None }
    }

    /// Records the result of checking the client's operating system user. `None` means that it has passed, or was not checked.
    pub(super) fn of(self, stranger: Option<Stranger>) -> Self {
        Self { stranger, ..self }
    }

    /// Enables the idle timeout.
    pub(super) fn with_idle_timeout(self) -> Self {
        Self { idle: Some(Box::pin(sleep(IDLE_TIMEOUT))), ..self }
    }

    fn reset_idle(&mut self) {
        if let Some(idle) = &mut self.idle {
            idle.as_mut().reset(Instant::now() + IDLE_TIMEOUT);
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl Listener for Acceptor {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        self.next().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// The client of an HTTP request.
#[derive(Debug, Clone)]
pub struct HttpClient {
    pub address: SocketAddr,
    /// Set if the port is limited to the process's own user and root, and the client is neither.
    pub stranger: Option<Stranger>,
}

impl connect_info::Connected<IncomingStream<'_, Acceptor>> for HttpClient {
    fn connect_info(stream: IncomingStream<'_, Acceptor>) -> Self {
        Self { address: *stream.remote_addr(), stranger: stream.io().stranger.clone() }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if read.is_ready() {
            self.reset_idle();
            return read;
        }
        // An idle timeout looks like end of file.
        match &mut self.idle {
            Some(idle) => idle.as_mut().poll(cx).map(Ok),
            None => Poll::Pending,
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
