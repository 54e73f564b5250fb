//! The *yielding* waits. Such a wait is for other transactions, and it gives way if it is part of a deadlock. So no other waiter
//! becomes a deadlock victim because of it.
//!
//! A commit waits in this way for the transactions whose undecided rows it has read, which are its *dependencies*. So does a
//! session that has taken an advisory lock, for the undecided transactions that have held that lock before it. If a cycle runs
//! through such a wait, only its edge in that cycle is removed. It goes on waiting for its other transactions.
//!
//! For example, the commit of A waits for B and C, and B waits for a lock of A. A then stops waiting for B, and still waits for
//! C.
//!
//! A dependency may be *firm*, which forbids the commit while the writer is undecided. Such a commit fails when its wait gives
//! way. With any other dependency, the commit goes on without that writer's decision.
//!
//! A `Party` is a global transaction, or a session outside any. In a cycle, each party waits for the next, and the last for the
//! first.

use super::wait::{Party, Wakeup};
use atone_protocol::Xid;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// All such waits, by who waits and then by the id of the wait.
#[derive(Debug, Default)]
pub(in crate::leader) struct YieldingWaits(BTreeMap<Party, BTreeMap<u64, YieldingWait>>);

#[derive(Debug)]
struct YieldingWait {
    /// The transactions that it still waits for.
    behind: BTreeSet<Xid>,
    wakeup: Arc<Wakeup>,
}

impl YieldingWaits {
    /// Adds the wait with this id.
    pub(crate) fn begin(&mut self, who: Party, id: u64, behind: BTreeSet<Xid>, wakeup: Arc<Wakeup>) {
        self.0.entry(who).or_default().insert(id, YieldingWait { behind, wakeup });
    }

    pub(crate) fn end(&mut self, who: &Party, id: u64) {
        let Some(waits) = self.0.get_mut(who) else { return };
        waits.remove(&id);
        if waits.is_empty() {
            self.0.remove(who);
        }
    }

    /// The transactions that a wait still waits for. It first drops those for which `is_awaited` is false.
    pub(crate) fn remaining(
        &mut self,
        who: &Party,
        id: u64,
        is_awaited: impl Fn(Xid) -> bool,
    ) -> BTreeSet<Xid> {
        let Some(wait) = self.0.get_mut(who).and_then(|waits| waits.get_mut(&id)) else {
            return BTreeSet::new();
        };
        wait.behind.retain(|writer| is_awaited(*writer));
        wait.behind.clone()
    }

    /// The transactions that a party waits for in this way.
    pub(crate) fn awaited_by(&self, who: &Party) -> impl Iterator<Item = Xid> + '_ {
        self.0.get(who).into_iter().flat_map(BTreeMap::values).flat_map(|wait| &wait.behind).copied()
    }

    /// Removes the first edge of a cycle that belongs to such a wait. Returns whether there was one.
    pub(crate) fn give_way(&mut self, cycle: &[Party]) -> bool {
        for (who, next) in cycle.iter().zip(cycle.iter().cycle().skip(1)) {
            let (Some(waits), Party::Global(writer)) = (self.0.get_mut(who), next) else { continue };
            for wait in waits.values_mut() {
                if wait.behind.remove(writer) {
                    wait.wakeup.wake();
                    return true;
                }
            }
        }
        false
    }
}
