//! The compact form of a lock key, sized for ten million held locks.
//!
//! A lock key is a table, an index and a value in that index. It also has the value's *display form* (`shown`) for operators,
//! which comparisons ignore. `LockKey` is the key as the protocol sends it, and `Key` is the form that the replicated state
//! keeps.
//!
//! All keys of an index share the table and index names. The rest of a key is one allocation, shared by the lock table and the
//! branches.

use atone_protocol::LockKey;
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser::SerializeSeq};
use std::{borrow::Borrow, cmp::Ordering, fmt, ops::Deref, sync::Arc};

/// A table and one of its indexes. The keys of that index share one `Space`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Space {
    table: String,
    index: String,
}

impl Space {
    fn of(key: &LockKey) -> Arc<Self> {
        Arc::new(Self { table: key.table().to_owned(), index: key.index().to_owned() })
    }

    fn contains(&self, key: &LockKey) -> bool {
        let (table, index, _) = key.identity();
        self.table.as_bytes() == table && self.index.as_bytes() == index
    }
}

/// The parts of a key that comparisons use. A `Key` can be borrowed as `dyn Identity`. So a map of keys can be searched with a
/// `LockKey` or a plain tuple, without building a `Key`.
pub(super) trait Identity {
    /// Table, index, value.
    fn identity(&self) -> (&[u8], &[u8], &[u8]);
}

/// A lock key.
#[derive(Clone)]
pub struct Key {
    space: Arc<Space>,
    /// The value's length in four bytes, the value, and its display form.
    body: Arc<[u8]>,
}

impl Key {
    fn new(space: Arc<Space>, value: &[u8], shown: &str) -> Self {
        let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
        let value_end = 4 + length as usize;
        let mut body: Arc<[u8]> = std::iter::repeat_n(0, value_end + shown.len()).collect();
        let buffer = Arc::make_mut(&mut body);
        buffer[..4].copy_from_slice(&length.to_le_bytes());
        buffer[4..value_end].copy_from_slice(&value[..length as usize]);
        buffer[value_end..].copy_from_slice(shown.as_bytes());
        Self { space, body }
    }

    /// Converts keys. Neighbors of one index share its name, so that comparing them skips it.
    pub(super) fn all(keys: Vec<LockKey>) -> impl Iterator<Item = Self> {
        let mut last: Option<Arc<Space>> = None;
        keys.into_iter().map(move |key| {
            let space = last.take().filter(|last| last.contains(&key)).unwrap_or_else(|| Space::of(&key));
            Self::new(Arc::clone(last.insert(space)), key.value(), key.shown())
        })
    }

    /// `schema.table`.
    pub fn table(&self) -> &str {
        &self.space.table
    }

    /// `PRIMARY`, or the name of a unique index.
    pub fn index(&self) -> &str {
        &self.space.index
    }

    /// Whether this is a fence, which covers a whole table or database, rather than a row lock.
    pub fn is_fence(&self) -> bool {
        atone_protocol::is_fence(self.index(), self.value())
    }

    fn value(&self) -> &[u8] {
        let (value, _) = self.value_and_shown();
        value
    }

    /// Splits `body` into the value and its display form.
    fn value_and_shown(&self) -> (&[u8], &[u8]) {
        let Some((length, rest)) = self.body.split_first_chunk::<4>() else { return (&[], &[]) };
        rest.split_at_checked(u32::from_le_bytes(*length) as usize).unwrap_or((rest, &[]))
    }

    /// The value for display.
    pub fn shown(&self) -> &str {
        let (_, shown) = self.value_and_shown();
        std::str::from_utf8(shown).unwrap_or_default()
    }

    /// Converts to the protocol's form.
    pub fn to_lock_key(&self) -> LockKey {
        LockKey::new(self.table(), self.index(), self.value(), self.shown())
    }

    pub(super) fn space(&self) -> &Arc<Space> {
        &self.space
    }

    /// Replaces the names with an equal copy that other keys share.
    pub(super) fn move_to(&mut self, space: Arc<Space>) {
        self.space = space;
    }
}

impl From<LockKey> for Key {
    fn from(key: LockKey) -> Self {
        Self::new(Space::of(&key), key.value(), key.shown())
    }
}

impl Identity for Key {
    fn identity(&self) -> (&[u8], &[u8], &[u8]) {
        (self.table().as_bytes(), self.index().as_bytes(), self.value())
    }
}

impl Identity for LockKey {
    fn identity(&self) -> (&[u8], &[u8], &[u8]) {
        Self::identity(self)
    }
}

