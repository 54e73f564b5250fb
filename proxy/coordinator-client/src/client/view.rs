//! Keeps the proxy's *lock view* current, and gives sessions access to it. The lock view (`crate::view`) is the proxy's copy of
//! the global locks, which follows a *feed* of events from the leader. A *stream* is one connection to the leader. Its feed
//! begins with a *snapshot* of the locks.
//!
//! A session can use the view in three ways:
//!
//! * `peek` takes the view as it is, which is only advice.
//! * `read_leased` needs a *lease*. During a lease, the leader completes no registration before this proxy has acknowledged its
//!   event, so the view has every lock.
//! * `read_confirmed` first sends the leader a *question* for the position of its newest event.
//!
//! A *reservation* is a session's place in the queue for a global lock. A *hold* is a reservation that no other session is known
//! to want, and that the leader need not know at once. See `super::holds`.
//!
//! A `Moment` is a time on the view's logical clock. A read is checked against the branches that were undecided between a moment
//! before it and a moment after it, which form its *window*. *Peers* are other proxies that serve the same database.

use super::holds::{Rivalry, SEND_AFTER};
use super::{CallError, Client, ClosedTables, TIMEOUT};
use crate::view::{Database, LeasePolicy, Moment, Reaction, View};
use atone_protocol::feed::{
    Change, Event, EventKind, FeedRequest, LEASE, Outcome, Position, Sink, Subscription,
};
use atone_protocol::messages::{Answer, FromProxy, Request};
use atone_protocol::reservations::Reserve;
use atone_protocol::{BranchId, TxStatus, Xid};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, broadcast};
use tokio::time::{Instant, sleep};

/// The pause between renewals. A lease outlasts the loss of one.
const RENEWAL_PAUSE: Duration = Duration::from_millis(LEASE.as_millis() as u64 / 3);
/// How long a stopping proxy tries to give its lease back.
const RETURN_WAIT: Duration = Duration::from_millis(500);
/// How often a question is asked if the stream keeps being replaced before its answer is used.
const MAX_QUESTIONS: usize = 5;
/// The capacity of the channel for [`EndingBranch`]. A subscriber that falls further behind misses the oldest messages.
const MAX_QUEUED_ENDINGS: usize = 1_024;

/// The view, and the signals for the task that maintains it.
pub(super) struct SharedView {
    state: Mutex<State>,
    /// A random id of this process, by which the leader tells whose lease a stream has.
    proxy: u64,
    /// The number of the next stream.
    streams: AtomicU64,
    /// This signal and the next three each wake one loop of `maintain`.
    lease_wanted: Notify,
    ack_due: Notify,
    holds_due: Notify,
    question_due: Notify,
    /// The view's clock, for sessions that do not take the lock.
    clock: AtomicU64,
    endings: broadcast::Sender<EndingBranch>,
}

/// A branch whose undo record will soon be deleted, although a snapshot may still need it. Its transaction has begun to roll
/// back, or has committed several branches in this database.
#[derive(Clone)]
pub struct EndingBranch {
    /// The resource name.
    pub resource: Arc<str>,
    /// The transaction and the branch.
    pub branch: (Xid, BranchId),
    /// Its transaction has committed.
    pub is_committed: bool,
}

/// The first moment after a read at which the view was current.
#[derive(Debug, Clone)]
pub enum ReadEnd {
    /// The view had a lease.
    At(Moment),
    /// The leader is asked in the background, so that the read need not wait.
    Asked(Arc<OnceLock<Moment>>),
}

impl ReadEnd {
    /// The moment. Until the leader has answered, it is `Moment::FUTURE`, so that every branch counts as one that the read may
    /// have seen.
    pub fn moment(&self) -> Moment {
        match self {
            Self::At(moment) => *moment,
            Self::Asked(answer) => answer.get().copied().unwrap_or(Moment::FUTURE),
        }
    }
}

