//! Tells each subscribed proxy of the changes to its databases' locks and reservations. See [`atone_protocol::feed`].
//!
//! The feed remembers which branches it has announced. When a transaction may have changed, [`Feed::sync`] compares that with the
//! state and sends the difference. So it does not matter which log entry has caused a change, or how often it is noticed.

use super::changes::Changes;
use super::xa_writes::XaWrites;
use crate::leader::locks::reservations::{Reservation, Reservations};
use crate::leader::proxies::{Proxies, SessionId};
use atone_protocol::feed::{self, Change, Event, EventKind, Outcome, Position, Sink, Subscription};
use atone_protocol::undecided::{TableColumns, UndecidedBranch};
use atone_protocol::{BranchId, FED_XA, LockKey, TxStatus, Xid};
use atone_tc_server_raft::state::{Branch, Decision, Key, Keys, Kind, State, Transaction};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

#[derive(Default)]
pub(in crate::leader) struct Feed {
    subscribers: BTreeMap<SessionId, Subscriber>,
    /// The branches that the subscribers know as undecided.
    announced: BTreeMap<(Xid, BranchId), Announced>,
}

struct Announced {
    resource: Arc<str>,
    status: TxStatus,
    /// The database's id of the connection that has written it, or 0.
    session: u64,
}

/// How events reach a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The events are queued for a stream, and may be late.
    Queued,
    /// The proxy is in this process, and has applied each event when its sink returns. It needs no acknowledgements.
    Direct,
}

pub(in crate::leader) struct Subscriber {
    pub subscription: Subscription,
    pub delivery: Delivery,
    pub resources: BTreeSet<String>,
    tenant: Arc<str>,
    version: u32,
    /// The resources in which it knows of XA branches, by transaction.
    xa_resources: BTreeMap<Xid, BTreeSet<Arc<str>>>,
    /// `None` once it has refused an event. Its stream is then about to end.
    sink: Option<Sink>,
    newest: Position,
    has_peers: bool,
    /// The number of the newest event that has announced a branch.
    last_registered: u64,
    /// The number of the newest request for an acknowledgement.
    last_requested: u64,
    acknowledged: u64,
    /// Since when an acknowledgement has been outstanding.
    awaited_since: Option<Instant>,
}

impl Subscriber {
    fn send(&mut self, kind: EventKind) {
        self.newest.number += 1;
        if matches!(kind, EventKind::Changed(_, Change::Registered(_) | Change::XaRegistered(..))) {
            self.last_registered = self.newest.number;
        }
        let event = Event { number: self.newest.number, kind };
        self.sink.take_if(|sink| !sink(event));
    }

    fn serves(&self, resource: &str) -> bool {
        self.resources.contains(resource)
    }

    /// The event that a view needs in order to be current.
    pub(crate) fn newest(&self) -> Position {
        self.newest
    }

    /// Asks the proxy to acknowledge all branches so far, unless it has. Returns the number to wait for.
    pub(crate) fn request_acknowledgement(&mut self, now: Instant) -> Option<u64> {
        if self.acknowledged >= self.last_registered {
            return None;
        }
        if self.last_requested < self.last_registered {
            self.send(EventKind::AckRequest);
            self.last_requested = self.newest.number;
            self.awaited_since.get_or_insert(now);
        }
        Some(self.last_registered)
    }

