//! [`KeySet`]: an ordered set of lock keys.

use atone_protocol::LockKey;
use std::collections::BTreeSet;

/// The most keys that an insertion or a removal may move in a sorted list. Beyond that the set becomes a tree. The keys of a bulk
/// write mostly come in the order of an index, and then stay in a list.
const MAX_LISTED: usize = 64;
/// A new list has room for this many.
const USUAL_LIST: usize = 16;

/// An ordered set of lock keys.
///
/// A statement builds, compares and drops a dozen of these. Most are empty or have one key, and a tree is costly for that. But a
/// bulk write has 100,000 keys, so a set changes its form as it grows.
#[derive(Debug, Clone, Default)]
pub struct KeySet(Keys);

#[derive(Debug, Clone, Default)]
enum Keys {
    #[default]
    Empty,
    One(LockKey),
    /// In order.
    List(Vec<LockKey>),
    Tree(BTreeSet<LockKey>),
}

impl KeySet {
    #[inline]
    pub fn len(&self) -> usize {
        self.tree().map_or(self.list().len(), BTreeSet::len)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        matches!(self.0, Keys::Empty) || self.len() == 0
    }

    pub fn contains(&self, key: &LockKey) -> bool {
        match self.tree() {
            Some(tree) => tree.contains(key),
            None => self.list().binary_search(key).is_ok(),
        }
    }

    /// Adds a key, unless the set has an equal one.
    pub fn insert(&mut self, key: LockKey) {
        match &mut self.0 {
            Keys::Empty => self.0 = Keys::One(key),
            Keys::One(first) if *first == key => {}
            Keys::One(first) => {
                let mut list = Vec::with_capacity(USUAL_LIST);
                list.push(first.clone());
                list.insert(usize::from(*first < key), key);
                self.0 = Keys::List(list);
            }
            Keys::List(list) if list.last().is_none_or(|last| *last < key) => list.push(key),
            Keys::List(list) => match list.binary_search(&key) {
                Ok(_) => {}
                Err(place) if list.len() - place <= MAX_LISTED => list.insert(place, key),
                Err(_) => self.0 = Keys::Tree(list.drain(..).chain([key]).collect()),
            },
            Keys::Tree(tree) => {
                tree.insert(key);
            }
        }
    }

    pub fn remove(&mut self, key: &LockKey) {
        if let Keys::List(list) = &mut self.0
            && list.len() > MAX_LISTED
        {
            self.0 = Keys::Tree(list.drain(..).collect());
        }
        if let Keys::Tree(tree) = &mut self.0 {
            tree.remove(key);
        } else {
            self.retain(|other| other != key);
        }
    }

    #[inline]
    pub fn retain(&mut self, mut keeps: impl FnMut(&LockKey) -> bool) {
        match &mut self.0 {
            Keys::Empty => {}
            Keys::One(key) if keeps(key) => {}
            Keys::One(_) => self.0 = Keys::Empty,
            Keys::List(list) => list.retain(keeps),
            Keys::Tree(tree) => tree.retain(keeps),
        }
    }

    /// Adds the keys of another set.
    #[inline]
    pub(crate) fn add_all(&mut self, others: &Self) {
        // Most sets are empty, and cost no call.
        if !matches!(others.0, Keys::Empty) {
            self.merge(others);
        }
    }

    fn merge(&mut self, others: &Self) {
        match &others.0 {
            Keys::Empty => {}
            Keys::One(key) => self.insert(key.clone()),
            Keys::List(_) | Keys::Tree(_) if self.is_empty() => *self = others.clone(),
            Keys::List(_) | Keys::Tree(_) => self.extend(others.iter().cloned()),
        }
    }

    /// The keys in order.
    pub fn iter(&self) -> impl Iterator<Item = &LockKey> + Clone {
        self.list().iter().chain(self.tree().into_iter().flatten())
    }

    /// The keys in order.
    pub(crate) fn into_vec(self) -> Vec<LockKey> {
        match self.0 {
            Keys::Empty => Vec::new(),
            Keys::One(key) => vec![key],
            Keys::List(list) => list,
            Keys::Tree(tree) => tree.into_iter().collect(),
        }
    }

    /// The keys, unless they are in a tree.
    #[inline]
    fn list(&self) -> &[LockKey] {
        match &self.0 {
            Keys::Empty | Keys::Tree(_) => &[],
            Keys::One(key) => std::slice::from_ref(key),
            Keys::List(list) => list,
        }
    }

    #[inline]
    fn tree(&self) -> Option<&BTreeSet<LockKey>> {
        if let Keys::Tree(tree) = &self.0 { Some(tree) } else { None }
    }
}

impl PartialEq for KeySet {
    fn eq(&self, other: &Self) -> bool {
        if self.tree().is_none() && other.tree().is_none() {
            self.list() == other.list()
        } else {
            self.iter().eq(other.iter())
        }
    }
}

impl Extend<LockKey> for KeySet {
    fn extend<I: IntoIterator<Item = LockKey>>(&mut self, keys: I) {
        keys.into_iter().for_each(|key| self.insert(key));
    }
}

impl FromIterator<LockKey> for KeySet {
    fn from_iter<I: IntoIterator<Item = LockKey>>(keys: I) -> Self {
        let mut set = Self::default();
        set.extend(keys);
        set
    }
}

impl IntoIterator for KeySet {
    type Item = LockKey;
    type IntoIter = std::vec::IntoIter<LockKey>;

    fn into_iter(self) -> Self::IntoIter {
        self.into_vec().into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key(number: &u8) -> LockKey {
        LockKey::new("t", "PRIMARY", &[*number], "")
    }

    fn numbers() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            prop::collection::vec(0..3_u8, 0..3),
            prop::collection::vec(any::<u8>(), 0..3 * MAX_LISTED),
            prop::collection::btree_set(any::<u8>(), 0..3 * MAX_LISTED).prop_map(Vec::from_iter)
        ]
    }

    proptest! {
            #[test]
            fn it_has_the_keys_of_a_tree_at_any_size(
                first in numbers(),
            second in numbers(),
                limit: u8,
            ) {
                let mut set = KeySet::from_iter(first.iter().map(key));
                set.add_all(&second.iter().map(key).collect());
                set.retain(|kept| *kept <= key(&limit));
                set.remove(&key(&limit));
    let expected = BTreeSet::from_iter(first.iter().chain(&second).filter(|n| **n < limit).map(key));

                prop_assert!((0..=u8::MAX).all(|n| set.contains(&key(&n)) == expected.contains(&key(&n))));
                prop_assert_eq!(set.len(), expected.len());
                prop_assert_eq!(&set, &KeySet::from_iter(expected.iter().cloned()));
                prop_assert_eq!(set.into_vec(), Vec::from_iter(expected));
            }
        }
}
