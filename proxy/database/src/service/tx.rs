//! A transaction of the service account, with the operations that phase two needs. The logic is in
//! `atone-proxy-phase-two`.
//!
//! A *step* is one reverse statement of an undo. A *guard row* takes the place of a missing undo record, so that its branch can
//! no longer commit. A *hold* is a short row lock that makes a SKIP LOCKED read skip a globally locked row (`crate::hold`).
//!
//! An `Entry` is the description of a table, and a `Reference` is another table's foreign key to it. A *batched* undo sends all
//! its steps together, with `lock_rows` and `take_all`. A *stepwise* one sends them one by one, with `entry`, `rows` and `take`.
//! A step is *quiet* if it runs without foreign key checks, and on PostgreSQL without triggers.
//!
//! A `Backend` is the service account's access to one database. Its methods at the end of this file begin such a transaction, and
//! maintain the undo table. In both types, `side` is the dialect's implementation.

use super::{Backend, Side};
use crate::{
    BackendError, Entry, Reference, TIME_ZONE,
    batched_rows::{KeyedRows, Locked, Needed, Taken},
    mysql,
    own_tables::{Stored, Writability},
    postgres,
};
use atone_protocol::{BranchId, Xid, dyn_future};
use atone_proxy_io::metrics::database::UndoTableStats;
use atone_sql::table::{Captured, ColumnKind, Datum, Row, Table};
use atone_undo_log::{
    record::Environment,
    reverse::{Statement, Step},
};
use std::{collections::HashMap, sync::Arc};

/// An open transaction on the primary. Dropping it rolls back. It runs at READ COMMITTED, except that a read-only one on MySQL
/// has a consistent snapshot at REPEATABLE READ.
pub struct Tx {
    primary: Arc<str>,
    side: Open,
}

enum Open {
    MySql(mysql::Tx),
    Postgres(Box<postgres::Tx>),
}

/// Dispatches on the dialect.
macro_rules! on {
    ($side:expr, $tx:ident => $what:expr) => {
        match $side {
            Open::MySql($tx) => $what,
            Open::Postgres($tx) => $what,
        }
    };
}

impl Tx {
    /// The identity of its server.
    pub fn primary(&self) -> &Arc<str> {
        &self.primary
    }

    /// The server's id of this session, for [`Backend::end_blockers`].
    pub fn session(&self) -> u64 {
        on!(&self.side, tx => tx.session())
    }

    /// Inserts a guard row unless the branch has a row, locks the row and returns its status: `GUARD`, `NORMAL` or `UNDONE`.
    /// `None` if no row is found after the insert. Waits for the outcome of an uncommitted row.
    pub async fn place_guard(&mut self, xid: Xid, branch: BranchId) -> Result<Option<String>, BackendError> {
        on!(&mut self.side, tx => tx.place_guard(xid, branch).await)
    }

