//! Finds who uses a key: the branches that have locked it, or the sessions that have reserved it.

use atone_protocol::LockKey;
use foldhash::fast::RandomState;
use smallvec::SmallVec;
use std::collections::HashMap;

/// The users of each key. `T` identifies a user.
pub(crate) struct KeyIndex<T>(HashMap<LockKey, Users<T>, RandomState>);

/// Most keys have one user.
struct Users<T> {
    exclusive: SmallVec<[T; 1]>,
    shared: Vec<T>,
}

/// How a key is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    Shared,
}

/// Pairs each key with its mode.
pub(crate) fn with_modes<'k>(
    exclusive: &'k [LockKey],
    shared: &'k [LockKey],
) -> impl Iterator<Item = (&'k LockKey, Mode)> + Clone {
    exclusive.iter().map(|key| (key, Mode::Exclusive)).chain(shared.iter().map(|key| (key, Mode::Shared)))
}

impl<T> Default for KeyIndex<T> {
    fn default() -> Self {
        Self(HashMap::default())
    }
}

impl<T: Copy + PartialEq> KeyIndex<T> {
    pub(crate) fn insert<'k>(&mut self, user: T, keys: impl Iterator<Item = (&'k LockKey, Mode)>) {
        for (key, mode) in keys {
            let users = self
                .0
                .entry(key.clone())
                .or_insert_with(|| Users { exclusive: SmallVec::new(), shared: Vec::new() });
            match mode {
                Mode::Exclusive => users.exclusive.push(user),
                Mode::Shared => users.shared.push(user),
            }
        }
    }

    pub(crate) fn remove<'k>(&mut self, user: T, keys: impl Iterator<Item = (&'k LockKey, Mode)>) {
        for (key, _) in keys {
            let Some((key, mut users)) = self.0.remove_entry(key) else { continue };
            users.exclusive.retain(|other| *other != user);
            users.shared.retain(|other| *other != user);
            if !users.exclusive.is_empty() || !users.shared.is_empty() {
                self.0.insert(key, users);
            }
        }
        // One large branch must not keep its memory for ever.
        if self.0.capacity() > 4_096 && self.0.len() < self.0.capacity() / 16 {
            self.0.shrink_to(self.0.len() * 2);
        }
    }

    /// The users whose mode conflicts with this one.
    pub(crate) fn conflicting(&self, key: &LockKey, mode: Mode) -> impl Iterator<Item = T> + use<'_, T> {
        let users = if self.0.is_empty() { None } else { self.0.get(key) };
        let exclusive = users.map_or(&[][..], |users| &users.exclusive);
        let shared = users.filter(|_| mode == Mode::Exclusive).map_or(&[][..], |users| &users.shared);
        exclusive.iter().chain(shared).copied()
    }
}
