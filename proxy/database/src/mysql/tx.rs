//! A transaction of the service account on MySQL or MariaDB.
//!
//! It serves the undo of a branch, its inspection by an operator, and *holds* (`crate::hold`). A hold is a short row lock that
//! makes a SKIP LOCKED read skip a row. `crate::Tx` wraps this type and its PostgreSQL counterpart.
//!
//! A large undo record is stored in several rows of the undo table, its *parts*. An `Entry` is the catalog's description of a
//! table. A `Captured` is a row's image with its lock keys.
//!
//! A *step* is one reverse statement of an undo. A `Reference` is a foreign key that leads to a table, and its `columns` are
//! pairs of a referencing and a referenced column. Some steps run without foreign key checks, and the undo then makes those
//! checks itself, with `missing_parent`, `has_child` and the like.

use super::reads::bytes;
use super::text_query::with_values;
use super::{
    MySql,
    batch::batch,
    connect::connected,
    orphans::{parent_query, same_value_query},
    server::{ASSERT_WRITABLE, OUT_OF_RANGE, read_only},
};
use crate::{BackendError, Entry, Reference, own_tables::UNDO_LOG, primary::Server};
use atone_protocol::{BranchId, Xid};
use atone_sql::{
    mysql::{analyze::trigger::UNDO_VARIABLE, sql::identifier},
    table::{Captured, Datum, Row, Table},
};
use atone_undo_log::images::mysql::MySqlColumn;
use atone_undo_log::{
    images::{mysql as mysql_images, mysql::Scope},
    reverse::{Statement, Step},
};
use mysql_async::{Conn, prelude::Queryable};
use std::{sync::Arc, time::Instant};

/// The error codes which say that a schema or table is missing, or hidden from the service account. The catalog then tells what
/// is there.
const UNOPENABLE: [u16; 5] = [1044, 1049, 1142, 1146, 1356];

/// An open transaction; the pool rolls back one that is not ended.
pub struct Tx {
    pub(super) mysql: Arc<MySql>,
    /// The bytes of the undo record, if it has only one part. `place_guard` reads them with the status, which saves `parts` a
    /// query.
    pub(crate) record: Option<Vec<u8>>,
    /// The undo record has a single part, so no further rows must be deleted after the undo.
    has_one_part: bool,
    /// False while `foreign_key_checks` is off, or may be. The connection must then be reset.
    checks_foreign_keys: bool,
    /// The session has the time zone for the undo, and perhaps the variable by which triggers recognize an undo. The connection
    /// must then be reset.
    has_time_zone: bool,
    /// It neither writes nor locks.
    reading: bool,
    pub(super) conn: Conn,
}

impl MySql {
    /// Begins a transaction, and returns the primary's identity. With `reading` it is a read-only snapshot. Otherwise the
    /// server's transaction starts only with `place_guard`.
    pub async fn begin(self: &Arc<Self>, reading: bool) -> Result<(Tx, Arc<str>), BackendError> {
        if !reading {
            // The pooled connection is not tested with a ping. If it is dead, the timeouts of the callers end the wait.
            let (conn, primary) =
                self.connect(|pools| connected(move || pools.transactions.get_conn(), &self.name)).await?;
            return Ok((self.tx(conn), primary));
        }
        let (mut conn, primary) = self.connection().await?;
        for statement in [
            "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
            "START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY",
        ] {
            conn.query_drop(statement).await.map_err(|e| self.wrap(e))?;
        }
        Ok((Tx { reading, ..self.tx(conn) }, primary))
    }

    fn tx(self: &Arc<Self>, conn: Conn) -> Tx {
        Tx {
            mysql: self.clone(),
            record: None,
            has_one_part: false,
            checks_foreign_keys: true,
            has_time_zone: false,
            reading: false,
            conn,
        }
    }

    /// Begins a transaction for a hold.
    pub(crate) async fn begin_holding(self: &Arc<Self>) -> Result<(Tx, Arc<str>), BackendError> {
        let (mut conn, primary) = self.connect(|pools| self.get(pools.holds)).await?;
        conn.query_drop("START TRANSACTION").await.map_err(|e| self.wrap(e))?;
        Ok((self.tx(conn), primary))
    }
}

