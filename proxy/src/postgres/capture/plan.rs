//! The rewritten statement, and the messages that run it in place of the client's.

use super::planning::reusable;
use crate::postgres::{
    catalog::entry_of,
    link::{ADDED_COLUMNS, Delivery, Link, OwnKey, OwnPortal, ReplyAction, Rewind, is_own_name, own_name},
    planted,
    reserve::enlist_targets,
    results::{key_parts, only_locks, queue_target, uncounted_target},
    round_trip::begin_counting,
    statement::{Execution, QUERY},
    transaction::{Running, Transaction},
};
use crate::{backend::Entry, txn::ClientError, wire::postgres::Bind};
use atone_undo_log::postgres::Class;
use std::sync::Arc;

/// The most keys kept of the local writes in one round trip. With more rows the whole table is checked.
const LOCAL_ROWS: usize = 10_000;

/// A write or locking read with the proxy's extra columns.
pub struct Plan<'a> {
    pub execution: &'a Execution,
    sql: String,
    /// The tables for which only keys are returned.
    entries: Vec<Option<Arc<Entry>>>,
    /// The row limit that applies, or 0 for all rows.
    limit: usize,
    /// The number of tables of a locking read, or 0 for a write.
    reads: usize,
    /// Its predicted table, if it is expected to need no row counters.
    target: Option<Arc<Entry>>,
    /// It is a locking read that needs none.
    only_locks: bool,
    delivery: Delivery,
}

impl<'a> Plan<'a> {
    pub async fn new(
        link: &mut Link,
        txn: &Transaction,
        execution: &'a Execution,
    ) -> Result<Self, ClientError> {
        let (statement, mut entries) = (&execution.statement, Vec::new());
        if let Some(why) = link.block.abort_reason() {
            return Err(why.clone());
        } else if !txn.binding.is_bound() {
            for name in statement.tables() {
                let entry = entry_of(&link.resource, txn.targets.number(name)).await.ok().flatten();
                entries.push(entry.filter(|entry| entry.postgres.index_values.for_all()));
            }
        } else if link.uses_utf8() {
            enlist_targets(&link.resource, &txn.targets, statement).await;
        } else {
            return Err(ClientError::unprotected("a session whose client_encoding is not UTF8"));
        }
        let is_write = matches!(statement.class(), Class::Write(_));
        let keys: Vec<_> = entries.iter().map(|entry| Some(key_parts(entry.as_deref()?, is_write))).collect();
        let (sql, limit, reads) = match statement.class() {
            Class::Locking(Some(locking)) => {
                (locking.with_rows(&statement.text, &keys), execution.limit, locking.tables.len())
            }
            Class::Write(write) => {
                planted::check_early(link, txn, &entries).await?;
                let (returns_old, keys) =
                    (link.settings.major() >= 18, keys.first().and_then(Option::as_ref));
                // A write without RETURNING ignores the row limit.
                (
                    write.with_returning(&statement.text, returns_old, keys),
                    if write.returning { execution.limit } else { 0 },
                    0,
                )
            }
            _ => return Err(ClientError::internal("the statement has no rows to capture")),
        };
        let kept = if is_write { link.resource.max_rows.min(LOCAL_ROWS) } else { link.resource.max_rows };
        link.pipeline.max_captured = txn.checks_local_writes(link).then_some(kept);
        let target = uncounted_target(&link.resource, txn, statement).await;
        let only_locks = only_locks(&link.resource, txn, statement).await;
        let delivery = link.portals.take_delivery(&execution.bind.portal);
        Ok(Self { execution, sql, entries, limit, reads, target, only_locks, delivery })
    }

    /// Queues its messages, after the savepoint of `rewind` if there is one. `rerun` is stored in [`Running`].
    pub fn queue(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        rewind: Option<Rewind>,
        rerun: Result<(), &'static str>,
    ) {
        let Self { execution, limit, reads, .. } = *self;
        let (statement, is_simple) = (&execution.statement, execution.is_simple());
        self.count(link, txn);
        rewind.inspect(|rewind| rewind.mark(&mut link.pipeline));
        let (name, stays_prepared) = self.parse(link);
        let portal = self.bind(link, &name);
        let capture = ReplyAction::Capture { write: txn.writes.running.len(), limit, reads };
        if is_simple {
            link.pipeline.describe(&portal, capture);
        }
        // A write runs to completion, and a read locks only the rows requested. SKIP LOCKED can be repeated only for the whole result
        // or its first row.
        let suspends = matches!(statement.class(), Class::Locking(Some(locking)) if limit == 1 || limit > 1 && !locking.skips);
        link.pipeline.execute(&portal, if suspends { limit } else { 0 }, capture);
        if suspends {
            link.portals
                .suspended(&execution.bind.portal, OwnPortal { name: portal, entries: self.entries.clone() });
        } else if !is_simple {
            link.pipeline.close(b'P', &portal);
        }
        if !stays_prepared {
            link.pipeline.close(b'S', &name);
        }
        let uncounted =
            self.target.as_ref().map(|target| queue_target(link, &txn.writes, statement.tables()[0], target));
        let entries = self.entries.clone();
        txn.writes.running.push(Running { execution: execution.clone(), entries, uncounted, rerun });
    }

