//! Follows whether the session's `atone.isolation` is `read_committed`. At that level, the proxy checks each read for undecided
//! changes.
//!
//! Once a session has mentioned the setting, its value is queried before each read, since SET LOCAL, a rollback or RESET may change it.

use crate::{
    error,
    link::{End, Link, ReplyAction, Stop},
    round_trip::{Place, query_after_queue, side_query},
    statement::{ISOLATION, Param, Subject},
    transaction::Transaction,
};
use atone_proxy_branch::ClientError;
use atone_proxy_config::Isolation;
use atone_proxy_coordinator_client::view::Moment;
use atone_proxy_io::wire::{
    postgres::{Message, startup::Startup},
    text::{mentions, mentions_atone},
};

/// Returns the session's `atone.isolation`, `atone.lock_wait` and `transaction_isolation`. A read's check needs all three: they
/// say whether it is checked, how long it may wait, and whether it takes a snapshot of its own.
const READING: &str = "SELECT pg_catalog.current_setting('atone.isolation', true), \
    pg_catalog.current_setting('atone.lock_wait', true), pg_catalog.current_setting('transaction_isolation')";

/// Like [`READING`], for a database whose configured level is `read_committed`. An unset `atone.isolation` reads as that level.
const READING_WITH_DEFAULT: &str = "SELECT coalesce(nullif(pg_catalog.current_setting('atone.isolation', true), ''), 'read_committed'), \
    pg_catalog.current_setting('atone.lock_wait', true), pg_catalog.current_setting('transaction_isolation')";

/// Returns a row if the function with this OID is built in and immutable.
const IS_IMMUTABLE: &str = "SELECT 1 FROM pg_catalog.pg_proc WHERE oid = $1::pg_catalog.oid AND provolatile = 'i' \
    AND pronamespace = 'pg_catalog'::pg_catalog.regnamespace";

/// The query for the isolation settings. Its first column is `read_committed` whenever reads must be checked.
pub(crate) fn settings_query(link: &Link) -> &'static str {
    if link.resource.rules.isolation == Isolation::ReadCommitted { READING_WITH_DEFAULT } else { READING }
}

/// A session's state for checked reads.
pub(crate) struct Reads {
    starts_at_read_committed: bool,
    /// The session has mentioned the setting.
    mentioned: bool,
    /// The last message that was inspected has ended a batch: it was a Sync (`S`), a Query (`Q`) or a FunctionCall (`F`).
    between_batches: bool,
}

impl Reads {
    /// The state of a new session.
    pub(crate) fn new(startup: &Startup, starts_at_read_committed: bool) -> Self {
        let names_setting = |text: &str| text.to_ascii_lowercase().contains(ISOLATION);
        let mentioned =
            startup.parameters.iter().any(|(name, value)| names_setting(name) || names_setting(value));
        Self { starts_at_read_committed, mentioned, between_batches: true }
    }

    /// Whether the session may use `read_committed`.
    pub(crate) fn is_enabled(&self) -> bool {
        self.starts_at_read_committed || self.mentioned
    }

    /// Whether the session's level may have changed since its start.
    pub(crate) fn may_have_set(&self) -> bool {
        self.mentioned
    }

    pub(crate) fn is_between_batches(&self) -> bool {
        self.between_batches
    }

