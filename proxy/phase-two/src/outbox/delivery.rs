//! The loop that delivers one database's messages to one target.
//!
//! A *message* is a row of the table `atone.outbox`, which an application has committed together with its other writes. Its
//! *target* is the HTTP service or broker that must get it at least once. The coordinator makes the call, and the proxy then
//! deletes the row. A message is *ready* unless it waits for its global transaction or has been given up. It is *due* if it is
//! also neither claimed nor paused after a failure.
//!
//! A *lane* is the messages of one key, which are delivered in order. A *run* is some consecutive messages of a lane. A session
//! *signals* a lane when it has committed a message there.
//!
//! Each round of the loop takes three steps. It *acknowledges* the finished runs, by writing their outcomes to the table. It
//! scans a page of the table for lanes that no session has signalled. Then it starts a run in each free *slot* of the target's
//! concurrency limit. Before a run, the proxy *claims* the lane by marking its first message in the table, which keeps the other
//! proxies off it.
//!
//! The `Schedule` decides which lanes get a `Turn`, which is one run. A lane's *class* is `Retry` if its first message has
//! failed before, and otherwise `Fresh`. The target's `Policy` has its timeout, its concurrency limit and its rules for
//! retries.
//!
//! A run ends with an `Outcome`: the ids of its delivered messages, and a `Setback` if a delivery has failed. The setback has
//! that message's error and the pause until its next attempt. It has no pause if the policy gives the message up.

use super::{
    log,
    run::{Claim, Outcome, lease},
    schedule::{Class, Next, Schedule, Turn},
};
use atone_protocol::{primaries::Standing, targets::Policy};
use atone_proxy_coordinator_client::{CallError, Client};
use atone_proxy_database::{Backend, BackendError, Due, Lane};
use atone_proxy_io::tasks;
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// The rows of one page.
const PAGE: usize = 500;
/// A scan reads its next page without a pause only if this many messages were delivered since its last page. At full speed it
/// thus reads at most five rows for each delivery, even if most messages are stuck.
const MIN_PROGRESS: u64 = 100;
/// The pause between two pages after fewer deliveries, and between two rounds while the proxy may not deliver.
const PAGE_PAUSE: Duration = Duration::from_millis(200);
/// The pause after the last page, and after an error.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The loop ends when its target has had no ready message for this long.
const MAX_IDLE: Duration = Duration::from_secs(600);
/// The most microseconds that are added at random to a claim. Its end time also identifies a claim, so the claims of two
/// proxies must differ even if they read in the same microsecond.
const CLAIM_JITTER_US: i64 = 100_000;

/// A pass over the ready messages, oldest first. Each class has its own, so that slow retries do not hide new messages.
struct Scan {
    class: Class,
    /// The creation time at which the next page begins.
    from: i64,
    next_page: Instant,
    /// The messages that were delivered since its last page.
    delivered: u64,
}

pub(crate) struct Delivery {
    backend: Arc<Backend>,
    coordinator: Client,
    target: String,
    schedule: Schedule,
    scans: [Scan; 2],
    runs: JoinSet<(Turn, Outcome)>,
    /// The runs whose outcome is not in the database yet.
    finished: Vec<(Turn, Outcome)>,
    /// When a scan last found a ready message, or a run was last acknowledged.
    last_busy: Instant,
}

impl Delivery {
    pub(crate) fn new(backend: Arc<Backend>, coordinator: Client, target: String) -> Self {
        let now = Instant::now();
        let scans =
            [Class::Fresh, Class::Retry].map(|class| Scan { class, from: 0, next_page: now, delivered: 0 });
        Self {
            backend,
            coordinator,
            target,
            schedule: Schedule::default(),
            scans,
            runs: JoinSet::new(),
            finished: Vec::new(),
            last_busy: now,
        }
    }

