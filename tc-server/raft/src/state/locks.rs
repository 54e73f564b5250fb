//! The global lock table. A key is held exclusively by one transaction or shared by several. The requests that wait for a lock
//! are not here: only the leader knows them, and they are not replicated.
//!
//! An *existence lock* protects a value that foreign keys reference. A branch holds it exclusively if it has made that value
//! appear or disappear. A *fence* is a key that covers a whole table or database (see `fences`). It only keeps others from
//! registering branches there, and stands for no changed row. So the searches for held keys ignore fences, and proxies are not
//! told of them.
//!
//! Locks belong to transactions, and not to branches. The keys of a resource are sorted by table, index and value, so those of
//! one table are a range. A *resource* is a database, by its configured name. A search of those keys takes a `dyn Identity`,
//! which may be the state's own `Key`, the protocol's `LockKey`, or a tuple of table, index and value.

use super::key::{Identity, Key, Keys, Space};
use atone_protocol::feed::Outcome;
use atone_protocol::{EXISTENCE, LockKey, Xid};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::ops::Bound;
use std::sync::Arc;

/// A key in its resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Lock {
    /// The resource.
    pub resource: Arc<str>,
    /// The key.
    pub key: LockKey,
}

/// The holders of a key. Any branch of a holding transaction may lock the key again.
///
/// The exclusive locks of a branch share one allocation, so each takes only a pointer in the lock table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hold(Arc<Holders>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Holders {
    Exclusive(Xid),
    Shared(BTreeSet<Xid>),
}

/// How a key is locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Exclusive,
    Shared,
}

impl Hold {
    fn shared(xid: Xid) -> Self {
        Self(Arc::new(Holders::Shared(BTreeSet::from([xid]))))
    }

    /// The holders of a shared lock, to change them. `None` for an exclusive lock.
    fn sharers(&mut self) -> Option<&mut BTreeSet<Xid>> {
        // `make_mut` copies a hold that several keys share. An exclusive hold must not be copied.
        if !self.is_shared() {
            return None;
        }
        match Arc::make_mut(&mut self.0) {
            Holders::Shared(all) => Some(all),
            Holders::Exclusive(_) => None,
        }
    }

    /// All holders.
    pub fn holders(&self) -> impl Iterator<Item = Xid> {
        let (one, many) = match &*self.0 {
            Holders::Exclusive(xid) => (Some(*xid), None),
            Holders::Shared(all) => (None, Some(all)),
        };
        one.into_iter().chain(many.into_iter().flatten().copied())
    }

    /// Whether the lock is shared.
    pub fn is_shared(&self) -> bool {
        matches!(*self.0, Holders::Shared(_))
    }

    /// The holders that conflict with a request by `xid`, which is for a shared lock or else an exclusive one. `xid` is `None`
    /// for a caller outside any global transaction.
    pub fn conflicting(&self, xid: Option<Xid>, shared: bool) -> impl Iterator<Item = Xid> {
        // A shared request conflicts with no holder of a shared lock.
        let is_compatible = shared && self.is_shared();
        self.holders().filter(move |holder| !is_compatible && Some(*holder) != xid)
    }

    /// The first of the `conflicting` holders.
    fn first_conflict(&self, xid: Option<Xid>, mode: Mode) -> Option<Xid> {
        self.conflicting(xid, mode == Mode::Shared).next()
    }

    /// Whether `xid` is a holder.
    pub fn is_by(&self, xid: Xid) -> bool {
        match &*self.0 {
            Holders::Exclusive(who) => *who == xid,
            Holders::Shared(all) => all.contains(&xid),
        }
    }
}

/// All locks, by resource and key. They are derived from the branches, so a Raft snapshot does not store them.
#[derive(Debug, Clone, Default)]
pub struct Locks {
    resources: BTreeMap<String, BTreeMap<Key, Hold>>,
    /// The existence locks that are held exclusively, by resource. It spares `held_exclusively_in` a scan of all keys of a table.
    existence: BTreeMap<String, BTreeSet<Key>>,
    /// The number of locks of each transaction that has any.
    pub(super) counts: BTreeMap<Xid, usize>,
    /// Interned table and index names.
    spaces: BTreeSet<Arc<Space>>,
    /// How many branches of each resource have released their locks. A proxy compares these counts to learn whether it has missed
    /// a release. They alone are stored.
    pub(super) releases: super::ReleaseCounts,
}

impl Locks {
    /// A copy for a snapshot, without what is derived.
    pub(super) fn image(&self) -> Self {
        Self { releases: self.releases.clone(), ..Self::default() }
    }

