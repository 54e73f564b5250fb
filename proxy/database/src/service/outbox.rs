//! The tables `atone.outbox` and `atone.barrier`. They are created only when the configuration asks for them.
//!
//! Applications insert into both in their own local transactions, so whatever is read back is treated as their input.
//! Rows are changed by primary key only, which never waits for an application's uncommitted insert.
//!
//! The *outbox* holds messages until they are delivered to their *target*, an HTTP service or a broker. A message is `waiting`
//! for the decision of its global transaction, `ready` for delivery, or `gave_up` until an operator retries it. A *lane* is the
//! messages with one key, which must be delivered in order. A message without a key is a lane of its own. The *barrier* table has
//! the tokens of calls that a service has handled already.
//!
//! The *outbox task* is the proxy's background task that delivers the messages. The SQL here is built from the dialect's
//! `Syntax`:
//!
//! * `now` is the server's time in microseconds.
//! * `outbox_by("name")` is the outbox table, to be searched by that index. `by_index` starts a statement that must use indexes.
//! * `insert` has the texts before and after an INSERT that skips an existing key.
//!
//! `self.text` and `self.literal` both turn a string into a safe SQL expression. `text` writes it in hexadecimal, which is safe
//! under any settings, and so also in a client's session. `literal` is shorter for simple strings, and is only for the service
//! account's connections.

mod claims;

pub use claims::Lane;
pub use claims::{Due, Setback};

use super::{Backend, Side};
use crate::{BackendError, own_tables::Syntax};
use atone_protocol::{
    Xid, dyn_future,
    targets::{Backlog, MAX_LISTED, Message, OutboxEntry, OutboxRequest, Policy},
};
use atone_proxy_config::Database;
use atone_proxy_coordinator_client::{CallError, Client};
use dashmap::DashMap;
use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// How long a target's policy is cached.
const POLICY_TTL: Duration = Duration::from_secs(5);
/// The most rows that one statement of the background work reads.
const CHUNK: usize = 500;
/// The limit of `Messaging::signalled`. Further signals are dropped, and the outbox task finds those lanes by itself.
pub const MAX_SIGNALLED: usize = 10_000;

/// What a database has enabled, and the state that its sessions share with its outbox task.
pub struct Messaging {
    pub outbox: bool,
    /// How long barrier rows are kept. `None`: there is no barrier table.
    pub barrier: Option<Duration>,
    /// The outbox has version 2, which lets applications delay a message. It also stores each message's `traceparent`, the W3C id
    /// of the trace in which it was published.
    migrated: AtomicBool,
    /// The targets and lanes in which messages may have become ready.
    signalled: Mutex<Vec<(String, Lane)>>,
    /// Wakes the outbox task after a signal.
    changed: Notify,
    /// Each target's `Policy`, which has the limits for its calls, with the time at which it was fetched.
    policies: DashMap<String, (Policy, Instant)>,
}

impl Messaging {
    pub(super) fn new(config: &Database) -> Self {
        let retention = Duration::from_secs(u64::from(config.barrier_retention_days.get()) * 86_400);
        let barrier = config.barrier.then_some(retention);
        Self {
            outbox: config.outbox,
            barrier,
            migrated: AtomicBool::new(false),
            signalled: Mutex::default(),
            changed: Notify::new(),
            policies: DashMap::new(),
        }
    }

    pub fn is_migrated(&self) -> bool {
        self.migrated.load(Relaxed)
    }

    /// Tells the outbox task that messages may have become ready in these targets and lanes.
    pub fn signal(&self, lanes: impl IntoIterator<Item = (String, Lane)>) {
        let mut signalled = self.signalled.lock().unwrap_or_else(PoisonError::into_inner);
        signalled.extend(lanes);
        signalled.truncate(MAX_SIGNALLED);
        self.changed.notify_one();
    }