impl Tx {
    /// The server's id of the connection.
    pub fn session(&self) -> u64 {
        self.conn.id().into()
    }

    /// Adds the database's name to the driver's error.
    pub(super) fn wrap(&self, source: mysql_async::Error) -> BackendError {
        BackendError::database(&self.mysql.name, source)
    }

    /// Sends these statements together, and returns the rows of each. Nothing runs after an error.
    pub(super) async fn batch(
        &mut self,
        statements: &[String],
    ) -> Result<Vec<Vec<mysql_async::Row>>, BackendError> {
        batch(&mut self.conn, statements).await.map_err(|e| self.wrap(e))
    }

    pub(crate) async fn run(&mut self, sql: &str) -> Result<(), BackendError> {
        self.conn.query_drop(sql).await.map_err(|e| self.wrap(e))
    }

    /// Starts the transaction, and inserts a guard row unless the branch has an undo record. A guard row keeps the branch from
    /// ever committing. Locks the row that is there afterwards, and returns its status.
    ///
    /// The guard has the key of the record's first part. So the INSERT waits for a local commit that is under way, and a later
    /// one fails on the duplicate key.
    pub(crate) async fn place_guard(
        &mut self,
        xid: Xid,
        branch: BranchId,
    ) -> Result<Option<String>, BackendError> {
        let branch = branch.as_u64();
        let insert = format!(
            "INSERT IGNORE INTO {UNDO_LOG} (xid, branch_id, part, parts, status, record) VALUES ('{xid}', {branch}, 0, 0, 'GUARD', '')"
        );
        let read = format!(
            "SELECT status, parts, record FROM {UNDO_LOG} WHERE xid = '{xid}' AND branch_id = {branch} AND part = 0 FOR UPDATE"
        );
        let results = self.batch(&["START TRANSACTION".into(), insert, read]).await?;
        let Some(row) = results.into_iter().flatten().next() else { return Ok(None) };
        let (status, parts, record): (_, u16, _) =
            mysql_async::from_row_opt(row).map_err(|e| self.wrap(mysql_async::Error::Other(Box::new(e))))?;
        self.has_one_part = parts == 1;
        self.record = self.has_one_part.then_some(record);
        Ok(Some(status))
    }

    /// Locks and reads the parts of the undo record, each with the expected number of parts. `place_guard` has already read a
    /// record with one part.
    pub async fn parts(&mut self, xid: Xid, branch: BranchId) -> Result<Vec<(u16, Vec<u8>)>, BackendError> {
        if let Some(record) = self.record.take() {
            return Ok(vec![(1, record)]);
        }
        let query = format!(
            "SELECT parts, record FROM {UNDO_LOG} WHERE xid = ? AND branch_id = ? ORDER BY part FOR UPDATE"
        );
        let parts = self.conn.query(with_values(query, (xid.to_string(), branch.as_u64()))).await;
        parts.map_err(|e| self.wrap(e))
    }

    /// Marks the undo record as undone, and deletes all its parts but the first.
    pub(crate) async fn mark_undone(&mut self, xid: Xid, branch: BranchId) -> Result<(), BackendError> {
        self.batch(&self.marking_undone(xid, branch)).await.map(drop)
    }

    /// The statements that mark a record as undone. It keeps its bytes, for the snapshots that still show its change. A record
    /// with several parts does not: only its first part stays, which is of no use alone.
    pub(super) fn marking_undone(&self, xid: Xid, branch: BranchId) -> Vec<String> {
        let parts = format!("xid = '{xid}' AND branch_id = {} AND part", branch.as_u64());
        let mark = format!(
            "UPDATE {UNDO_LOG} SET status = 'UNDONE', record = IF(parts = 1, record, '') WHERE {parts} = 0"
        );
        let mut statements = vec![mark];
        if !self.has_one_part {
            statements.push(format!("DELETE FROM {UNDO_LOG} WHERE {parts} > 0"));
        }
        statements
    }