    /// Delivers until the target has been idle for `MAX_IDLE`. `signals` has the lanes in which sessions have committed
    /// messages.
    pub(crate) async fn run(mut self, mut signals: mpsc::Receiver<Lane>) {
        while self.last_busy.elapsed() < MAX_IDLE || !self.schedule.is_empty() {
            // A database that nobody uses becomes *dormant*, and its connection pools are closed. The loop pauses until it is
            // used again.
            self.backend.await_wake().await;
            while let Ok(lane) = signals.try_recv() {
                self.schedule.add_signalled(lane);
            }
            while let Some(ended) = self.runs.try_join_next() {
                self.finished.extend(ended);
            }
            let result = self.round().await;

            // `log` reports a failed round and gives `None` for it. The loop then pauses and tries again.
            let Some(wake_at) = log(&self.backend, result) else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            if wake_at > Instant::now() {
                tokio::select! {
                    Some(ended) = self.runs.join_next() => self.finished.extend(ended),
                    Some(lane) = signals.recv() => self.schedule.add_signalled(lane),
                    () = sleep_until(wake_at) => {}
                }
            }
        }
    }

    /// Runs one round. Returns when the next one is due.
    async fn round(&mut self) -> Result<Instant, BackendError> {
        self.acknowledge().await?;
        let Some(policy) = self.policy().await else { return Ok(Instant::now() + PAGE_PAUSE) };
        self.scan().await?;
        let now = Instant::now();
        let turns = self.schedule.take(&policy, now);
        if !turns.is_empty() {
            return self.start(turns, policy).await.map(|()| now);
        }

        // No turn can start now. The next round is due at the next page or retry, and after `POLL_INTERVAL` at the latest.
        let pages =
            self.scans.iter().filter(|scan| self.schedule.wants_page(scan.class)).map(|scan| scan.next_page);
        Ok(pages.chain(self.schedule.next_retry()).fold(now + POLL_INTERVAL, Instant::min))
    }

    /// The target's delivery policy, or `None` while this proxy must not deliver.
    ///
    /// It delivers only while the coordinator is connected and has confirmed that this server is the database's primary. A
    /// replica or another copy has the same messages, which the primary has delivered or will deliver.
    async fn policy(&self) -> Option<Policy> {
        if !self.coordinator.connected()
            || self.coordinator.standing(self.backend.name()) != Some(Standing::Primary)
        {
            return None;
        }
        match self.backend.messaging().policy(&self.coordinator, &self.target).await {
            Ok(policy) => Some(policy),
            // The coordinator does not know the target. The messages are tried all the same, so that each stores that failure
            // as its last error.
            Err(CallError::Refused(_)) => Some(Policy::default()),
            Err(CallError::Unavailable(_)) => None,
        }
    }

    /// Writes the outcomes of the finished runs to the database: it postpones the failed messages, and deletes the delivered
    /// ones.
    async fn acknowledge(&mut self) -> Result<(), BackendError> {
        // The claim is stored in the first message of a run, so deleting that message frees the lane. The failed messages are
        // therefore postponed first. Otherwise another proxy could retry one without its pause.
        let setbacks =
            Vec::from_iter(self.finished.iter().filter_map(|(_, outcome)| outcome.setback.as_ref()));
        self.backend.postpone_messages(&setbacks).await?;

        // The messages are deleted in chunks. `rev` puts the first message of each run last, so that no other proxy can take
        // the lane and deliver the rest again.
        let delivered = Vec::from_iter(
            self.finished.iter().flat_map(|(_, outcome)| &outcome.delivered).rev().map(String::as_str),
        );
        let count = self.backend.delete_messages(&delivered).await?;
        self.scans.iter_mut().for_each(|scan| scan.delivered += count);
        for (turn, Outcome { delivered, setback }) in self.finished.drain(..) {
            self.last_busy = Instant::now();

            // A lane whose message has failed waits for its pause. If none has failed, or the message was given up, the lane goes
            // on. The number of delivered messages decides how long its next run may be.
            let next = setback
                .and_then(|setback| setback.pause)
                .map_or(Next::Continue(delivered.len()), Next::RetryAfter);
            self.schedule.end(turn, next, self.last_busy);
        }
        Ok(())
    }