    /// Locks the tables, and checks that their cached entries are still right. It also locks and reads the rows, if `needed` says
    /// that the steps depend on their values, or if that costs no further round trip. The result says which it has done, or that
    /// a table does not match its entry.
    pub async fn lock_rows(
        &mut self,
        wanted: &[KeyedRows<'_>],
        needed: Needed,
    ) -> Result<Locked, BackendError> {
        match &mut self.side {
            Open::MySql(tx) => Ok(tx.lock_rows(wanted).await?.map_or(Locked::Mismatch, Locked::Rows)),
            Open::Postgres(tx) => tx.lock_rows(wanted, needed).await,
        }
    }

    /// Runs the steps, marks the branch undone and reads the `wanted` rows again, in one round trip. If `lock_rows` has not read
    /// the rows, the result also has them as they were before the steps.
    pub async fn take_all(
        &mut self,
        steps: &[Statement<'_>],
        branch: (Xid, BranchId),
        wanted: &[KeyedRows<'_>],
    ) -> Result<Taken, BackendError> {
        match &mut self.side {
            Open::MySql(tx) => Ok(Taken { before: None, after: tx.take_all(steps, branch, wanted).await? }),
            Open::Postgres(tx) => tx.take_all(steps, branch, wanted).await,
        }
    }

    /// The uncompressed size in bytes of the record that `place_guard` has found. A large record is stored in several rows, its
    /// *parts*. The result is then `None`, because those are still unread.
    pub fn record_size(&self) -> Option<usize> {
        on!(&self.side, tx => crate::signature::claimed_size(tx.record.as_deref()?))
    }

    /// Locks the parts of the undo record and returns them in order, each with the expected part count.
    pub async fn parts(&mut self, xid: Xid, branch: BranchId) -> Result<Vec<(u16, Vec<u8>)>, BackendError> {
        on!(&mut self.side, tx => tx.parts(xid, branch).await)
    }

    /// Reads the undo record's status and its parts, without locking.
    #[dyn_future]
    pub async fn read_record(&mut self, xid: Xid, branch: BranchId) -> Result<Option<Stored>, BackendError> {
        on!(&mut self.side, tx => tx.read_record(xid, branch).await)
    }

    /// Formats values for an operator.
    pub async fn display_values(
        &mut self,
        values: &[(&ColumnKind, &[u8])],
    ) -> Result<Vec<String>, BackendError> {
        on!(&mut self.side, tx => tx.display_values(values).await)
    }

    /// Deletes the record except for its first row, which marks the branch as undone.
    pub async fn mark_undone(&mut self, xid: Xid, branch: BranchId) -> Result<(), BackendError> {
        on!(&mut self.side, tx => tx.mark_undone(xid, branch).await)
    }

    /// Runs a statement on the proxy's own tables.
    pub(super) async fn run(&mut self, sql: &str) -> Result<(), BackendError> {
        on!(&mut self.side, tx => tx.run(sql).await)
    }

    /// The table's current entry. None if it does not exist.
    pub async fn entry(&mut self, schema: &str, table: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        on!(&mut self.side, tx => tx.entry(schema, table).await)
    }

    /// Reads rows by key, in any order, and locks them unless the transaction is read-only. Missing rows are omitted. `None` if
    /// the table cannot be captured, or if a key or a row no longer fits `entry`.
    ///
    /// `keeps_keys` says that the undo changes no key of these rows. PostgreSQL then takes locks that let others go on adding
    /// children to them.
    pub async fn rows(
        &mut self,
        entry: &Entry,
        keys: &[Vec<Datum>],
        keeps_keys: bool,
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        match &mut self.side {
            Open::MySql(tx) => tx.rows(entry, keys).await,
            Open::Postgres(tx) => tx.rows(entry, keys, keeps_keys).await,
        }
    }

    /// Like [`Self::rows`] for a table without a key. It returns every row that equals one of these, and perhaps other rows too.
    pub async fn copies(
        &mut self,
        entry: &Entry,
        rows: &[&Row],
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        on!(&mut self.side, tx => tx.copies(entry, rows).await)
    }

    /// Like [`Self::hold`], with locks that conflict only with exclusive ones. Returns whether it has certainly locked every row,
    /// which is never known on MySQL.
    pub(crate) async fn share(&mut self, entry: &Entry, keys: &[Vec<Datum>]) -> Result<bool, BackendError> {
        match (&mut self.side, &entry.table) {
            (Open::Postgres(tx), _) => Ok(tx.lock_free_rows(entry, keys, "SHARE").await? == keys.len()),
            // On MySQL, a hold without `weak` takes shared locks.
            (Open::MySql(_), Ok(table)) => self.hold((entry, table), keys, false).await.map(|_| false),
            (Open::MySql(_), Err(_)) => Ok(false),
        }
    }

    /// Whether a quiet step is sure to trigger no foreign key action, such as ON DELETE CASCADE.
    pub fn quiet_steps_never_cascade(&self) -> bool {
        matches!(self.side, Open::MySql(_))
    }

    /// Takes a hold on these rows, with SKIP LOCKED. `table` must describe at least their keys. `weak` says that even a read with
    /// the weakest row lock must skip them: FOR KEY SHARE, or on MySQL FOR SHARE. The hold then needs a stronger lock.
    ///
    /// Returns the queries that have taken shared locks on MySQL, each with the number of its rows. The hold repeats them to
    /// notice when another session waits for one of those rows.
    pub(crate) async fn hold(
        &mut self,
        (entry, table): (&Entry, &Table),
        keys: &[Vec<Datum>],
        weak: bool,
    ) -> Result<Vec<(String, usize)>, BackendError> {
        match &mut self.side {
            Open::MySql(tx) => tx.hold((entry, table), keys, weak).await,
            Open::Postgres(tx) => tx.hold(entry, keys, weak).await.map(|()| Vec::new()),
        }
    }

    /// From now on, the tables' own expressions are evaluated with the writer's settings, which the undo record stores in
    /// `environment`. On MySQL, an empty one means the server's defaults.
    pub async fn adopt(&mut self, environment: &Environment) -> Result<(), BackendError> {
        match &mut self.side {
            Open::MySql(tx) => {
                tx.set_time_zone(environment.settings.get(TIME_ZONE).map(String::as_str)).await
            }
            Open::Postgres(tx) => {
                tx.adopt(environment);
                Ok(())
            }
        }
    }

    /// Whether the table's own expressions, such as its generated columns, give the same values for these restored rows as they
    /// did for the writer. `environment` has digests of those values.
    pub async fn has_computed_values(
        &mut self,
        entry: &Entry,
        rows: &[&Row],
        environment: &Environment,
    ) -> Result<bool, BackendError> {
        match &mut self.side {
            Open::MySql(tx) => tx.has_computed_values(entry, rows, &environment.computed).await,
            // A PostgreSQL branch records no such values.
            Open::Postgres(_) => Ok(true),
        }
    }

    /// Lets triggers see that an undo fires them, and gives them the writer's time zone. `None` is the server's default.
    pub async fn announce_undo(&mut self, writer_zone: Option<&str>) -> Result<(), BackendError> {
        match &mut self.side {
            Open::MySql(tx) => tx.announce_undo(writer_zone).await,
            // The undo switches triggers off.
            Open::Postgres(_) => Ok(()),
        }
    }

    /// Defers deferrable constraints, so that the order of the undo's steps does not matter to them.
    pub async fn defer_constraints(&mut self) -> Result<(), BackendError> {
        match &mut self.side {
            // MySQL has no deferrable constraints.
            Open::MySql(_) => Ok(()),
            Open::Postgres(tx) => tx.set_constraints(true).await,
        }
    }

    /// Checks the deferred constraints.
    pub async fn check_constraints(&mut self) -> Result<(), BackendError> {
        match &mut self.side {
            Open::MySql(_) => Ok(()),
            Open::Postgres(tx) => tx.set_constraints(false).await,
        }
    }

    /// Runs one step of an undo. A `quiet` step runs without foreign key checks, and on PostgreSQL without triggers. After an
    /// error for which [`BackendError::is_order_dependent`] holds, the transaction is as it was before the step.
    pub async fn take(
        &mut self,
        entry: &Entry,
        step: &Statement<'_>,
        quiet: bool,
    ) -> Result<(), BackendError> {
        match &mut self.side {
            Open::MySql(tx) => tx.take(step, quiet).await,
            Open::Postgres(tx) => tx.take(entry, step, quiet).await,
        }
    }

    /// A parent table that lacks the row which this row references. Parents that exist are locked.
    pub async fn missing_parent(&mut self, entry: &Entry, row: &Row) -> Result<Option<String>, BackendError> {
        on!(&mut self.side, tx => tx.missing_parent(entry, row).await)
    }

    /// PostgreSQL: the name of a deferrable unique constraint in which one of these rows has a duplicate.
    pub async fn violated_deferrable_key(
        &mut self,
        entry: &Entry,
        rows: &[&Row],
    ) -> Result<Option<String>, BackendError> {
        match &mut self.side {
            Open::MySql(_) => Ok(None),
            Open::Postgres(tx) => tx.violated_deferrable_key(entry, rows).await,
        }
    }

    /// PostgreSQL: deletes those of these large objects that still exist.
    pub async fn delete_large_objects(&mut self, oids: &[u32]) -> Result<(), BackendError> {
        match &mut self.side {
            Open::Postgres(tx) if !oids.is_empty() => tx.delete_large_objects(oids).await,
            Open::Postgres(_) | Open::MySql(_) => Ok(()),
        }
    }

    /// Retries a DELETE that a foreign key refused, if the row is referenced only by itself. Returns whether
    /// it was deleted.
    pub async fn delete_self_referencing(
        &mut self,
        entry: &Entry,
        step: &Step<'_>,
        delete: &Statement<'_>,
    ) -> Result<bool, BackendError> {
        match &mut self.side {
            Open::MySql(tx) => tx.delete_self_referencing(entry, step, delete).await,
            // PostgreSQL does not refuse the DELETE of a row that references only itself, so a retry cannot help.
            Open::Postgres(_) => Ok(false),
        }
    }

    /// Whether another row references this one. If so, one such row is locked.
    pub async fn has_child(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        row: &Row,
    ) -> Result<bool, BackendError> {
        on!(&mut self.side, tx => tx.has_child(entry, reference, row).await)
    }

    /// Whether any row may reference one of these rows. The referencing row may be one of them. If so, one such row is locked.
    pub async fn any_is_referenced(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        rows: &[&Row],
    ) -> Result<bool, BackendError> {
        on!(&mut self.side, tx => tx.any_is_referenced(entry, reference, rows).await)
    }

    /// MySQL: whether the table has this row's referenced value, perhaps in another spelling that its collation equates.
    pub async fn has_referenced_value(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        row: &Row,
    ) -> Result<bool, BackendError> {
        match &mut self.side {
            Open::MySql(tx) => tx.has_referenced_value(entry, reference, row).await,
            Open::Postgres(_) => Ok(false),
        }
    }

    /// The rows of `child` that reference this row, which are then locked. None if they cannot be determined, which is always so
    /// on MySQL.
    pub async fn children(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        row: &Row,
        child: &Entry,
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        match &mut self.side {
            Open::MySql(_) => Ok(None),
            Open::Postgres(tx) => tx.children(entry, reference, row, child).await,
        }
    }

    pub async fn commit(self) -> Result<(), BackendError> {
        on!(self.side, tx => tx.commit().await)
    }

    #[dyn_future]
    pub async fn rollback(self) -> Result<(), BackendError> {
        on!(self.side, tx => tx.rollback().await)
    }
}

impl Backend {
    /// Reads the undo records of these branches without locking them. Of a record with many parts, only the status is read.
    #[dyn_future]
    pub async fn peek_records(
        &self,
        branches: &[(Xid, BranchId)],
    ) -> Result<HashMap<(Xid, BranchId), Stored>, BackendError> {
        let parts = match &self.side {
            _ if branches.is_empty() => Vec::new(),
            Side::MySql(mysql) => mysql.peek_records(branches).await?,
            Side::Postgres(postgres) => postgres.peek_records(branches).await?,
        };
        let mut records: HashMap<_, Stored> = HashMap::new();

        // Each row is one part of a record. `count` is the number of parts that the whole record should have.
        for (xid, branch, status, count, bytes) in parts {
            // The query returns only the xids that it was given.
            let Ok(xid) = xid.parse() else { continue };
            let (_, record_parts) =
                records.entry((xid, BranchId::new(branch))).or_insert((status, Vec::new()));
            record_parts.push((count, bytes));
        }
        Ok(records)
    }

    /// Up to `limit` branches that have an undo record, each with whether it has been undone.
    #[dyn_future]
    pub async fn list_records(&self, limit: usize) -> Result<Vec<((Xid, BranchId), bool)>, BackendError> {
        let heads = match &self.side {
            Side::MySql(mysql) => mysql.list_records(limit).await?,
            Side::Postgres(postgres) => postgres.list_records(limit).await?,
        };
        // A row with a malformed xid belongs to no branch.
        let branch = |(xid, id, status): (String, u64, String)| {
            Some(((xid.parse().ok()?, BranchId::new(id)), status == "UNDONE"))
        };
        Ok(heads.into_iter().filter_map(branch).collect())
    }

    /// A table's entry from the cache that phase one uses. On PostgreSQL, a statement may run code of the table's owner, as in a
    /// CHECK. The result is also `None` if that code is not trusted with the service account's rights, and the statements cannot
    /// run as the owner either.
    pub async fn entry_for_batched_undo(
        &self,
        schema: &str,
        table: &str,
    ) -> Result<Option<Arc<Entry>>, BackendError> {
        match &self.side {
            Side::MySql(mysql) => Ok(mysql.cached_table(schema, table).await),
            Side::Postgres(postgres) => postgres.entry_for_batches(schema, table).await,
        }
    }

    /// Takes a connection for a transaction, which begins with [`Tx::place_guard`].
    pub async fn begin(&self) -> Result<Tx, BackendError> {
        self.begin_as(false).await
    }

    /// Begins a transaction that locks no rows, and must be rolled back.
    #[dyn_future]
    pub async fn begin_reading(&self) -> Result<Tx, BackendError> {
        self.begin_as(true).await
    }

    async fn begin_as(&self, reading: bool) -> Result<Tx, BackendError> {
        let (side, primary) = match &self.side {
            Side::MySql(mysql) => {
                let (tx, primary) = mysql.begin(reading).await?;
                (Open::MySql(tx), primary)
            }
            Side::Postgres(postgres) => {
                let (tx, primary) = postgres.begin(reading).await?;
                (Open::Postgres(Box::new(tx)), primary)
            }
        };
        Ok(Tx { primary, side })
    }

    /// Begins a transaction for a hold.
    pub(crate) async fn begin_holding(&self) -> Result<Tx, BackendError> {
        let (side, primary) = match &self.side {
            Side::MySql(mysql) => {
                let (tx, primary) = mysql.begin_holding().await?;
                (Open::MySql(tx), primary)
            }
            Side::Postgres(postgres) => {
                let (tx, primary) = postgres.begin_holding().await?;
                (Open::Postgres(Box::new(tx)), primary)
            }
        };
        Ok(Tx { primary, side })
    }

    /// Stops the running statement of a transaction of this proxy, whose connection the caller then drops.
    pub async fn abandon(&self, session: u64, primary: &str) -> Result<(), BackendError> {
        match &self.side {
            Side::MySql(mysql) => mysql.abandon(session, primary).await,
            Side::Postgres(postgres) => postgres.abandon(session, primary).await,
        }
    }

    /// Terminates the sessions that block `waiter` on that primary, except the service account's. Returns
    /// their ids.
    pub async fn end_blockers(&self, waiter: u64, primary: &str) -> Result<Vec<u64>, BackendError> {
        match &self.side {
            Side::MySql(mysql) => mysql.end_blockers(waiter, primary).await,
            Side::Postgres(postgres) => postgres.end_blockers(waiter, primary).await,
        }
    }

    /// Deletes the undo records of committed branches. Returns the primary's identity. `writability` says whether MySQL's server
    /// has just been found writable, which spares another check.
    pub async fn delete_records(
        &self,
        branches: &[(Xid, BranchId)],
        writability: Writability,
    ) -> Result<Arc<str>, BackendError> {
        match &self.side {
            Side::MySql(mysql) => mysql.delete_records(branches, writability).await,
            Side::Postgres(postgres) => postgres.delete_records(branches).await,
        }
    }

    /// Statistics of the undo table. The cost is bounded, whatever its size.
    pub async fn undo_rows(&self) -> Result<UndoTableStats, BackendError> {
        match &self.side {
            Side::MySql(mysql) => mysql.undo_rows().await,
            Side::Postgres(postgres) => postgres.undo_rows().await,
        }
    }

    /// The next xids after `cursor` that have *leftovers*: guard rows, or records that are marked as undone.
    pub async fn with_leftovers(&self, cursor: &str, max_rows: usize) -> Result<Vec<String>, BackendError> {
        match &self.side {
            Side::MySql(mysql) => mysql.with_leftovers(cursor, max_rows).await,
            Side::Postgres(postgres) => postgres.with_leftovers(cursor, max_rows).await,
        }
    }

    /// Deletes the undone records of these finished transactions. Deletes a guard only once every older database transaction has
    /// ended, because one of those may be the branch that it must stop.
    pub async fn sweep(&self, finished: &[Xid]) -> Result<(), BackendError> {
        match &self.side {
            Side::MySql(mysql) => mysql.sweep(finished).await,
            Side::Postgres(postgres) => postgres.sweep(finished).await,
        }
    }
}
