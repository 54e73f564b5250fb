//! Fences: a transaction cannot start locking keys in a table that another transaction has fenced.
//!
//! A *fence* is a special lock key that covers a whole table or database, as DDL needs. Its index name is `FENCE`, which is `*`.
//! A transaction that already holds a key inside a fence may continue, so that it can finish. It is then exempt from every fence
//! of the same holder in that database, including those of other tables. Otherwise it would wait for the holder while the holder
//! waits for it. The holder does that with a *Check*, a request that waits until locks are free and takes none. Once a Check
//! finds no transaction inside any of the holder's fences, none can enter.
//!
//! There are three forms, as `(table, index, value)`:
//!
//! * `(*, *, "")` covers the database.
//! * `(table, *, "")` covers one table.
//! * `(table, *, EXISTENCE)` covers only the table's exclusive *existence locks*. Those are locks on values that foreign keys
//!   reference.

use super::{Key, Keys, Locks, Transaction};
use atone_protocol::{EXISTENCE, FENCE, Xid};
use std::collections::BTreeSet;

impl Locks {
    /// A fence that keeps `tx` from locking these `exclusive` and `shared` keys in the database `resource`, and that fence's
    /// holder.
    pub(super) fn fence_against(
        &self,
        tx: &Transaction,
        resource: &str,
        exclusive: &Keys,
        shared: &Keys,
    ) -> Option<(&Key, Xid)> {
        let fences = self.fences_around(resource, exclusive, shared);
        if fences.is_empty() {
            return None;
        }

        // `within` has the holders of the fences inside which `tx` has keys already. Their fences do not stop it.
        let own = tx.branches.values().filter(|branch| branch.resource == resource);
        let within = own.flat_map(|branch| self.fences_around(resource, &branch.keys, &branch.shared));
        let within: BTreeSet<Xid> = within.map(|(_, holder)| holder).collect();
        fences.into_iter().find(|(_, holder)| !within.contains(holder))
    }

    /// The held fences that cover any of these keys, each with its holder. A fence covers the database, one table, or only the
    /// exclusive existence locks of one table.
    fn fences_around(&self, resource: &str, exclusive: &Keys, shared: &Keys) -> Vec<(&Key, Xid)> {
        let mut found = Vec::new();
        for (keys, exclusive) in [(exclusive, true), (shared, false)] {
            // The keys are sorted, and those of one table and index have the same `space`. The same fences cover all of them.
            let indexes = keys.chunk_by(|a, b| a.space() == b.space());
            for key in indexes.filter_map(|keys| keys.iter().find(|key| !key.is_fence())) {
                // Look up the three forms of a fence. The third applies only to an exclusive existence lock.
                let exists =
                    (exclusive && key.index().starts_with(EXISTENCE)).then_some((key.table(), EXISTENCE));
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
