//! [`Datum`]: the bytes of one value.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    ops::Deref,
};

/// The most bytes that are stored in place. With the length and the variant, a datum then takes 32 bytes, also in an `Option`.
const INLINE: usize = 30;

/// The bytes of one column's value, or of one key. It reads, compares and hashes like a `[u8]`.
///
/// Most values are numbers, dates and short names. Those are stored in place, so a row of them takes one allocation, and not one
/// for each column.
#[derive(Clone)]
pub struct Datum(Storage);

#[derive(Clone)]
enum Storage {
    Inline { length: u8, bytes: [u8; INLINE] },
    Heap(Box<[u8]>),
}

impl Datum {
    /// Its bytes.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline { length, bytes } => &bytes[..usize::from(*length)],
            Storage::Heap(bytes) => bytes,
        }
    }

    /// For a datum that is stored in place: numbers that sort like its bytes. Comparing them needs no call of `memcmp`. That
    /// works because the unused bytes are zero.
    ///
    /// The two numbers are the first and the last 16 of the 30 bytes. The length comes last, and orders `a` before `a\0`.
    #[inline]
    fn as_numbers(&self) -> Option<(u128, u128, u8)> {
        let Storage::Inline { length, bytes } = &self.0 else { return None };
        Some((u128::from_be_bytes(*bytes.first_chunk()?), u128::from_be_bytes(*bytes.last_chunk()?), *length))
    }
}

impl Default for Datum {
    fn default() -> Self {
        Self(Storage::Inline { length: 0, bytes: [0; INLINE] })
    }
}

impl From<&[u8]> for Datum {
    #[inline]
    fn from(value: &[u8]) -> Self {
        if value.len() > INLINE {
            return Self(Storage::Heap(value.into()));
        }
        let mut bytes = [0; INLINE];
        bytes[..value.len()].copy_from_slice(value);
        Self(Storage::Inline { length: value.len() as u8, bytes })
    }
}

impl<const N: usize> From<&[u8; N]> for Datum {
    fn from(value: &[u8; N]) -> Self {
        value.as_slice().into()
    }
}

impl<const N: usize> From<[u8; N]> for Datum {
    fn from(value: [u8; N]) -> Self {
        value.as_slice().into()
    }
}

impl From<&str> for Datum {
    fn from(value: &str) -> Self {
        value.as_bytes().into()
    }
}

impl From<Vec<u8>> for Datum {
    fn from(value: Vec<u8>) -> Self {
        if value.len() > INLINE { Self(Storage::Heap(value.into())) } else { value.as_slice().into() }
    }
}

impl From<String> for Datum {
    fn from(value: String) -> Self {
        value.into_bytes().into()
    }
}

impl From<Datum> for Vec<u8> {
    fn from(datum: Datum) -> Self {
        match datum.0 {
            Storage::Inline { .. } => datum.to_vec(),
            Storage::Heap(bytes) => bytes.into(),
        }
    }
}

impl Deref for Datum {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl AsRef<[u8]> for Datum {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Borrow<[u8]> for Datum {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for Datum {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        match (self.as_numbers(), other.as_numbers()) {
            (Some(numbers), Some(other_numbers)) => numbers == other_numbers,
            _ => self.as_slice() == other.as_slice(),
        }
    }
}

impl Eq for Datum {}

impl PartialOrd for Datum {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Datum {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self.as_numbers(), other.as_numbers()) {
            (Some(numbers), Some(other_numbers)) => numbers.cmp(&other_numbers),
            _ => self.as_slice().cmp(other),
        }
    }
}

impl Hash for Datum {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_slice().hash(state);
    }
}

impl fmt::Debug for Datum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_slice().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::hash::{BuildHasher, RandomState};

    /// Lengths on both sides of the limit, with zeros that look like unused bytes.
    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        let length = prop_oneof![0..3_usize, INLINE - 1..INLINE + 3];
        length
            .prop_flat_map(|length| prop::collection::vec(prop_oneof![20 => Just(0), 1 => Just(200)], length))
    }

    proptest! {
        #[test]
        fn a_datum_behaves_like_its_bytes(a in bytes(), b in bytes()) {
            let (borrowed, owned) = (Datum::from(&a[..]), Datum::from(b.clone()));
            prop_assert_eq!(borrowed == owned, a == b);
            prop_assert_eq!(borrowed.cmp(&owned), a.cmp(&b));
            let hasher = RandomState::new();
            prop_assert_eq!(hasher.hash_one(&borrowed), hasher.hash_one(&a[..]));
            prop_assert_eq!((Vec::from(borrowed), Vec::from(owned)), (a, b));
        }
    }
}
