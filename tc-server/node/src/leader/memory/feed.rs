//! Tells each subscribed proxy of the changes to its databases' locks and reservations. See [`atone_protocol::feed`].
//!
//! The feed remembers which branches it has announced. When a transaction may have changed, [`Feed::sync`] compares that with the
//! state and sends the difference. So it does not matter which log entry has caused a change, or how often it is noticed.
//!
//! The *feed* is a numbered stream of events, from which a proxy keeps its *view*: a copy of those locks. It begins with a
//! snapshot. A branch is *announced* once the subscribers have been told of its locks.
//!
//! A *resource* is a database, by its configured name. A *tenant* is a group of proxies that sees only its own transactions. A
//! *reservation* is a session's place in the queue for a global lock. A *fence* is a lock that stands for a whole table. An XA
//! branch has no locks, so it is announced separately, with a description of its writes. A *snapshot* here is the first events of
//! a stream, and not Raft's.
//!
//! `Changes` has the columns that each branch has reported as changed. `XaWrites` has the descriptions of the XA branches'
//! writes. A `SessionId` names a proxy's *stream*, which is its connection to the leader. `proxies.sessions` has those streams,
//! while `session` in a branch is the id of a database connection.

use super::changes::Changes;
use super::xa_writes::XaWrites;
use crate::leader::locks::reservations::{Reservation, Reservations};
use crate::leader::proxies::{Proxies, SessionId};
use crate::leader::shared_event::{EventBody, SharedEvent, SharedSink};
use atone_protocol::feed::{self, Change, EventKind, Outcome, Position, Subscription};
use atone_protocol::undecided::{TableColumns, UndecidedBranch};
use atone_protocol::{BranchId, LockKey, TxStatus, Xid};
use atone_tc_server_raft::state::{Branch, Decision, Key, Keys, Kind, State, Transaction, UndoPosition};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Default)]
pub(in crate::leader) struct Feed {
    subscribers: BTreeMap<SessionId, Subscriber>,
    /// The branches that the subscribers know as undecided.
    announced: BTreeMap<(Xid, BranchId), Announced>,
    /// How far the subscribers have followed each large rollback. The state lists the undone branches of such a rollback in its
    /// `undo_order`, and this is a position in that list.
    rollbacks: BTreeMap<Xid, UndoPosition>,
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

/// One proxy's end of the feed. A proxy with a *lease* relies on its view without asking the leader. So the reply to a branch's
/// registration must wait until each such proxy has acknowledged that branch. For that, `last_registered` is compared with
/// `acknowledged`, and `last_requested` avoids a second request for the same events.
pub(in crate::leader) struct Subscriber {
    /// The proxy's own name for this stream. A lease belongs to that name.
    pub subscription: Subscription,
    pub delivery: Delivery,
    pub resources: BTreeSet<String>,
    tenant: Arc<str>,
    /// The resources in which it knows of XA branches, by transaction.
    xa_resources: BTreeMap<Xid, BTreeSet<Arc<str>>>,
    /// Takes the events. `None` once it has refused one. Its stream is then about to end.
    sink: Option<SharedSink>,
    /// The last event that was sent.
    newest: Position,
    /// Another proxy serves one of its resources. Only then must this proxy tell the leader of the reservations that it grants by
    /// itself.
    has_peers: bool,
    /// The number of the newest event that has announced a branch.
    last_registered: u64,
    /// The number of the newest request for an acknowledgement.
    last_requested: u64,
    /// The number of the newest event that the proxy has acknowledged.
    acknowledged: u64,
}

impl Subscriber {
    fn send(&mut self, kind: EventKind) {
        self.send_shared(EventBody::new(kind));
    }

    fn send_shared(&mut self, body: Arc<EventBody>) {
        self.newest.number += 1;
        if matches!(body.kind, EventKind::Changed(_, Change::Registered(_) | Change::XaRegistered(..))) {
            self.last_registered = self.newest.number;
        }
        let event = SharedEvent { number: self.newest.number, body };

        // Calling the sink sends the event. A sink that refuses it is dropped, so the proxy never gets a later event after a gap.
        self.sink.take_if(|sink| !sink(event));
    }

    fn serves(&self, resource: &str) -> bool {
        self.resources.contains(resource)
    }

    /// The id of this feed and the number of its last event. A view is current once it has applied that event.
    pub(crate) fn newest(&self) -> Position {
        self.newest
    }

