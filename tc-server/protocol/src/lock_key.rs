//! The key of a global lock: a row's primary key, or a value of a unique index.
//!
//! A key has three parts: a table, an index and a value. Two special index names make keys that are no rows. `EXISTENCE` locks
//! the fact that a parent row exists, for foreign keys. `FENCE` keeps other transactions out of a whole table.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// Prefix of the index name of an existence lock, which protects a value that foreign keys reference. The
/// column names follow.
pub const EXISTENCE: &str = "exists (";

/// The index name of a fence: a key whose holder stops other transactions from locking keys of its table. A procedure or DDL
/// holds it, in shared mode, while it runs.
///
/// If the table's name is also `*`, the fence covers the whole database. If the key's value is [`EXISTENCE`], the fence stops
/// only exclusive existence locks.
pub const FENCE: &str = "*";

/// A lockable key within one *resource*, which is one MySQL server or one PostgreSQL database. Equality ignores [`Self::shown`].
///
/// A key passes through many sets and queues, from its statement to the lock table. So it is one shared allocation,
/// which is cloned without a copy and compared with one `memcmp`.
#[derive(Clone)]
pub struct LockKey {
    /// The table, a NUL, the index, a NUL, the value, and the display form. NUL sorts first, so the keys of a table
    /// are neighbors, and so are those of an index.
    bytes: Arc<[u8]>,
    /// This and the next two fields are the offsets in `bytes` at which those parts end.
    table_end: u32,
    index_end: u32,
    value_end: u32,
}

impl LockKey {
    /// A key with the parts that [`Self::table`], [`Self::index`], [`Self::value`] and [`Self::shown`] return.
    pub fn new(table: &str, index: &str, value: &[u8], shown: &str) -> Self {
        let table_end = table.len();
        let index_end = table_end + 1 + index.len();
        let value_end = index_end + 1 + value.len();
        let mut bytes: Arc<[u8]> = std::iter::repeat_n(0, value_end + shown.len()).collect();
        let buffer = Arc::make_mut(&mut bytes);
        buffer[..table_end].copy_from_slice(table.as_bytes());
        buffer[table_end + 1..index_end].copy_from_slice(index.as_bytes());
        buffer[index_end + 1..value_end].copy_from_slice(value);
        buffer[value_end..].copy_from_slice(shown.as_bytes());
        let offset = |at: usize| u32::try_from(at).expect("no message or row image has 4 GiB");
        Self {
            bytes,
            table_end: offset(table_end),
            index_end: offset(index_end),
            value_end: offset(value_end),
        }
    }

    /// The [`FENCE`] for a table that is written. With `referred`, it is the weaker fence for a table that foreign keys only
    /// reference. That one stops only exclusive existence locks.
    pub fn fence(table: &str, referred: bool) -> Self {
        let (value, rows) = if referred { (EXISTENCE, "which rows there are") } else { ("", "all rows") };
        Self::new(table, FENCE, value.as_bytes(), &format!("{rows}, while a procedure or DDL runs"))
    }

    /// `schema.table`, as spelled in the database's catalog.
    pub fn table(&self) -> &str {
        text(self.identity().0)
    }

    /// `PRIMARY`, the name of a unique index, or [`EXISTENCE`] followed by columns.
    pub fn index(&self) -> &str {
        text(self.identity().1)
    }

    /// The values in canonical form, typed and length-prefixed. The bytes are equal exactly when the database
    /// considers the values equal.
    pub fn value(&self) -> &[u8] {
        self.identity().2
    }

    /// The values for display, such as `42` or `7, 'abc'`. Truncated when long.
    pub fn shown(&self) -> &str {
        text(&self.bytes[self.value_end as usize..])
    }

    /// The table, the index and the value as bytes. That is cheaper than [`Self::table`] and [`Self::index`].
    #[inline]
    pub fn identity(&self) -> (&[u8], &[u8], &[u8]) {
        let table = &self.bytes[..self.table_end as usize];
        let index = &self.bytes[self.table_end as usize + 1..self.index_end as usize];
        let value = &self.bytes[self.index_end as usize + 1..self.value_end as usize];
        (table, index, value)
    }

    /// Whether this key is a [`FENCE`].
    pub fn is_fence(&self) -> bool {
        let (_, index, value) = self.identity();
        index == FENCE.as_bytes() && is_fence(FENCE, value)
    }

    /// What is compared. The offsets tell keys apart whose names contain a NUL.
    #[inline]
    fn sort_key(&self) -> (&[u8], u32, u32) {
        (&self.bytes[..self.value_end as usize], self.table_end, self.index_end)
    }
}

fn text(part: &[u8]) -> &str {
    std::str::from_utf8(part).expect("this part was copied from a string")
}

/// Whether this index and value denote a [`FENCE`]. A real index may be named `*`, but never has these
/// values.
pub fn is_fence(index: &str, value: &[u8]) -> bool {
    index == FENCE && (value.is_empty() || value == EXISTENCE.as_bytes())
}

impl PartialEq for LockKey {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.sort_key() == other.sort_key()
    }
}

impl Eq for LockKey {}

impl PartialOrd for LockKey {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for LockKey {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl Hash for LockKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.sort_key().hash(state);
    }
}

impl fmt::Debug for LockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Stored::of(self).fmt(f)
    }
}

/// The form of a key in the log and in snapshots. The order of the fields must stay.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename = "LockKey")]
struct Stored<'a> {
    #[serde(borrow)]
    table: Cow<'a, str>,
    #[serde(borrow)]
    index: Cow<'a, str>,
    #[serde(borrow, serialize_with = "as_bytes")]
    key: Cow<'a, [u8]>,
    #[serde(borrow)]
    shown: Cow<'a, str>,
}

impl<'a> Stored<'a> {
    fn of(key: &'a LockKey) -> Self {
        Self {
            table: key.table().into(),
            index: key.index().into(),
            key: key.value().into(),
            shown: key.shown().into(),
        }
    }
}

/// Serializes the value in one step. In postcard, the log's format, the result is the same as for a sequence of single bytes.
fn as_bytes<S: Serializer>(value: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(value)
}

impl Serialize for LockKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Stored::of(self).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for LockKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Stored { table, index, key, shown } = Stored::deserialize(deserializer)?;
        Ok(Self::new(&table, &index, &key, &shown))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    type Parts = (String, String, Vec<u8>, String);

    fn parts(name: &'static str) -> impl Strategy<Value = Parts> {
        (name, name, prop::collection::vec(0..3_u8, 0..3), ".{0,3}")
    }

    fn key((table, index, value, shown): &Parts) -> LockKey {
        LockKey::new(table, index, value, shown)
    }

    proptest! {
        #[test]
        fn keys_sort_by_table_index_and_value(a in parts("[ab\\x01é]{0,2}"), b in parts("[ab\\x01é]{0,2}")) {
            prop_assert_eq!(key(&a).cmp(&key(&b)), (&a.0, &a.1, &a.2).cmp(&(&b.0, &b.1, &b.2)));
        }

        #[test]
        fn a_nul_in_a_name_confuses_no_keys(a in parts("[a\\x00]{0,2}"), b in parts("[a\\x00]{0,2}")) {
            let one = key(&a);
            prop_assert_eq!((one.table(), one.index(), one.value(), one.shown()), (&*a.0, &*a.1, &*a.2, &*a.3));
            prop_assert_eq!(one == key(&b), (&a.0, &a.1, &a.2) == (&b.0, &b.1, &b.2));
        }
    }
}
