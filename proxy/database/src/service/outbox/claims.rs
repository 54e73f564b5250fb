//! The statements that find, claim and postpone messages. Each reads a bounded range of an index.
//!
//! A *message* is a row that an application has committed to the *outbox*, the table `atone.outbox`. It must be delivered to its
//! *target*, a service or a broker. Its `state` is `waiting` until its global transaction is decided, `ready` for delivery, or
//! `gave_up` until an operator retries it.
//!
//! Several proxies may deliver from one outbox. A proxy *claims* a message by moving its `next_at` into the future, so that the
//! others do not find it due. If the proxy dies, the claim expires by itself.
//!
//! A message is *due* if it is `ready` and its `next_at` has passed. A *lane* is the messages of one target that have the same
//! key, which must be delivered in order. All times are the server's, in microseconds.
//!
//! The dialect's `Syntax` supplies parts of the SQL. `now` is the server's time. `outbox_by("due")` is the table, to be searched
//! by the index of that name, and `by_index` starts a statement that must use indexes. `for_each_key` repeats a query with each
//! `{key}` and `{limit}`.

use super::Syntax;
use crate::{BackendError, service::Backend};
use atone_protocol::targets::{Failure, FailureKind, Message};
use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

/// A larger payload is read only when its turn comes.
const MAX_PREFETCHED: usize = 4 << 10;

/// The messages of a target that must be delivered one after the other.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Lane {
    Key(String),
    /// One message without a key, by its id.
    Single(String),
}

impl Lane {
    pub fn of(id: &str, key: &str) -> Self {
        if key.is_empty() { Self::Single(id.to_owned()) } else { Self::Key(key.to_owned()) }
    }
}

/// A ready message, as `ready_messages` finds it.
pub struct Listed {
    pub lane: Lane,
    pub created_at: i64,
    pub is_due: bool,
    /// An earlier attempt has left an error.
    pub is_retry: bool,
}

/// A message that is due.
pub struct Due {
    pub message: Message,
    /// False if the payload was too large to be read in advance.
    pub has_payload: bool,
    /// Its failed attempts.
    pub attempts: u32,
    /// When it was read.
    pub read_at: i64,
}

/// A call that did not deliver its message.
pub struct Setback {
    pub id: String,
    pub failure: Failure,
    /// The failed attempts so far.
    pub attempts: u32,
    /// The time until the next attempt. `None`: the message is given up.
    pub pause: Option<Duration>,
    /// The end of the claim under which the call was made.
    pub claimed_until: i64,
}

/// Reads a boolean as MySQL or PostgreSQL prints it.
fn is_true(value: &str) -> bool {
    matches!(value, "1" | "t")
}

impl Backend {
    /// A target's ready messages that were created at `from` or later, oldest first. A delayed message has a `created_at` in the
    /// future, and is left out until then.
    pub async fn ready_messages(
        &self,
        target: &str,
        from: i64,
        limit: usize,
    ) -> Result<Vec<Listed>, BackendError> {
        let Syntax { now, by_index, outbox_by, .. } = self.syntax();
        let table = outbox_by("due");
        let target = self.literal(target);

        // `(SELECT {now})` has the value of `{now}`. As a subquery, it is computed once and not for each row.
        let sql = format!(
            "{by_index}SELECT id, message_key, created_at, next_at <= (SELECT {now}), last_error <> '' FROM {table} \
             WHERE state = 'ready' AND target = {target} AND created_at >= {from} AND created_at <= {now} \
             ORDER BY created_at LIMIT {limit}"
        );
        let listed = |[id, key, created_at, due, retry]: [String; 5]| Listed {
            lane: Lane::of(&id, &key),
            created_at: created_at.parse().unwrap_or_default(),
            is_due: is_true(&due),
            is_retry: is_true(&retry),
        };
        let (rows, _primary) = self.select(&sql).await?;
        Ok(rows.into_iter().map(listed).collect())
    }

    /// The due messages at the start of each lane, at most as many as the number beside the lane. A lane stops at a message that
    /// is not due: its global transaction is undecided, or it is claimed, paused or delayed. Lanes without due messages are left
    /// out.
    pub async fn due_messages(
        &self,
        target: &str,
        lanes: &[(Lane, usize)],
    ) -> Result<HashMap<Lane, Vec<Due>>, BackendError> {
        let (mut rows, _) = self.select::<10>(&self.lanes_query(target, lanes)).await?;
        rows.sort_by_cached_key(|[created_at, id, ..]| (created_at.parse::<i64>().ok(), id.clone()));

        // A lane ends at its first message that is not due, because no later one may overtake that.
        let mut found = HashMap::<_, Vec<_>>::new();
        let mut ended = HashSet::new();
        for [_, id, key, due, small, payload, traceparent, attempts, retry, now] in rows {
            let lane = Lane::of(&id, &key);
            if !is_true(&due) || ended.contains(&lane) {
                ended.insert(lane);
                continue;
            }
            let target = target.to_owned();
            let is_retry = is_true(&retry);
            found.entry(lane).or_default().push(Due {
                message: Message { id, target, key, payload, traceparent, is_retry },
                has_payload: is_true(&small),
                attempts: attempts.parse().unwrap_or_default(),
                read_at: now.parse().unwrap_or_default(),
            });
        }
        Ok(found)
    }