impl Identity for (&str, &str, &[u8]) {
    fn identity(&self) -> (&[u8], &[u8], &[u8]) {
        (self.0.as_bytes(), self.1.as_bytes(), self.2)
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let spaces = if Arc::ptr_eq(&self.space, &other.space) {
            Ordering::Equal
        } else {
            self.space.cmp(&other.space)
        };
        spaces.then_with(|| self.value().cmp(other.value()))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{} ({})", self.table(), self.index(), self.shown())
    }
}

impl PartialEq for dyn Identity + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for dyn Identity + '_ {}

impl PartialOrd for dyn Identity + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for dyn Identity + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        self.identity().cmp(&other.identity())
    }
}

impl<'a> Borrow<dyn Identity + 'a> for Key {
    fn borrow(&self) -> &(dyn Identity + 'a) {
        self
    }
}

/// The keys of a branch, sorted and unique. They are serialized in groups by index, so that each name is
/// stored once.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Keys(Vec<Key>);

impl Keys {
    /// Sorts the keys and removes duplicates.
    pub fn new(mut keys: Vec<Key>) -> Self {
        keys.sort_unstable();
        keys.dedup();
        keys.shrink_to_fit();
        Self(keys)
    }

    /// Whether the set contains `key`.
    pub fn has(&self, key: &Key) -> bool {
        self.0.binary_search(key).is_ok()
    }

    /// The keys in a table.
    pub fn of(&self, table: &str) -> &[Key] {
        let rest = &self.0[self.0.partition_point(|key| key.table() < table)..];
        &rest[..rest.partition_point(|key| key.table() == table)]
    }

    /// The tables of the keys, each once.
    pub fn tables(&self) -> impl Iterator<Item = &str> {
        let next =
            |table: &&str| self.0.get(self.0.partition_point(|key| key.table() <= *table)).map(Key::table);
        std::iter::successors(self.0.first().map(Key::table), next)
    }

    /// The first key in a table.
    pub fn first_of(&self, table: &str) -> Option<&Key> {
        self.of(table).first()
    }

    /// The keys, so that each can be replaced by an equal one that shares memory. Their order must not change.
    pub(super) fn each_mut(&mut self) -> impl Iterator<Item = &mut Key> {
        self.0.iter_mut()
    }
}

impl Deref for Keys {
    type Target = [Key];

    fn deref(&self) -> &[Key] {
        &self.0
    }
}

impl IntoIterator for Keys {
    type Item = Key;
    type IntoIter = std::vec::IntoIter<Key>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// Serializes the keys of one index.
struct Values<'a>(&'a [Key]);

impl Serialize for Values<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut values = serializer.serialize_seq(Some(self.0.len()))?;
        for key in self.0 {
            values.serialize_element(&(key.value(), key.shown()))?;
        }
        values.end()
    }
}

impl Serialize for Keys {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let same = |a: &Key, b: &Key| a.space == b.space;
        let mut groups = serializer.serialize_seq(Some(self.0.chunk_by(same).count()))?;
        for group in self.0.chunk_by(same) {
            groups.serialize_element(&(group[0].table(), group[0].index(), Values(group)))?;
        }
        groups.end()
    }
}

impl<'de> Deserialize<'de> for Keys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        type Stored = Vec<(String, String, Vec<(Vec<u8>, String)>)>;
        let mut keys = Vec::new();
        for (table, index, values) in Stored::deserialize(deserializer)? {
            let space = Arc::new(Space { table, index });
            keys.extend(values.iter().map(|(value, shown)| Key::new(Arc::clone(&space), value, shown)));
        }
        Ok(Self::new(keys))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = LockKey> {
        ("[a-c]{0,2}", "[a-c]{0,2}", prop::collection::vec(any::<u8>(), 0..4), ".{0,3}")
            .prop_map(|(table, index, key, shown)| LockKey::new(&table, &index, &key, &shown))
    }

    proptest! {
        #[test]
        fn a_key_is_kept_as_it_came_and_ordered_as_before(one in key(), other in key()) {
            let (a, b) = (Key::from(one.clone()), Key::from(other.clone()));
            prop_assert_eq!(a.to_lock_key(), one.clone());
            prop_assert_eq!(a.shown(), one.shown());
            prop_assert_eq!(a.cmp(&b), one.cmp(&other));
            let (a, b): (&dyn Identity, &dyn Identity) = (&a, &other);
            prop_assert_eq!(a.cmp(b), one.cmp(&other));
        }

        #[test]
        fn keys_are_stored_and_read(keys in prop::collection::vec(key(), 0..20)) {
            let keys = Keys::new(keys.into_iter().map(Key::from).collect());
            let stored = postcard::to_stdvec(&keys).unwrap();
            let read: Keys = postcard::from_bytes(&stored).unwrap();
            prop_assert!(read.iter().map(Key::shown).eq(keys.iter().map(Key::shown)));
            prop_assert_eq!(read, keys);
        }
    }
}