    /// The table's current catalog entry. Unless the transaction only reads, this first locks the table's definition, so that the
    /// entry stays true.
    pub async fn entry(&mut self, schema: &str, table: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        // This takes the metadata lock.
        let open = format!("SELECT 1 FROM {}.{} LIMIT 0", identifier(schema), identifier(table));
        let is_locked = if self.reading {
            false
        } else {
            match self.conn.query_drop(open).await {
                Ok(()) => true,
                Err(mysql_async::Error::Server(error)) if UNOPENABLE.contains(&error.code) => false,
                Err(error) => return Err(self.wrap(error)),
            }
        };

        // `for_undo` is a cache of entries by schema version, and runs `read` only if it has none for this version. Without the
        // lock a version proves nothing, so the entry is then read anew.
        let version = if is_locked { self.mysql.schema_version(Instant::now()).await } else { None };
        let read = Box::pin(super::catalog::read(&mut self.conn, self.mysql.mariadb, schema, table));
        let entry =
            self.mysql.catalog.for_undo.get(((schema.to_owned(), table.to_owned()), version), read).await;
        entry.map_err(|e| self.wrap(e))
    }

    /// Reads the current rows with these keys, and locks them unless the transaction only reads. `None` if the table cannot be
    /// captured, or if a key or a row does not fit its description.
    pub async fn rows(
        &mut self,
        entry: &Entry,
        keys: &[Vec<Datum>],
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        let Ok(table) = &entry.table else { return Ok(None) };
        let queries = match self.reading {
            false => mysql_images::image_of_rows(table, keys),
            true => mysql_images::image_without_lock(table, keys),
        };
        let Some(queries) = queries else { return Ok(None) };
        self.images(table, queries).await
    }

    /// For a table without a key: reads every copy of these rows, and perhaps other rows too.
    pub async fn copies(
        &mut self,
        entry: &Entry,
        rows: &[&Row],
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        let Ok(table) = &entry.table else { return Ok(None) };

        // A `Scope` is a condition that all these rows meet. `|_| false` leaves no column out of it.
        let Some(scope) = Scope::around(table, rows.iter().copied(), |_| false) else { return Ok(None) };
        let query = scope.query(table) + if self.reading { "" } else { " FOR UPDATE" };
        self.images(table, vec![query]).await
    }

    /// Runs image queries. `None` if a row does not fit the table's description.
    async fn images(
        &mut self,
        table: &Table,
        queries: Vec<String>,
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        let mut found = Vec::new();
        for query in queries {
            let read: Vec<mysql_async::Row> = self.conn.query(query).await.map_err(|e| self.wrap(e))?;
            for row in read {
                let values = row.unwrap().into_iter().map(bytes).collect();
                let Some(captured) = mysql_images::decode(table, values) else { return Ok(None) };
                found.push(captured);
            }
        }
        Ok(Some(found))
    }

    /// Locks rows for a hold. The locks are usually shared, so that the holds of several sessions can overlap. `exclusive` is for
    /// a read with FOR SHARE, which would not skip a row with a shared lock. A hold itself uses SKIP LOCKED, so an exclusive one
    /// leaves out a row that another hold has. It then relies on that hold, which may end sooner.
    ///
    /// Returns each query that took shared locks, with its number of rows. The hold repeats those queries to notice a session
    /// that waits for one of the rows.
    pub async fn hold(
        &mut self,
        (entry, table): (&Entry, &Table),
        keys: &[Vec<Datum>],
        exclusive: bool,
    ) -> Result<Vec<(String, usize)>, BackendError> {
        let queries = mysql_images::hold_rows(table, &entry.as_mysql().created, keys, exclusive);
        let mut shared = Vec::new();
        for query in queries.unwrap_or_default() {
            let rows: Vec<u8> = self.conn.query(&query).await.map_err(|e| self.wrap(e))?;
            if !exclusive {
                shared.push((query, rows.len()));
            }
        }
        Ok(shared)
    }

    /// Gives the session this zone, or the server's default zone. `reset_connection(true)` only marks the connection, which is
    /// reset when it returns to the pool.
    pub(crate) async fn set_time_zone(&mut self, zone: Option<&str>) -> Result<(), BackendError> {
        self.has_time_zone = true;
        self.conn.reset_connection(true);
        self.conn.query_drop(super::time_zone::setting(zone)).await.map_err(|e| self.wrap(e))
    }

