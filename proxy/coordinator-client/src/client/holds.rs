//! The reservations of this proxy's own sessions. Most never reach the leader. A *reservation* is a place in the queue for a
//! global lock, which a statement takes before it locks the row. A `Ticket` identifies it, and tickets sort by age.
//!
//! A key that nobody else wants needs no place in the leader's queue. Its reservation is only noted here, as a *hold*. The leader
//! learns of a hold when another session is affected:
//!
//! * Another session of this proxy wants one of its keys. The hold is sent just before that session's request.
//! * DDL closes a table to new writers, and must wait for its present users.
//! * A new stream to the leader begins, as after an election.
//! * Other proxies serve the same database, and the hold has lasted for [`SEND_AFTER`]. The feed then tells them. Until then,
//!   sessions of two proxies can both hold a key and both run. That is safe, because the checks after a statement and at its
//!   commit still find any conflict.
//!
//! Mutexes are locked in this order: the `Registry`, then those of a leader that runs in this process, then the view's.
//!
//! A *rival* is another transaction that wants one of a reservation's keys, and a key is *hot* if it has had a rival lately. The
//! *view* is the proxy's copy of the global locks, and the *feed* is the leader's stream of events that keeps it current.

use super::Client;
use crate::view::key_index::{KeyIndex, Mode, with_modes};
use atone_protocol::LockKey;
use atone_protocol::messages::FromProxy;
use atone_protocol::reservations::{Reserve, Ticket};
use foldhash::fast::RandomState;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long holds are collected before the other proxies are told of them. A shorter local transaction sends nothing.
pub(super) const SEND_AFTER: Duration = Duration::from_millis(1);

/// For how long after its last rival a key is reserved at the leader, if other proxies may want it too.
const HOT_FOR: Duration = Duration::from_secs(2);
/// The most keys that are remembered as hot.
const MAX_HOT_KEYS: usize = 10_000;
/// The most keys that one request can make hot.
const MAX_HOT_REQUEST: usize = 100;

/// The caller's reasons to reserve at the leader. Conflicts among this proxy's own reservations are found in this module.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rivalry {
    /// The view shows that another transaction has one of the keys. Or this proxy has just lost its leader, and other proxies may
    /// be locking keys at a new one, which the view cannot show. The request then goes to the leader, even if none is connected
    /// yet.
    pub may_be_wanted_elsewhere: bool,
    /// No rival is known, but one may be unseen, as while DDL waits. The request goes to the leader if one is connected, and is
    /// otherwise a hold.
    pub prefers_leader: bool,
    /// Other proxies serve the database.
    pub has_peers: bool,
}

/// The most keys in the holds at the start of a stream. Further holds are sent when they matter.
const MAX_RESENT_KEYS: usize = 10_000;

#[derive(Default)]
pub(super) struct Holds(Mutex<Registry>);

/// All reservations of this proxy's sessions, including those that were requested from the leader.
#[derive(Default)]
struct Registry {
    all: HashMap<Ticket, Entry, RandomState>,
    by_key: KeyIndex<Ticket>,
    /// How many of them the leader does not know.
    unsent: usize,
    /// The keys that have had a rival lately, each with the latest time.
    hot: HashMap<LockKey, Instant, RandomState>,
}

struct Entry {
    request: Reserve,
    known_to: KnownTo,
    /// It has met a rival, while other proxies served the database.
    is_hot: bool,
}

/// Who knows of a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KnownTo {
    /// It is a hold that has not been sent.
    ThisProxy,
    /// It was requested from the leader, and may still wait in that queue.
    Queue,
    /// It waits in no queue, and the leader has been told of it or has granted it.
    Leader,
}

impl Holds {
    /// The holds that a new stream must begin with. An earlier leader may have known them. The new one must have them before the
    /// waiting requests of their rivals are sent again.
    ///
    /// The oldest holds come first, up to `MAX_RESENT_KEYS` keys. A reservation that may still wait in the queue is left out,
    /// because its own call is repeated.
    pub(super) fn for_new_stream(&self) -> Vec<Reserve> {
        let mut registry = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut held =
            Vec::from_iter(registry.all.values_mut().filter(|entry| entry.known_to != KnownTo::Queue));
        held.sort_unstable_by_key(|entry| entry.request.ticket);
        let mut requests = Vec::new();
        let mut keys = 0;
        for entry in held {
            keys += keys_of(&entry.request).count();
            if keys <= MAX_RESENT_KEYS {
                entry.known_to = KnownTo::Leader;
                requests.push(entry.request.clone());
            } else {
                entry.known_to = KnownTo::ThisProxy;
            }
        }
        registry.unsent = registry.all.values().filter(|entry| entry.known_to == KnownTo::ThisProxy).count();
        requests
    }
}

/// The keys of a request, each with its mode. Its `parents`, the rows that foreign key checks will lock, count as shared.
fn keys_of(request: &Reserve) -> impl Iterator<Item = (&LockKey, Mode)> {
    with_modes(&request.keys, &request.shared).chain(with_modes(&[], &request.parents))
}

impl Registry {
    /// Whether the leader would make this request wait for another session of this proxy.
    fn is_contended(&self, request: &Reserve) -> bool {
        // Equal xids never conflict. That includes two local transactions, which both have none: their database orders them.
        let is_rival = |ticket: Ticket| {
            self.all.get(&ticket).is_some_and(|Entry { request: other, .. }| {
                other.xid != request.xid
                    && other.session != request.session
                    && other.resource == request.resource
            })
        };
        keys_of(request).any(|(key, mode)| self.by_key.conflicting(key, mode).any(is_rival))
    }