    /// Counts a branch that is about to release its locks, unless it has none or only fences.
    pub(super) fn count_release(&mut self, branch: &super::Branch, outcome: Outcome) {
        if branch.every_key().all(Key::is_fence) {
            return;
        }
        match self.releases.get_mut(&branch.resource) {
            Some(releases) => releases.count(outcome),
            None => self.releases.entry(branch.resource.clone()).or_default().count(outcome),
        }
    }

    /// The holders of a key.
    pub fn hold(&self, resource: &str, key: &LockKey) -> Option<&Hold> {
        self.resources.get(resource)?.get(key as &dyn Identity)
    }

    /// Like `hold`, for a key in the state's own form.
    pub(super) fn hold_of(&self, resource: &str, key: &Key) -> Option<&Hold> {
        self.resources.get(resource)?.get(key)
    }

    /// The stored key that equals this one, and its holders.
    pub(super) fn find(&self, resource: &str, key: &dyn Identity) -> Option<(&Key, &Hold)> {
        self.resources.get(resource)?.get_key_value(key)
    }

    /// The first key in a table that a transaction other than `except` holds, ignoring fences.
    pub fn held_in(&self, resource: &str, table: &str, except: Option<Xid>) -> Option<(&Key, Xid)> {
        self.of_table(resource, table)
            .find_map(|(key, hold)| Some((key, hold.first_conflict(except, Mode::Exclusive)?)))
    }