    pub(crate) fn acknowledge(&mut self, position: Position, now: Instant) {
        if position.feed == self.newest.feed && position.number > self.acknowledged {
            self.acknowledged = position.number;
            self.awaited_since = (self.acknowledged < self.last_requested).then_some(now);
        }
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    pub(crate) fn awaited_since(&self) -> Option<Instant> {
        self.awaited_since
    }

    /// Announces a branch, and what it has changed if that is known.
    fn send_branch(
        &mut self,
        Announced { resource, session, .. }: &Announced,
        xid: Xid,
        tx: &Transaction,
        id: BranchId,
        changes: Option<&Vec<TableColumns>>,
    ) {
        let Some(branch) = tx.branch(id) else { return };
        let registered = UndecidedBranch {
            xid,
            id,
            status: tx.status(),
            // The key could forge a record. It goes only to proxies that may also get the branch's tasks.
            undo_key: branch.undo_key.filter(|_| tx.tenant.is_empty() || *tx.tenant == *self.tenant),
            keys: row_keys(&branch.keys),
            shared: row_keys(&branch.shared),
            has_more_keys: false,
            session: *session,
        };
        self.send(EventKind::Changed(Arc::clone(resource), Change::Registered(registered)));
        if let Some(tables) = changes {
            self.send(EventKind::Changed(Arc::clone(resource), Change::Reported((xid, id), tables.clone())));
        }
    }

    /// Announces a branch of an undecided transaction, if it is an XA branch. The description quotes values, so no other tenant gets it.
    fn send_xa_branch(&mut self, xid: Xid, tx: &Transaction, id: BranchId, writes: &XaWrites) {
        let Some(branch) = tx.branch(id).filter(|branch| branch.kind == Kind::Xa) else { return };
        if self.version >= FED_XA && *tx.tenant == *self.tenant && self.serves(&branch.resource) {
            let resource = Arc::<str>::from(branch.resource.as_str());
            self.xa_resources.entry(xid).or_default().insert(Arc::clone(&resource));
            self.send(EventKind::Changed(
                resource,
                Change::XaRegistered((xid, id), writes.of(xid, id).to_vec()),
            ));
        }
    }

    fn send_xa_decision(&mut self, xid: Xid) {
        for resource in self.xa_resources.remove(&xid).into_iter().flatten() {
            self.send(EventKind::Changed(resource, Change::XaDecided(xid)));
        }
    }

    fn send_reservation(&mut self, id: u64, reservation: &Reservation) {
        let keys = |shared: bool| {
            let wants = reservation.wants.iter().filter(|want| want.shared == shared);
            wants.map(|want| want.lock.key.clone()).collect()
        };
        let reserved = feed::Reservation { id, xid: reservation.xid, keys: keys(false), shared: keys(true) };
        self.send(EventKind::Changed(
            Arc::clone(&reservation.connection.resource),
            Change::Reserved(reserved),
        ));
    }
}

/// Fences are left out. They stop Registers, and no lock check looks at them.
fn row_keys(keys: &Keys) -> Vec<LockKey> {
    let mut row_keys = Vec::with_capacity(keys.len());
    row_keys.extend(keys.iter().filter(|key| !key.is_fence()).map(Key::to_lock_key));
    row_keys
}

fn has_row_keys(branch: &Branch) -> bool {
    branch.every_key().any(|key| !key.is_fence())
}

/// Why a branch of this transaction holds no locks any more.
fn outcome(tx: Option<&Transaction>) -> Outcome {
    match tx.map(|tx| &tx.decision) {
        Some(Some(Decision::Commit)) => Outcome::Committed,
        Some(None) => Outcome::Failed,
        // If the transaction is forgotten, an undo is the safe assumption.
        Some(Some(Decision::Rollback(_))) | None => Outcome::Undone,
    }
}

/// Sends a change to the subscribers of its resource.
fn broadcast<'s>(subscribers: impl Iterator<Item = &'s mut Subscriber>, resource: &Arc<str>, change: Change) {
    let mut subscribers = subscribers.filter(|subscriber| subscriber.serves(resource));
    let Some(first) = subscribers.next() else { return };
    for other in subscribers {
        other.send(EventKind::Changed(Arc::clone(resource), change.clone()));
    }
    first.send(EventKind::Changed(Arc::clone(resource), change));
}

/// What a new subscriber's snapshot is made of.
pub(in crate::leader) struct Sources<'a> {
    pub state: &'a State,
    pub proxies: &'a Proxies,
    pub changes: &'a Changes,
    pub xa_writes: &'a XaWrites,
    pub reservations: &'a Reservations,
}

impl Feed {
    pub(crate) fn subscriber(&self, stream: SessionId) -> Option<&Subscriber> {
        self.subscribers.get(&stream)
    }

    /// The resource of each undecided branch.
    pub(crate) fn resources(&self) -> impl Iterator<Item = &str> {
        self.announced.values().map(|announced| &*announced.resource)
    }

    pub(crate) fn subscriber_mut(&mut self, stream: SessionId) -> Option<&mut Subscriber> {
        self.subscribers.get_mut(&stream)
    }

    /// Starts the feed with the id `feed` for a connected proxy, with a snapshot.
    pub(crate) fn subscribe(
        &mut self,
        stream: SessionId,
        subscription: Subscription,
        feed: u64,
        sink: Sink,
        delivery: Delivery,
        sources: &Sources<'_>,
    ) {
        let Sources { state, proxies, changes, xa_writes, reservations } = *sources;
        let Some(session) = proxies.sessions.get(&stream) else { return };
        let mut new = Subscriber {
            subscription,
            delivery,
            resources: session.resources.keys().cloned().collect(),
            tenant: Arc::clone(&session.tenant),
            version: session.version,
            xa_resources: BTreeMap::new(),
            sink: Some(sink),
            newest: Position { feed, number: 0 },
            has_peers: false,
            last_registered: 0,
            last_requested: 0,
            acknowledged: 0,
            awaited_since: None,
        };

        // Bring the announcements up to date first, so that the snapshot and the later events fit together.
        let announced = self.announced.keys().map(|(xid, _)| *xid);
        let open = state.active().chain(state.unfinished()).map(|(xid, _)| xid);
        for xid in announced.chain(open).collect::<BTreeSet<_>>() {
            self.sync(state, changes, xid);
        }

        new.send(EventKind::Started(feed));
        if let Some(releases) = state.releases() {
            for resource in session.resources.keys() {
                let counted = Change::Counted(releases.get(resource).copied().unwrap_or_default());
                new.send(EventKind::Changed(resource.as_str().into(), counted));
            }
        }
        for ((xid, id), announced) in &self.announced {
            if let Some(tx) = state.transaction(*xid).filter(|_| new.serves(&announced.resource)) {
                new.send_branch(announced, *xid, tx, *id, changes.of(*xid, *id));
            }
        }
        for (xid, tx) in state.active() {
            tx.branches.keys().for_each(|id| new.send_xa_branch(xid, tx, *id, xa_writes));
        }
        for (id, reservation) in reservations.iter() {
            if reservation.stream != stream && new.serves(&reservation.connection.resource) {
                new.send_reservation(id, reservation);
            }
        }
        new.send(EventKind::Synced);
        self.subscribers.insert(stream, new);
        self.update_peers(proxies);
    }