    /// Waits for such signals.
    pub async fn signals(&self) -> Vec<(String, Lane)> {
        self.changed.notified().await;
        std::mem::take(&mut self.signalled.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// A target's policy. A known one is used while no coordinator answers, so that publishing continues.
    #[dyn_future]
    pub async fn policy(&self, coordinator: &Client, target: &str) -> Result<Policy, CallError> {
        let cached = self.policies.get(target).map(|cached| *cached);
        if let Some((policy, fetched_at)) = cached
            && (fetched_at.elapsed() < POLICY_TTL || !coordinator.connected())
        {
            return Ok(policy);
        }
        let policy = match (coordinator.policy(target).await, cached) {
            (Ok(fetched), _) => fetched,
            (Err(CallError::Unavailable(_)), Some((expired, _))) => expired,
            (Err(error), _) => return Err(error),
        };
        self.policies.insert(target.to_owned(), (policy, Instant::now()));
        Ok(policy)
    }
}

/// What happens to the messages of a global transaction.
#[derive(Clone, Copy)]
pub enum Settlement {
    Deliver,
    Discard,
    /// The coordinator no longer knows the outcome, so an operator must decide.
    Unknown,
}

impl Backend {
    /// Updates the messages with these ids that meet a condition, and returns their number.
    async fn update_messages(&self, set: &str, condition: &str, ids: &[&str]) -> Result<u64, BackendError> {
        let table = (self.syntax().outbox_by)("PRIMARY");
        // `IS TRUE` keeps the planner from using an index for the condition, so that it finds the rows by primary key.
        self.change_by_id(&format!("UPDATE {table} SET {set} WHERE ({condition}) IS TRUE AND"), ids).await
    }

    pub async fn delete_messages(&self, ids: &[&str]) -> Result<u64, BackendError> {
        let Syntax { delete_from, outbox_by, .. } = self.syntax();
        self.change_by_id(&format!("{delete_from} {} WHERE", outbox_by("PRIMARY")), ids).await
    }

    /// Runs a statement for the messages with these ids, in chunks, and returns the number of changed rows. `start` is its text
    /// up to the place where a condition must follow.
    async fn change_by_id(&self, start: &str, ids: &[&str]) -> Result<u64, BackendError> {
        let mut changed = 0;
        for ids in ids.chunks(CHUNK) {
            changed += self
                .change(&format!("{}{start} id IN ({})", self.syntax().by_index, self.literals(ids)))
                .await?;
        }
        Ok(changed)
    }

    /// Creates the enabled tables that are missing.
    pub(super) async fn create_messaging_tables(&self) -> Result<(), BackendError> {
        let syntax = self.syntax();
        if self.messaging.outbox {
            self.create_table("atone.outbox", syntax.create_outbox).await?;
        }
        if self.messaging.barrier.is_some() {
            self.create_table("atone.barrier", syntax.create_barrier).await?;
        }

        // The migration may fail, because a prepared XA branch may lock the table until this proxy finishes it. The outbox task
        // then tries again, and logs why.
        let _ = self.migrate_outbox().await;
        Ok(())
    }

    /// Brings the outbox to version 2.
    pub async fn migrate_outbox(&self) -> Result<(), BackendError> {
        if !self.messaging.outbox || self.messaging.is_migrated() {
            return Ok(());
        }

        // The query succeeds only if the table has the column that version 2 adds. `select::<N>` reads rows of `N` columns.
        let probe = || self.select::<1>("SELECT traceparent FROM atone.outbox LIMIT 0");
        if probe().await.is_err() {
            let migrated = match &self.side {
                Side::MySql(mysql) => mysql.migrate_outbox().await,
                Side::Postgres(postgres) => postgres.migrate_outbox(self.account().allow_publication).await,
            };

            // Another proxy may have added the column meanwhile.
            if migrated.is_err() && probe().await.is_err() {
                return migrated;
            }
        }
        self.messaging.migrated.store(true, Relaxed);
        Ok(())
    }

    /// The statement with which a session passes a barrier. It inserts nothing if the token is there already, which shows a
    /// repeated call.
    pub fn barrier_insert(&self, token: &str) -> String {
        let Syntax { now, insert: (before, after), .. } = self.syntax();
        format!("{before} atone.barrier (token, created_at) VALUES ({}, {now}){after}", self.text(token))
    }

    /// The statement with which a session publishes a message. With an `xid`, the message waits for that transaction's decision.
    /// With a `delay`, its `created_at` is the time at which it is due, so it holds up no other message until then. `next_at` is
    /// the earliest time of its next attempt.
    pub fn outbox_insert(&self, message: &Message, xid: Option<Xid>, delay: Duration) -> String {
        let Message { id, target, key, payload, traceparent, .. } = message;
        let Syntax { now, insert: (before, after), .. } = self.syntax();
        let state = if xid.is_some() { "waiting" } else { "ready" };
        let xid = xid.map(|xid| xid.to_string()).unwrap_or_default();
        let texts = [id, &xid, target, key, payload].map(|text| self.text(text)).join(", ");
        let (mut columns, mut values) = match delay.as_micros() {
            0 => ("created_at".to_owned(), (*now).to_owned()),
            delay => ("created_at, next_at".to_owned(), format!("{now} + {delay}, {now} + {delay}")),
        };
        if !traceparent.is_empty() && self.messaging.is_migrated() {
            columns += ", traceparent";
            values += &format!(", {}", self.text(traceparent));
        }
        format!(
            "{before} atone.outbox (id, xid, target, message_key, payload, state, {columns}) \
             VALUES ({texts}, '{state}', {values}){after}"
        )
    }

    /// Applies the outcome of a global transaction to its messages. Returns the identity of the primary that it ran on, by which
    /// the leader can ignore work on a wrong server.
    pub async fn settle_messages(&self, xid: &str, settlement: Settlement) -> Result<Arc<str>, BackendError> {
        const WAITING: &str = "state = 'waiting'";
        const UNKNOWN: &str = "state = 'gave_up', last_error = 'the outcome of its transaction is unknown'";
        let Syntax { by_index, outbox_by, .. } = self.syntax();
        let xid = self.literal(xid);
        let sql = format!(
            "{by_index}SELECT id, target, message_key FROM {} WHERE xid = {xid} AND {WAITING}",
            outbox_by("of_xid")
        );
        let (rows, primary) = self.select::<3>(&sql).await?;
        let ids = Vec::from_iter(rows.iter().map(|[id, ..]| id.as_str()));
        match settlement {
            Settlement::Deliver => self.update_messages("state = 'ready'", WAITING, &ids).await?,
            Settlement::Discard => self.delete_messages(&ids).await?,
            Settlement::Unknown => self.update_messages(UNKNOWN, WAITING, &ids).await?,
        };
        // Signal the lanes whatever the outcome, because a waiting message has blocked the later messages of its lane.
        self.messaging.signal(rows.into_iter().map(|[id, target, key]| (target, Lane::of(&id, &key))));
        Ok(primary)
    }

    /// The xids that the first `CHUNK` waiting messages wait for.
    pub async fn awaited_xids(&self) -> Result<BTreeSet<String>, BackendError> {
        let Syntax { by_index, outbox_by, .. } = self.syntax();
        let table = outbox_by("due");
        let sql = format!(
            "{by_index}SELECT xid FROM {table} WHERE state = 'waiting' ORDER BY target, created_at LIMIT {CHUNK}"
        );
        let (rows, _primary) = self.select(&sql).await?;
        Ok(rows.into_iter().map(|[xid]| xid).collect())
    }

    /// The SQL for a message's state, as operators see it. A ready message that is not due yet is shown as `delayed`. Its
    /// `created_at` lies in the future (see `outbox_insert`).
    fn shown_state(&self) -> String {
        format!(
            "CASE WHEN state = 'ready' AND created_at > (SELECT {}) THEN 'delayed' ELSE state END",
            self.syntax().now
        )
    }

    /// Counts the messages, and updates the metrics. It reads every row.
    pub async fn measure_outbox(&self) -> Result<Vec<Backlog>, BackendError> {
        let now = self.syntax().now;
        let state = self.shown_state();
        let sql = format!(
            "SELECT target, {state}, count(*), {now} - min(created_at) FROM atone.outbox GROUP BY 1, 2 LIMIT {CHUNK}"
        );
        let backlog = |[target, state, count, age]: [String; 4]| Backlog {
            target,
            state,
            messages: count.parse().unwrap_or_default(),
            age_ms: age.parse().unwrap_or(0) / 1000,
        };
        let (rows, _primary) = self.select(&sql).await?;
        let backlogs: Vec<_> = rows.into_iter().map(backlog).collect();
        self.metrics.set_backlog(backlogs.clone());
        Ok(backlogs)
    }

    /// The oldest undelivered messages that an operator asks for. With `request.retry` it lists only those that were given up,
    /// and makes them ready again with no failed attempts.
    pub async fn list_messages(&self, request: &OutboxRequest) -> Result<Vec<OutboxEntry>, BackendError> {
        let mut filter = String::new();
        for (column, value) in [("target", &request.target), ("id", &request.message)] {
            if !value.is_empty() {
                filter += &format!(" AND {column} = {}", self.text(value));
            }
        }
        let state = self.shown_state();
        let now = self.syntax().now;
        // Every message has a state, so `<> ''` selects them all.
        let state_test = if request.retry { "= 'gave_up'" } else { "<> ''" };
        let sql = format!(
            "SELECT id, xid, target, message_key, {state}, attempts, {now} - created_at, last_error FROM atone.outbox \
             WHERE state {state_test}{filter} ORDER BY created_at LIMIT {MAX_LISTED}"
        );
        let entry = |[id, xid, target, key, state, attempts, age, error]: [String; 8]| {
            let attempts = attempts.parse().unwrap_or_default();
            let age_ms = age.parse().unwrap_or(0) / 1000;
            OutboxEntry { resource: self.name.clone(), id, xid, target, key, state, attempts, age_ms, error }
        };
        let (rows, _primary) = self.select(&sql).await?;
        let entries: Vec<_> = rows.into_iter().map(entry).collect();
        if request.retry {
            let ids = Vec::from_iter(entries.iter().map(|entry| entry.id.as_str()));
            self.update_messages("state = 'ready', attempts = 0, next_at = 0", "state = 'gave_up'", &ids)
                .await?;
            self.messaging
                .signal(entries.iter().map(|entry| (entry.target.clone(), Lane::of(&entry.id, &entry.key))));
        }
        Ok(entries)
    }

    /// Deletes the barrier rows that are older than `retention`.
    pub async fn purge_barriers(&self, retention: Duration) -> Result<(), BackendError> {
        let now = self.syntax().now;
        let age = retention.as_micros();
        let sql = format!("SELECT token FROM atone.barrier WHERE created_at < {now} - {age} LIMIT {CHUNK}");
        loop {
            let (tokens, _) = self.select::<1>(&sql).await?;
            let values: Vec<_> = tokens.iter().map(|[token]| self.text(token)).collect();
            let delete = format!("{} WHERE token IN ({})", self.syntax().delete_barriers, values.join(", "));
            if values.is_empty() || self.change(&delete).await? == 0 {
                return Ok(());
            }
        }
    }
}
