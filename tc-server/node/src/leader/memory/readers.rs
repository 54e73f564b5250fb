//! The `read_committed` reads that wait for transactions to be decided.

use crate::leader::locks::wait::Wakeup;
use atone_protocol::Xid;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// All waiting readers, by the transactions they wait for.
#[derive(Debug, Default)]
pub(in crate::leader) struct Readers {
    /// The id of the next reader.
    next: u64,
    /// For each awaited transaction, its readers by their ids.
    by_xid: BTreeMap<Xid, BTreeMap<u64, Arc<Wakeup>>>,
    /// The number of readers. One that waits for several transactions counts once.
    count: usize,
}

impl Readers {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Wakes the readers that wait for a transaction.
    pub(crate) fn notify(&self, xid: Xid) {
        self.by_xid.get(&xid).into_iter().flat_map(BTreeMap::values).for_each(|wakeup| wakeup.wake());
    }

    /// Adds a reader that waits for the transactions `behind`. Returns its id for `leave`.
    pub(crate) fn join(&mut self, behind: &BTreeSet<Xid>, wakeup: &Arc<Wakeup>) -> u64 {
        let id = self.next;
        self.next += 1;
        self.count += 1;
        for xid in behind {
            self.by_xid.entry(*xid).or_default().insert(id, Arc::clone(wakeup));
        }
        id
    }

    pub(crate) fn leave(&mut self, behind: &BTreeSet<Xid>, id: u64) {
        self.count -= 1;
        for xid in behind {
            if let Some(wakeups) = self.by_xid.get_mut(xid) {
                wakeups.remove(&id);
                if wakeups.is_empty() {
                    self.by_xid.remove(xid);
                }
            }
        }
    }
}
