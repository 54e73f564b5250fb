//! `Packets`, the proxy's buffered connection to a client or a database, which is its *peer*. Consuming buffered bytes never
//! copies them.
//!
//! Its writes can be delayed in three ways:
//!
//! * A *hold* collects them in memory. The proxy can then check or change a reply before the client gets it, or drop it.
//! * A *gate* makes the next write wait for another task, such as one that awaits the coordinator's answer.
//! * A *hook* runs pending work before each write.
//!
//! A `Charge` is a share of the proxy's memory budget (`crate::memory`).
//!
//! The first `impl` of `Packets` has the common methods and those for MySQL, where a *frame* is a header and up to 16 MiB of a
//! *payload*. The second one reads PostgreSQL's messages.

use super::{Stream, transport::Transport};
use crate::memory::{Charge, Overflow, for_text, reserve};
use crate::wire::{
    mysql::{
        compression::Algorithm,
        packet::{HEADER, MAX_PAYLOAD, frames, header},
    },
    postgres::{self, message::Message},
};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use std::any::Any;
use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::oneshot,
};
use tokio_util::io::poll_read_buf;

const READ_SIZE: usize = 16 << 10;
/// A read uses the rest of the buffer if that is at least this large.
const MIN_READ_SIZE: usize = 4 << 10;
/// Maximum replies buffered while a request is still being sent.
const REPLY_BUFFER_LIMIT: usize = 256 << 20;
/// How long a client that has disconnected is still served.
const DISCONNECT_GRACE: Duration = Duration::from_millis(200);
/// A buffer that grew beyond this for one large packet is freed.
const KEEP_SIZE: usize = 256 << 10;

/// One side of a session.
pub struct Packets {
    pub(super) stream: Transport,
    pub(super) buffer: BytesMut,
    /// The stream has unflushed bytes.
    pub(super) unflushed: bool,
    /// The number of bytes needed to make progress. `duplex`, which relays bytes between two streams, buffers this many even if
    /// that exceeds its own limit.
    pub(super) wanted: usize,
    /// The open holds, the innermost last. If there is one, writes go to the innermost instead of the stream.
    held: Vec<Held>,
    /// The gates for which the next write waits. `Err` has the last bytes that the peer gets before the stream is closed.
    gates: VecDeque<oneshot::Receiver<Result<(), Vec<u8>>>>,
    hook: Option<Arc<dyn WriteHook>>,
    /// Incremented whenever the peer is sent something, by any method.
    pub(super) sends: u64,
    /// The read buffer's allocation is larger than [`KEEP_SIZE`]. That must be remembered, because `capacity()` leaves out the
    /// part that has been consumed.
    is_buffer_large: bool,
    /// The charge for what the session buffers of the running command, on its way to or from this peer.
    pub buffered: Charge,
    /// The charge for the text and parameters of this client's running command.
    pub text: Charge,
}

/// Work that must be done before the peer gets any further bytes.
pub trait WriteHook: Send + Sync {
    /// Takes the work that is due, if there is any.
    fn take_pending(&self) -> Option<BoxFuture<'static, ()>>;
}

/// Decides which held writes the peer gets before their hold ends.
pub trait Filter: Any + Send + Sync {
    /// Whether it is time to call [`Self::release`], now that this many bytes are held.
    fn is_due(&self, held: usize) -> bool;

    /// Takes some bytes from the start of `held`, and returns what the peer gets for them.
    fn release<'a>(&'a mut self, held: &'a mut Vec<u8>) -> BoxFuture<'a, Vec<u8>>;
}

/// Writes that are held back.
struct Held {
    bytes: Vec<u8>,
    limit: usize,
    /// The bytes are dropped if the memory budget has no room for them.
    may_be_refused: bool,
    /// Why the bytes were dropped.
    overflow: Option<Overflow>,
    filter: Option<Box<dyn Filter>>,
}

