//! Follows whether the session uses `atone.isolation = 'read_committed'`.
//!
//! A session that never mentions the setting has no overhead. Otherwise its value is queried before each read, since SET LOCAL, a
//! rollback or RESET may change it.

use crate::{
    error,
    link::{End, Link, ReplyAction},
    round_trip::query_after_queue,
    statement::{ISOLATION, Statement, Subject},
    transaction::Transaction,
};
use atone_protocol::view::Moment;
use atone_proxy_io::{
    config::Isolation,
    wire::{
        postgres::{Message, startup::Startup},
        text::{mentions, mentions_atone},
    },
};
use atone_proxy_txn::ClientError;

/// Returns the isolation settings.
const READING: &str = "SELECT pg_catalog.current_setting('atone.isolation', true), \
    pg_catalog.current_setting('atone.lock_wait', true), pg_catalog.current_setting('transaction_isolation')";

/// Like [`READING`], where the default is `read_committed`.
const READING_WITH_DEFAULT: &str = "SELECT coalesce(nullif(pg_catalog.current_setting('atone.isolation', true), ''), 'read_committed'), \
    pg_catalog.current_setting('atone.lock_wait', true), pg_catalog.current_setting('transaction_isolation')";

/// The query for the isolation settings. Its first column is `read_committed` whenever reads must be checked.
pub(crate) fn settings_query(link: &Link) -> &'static str {
    if link.resource.rules.isolation == Isolation::ReadCommitted { READING_WITH_DEFAULT } else { READING }
}

/// A session's state for checked reads.
pub(crate) struct Reads {
    /// The session has mentioned the setting.
    enabled: bool,
    /// The moment before the transaction began.
    since: Moment,
    /// The last message that was inspected has ended a batch.
    between_batches: bool,
}

impl Reads {
    /// The state of a new session. `given`: it starts at `read_committed`.
    pub(crate) fn new(startup: &Startup, given: bool) -> Self {
        let names = |text: &str| text.to_ascii_lowercase().contains(ISOLATION);
        let enabled = given || startup.parameters.iter().any(|(name, value)| names(name) || names(value));
        Self { enabled, since: Moment::default(), between_batches: true }
    }

    /// Whether the session may use `read_committed`.
    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled
    }

    pub(crate) fn is_between_batches(&self) -> bool {
        self.between_batches
    }

    /// The moment before the transaction began.
    pub(crate) fn since(&self) -> Moment {
        self.since
    }

    /// The moment before a statement's snapshot, given the one from before the statement.
    pub(crate) fn mark_of_snapshot(&self, since: Moment, snapshot_per_statement: bool) -> Moment {
        if snapshot_per_statement { since } else { since.min(self.since) }
    }

    /// Follows the `atone` settings in a message, and remembers the moment before a transaction begins.
    pub(crate) async fn inspect(
        &mut self,
        link: &mut Link,
        txn: &Transaction,
        message: &Message,
        about: &Subject,
    ) -> Result<(), ClientError> {
        let tag = message.tag;
        let statements = about.new_statements();
        // The name of the setting may be a literal or a parameter.
        let mentions_isolation = || mentions(message.body(), b"isolation");
        if about.carried().is_some_and(|carried| carried.names_atone) {
            self.enabled |= mentions_isolation();
            let inserts_undo_row = statements.iter().any(|statement| statement.plan.traits.inserts_undo_row);
            let lock_wait = statements.first().and_then(|first| first.plan.session.lock_wait.as_ref());
            // Where writes are captured, the counters reveal one to the undo table.
            if !link.block.has_failed() && !txn.captures(link) && inserts_undo_row {
                return Err(error::undo_table());
            } else if let Some(wait) = lock_wait.filter(|_| !link.block.has_failed()) {
                link.settings.lock_wait = *wait.as_ref().map_err(|why| ClientError::invalid_value(why))?;
            }
        }
        self.enabled |= tag == b'B' && mentions_atone(message.body()) && mentions_isolation();
        let begins = std::mem::replace(&mut self.between_batches, matches!(tag, b'S' | b'Q' | b'F'));
        let is_idle = link.block.is_idle()
            && !link.block.is_explicit()
            && !link.batch.has_executed()
            && link.pipeline.is_empty();
        if self.enabled && begins && is_idle {
            self.since = link.resource.undecided.await_mark().await;
        }
        Ok(())
    }

    /// Queries whether the session uses `read_committed` now.
    pub(crate) async fn are_isolated(&self, link: &mut Link, txn: &mut Transaction) -> Result<bool, End> {
        if !self.enabled || link.block.has_failed() || link.skips() {
            return Ok(false);
        }
        let held = query_after_queue(link, txn, settings_query(link), ReplyAction::Gate).await?;
        Ok(!held.passed && !link.skips())
    }

    /// Whether a local locking read needs no check beyond that of its locked rows. Under `read_committed` it must return no others.
    pub(crate) async fn allow_row_check(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        statement: &Statement,
    ) -> Result<bool, End> {
        let reads_more =
            self.enabled && statement.gives_rows() && statement.plan.traits.reads_unlocked_tables;
        Ok(!(reads_more && self.are_isolated(link, txn).await?))
    }
}

/// Whether each statement takes its own snapshot at this isolation level.
pub(crate) fn has_snapshot_per_statement(level: &str) -> bool {
    matches!(level, "read committed" | "read uncommitted")
}
