//! The tables `atone.outbox` and `atone.barrier`. They are created only when the configuration asks for them.
//!
//! Applications insert into both in their own local transactions, so whatever is read back is treated as their input.
//! Rows are changed by primary key only, which never waits for an application's uncommitted insert.

use super::{Backend, BackendError, Side};
use crate::config::Database;
use atone_protocol::{
    CallError, Client, Xid,
    targets::{MAX_LISTED, Message, OutboxEntry, OutboxRequest, Policy},
};
use dashmap::DashMap;
use std::{
    fmt::Write,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::sync::Notify;

/// How long a target's policy is cached.
const POLICY_TTL: Duration = Duration::from_secs(30);
/// The most rows that one statement of the background work reads.
const CHUNK: usize = 500;

/// The SQL that differs between the dialects.
pub(super) struct Syntax {
    /// The server's time in microseconds. All proxies use this one clock.
    pub now: &'static str,
    /// What stands before and after a text in hexadecimal.
    pub hex: (&'static str, &'static str),
    /// What stands before and after an INSERT that skips an existing key and reports whether it inserted.
    pub insert: (&'static str, &'static str),
    /// A DELETE from the barrier table that uses its primary key.
    pub delete_barriers: &'static str,
    pub create_outbox: &'static str,
    pub create_barrier: &'static str,
}

/// What a database has enabled, and the state that its sessions share with its outbox task.
pub struct Messaging {
    pub outbox: bool,
    /// How long barrier rows are kept. `None`: there is no barrier table.
    pub barrier: Option<Duration>,
    /// Signals that messages may have become ready.
    pub changed: Notify,
    policies: DashMap<String, (Policy, Instant)>,
}

impl Messaging {
    pub(super) fn new(config: &Database) -> Self {
        let retention = Duration::from_secs(u64::from(config.barrier_retention_days.get()) * 86_400);
        let barrier = config.barrier.then_some(retention);
        Self { outbox: config.outbox, barrier, changed: Notify::new(), policies: DashMap::new() }
    }

    /// A target's policy. A known one is used while no coordinator answers, so that publishing continues.
    pub async fn policy(&self, coordinator: &Client, target: &str) -> Result<Policy, CallError> {
        let known = self.policies.get(target).map(|known| *known);
        let policy = match known {
            Some((policy, since)) if since.elapsed() < POLICY_TTL || !coordinator.connected() => {
                return Ok(policy);
            }
            _ => match (coordinator.policy(target).await, known) {
                (Ok(policy), _) | (Err(CallError::Unavailable(_)), Some((policy, _))) => policy,
                (Err(error), _) => return Err(error),
            },
        };
        self.policies.insert(target.to_owned(), (policy, Instant::now()));
        Ok(policy)
    }
}

/// A message that is due, and the attempts that it has had.
pub struct Due {
    pub message: Message,
    pub attempts: u32,
}

/// What happens to the messages of a global transaction.
#[derive(Clone, Copy)]
pub enum Fate {
    Deliver,
    Discard,
    /// The coordinator no longer knows the outcome, so an operator must decide.
    Unknown,
}

impl Backend {
    fn syntax(&self) -> &'static Syntax {
        match &self.side {
            Side::MySql(_) => &super::mysql::SYNTAX,
            Side::Postgres(_) => &super::postgres::SYNTAX,
        }
    }

    fn text(&self, text: &str) -> String {
        let (before, after) = self.syntax().hex;
        let hex = text.bytes().fold(before.to_owned(), |mut sql, byte| {
            let _ = write!(sql, "{byte:02x}");
            sql
        });
        hex + after
    }

    /// The rows of a query as text, and the primary that it ran on.
    async fn select<const N: usize>(&self, sql: &str) -> Result<(Vec<[String; N]>, Arc<str>), BackendError> {
        let (rows, primary) = match &self.side {
            Side::MySql(mysql) => Box::pin(mysql.select_text(sql)).await?,
            Side::Postgres(postgres) => Box::pin(postgres.select_text(sql)).await?,
        };
        Ok((rows.into_iter().filter_map(|row| row.try_into().ok()).collect(), primary))
    }

    /// Returns the number of changed rows.
    async fn change(&self, sql: &str) -> Result<u64, BackendError> {
        match &self.side {
            Side::MySql(mysql) => Box::pin(mysql.change(sql)).await,
            Side::Postgres(postgres) => Box::pin(postgres.change(sql)).await,
        }
    }

    /// Runs a statement that ends with `id =` for each id. For a list, MySQL may choose a scan, which would wait.
    async fn change_each(&self, sql: &str, ids: impl Iterator<Item = &String>) -> Result<(), BackendError> {
        for id in ids {
            self.change(&format!("{sql} {}", self.text(id))).await?;
        }
        Ok(())
    }

    /// Creates the enabled tables that are missing.
    pub(super) async fn create_messaging_tables(&self) -> Result<(), BackendError> {
        let (syntax, enabled) = (self.syntax(), &self.messaging);
        let tables = [
            (enabled.outbox, "atone.outbox", syntax.create_outbox),
            (enabled.barrier.is_some(), "atone.barrier", syntax.create_barrier),
        ];
        for (_, table, create) in tables.into_iter().filter(|(enabled, ..)| *enabled) {
            let probe = format!("SELECT 1 FROM {table} LIMIT 0");
            if self.select::<1>(&probe).await.is_ok() {
                continue;
            }
            let created = match &self.side {
                Side::MySql(mysql) => mysql.change(create).await.map(drop),
                Side::Postgres(postgres) => {
                    postgres.create_table(create, self.account.allow_publication).await
                }
            };
            // Another proxy may have created it meanwhile.
            if created.is_err() && self.select::<1>(&probe).await.is_err() {
                return created;
            }
        }
        Ok(())
    }

    /// The statement with which a session passes a barrier.
    pub fn barrier_insert(&self, token: &str) -> String {
        let Syntax { now, insert: (before, after), .. } = self.syntax();
        format!("{before} atone.barrier (token, created_at) VALUES ({}, {now}){after}", self.text(token))
    }

    /// The statement with which a session publishes a message.
    pub fn outbox_insert(&self, Message { id, target, key, payload }: &Message, xid: Option<Xid>) -> String {
        let Syntax { now, insert: (before, after), .. } = self.syntax();
        let (xid, state) = xid.map_or((String::new(), "ready"), |xid| (xid.to_string(), "waiting"));
        let texts = [id, &xid, target, key, payload].map(|text| self.text(text)).join(", ");
        format!(
            "{before} atone.outbox (id, xid, target, message_key, payload, state, created_at) \
             VALUES ({texts}, '{state}', {now}){after}"
        )
    }

    /// The targets that have messages to deliver now.
    pub async fn due_targets(&self) -> Result<Vec<String>, BackendError> {
        let now = self.syntax().now;
        let sql =
            format!("SELECT DISTINCT target FROM atone.outbox WHERE state = 'ready' AND next_at <= {now}");
        Ok(self.select(&sql).await?.0.into_iter().map(|[target]| target).collect())
    }

    /// The oldest due messages of a target that are not behind another one with their key.
    pub async fn due_messages(&self, target: &str, limit: usize) -> Result<Vec<Due>, BackendError> {
        let (now, name) = (self.syntax().now, self.text(target));
        let sql = format!(
            "SELECT id, message_key, payload, attempts FROM atone.outbox m \
             WHERE state = 'ready' AND target = {name} AND next_at <= {now} AND (message_key = '' OR id = ( \
             SELECT id FROM atone.outbox h WHERE h.target = m.target AND h.message_key = m.message_key \
             AND h.state <> 'gave_up' ORDER BY h.created_at, h.id LIMIT 1)) ORDER BY created_at LIMIT {limit}"
        );
        let due = |[id, key, payload, attempts]: [String; 4]| Due {
            message: Message { id, target: target.to_owned(), key, payload },
            attempts: attempts.parse().unwrap_or_default(),
        };
        Ok(self.select(&sql).await?.0.into_iter().map(due).collect())
    }

    /// Counts an attempt, and keeps other proxies off the message for `lease`. False if one of them was first.
    pub async fn claim_message(&self, due: &Due, lease: Duration) -> Result<bool, BackendError> {
        let (now, id, attempts) = (self.syntax().now, self.text(&due.message.id), due.attempts);
        let sql = format!(
            "UPDATE atone.outbox SET attempts = attempts + 1, next_at = {now} + {} \
             WHERE id = {id} AND attempts = {attempts} AND state = 'ready' AND next_at <= {now}",
            lease.as_micros()
        );
        Ok(self.change(&sql).await? == 1)
    }

    pub async fn delete_message(&self, id: &str) -> Result<(), BackendError> {
        self.change(&format!("DELETE FROM atone.outbox WHERE id = {}", self.text(id))).await.map(drop)
    }

    /// Records that an attempt failed. Without a `pause`, the message is given up.
    pub async fn fail_message(
        &self,
        (id, attempt): (&str, u32),
        why: &str,
        pause: Option<Duration>,
    ) -> Result<(), BackendError> {
        let next = match pause {
            Some(pause) => format!("next_at = {} + {}", self.syntax().now, pause.as_micros()),
            None => "state = 'gave_up'".to_owned(),
        };
        // Any database encoding can store ASCII.
        let why: String = why.chars().map(|c| if c.is_ascii_graphic() { c } else { ' ' }).take(255).collect();
        let (id, why) = (self.text(id), self.text(&why));
        let sql = format!(
            "UPDATE atone.outbox SET {next}, last_error = {why} WHERE id = {id} AND attempts = {attempt}"
        );
        self.change(&sql).await.map(drop)
    }

    /// Applies the outcome of a global transaction to its messages. Returns the primary that it ran on.
    pub async fn settle_messages(&self, xid: &str, fate: Fate) -> Result<Arc<str>, BackendError> {
        let sql = format!("SELECT id FROM atone.outbox WHERE xid = {} AND state = 'waiting'", self.text(xid));
        let (ids, primary) = self.select::<1>(&sql).await?;
        let change = match fate {
            Fate::Deliver => "UPDATE atone.outbox SET state = 'ready' WHERE state = 'waiting' AND id =",
            Fate::Discard => "DELETE FROM atone.outbox WHERE id =",
            Fate::Unknown => {
                "UPDATE atone.outbox SET state = 'gave_up', last_error = 'the outcome of its transaction is unknown' \
                 WHERE state = 'waiting' AND id ="
            }
        };
        self.change_each(change, ids.iter().flatten()).await?;
        self.messaging.changed.notify_one();
        Ok(primary)
    }

    /// Some of the transactions that messages wait for, oldest first.
    pub async fn awaited_xids(&self) -> Result<Vec<String>, BackendError> {
        let sql = format!(
            "SELECT DISTINCT xid FROM atone.outbox WHERE state = 'waiting' ORDER BY xid LIMIT {CHUNK}"
        );
        Ok(self.select(&sql).await?.0.into_iter().map(|[xid]| xid).collect())
    }

    /// Updates the metrics of the outbox.
    pub async fn measure_outbox(&self) -> Result<(), BackendError> {
        let now = self.syntax().now;
        let sql = format!(
            "SELECT target, state, count(*), {now} - min(created_at) FROM atone.outbox GROUP BY target, state LIMIT 300"
        );
        let backlog = |[target, state, count, age]: [String; 4]| crate::metrics::database::Backlog {
            target,
            state,
            messages: count.parse().unwrap_or_default(),
            age: Duration::from_micros(age.parse().unwrap_or_default()),
        };
        self.metrics.set_backlog(self.select(&sql).await?.0.into_iter().map(backlog).collect());
        Ok(())
    }

    /// The oldest undelivered messages that an operator asks for. If they are retried, their attempts start again.
    pub async fn list_messages(&self, request: &OutboxRequest) -> Result<Vec<OutboxEntry>, BackendError> {
        let filters = [("target", &request.target), ("id", &request.message)];
        let filters = filters.iter().filter(|(_, value)| !value.is_empty());
        let filter: String =
            filters.map(|(column, value)| format!(" AND {column} = {}", self.text(value))).collect();
        let (now, states) = (self.syntax().now, if request.retry { "= 'gave_up'" } else { "<> ''" });
        let sql = format!(
            "SELECT id, xid, target, message_key, state, attempts, {now} - created_at, last_error FROM atone.outbox \
             WHERE state {states}{filter} ORDER BY created_at LIMIT {MAX_LISTED}"
        );
        let entry = |[id, xid, target, key, state, attempts, age, error]: [String; 8]| {
            let (attempts, age_ms) = (attempts.parse().unwrap_or_default(), age.parse().unwrap_or(0) / 1000);
            OutboxEntry { resource: self.name.clone(), id, xid, target, key, state, attempts, age_ms, error }
        };
        let entries: Vec<_> = self.select(&sql).await?.0.into_iter().map(entry).collect();
        if request.retry {
            let again = "UPDATE atone.outbox SET state = 'ready', attempts = 0, next_at = 0 WHERE state = 'gave_up' AND id =";
            self.change_each(again, entries.iter().map(|entry| &entry.id)).await?;
            self.messaging.changed.notify_one();
        }
        Ok(entries)
    }

    /// Deletes the barrier rows that are older than `retention`.
    pub async fn purge_barriers(&self, retention: Duration) -> Result<(), BackendError> {
        let (now, age) = (self.syntax().now, retention.as_micros());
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
