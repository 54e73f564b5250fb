//! Fences: nobody comes to hold a key of a table around which another transaction has put one.
//!
//! Who holds a key within already goes on, so that he can finish: the fence's holder waits for that by a check. From the moment at
//! which that finds nobody within, nobody is let in.

use super::{Key, Keys, Locks, Transaction};
use atone_protocol::{EXISTENCE, FENCE, Xid};
use std::collections::BTreeSet;

impl Locks {
    /// A fence that keeps a transaction from these keys, and whose it is.
    pub(super) fn fence_against(
        &self,
        tx: &Transaction,
        resource: &str,
        alone: &Keys,
        shared: &Keys,
    ) -> Option<(&Key, Xid)> {
        let fences = self.fences_around(resource, alone, shared);
        if fences.is_empty() {
            return None;
        }
        let own = tx.branches.values().filter(|branch| branch.resource == resource);
        let within = own.flat_map(|branch| self.fences_around(resource, &branch.keys, &branch.shared));
        let within: BTreeSet<Xid> = within.map(|(_, holder)| holder).collect();
        fences.into_iter().find(|(_, holder)| !within.contains(holder))
    }

    fn fences_around(&self, resource: &str, alone: &Keys, shared: &Keys) -> Vec<(&Key, Xid)> {
        let mut found = Vec::new();
        for (keys, alone) in [(alone, true), (shared, false)] {
            let indexes = keys.chunk_by(|a, b| a.space() == b.space());
            for key in indexes.filter_map(|keys| keys.iter().find(|key| !key.is_fence())) {
                let exists =
                    (alone && key.index().starts_with(EXISTENCE)).then_some((key.table(), EXISTENCE));
                for (table, value) in [(FENCE, ""), (key.table(), "")].into_iter().chain(exists) {
                    if let Some((fence, hold)) = self.find(resource, &(table, FENCE, value.as_bytes())) {
                        found.extend(hold.holders().map(|holder| (fence, holder)));
                    }
                }
            }
        }
        found
    }
}
