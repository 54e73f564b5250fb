//! An insert that `ON CONFLICT` has skipped relies on the existing row, so it waits until that row is decided.
//!
//! For example, an undecided branch has inserted key 7, and `INSERT … VALUES (7) ON CONFLICT DO NOTHING` skips its row. If the
//! branch is undone, neither row exists, although the client believes that one does.
//!
//! A *holder* is an undecided global transaction with a global lock on a row. The *proposed* rows are those that the INSERT tries
//! to store. A *mark* is a moment in the history of undecided branches. `DO NOTHING` takes no row lock, so the existing row may
//! be undone even before the check. The mark from before the statement shows whether a branch was undone since.
//!
//! The insert passes if one of three things holds, which the check tries in turn:
//!
//! 1. The table has no holder, and no undo since the statement began.
//! 2. Each proposed row has a conflicting row, and those have no holder.
//! 3. The holders of the table commit. `DO UPDATE` locks the rows that it skips, so only the holders of locked rows count.

use super::queries;
use crate::{
    catalog::{backend_of, entry_of},
    link::{Link, Stop},
    statement::{Execution, Param, Statement},
    transaction::{Transaction, may_be_plain, plain},
};
use atone_protocol::{Refusal, undecided::Scope};
use atone_proxy_branch::{ClientError, ErrorKind};
use atone_proxy_coordinator_client::view::Window;
use atone_proxy_coordinator_client::{CallError, view::Moment};
use atone_proxy_database::{Entry, Hold, Reach};
use atone_proxy_io::wire::postgres::{Row, text_at};
use atone_proxy_isolation::{
    lock_check::{CheckError, LockRequest},
    locks::lock_key,
    repeats::MAX_REPEATS,
    restricted::NoConstants,
    table_uses::TableUses,
    writer_wait::{Finding, MissError, RowLocks},
};
use atone_sql::{Unsupported, decode_hex};
use atone_undo_log::images::postgres::{ProposedRows, SkippingInsert};
use std::{collections::BTreeSet, time::Duration};

/// Returns the table's OID, whether it is plain (the client may read it, and it has no rules or policies), and `atone.lock_wait`.
const RESOLVE: &str = concat!(
    "SELECT c.oid, ",
    plain!(),
    ", pg_catalog.current_setting('atone.lock_wait', true) FROM pg_catalog.pg_class c \
     WHERE c.oid = pg_catalog.to_regclass($1)"
);

/// The mark for a statement that is being queued. It must be current: with an older one, an undo from before the statement could
/// fail it. A proxy that has just started has no current mark until it reaches the coordinator's leader, so this waits for that.
/// An insert into a table that is never locked or undone (`is_unprotected`) is not checked, and need not wait.
pub(crate) async fn mark(link: &mut Link, txn: &Transaction, statement: &Statement) -> Moment {
    if let Some([insert]) = statement.plan.skipping_inserts()
        && let Ok(Some(entry)) = entry_of(&link.resource, txn.targets.oid_of(&insert.table)).await
        && entry.is_unprotected(&link.resource.rules)
    {
        return link.resource.undecided.mark();
    }
    link.resource.undecided.await_mark().await
}

/// Checks a statement that reported `count` rows. `selected` is given if a query can read the proposed rows again, as for an
/// `INSERT … SELECT`. `mark` is from before the statement.
pub(crate) async fn check(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    selected: Option<&ProposedRows>,
    count: Option<u64>,
    mark: Moment,
) -> Result<(), Stop> {
    let statement = &execution.statement;
    let Some(inserts) = statement.plan.skipping_inserts() else {
        let what = Unsupported::new("ON CONFLICT in a statement that the proxy cannot read");
        return Err(ClientError::unsupported(&what).into());
    };

    // An insert that has stored all the rows that it lists after VALUES (`full_count`) has skipped none. The others go through
    // the three steps of the module's description.
    for insert in inserts.iter().filter(|insert| count.is_none() || insert.full_count != count) {
        let ResolvedTable { oid, is_readable } = resolve(link, txn, &insert.table).await?;
        let entry = entry_of(&link.resource, oid).await?;
        let Some(entry) = entry.filter(|entry| !entry.is_unprotected(&link.resource.rules)) else {
            continue;
        };
        let table = TableUses::whole(&Reach::only([entry.name.clone()].into()));
        let mut check = Check { link, txn, insert, entry: &entry, table };

        // Step 1.
        if check.table_state(mark).await? == TableState::Free {
            continue;
        }

        // `selected` reads the proposed rows again. If it reads the written table, it gives the same rows only if the insert has
        // stored none.
        let selects_same_rows = || count == Some(0) || !reads_its_table(statement);
        let selected = match selected {
            Some(rows) if inserts.len() == 1 && selects_same_rows() => Some(rows),
            _ => None,
        };

        // Step 2 needs a query for the conflicting rows. That needs the table's keys, a client that can read the table, and the
        // proposed rows, either from the statement's text or from `selected`.
        if let Some(keys) = entry.table_keys()
            && is_readable
            && statement.is_utf8()
            && let Some(rows) = insert.rows.as_ref().or(selected)
            && let Some(query) = insert.conflict_query(rows, &keys, statement.values())
            && check.by_row(&query.sql, &execution.params(&query.params), mark).await?
        {
            continue;
        }

        // Step 3.
        check.by_table(mark).await?;
    }
    Ok(())
}