    /// The resource and the name of each table that has a held key, in the resources whose names start with `prefix`. It costs one
    /// search for each table.
    pub fn tables<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let resources = self.resources.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        resources.take_while(move |(resource, _)| resource.starts_with(prefix)).flat_map(
            |(resource, keys)| {
                let first = keys.keys().next().map(Key::table);
                let next = |table: &&str| {
                    // No name sorts between a name and that name with a NUL.
                    let after = format!("{table}\0");
                    let from: (Bound<&dyn Identity>, _) =
                        (Bound::Included(&first_of(&after)), Bound::Unbounded);
                    keys.range::<dyn Identity, _>(from).next().map(|(key, _)| key.table())
                };
                std::iter::successors(first, next).map(move |table| (&**resource, table))
            },
        )
    }

    /// The held keys of a table, without fences.
    pub fn of_table<'a, 't>(
        &'a self,
        resource: &str,
        table: &'t str,
    ) -> impl Iterator<Item = (&'a Key, &'a Hold)> + use<'a, 't> {
        let first = first_of(table);
        let from: (Bound<&dyn Identity>, _) = (Bound::Included(&first), Bound::Unbounded);
        let keys = self
            .resources
            .get(resource)
            .map(|keys| keys.range::<dyn Identity, _>(from))
            .into_iter()
            .flatten();
        keys.take_while(move |(key, _)| key.table() == table).filter(|(key, _)| !key.is_fence())
    }

    /// The first existence lock in a table that a transaction other than `except` holds exclusively. A write that may reference any
    /// row of that table must wait for it, because its rollback could remove the parent row.
    pub fn held_exclusively_in(
        &self,
        resource: &str,
        table: &str,
        except: Option<Xid>,
    ) -> Option<(&Key, Xid)> {
        let first = first_of(table);
        let from: (Bound<&dyn Identity>, _) = (Bound::Included(&first), Bound::Unbounded);
        let mut exclusive = self.existence.get(resource)?.range::<dyn Identity, _>(from);
        let mut exclusive = exclusive.by_ref().take_while(|key| key.table() == table);

        // A shared request conflicts only with an exclusive holder.
        exclusive
            .find_map(|key| Some((key, self.hold_of(resource, key)?.first_conflict(except, Mode::Shared)?)))
    }

    /// The first key of a resource that a transaction other than `except` holds, ignoring fences.
    pub fn held_at(&self, resource: &str, except: Option<Xid>) -> Option<(&Key, Xid)> {
        let mut all = self.resources.get(resource)?.iter().filter(|(key, _)| !key.is_fence());
        all.find_map(|(key, hold)| Some((key, hold.first_conflict(except, Mode::Exclusive)?)))
    }

    /// Every held lock, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Key, &Hold)> {
        self.resources.iter().flat_map(|(r, keys)| keys.iter().map(|(k, hold)| (r.as_str(), k, hold)))
    }

    /// How many keys are held.
    pub fn len(&self) -> usize {
        self.resources.values().map(BTreeMap::len).sum()
    }

    /// How many keys a transaction holds.
    pub fn count_of(&self, xid: Xid) -> usize {
        self.counts.get(&xid).copied().unwrap_or(0)
    }

    /// Whether no key is held.
    pub fn is_empty(&self) -> bool {
        self.resources.is_empty()
    }

    /// The first of these keys on which another transaction's lock conflicts with `xid`.
    pub(super) fn conflict<'k>(
        &self,
        resource: &str,
        keys: &'k Keys,
        mode: Mode,
        xid: Xid,
    ) -> Option<(&'k Key, Xid)> {
        let held = self.resources.get(resource)?;
        keys.iter().find_map(|key| Some((key, held.get(key)?.first_conflict(Some(xid), mode)?)))
    }

    /// Locks keys for `xid`, in shared mode or exclusively. The caller has checked that none has a conflict. Afterwards `keys`
    /// shares its allocations with the table.
    pub(super) fn take(&mut self, resource: &str, keys: &mut Keys, mode: Mode, xid: Xid) {
        if keys.is_empty() {
            return;
        }
        let locks = self.resources.entry(resource.to_owned()).or_default();
        let exclusive = Hold(Arc::new(Holders::Exclusive(xid)));
        let count = self.counts.entry(xid).or_default();
        for key in keys.each_mut() {
            // Equal keys share their memory. So do equal *spaces*, which are a key's table and index names.
            match self.spaces.get(key.space()) {
                Some(known) => key.move_to(Arc::clone(known)),
                None => {
                    self.spaces.insert(Arc::clone(key.space()));
                }
            }
            let entry = locks.entry(key.clone());
            match &entry {
                Entry::Occupied(held) => {
                    *key = held.key().clone();
                    *count += usize::from(!held.get().is_by(xid));
                }
                Entry::Vacant(_) => *count += 1,
            }

            // A key that is held exclusively is already this transaction's. Otherwise join the sharers, or take the key, which
            // may upgrade a shared lock.
            match (entry, mode) {
                (Entry::Occupied(held), _) if !held.get().is_shared() => continue,
                (Entry::Occupied(mut held), Mode::Shared) => {
                    if let Some(all) = held.get_mut().sharers() {
                        all.insert(xid);
                    }
                }
                (Entry::Vacant(free), Mode::Shared) => drop(free.insert(Hold::shared(xid))),
                (Entry::Occupied(mut held), Mode::Exclusive) => drop(held.insert(exclusive.clone())),
                (Entry::Vacant(free), Mode::Exclusive) => drop(free.insert(exclusive.clone())),
            }
            if mode == Mode::Exclusive && key.index().starts_with(EXISTENCE) {
                self.existence.entry(resource.to_owned()).or_default().insert(key.clone());
            }
        }
    }

    /// Releases `xid`'s lock. Returns whether it held one.
    pub(super) fn free(&mut self, resource: &str, key: &Key, xid: Xid) -> bool {
        let Some(locks) = self.resources.get_mut(resource) else { return false };
        let Some(hold) = locks.get_mut(key).filter(|hold| hold.is_by(xid)) else { return false };
        if let Entry::Occupied(mut count) = self.counts.entry(xid) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        if let Some(all) = hold.sharers() {
            all.remove(&xid);
            if !all.is_empty() {
                return true;
            }
        }
        locks.remove(key);
        if locks.is_empty() {
            self.resources.remove(resource);
        }
        self.unindex_existence(resource, key);
        true
    }

    /// Downgrades `xid`'s exclusive lock to shared, for when its remaining branches only share the key. Returns whether it held
    /// one.
    pub(super) fn share(&mut self, resource: &str, key: &Key, xid: Xid) -> bool {
        let hold = self.resources.get_mut(resource).and_then(|locks| locks.get_mut(key));
        let Some(hold) = hold.filter(|hold| hold.is_by(xid) && !hold.is_shared()) else { return false };
        *hold = Hold::shared(xid);
        self.unindex_existence(resource, key);
        true
    }

    /// Removes a key from the index of exclusive existence locks, if it is there.
    fn unindex_existence(&mut self, resource: &str, key: &Key) {
        if let Some(exclusive) = self.existence.get_mut(resource)
            && exclusive.remove(key)
            && exclusive.is_empty()
        {
            self.existence.remove(resource);
        }
    }
}

/// A key that sorts before all keys of a table.
fn first_of(table: &str) -> (&str, &str, &[u8]) {
    (table, "", &[])
}
