//! The rewritten statement, and the messages that run it in place of the client's.
//!
//! The proxy adds columns to a write's `RETURNING`, or to a locking read's select list. In a global transaction they hold each whole
//! row, and outside one only its keys. The link takes them out of the result again, so the client never sees them.
//!
//! PostgreSQL 18 also returns the old values, unless the client has its own `RETURNING`, whose error positions would shift.
//!
//! The *row counters* are the server's counts of changed rows for each table (`transaction::counters`). They reveal changes that
//! the statement does not return, such as those of triggers. They are costly, so the proxy skips them if it can *predict* a table
//! without such code, from the session's earlier use of its name. The prediction is confirmed afterwards (`results::prediction`),
//! by a *stamp* in the returned rows or by a small query behind the statement, the *probe*. The stamp changes when the server
//! analyses the prepared statement again, as it does after DDL.
//!
//! `Rewritten::prepare` chooses the form of the statement, and `queue` adds its messages to the pipeline. A `ReplyAction` says
//! what becomes of each reply, so that the client sees only those that its own messages would have had. The client's Bind may
//! have been *withheld* from the server (`super::planning`). The Bind of the rewritten statement then answers in its place.

use super::planning::is_reusable;
use crate::{
    catalog::{backend_of, entry_of, may_defer},
    error,
    link::{
        ADDED_COLUMNS, Delivery, Form, Link, OwnPortal, Prepared, ReplyAction, Rewind, is_own_name, own_name,
    },
    planted,
    reserve::enlist_targets,
    results::{only_locks, predicted_table, queue_confirmation},
    round_trip::begin_counting_in,
    statement::{Execution, QUERY, Statement},
    transaction::{CountedTables, Running, Transaction},
};
use atone_proxy_branch::{ClientError, resource::Resource};
use atone_proxy_database::{Entry, KnockOn, Version};
use atone_sql::postgres::{Class, Rewrite, Verb};
use atone_undo_log::images::postgres::Columns;
use std::sync::Arc;

/// The most keys kept of the local writes in one round trip. With more rows the whole table is checked.
const LOCAL_ROWS: usize = 10_000;

/// One execution of a write or locking read, with the proxy's extra columns.
pub(crate) struct Rewritten<'a> {
    pub execution: &'a Execution,
    rewrite: Arc<Rewrite>,
    lifetime: Lifetime,
    /// Outside a global transaction: the definition of each of its tables, for which only keys are returned. `None` for a table
    /// that returns whole rows.
    entries: Vec<Option<Arc<Entry>>>,
    /// The row limit that applies, or 0 for all rows.
    limit: usize,
    kind: Kind,
    /// The statement's predicted table in a global transaction.
    predicted: Option<Arc<Entry>>,
    /// The tables whose row counters must reveal what it writes besides the rows that it returns. `None`: it writes nothing else.
    counted: Option<CountedTables>,
}

/// The two kinds of statement that are rewritten.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Write,
    /// It locks rows of this many tables, each of which adds its own columns.
    LockingRead {
        tables: usize,
    },
}

impl Kind {
    /// The number of tables that a locking read locks. A write has none.
    fn read_tables(self) -> usize {
        match self {
            Self::Write => 0,
            Self::LockingRead { tables } => tables,
        }
    }
}

/// How long the rewritten statement stays prepared on the server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    /// Until the next statement of a simple Query.
    Query,
    /// The statement is closed after this execution.
    Execution,
    /// As long as the client's named statement.
    Named,
    /// The statement serves all statements with the same text, while its table has this version.
    Reused(Version),
}

impl<'a> Rewritten<'a> {
    /// Chooses among the forms that the statement's plan offers, and prepares the link for its rows.
    pub(crate) async fn prepare(
        link: &mut Link,
        txn: &Transaction,
        execution: &'a Execution,
    ) -> Result<Self, ClientError> {
        if let Some(why) = link.block.abort_reason() {
            return Err(why.clone());
        }
        let (kind, limit) = match execution.statement.class() {
            Class::Locking(Some(locking)) => {
                (Kind::LockingRead { tables: locking.tables.len() }, execution.limit)
            }
            // A write without RETURNING ignores the row limit.
            Class::Write(write) => (Kind::Write, if write.returning { execution.limit } else { 0 }),
            _ => return Err(no_rows_to_capture()),
        };

        // Outside a global transaction, the link keeps only so many of the returned keys. `None` sets no such limit.
        let max_rows = match kind {
            Kind::Write => link.resource.max_rows.min(LOCAL_ROWS),
            Kind::LockingRead { .. } => link.resource.max_rows,
        };
        link.pipeline.max_captured = txn.checks_local_writes(link).then_some(max_rows);

        if txn.binding.is_bound() {
            Self::with_images(link, txn, execution, kind, limit).await
        } else {
            Self::with_keys(link, txn, execution, kind, limit).await
        }
    }

