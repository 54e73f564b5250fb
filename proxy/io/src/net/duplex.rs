//! Full-duplex relay. A side that is slow to read must not stop the other direction, because each side may be
//! waiting for the other to read.
//!
//! `duplex` takes one step and reports it as an `Event`. Between the steps, the caller inspects the bytes that have arrived, and
//! decides how many of them are *free* to be forwarded.

use super::Packets;
use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::AsyncWrite;
use tokio_util::io::poll_read_buf;

/// Bytes buffered per direction before its source is paused.
const HELD: usize = 256 << 10;

/// What one step of the relay has done. The counts are bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// Bytes arrived from the first side.
    FirstReceived,
    /// Bytes arrived from the second side.
    SecondReceived,
    /// Bytes of the first side were forwarded.
    FirstPassed(usize),
    /// Bytes of the second side were forwarded.
    SecondPassed(usize),
    /// The first side closed.
    FirstEnded,
    /// The second side closed.
    SecondEnded,
}

/// Forwards or reads, whichever is possible first. `free` is the number of buffered bytes of each side that
/// may be forwarded. Cancel safe.
pub async fn duplex(first: &mut Packets, second: &mut Packets, free: (usize, usize)) -> io::Result<Event> {
    poll_fn(|cx| {
        if let Poll::Ready(passed) = pass(cx, first, second, free.0) {
            return Poll::Ready(passed.map(Event::FirstPassed));
        }
        if let Poll::Ready(passed) = pass(cx, second, first, free.1) {
            return Poll::Ready(passed.map(Event::SecondPassed));
        }
        if let Poll::Ready(more) = read(cx, second) {
            return Poll::Ready(more.map(|m| if m { Event::SecondReceived } else { Event::SecondEnded }));
        }
        if let Poll::Ready(more) = read(cx, first) {
            return Poll::Ready(more.map(|m| if m { Event::FirstReceived } else { Event::FirstEnded }));
        }
        Poll::Pending
    })
    .await
}

/// Forwards up to `free` buffered bytes, and returns how many the other side has taken.
fn pass(cx: &mut Context<'_>, from: &mut Packets, to: &mut Packets, free: usize) -> Poll<io::Result<usize>> {
    // Flush what the TLS layer has buffered before anything else.
    if to.unflushed {
        ready!(Pin::new(&mut to.stream).poll_flush(cx))?;
        to.unflushed = false;
    }
    if free == 0 {
        return Poll::Pending;
    }
    let written = ready!(Pin::new(&mut to.stream).poll_write(cx, &from.buffer[..free]))?;
    if written == 0 {
        return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
    }
    to.sends += 1;
    to.unflushed = Pin::new(&mut to.stream).poll_flush(cx)?.is_pending();
    drop(from.take(written));
    Poll::Ready(Ok(written))
}

/// Reads more unless the buffer is full. Returns false at the end of the stream.
fn read(cx: &mut Context<'_>, from: &mut Packets) -> Poll<io::Result<bool>> {
    // The buffer may exceed `HELD` if the caller needs a larger message in one piece (`Packets::want`).
    if from.buffer.len() >= HELD.max(from.wanted) {
        return Poll::Pending;
    }
    from.make_room();
    let read = ready!(poll_read_buf(Pin::new(&mut from.stream), cx, &mut from.buffer))?;
    Poll::Ready(Ok(read > 0))
}
