//! Handles subscriptions to the feed, the questions and leases that make a view current, and the wait for acknowledgements.
//!
//! Each proxy keeps a *view*: a copy of its databases' global locks. The *feed* is the stream of events that updates it. A proxy
//! knows that its view is current in one of two ways:
//!
//! * It asks a *question*, and the leader answers with the position of the newest event.
//! * It holds a *lease*. The leader then answers no Register until that proxy has acknowledged the new branch.
//!
//! A lease belongs to a `Subscription`, which names one stream of one proxy process. With `Delivery::Queued`, events travel over
//! the network and may be late. With `Delivery::Direct`, the proxy is in this process and applies each event at once, so its
//! lease needs neither acknowledgements nor a log entry.
//!
//! A *Register* is the request with which a branch takes its global locks. A `SessionId` names a proxy's stream, and a *resource*
//! is a database. `self.with` locks the replicated `state`, and the `memory` that only this leader has.
//!
//! The signal `acknowledged` wakes the Registers that wait for leases, so that they look again. `view_leased` wakes
//! `end_view_leases`.

use super::memory::feed::{Delivery, Sources};
use super::{Leader, SessionId, SharedSink};
use atone_protocol::feed::{FeedRequest, Position, Subscription};
use atone_protocol::messages::Answer;
use atone_protocol::{BranchId, Refusal, Xid};
use atone_tc_server_raft::state::{Entry, State};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// How often the ends of leases are looked for, while there are any. A Register does not wait for this.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

fn refused(why: &str) -> Answer {
    Answer::Refused(Refusal::Invalid(why.to_owned()))
}

impl Leader {
    /// Starts the feed of a connected proxy. Its transport must deliver each event before any answer that is given later. `sink`
    /// takes the events, which begin with a snapshot of the `Sources`.
    pub fn subscribe(
        &self,
        stream: SessionId,
        subscription: Subscription,
        sink: SharedSink,
        delivery: Delivery,
    ) {
        // `run` is a random number of this leader, so the feed's id differs for each stream of each leader.
        let feed = self.run.wrapping_add(stream.0);
        self.with(|state, memory| {
            let sources = Sources {
                state,
                proxies: &memory.proxies,
                changes: &memory.changes,
                xa_writes: &memory.xa_writes,
                reservations: &memory.waiters.reservations,
            };
            memory.feed.subscribe(stream, subscription, feed, sink, delivery, &sources);

            // A proxy gives up the leases of its earlier streams before it opens a new one.
            memory.view_leases.supersede(subscription, Instant::now());
        });
        self.acknowledged.send_replace(());
    }

    /// Notes that a proxy's view has all events up to this one, and wakes the Registers that wait for that.
    pub fn acknowledge(&self, stream: SessionId, position: Position) {
        if let Some(subscriber) = self.memory().feed.subscriber_mut(stream) {
            subscriber.acknowledge(position);
        }
        self.acknowledged.send_replace(());
    }

    /// Announces a branch that has just been registered over this stream. Returns when every view that counts as current has it.
    ///
    /// `session` is the database's id of the connection that has written the branch, or 0.
    pub(super) async fn announce_branch(
        &self,
        stream: SessionId,
        resource: &str,
        xid: Xid,
        branch: BranchId,
        session: u64,
    ) {
        let mut awaited = self.with(|state, memory| {
            if state.transaction(xid).is_some_and(|tx| tx.decision.is_none()) {
                // This proxy is the first choice for the branch's phase-two task.
                memory.proxies.record_registrant(stream, xid, branch);
            }

            // While a database is in use, one of its proxies is named to do its background work.
            memory.proxies.note_use(resource, Instant::now());

            // Put the branch into the feed, and note its tables for a report to operators.
            memory.feed.registered(state, &memory.changes, xid, branch, session);
            memory.table_writers.proxy_registered(state, &memory.proxies, xid, branch);

            // The registering stream needs no acknowledgement, because it gets the event before the answer.
            memory.view_leases.request_acknowledgements(&mut memory.feed, stream, resource, Instant::now())
        });

        // Wait until each of the leases has acknowledged the branch, or has run out.
        if awaited.is_empty() {
            return;
        }
        let mut changed = self.acknowledged.subscribe();
        loop {
            {
                let memory = self.memory();
                awaited.retain(|lease| memory.view_leases.still_blocks(&memory.feed, lease, Instant::now()));
            }
            let Some(next_end) = awaited.iter().map(|lease| lease.until).min() else { return };
            // A timeout is the end of a lease, which the next round finds.
            let _ = timeout_at(next_end, changed.changed()).await;
        }
    }