    /// The form for a statement outside a global transaction, which returns only the keys of its rows.
    async fn with_keys(
        link: &mut Link,
        txn: &Transaction,
        execution: &'a Execution,
        kind: Kind,
        limit: usize,
    ) -> Result<Self, ClientError> {
        let statement = &execution.statement;
        let mut entries = Vec::with_capacity(statement.tables().len());
        for name in statement.tables() {
            // Without a catalog entry, the statement returns whole rows in place of their keys.
            let entry = entry_of(&link.resource, txn.targets.oid_of(name)).await.ok().flatten();

            // The keys may include index expressions, which the client's role would evaluate in the added columns. Unless every
            // role is allowed to do that, the statement returns whole rows here too.
            entries.push(entry.filter(|entry| entry.as_postgres().index_values.for_all()));
        }

        // This does nothing in an ordinary build. It is a bug that tests can plant on purpose.
        if kind == Kind::Write {
            planted::check_early(link, txn, &entries).await?;
        }
        let rewrite =
            link.plans.on_tables(&statement.plan, &entries).key_rewrite(returns_old_rows(link)).cloned();
        let rewrite = rewrite.ok_or_else(no_rows_to_capture)?;
        let counted = counted_for_local(&link.resource, txn, statement, &entries).await;
        let lifetime = lifetime_of(execution, None);
        Ok(Self { execution, rewrite, lifetime, entries, limit, kind, predicted: None, counted })
    }

    /// The form for a statement in a global transaction, which returns whole rows as images.
    async fn with_images(
        link: &mut Link,
        txn: &Transaction,
        execution: &'a Execution,
        kind: Kind,
        limit: usize,
    ) -> Result<Self, ClientError> {
        let statement = &execution.statement;
        if !link.uses_utf8() {
            return Err(error::unprotected("a session whose client_encoding is not UTF8"));
        }

        // From its first global write on, the link remembers the values that settings had while the transaction's writes ran.
        if kind == Kind::Write {
            link.settings.global_write_queued();
        }
        enlist_targets(&link.resource, &txn.targets, statement).await;

        // If its table is known to have no triggers or other code, the returned rows are all that it changes.
        let predicted = predicted_table(link, txn, statement).await;
        let writes_nothing_else = match kind {
            Kind::Write => predicted.is_some(),
            Kind::LockingRead { .. } => only_locks(link, txn, statement).await,
        };
        let counted = if writes_nothing_else { None } else { Some(CountedTables::All) };

        // A statement that stays prepared returns a stamp, which shows whether the server has analysed it again since.
        let lifetime = lifetime_of(execution, predicted.as_deref());
        let stamp = matches!(lifetime, Lifetime::Named | Lifetime::Reused(_));
        let columns = Columns { old_rows: returns_old_rows(link), stamp };
        let rewrite = statement.plan.rewrite(columns).cloned().ok_or_else(no_rows_to_capture)?;
        Ok(Self { execution, rewrite, lifetime, entries: Vec::new(), limit, kind, predicted, counted })
    }

    /// Queues its messages. `rewind` is the way to take the statement back, and may put a savepoint before them. `rerun` says
    /// that a locking read will run again if it meets a global lock, or gives the reason why it cannot. It is stored in
    /// [`Running`].
    pub(crate) fn queue(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        rewind: Option<Rewind>,
        rerun: Result<(), &'static str>,
    ) {
        let Self { execution, limit, kind, .. } = *self;
        let statement = &execution.statement;

        // The baseline of the row counters comes first. They cost more than most writes, so many statements do without.
        if let Some(tables) = &self.counted {
            begin_counting_in(link, txn, tables);
        }

        // `calls()` says that the statement may call functions that write.
        if kind != Kind::Write && statement.calls() {
            // Only the counters reveal what its functions write.
            txn.writes.counters.rely();
        }
        if let Some(rewind) = rewind {
            rewind.mark(&mut link.pipeline);
        }

        // Parse, bind and execute it. `write` is the index that the statement gets in `running` below, by which its rows find it.
        let prepared = self.parse(link);
        let portal = self.bind(link, &prepared.name);
        let capture =
            ReplyAction::Capture { write: txn.writes.running.len(), limit, reads: kind.read_tables() };
        if execution.is_simple() {
            link.pipeline.describe(&portal, capture);
        }

        let suspends = self.may_suspend();
        link.pipeline.execute(&portal, if suspends { limit } else { 0 }, capture);

        // Close what is no longer needed.
        if suspends {
            link.portals
                .suspended(&execution.bind.portal, OwnPortal { name: portal, entries: self.entries.clone() });
        } else if !execution.is_simple() {
            link.pipeline.close(b'P', &portal);
        }
        if self.lifetime == Lifetime::Execution {
            link.pipeline.close(b'S', &prepared.name);
        }

        // Queue the confirmation of its predicted table, and remember the statement until its reply arrives.
        let is_reused = !prepared.is_new && matches!(self.lifetime, Lifetime::Reused(_));
        let confirmation = self.predicted.as_ref().and_then(|predicted| {
            // Only a statement that was prepared earlier returns a stamp that tells anything.
            let stamp_suffices = !prepared.is_new && self.can_confirm_without_probe(link, is_reused);
            queue_confirmation(link, txn, &statement.tables()[0], predicted, stamp_suffices)
        });
        let entries = self.entries.clone();
        txn.writes.running.push(Running {
            execution: execution.clone(),
            entries,
            confirmation,
            is_reused,
            rerun,
        });
    }

