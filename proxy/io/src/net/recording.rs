//! [`Recording`]: a bounded copy of the start of a reply that streams to the client.

/// A copy of a stream's bytes, up to a limit. Its buffer is reused.
#[derive(Debug, Default)]
pub struct Recording {
    bytes: Vec<u8>,
    is_cut: bool,
}

/// The bytes of a reply, as far as the proxy has them.
#[derive(Debug, Clone, Copy)]
pub enum Recorded<'a> {
    Whole(&'a [u8]),
    /// The start of the reply, which may end within a message.
    Start(&'a [u8]),
}

impl<'a> Recorded<'a> {
    pub fn bytes(self) -> &'a [u8] {
        match self {
            Self::Whole(bytes) | Self::Start(bytes) => bytes,
        }
    }

    pub fn is_whole(self) -> bool {
        matches!(self, Self::Whole(_))
    }
}

impl Recording {
    /// The limit for a reply that will probably not be needed. A buffer of this size is kept for the next.
    pub const SHORT: usize = 8 << 10;
    /// The limit for any other reply.
    pub const LONG: usize = 1 << 20;

    /// Adds the next bytes. `limit` is asked only once the recording is no longer short.
    pub fn add(&mut self, bytes: &[u8], limit: impl FnOnce() -> usize) {
        if self.is_cut {
            return;
        }
        let limit = if self.bytes.len() + bytes.len() <= Self::SHORT { Self::SHORT } else { limit() };
        let room = limit.saturating_sub(self.bytes.len());
        self.is_cut = bytes.len() > room;
        self.bytes.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }

    /// Records nothing more.
    pub fn cut(&mut self) {
        self.is_cut = true;
    }

    pub fn recorded(&self) -> Recorded<'_> {
        if self.is_cut { Recorded::Start(&self.bytes) } else { Recorded::Whole(&self.bytes) }
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        self.bytes.shrink_to(Self::SHORT);
        self.is_cut = false;
    }
}