    /// Queues the baseline of the row counters, unless the statement definitely changes only the rows that it returns. The counters
    /// cost more than most writes.
    fn count(&self, link: &mut Link, txn: &mut Transaction) {
        let calls = self.execution.statement.calls();
        let is_contained = matches!(&self.entries[..], [Some(entry)] if entry.postgres.self_contained && entry.postgres.layout.is_some());
        let is_counted = match txn.binding.is_bound() {
            true => self.target.is_none() && !self.only_locks,
            false => calls || self.reads == 0 && (!is_contained || txn.targets.sets_lock_wait()),
        };
        if is_counted {
            begin_counting(link, txn);
        }
        if calls && self.reads > 0 {
            // Only the counters reveal what its functions write.
            txn.writes.counters.rely();
        }
    }

    /// Queues its Parse, unless it is prepared already. Returns its name, and whether it stays prepared.
    fn parse(&self, link: &mut Link) -> (String, bool) {
        let Execution { statement, bind, .. } = self.execution;
        if self.execution.is_simple() {
            // The extra columns of a read shift error positions, so its original text is parsed first.
            link.pipeline.parse_query(if self.reads > 0 { &statement.text } else { &self.sql }.as_bytes());
            if self.reads > 0 {
                link.pipeline.close(b'S', QUERY);
                link.pipeline.parse(QUERY, self.sql.as_bytes(), &[], ReplyAction::DropUnlessError);
            }
            return (QUERY.to_owned(), true);
        }
        // A shared statement, which has one of the proxy's names, is closed with its last handle.
        let is_one_off =
            bind.statement.is_empty() || is_own_name(&bind.statement) || !statement.carried().tags.is_empty();
        let reused = self
            .target
            .as_ref()
            .filter(|_| is_one_off)
            .and_then(|table| reusable(&self.sql, statement, bind, table));
        // The rewritten form of a named statement stays prepared too.
        let named =
            || (!bind.statement.is_empty()).then(|| (OwnKey::Named(bind.statement.clone()), &*self.sql));
        let (key, sql) = reused.or_else(named).unzip();
        let (sql, stays_prepared) = (sql.unwrap_or(&self.sql), key.is_some());
        let (name, is_new) =
            key.map_or_else(|| (own_name(), true), |key| link.statements.own.prepare(key, sql));
        link.close_stale_statements();
        if is_new {
            // The client's own Parse has produced the notices.
            link.pipeline.parse(&name, sql.as_bytes(), &statement.types, ReplyAction::DropUnlessError);
        }
        (name, stays_prepared)
    }

    /// Queues its Bind, with the client's parameters. Returns the name of the portal.
    fn bind(&self, link: &mut Link, statement: &str) -> String {
        let (portal, action) = match self.delivery {
            Delivery::Withheld { .. } => (String::new(), ReplyAction::Pass),
            _ if self.execution.is_simple() => (String::new(), ReplyAction::DropExceptDiagnostics),
            // The client's own Bind has produced the planner's notices.
            Delivery::Sent | Delivery::Answered => (own_name(), ReplyAction::DropUnlessError),
        };
        let mut bind = Bind {
            portal: portal.clone().into(),
            statement: statement.into(),
            ..Bind::clone(&self.execution.bind)
        };
        if bind.results.len() > 1 {
            // The client gave one format per column. The extra columns are text, which is the same in both formats.
            bind.results.extend(vec![0; ADDED_COLUMNS * self.reads.max(1)]);
        }
        link.pipeline.bind(&bind, action);
        if self.delivery == (Delivery::Withheld { described: true }) {
            link.pipeline.describe(&portal, ReplyAction::DescribeWrite);
        }
        portal
    }
}