/// What the view knows when a read has ended.
pub struct AfterRead {
    /// The end of the read's window.
    pub end: ReadEnd,
    /// The read may have seen a change that has not committed. If false, it has certainly seen only committed rows.
    pub may_be_speculative: bool,
}

#[derive(Default)]
struct State {
    view: View,
    /// Decides whether a lease is worth its cost. A lease saves a question for each check, but delays each registration of
    /// another proxy. So the policy wants one only if there are enough checks.
    policy: LeasePolicy,
    /// The newest event that the leader wants acknowledged.
    ack: Option<Position>,
    leasing: Leasing,
    /// For each resource, the question that has not been sent yet, with the cell for the moment of its answer. All reads that end
    /// meanwhile share it.
    questions: Vec<(Arc<str>, Arc<OnceLock<Moment>>)>,
}

impl State {
    /// Counts one *check*, a use of the view by a session, and wakes `keep_lease` if the policy wants a lease. Returns whether
    /// the view has a lease.
    fn count_check(&mut self, lease_wanted: &Notify) -> bool {
        if self.policy.count_check() {
            lease_wanted.notify_one();
        }
        self.view.is_leased(Instant::now())
    }
}

/// Whether this proxy has ever asked for a lease, and whether it still may.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Leasing {
    #[default]
    NotYet,
    Begun,
    /// The proxy is about to stop.
    Ended,
}

impl SharedView {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::default(),
            proxy: rand::random(),
            streams: AtomicU64::new(1),
            lease_wanted: Notify::new(),
            ack_due: Notify::new(),
            holds_due: Notify::new(),
            question_due: Notify::new(),
            clock: AtomicU64::new(0),
            endings: broadcast::Sender::new(MAX_QUEUED_ENDINGS),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The subscription for a new stream. The previous stream must have ended.
    pub(super) fn next_subscription(&self) -> Subscription {
        Subscription { proxy: self.proxy, stream: self.streams.fetch_add(1, Ordering::Relaxed) }
    }

    /// Applies an event of the leader's feed, and wakes the tasks that must react to it.
    pub(super) fn apply(&self, event: Event) {
        let ending = match &event.kind {
            EventKind::Changed(resource, Change::Status(branch, TxStatus::RollingBack)) => {
                Some(EndingBranch { resource: Arc::clone(resource), branch: *branch, is_committed: false })
            }
            EventKind::Changed(resource, Change::Released(branch, Outcome::Committed)) => {
                Some(EndingBranch { resource: Arc::clone(resource), branch: *branch, is_committed: true })
            }
            _ => None,
        };
        let mut state = self.state();
        if matches!(event.kind, EventKind::Changed(_, Change::Registered(_))) && state.view.has_peers() {
            // With peers, a new branch may need this proxy's acknowledgement, which counts against a lease.
            state.policy.count_branch();
        }
        let reaction = state.view.apply(event);
        self.clock.store(state.view.now().0, Ordering::Release);

        // The view remembers a commit only if it has had several branches.
        if let Some(ending @ EndingBranch { branch: (xid, _), .. }) = ending
            && (!ending.is_committed
                || state.view.last_known(&ending.resource).is_some_and(|view| view.has_ended_lately(xid)))
        {
            // An error means that nobody has subscribed.
            let _ = self.endings.send(ending);
        }
        match reaction {
            Reaction::Nothing => {}
            Reaction::Acknowledge(position) => {
                state.ack = Some(position);
                self.ack_due.notify_one();
            }
            Reaction::SendReservations => self.holds_due.notify_one(),
        }
    }

    /// Lets an *embedded* leader, which runs in this process, apply its events directly, until the next call of
    /// [`Self::end_stream`]. The sink returns whether its stream is still open.
    pub(super) fn sink(self: &Arc<Self>) -> Sink {
        let shared = Arc::clone(self);
        let next_stream = self.streams.load(Ordering::Relaxed);
        Box::new(move |event| {
            // The leader forgets a stream only when its last request has ended, which may be after the next has opened.
            let is_open = shared.streams.load(Ordering::Relaxed) == next_stream;
            if is_open {
                shared.apply(event);
            }
            is_open
        })
    }