    /// Sets the variable by which triggers recognize an undo. It also sets the writer's time zone, unless the session has one
    /// already.
    pub(crate) async fn announce_undo(&mut self, writer_zone: Option<&str>) -> Result<(), BackendError> {
        self.conn.reset_connection(true);
        self.conn.query_drop(format!("SET {UNDO_VARIABLE} = 1")).await.map_err(|e| self.wrap(e))?;
        if std::mem::replace(&mut self.has_time_zone, true) {
            return Ok(());
        }
        super::time_zone::adopt(&mut self.conn, writer_zone).await.map_err(|e| self.wrap(e))
    }

    /// Runs a step. With `unchecked`, foreign keys are neither checked nor cascaded.
    pub async fn take(&mut self, step: &Statement<'_>, unchecked: bool) -> Result<(), BackendError> {
        if unchecked {
            self.set_foreign_key_checks(false).await?;
        }
        let done = self.conn.query_drop(&step.sql).await.map_err(|e| self.wrap(e));
        if unchecked {
            self.set_foreign_key_checks(true).await?;
        }
        done
    }

    /// A parent table that lacks the row which this row references. Parents that exist are locked.
    ///
    /// This replaces the server's check after the undo has turned that off. Without `suppressible_foreign_keys` it never does, so
    /// nothing is left to check.
    pub(crate) async fn missing_parent(
        &mut self,
        entry: &Entry,
        row: &Row,
    ) -> Result<Option<String>, BackendError> {
        let (Ok(table), Some(keys)) = (&entry.table, &entry.suppressible_foreign_keys) else {
            return Ok(None);
        };
        for parent in &keys.parents {
            let Some(query) = parent_query(table, parent, row) else { continue };
            let found = self.conn.query_first::<u8, _>(query + " LIMIT 1 LOCK IN SHARE MODE").await;
            if found.map_err(|e| self.wrap(e))?.is_none() {
                return Ok(Some(super::catalog_rows::locked_as(parent)));
            }
        }
        Ok(None)
    }

    /// Whether the table has this row's referenced value, perhaps in another spelling that its collation equates.
    pub(crate) async fn has_referenced_value(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        row: &Row,
    ) -> Result<bool, BackendError> {
        let query = entry.table.as_ref().ok().and_then(|table| same_value_query(table, reference, row));
        let Some(query) = query else { return Ok(false) };
        let found = self.conn.query_first::<u8, _>(query + " LIMIT 1 LOCK IN SHARE MODE").await;
        Ok(found.map_err(|e| self.wrap(e))?.is_some())
    }

    /// Whether another row references this one by this foreign key. If so, one such row is locked.
    pub(crate) async fn has_child(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        row: &Row,
    ) -> Result<bool, BackendError> {
        let query = entry.table.as_ref().ok().and_then(|table| other_child_query(table, reference, row));
        let Some(query) = query else { return Ok(false) };
        let found: Option<u8> = self.conn.query_first(query).await.map_err(|e| self.wrap(e))?;
        Ok(found.is_some())
    }

    /// Whether any row references one of these rows by this foreign key. The referencing row may itself be among them.
    /// It is true when in doubt.
    pub(crate) async fn any_is_referenced(
        &mut self,
        entry: &Entry,
        reference: &Reference,
        rows: &[&Row],
    ) -> Result<bool, BackendError> {
        let Ok(table) = &entry.table else { return Ok(true) };
        let values = rows.iter().map(|row| referenced_literals(table, reference, row));
        let Some(values) = values.collect::<Option<Vec<_>>>() else { return Ok(true) };
        let columns = Vec::from_iter(reference.columns.iter().map(|(child, _)| child.as_str()));
        let query = first_child_query(reference, &mysql_images::probe::has_values(&columns, &values));
        let found: Option<u8> = self.conn.query_first(query).await.map_err(|e| self.wrap(e))?;
        Ok(found.is_some())
    }