    /// Whether the server gets the client's row limit, and so may leave the portal open. Otherwise the statement runs to its end,
    /// and the proxy keeps the rows beyond the limit.
    fn may_suspend(&self) -> bool {
        match self.execution.statement.class() {
            // SKIP LOCKED may have to be repeated, which is possible only for the whole result or for its first row.
            Class::Locking(Some(locking)) if locking.skips => self.limit == 1,
            // A read must lock only the rows that the client has asked for.
            Class::Locking(Some(_)) => self.limit > 0,
            // The server runs a write to its end anyway.
            _ => false,
        }
    }

    /// Whether the statement can do without a probe behind it, although it might return no row, and so no stamp. `is_reused` says
    /// that it was prepared for an earlier statement with the same text.
    fn can_confirm_without_probe(&self, link: &Link, is_reused: bool) -> bool {
        let execution = self.execution;
        match execution.statement.class() {
            // If the write is the last of its batch, a probe can still follow once it has returned no row. Otherwise the next
            // statement may change what the name means, so the write must be sure to return a row.
            Class::Write(write) => {
                let skips_no_row = !execution.statement.plan.may_skip_inserts();
                let always_returns_row = write.verb == Verb::Insert && write.values && skips_no_row;
                link.batch.sync_follows() || always_returns_row
            }
            // A locking read without rows needs no confirmation, unless the server has inferred the types of its parameters from
            // an older definition of the table. The type 0 means that the client has declared none.
            _ => !is_reused || (0..execution.bind.values.len()).all(|at| execution.declared_type(at) != 0),
        }
    }

    /// Queues its Parse, unless it is prepared already.
    fn parse(&self, link: &mut Link) -> Prepared {
        let Execution { statement, bind, .. } = self.execution;
        link.drop_outdated_statements();
        let own = &mut link.statements.own;
        let prepared = match self.lifetime {
            Lifetime::Query => return self.parse_query(link),
            Lifetime::Execution => Prepared { name: own_name().into(), is_new: true },
            Lifetime::Named => own.rewritten(&bind.statement, &self.rewrite),
            Lifetime::Reused(version) => own.reused(statement, Form::Rewritten(version)),
        };
        link.close_stale_statements();

        // The client's Parse may have been withheld too. A Describe of the reused statement can answer it. Otherwise it is sent
        // now.
        match self.lifetime {
            Lifetime::Reused(_) if !prepared.is_new => {
                link.describe_in_place_of_parse(&prepared.name, &self.rewrite)
            }
            Lifetime::Query | Lifetime::Execution | Lifetime::Named | Lifetime::Reused(_) => {
                link.send_awaited_parse()
            }
        }
        if prepared.is_new {
            // A reused statement leaves out the comments around the text, and with them the tag.
            let sql = match self.lifetime {
                Lifetime::Reused(_) => self.rewrite.apply_to_body(statement.values()),
                Lifetime::Query | Lifetime::Execution | Lifetime::Named => {
                    self.rewrite.apply(statement.values())
                }
            };
            // The client's own Parse has produced the notices.
            link.pipeline.parse(
                &prepared.name,
                sql.as_bytes(),
                &statement.types,
                ReplyAction::DropUnlessError,
            );
        }
        prepared
    }