    /// The stream has ended. Advancing its number disables its sink.
    pub(super) fn end_stream(&self) {
        self.streams.fetch_add(1, Ordering::Relaxed);
        self.state().view.end_stream();
    }

    /// A database has a new primary, on which undone changes may have come back. The leader grants no lease until they are
    /// undone again.
    pub(super) fn drop_lease(&self) {
        self.state().view.drop_lease();
    }

    /// Renews the lease, acknowledges events, sends holds and asks the queued questions, until the future is dropped with its
    /// stream. `client` is a function, because a stored `Client` would keep the connection open. It returns `None` after the last
    /// other client is gone.
    pub(super) async fn maintain(&self, client: impl Fn() -> Option<Client>) {
        let acknowledge = async {
            loop {
                self.ack_due.notified().await;
                let position = self.state().ack.take();
                if let Some((position, client)) = position.zip(client()) {
                    client.send(FromProxy::Acknowledged(position));
                }
            }
        };
        let send_holds = async {
            loop {
                self.holds_due.notified().await;

                // Collect holds briefly, so that a short local transaction sends nothing.
                sleep(SEND_AFTER).await;
                client().inspect(Client::send_all_holds);
            }
        };
        tokio::join!(self.keep_lease(&client), acknowledge, send_holds, self.ask_for_reads(&client));
    }

    /// Asks the leader on behalf of the reads that have ended without a lease.
    async fn ask_for_reads(&self, client: impl Fn() -> Option<Client>) {
        loop {
            let questions = std::mem::take(&mut self.state().questions);
            if questions.is_empty() {
                self.question_due.notified().await;
            }
            for (resource, answer) in questions {
                let Some(client) = client() else { return };
                // Without an answer, the end of those reads stays unknown. Each branch that the view has when they are checked
                // then counts as one that they may have seen.
                if let Ok(newest) =
                    client.ask_feed(FeedRequest::Position(resource.to_string()), TIMEOUT).await
                {
                    let state = self.state();
                    if state.view.has(newest) {
                        answer.get_or_init(|| state.view.now());
                    }
                }
            }
        }
    }

    /// Holds a lease whenever the [`LeasePolicy`] wants one. One that is not renewed runs out.
    async fn keep_lease(&self, client: impl Fn() -> Option<Client>) {
        loop {
            while !self.state().policy.wants_lease(Instant::now()) {
                self.lease_wanted.notified().await;
            }
            let request = {
                let mut state = self.state();
                if state.leasing == Leasing::Ended {
                    return;
                }
                state.leasing = Leasing::Begun;
                state.view.lease_request(Instant::now())
            };
            let Some(client) = client() else { return };
            match client.ask_feed(FeedRequest::Lease, LEASE).await {
                Ok(newest) => self.state().view.lease_granted(request, newest),
                // Without a lease, each check asks the leader.
                Err(error) => tracing::debug!(%error, "no lease on the view of the global locks"),
            }
            drop(client);
            sleep(RENEWAL_PAUSE).await;
        }
    }
}

impl Client {
    /// The sessions' access to the global locks of one database.
    pub fn view(&self, resource: &str) -> DatabaseView {
        DatabaseView { client: self.clone(), resource: resource.into(), closed: self.closed_tables(resource) }
    }

    /// Gives the lease back for good, so that the other proxies' commits do not wait for its end. Call it before the proxy stops.
    pub async fn return_lease(&self) {
        let was = {
            let mut state = self.shared.view.state();
            state.view.drop_lease();
            std::mem::replace(&mut state.leasing, Leasing::Ended)
        };
        if was == Leasing::Begun
            && self.connected()
            && let Err(error) = self.call(Request::Feed(FeedRequest::ReturnLease), RETURN_WAIT).await
        {
            tracing::debug!(%error, "cannot give the lease back; it runs out by itself");
        }
    }

