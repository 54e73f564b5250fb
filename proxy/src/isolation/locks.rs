//! Global lock keys, and sets of them.

use atone_protocol::LockKey;
use atone_undo_log::table::{ANY_VALUE, Canonical, Captured, References};
use std::collections::BTreeSet;

/// Keys that the coordinator looks at in one check.
pub const CHECK_LIMIT: usize = 100_000;

/// Canonical keys longer than this are locked by their hash.
const KEY_LIMIT: usize = 256;

/// The locks.
#[derive(Debug, Clone, Default)]
pub struct Locks {
    /// Those that nobody else may hold.
    pub exclusive: BTreeSet<LockKey>,
    /// Those that others may hold too.
    pub shared: BTreeSet<LockKey>,
}

impl Locks {
    /// None.
    pub fn is_empty(&self) -> bool {
        self.exclusive.is_empty() && self.shared.is_empty()
    }

    /// These too.
    pub fn extend(&mut self, others: &Self) {
        self.exclusive.extend(others.exclusive.iter().cloned());
        self.shared.extend(others.shared.iter().cloned());
    }

    /// The keys of a row.
    pub fn row(&mut self, table: &str, row: &Captured) {
        let keys = std::iter::once(&row.key).chain(&row.uniques);
        self.exclusive.extend(keys.map(|key| lock_key(table, key)));
    }

    /// What a row refers to and did not before, or the other way round, and what may refer to it likewise.
    pub fn changed(&mut self, table: &str, was: Option<&Captured>, is: Option<&Captured>) {
        let none = References::default();
        let [was, is] = [was, is].map(|row| row.map_or(&none, |row| &row.references));
        let same = |a: &Canonical, b: &Canonical| (&a.index, &a.bytes) == (&b.index, &b.bytes);
        for (one, other) in [(was, is), (is, was)] {
            let stays = |key| other.referenced.iter().any(|kept| same(kept, key));
            self.exclusive
                .extend(one.referenced.iter().filter(|key| !stays(key)).map(|key| lock_key(table, key)));
            let stays = |to, key| other.parents.iter().any(|kept| &kept.0 == to && same(&kept.1, key));
            let parents = one.parents.iter().filter(|(to, key)| !stays(to, key));
            self.shared.extend(parents.map(|(to, key)| lock_key(to, key)));
        }
    }

    /// What a row refers to, and what may refer to it.
    pub fn references(&mut self, table: &str, row: &Captured) {
        self.exclusive.extend(row.references.referenced.iter().map(|key| lock_key(table, key)));
        self.shared.extend(row.references.parents.iter().map(|(table, key)| lock_key(table, key)));
    }
}

/// The lock of a key of this table.
pub fn lock_key(table: &str, key: &Canonical) -> LockKey {
    let (mut bytes, shown) = match key.index.ends_with(ANY_VALUE) {
        true => (Vec::new(), "*".to_owned()),
        false => (key.bytes.clone(), key.shown.clone()),
    };
    if bytes.len() > KEY_LIMIT {
        use sha2::Digest;
        bytes = sha2::Sha256::digest(&bytes).to_vec();
    }
    LockKey { table: table.to_owned(), index: key.index.clone(), key: bytes, shown }
}
