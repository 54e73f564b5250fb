//! The packets of MySQL's protocol: their framing, the payloads that the proxy writes itself, and a reader for payloads.
//!
//! A *frame* has a three-byte length, a sequence number and the payload. A length of 0xffffff means that the payload continues in
//! the next frame.

use std::ops::Deref;

/// Bytes before each payload.
pub const HEADER: usize = 4;
/// A payload of this length is continued in the next frame.
pub const MAX_PAYLOAD: usize = 0xff_ffff;

/// The length and sequence number of the next frame, once its header has arrived.
pub fn header(bytes: &[u8]) -> Option<(usize, u8)> {
    let [a, b, c, sequence] = *bytes.first_chunk::<HEADER>()?;
    Some((usize::from(a) | usize::from(b) << 8 | usize::from(c) << 16, sequence))
}

/// Frames a payload, starting at `sequence`. Also returns the next sequence number.
pub fn frames(payload: &[u8], mut sequence: u8) -> (Vec<u8>, u8) {
    let mut bytes = Vec::with_capacity(payload.len() + HEADER + 4 * (payload.len() / MAX_PAYLOAD));
    let mut rest = payload;
    loop {
        let (now, later) = rest.split_at(rest.len().min(MAX_PAYLOAD));
        bytes.extend_from_slice(&(now.len() as u32).to_le_bytes()[..3]);
        bytes.push(sequence);
        bytes.extend_from_slice(now);
        sequence = sequence.wrapping_add(1);
        if now.len() < MAX_PAYLOAD {
            return (bytes, sequence);
        }
        rest = later;
    }
}

/// An ERR payload. `state` is the SQLSTATE, which has five characters. A long message is cut off.
pub fn error(code: u16, state: &str, message: &str) -> Vec<u8> {
    let mut payload = vec![0xff];
    payload.extend(code.to_le_bytes());
    payload.push(b'#');
    payload.extend(state.bytes().chain(std::iter::repeat(b'0')).take(5));
    payload.extend(message.bytes().take(4096));
    payload
}

/// An OK payload with these status flags, and without warnings or a message.
pub fn ok(affected: u64, last_insert_id: u64, status: u16) -> Vec<u8> {
    let mut payload = vec![0];
    put_lenenc(&mut payload, affected);
    put_lenenc(&mut payload, last_insert_id);
    payload.extend(status.to_le_bytes());
    payload.extend([0, 0]);
    payload
}

/// The payload of a row in the text protocol. `None` is NULL.
pub fn text_row(columns: &[Option<impl Deref<Target = [u8]>>]) -> Vec<u8> {
    let mut payload = Vec::new();
    for column in columns {
        match column {
            None => payload.push(0xfb),
            Some(text) => {
                put_lenenc(&mut payload, text.len() as u64);
                payload.extend_from_slice(text);
            }
        }
    }
    payload
}

/// Appends a length-encoded integer.
pub fn put_lenenc(bytes: &mut Vec<u8>, number: u64) {
    match number {
        0..=250 => bytes.push(number as u8),
        251..=0xffff => {
            bytes.push(0xfc);
            bytes.extend(&number.to_le_bytes()[..2]);
        }
        0x1_0000..=0xff_ffff => {
            bytes.push(0xfd);
            bytes.extend(&number.to_le_bytes()[..3]);
        }
        _ => {
            bytes.push(0xfe);
            bytes.extend(number.to_le_bytes());
        }
    }
}

/// A bounds-checked payload reader. None means that the payload is too short.
#[derive(Debug, Clone, Copy)]
pub struct PayloadReader<'a>(pub &'a [u8]);

impl<'a> PayloadReader<'a> {
    pub fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    pub fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    /// A little-endian number of up to eight bytes.
    pub fn number(&mut self, bytes: usize) -> Option<u64> {
        let taken = self.take(bytes)?;
        Some(taken.iter().rev().fold(0, |n, b| n << 8 | u64::from(*b)))
    }

    /// A length-encoded integer.
    #[inline]
    pub fn lenenc(&mut self) -> Option<u64> {
        match self.byte()? {
            small @ 0..=250 => Some(u64::from(small)),
            0xfc => self.number(2),
            0xfd => self.number(3),
            0xfe => self.number(8),
            _ => None,
        }
    }

    /// A length-encoded string.
    #[inline]
    pub fn lenenc_bytes(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.lenenc()?).ok()?;
        self.take(length)
    }

    /// A zero-terminated string. The terminator is consumed.
    pub(crate) fn until_zero(&mut self) -> Option<&'a [u8]> {
        let length = self.0.iter().position(|b| *b == 0)?;
        let taken = self.take(length)?;
        self.byte()?;
        Some(taken)
    }
}