    /// Asks the proxy to acknowledge all branches so far, unless it has been asked. Returns the number of the event to wait for,
    /// or `None` if it has acknowledged them all.
    pub(crate) fn request_acknowledgement(&mut self) -> Option<u64> {
        if self.acknowledged >= self.last_registered {
            return None;
        }
        if self.last_requested < self.last_registered {
            self.send(EventKind::AckRequest);
            self.last_requested = self.newest.number;
        }
        Some(self.last_registered)
    }

    /// Notes that the proxy has applied the events up to `position`. A position in another feed is ignored.
    pub(crate) fn acknowledge(&mut self, position: Position) {
        if position.feed == self.newest.feed && position.number > self.acknowledged {
            self.acknowledged = position.number;
        }
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Announces a branch of an undecided transaction, if it is an XA branch. The description quotes values, so no other tenant gets it.
    fn send_xa_branch(&mut self, xid: Xid, tx: &Transaction, id: BranchId, writes: &XaWrites) {
        let Some(branch) = tx.branch(id).filter(|branch| branch.kind == Kind::Xa) else { return };
        if *tx.tenant == *self.tenant && self.serves(&branch.resource) {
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
}

/// The change that announces a reservation.
fn reserved(id: u64, reservation: &Reservation) -> Change {
    let keys = |shared: bool| {
        let wants = reservation.wants.iter().filter(|want| want.shared == shared);
        wants.map(|want| want.lock.key.clone()).collect()
    };
    Change::Reserved(feed::Reservation { id, xid: reservation.xid, keys: keys(false), shared: keys(true) })
}

/// The keys that a view needs. Fences are left out. A fence only keeps the leader from registering other branches, and no proxy's
/// lock check looks at it.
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
        // An undecided transaction releases a branch's locks only if that branch has failed to commit locally.
        Some(None) => Outcome::Failed,
        // If the transaction is forgotten, an undo is the safe assumption.
        Some(Some(Decision::Rollback(_))) | None => Outcome::Undone,
    }
}

/// Sends a change to those of these subscribers that serve its resource. It is made only if there are any.
fn broadcast<'s>(
    subscribers: impl IntoIterator<Item = &'s mut Subscriber>,
    resource: &Arc<str>,
    change: impl FnOnce() -> Change,
) {
    let mut subscribers = subscribers.into_iter().filter(|subscriber| subscriber.serves(resource));
    let Some(first) = subscribers.next() else { return };
    let body = EventBody::new(EventKind::Changed(Arc::clone(resource), change()));
    subscribers.for_each(|other| other.send_shared(Arc::clone(&body)));
    first.send_shared(body);
}

/// Announces a branch, and what it has changed if that is known.
fn broadcast_branch(
    subscribers: &mut [&mut Subscriber],
    Announced { resource, session, .. }: &Announced,
    (xid, id): (Xid, BranchId),
    tx: &Transaction,
    changes: &Changes,
) {
    let Some(branch) = tx.branch(id) else { return };

    // The undo key signs the branch's undo record, and so could forge one. It goes only to proxies that may also get the branch's
    // tasks. The others get the same event without it.
    let may_get_key = |subscriber: &Subscriber| tx.tenant.is_empty() || *tx.tenant == *subscriber.tenant;
    for has_key in [true, false] {
        let recipients = subscribers
            .iter_mut()
            .map(|one| &mut **one)
            .filter(|subscriber| may_get_key(subscriber) == has_key);
        broadcast(recipients, resource, || {
            Change::Registered(UndecidedBranch {
                xid,
                id,
                status: tx.status(),
                undo_key: branch.undo_key.filter(|_| has_key),
                keys: row_keys(&branch.keys),
                shared: row_keys(&branch.shared),
                has_more_keys: false,
                session: *session,
            })
        });
    }
    if let Some(tables) = changes.of(xid, id) {
        broadcast(subscribers.iter_mut().map(|one| &mut **one), resource, || {
            Change::Reported((xid, id), tables.clone())
        });
    }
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
        sink: SharedSink,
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
            xa_resources: BTreeMap::new(),
            sink: Some(sink),
            newest: Position { feed, number: 0 },
            has_peers: false,
            last_registered: 0,
            last_requested: 0,
            acknowledged: 0,
        };

