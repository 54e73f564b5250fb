//! Builds the parts of a [`Canonical`] key on the stack. Each row of each write has at least one such key.

use super::Canonical;
use crate::text::lossy_text;
use compact_str::CompactString;

/// Five integers fit into this many bytes.
const ON_STACK: usize = 64;

/// The bytes of a key, or of its display form, under construction.
pub struct KeyBytes {
    length: usize,
    /// The bytes, while they fit.
    short: [u8; ON_STACK],
    /// All bytes, once they do not.
    long: Vec<u8>,
}

impl Default for KeyBytes {
    fn default() -> Self {
        Self::new()
    }
}

impl KeyBytes {
    /// An empty key.
    #[inline]
    pub fn new() -> Self {
        Self { length: 0, short: [0; ON_STACK], long: Vec::new() }
    }

    /// Whether the key has no bytes.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Appends bytes as they are.
    #[inline(always)]
    pub fn append(&mut self, bytes: &[u8]) {
        let end = self.length + bytes.len();
        match self.short.get_mut(self.length..end) {
            Some(room) => room.copy_from_slice(bytes),
            None => self.append_to_long(bytes),
        }
        self.length = end;
    }

    #[cold]
    fn append_to_long(&mut self, bytes: &[u8]) {
        if self.long.is_empty() {
            self.long.extend_from_slice(&self.short[..self.length]);
        }
        self.long.extend_from_slice(bytes);
    }

    /// Appends a value after its length.
    #[inline(always)]
    pub fn push_value(&mut self, value: &[u8]) {
        self.append(&(value.len() as u32).to_be_bytes());
        self.append(value);
    }

    /// Appends a length that no value has.
    pub fn push_null(&mut self) {
        self.append(&u32::MAX.to_be_bytes());
    }

    /// The bytes as text.
    pub fn to_text(&self) -> CompactString {
        CompactString::new(lossy_text(self.as_slice()))
    }

    /// The key's bytes.
    pub fn as_slice(&self) -> &[u8] {
        self.short.get(..self.length).unwrap_or(&self.long)
    }
}

impl Canonical {
    /// A value of this index, with its text for display.
    #[inline]
    pub fn new(index: &str, bytes: &KeyBytes, shown: CompactString) -> Self {
        Self { index: index.into(), bytes: bytes.as_slice().into(), shown }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    proptest! {
        #[test]
        fn it_keeps_all_bytes_at_any_length(parts in vec(vec(any::<u8>(), 0..ON_STACK + 2), 0..4)) {
            let mut bytes = KeyBytes::new();
            parts.iter().for_each(|part| bytes.append(part));
            prop_assert_eq!(bytes.as_slice(), parts.concat());
        }
    }
}