    /// Deletes a row without foreign key checks, if no row but itself references it. Returns whether it has done so. With
    /// the checks on, InnoDB takes such a row for its own child, and refuses the DELETE.
    pub(crate) async fn delete_self_referencing(
        &mut self,
        entry: &Entry,
        step: &Step<'_>,
        delete: &Statement<'_>,
    ) -> Result<bool, BackendError> {
        // Only a step with a row before it (`from`) and none after it (`to`) is a DELETE.
        let (Ok(table), Some(row), None) = (&entry.table, step.from.as_deref(), step.to.as_deref()) else {
            return Ok(false);
        };
        let table_name = (table.schema.as_str(), table.name.as_str());
        let references = super::foreign_keys::of_table(&mut self.conn, self.mysql.mariadb, table_name).await;
        let references = references.map_err(|e| self.wrap(e))?.children;
        if !references.iter().any(|reference| is_self_reference(table, reference)) {
            return Ok(false);
        }
        for reference in &references {
            if self.has_child(entry, reference, row).await? {
                return Ok(false);
            }
        }
        // No other row references it, and none can start to: the row is locked.
        let unchecked = true;
        self.take(delete, unchecked).await?;
        Ok(true)
    }

    async fn set_foreign_key_checks(&mut self, on: bool) -> Result<(), BackendError> {
        let set = format!("SET foreign_key_checks = {}", u8::from(on));

        // If the statement fails, the setting is unknown.
        self.checks_foreign_keys = false;
        self.conn.query_drop(set).await.map_err(|e| self.wrap(e))?;
        self.checks_foreign_keys = on;
        Ok(())
    }

    /// Commits, and fails if the server has become read-only. The service account may still be able to write there, which would
    /// leave a transaction on a replica that the primary does not have. The test is repeated after the COMMIT, because a commit
    /// during a switchover may be too late to reach the new primary.
    pub async fn commit(mut self) -> Result<(), BackendError> {
        // On a read-only server, `ASSERT_WRITABLE` fails on purpose with an overflow.
        match batch(&mut self.conn, &[ASSERT_WRITABLE, "COMMIT", ASSERT_WRITABLE].map(String::from)).await {
            Err(mysql_async::Error::Server(error)) if error.code == OUT_OF_RANGE => {
                return Err(read_only(&self.mysql.name));
            }
            committed => committed.map_err(|e| self.wrap(e))?,
        };
        // Have the pool reset the connection only if its settings were changed. Nothing else is left of the transaction, and a
        // reset would drop the prepared statements.
        self.conn.reset_connection(!self.checks_foreign_keys || self.has_time_zone);
        Ok(())
    }

    pub async fn rollback(mut self) -> Result<(), BackendError> {
        self.conn.query_drop("ROLLBACK").await.map_err(|e| self.wrap(e))
    }
}

fn is_self_reference(table: &Table, reference: &Reference) -> bool {
    let (schema, name) = &reference.child;
    *schema == table.schema && *name == table.name
}

/// A row's values in the columns that this foreign key references, as SQL. `None` if the row does not fit the table.
fn referenced_literals(table: &Table, reference: &Reference, row: &Row) -> Option<Vec<String>> {
    let mut literals = Vec::new();
    for (_, referenced) in &reference.columns {
        let column = table.column(referenced)?;
        literals.push(match row.0[column].as_deref() {
            Some(value) => table.columns[column].kind.literal(value)?,
            None => "NULL".to_owned(),
        });
    }
    Some(literals)
}

/// The query that finds and locks another row that references this one. None if the key contains a NULL.
fn other_child_query(table: &Table, reference: &Reference, row: &Row) -> Option<String> {
    let equals_value_of = |name: &str, at: usize| {
        let literal = table.columns[at].kind.literal(row.0[at].as_deref()?)?;
        Some(format!("{} = {literal}", identifier(name)))
    };
    let mut conditions = Vec::new();
    for (child, parent) in &reference.columns {
        conditions.push(equals_value_of(child, table.column(parent)?)?);
    }

    // With a self-reference, the row must not count as its own child.
    if is_self_reference(table, reference) && !table.is_keyless() {
        let key_parts =
            table.key.parts.iter().map(|part| equals_value_of(&table.columns[part.column].name, part.column));
        let key: Option<Vec<String>> = key_parts.collect();
        conditions.push(format!("NOT ({})", key?.join(" AND ")));
    }
    Some(first_child_query(reference, &conditions.join(" AND ")))
}

/// The query that finds and locks one row of the referencing table.
fn first_child_query(reference: &Reference, condition: &str) -> String {
    let (schema, name) = &reference.child;
    format!("SELECT 1 FROM {}.{} WHERE {condition} LIMIT 1 FOR UPDATE", identifier(schema), identifier(name))
}