    /// Like [`Self::parse`], for a statement of a simple Query. The client gets the diagnostics.
    fn parse_query(&self, link: &mut Link) -> Prepared {
        let statement = &self.execution.statement;
        let sql = self.rewrite.apply(statement.values());
        if self.kind == Kind::Write {
            link.pipeline.parse_query(sql.as_bytes());
        } else {
            // The extra columns of a read shift error positions, so its original text is parsed first.
            link.pipeline.parse_query(statement.text.as_bytes());
            link.pipeline.close(b'S', QUERY);
            link.pipeline.parse(QUERY, sql.as_bytes(), &[], ReplyAction::DropUnlessError);
        }
        Prepared { name: QUERY.into(), is_new: true }
    }

    /// Queues its Bind, with the client's parameters. Returns the name of the portal. That is the unnamed one if the client's
    /// Bind was withheld, or in a simple Query. Otherwise the client's portal exists too, so the proxy's gets a name of its own.
    fn bind(&self, link: &mut Link, statement: &str) -> String {
        let delivery = link.portals.take_delivery(&self.execution.bind.portal);
        let (portal, action) = match delivery {
            Delivery::Withheld { .. } => (String::new(), ReplyAction::Pass),
            _ if self.execution.is_simple() => (String::new(), ReplyAction::DropExceptDiagnostics),
            // The client's own Bind has produced the planner's notices.
            Delivery::Sent | Delivery::Answered => (own_name(), ReplyAction::DropUnlessError),
        };
        let added_columns = ADDED_COLUMNS * self.kind.read_tables().max(1);
        link.pipeline.bind_as(&portal, statement, &self.execution.bind, added_columns, action);
        if delivery == (Delivery::Withheld { described: true }) {
            link.pipeline
                .describe(&portal, ReplyAction::DescribeRewritten { reads: self.kind.read_tables() });
        }
        portal
    }
}

/// Whether the server has `RETURNING OLD`.
fn returns_old_rows(link: &Link) -> bool {
    link.settings.major() >= 18
}

fn no_rows_to_capture() -> ClientError {
    ClientError::internal("the statement has no rows to capture")
}

/// How long to keep the rewritten statement prepared. `predicted` is its table, if that is known.
fn lifetime_of(execution: &Execution, predicted: Option<&Entry>) -> Lifetime {
    let name = &execution.bind.statement;
    if execution.is_simple() {
        return Lifetime::Query;
    }

    // A *one-off* statement is not likely to be executed again: it is unnamed, has a tag in its text, or is shared. A shared
    // statement serves several of the client's statements that differ only in their tags (`link::shared`). It has one of the
    // proxy's names, and is closed with the last of them. The rewritten form of a one-off is kept by its text instead.
    let is_one_off = name.is_empty() || is_own_name(name) || !execution.statement.carried().tags.is_empty();
    match predicted {
        Some(table) if is_one_off && is_reusable(execution, table) => {
            Lifetime::Reused(table.confirmed.version())
        }
        Some(_) | None if name.is_empty() => Lifetime::Execution,
        Some(_) | None => Lifetime::Named,
    }
}

/// The tables in which a local statement may change rows that it does not return. `entries` are those of its own tables.
async fn counted_for_local(
    resource: &Resource,
    txn: &Transaction,
    statement: &Statement,
    entries: &[Option<Arc<Entry>>],
) -> Option<CountedTables> {
    if statement.calls() {
        return Some(CountedTables::All);
    }
    if !matches!(statement.class(), Class::Write(_)) {
        return None;
    }
    let [Some(entry)] = entries else { return Some(CountedTables::All) };
    let Some(layout) = &entry.as_postgres().layout else { return Some(CountedTables::All) };

    // The knock-on is the set of tables that the table's triggers and cascades can write. A `self_contained` table has no
    // triggers, cascades or user functions.
    let knock_on = if entry.as_postgres().self_contained {
        KnockOn::Nothing
    } else if txn.targets.has_ddl() {
        // The service account cannot see this transaction's triggers yet.
        KnockOn::Anything
    } else {
        // If the catalog cannot be read, counting all tables is always right.
        backend_of(resource).knock_on(layout.oid).await.unwrap_or(KnockOn::Anything)
    };
    match knock_on {
        KnockOn::Nothing => {
            // The write changes no other rows, but its table is still counted in two cases:
            // * The session has set `atone.lock_wait`. The proxy must read that setting, and the queries for the counters do so.
            // * The table may have deferred triggers. Their notices must precede the command tag, so the proxy must fire them
            //   before the commit. It does that only in a counted transaction.
            let is_counted = txn.targets.sets_lock_wait()
                || (!entry.as_postgres().self_contained && may_defer(resource).await);
            is_counted.then(|| CountedTables::Some([layout.oid].into()))
        }
        KnockOn::Tables(oids) => Some(CountedTables::Some(oids.as_ref().clone())),
        KnockOn::Anything => Some(CountedTables::All),
    }
}