impl Held {
    /// Appends bytes. If they exceed the limit or the budget, it drops all held bytes, and ignores further ones.
    fn add(&mut self, bytes: &[u8], charge: &mut Charge) {
        if self.overflow.is_some() {
            return;
        }
        let size = self.bytes.len() + bytes.len();
        if size > self.limit {
            self.overflow = Some(Overflow::Limit);
        } else if !self.may_be_refused {
            charge.force_to(size);
        } else if charge.raise_to(size).is_err() {
            self.overflow = Some(Overflow::Budget);
        }
        if self.overflow.is_none() {
            reserve(&mut self.bytes, bytes.len());
            self.bytes.extend_from_slice(bytes);
        } else {
            self.bytes = Vec::new();
            charge.release();
        }
    }
}

/// A whole payload.
#[derive(Debug, Clone)]
pub struct Packet {
    /// The sequence number of its last frame.
    pub sequence: u8,
    pub payload: Bytes,
}

impl Packets {
    pub fn new(stream: Stream) -> Self {
        Self {
            stream: Transport::new(stream),
            buffer: BytesMut::with_capacity(READ_SIZE),
            unflushed: false,
            wanted: 0,
            held: Vec::new(),
            gates: VecDeque::new(),
            hook: None,
            sends: 0,
            is_buffer_large: false,
            buffered: Charge::default(),
            text: Charge::default(),
        }
    }

    /// The buffered bytes.
    pub fn arrived(&self) -> &[u8] {
        &self.buffer
    }

    /// The stream, for a TLS handshake. None if unread bytes are buffered.
    pub(crate) fn into_stream(self) -> Option<Stream> {
        self.buffer.is_empty().then_some(self.stream.socket)
    }

    pub fn is_tls(&self) -> bool {
        self.stream.socket.is_tls()
    }

    /// MySQL: all further bytes travel in compressed packets, including those that have arrived already.
    pub fn compress(&mut self, algorithm: Algorithm) -> io::Result<()> {
        self.stream.compress(algorithm, self.buffer.split())
    }

    /// Reads more. False at the end of the stream. Cancel safe.
    pub async fn fill(&mut self) -> io::Result<bool> {
        self.make_room();
        Ok(self.stream.read_buf(&mut self.buffer).await? > 0)
    }

    /// Returns once the peer has disconnected. It only starts to look after `DISCONNECT_GRACE`, because a client may send a last
    /// command and leave without reading the reply. Bytes that arrive meanwhile are buffered up to a limit, beyond which a
    /// disconnect is not detected.
    pub async fn gone(&mut self) {
        tokio::time::sleep(DISCONNECT_GRACE).await;
        while self.buffer.len() < KEEP_SIZE {
            if !self.fill().await.unwrap_or(false) {
                return;
            }
        }
        std::future::pending().await
    }

    /// Whether the peer has closed the connection, or does so within a moment. It discards all that has arrived.
    pub async fn is_closed_by_peer(&mut self) -> bool {
        const MOMENT: std::time::Duration = std::time::Duration::from_millis(100);
        let drain = async {
            while self.fill().await.unwrap_or(false) {
                self.buffer.clear();
            }
        };
        tokio::time::timeout(MOMENT, drain).await.is_ok()
    }

    /// Shortens the TCP keepalive of a client's connection, so that it ends within seconds if the client's host vanishes.
    pub fn shorten_keepalive(&self) {
        match &self.stream.socket {
            Stream::Plain(socket) => atone_protocol::socket::shorten_keepalive(socket),
            Stream::Client(tls) => atone_protocol::socket::shorten_keepalive(tls.get_ref().0),
            Stream::Socket(_) | Stream::Database(_) => {}
        }
    }

    /// Reserves buffer space for a read, and frees the excess left by a large packet.
    pub(super) fn make_room(&mut self) {
        self.free_large_buffer();
        // Packets that were taken share the buffer. While one of them lives, more room means a new allocation.
        if !self.buffer.try_reclaim(READ_SIZE) && self.buffer.capacity() - self.buffer.len() < MIN_READ_SIZE {
            self.buffer.reserve(READ_SIZE);
        }
    }