/// Whether an INSERT may also read its own table.
fn reads_its_table(statement: &Statement) -> bool {
    let [written] = statement.tables() else { return true };
    let name = written.rsplit('.').next().unwrap_or(written).trim_matches('"');
    let is_written = |path: Vec<String>| path.last().is_some_and(|read| read.eq_ignore_ascii_case(name));
    statement.plan.conditions().is_none_or(|conditions| {
        conditions.uses().any(|place| place.is_only_read() && is_written(place.path()))
    })
}

/// What the name of an insert's table means in the session.
struct ResolvedTable {
    oid: Option<u32>,
    /// The client can read the table's rows, in UTF-8.
    is_readable: bool,
}

/// Resolves the name. The query also reads `atone.lock_wait`, so a session that has set that cannot use its cache.
async fn resolve(link: &mut Link, txn: &Transaction, name: &str) -> Result<ResolvedTable, Stop> {
    let is_known_plain = txn.targets.is_plain(name) == Some(true);
    if is_known_plain && !txn.targets.sets_lock_wait() {
        return Ok(ResolvedTable { oid: txn.targets.oid_of(name), is_readable: may_be_plain(link, name) });
    }
    let rows = queries::run(link, RESOLVE, &[Param::text(name)]).await?;
    link.settings.lock_wait_returned(&rows)?;
    let column = |at| text_at(rows.first()?, at);
    let oid = column(0).and_then(|oid| oid.parse().ok());
    let is_plain = column(1) == Some("t");
    Ok(ResolvedTable { oid, is_readable: is_plain && may_be_plain(link, name) })
}

#[derive(PartialEq)]
enum TableState {
    /// The table has no holder, and nothing was undone.
    Free,
    /// The table has holders, but nothing was undone.
    Held,
    /// Rows may have been undone since the mark. The value is the current mark, for the next round.
    Undone(Moment),
}

/// The check of one insert.
struct Check<'a> {
    link: &'a mut Link,
    txn: &'a mut Transaction,
    insert: &'a SkippingInsert,
    entry: &'a Entry,
    /// All rows of the insert's table.
    table: TableUses,
}