    /// The query for the first messages of each lane. Its columns are `created_at`, the id, the key, whether the message is due,
    /// whether its payload is small, that payload, the W3C `traceparent` of the application's trace, the failed attempts, whether
    /// it is a retry, and the current time.
    fn lanes_query(&self, target: &str, lanes: &[(Lane, usize)]) -> String {
        let Syntax { now, by_index, outbox_by, for_each_key, .. } = self.syntax();
        let mut keys = Vec::new();
        let mut ids = Vec::new();
        for (lane, limit) in lanes {
            match lane {
                Lane::Key(key) => keys.push((self.literal(key), *limit)),
                Lane::Single(id) => ids.push(id.as_str()),
            }
        }

        // An outbox that has not been migrated to version 2 lacks this column.
        let trace = if self.messaging.is_migrated() { "traceparent" } else { "''" };
        let small = format!("octet_length(payload) <= {MAX_PREFETCHED}");
        let select = format!(
            "SELECT created_at, id, message_key, state = 'ready' AND next_at <= {now}, {small}, \
             CASE WHEN {small} THEN payload END, {trace}, attempts, last_error <> '', {now} FROM"
        );
        let mut parts = Vec::new();
        if !keys.is_empty() {
            let table = outbox_by("in_order");
            let target = self.literal(target);

            // A message that was given up is left out, so that it does not hold up the later ones with its key.
            let query = format!(
                "{select} {table} WHERE target = {target} AND message_key = {{key}} AND state <> 'gave_up' \
                 ORDER BY created_at, id LIMIT {{limit}}"
            );
            parts.push(for_each_key(&query, &keys));
        }
        if !ids.is_empty() {
            parts.push(format!("({select} {} WHERE id IN ({}))", outbox_by("PRIMARY"), self.literals(&ids)));
        }
        format!("{by_index}{}", parts.join(" UNION ALL "))
    }

    /// `None` if the message has been deleted.
    pub async fn message_payload(&self, id: &str) -> Result<Option<String>, BackendError> {
        let sql = format!(
            "{}SELECT payload FROM atone.outbox WHERE id = {}",
            self.syntax().by_index,
            self.literal(id)
        );
        let (mut rows, _primary) = self.select(&sql).await?;
        Ok(rows.pop().map(|[payload]| payload))
    }

    /// Keeps other proxies off these messages up to the time `until`, which also identifies the claim. Returns the ids that it
    /// has got, which are those that no other proxy has claimed or postponed since `read_at`.
    pub async fn claim_messages(
        &self,
        ids: &[&str],
        read_at: i64,
        until: i64,
    ) -> Result<HashSet<String>, BackendError> {
        let claim = format!("next_at = {until}");
        let unchanged = format!("state = 'ready' AND next_at <= {read_at}");
        if self.update_messages(&claim, &unchanged, ids).await? == ids.len() as u64 {
            return Ok(ids.iter().map(ToString::to_string).collect());
        }

        // Some were taken. The count does not say which, so look for the rows that have this claim's time.
        let by_index = self.syntax().by_index;
        let ids = self.literals(ids);
        let sql = format!("{by_index}SELECT id FROM atone.outbox WHERE id IN ({ids}) AND {claim}");
        let (rows, _primary) = self.select(&sql).await?;
        Ok(rows.into_iter().map(|[id]| id).collect())
    }

    /// Records the failed calls in their messages' rows, except for messages that another proxy has claimed meanwhile.
    pub async fn postpone_messages(&self, setbacks: &[&Setback]) -> Result<u64, BackendError> {
        // One UPDATE serves all messages. `case` builds the expression that gives each its own value of a column.
        let case = |value: &(dyn Fn(&Setback) -> String + Sync)| {
            let arms =
                setbacks.iter().map(|one| format!(" WHEN {} THEN {}", self.literal(&one.id), value(one)));
            format!("CASE id{} END", String::from_iter(arms))
        };
        let error = |Setback { failure, .. }: &Setback| {
            // Any database encoding can store ASCII.
            let why = failure.why.chars().map(|c| if c.is_ascii_graphic() { c } else { ' ' });

            // `Busy` means that nothing was sent, so the column keeps its old value.
            if failure.kind == FailureKind::Busy {
                "last_error".to_owned()
            } else {
                self.literal(&String::from_iter(why.take(255)))
            }
        };
        let set = format!(
            "state = {}, attempts = {}, last_error = {}, next_at = {} + {}",
            case(&|one| self.literal(if one.pause.is_some() { "ready" } else { "gave_up" })),
            case(&|one| one.attempts.min(i32::MAX as u32).to_string()),
            case(&error),
            self.syntax().now,
            case(&|one| one.pause.unwrap_or_default().as_micros().to_string())
        );

        // A later claim of another proxy has a later `next_at`.
        let is_ours =
            format!("state = 'ready' AND next_at <= {}", case(&|one| one.claimed_until.to_string()));
        let ids = Vec::from_iter(setbacks.iter().map(|one| one.id.as_str()));
        self.update_messages(&set, &is_ours, &ids).await
    }
}