    fn free_large_buffer(&mut self) {
        self.is_buffer_large |= self.buffer.capacity() > KEEP_SIZE;
        if self.is_buffer_large && self.buffer.is_empty() {
            self.buffer = BytesMut::with_capacity(READ_SIZE);
            self.is_buffer_large = false;
        }
    }

    /// The client has its reply, and may stay idle for long. This frees a large read buffer, and releases the charge.
    pub fn reply_sent(&mut self) {
        self.free_large_buffer();
        if self.held.is_empty() {
            self.buffered.release();
            self.text.release();
        }
    }

    /// Sets the number of bytes that must be buffered before the caller can go on.
    pub fn want(&mut self, bytes: usize) {
        self.wanted = bytes;
    }

    /// Reads until this many bytes are buffered.
    pub async fn fill_to(&mut self, length: usize) -> io::Result<()> {
        while self.buffer.len() < length {
            self.buffer.reserve(length - self.buffer.len());
            if !self.fill().await? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Sets each buffered byte in this range to `byte`.
    pub fn overwrite(&mut self, range: std::ops::Range<usize>, byte: u8) {
        self.buffer[range].fill(byte);
    }

    /// Overwrites buffered bytes with `bytes`, starting at this offset. The length of the buffer stays the same.
    pub fn replace(&mut self, at: usize, bytes: &[u8]) {
        self.buffer[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// Consumes buffered bytes.
    #[inline]
    pub fn take(&mut self, length: usize) -> Bytes {
        self.buffer.split_to(length).freeze()
    }

    /// Removes buffered bytes that are not at the start.
    pub fn cut(&mut self, range: std::ops::Range<usize>) -> Bytes {
        let cut = Bytes::copy_from_slice(&self.buffer[range.clone()]);
        self.buffer.copy_within(range.end.., range.start);
        self.buffer.truncate(self.buffer.len() - range.len());
        cut
    }

    /// Reads one frame and no byte more. A client that requests TLS may send the start of the handshake with it, which must stay
    /// in the socket for the TLS layer.
    pub async fn lone_packet(&mut self, limit: usize) -> io::Result<Packet> {
        self.fill_exactly(HEADER).await?;

        // A load balancer may send a header of the PROXY protocol first, to name its client. None is expected here, so one fails
        // the connection.
        super::proxy_protocol::refuse_header(&self.buffer)?;
        let (length, _) = header(&self.buffer).unwrap_or_default();
        if length > limit.min(MAX_PAYLOAD - 1) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("packet exceeds {limit} bytes")));
        }
        self.fill_exactly(HEADER + length).await?;
        self.packet(limit).await
    }

    /// Like `fill_to`, but reads no byte beyond `length`.
    async fn fill_exactly(&mut self, length: usize) -> io::Result<()> {
        while self.buffer.len() < length {
            let missing = (length - self.buffer.len()) as u64;
            if (&mut self.stream).take(missing).read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }

    /// Reads a whole payload of at most `limit` bytes.
    pub async fn packet(&mut self, limit: usize) -> io::Result<Packet> {
        // One read usually brings a whole reply.
        if let Some((length, sequence)) = header(&self.buffer)
            && length < MAX_PAYLOAD
            && length <= limit.min(self.buffer.len() - HEADER)
        {
            self.buffer.advance(HEADER);
            return Ok(Packet { sequence, payload: self.take(length) });
        }

        // Otherwise join its frames. A frame below the maximum length is the last.
        let mut whole: Option<BytesMut> = None;
        loop {
            self.fill_to(HEADER).await?;
            let (length, sequence) = header(&self.buffer).unwrap_or_default();
            if whole.as_ref().map_or(0, BytesMut::len) + length > limit {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("packet exceeds {limit} bytes"),
                ));
            }
            self.fill_to(HEADER + length).await?;
            self.buffer.advance(HEADER);
            let part = self.buffer.split_to(length);
            match &mut whole {
                None => whole = Some(part),
                Some(whole) => whole.extend_from_slice(&part),
            }
            if length < MAX_PAYLOAD {
                return Ok(Packet { sequence, payload: whole.unwrap_or_default().freeze() });
            }
        }
    }