    fn is_hot(&self, request: &Reserve) -> bool {
        keys_of(request).any(|(key, _)| self.hot.get(key).is_some_and(|at| at.elapsed() < HOT_FOR))
    }

    fn note_hot(&mut self, request: &Reserve) {
        if self.hot.len() >= MAX_HOT_KEYS {
            // Forgetting all keys costs little, because one that is still hot soon has its next rival.
            self.hot.clear();
        }
        let now = Instant::now();
        self.hot.extend(request.keys.iter().take(MAX_HOT_REQUEST).map(|key| (key.clone(), now)));
    }

    fn insert(&mut self, request: Reserve, known_to: KnownTo, is_hot: bool) {
        if is_hot {
            self.note_hot(&request);
        }
        self.by_key.insert(request.ticket, keys_of(&request));
        if known_to == KnownTo::ThisProxy {
            self.unsent += 1;
        }
        self.all.insert(request.ticket, Entry { request, known_to, is_hot });
    }

    /// Returns who knew of the reservation.
    fn remove(&mut self, ticket: Ticket) -> Option<KnownTo> {
        let Entry { request, known_to, is_hot } = self.all.remove(&ticket)?;
        self.by_key.remove(ticket, keys_of(&request));
        if known_to == KnownTo::ThisProxy {
            self.unsent -= 1;
        }

        // A key with a long queue would otherwise go cold while its last users wait.
        if is_hot {
            self.note_hot(&request);
        }
        Some(known_to)
    }

    /// Sends those of these reservations that the leader does not know, oldest first. The registry stays locked meanwhile, so
    /// neither a release nor a rival's request can overtake one.
    fn send(&mut self, client: &Client, mut tickets: Vec<Ticket>) {
        tickets.sort_unstable();
        for ticket in tickets {
            let Some(entry) = self.all.get_mut(&ticket).filter(|entry| entry.known_to == KnownTo::ThisProxy)
            else {
                continue;
            };
            entry.known_to = KnownTo::Leader;
            self.unsent -= 1;
            // A reservation is advice, so its loss can cause only a retryable error.
            client.send_or_drop(FromProxy::Hold(entry.request.clone()));
        }
    }

    /// Sends the reservations that use one of this request's keys, in any mode.
    fn send_users_of(&mut self, client: &Client, request: &Reserve) {
        if self.unsent > 0 && client.connected() {
            let users = keys_of(request).flat_map(|(key, _)| self.by_key.conflicting(key, Mode::Exclusive));
            self.send(client, users.collect());
        }
    }
}

impl Client {
    fn holds(&self) -> MutexGuard<'_, Registry> {
        self.shared.holds.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a reservation. `None` means that it is a hold, and the statement may run at once. If it needs a place in the
    /// leader's queue, the request is returned, and the caller must send it.
    pub(super) fn note_hold(&self, request: Reserve, rivalry: Rivalry) -> Option<Reserve> {
        let mut holds = self.holds();
        let has_rival = rivalry.may_be_wanted_elsewhere || holds.is_contended(&request);
        // A hot key is reserved at the leader even without a known rival. It is free for a moment whenever its queue is empty,
        // and two proxies might then both take it as a hold.
        let prefers_leader = rivalry.prefers_leader || (rivalry.has_peers && holds.is_hot(&request));
        let is_hot = has_rival && rivalry.has_peers;
        if has_rival || (prefers_leader && self.connected()) {
            holds.send_users_of(self, &request);
            holds.insert(request.clone(), KnownTo::Queue, is_hot);
            return Some(request);
        }
        holds.insert(request, KnownTo::ThisProxy, is_hot);
        None
    }

    /// These reservations wait in no queue any more, so a new leader is told of them as holds.
    pub fn note_granted(&self, tickets: &[Ticket]) {
        let mut holds = self.holds();
        for ticket in tickets {
            if let Some(entry) = holds.all.get_mut(ticket).filter(|entry| entry.known_to == KnownTo::Queue) {
                entry.known_to = KnownTo::Leader;
            }
        }
    }

    /// Tells the leader of all holds that it does not know.
    pub(super) fn send_all_holds(&self) {
        let mut holds = self.holds();
        if holds.unsent > 0 && self.connected() {
            let unsent = holds.all.iter().filter(|(_, entry)| entry.known_to == KnownTo::ThisProxy);
            let tickets = unsent.map(|(ticket, _)| *ticket).collect();
            holds.send(self, tickets);
        }
    }

    /// Removes reservations from the registry, and leaves in `tickets` those that the leader must end.
    pub(super) fn forget_holds(&self, tickets: &mut Vec<Ticket>) {
        let mut holds = self.holds();
        tickets.retain(|ticket| holds.remove(*ticket) != Some(KnownTo::ThisProxy));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_key_stays_hot_after_a_long_wait_for_it() {
        let request = Reserve {
            ticket: Ticket(1),
            xid: None,
            resource: "shop".into(),
            session: 1,
            keys: vec![LockKey::new("shop.product", "PRIMARY", b"1", "1")],
            shared: Vec::new(),
            parents: Vec::new(),
            keeps_turn: false,
            wait: Duration::ZERO,
        };
        let mut registry = Registry::default();
        registry.insert(request.clone(), KnownTo::Queue, true);
        tokio::time::advance(2 * HOT_FOR).await;
        registry.remove(request.ticket);
        assert!(registry.is_hot(&request));

        // A user without a rival does not keep it hot.
        registry.insert(request.clone(), KnownTo::Queue, false);
        tokio::time::advance(HOT_FOR).await;
        registry.remove(request.ticket);
        assert!(!registry.is_hot(&request));
    }
}
