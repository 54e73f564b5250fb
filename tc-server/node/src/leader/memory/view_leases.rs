//! The proxies' leases on their views of the global locks.
//!
//! A *view* is a proxy's copy of the global locks, which the *feed* of events keeps up to date. A proxy with a lease trusts its
//! view without asking the leader. So a *Register*, the request by which a branch takes its locks, is answered only when each
//! lease holder has acknowledged the branch, or its lease has run out.
//!
//! A proxy's stream has two names. The `SessionId` is the leader's. The `Subscription` is the proxy's own: the id of its process,
//! and a number that counts its streams. Leases are logged under the subscription, so that the next leader knows them.

use super::feed::Feed;
use crate::leader::proxies::SessionId;
use atone_protocol::feed::{LEASE, Subscription};
use atone_tc_server_raft::state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Added to a lease, for clocks that run at different rates.
const MARGIN: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(in crate::leader) struct ViewLeases {
    all: BTreeMap<Subscription, Lease>,
    /// The streams that have given their leases back, because their proxies are about to stop. They get no new one.
    returned: BTreeSet<SessionId>,
}

struct Lease {
    /// `None`: it has ended, and that is being logged. It cannot be renewed meanwhile.
    expires: Option<Instant>,
    /// The lease's stream, and the resources (databases) whose locks it follows. `None` if an earlier leader has granted it.
    holder: Option<(SessionId, BTreeSet<String>)>,
}

/// A lease that keeps a Register from being answered.
pub(in crate::leader) struct Awaited {
    subscription: Subscription,
    /// The stream and the event to acknowledge. `None` if the holder cannot be told.
    acknowledgement: Option<(SessionId, u64)>,
    /// The end of the lease when the Register began to wait. The Register need not wait for a later renewal. The answer to a
    /// renewal names the newest event, and the proxy relies on that renewal only once its view has that event. The view then has
    /// this branch too.
    pub until: Instant,
}

impl ViewLeases {
    /// Takes over the logged leases that this leader does not know. An earlier leader may just have renewed them.
    pub(crate) fn inherit(&mut self, state: &State, now: Instant) {
        for subscription in state.view_leases() {
            self.all
                .entry(*subscription)
                .or_insert(Lease { expires: Some(now + LEASE + MARGIN), holder: None });
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Starts or extends the lease of a stream. The error is the reason for a refusal.
    pub(crate) fn renew(&mut self, feed: &Feed, stream: SessionId, now: Instant) -> Result<(), &'static str> {
        let subscriber = feed.subscriber(stream).ok_or("the stream has no feed")?;
        if self.returned.contains(&stream) {
            return Err("the lease was given back");
        }
        let expires = now + LEASE + MARGIN;
        let lease = self.all.entry(subscriber.subscription).or_insert_with(|| Lease {
            expires: Some(expires),
            holder: Some((stream, subscriber.resources.clone())),
        });
        *lease.expires.as_mut().ok_or("the end of the last lease is being logged")? = expires;
        Ok(())
    }

    /// Whether Registers wait for this subscription now.
    pub(crate) fn is_held(&self, subscription: Subscription, now: Instant) -> bool {
        self.all.get(&subscription).is_some_and(|lease| lease.expires.is_some_and(|expires| now < expires))
    }

    /// A proxy has opened a stream, so it has given up the leases of its earlier ones.
    pub(crate) fn supersede(&mut self, new: Subscription, now: Instant) {
        // The range has the same proxy's streams with lower numbers. Their leases run out now, unless they have ended already.
        for (_, lease) in self.all.range_mut(Subscription { stream: 0, ..new }..new) {
            lease.expires = lease.expires.and(Some(now));
        }
    }

    /// A proxy has given its lease back for good.
    pub(crate) fn give_back(&mut self, stream: SessionId, subscription: Subscription, now: Instant) {
        self.returned.insert(stream);

        // End the lease as if the proxy had opened its next stream.
        self.supersede(Subscription { stream: subscription.stream.saturating_add(1), ..subscription }, now);
    }

    /// A stream has ended. Its lease lasts until it runs out, because its proxy may not have noticed the end, and may still trust
    /// its view.
    pub(crate) fn disconnect(&mut self, stream: SessionId) {
        self.returned.remove(&stream);
    }

    /// Asks the holders for their acknowledgements of the branches of a resource, and returns what to wait for. The stream `own`
    /// needs none: it gets the events before the answer.
    pub(crate) fn request_acknowledgements(
        &self,
        feed: &mut Feed,
        own: SessionId,
        resource: &str,
        now: Instant,
    ) -> Vec<Awaited> {
        let mut awaited = Vec::new();
        for (subscription, lease) in &self.all {
            let Some(until) = lease.expires.filter(|expires| now < *expires) else { continue };

            // If an earlier leader has granted the lease, or its stream has ended, the holder cannot be asked. The Register then
            // waits for the end of the lease.
            let mut acknowledgement = None;
            if let Some((stream, resources)) = &lease.holder {
                if *stream == own || !resources.contains(resource) {
                    continue;
                }
                if let Some(subscriber) = feed.subscriber_mut(*stream) {
                    // `None` means that the holder has acknowledged all branches already.
                    let Some(number) = subscriber.request_acknowledgement() else { continue };
                    acknowledgement = Some((*stream, number));
                }
            }
            awaited.push(Awaited { subscription: *subscription, acknowledgement, until });
        }
        awaited
    }

    /// Whether this lease still keeps its Register waiting.
    pub(crate) fn still_blocks(&self, feed: &Feed, awaited: &Awaited, now: Instant) -> bool {
        let has_acknowledged = |(stream, number)| {
            feed.subscriber(stream).is_some_and(|subscriber| subscriber.acknowledged() >= number)
        };
        now < awaited.until
            && self.is_held(awaited.subscription, now)
            && !awaited.acknowledgement.is_some_and(has_acknowledged)
    }

    /// Ends the leases that have run out, and returns all whose end must be logged.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<Subscription> {
        for lease in self.all.values_mut() {
            lease.expires.take_if(|expires| *expires <= now);
        }
        self.all.iter().filter(|(_, lease)| lease.expires.is_none()).map(|(ended, _)| *ended).collect()
    }

    /// The end of these leases is logged.
    pub(crate) fn forget(&mut self, ended: &[Subscription]) {
        for subscription in ended {
            self.all.remove(subscription);
        }
    }
}