    /// Reads a whole payload, and returns the sequence number of its last frame. The payload is dropped as it arrives if it exceeds
    /// `limit`, or if the memory budget has no room for it beside the bytes that are `charged` already.
    pub async fn packet_if_room(&mut self, limit: usize, charged: usize) -> io::Result<(u8, Option<Bytes>)> {
        let mut whole = Some(Vec::new());
        loop {
            self.fill_to(HEADER).await?;
            let (length, sequence) = header(&self.buffer).unwrap_or_default();
            self.buffer.advance(HEADER);
            whole.take_if(|whole| {
                let size = whole.len() + length;
                // For a moment, the caller holds the payload beside the values that it copies from it.
                size > limit || self.buffered.raise_to(charged + 2 * size).is_err()
            });
            if let Some(whole) = &mut whole {
                reserve(whole, length);
            }
            self.consume(length, |part| whole.iter_mut().for_each(|whole| whole.extend_from_slice(part)))
                .await?;
            if length < MAX_PAYLOAD {
                self.buffered.lower_to(charged + whole.as_ref().map_or(0, Vec::len));
                return Ok((sequence, whole.map(Bytes::from)));
            }
        }
    }

    /// Hands the next `length` bytes to `take` as they arrive, without buffering them all.
    pub async fn consume(&mut self, mut length: usize, mut take: impl FnMut(&[u8])) -> io::Result<()> {
        while length > 0 {
            self.fill_to(1).await?;
            let part = length.min(self.buffer.len());
            take(&self.buffer[..part]);
            self.buffer.advance(part);
            length -= part;
        }
        Ok(())
    }

