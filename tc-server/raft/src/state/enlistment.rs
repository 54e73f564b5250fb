//! The enlisted tables of each resource, which is a database, and the proxies that hold a lease on that set.
//!
//! A table is *enlisted* while global transactions use it. A proxy with a *lease* on the set lets ordinary writes to other tables
//! skip the check for global locks. So each *holder* of a lease must learn of a new table before its first lock is granted. This
//! is not the lease on a proxy's copy of the locks.
//!
//! While there are holders, a new table is therefore *pending* until the leader logs that all have acknowledged it. A pending
//! table cannot be locked.

use super::{Key, Keys, Locks, Millis, Reply, State};
use atone_protocol::enlistment::{RETIRE_AFTER, enlisted_name};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The set of each resource. A resource appears with its first [`EnlistmentChange`]; until then no proxy skips checks on it.
pub type Enlistments = BTreeMap<String, Enlistment>;

/// One resource's set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Enlistment {
    /// Grows whenever a table enters or leaves.
    pub version: u64,
    /// By [`enlisted_name`], which is in lower case and has no schema.
    pub tables: BTreeMap<String, EnlistedTable>,
    /// The ids of the proxies that hold a lease.
    pub holders: BTreeSet<u64>,
}

/// A table in the set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EnlistedTable {
    /// The version of the set that the holders must acknowledge before the table can be locked. `None`: it can be locked.
    pub pending: Option<u64>,
    used_at: Millis,
}

/// A change to a resource's set. It is stored with postcard, so the order of the variants must not change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum EnlistmentChange {
    /// Adds these tables.
    Enlist(Vec<String>),
    /// All holders have acknowledged these tables, so they are no longer pending. Each comes with the version in its `pending`.
    Acknowledged(Vec<(String, u64)>),
    /// Adds a holder.
    Lease(u64),
    /// A holder's lease has run out.
    LeaseEnded(u64),
    /// Removes the tables that have had no lock for `RETIRE_AFTER`.
    Retire,
}

impl EnlistedTable {
    /// When it last got a lock.
    pub fn used_at(&self) -> Millis {
        self.used_at
    }

    /// Whether it may leave the set at `now`, unless it still has a lock.
    pub fn is_idle(&self, now: Millis) -> bool {
        u128::from(now.saturating_sub(self.used_at)) > RETIRE_AFTER.as_millis()
    }
}

impl Enlistment {
    /// Whether this table can be locked.
    pub fn is_ready(&self, name: &str) -> bool {
        self.tables.get(name).is_some_and(|table| table.pending.is_none())
    }

    /// Adds a table, or notes that it was used again.
    fn add(&mut self, name: String, now: Millis) {
        let table = self.tables.entry(name).or_insert_with(|| {
            self.version += 1;
            EnlistedTable { pending: (!self.holders.is_empty()).then_some(self.version), used_at: now }
        });
        table.used_at = now;
    }

    /// Adds the tables of a branch's exclusive and shared keys, and returns those that cannot be locked yet. A *fence* is a key
    /// that keeps other transactions out of a table, as DDL needs. It locks no row, so it enlists no table.
    pub(super) fn require(&mut self, keys: [&Keys; 2], now: Millis) -> Vec<String> {
        // The keys are sorted, and those of one table and index share a *space*. One key of each space gives its table.
        let tables = keys.into_iter().flat_map(|keys| keys.chunk_by(|a, b| a.space() == b.space()));
        let mut pending = names_of(tables.filter_map(|keys| keys.iter().find(|key| !key.is_fence())));
        pending.retain(|name| {
            self.add(name.clone(), now);
            !self.is_ready(name)
        });
        pending.into_iter().collect()
    }
}

/// The names under which the tables of these keys are enlisted.
fn names_of<'k>(keys: impl Iterator<Item = &'k Key>) -> BTreeSet<String> {
    keys.map(Key::table).collect::<BTreeSet<_>>().into_iter().map(enlisted_name).collect()
}

/// The enlisted names of the tables in which this resource has locks, apart from fences.
fn locked_tables(locks: &Locks, resource: &str) -> BTreeSet<String> {
    names_of(locks.iter().filter(|(at, key, _)| *at == resource && !key.is_fence()).map(|(_, key, _)| key))
}