impl Check<'_> {
    /// Step 1: looks at the table's holders, and at its undos since the mark. It does not wait.
    async fn table_state(&mut self, since: Moment) -> Result<TableState, Stop> {
        let writers = self.writers_since(since).await;
        match self.txn.lock_check(self.link).await_writers(writers, Duration::ZERO).await {
            Ok(()) => Ok(TableState::Free),
            Err(MissError::Undone) => Ok(TableState::Undone(self.link.resource.undecided.mark())),
            Err(MissError::Lock(CheckError::Call(error)))
                if matches!(*error, CallError::Refused(Refusal::Conflict { .. })) =>
            {
                Ok(TableState::Held)
            }
            Err(MissError::Lock(error)) => Err(self.txn.retryable_lock_error(&error).into()),
        }
    }

    /// The transactions that have had undecided rows in the table since a mark.
    async fn writers_since(&mut self, since: Moment) -> Finding {
        let undecided = &self.link.resource.undecided;
        let xid = self.txn.binding.xid();
        // `Held` ends a wait as soon as a writer's rollback is decided. Its undo would fail the statement anyway.
        Finding::of_read(undecided, &self.table, &NoConstants, xid, Window::since(since), RowLocks::Held)
            .await
    }

    /// Step 2: reads the conflicting rows, and waits for their holders. Returns false if those rows cannot be found, or cannot be
    /// shown to have outlasted an undo.
    async fn by_row(&mut self, sql: &str, params: &[Param], mut mark: Moment) -> Result<bool, Stop> {
        // Each result row has the conflicting row and its version (`xmin`). `checked` has the rows that were found free in the
        // previous round.
        //
        // For example, the query finds row 7, and its key has no holder. But the table has had an undo since the mark, which may
        // have removed row 7 just after the query. So the query is repeated. If it finds the same version, the row has stayed.
        let mut checked: Option<BTreeSet<Row>> = None;
        for _ in 0..MAX_REPEATS {
            let rows: BTreeSet<Row> = queries::run(self.link, sql, params).await?.into_iter().collect();
            if let Some(checked) = checked {
                // A version is NULL if the snapshot may be too old to show a change.
                if rows.iter().any(|row| text_at(row, 1).is_none()) {
                    return Ok(false);
                }
                // These versions existed before and after a moment in which they had no holder.
                if checked == rows {
                    return Ok(true);
                }
            }

            // Wait for the holders of the rows.
            let Some(wanted) = self.keys(&rows).await? else { return Ok(false) };
            let wait = self.link.lock_wait();
            let free = self.txn.lock_check(self.link).await_free(wanted, wait).await;
            free.map_err(|error| self.txn.retryable_lock_error(&error))?;

            // `DO UPDATE` has locked these rows, so no undo can have changed them.
            if self.insert.locks {
                return Ok(true);
            }

            // Another round is needed only if the table has had an undo since the mark.
            let TableState::Undone(now) = self.table_state(mark).await? else { return Ok(true) };
            mark = now;
            checked = Some(rows);
        }
        Ok(false)
    }

    /// The lock keys of the conflicting rows. `None` if a proposed row has no conflicting row, or if one cannot be decoded.
    async fn keys(&self, rows: &BTreeSet<Row>) -> Result<Option<LockRequest>, Stop> {
        let records: Option<Vec<Vec<u8>>> = rows.iter().map(|row| decode_hex(text_at(row, 0)?)).collect();
        let (Some(records), Ok(table), Some(layout)) =
            (records, &self.entry.table, &self.entry.as_postgres().layout)
        else {
            return Ok(None);
        };

        // The lock key of a `citext` value has its case-folded form, which only the server can compute.
        let folds = backend_of(&self.link.resource)
            .folds(self.entry, &Vec::from_iter(records.iter().map(Vec::as_slice)))
            .await?;
        let mut wanted = LockRequest::default();
        for record in &records {
            let Some(row) = layout.decode(table, record, &folds) else { return Ok(None) };
            wanted.locks.shared.insert(lock_key(&self.entry.name, &row.key));
        }
        Ok(Some(wanted))
    }

    /// The holders whose rows this insert may have locked.
    ///
    /// The service account tries to lock each branch's rows. If it gets them all, this insert has locked none of them.
    async fn holders_of_locked_rows(&mut self) -> Finding {
        let resource = &self.link.resource;
        let all = Finding::of_holders(&resource.undecided, &self.table, self.txn.binding.xid()).await;
        let scope = Scope::Tables(vec![self.entry.name.clone()]);
        // List the table's undecided branches. One key of each is enough, because their images give all rows. After any failure
        // here, the check waits for every writer of the table.
        let Ok(listed) = resource.undecided.list(self.txn.binding.xid(), scope, 1).await else {
            return all;
        };
        let images = resource.undecided.images(&listed).await;
        let Ok(mut hold) = Hold::begin(&resource.backend).await else { return all };
        let mut holders = BTreeSet::new();
        for (branch, images) in listed.iter().zip(images) {
            let has_no_locked_row = match images.present_keys(self.entry) {
                Some(keys) => keys.is_empty() || hold.share(self.entry, &keys).await,
                None => false,
            };
            if !has_no_locked_row {
                holders.insert(branch.xid);
            }
        }
        hold.end().await;
        all.only_of(&holders)
    }

    /// Step 3: waits for the holders of the whole table, and fails if one is undone.
    async fn by_table(&mut self, since: Moment) -> Result<(), Stop> {
        let writers = if self.insert.locks {
            self.holders_of_locked_rows().await
        } else {
            self.writers_since(since).await
        };
        let wait = self.link.lock_wait();
        match self.txn.lock_check(self.link).await_writers(writers, wait).await {
            Ok(()) => return Ok(()),
            Err(MissError::Lock(error)) => return Err(self.txn.retryable_lock_error(&error).into()),
            Err(MissError::Undone) => {}
        }
        let message = format!(
            "the insert into {} may have been skipped because of a row that was undone meanwhile; retry the transaction",
            self.entry.name
        );
        Err(Stop::Refused(ClientError::new(ErrorKind::Retry, message)))
    }
}