    /// Writes bytes that are already framed.
    pub async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if let Some(held) = self.held.last_mut() {
            held.add(bytes, &mut self.buffered);
            let is_due = held.filter.as_ref().is_some_and(|filter| filter.is_due(held.bytes.len()));
            return if is_due { self.write_filtered().await } else { Ok(()) };
        }
        while !self.gates.is_empty() {
            Box::pin(self.pass_gate()).await?;
        }
        self.write_now(bytes).await
    }

    /// Writes what the filter of the innermost hold releases.
    fn write_filtered(&mut self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let Some(mut held) = self.held.pop() else { return Ok(()) };
            let released = match &mut held.filter {
                Some(filter) => filter.release(&mut held.bytes).await,
                None => Vec::new(),
            };
            let written = if released.is_empty() { Ok(()) } else { self.write(&released).await };
            self.held.push(held);
            written
        })
    }

    /// A number that changes whenever the peer is sent something. While it stays the same, the peer has got no new request.
    pub fn sends(&self) -> u64 {
        self.sends
    }

    async fn write_now(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.sends += 1;
        if let Some(pending) = self.hook.as_ref().and_then(|hook| hook.take_pending()) {
            pending.await;
        }
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    pub fn set_hook(&mut self, hook: Arc<dyn WriteHook>) {
        self.hook = Some(hook);
    }

    /// Makes the next write wait for the returned sender. If that sends `Err`, the peer gets those bytes instead, and the
    /// stream is closed.
    pub fn gate(&mut self) -> oneshot::Sender<Result<(), Vec<u8>>> {
        let (sender, receiver) = oneshot::channel();
        self.gates.push_back(receiver);
        sender
    }

    /// Waits for the oldest gate. If its sender has been dropped, the stream is closed.
    async fn pass_gate(&mut self) -> io::Result<()> {
        let Some(gate) = self.gates.front_mut() else { return Ok(()) };
        let passed = gate.await.unwrap_or(Err(Vec::new()));
        self.gates.pop_front();
        let Err(last) = passed else { return Ok(()) };
        self.write_now(&last).await?;
        self.close().await;
        Err(io::ErrorKind::ConnectionAborted.into())
    }

    /// Holds back all further writes, whatever their size. Calls can nest.
    pub fn hold(&mut self) {
        self.hold_committed_up_to(usize::MAX);
    }

    /// Like [`Self::hold`], within a size limit and the memory budget.
    pub fn buffer_up_to(&mut self, limit: usize) {
        self.held.push(Held { bytes: Vec::new(), limit, may_be_refused: true, overflow: None, filter: None });
    }

    /// Like [`Self::buffer_up_to`], for the reply of a write that has committed by then, and so cannot be refused for the budget.
    pub fn hold_committed_up_to(&mut self, limit: usize) {
        self.held.push(Held {
            bytes: Vec::new(),
            limit,
            may_be_refused: false,
            overflow: None,
            filter: None,
        });
    }

    /// Like [`Self::buffer_up_to`], but the filter may let some writes pass earlier.
    pub fn hold_filtered(&mut self, limit: usize, filter: impl Filter) {
        self.held.push(Held {
            bytes: Vec::new(),
            limit,
            may_be_refused: true,
            overflow: None,
            filter: Some(Box::new(filter)),
        });
    }

    /// Sends what the holds have kept so far, because the peer must answer it. They go on holding later writes. If a hold has
    /// dropped its bytes, the peer would never answer, so that is an error.
    pub async fn send_held(&mut self) -> io::Result<()> {
        let mut holds = std::mem::take(&mut self.held);
        if holds.iter().any(|held| held.overflow.is_some()) {
            return Err(io::Error::other(
                "the results before a request for a file are too large to hold back",
            ));
        }
        for held in holds.iter_mut().filter(|held| !held.bytes.is_empty()) {
            self.write(&std::mem::take(&mut held.bytes)).await?;
        }
        self.held = holds;
        Ok(())
    }

    /// Like [`Self::release_whole`]. Also returns the hold's filter, if it has one of this type.
    pub fn release_filtered<F: Filter>(&mut self) -> (Result<Vec<u8>, Overflow>, Option<Box<F>>) {
        let filter = self.held.last_mut().and_then(|held| held.filter.take());
        (self.release_whole(), filter.and_then(|filter| (filter as Box<dyn Any>).downcast().ok()))
    }

    /// Ends the innermost hold, and returns its bytes. The peer gets them only if the caller writes them again.
    pub fn release(&mut self) -> Vec<u8> {
        self.held.pop().map_or_else(Vec::new, |held| held.bytes)
    }

    /// Like [`Self::release`], for a hold with a limit. `Err` says why the hold has dropped its bytes.
    pub fn release_whole(&mut self) -> Result<Vec<u8>, Overflow> {
        self.held.pop().map_or(Ok(Vec::new()), |held| held.overflow.map_or(Ok(held.bytes), Err))
    }

    /// Forwards buffered bytes to the other side.
    pub async fn pass_on(&mut self, length: usize, to: &mut Self) -> io::Result<()> {
        if length > 0 {
            to.write(&self.buffer[..length]).await?;
            self.buffer.advance(length);
        }
        Ok(())
    }

    /// Writes a payload as frames.
    pub async fn send(&mut self, payload: &[u8], sequence: u8) -> io::Result<()> {
        let (bytes, _) = frames(payload, sequence);
        self.write(&bytes).await
    }

    pub async fn close(&mut self) {
        // An error means that the peer has already closed.
        let _ = self.stream.shutdown().await;
    }

    /// Closes, and waits for the peer to close too. A server does so when its statement has ended.
    pub async fn close_and_wait(&mut self) {
        self.close().await;
        while self.fill().await.unwrap_or(false) {
            self.buffer.clear();
        }
    }
}

/// What [`Packets::charged_message`] has found.
pub enum ChargedMessage {
    Read(Message),
    /// The memory budget has no room for the next message, which stays unread.
    NoRoom {
        length: usize,
    },
}

