//! Which [owners](atone_protocol::owners) the proxies have announced, and since when others are gone.
//!
//! An *owner* is the process that has begun a transaction and will decide it, such as an application or a gateway. A transaction
//! whose owner has been gone for the grace period is *abandoned*, and is rolled back.
//!
//! A proxy *announces* an owner while one of its sessions has named it. It does so over its *stream*, which is its connection to
//! the leader and has a `SessionId`. A *gateway* is a proxy's HTTP listener, which owns the transactions of its requests.

use crate::leader::proxies::SessionId;
use atone_protocol::Xid;
use atone_protocol::owners::{GRACE, Presence, is_gateway};
use atone_tc_server_raft::state::State;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// An owner's tenant and id.
type Key = (String, String);

#[derive(Default)]
pub(in crate::leader) struct Owners {
    /// The streams that have announced each owner.
    announced: BTreeMap<Key, BTreeSet<SessionId>>,
    /// Since when each owner is known to be gone.
    gone_since: BTreeMap<Key, Instant>,
    /// The transactions whose commit has been requested. They need their owners no longer.
    asked_to_commit: BTreeSet<Xid>,
}

impl Owners {
    /// Handles what one proxy knows of an owner: a session has announced it, or the last such session has ended. If the proxy or
    /// the database has ended that session, the owner may well be alive.
    pub(crate) fn report(&mut self, stream: SessionId, owner: Key, presence: Presence, now: Instant) {
        let streams = self.announced.entry(owner.clone()).or_default();
        if presence == Presence::Announced {
            streams.insert(stream);
            self.gone_since.remove(&owner);
            return;
        }
        streams.remove(&stream);
        if streams.is_empty() {
            self.announced.remove(&owner);

            // No stream announces the owner any more. It counts as gone only if the client itself has ended its last session.
            if presence == Presence::ClientEnded {
                self.gone_since.insert(owner, now);
            }
        }
    }

    pub(crate) fn commit_requested(&mut self, xid: Xid) {
        self.asked_to_commit.insert(xid);
    }

    /// Forgets what a stream has announced. Its owners do not count as gone, because the end of a stream says nothing of the
    /// applications behind its proxy. A gateway is the exception, which `abandoned` handles.
    pub(crate) fn disconnect(&mut self, stream: SessionId) {
        self.announced.retain(|_, streams| {
            streams.remove(&stream);
            !streams.is_empty()
        });
    }

    /// The active transactions whose owners have been gone for the grace period, each with that owner.
    pub(crate) fn abandoned<'s>(&mut self, state: &'s State, now: Instant) -> Vec<(Xid, &'s str)> {
        self.asked_to_commit.retain(|xid| state.transaction(*xid).is_some_and(|tx| tx.decision.is_none()));

        // Group the transactions by owner. One that is *in doubt*, because lost nodes may have decided it, is left to an
        // operator.
        let mut transactions = BTreeMap::<_, Vec<Xid>>::new();
        for (xid, tx) in
            state.active().filter(|(xid, tx)| !tx.is_in_doubt() && !self.asked_to_commit.contains(xid))
        {
            if let Some(id) = tx.owner() {
                transactions.entry((tx.tenant.as_str(), id)).or_default().push(xid);
            }
        }

        // A gateway runs inside its proxy, so it counts as gone once no stream announces it. Any other owner is gone only once a
        // proxy has reported that.
        let mut abandoned = Vec::new();
        for (&(tenant, id), xids) in &transactions {
            let owner = (tenant.to_owned(), id.to_owned());
            if is_gateway(id) && !self.announced.contains_key(&owner) {
                self.gone_since.entry(owner.clone()).or_insert(now);
            }
            if self.gone_since.get(&owner).is_some_and(|since| now - *since >= GRACE) {
                abandoned.extend(xids.iter().map(|xid| (*xid, id)));
            }
        }

        // Forget an owner once its grace period is over and it has no transaction left.
        self.gone_since.retain(|(tenant, id), since| {
            now - *since < GRACE || transactions.contains_key(&(tenant.as_str(), id.as_str()))
        });
        abandoned
    }
}