    /// Looks at a client's message before it runs. It notes a mention of `atone.isolation` and a new `atone.lock_wait`, refuses
    /// an insert into the undo table, and waits if the proxy's copy of the global locks is not ready. `about` has the message's
    /// statements.
    pub(crate) async fn inspect(
        &mut self,
        link: &mut Link,
        txn: &Transaction,
        message: &Message,
        about: &Subject,
    ) -> Result<(), ClientError> {
        let tag = message.tag;
        let statements = about.new_statements();
        // The name of the setting may be a literal or a parameter, so the whole message is searched.
        let mentions_isolation = || mentions(message.body(), b"isolation");

        // `names_atone`: the word `atone` occurs in the message's SQL, outside its comments.
        if about.carried().is_some_and(|carried| carried.names_atone) {
            self.mentioned |= mentions_isolation();
            let inserts_undo_row = statements.iter().any(|statement| statement.plan.traits.inserts_undo_row);

            // A client must not insert into the undo table. Where the proxy captures the session's writes, the server's counts of
            // changed rows reveal such a write, so it need not be refused here.
            if !link.block.has_failed() && !txn.captures(link) && inserts_undo_row {
                return Err(error::undo_table());
            }

            // The server would accept any text for `atone.lock_wait`, so a SET of an invalid value is refused here. This looks
            // only at a message's first statement. A value that is set in another way is noticed, and checked, when one of the
            // proxy's queries next returns the setting.
            match statements.first().and_then(|first| first.plan.session.lock_wait.as_ref()) {
                // In a failed block the SET will not run.
                _ if link.block.has_failed() => {}
                Some(Ok(wait)) => link.settings.lock_wait = *wait,
                Some(Err(why)) => return Err(ClientError::invalid_value(why)),
                None => {}
            }
        }

        // A Bind may pass the name to `set_config`.
        if tag == b'B' && mentions_atone(message.body()) && mentions_isolation() {
            self.mentioned = true;
        }

        // A statement of this session has just failed (`expects_retry`), perhaps because of an undo. The client may have learned
        // from another proxy that the undo has ended, while this proxy does not know yet. So `catch_up` brings the copy of the
        // global locks up to date, or the same undo could fail the retry too.
        if self.between_batches && link.turn.expects_retry() && link.resource.coordinator.connected() {
            link.resource.undecided.catch_up().await;
        }
        self.between_batches = matches!(tag, b'S' | b'Q' | b'F');
        if self.is_enabled() {
            // A proxy that has just started gets its copy of the global locks from the coordinator's leader. Only the wait for
            // that matters here, and not the result.
            link.resource.undecided.await_mark().await;
        }
        Ok(())
    }

    /// Queries whether the session uses `read_committed` now.
    pub(crate) async fn is_read_committed_now(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
    ) -> Result<bool, End> {
        if !self.is_enabled() || link.block.has_failed() || link.skips() {
            return Ok(false);
        }

        // The session has started at `read_committed`, and cannot have changed that.
        if !self.mentioned {
            return Ok(true);
        }

        // `Gate` evaluates the query's first column: it sets `passed` if the setting is valid and is not `read_committed`.
        // `skips` says that a message has failed, so that the read will not run.
        let held = query_after_queue(link, txn, settings_query(link), ReplyAction::Gate).await?;
        Ok(!held.passed && !link.skips())
    }

    /// Whether a FunctionCall message may return undecided rows. Only the server's own immutable functions are known to read no
    /// table.
    pub(crate) async fn may_leak_by_call(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        call: &Message,
    ) -> Result<bool, End> {
        if !self.is_read_committed_now(link, txn).await? {
            return Ok(false);
        }
        let Some(oid) = call.body().first_chunk().map(|oid| u32::from_be_bytes(*oid).to_string()) else {
            return Ok(true);
        };
        match side_query(link, txn, Place::before_message(link), IS_IMMUTABLE, &[Param::text(&oid)], 1).await
        {
            Ok(rows) => Ok(rows.is_empty()),
            Err(Stop::End(end)) => Err(end),
            Err(Stop::Skipped | Stop::Refused(_) | Stop::Server(_)) => Ok(true),
        }
    }
}

/// A moment that certainly precedes the snapshot of a statement that is sent after `now`. A `Moment` is a point in the history of
/// the proxy's copy of the global locks.
///
/// That is usually `now`. But if the session may use REPEATABLE READ or SERIALIZABLE, an earlier message of its transaction may
/// have taken the snapshot, even the statement's own Parse. `txn.snapshot_mark` precedes that one.
pub(crate) fn earliest_snapshot(txn: &Transaction, now: Moment) -> Moment {
    if txn.reads.may_keep_snapshot() { now.min(txn.snapshot_mark) } else { now }
}

/// Whether each statement takes its own snapshot at this isolation level.
pub(crate) fn has_snapshot_per_statement(level: &str) -> bool {
    matches!(level, "read committed" | "read uncommitted")
}