impl State {
    /// The enlisted tables of all resources.
    pub fn enlistments(&self) -> &Enlistments {
        &self.enlistments
    }

    /// Applies a change to a resource's set, and creates the set if this is its first.
    pub(super) fn change_enlistment(&mut self, resource: String, change: EnlistmentChange) -> Reply {
        let now = self.clock;
        let locks = &self.locks;

        // A new set begins with the tables that have locks already.
        let set = self.enlistments.entry(resource.clone()).or_insert_with(|| {
            let mut set = Enlistment { version: 1, tables: BTreeMap::new(), holders: BTreeSet::new() };
            locked_tables(locks, &resource).into_iter().for_each(|name| set.add(name, now));
            set
        });
        match change {
            EnlistmentChange::Enlist(names) => names.into_iter().for_each(|name| set.add(name, now)),
            EnlistmentChange::Acknowledged(tables) => {
                for (name, version) in tables {
                    if let Some(table) = set.tables.get_mut(&name) {
                        // Another version means that the table was retired and added again since, and needs new
                        // acknowledgements.
                        table.pending.take_if(|pending| *pending == version);
                    }
                }
            }
            EnlistmentChange::Lease(holder) => drop(set.holders.insert(holder)),
            EnlistmentChange::LeaseEnded(holder) => drop(set.holders.remove(&holder)),
            EnlistmentChange::Retire => {
                // A table that still has a lock counts as used now, so it stays.
                locked_tables(locks, &resource).into_iter().for_each(|name| set.add(name, now));
                let before = set.tables.len();
                set.tables.retain(|_, table| !table.is_idle(now));
                set.version += u64::from(set.tables.len() < before);
            }
        }
        Reply::Done
    }
}

#[cfg(test)]
mod tests {
    use super::{EnlistmentChange as Change, *};
    use crate::state::Entry;
    use atone_protocol::{BranchId, LockKey, Xid};

    const START: Millis = 1_000_000;

    fn change(state: &mut State, at: Millis, change: Change) -> Vec<String> {
        state.apply(at, Entry::Enlistment { resource: "db".into(), change });
        state.enlistments["db"].tables.keys().cloned().collect()
    }

    fn lock(state: &mut State, number: u128, table: &str) -> Reply {
        let xid = Xid::new(START, number);
        state.apply(START, Entry::Begin { xid, name: String::new(), timeout_ms: 1_000 });
        let key = LockKey::new(table, "PRIMARY", &[1], "");
        let (branch, resource) = (BranchId::new(1), "db".into());
        state.apply(START, Entry::Register { xid, branch, resource, keys: vec![key] }).0
    }

    #[test]
    fn a_new_table_is_locked_only_after_the_holders_acknowledge_it() {
        let mut state = State::default();
        assert_eq!(lock(&mut state, 1, "shop.Early"), Reply::Registered(1));
        assert_eq!(change(&mut state, START, Change::Lease(7)), ["early"]);
        let refused = Reply::Unenlisted("db".into(), vec!["late".into()]);
        assert_eq!(lock(&mut state, 2, "shop.late"), refused);
        let version = state.enlistments["db"].version;
        change(&mut state, START, Change::Acknowledged(vec![("late".into(), version - 1)]));
        assert_eq!((lock(&mut state, 2, "shop.late"), state.locks.len()), (refused, 1));
        change(&mut state, START, Change::Acknowledged(vec![("late".into(), version)]));
        assert_eq!(lock(&mut state, 2, "shop.late"), Reply::Registered(1));
        change(&mut state, START, Change::LeaseEnded(7));
        assert_eq!(lock(&mut state, 3, "shop.unleased"), Reply::Registered(1));
    }

    #[test]
    fn an_idle_table_leaves_unless_it_has_a_lock() {
        let mut state = State::default();
        change(&mut state, START, Change::Enlist(vec!["idle".into()]));
        lock(&mut state, 1, "shop.locked");
        let (idle, version) = (START + RETIRE_AFTER.as_millis() as u64, state.enlistments["db"].version);
        assert_eq!(change(&mut state, idle, Change::Retire), ["idle", "locked"]);
        assert_eq!(change(&mut state, 3 * idle, Change::Retire), ["locked"]);
        assert!(state.enlistments["db"].version > version);
    }
}
