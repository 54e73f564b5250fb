//! Global lock keys, and sets of them.
//!
//! A lock key names a table, an index and a *canonical* value, whose bytes are the same for all values that the index treats as
//! equal. A write locks its row's key and unique values exclusively. For foreign keys, it locks the values that others may
//! reference exclusively, and the parent values that it references in shared mode. A *counter update* only adds to columns that
//! were declared as counters, so several transactions may hold its lock at once.
//!
//! For example, an INSERT of order 5 for customer 7 locks order 5 exclusively, and customer 7 in shared mode. Other transactions
//! can add orders for that customer, but cannot delete the customer.
//!
//! A `Captured` is a row's image with its canonical values: its key, its unique values, and its *references*. Those are the
//! values that other rows may reference, and the parent values that it references itself. A lock on such a value is an *existence
//! lock*. A *fence* key stands for a whole table, and is the lock with which DDL keeps global transactions out of it. An `Intent`
//! says what a statement does with its rows.

use super::key_set::KeySet;
use atone_protocol::{EXISTENCE, LockKey};
use atone_proxy_database::DeclaredCounters;
use atone_sql::table::{ANY_VALUE, Canonical, Captured, GivenKeys, Intent, References};
use std::collections::BTreeSet;

/// The most keys that the coordinator accepts in one check.
pub const CHECK_LIMIT: usize = 100_000;

/// Canonical keys longer than this are locked by their hash.
const KEY_LIMIT: usize = 256;

/// A set of global locks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Locks {
    pub exclusive: KeySet,
    pub shared: KeySet,
    /// The locks of counter updates, which are compatible only with each other.
    pub counter: KeySet,
}

impl Locks {
    /// The tables of its keys.
    pub fn tables(&self) -> BTreeSet<&str> {
        let mut tables = BTreeSet::new();
        let mut previous = None;
        // The keys are ordered by table, so only a change of table needs an insertion. `identity` gives the table's name as
        // bytes, which is cheaper than `table`.
        for key in self.exclusive.iter().chain(self.shared.iter()).chain(self.counter.iter()) {
            let (table, ..) = key.identity();
            if previous.replace(table) != Some(table) {
                tables.insert(key.table());
            }
        }
        tables
    }

    pub fn is_empty(&self) -> bool {
        self.exclusive.is_empty() && self.shared.is_empty() && self.counter.is_empty()
    }

    pub fn len(&self) -> usize {
        self.exclusive.len() + self.shared.len() + self.counter.len()
    }

    /// The exclusive and the shared keys for the coordinator, which knows only those two modes. On the rows of a table with
    /// counters, the coordinator's shared mode stands for counter updates. A shared lock on such a row, as for `FOR SHARE`, must
    /// conflict with those, so it becomes exclusive.
    pub fn into_keys(mut self, counters: &DeclaredCounters) -> [Vec<LockKey>; 2] {
        // The counter locks become the shared ones. A former shared key becomes exclusive if it is a row of a table with
        // counters. Fence keys and existence locks, whose index names start with `EXISTENCE`, are not rows and stay shared.
        let formerly_shared = std::mem::take(&mut self.shared);
        self.shared = std::mem::take(&mut self.counter);
        for key in formerly_shared {
            let stays_shared =
                key.is_fence() || key.index().starts_with(EXISTENCE) || !counters.covers(key.table());
            self.insert(key, stays_shared);
        }
        self.shared.retain(|key| !self.exclusive.contains(key));
        [self.exclusive, self.shared].map(KeySet::into_vec)
    }

    /// Splits the keys into parts of at most `size` keys.
    pub(crate) fn into_parts(self, size: usize) -> Vec<Self> {
        let chunks = |keys: KeySet| {
            Vec::from_iter(keys.into_vec().chunks(size).map(|chunk| KeySet::from_iter(chunk.iter().cloned())))
        };
        let mut parts = Vec::new();
        parts.extend(
            chunks(self.exclusive).into_iter().map(|exclusive| Self { exclusive, ..Self::default() }),
        );
        parts.extend(chunks(self.shared).into_iter().map(|shared| Self { shared, ..Self::default() }));
        parts.extend(chunks(self.counter).into_iter().map(|counter| Self { counter, ..Self::default() }));
        parts
    }

    /// Turns the locks of an UPDATE into those of a counter update.
    pub fn share_counters(&mut self) {
        self.counter.extend(std::mem::take(&mut self.exclusive));
    }