    /// Answers a proxy's question, or its request to take, renew or return a lease.
    pub(super) async fn answer_feed(&self, stream: SessionId, request: FeedRequest) -> Answer {
        match request {
            FeedRequest::Position(resource) => self.confirm_position(stream, &resource).await,
            FeedRequest::Lease => self.grant_view_lease(stream).await,
            FeedRequest::ReturnLease => {
                self.with(|_, memory| {
                    if let Some(subscriber) = memory.feed.subscriber(stream) {
                        memory.view_leases.give_back(stream, subscriber.subscription, Instant::now());
                    }
                });
                self.acknowledged.send_replace(());
                Answer::Done
            }
        }
    }

    /// Answers a question with the position of the newest event. `linearize` first confirms that this node still leads, because a
    /// deposed leader would not know of its successor's Registers.
    async fn confirm_position(&self, stream: SessionId, resource: &str) -> Answer {
        // After a database has lost commits, as in a restore, some undos are repeated there, which is its *repair*. Their keys
        // are not known, so no view can show them, and the answer must wait.
        if let Err(refusal) = self.await_repairs(resource).await {
            return refusal;
        }
        if let Err(why) = self.node.linearize().await {
            return Answer::Unavailable(why);
        }
        self.with(|_, memory| match memory.feed.subscriber(stream) {
            Some(subscriber) if subscriber.resources.contains(resource) => {
                Answer::Newest(subscriber.newest())
            }
            // The proxy is about to open a stream for its new database.
            Some(_) | None => Answer::Unavailable(format!("this stream has no feed for '{resource}'")),
        })
    }

    /// Grants or renews a lease. The answer names the event that the view must have before the lease counts.
    async fn grant_view_lease(&self, stream: SessionId) -> Answer {
        #[cfg(feature = "planted-bugs")]
        if super::memory::planted::denies_leases() {
            return refused("a planted bug needs every check");
        }
        // From here on, Registers wait for this stream.
        let renewed = self.with(|state, memory| {
            let subscriber = memory.feed.subscriber(stream).ok_or("the stream has no feed")?;

            // As in `confirm_position`, no view can show the keys of undos that are being repeated.
            if subscriber.resources.iter().any(|resource| state.is_repairing(resource)) {
                return Err("a database has gone back in time, and is being repaired");
            }
            if subscriber.delivery == Delivery::Queued {
                if !memory.proxies.may_lease(stream) {
                    return Err("the proxy is unhealthy, and would delay the commits of the others");
                }
                memory.view_leases.renew(&memory.feed, stream, Instant::now())?;
            }
            Ok((subscriber.subscription, subscriber.delivery))
        });
        let (holder, delivery) = match renewed {
            Ok(renewed) => renewed,
            Err(why) => return refused(why),
        };

        // The next leader must know of the lease, because its Registers must wait for it too. A deposed leader must not grant it.
        // A proxy in this process has no other leader. `end_view_leases` is woken again after the entry is logged, because the
        // lease may have ended in memory meanwhile, and that end must be logged too.
        let is_logged = |state: &State| delivery == Delivery::Direct || state.view_leases().contains(&holder);
        let confirmed = if self.node.read(is_logged) {
            self.node.linearize().await
        } else {
            self.view_leased.notify_one();
            let logged = self.propose(Entry::ViewLease { holder, is_held: true }).await;
            self.view_leased.notify_one();
            if logged != Answer::Done {
                return logged;
            }
            Ok(())
        };
        if let Err(why) = confirmed {
            return Answer::Unavailable(why);
        }

        self.with(|state, memory| {
            // The lease may have run out, or its end may have been logged, during the wait for the log.
            let is_held = delivery == Delivery::Direct || memory.view_leases.is_held(holder, Instant::now());
            match memory.feed.subscriber(stream) {
                Some(subscriber) if is_held && is_logged(state) => Answer::Newest(subscriber.newest()),
                Some(_) | None => refused("the lease has ended before it was granted"),
            }
        })
    }

    /// Logs the ends of leases, forever. A later leader then need not wait for them.
    pub async fn end_view_leases(&self) {
        loop {
            let (ended, has_none) = self.with(|state, memory| {
                // Take over each logged lease that the memory lacks, so that its end is logged too. A lease may have ended in
                // memory before the entry for its start was applied.
                memory.view_leases.inherit(state, Instant::now());
                (memory.view_leases.expire(Instant::now()), memory.view_leases.is_empty())
            });
            if !ended.is_empty() {
                let entries = ended.iter().map(|holder| Entry::ViewLease { holder: *holder, is_held: false });
                match self.proposer.propose_all(entries.collect()).await {
                    Ok(_) => self.memory().view_leases.forget(&ended),
                    // The next round tries again.
                    Err(error) => tracing::debug!("cannot log the end of a lease: {error}"),
                }
            }
            if has_none {
                self.view_leased.notified().await;
            }
            sleep(SWEEP_INTERVAL).await;
        }
    }
}