    async fn ask_feed(&self, request: FeedRequest, budget: Duration) -> Result<Position, CallError> {
        match self.call(Request::Feed(request), budget).await? {
            Answer::Newest(position) => Ok(position),
            answer => Err(self.unexpected(&answer)),
        }
    }
}

/// One database's part of the view.
#[derive(Clone)]
pub struct DatabaseView {
    client: Client,
    resource: Arc<str>,
    /// The tables that the leader has *closed* for DDL. A global transaction must wait before it starts to use one.
    closed: Arc<ClosedTables>,
}

/// The result of [`DatabaseView::reserve`].
#[must_use]
pub enum Reserving {
    /// Nobody else is known to want the keys, so the statement may run at once.
    Held,
    /// The session must take its place in the leader's queue, with this request.
    Contended(Reserve),
}

/// The sessions of other proxies that may want a request's keys, although the view does not show them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnseenRivals {
    Unlikely,
    /// The workers of a queue, which all choose the same first rows.
    OtherWorkers,
    /// The sessions of a proxy that has reached the new leader first.
    AtNewLeader,
}

impl DatabaseView {
    /// A moment before any statement that starts after this call.
    pub fn now(&self) -> Moment {
        Moment(self.client.shared.view.clock.load(Ordering::Acquire))
    }

    /// Call it when the server has answered a read. `may_have_shown` tells from a current view whether the read may have seen a
    /// change that has not committed. This never waits.
    pub fn after_read(&self, may_have_shown: impl FnOnce(&Database) -> bool) -> AfterRead {
        let shared = &self.client.shared.view;
        let mut state = shared.state();
        if state.count_check(&shared.lease_wanted) {
            let end = ReadEnd::At(state.view.now());
            return AfterRead {
                end,
                may_be_speculative: state.view.database(&self.resource).is_none_or(may_have_shown),
            };
        }
        AfterRead { end: self.ask_in_background(&mut state), may_be_speculative: true }
    }

    /// A moment at which the view shows every release of locks up to this call. The leader is asked in the background.
    pub fn confirm_later(&self) -> ReadEnd {
        self.ask_in_background(&mut self.client.shared.view.state())
    }

    /// Queues a question to the leader for this database, or shares the one that has not been sent yet.
    fn ask_in_background(&self, state: &mut State) -> ReadEnd {
        if let Some((_, answer)) = state.questions.iter().find(|(resource, _)| *resource == self.resource) {
            return ReadEnd::Asked(Arc::clone(answer));
        }
        let answer = Arc::default();
        state.questions.push((Arc::clone(&self.resource), Arc::clone(&answer)));
        self.client.shared.view.question_due.notify_one();
        ReadEnd::Asked(answer)
    }

    /// Advances the view's clock without an event, and returns the new moment. While no leader answers, the proxy lists the
    /// undecided branches from the undo table. This dates such a list after every moment that a read has taken.
    pub fn tick(&self) -> Moment {
        let shared = &self.client.shared.view;
        let mut state = shared.state();
        let now = state.view.tick();
        shared.clock.store(now.0, Ordering::Release);
        now
    }

    /// The ending branches of all databases, from now on.
    pub fn ending_branches(&self) -> broadcast::Receiver<EndingBranch> {
        self.client.shared.view.endings.subscribe()
    }

    /// Looks at the view as it is. That is only advice: it may lack the newest locks. `None` before the first stream.
    pub fn peek<T>(&self, look: impl FnOnce(&Database) -> T) -> Option<T> {
        self.client.shared.view.state().view.last_known(&self.resource).map(look)
    }

    /// Looks at the view, if a lease shows that it is current.
    pub fn read_leased<T>(&self, look: impl FnOnce(&Database) -> T) -> Option<T> {
        let shared = &self.client.shared.view;
        let mut state = shared.state();
        if !state.count_check(&shared.lease_wanted) {
            return None;
        }
        state.view.database(&self.resource).map(look)
    }

