//! A read's reply, buffered until its lock check.

use crate::isolation::read_committed::BUFFER_LIMIT;

/// A reply that the client may get later.
#[derive(Debug, Default)]
pub struct Held {
    pub frames: Vec<u8>,
    /// The offset of its CommandComplete.
    pub complete: Option<usize>,
    /// It exceeded the buffer limit, and was discarded.
    pub overflow: bool,
    /// The results of the proxy's queries before and after the read.
    pub told: Vec<Vec<Vec<Option<Vec<u8>>>>>,
    /// It was not buffered, because the session does not use `read_committed`.
    pub passed: bool,
}

impl Held {
    /// Appends messages.
    pub fn extend(&mut self, frames: &[u8]) {
        self.overflow |= self.frames.len() + frames.len() > BUFFER_LIMIT;
        if self.overflow {
            self.frames = Vec::new();
        } else {
            self.frames.extend(frames);
        }
    }
}