        // Bring the announcements up to date first, so that the snapshot and the later events fit together.
        let announced = self.announced.keys().map(|(xid, _)| *xid);
        let open = state.active().chain(state.unfinished()).map(|(xid, _)| xid);
        for xid in announced.chain(open).collect::<BTreeSet<_>>() {
            self.sync(state, changes, xid);
        }

        // Send the snapshot: how many branches of each resource have released their locks so far, then the undecided branches,
        // and then the other proxies' reservations. The counts show a proxy that reconnects whether it has missed a release since
        // its last stream.
        new.send(EventKind::Started(feed));
        for resource in session.resources.keys() {
            let counted = Change::Counted(state.releases().get(resource).copied().unwrap_or_default());
            new.send(EventKind::Changed(resource.as_str().into(), counted));
        }
        for (branch, announced) in &self.announced {
            if let Some(tx) = state.transaction(branch.0) {
                broadcast_branch(&mut [&mut new], announced, *branch, tx, changes);
            }
        }
        for (xid, tx) in state.active() {
            tx.branches.keys().for_each(|id| new.send_xa_branch(xid, tx, *id, xa_writes));
        }
        for (id, reservation) in reservations.iter().filter(|(_, reservation)| reservation.stream != stream) {
            broadcast([&mut new], &reservation.connection.resource, || reserved(id, reservation));
        }
        new.send(EventKind::Synced);
        self.subscribers.insert(stream, new);
        self.update_peers(proxies);
    }

    /// Drops the subscribers that have disconnected, and tells each of the others if it has begun or ceased to share a database
    /// with another proxy. Call it after a proxy has connected or disconnected.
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

        // The rollback of a transaction with many branches keeps a list of those that it has undone. `followed` is how far the
        // last call has read that list. If nothing else has happened since then, only the new entries are sent, and the other
        // branches need no look.
        let order = tx.and_then(Transaction::undo_order);
        let followed = self.rollbacks.remove(&xid);
        self.rollbacks.extend(order.map(|order| (xid, order.position())));
        if let Some(undone) =
            order.zip(followed).and_then(|(order, followed)| order.released_since(&followed))
        {
            for key in undone.iter().map(|id| (xid, *id)) {
                if let Some(Announced { resource, .. }) = self.announced.remove(&key) {
                    broadcast(self.subscribers.values_mut(), &resource, || {
                        Change::Released(key, outcome(tx))
                    });
                }
            }
            return;
        }

        // Compare each announced branch with the state: it may have released its locks, or its transaction may have another
        // status.
        let mut released = Vec::new();

        // The status is computed once, because that takes a look at every branch.
        let status = tx.map(Transaction::status);
        let of_transaction = (xid, BranchId::new(0))..=(xid, BranchId::new(u64::MAX));
        for (key, announced) in self.announced.range_mut(of_transaction) {
            let holds_locks = tx.and_then(|tx| tx.branch(key.1)).is_some_and(has_row_keys);
            let change = match status.filter(|_| holds_locks) {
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
            broadcast(self.subscribers.values_mut(), &announced.resource, || change);
        }
        for key in released {
            self.announced.remove(&key);
        }

        // Announce the branches that hold row locks and are not announced yet. Their connections are not known here.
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
        broadcast_branch(
            &mut Vec::from_iter(self.subscribers.values_mut()),
            &announced,
            (xid, id),
            tx,
            changes,
        );
        self.announced.insert((xid, id), announced);
    }

    /// A branch has said which columns it has changed.
    pub(crate) fn reported(&mut self, branch: (Xid, BranchId), tables: &[TableColumns]) {
        if let Some(Announced { resource, .. }) = self.announced.get(&branch) {
            broadcast(self.subscribers.values_mut(), resource, || Change::Reported(branch, tables.to_vec()));
        }
    }

    /// Tells each proxy of the reservations that the other proxies have begun or ended since the last call.
    pub(crate) fn send_reservations(&mut self, reservations: &mut Reservations) {
        for change in reservations.take_changes() {
            let others = self.subscribers.iter_mut().filter(|(stream, _)| **stream != change.stream);
            broadcast(others.map(|(_, subscriber)| subscriber), &change.resource, || {
                // A reservation's position, which is its order of arrival, serves as its id. One that no longer exists has ended.
                let id = change.position;
                reservations.get(id).map_or(Change::Unreserved(id), |reservation| reserved(id, reservation))
            });
        }
    }
}