    /// Looks at the view after the leader has confirmed it. The view then also has every release up to this call, which a lease
    /// does not promise. Without a leader this waits for one, and then fails.
    pub async fn read_confirmed<T>(&self, look: impl FnOnce(&Database) -> T) -> Result<T, CallError> {
        for _ in 0..MAX_QUESTIONS {
            let question = FeedRequest::Position(self.resource.to_string());
            let newest = self.client.ask_feed(question, TIMEOUT).await?;
            let mut state = self.client.shared.view.state();
            // The events precede the answer, so they are missing only if that stream has ended since.
            if state.view.has(newest)
                && let Some(database) = state.view.database(&self.resource)
            {
                return Ok(look(database));
            }
        }
        Err(CallError::Unavailable("the connection to the coordinator keeps breaking".to_owned()))
    }

    /// Reserves keys before their row locks are taken. [`Client::release`] must follow.
    pub fn reserve(&self, request: Reserve) -> Reserving {
        self.reserve_despite(request, UnseenRivals::Unlikely)
    }

    /// Like [`Self::reserve`], for the first rows of a table that serves as a job queue. All workers choose those at the same
    /// moment, before a hold of one could reach the other proxies. So they count as contended if there are other proxies.
    pub fn reserve_first_rows(&self, request: Reserve) -> Reserving {
        self.reserve_despite(request, UnseenRivals::OtherWorkers)
    }

    /// Whether other proxies may be locking keys at a new leader that this proxy has not reached yet.
    pub fn may_lag_behind_peers(&self) -> bool {
        self.client.has_just_lost_leader() && self.client.shared.view.state().view.had_peers()
    }

    /// Like [`Self::reserve`], but the keys count as contended, so the session waits for the new leader. See
    /// [`Self::may_lag_behind_peers`].
    pub fn reserve_at_new_leader(&self, request: Reserve) -> Reserving {
        self.reserve_despite(request, UnseenRivals::AtNewLeader)
    }

    /// Notes a reservation, and decides whether it must go to the leader's queue. `note_hold` also looks for conflicts with this
    /// proxy's own reservations, and returns the request if it must be queued.
    fn reserve_despite(&self, request: Reserve, unseen: UnseenRivals) -> Reserving {
        let mut state = self.client.shared.view.state();
        let has_peers = state.view.has_peers();
        let has_snapshot = state.view.database(&self.resource).is_some();
        let may_be_wanted_elsewhere = unseen == UnseenRivals::AtNewLeader
            || state.view.last_known(&self.resource).is_some_and(|known| known.is_contended(&request));
        drop(state);

        // The leader should be asked in three cases. The view has no snapshot, so only the leader knows the locks. Workers on
        // other proxies may choose the same rows. Or DDL waits or runs, and must see every user of the tables.
        // These are only preferences: if no leader is connected, the reservation is a hold. With `may_be_wanted_elsewhere`, it
        // waits for a leader.
        let prefers_leader =
            !has_snapshot || has_peers && unseen == UnseenRivals::OtherWorkers || !self.closed.is_empty();
        match self.client.note_hold(request, Rivalry { may_be_wanted_elsewhere, prefers_leader, has_peers }) {
            Some(request) => Reserving::Contended(request),
            None => {
                // The other proxies must learn of the hold if it lasts.
                if has_peers {
                    self.client.shared.view.holds_due.notify_one();
                }
                Reserving::Held
            }
        }
    }

    /// Reserves keys whose row locks the session has already, so it never waits. [`Client::release`] must follow.
    pub fn hold(&self, request: Reserve) {
        if let Reserving::Contended(request) = self.reserve(request) {
            // The keys are contended, but the session has their row locks. So the reservation counts as granted, and the leader
            // is only told of it.
            self.client.note_granted(&[request.ticket]);
            self.client.hold(request);
        }
    }
}
