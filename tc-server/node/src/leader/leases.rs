//! The proxies' leases on the sets of enlisted tables.
//!
//! A proxy with a lease relays local writes unchecked if their tables are not enlisted. So a newly enlisted table can get a
//! global lock only once each holder has acknowledged it, or its lease has ended.
//!
//! A table is *enlisted* before global transactions lock rows in it. Each database has a *set* of those tables, whose *version*
//! grows when one is added. A *holder* is a proxy with a lease on a set.
//!
//! A new table is *pending* with the version that has added it. A holder acknowledges it in a renewal: it has seen that version,
//! and no longer runs an unchecked write on the table. The log has the sets and the ids of their holders, as `Enlistment`. The
//! expiry times are only here.

use atone_protocol::enlistment::LEASE;
use atone_tc_server_raft::state::{Enlistment, EnlistmentChange, State};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// Added to a lease, for clocks that run at different rates.
const MARGIN: Duration = Duration::from_millis(100);

/// What the leader knows of the holders.
#[derive(Default)]
pub(super) struct Leases {
    /// By resource and id. It is locked after the state.
    holders: Mutex<BTreeMap<(String, u64), Holder>>,
    /// Signalled when a set may have changed.
    changed: watch::Sender<()>,
    /// Wakes the task that logs acknowledgements and the ends of leases.
    sweep: Notify,
}

struct Holder {
    /// `None`: the end of its lease is being logged.
    expires: Option<Instant>,
    /// The version of the set that the holder has.
    seen: u64,
    /// The enlisted tables that it is still writing unchecked.
    busy: Vec<String>,
}

impl Holder {
    fn renewed(seen: u64, busy: Vec<String>) -> Self {
        Self { expires: Some(Instant::now() + LEASE + MARGIN), seen, busy }
    }

    /// Whether this holder no longer keeps the table `name`, which is pending since `version`, from being locked.
    fn has_acknowledged(&self, name: &String, version: u64) -> bool {
        self.expires.is_none() || self.seen >= version && !self.busy.contains(name)
    }
}

impl Leases {
    fn holders(&self) -> MutexGuard<'_, BTreeMap<(String, u64), Holder>> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call it when a table has been added to a set. It wakes the holders' waiting renewals, and the sweep.
    pub(crate) fn announce(&self) {
        self.changed.send_replace(());
        self.sweep.notify_one();
    }

    /// Call it when changes to the sets have been logged. It wakes those who wait for such a change.
    pub(crate) fn logged(&self) {
        self.changed.send_replace(());
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Extends a lease, with the version that its holder has seen and the tables that it still writes unchecked. False if `due`
    /// has already found the lease expired, so that its end is being logged.
    pub(crate) fn renew(&self, key: (String, u64), seen: u64, busy: Vec<String>) -> bool {
        let mut holders = self.holders();
        let lasts = holders.get(&key).is_none_or(|known| known.expires.is_some());
        if lasts {
            holders.insert(key, Holder::renewed(seen, busy));
        }
        self.request_sweep();
        lasts
    }

    pub(crate) fn request_sweep(&self) {
        self.sweep.notify_one();
    }

    pub(crate) async fn sweep_requested(&self) {
        self.sweep.notified().await;
    }

    /// Forgets the holders whose end is logged.
    pub(crate) fn drop_ended(&self, state: &State) {
        self.holders().retain(|(resource, id), holder| {
            let set = state.enlistments().get(resource);
            holder.expires.is_some() || set.is_some_and(|set| set.holders.contains(id))
        });
    }

    /// The changes to log for one resource: the ends of leases that have run out, and the pending tables that every holder has
    /// acknowledged.
    pub(crate) fn due(&self, resource: &str, set: &Enlistment) -> Vec<EnlistmentChange> {
        let mut holders = self.holders();
        let mut changes = Vec::new();
        let now = Instant::now();
        for id in &set.holders {
            // The log has holders that this leader has not heard from. An earlier leader may just have renewed their leases, so
            // each counts as renewed now, with no version seen.
            let unheard = || Holder::renewed(0, Vec::new());
            let holder = holders.entry((resource.to_owned(), *id)).or_insert_with(unheard);
            if holder.expires.is_none_or(|expires| expires <= now) {
                holder.expires = None;
                changes.push(EnlistmentChange::LeaseEnded(*id));
            }
        }

        // A pending table is ready once every logged holder has acknowledged it, or has lost its lease.
        let of_set = || set.holders.iter().filter_map(|id| holders.get(&(resource.to_owned(), *id)));
        let pending = set.tables.iter().filter_map(|(name, table)| Some((name.clone(), table.pending?)));
        let ready = |(name, version): &(String, u64)| of_set().all(|h| h.has_acknowledged(name, *version));
        let ready: Vec<_> = pending.filter(ready).collect();
        if !ready.is_empty() {
            changes.push(EnlistmentChange::Acknowledged(ready));
        }
        changes
    }
}