    /// Reads the next page of each scan that is due, and schedules its lanes. A scan also waits until the lanes of its previous
    /// page have had their turns (`wants_page`).
    async fn scan(&mut self) -> Result<(), BackendError> {
        for scan in &mut self.scans {
            if scan.next_page > Instant::now() || !self.schedule.wants_page(scan.class) {
                continue;
            }
            let page = self.backend.ready_messages(&self.target, scan.from, PAGE).await?;

            let end_of_full_page = page.get(PAGE - 1).map(|last| last.created_at);
            let now = Instant::now();
            let mut has_added_lane = false;
            for listed in page {
                self.last_busy = now;
                let is_of_this_class = listed.is_retry == (scan.class == Class::Retry);
                if listed.is_due && is_of_this_class {
                    has_added_lane |= self.schedule.add_scanned(listed.lane, scan.class);
                }
            }
            let has_progress = std::mem::take(&mut scan.delivered) >= MIN_PROGRESS && has_added_lane;
            match end_of_full_page {
                // Further messages may have the same time as the last, so the next page begins at that time. It must advance,
                // though, even if a whole page has one time.
                Some(end) => {
                    scan.from = end.max(scan.from + 1);
                    scan.next_page = if has_progress { now } else { now + PAGE_PAUSE };
                }
                None => {
                    scan.from = 0;
                    scan.next_page = now + POLL_INTERVAL;
                }
            }
        }
        Ok(())
    }

    /// Starts a run for each turn whose lane can be claimed, and ends the other turns.
    async fn start(&mut self, mut turns: Vec<Turn>, policy: Policy) -> Result<(), BackendError> {
        let backend = self.backend.clone();
        let coordinator = self.coordinator.clone();

        // These runs share one `Claim`. `self.claim` fills in its end, `until`, once it has read the server's clock.
        let mut claim = Claim { backend, coordinator, policy, since: Instant::now(), until: 0 };
        let mut claimed = self.claim(&mut turns, &mut claim).await;
        for turn in turns {
            let Some(run) = claimed.as_mut().ok().and_then(|runs| runs.remove(&turn.lane)) else {
                // The lane has nothing due, another proxy has claimed it, or the query has failed. A later scan finds
                // what is left.
                self.schedule.end(turn, Next::Forget, claim.since);
                continue;
            };

            // `contain` gives `None` after a panic. The run then counts as having delivered nothing.
            let outcome = tasks::contain("message delivery", claim.clone().deliver(run));
            self.runs.spawn(async { (turn, outcome.await.unwrap_or_default()) });
        }
        claimed.map(drop)
    }

    /// Reads the due messages of these turns' lanes, and claims the lanes. Returns the runs of those that this proxy has won.
    async fn claim(
        &mut self,
        turns: &mut Vec<Turn>,
        claim: &mut Claim,
    ) -> Result<HashMap<Lane, Vec<Due>>, BackendError> {
        let lanes = Vec::from_iter(turns.iter().map(|turn| (turn.lane.clone(), turn.limit)));
        let mut runs = self.backend.due_messages(&self.target, &lanes).await?;
        // A signal queues a lane as `Fresh`, although its first message may be an older one that has failed. Such a lane goes
        // back to the schedule, and waits for a slot as a retry.
        let is_misplaced = |turn: &mut Turn| {
            turn.class == Class::Fresh && runs.get(&turn.lane).is_some_and(|run| run[0].message.is_retry)
        };
        for turn in Vec::from_iter(turns.extract_if(.., is_misplaced)) {
            runs.remove(&turn.lane);
            self.schedule.end(turn, Next::RetryAfter(Duration::ZERO), claim.since);
        }

        // A lane is claimed by its first message, until a time on the server's clock. `read_at` is the time at which the
        // messages were read, and `lease` is the longest time that a run and its acknowledgement may take.
        let Some(read_at) = runs.values().next().map(|run| run[0].read_at) else { return Ok(runs) };
        claim.until =
            read_at + lease(&claim.policy).as_micros() as i64 + rand::random_range(0..CLAIM_JITTER_US);
        let first = Vec::from_iter(runs.values().map(|run| run[0].message.id.as_str()));
        let won = self.backend.claim_messages(&first, read_at, claim.until).await?;
        runs.retain(|_, run| won.contains(&run[0].message.id));
        Ok(runs)
    }
}