/// PostgreSQL messages.
impl Packets {
    /// Reads a whole message of at most `limit` bytes. Cancel safe.
    pub async fn message(&mut self, limit: usize) -> io::Result<Message> {
        if let Some(message) = self.arrived_message(limit) {
            return Ok(message);
        }
        let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
        self.fill_to(postgres::message::HEADER).await?;
        let (tag, length) = match postgres::header(&self.buffer) {
            Some(Ok(header)) => header,
            Some(Err(what)) => return Err(invalid(what.into())),
            None => return Err(io::ErrorKind::UnexpectedEof.into()),
        };
        if length > limit {
            return Err(invalid(format!("message exceeds {limit} bytes")));
        }
        self.fill_to(length).await?;
        Ok(Message { tag, frame: self.take(length) })
    }

    /// Like [`Self::message`], for a client's message, which is charged to the memory budget as soon as its header gives its
    /// length. `for_text` is the memory that the analysis of such a statement needs.
    pub async fn charged_message(&mut self, limit: usize) -> io::Result<ChargedMessage> {
        self.fill_to(postgres::message::HEADER).await?;
        if let Some(Ok((_, length))) = postgres::header(&self.buffer)
            && length <= limit
            && self.text.raise_to(for_text(length)).is_err()
        {
            return Ok(ChargedMessage::NoRoom { length });
        }
        self.message(limit).await.map(ChargedMessage::Read)
    }

    /// Waits for the header of the next message. Returns its length if it is a row of at least this many bytes.
    pub async fn large_row(&mut self, min_length: usize) -> io::Result<Option<usize>> {
        self.fill_to(postgres::message::HEADER).await?;
        let header = postgres::header(&self.buffer).and_then(Result::ok);
        Ok(header.filter(|(tag, length)| *tag == b'D' && *length >= min_length).map(|(_, length)| length))
    }

    /// The next PostgreSQL message, if it is valid and all of it has arrived. One read usually brings a whole reply.
    #[inline(always)]
    pub fn arrived_message(&mut self, limit: usize) -> Option<Message> {
        let (tag, length) = postgres::header(&self.buffer)?.ok()?;
        (length <= limit.min(self.buffer.len())).then(|| Message { tag, frame: self.take(length) })
    }

    /// Reads exactly one startup packet, including its length.
    pub async fn startup(&mut self, limit: usize) -> io::Result<Vec<u8>> {
        self.fill_exactly(4).await?;
        super::proxy_protocol::refuse_header(&self.buffer)?;
        let length = self.buffer.first_chunk::<4>().map_or(0, |l| u32::from_be_bytes(*l)) as usize;
        if !(8..=limit).contains(&length) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid startup packet length"));
        }
        self.fill_exactly(length).await?;
        Ok(self.take(length).to_vec())
    }

    /// Writes while buffering replies, because the peer may stop reading until its replies are consumed. Holds, gates and the
    /// hook do not apply to this write.
    pub async fn write_while_reading(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.sends += 1;
        poll_fn(|cx| {
            // Write as much as the stream takes. Usually that is everything.
            while !bytes.is_empty()
                && let Poll::Ready(written) = Pin::new(&mut self.stream).poll_write(cx, bytes)?
            {
                if written == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                bytes = &bytes[written..];
            }
            if bytes.is_empty() && Pin::new(&mut self.stream).poll_flush(cx)?.is_ready() {
                return Poll::Ready(Ok(()));
            }
            // Read until the stream takes more.
            loop {
                self.make_room();
                // Bytes that arrived before the close are still readable.
                if ready!(poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.buffer))? == 0 {
                    return Poll::Ready(Ok(()));
                }
                if self.buffer.len() > REPLY_BUFFER_LIMIT {
                    let why = "replies exceed 256 MiB while the request is still being sent";
                    return Poll::Ready(Err(io::Error::other(why)));
                }
            }
        })
        .await
    }
}