    /// Call it after a proxy has connected or disconnected.
    pub(crate) fn update_peers(&mut self, proxies: &Proxies) {
        self.subscribers.retain(|stream, _| proxies.sessions.contains_key(stream));
        for (stream, subscriber) in &mut self.subscribers {
            let mut others = proxies.sessions.iter().filter(|(other, _)| *other != stream);
            let has_peers =
                others.any(|(_, other)| other.resources.keys().any(|name| subscriber.serves(name)));
            if has_peers != subscriber.has_peers {
                subscriber.has_peers = has_peers;
                subscriber.send(EventKind::Peers(has_peers));
            }
        }
    }

    /// Sends whatever has changed about a transaction's branches since the last call.
    pub(crate) fn sync(&mut self, state: &State, changes: &Changes, xid: Xid) {
        let tx = state.transaction(xid);
        if tx.is_none_or(|tx| tx.decision.is_some()) {
            self.subscribers.values_mut().for_each(|subscriber| subscriber.send_xa_decision(xid));
        }

        // Releases, and the start of a rollback.
        let mut released = Vec::new();
        let of_transaction = (xid, BranchId::new(0))..=(xid, BranchId::new(u64::MAX));
        for (key, announced) in self.announced.range_mut(of_transaction) {
            let holding = tx.filter(|tx| tx.branch(key.1).is_some_and(has_row_keys));
            let change = match holding.map(Transaction::status) {
                Some(status) if status == announced.status => continue,
                Some(status) => {
                    announced.status = status;
                    Change::Status(*key, status)
                }
                None => {
                    released.push(*key);
                    Change::Released(*key, outcome(tx))
                }
            };
            broadcast(self.subscribers.values_mut(), &announced.resource, change);
        }
        for key in released {
            self.announced.remove(&key);
        }

        // New branches.
        let Some(tx) = tx else { return };
        for (id, branch) in &tx.branches {
            if has_row_keys(branch) && !self.announced.contains_key(&(xid, *id)) {
                self.announce(changes, xid, tx, *id, 0);
            }
        }
    }

    /// Like [`Self::sync`] for one branch that has just been registered. A transaction may have thousands.
    pub(crate) fn registered(
        &mut self,
        state: &State,
        changes: &Changes,
        xid: Xid,
        id: BranchId,
        session: u64,
    ) {
        if let Some(tx) = state.transaction(xid)
            && tx.branch(id).is_some_and(has_row_keys)
            && !self.announced.contains_key(&(xid, id))
        {
            self.announce(changes, xid, tx, id, session);
        }
    }

    /// An XA branch of this undecided transaction has just been registered.
    pub(crate) fn xa_registered(&mut self, xid: Xid, tx: &Transaction, id: BranchId, writes: &XaWrites) {
        self.subscribers.values_mut().for_each(|subscriber| subscriber.send_xa_branch(xid, tx, id, writes));
    }

    fn announce(&mut self, changes: &Changes, xid: Xid, tx: &Transaction, id: BranchId, session: u64) {
        let Some(branch) = tx.branch(id) else { return };
        let announced = Announced { resource: branch.resource.as_str().into(), status: tx.status(), session };
        for subscriber in
            self.subscribers.values_mut().filter(|subscriber| subscriber.serves(&announced.resource))
        {
            subscriber.send_branch(&announced, xid, tx, id, changes.of(xid, id));
        }
        self.announced.insert((xid, id), announced);
    }

    /// A branch has said which columns it has changed.
    pub(crate) fn reported(&mut self, branch: (Xid, BranchId), tables: &[TableColumns]) {
        if let Some(Announced { resource, .. }) = self.announced.get(&branch) {
            broadcast(self.subscribers.values_mut(), resource, Change::Reported(branch, tables.to_vec()));
        }
    }

    /// Tells each proxy of the reservations that the other proxies have begun or ended since the last call.
    pub(crate) fn send_reservations(&mut self, reservations: &mut Reservations) {
        for change in reservations.take_changes() {
            let others = self.subscribers.iter_mut().filter(|(stream, _)| **stream != change.stream);
            for (_, subscriber) in others.filter(|(_, subscriber)| subscriber.serves(&change.resource)) {
                match reservations.get(change.position) {
                    Some(reservation) => subscriber.send_reservation(change.position, reservation),
                    None => {
                        let ended = Change::Unreserved(change.position);
                        subscriber.send(EventKind::Changed(Arc::clone(&change.resource), ended));
                    }
                }
            }
        }
    }
}