    /// Like [`Self::row`], for a counter update.
    pub fn counter_row(&mut self, table: &str, row: &Captured) {
        self.counter.extend(std::iter::once(&row.key).chain(&row.uniques).map(|key| lock_key(table, key)));
    }

    fn insert(&mut self, key: LockKey, shared: bool) {
        if shared {
            self.shared.insert(key);
        } else {
            self.exclusive.insert(key);
        }
    }

    /// Removes the keys that `others` has in the same mode or a stronger one.
    pub(crate) fn subtract(&mut self, others: &Self) {
        if self.is_empty() || others.is_empty() {
            return;
        }
        self.exclusive.retain(|key| !others.exclusive.contains(key));
        self.shared.retain(|key| !others.exclusive.contains(key) && !others.shared.contains(key));
        self.counter.retain(|key| !others.exclusive.contains(key) && !others.counter.contains(key));
    }

    pub fn extend(&mut self, others: &Self) {
        self.exclusive.add_all(&others.exclusive);
        self.shared.add_all(&others.shared);
        self.counter.add_all(&others.counter);
    }

    /// Adds the keys whose values a statement's text gives: those of its own table, and the parent values that its rows will
    /// reference. Its own keys are exclusive, unless it only takes shared locks.
    pub fn given(&mut self, table: &str, given: &GivenKeys, intent: Intent) {
        given.own.iter().for_each(|key| self.insert(lock_key(table, key), intent == Intent::Share));
        self.shared.extend(given.parents.iter().map(|(parent, key)| lock_key(parent, key)));
    }

    /// Adds the key of a row that a statement is expected to match. For a DELETE, it also adds the row's references.
    pub fn matched(&mut self, table: &str, row: &Captured, intent: Intent) {
        self.insert(lock_key(table, &row.key), intent == Intent::Share);
        if intent == Intent::Delete {
            self.references(table, row);
        }
    }

    /// Adds a row's key and unique values.
    pub fn row(&mut self, table: &str, row: &Captured) {
        let keys = std::iter::once(&row.key).chain(&row.uniques);
        self.exclusive.extend(keys.map(|key| lock_key(table, key)));
    }

    /// Adds the references and referenced values that differ between two states of a row. `None`: the row does not
    /// exist in that state.
    pub fn changed(&mut self, table: &str, before: Option<&Captured>, after: Option<&Captured>) {
        let none = References::default();
        let before = before.map_or(&none, |row| &row.references);
        let after = after.map_or(&none, |row| &row.references);

        // The first call adds the values that the row has lost, and the second those that it has gained.
        self.add_references_missing_from(table, before, after);
        self.add_references_missing_from(table, after, before);
    }

    /// Adds the references and referenced values that a row has in one `state`, and lacks in the `other`.
    fn add_references_missing_from(&mut self, table: &str, state: &References, other: &References) {
        let is_same = |a: &Canonical, b: &Canonical| a.index == b.index && a.bytes == b.bytes;
        for key in &state.referenced {
            if !other.referenced.iter().any(|other_key| is_same(other_key, key)) {
                self.exclusive.insert(lock_key(table, key));
            }
        }
        for (parent, key) in &state.parents {
            if !other
                .parents
                .iter()
                .any(|(other_parent, other_key)| other_parent == parent && is_same(other_key, key))
            {
                self.shared.insert(lock_key(parent, key));
            }
        }
    }

    /// Adds all of a row's references and referenced values.
    pub fn references(&mut self, table: &str, row: &Captured) {
        self.exclusive.extend(row.references.referenced.iter().map(|key| lock_key(table, key)));
        self.shared.extend(row.references.parents.iter().map(|(table, key)| lock_key(table, key)));
    }
}

/// The lock key for a key value of this table. `key.shown` is only its text for display.
pub fn lock_key(table: &str, key: &Canonical) -> LockKey {
    // The suffix marks an index whose values the proxy cannot compare as the server does. They all share one lock.
    if key.index.ends_with(ANY_VALUE) {
        return LockKey::new(table, &key.index, &[], "*");
    }
    if key.bytes.len() > KEY_LIMIT {
        use sha2::Digest;
        return LockKey::new(table, &key.index, &sha2::Sha256::digest(&key.bytes), &key.shown);
    }
    LockKey::new(table, &key.index, &key.bytes, &key.shown)
}
