//! A transaction of the service account on PostgreSQL, and reading rows.
//!
//! The undo must not fire a table's triggers, so its statements on such a table are *quiet*: they run with
//! `session_replication_role = replica`. That disables foreign keys, so the undo checks them itself, under row locks. Deferrable
//! unique constraints depend on triggers too, so it also checks those.
//!
//! The methods of `Tx` implement those of `crate::Tx`, which documents them for both dialects. The functions before `Tx` size
//! queries and build their parameters, also for other modules.
//!
//! A `Runner` says as whom a table's statements run. If that is the table's owner, each is a *call* of a temporary function that
//! has the owner's rights (`super::as_owner`). `session.ask` lends the driver's connection, and `session.finish` marks it idle
//! again and converts the driver's error.

use super::{
    BackendError, Entry, Postgres, Server,
    as_owner::{PARAMS_AS_OWNER, Query},
    batch::{BEGIN, BY_KEY, Request},
    owners::{Access, qualified},
    pool::{Param, Session},
    raw_values::{Raw, RawParameter, type_numbered, type_of},
    runner::Runner,
};
use crate::{catalog::undo_entries::UndoEntries, own_tables::UNDO_LOG};
use atone_protocol::{BranchId, Xid};
use atone_proxy_config::TrustedOwners;
use atone_sql::{
    postgres::quote,
    table::{Captured, Datum, Row, Table},
};
use atone_undo_log::images::postgres::Layout;
use atone_undo_log::{
    images::postgres::{Matching, array_types, before_images, hold_rows, key_array_types},
    record::Environment,
    reverse::Statement as Reverse,
};
use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};
use tokio_postgres::{
    Statement,
    types::{ToSql, Type},
};

/// Maximum rows and parameters per query.
const ROWS_PER_QUERY: usize = 500;
const PARAMS_PER_QUERY: usize = 65_535;
/// Maximum rows per query if they are sent as arrays. The query then has one array parameter for each column, and not one
/// parameter for each value. Not all column types allow that.
const ROWS_PER_ARRAY: usize = 2_500;
/// Maximum prepared statements per transaction.
const PREPARED_LIMIT: usize = 256;

/// Turns ordinary triggers off. Both this and `FIRE_TRIGGERS` make the server plan all statements of the connection again.
pub(super) const SUPPRESS_TRIGGERS: &str = "SET LOCAL session_replication_role = replica";
const FIRE_TRIGGERS: &str = "SET LOCAL session_replication_role = origin";

/// How many keys of this table one query can name. `as_owner` says that the query runs as the table's owner, which allows fewer
/// parameters.
pub(super) fn keys_per_query(table: &Table, as_owner: bool) -> usize {
    if key_array_types(table, ROWS_PER_ARRAY).is_some() {
        return ROWS_PER_ARRAY;
    }
    let params = if as_owner { PARAMS_AS_OWNER } else { PARAMS_PER_QUERY };
    ROWS_PER_QUERY.min(params / table.key.parts.len().max(1))
}

/// How many rows of this table one reverse statement can write.
pub fn rows_per_statement(table: &Table) -> usize {
    let columns = Vec::from_iter(0..table.columns.len());
    if array_types(table, &columns).is_some() { ROWS_PER_ARRAY } else { rows_per_query(columns.len()) }
}

/// How many rows one query can name, with this many values each. It assumes the lower limit of a call as the table's owner.
pub fn rows_per_query(values: usize) -> usize {
    ROWS_PER_QUERY.min(PARAMS_AS_OWNER / values.max(1)).max(1)
}

/// The parameters of `matching`, a condition that finds given rows of this table. Each is a value in the server's binary format,
/// with its column's type.
pub(super) fn values<'r>(entry: &Entry, matching: &Matching<'r>) -> Vec<(Raw<'r>, Type)> {
    let Some(layout) = &entry.as_postgres().layout else { return Vec::new() };
    matching.params.iter().map(|(column, value)| (Raw(*value), type_of(layout, *column))).collect()
}

/// The parameters of a query for the rows with these keys.
pub(super) fn parameters<'k>(entry: &Entry, keys: &'k [Vec<Datum>]) -> Vec<(RawParameter<'k>, Type)> {
    let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Vec::new() };
    if let Some(types) = key_array_types(table, keys.len()) {
        let array = |at: usize| keys.iter().map(|key| Raw(key.get(at).map(Datum::as_slice))).collect();
        let arrays = types.into_iter().enumerate();
        return arrays.map(|(at, oid)| (RawParameter::Array(array(at)), type_numbered(oid))).collect();
    }
    keys.iter()
        .flat_map(|key| key.iter().zip(&table.key.parts))
        .map(|(value, part)| (RawParameter::Value(Raw(Some(value))), type_of(layout, part.column)))
        .collect()
}

/// The parameters of a reverse statement, with these types.
pub(super) fn typed<'r>(
    statement: &Reverse<'r>,
    types: impl IntoIterator<Item = Type>,
) -> Vec<(RawParameter<'r>, Type)> {
    statement.params.iter().map(RawParameter::from).zip(types).collect()
}

/// The parameters of [`images`] for these rows.
pub(super) fn image_values<'r>(layout: &Layout, rows: &[&'r Row]) -> Vec<(Raw<'r>, Type)> {
    let cells = rows.iter().flat_map(|row| row.0.iter().enumerate());
    cells.map(|(at, value)| (Raw(value.as_deref()), type_of(layout, at))).collect()
}

/// An item for a FROM clause with the table's name and row type, whose `count` rows come from parameters. Generated columns are
/// NULL.
pub(super) fn images(table: &Table, layout: &Layout, count: usize) -> String {
    let image = |row: usize| {
        let value = |column: Option<usize>| {
            column.map_or("NULL".to_owned(), |at| format!("${}", row * table.columns.len() + at + 1))
        };
        let fields = Vec::from_iter(layout.fields.iter().map(|field| value(field.column)));
        format!("ROW({})::{}", fields.join(", "), qualified(&table.schema, &table.name))
    };
    format!(
        "pg_catalog.unnest(ARRAY[{}]) AS {}",
        Vec::from_iter((0..count).map(image)).join(", "),
        quote(&table.name)
    )
}

/// Values as the driver takes them.
pub(super) fn bound<'v>(values: &'v [(impl ToSql + Sync, Type)]) -> Vec<Param<'v>> {
    values.iter().map(|(raw, kind)| (raw as _, kind.clone())).collect()
}

/// The last column of each row: a table row in binary form.
pub(super) fn records(rows: &[tokio_postgres::Row]) -> Result<Vec<&[u8]>, tokio_postgres::Error> {
    rows.iter().map(|row| row.try_get(row.len() - 1)).collect()
}

/// An open transaction; the server rolls back one that is not ended.
pub struct Tx {
    pub(super) session: Session,
    /// The server's process id. It is 0 for a hold, which does not need it.
    pid: u64,
    /// The undo record that `place_guard` has read with its status, if it has only one part.
    pub(crate) record: Option<Vec<u8>>,
    /// The transaction neither writes nor locks rows.
    reading: bool,
    /// `session_replication_role` is `replica`, which suppresses triggers.
    are_triggers_off: bool,
    /// Steps with the same SQL are prepared once.
    prepared: HashMap<String, Statement>,
    /// The roles whose tables' code may run with the rights of the service account.
    pub(super) trusted_owners: Arc<TrustedOwners>,
    /// The table entries that earlier undos have read. One is used again while its table's version is the same.
    entries: Arc<UndoEntries<u32>>,
    /// For each table that it has locked: how its statements run.
    runners: HashMap<String, Runner>,
    /// The settings of the client's session that wrote the branch, from the undo record.
    environment: Environment,
    /// The role whose code may have queued deferred triggers.
    pub(super) last_owner: Option<String>,
    /// `SET CONSTRAINTS ALL DEFERRED` is in force.
    deferred: bool,
}

impl Postgres {
    /// Returns a new transaction, and the identity of the primary on which it runs. One that is only `reading` sends BEGIN here.
    /// For an undo, `place_guard` sends it.
    pub async fn begin(&self, reading: bool) -> Result<(Tx, Arc<str>), BackendError> {
        let (mut session, primary) = self.connection().await?;
        if reading {
            // Even a read needs the current catalog, and may have to create the function that runs it as the owner. So this BEGIN
            // has no options, such as READ ONLY.
            session.begin("").await?;
        }
        let client = session.ask();
        let pid = client
            .pid
            .get_or_try_init(|| async {
                client.query_typed_one("SELECT pg_backend_pid()", &[]).await?.try_get(0)
            })
            .await;
        let pid = session.finish(pid)?.unsigned_abs().into();
        Ok((Tx { pid, reading, ..self.tx(session) }, primary))
    }

    /// Begins a transaction for a *hold*, which is a short row lock for SKIP LOCKED reads (`crate::hold`).
    pub(crate) async fn begin_holding(&self) -> Result<(Tx, Arc<str>), BackendError> {
        let (mut session, primary) = self.connect(|pools| async move { pools.holds.get().await }).await?;
        session.begin("").await?;
        Ok((self.tx(session), primary))
    }

    fn tx(&self, session: Session) -> Tx {
        Tx {
            session,
            pid: 0,
            record: None,
            reading: false,
            are_triggers_off: false,
            prepared: HashMap::new(),
            trusted_owners: self.trusted_owners.clone(),
            entries: self.catalog.for_undo.clone(),
            runners: HashMap::new(),
            environment: Environment::default(),
            last_owner: None,
            deferred: false,
        }
    }
}

impl Tx {
    /// The server's process id for this connection.
    pub fn session(&self) -> u64 {
        self.pid
    }

    pub(crate) async fn run(&mut self, sql: &str) -> Result<(), BackendError> {
        self.session.run(sql).await
    }

    /// Starts the transaction, and inserts a guard row unless the branch has an undo record. A guard row keeps the branch from
    /// ever committing. Locks the row that is there afterwards, and returns its status.
    pub(crate) async fn place_guard(
        &mut self,
        xid: Xid,
        branch: BranchId,
    ) -> Result<Option<String>, BackendError> {
        let xid = xid.to_string();
        let branch = signed(branch);
        let for_branch = |sql: String| Request::query(sql, vec![text(&xid), number(&branch)]);
        let insert = for_branch(format!(
            "INSERT INTO {UNDO_LOG} (xid, branch_id, part, parts, status, record) \
             VALUES ($1, $2, 0, 0, 'GUARD', '') ON CONFLICT DO NOTHING"
        ));
        let read = for_branch(format!(
            "SELECT status, CASE parts WHEN 1 THEN record END FROM {UNDO_LOG} \
             WHERE xid = $1 AND branch_id = $2 AND part = 0 FOR UPDATE"
        ));

        // The batch sends BEGIN, so the session must know that a transaction is open even if the batch fails.
        self.session.expect_transaction();
        let results = self.session.batch(&[Request::command(BEGIN), insert, read]).await?;
        let Some(row) = results.concat().pop() else {
            return Ok(None);
        };
        self.record = self.session.finish(row.try_get(1))?;
        self.session.finish(row.try_get(0))
    }

    /// Locks the parts of the undo record and returns them in order, each with the expected number of parts. A large record has
    /// several, each a row of the undo table. `place_guard` has already read a record that has only one.
    pub async fn parts(&mut self, xid: Xid, branch: BranchId) -> Result<Vec<(u16, Vec<u8>)>, BackendError> {
        if let Some(record) = self.record.take() {
            return Ok(vec![(1, record)]);
        }
        let query = format!(
            "SELECT parts, record FROM {UNDO_LOG} WHERE xid = $1 AND branch_id = $2 ORDER BY part FOR UPDATE"
        );
        let rows = self.session.query(&query, &[text(&xid.to_string()), number(&signed(branch))]).await?;
        let part = |row: &tokio_postgres::Row| Ok((row.try_get::<_, i16>(0)? as u16, row.try_get(1)?));
        self.session.finish(rows.iter().map(part).collect())
    }

    pub(crate) async fn mark_undone(&mut self, xid: Xid, branch: BranchId) -> Result<(), BackendError> {
        // The WITH clause does all the work. It needs a main query, for which an empty SELECT suffices.
        let sql = format!("WITH {MARK_UNDONE} SELECT");
        let xid = xid.to_string();
        let branch = signed(branch);
        // The transaction began with sequential scans turned off (`BY_KEY`), and a call as an owner resets that setting.
        let requests = [Request::command(BY_KEY), Request::query(sql, vec![text(&xid), number(&branch)])];
        self.session.batch(&requests).await.map(drop)
    }

    /// The table's current catalog entry. It locks the table first, through `runner`. `None` if there is no such table, for which
    /// `number` finds no OID.
    pub async fn entry(&mut self, schema: &str, table: &str) -> Result<Option<Arc<Entry>>, BackendError> {
        if self.session.number(schema, table).await?.is_none() {
            return Ok(None);
        }
        // The lock comes first, so that no trigger or index is added after the description.
        self.runner((schema, table), if self.reading { "ACCESS SHARE" } else { "ROW EXCLUSIVE" }).await?;

        // Look up the OID again, because the name may have passed to another table during the wait for the lock.
        match self.session.number(schema, table).await? {
            Some(oid) => {
                // `entries` reuses an earlier description only at the same version. A transaction that only reads asks for no
                // version, so its table is always described anew.
                let version = if self.reading { None } else { self.session.schema_version(oid).await? };
                self.entries.get((oid, version), Box::pin(self.session.describe(oid))).await
            }
            None => Ok(None),
        }
    }

    /// Makes the statements on tables run with the settings of the client's session that wrote the branch. Call it before the
    /// first of them.
    pub(crate) fn adopt(&mut self, environment: &Environment) {
        self.environment.clone_from(environment);
    }

    /// How the statements on a table run. On first use the table is locked in this mode.
    pub(super) async fn runner(
        &mut self,
        (schema, table): (&str, &str),
        mode: &str,
    ) -> Result<Runner, BackendError> {
        let name = qualified(schema, table);
        if let Some(runner) = self.runners.get(&name) {
            return Ok(runner.clone());
        }
        let lock = format!("LOCK TABLE {name} IN {mode} MODE");
        // The runner is kept, so it must also suit the transaction's later writes.
        let access = if self.reading { Access::Read } else { Access::Write };
        let runner = self
            .session
            .runner_after(&lock, &name, &format!("{schema}.{table}"), access, &self.trusted_owners)
            .await?
            .within(&self.environment);
        self.runners.insert(name, runner.clone());
        Ok(runner)
    }

    /// Runs a query as the table's owner, or as the service account.
    pub(super) async fn query_as(
        &mut self,
        runner: &Runner,
        query: Query<'_>,
    ) -> Result<Vec<tokio_postgres::Row>, BackendError> {
        let Some(owner) = &runner.owner else { return self.session.query_as(runner, query).await };
        self.switch_to(owner).await?;
        let rows = self.session.query_as(runner, query).await;

        // A call that succeeds ends with RESET ALL, which turns the triggers on again.
        if rows.is_ok() {
            self.are_triggers_off = false;
        }
        rows.map_err(|error| error.denied_to(owner))
    }

    /// Prepares for a call as `owner`. The previous owner's deferred triggers fire first, because they must not get the
    /// privileges of the next.
    pub(super) async fn switch_to(&mut self, owner: &str) -> Result<(), BackendError> {
        if self.last_owner.as_ref().is_some_and(|last| last != owner) {
            self.fire_deferred().await?;
            self.set_constraints(self.deferred).await?;
        }
        self.last_owner = Some(owner.to_owned());
        Ok(())
    }

    /// Fires the deferred triggers that the last owner's code may have queued, as that owner.
    async fn fire_deferred(&mut self) -> Result<(), BackendError> {
        let Some(owner) = self.last_owner.take() else { return Ok(()) };
        if !self.session.owner_calls.as_ref().is_some_and(|calls| calls.may_have_deferred) {
            return Ok(());
        }
        self.are_triggers_off = false;
        self.session.fire_deferred_as(&owner).await.map_err(|error| error.denied_to(&owner))
    }

    /// Reads rows by key, and locks them unless the transaction only reads. With `keeps_keys` the lock is weaker, so that others
    /// may go on adding children to the rows. None if the rows no longer match the entry's layout.
    pub async fn rows(
        &mut self,
        entry: &Entry,
        keys: &[Vec<Datum>],
        keeps_keys: bool,
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        let lock = match (self.reading, keeps_keys) {
            (true, _) => "",
            (false, true) => " FOR NO KEY UPDATE",
            (false, false) => " FOR UPDATE",
        };
        let Ok(table) = &entry.table else { return Ok(None) };
        let runner = self.runner((&table.schema, &table.name), "ROW SHARE").await?;
        let mut found = Vec::new();
        for keys in keys.chunks(keys_per_query(table, runner.owner.is_some())) {
            let sql = before_images(table, keys.len()) + lock;
            let params = parameters(entry, keys);
            let query = Query { sql: &sql, params: &bound(&params), columns: &["oid", "bytea"] };
            let rows = self.query_as(&runner, query).await?;
            let Some(rows) = self.decode(entry, &rows).await? else { return Ok(None) };
            found.extend(rows);
        }
        Ok(Some(found))
    }

    /// For a table without a key: reads every row that equals one of these, and locks them unless the transaction only reads.
    /// `None` if the rows no longer match the entry's layout.
    pub async fn copies(
        &mut self,
        entry: &Entry,
        rows: &[&Row],
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        let Ok(table) = &entry.table else { return Ok(None) };
        let runner = self.runner((&table.schema, &table.name), "ROW SHARE").await?;
        let mut found = Vec::new();
        for rows in rows.chunks(rows_per_statement(table)) {
            let matching = Matching::copies(table, rows);
            let lock = if self.reading { "" } else { " FOR UPDATE" };
            let sql = matching.select("pg_catalog.record_send(t.*)", table) + lock;
            let values = values(entry, &matching);
            let arrays =
                matching.arrays.iter().map(|(oid, array)| (RawParameter::array(array), type_numbered(*oid)));
            let arrays = Vec::from_iter(arrays);
            let params = [bound(&values), bound(&arrays)].concat();
            let query = Query { sql: &sql, params: &params, columns: &["bytea"] };
            let copies = self.query_as(&runner, query).await?;
            let Some(copies) = self.decode(entry, &copies).await? else { return Ok(None) };
            // The query compares text forms, so it may also find rows with other values. Those could be counted twice, so only
            // the exact copies are kept.
            let wanted: HashSet<&Row> = rows.iter().copied().collect();
            found.extend(copies.into_iter().filter(|copy| wanted.contains(&copy.row)));
        }
        Ok(Some(found))
    }

    /// Decodes the last column of these rows. None if they do not match the entry's layout.
    pub(super) async fn decode(
        &mut self,
        entry: &Entry,
        rows: &[tokio_postgres::Row],
    ) -> Result<Option<Vec<Captured>>, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Ok(None) };
        let records = self.session.finish(records(rows))?;

        // `folds` are the key values that the server must compute, such as a `citext` in lower case.
        let folds = self.session.folds(entry, &records).await?;
        Ok(records.iter().map(|record| layout.decode(table, record, &folds)).collect())
    }

    /// Takes a hold on those of these rows that nobody has locked. `weak` means that the client's read is FOR KEY SHARE, the
    /// weakest row lock. Only FOR UPDATE conflicts with that, so the hold is then the stronger one.
    pub async fn hold(&mut self, entry: &Entry, keys: &[Vec<Datum>], weak: bool) -> Result<(), BackendError> {
        self.lock_free_rows(entry, keys, if weak { "UPDATE" } else { "NO KEY UPDATE" }).await.map(drop)
    }

    /// Locks those of these rows that nobody else has locked, with `FOR strength SKIP LOCKED`. Returns how many it has locked.
    pub(crate) async fn lock_free_rows(
        &mut self,
        entry: &Entry,
        keys: &[Vec<Datum>],
        strength: &str,
    ) -> Result<usize, BackendError> {
        let Ok(table) = &entry.table else { return Ok(0) };
        let runner = self.runner((&table.schema, &table.name), "ROW SHARE").await?;
        let mut locked = 0;
        for keys in keys.chunks(keys_per_query(table, runner.owner.is_some())) {
            // The outer query adds a column, because a call as the owner returns no rows for a query without columns.
            let sql = format!("SELECT 1 FROM ({}) held", hold_rows(table, keys.len(), strength));
            let params = parameters(entry, keys);
            let query = Query { sql: &sql, params: &bound(&params), columns: &["int4"] };
            locked += self.query_as(&runner, query).await?.len();
        }
        Ok(locked)
    }

    /// Defers all deferrable constraints, or has them checked now. Before a check, the triggers that an owner's code has queued
    /// fire as that owner, so that they do not run as the service account.
    pub(crate) async fn set_constraints(&mut self, deferred: bool) -> Result<(), BackendError> {
        if !deferred {
            self.fire_deferred().await?;
        }
        self.deferred = deferred;
        self.session
            .run(if deferred { "SET CONSTRAINTS ALL DEFERRED" } else { "SET CONSTRAINTS ALL IMMEDIATE" })
            .await
    }

    /// Takes one *step* of the undo, which is one reverse statement. It runs in a savepoint, because an error would abort the
    /// transaction. A `quiet` step fires no triggers.
    pub async fn take(&mut self, entry: &Entry, step: &Reverse<'_>, quiet: bool) -> Result<(), BackendError> {
        let Ok(table) = &entry.table else { return Ok(()) };
        let runner = self.runner((&table.schema, &table.name), "ROW EXCLUSIVE").await?;
        if let Some(owner) = &runner.owner {
            self.switch_to(owner).await?;
        }
        if quiet != self.are_triggers_off {
            self.session.run(if quiet { SUPPRESS_TRIGGERS } else { FIRE_TRIGGERS }).await?;
            self.are_triggers_off = quiet;
        }
        let statement = self.prepare(&step.sql).await?;
        let values = typed(step, statement.params().iter().cloned());

        // As the owner, the prepared statement only supplies the parameters' types. The step needs no savepoint here, because
        // after an error of such a call, `query_as` leaves the transaction as it was before the call.
        if runner.owner.is_some() {
            let query = Query { sql: &step.sql, params: &bound(&values), columns: &[] };
            return self.query_as(&runner, query).await.map(drop);
        }
        let params: Vec<&(dyn ToSql + Sync)> = values.iter().map(|(value, _)| value as _).collect();
        let client = self.session.ask();

        // These statements apply the runner's settings for the step, and take them back. They are empty if it has none.
        let (set, restore) = runner.around();
        let before = format!("SAVEPOINT step; {set}");
        let after = format!("RELEASE SAVEPOINT step; {restore}");
        // Pipelined in one round trip.
        let (saved, taken, released) = tokio::join!(
            client.batch_execute(&before),
            client.execute(&statement, &params),
            client.batch_execute(&after)
        );
        let done = self.session.finish(saved.and(taken).and(released));

        // After a unique or foreign key violation, the caller may try the steps in another order.
        if done.as_ref().is_err_and(BackendError::is_order_dependent) {
            self.session.run("ROLLBACK TO SAVEPOINT step; RELEASE SAVEPOINT step").await?;
        }
        done
    }

    /// Prepares a step, or takes it from `prepared`. Preparing neither plans nor evaluates, so it runs no code.
    async fn prepare(&mut self, sql: &str) -> Result<Statement, BackendError> {
        if let Some(statement) = self.prepared.get(sql) {
            return Ok(statement.clone());
        }
        let prepared = self.session.ask().prepare(sql).await;
        let statement = self.session.finish(prepared)?;
        if self.prepared.len() < PREPARED_LIMIT {
            self.prepared.insert(sql.to_owned(), statement.clone());
        }
        Ok(statement)
    }

    /// The name of a deferrable unique key in which one of these rows has a duplicate. Without triggers the server does not check
    /// that.
    pub(crate) async fn violated_deferrable_key(
        &mut self,
        entry: &Entry,
        rows: &[&Row],
    ) -> Result<Option<String>, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Ok(None) };
        let runner = self.runner((&table.schema, &table.name), "ROW SHARE").await?;
        let unique_keys = [&table.key].into_iter().chain(&table.uniques);
        for key in unique_keys.filter(|key| layout.deferrable.contains(&key.name)) {
            let columns =
                Vec::from_iter(key.parts.iter().map(|part| (&*table.columns[part.column].name, part.column)));
            let list =
                Vec::from_iter(columns.iter().map(|(name, _)| format!("t.{}", quote(name)))).join(", ");
            for rows in rows.chunks(rows_per_query(columns.len())) {
                let matching = Matching::columns(table, &columns, rows);
                let sql = format!("{} GROUP BY {list} HAVING count(*) > 1", matching.select("1", table));
                let params = values(entry, &matching);
                let query = Query { sql: &sql, params: &bound(&params), columns: &["int4"] };
                if !self.query_as(&runner, query).await?.is_empty() {
                    return Ok(Some(key.name.clone()));
                }
            }
        }
        Ok(None)
    }

    /// Deletes those of these large objects that still exist.
    pub(crate) async fn delete_large_objects(&mut self, oids: &[u32]) -> Result<(), BackendError> {
        let sql = "SELECT lo_unlink(oid) FROM pg_largeobject_metadata WHERE oid = ANY ($1)";
        self.session.query(sql, &[(&oids, Type::OID_ARRAY)]).await.map(drop)
    }

    pub async fn commit(mut self) -> Result<(), BackendError> {
        self.fire_deferred().await?;
        self.session.commit().await
    }

    pub async fn rollback(mut self) -> Result<(), BackendError> {
        self.session.roll_back().await
    }
}

/// The parts of a WITH clause that mark the record of the xid `$1` and the branch `$2` as undone. Only the row of part 0 stays,
/// and it keeps its bytes only if they are the whole record, since one part of several cannot be decoded.
pub(super) const MARK_UNDONE: &str = "rest AS (DELETE FROM atone.undo_log WHERE xid = $1 AND branch_id = $2 AND part > 0), \
    marked AS (UPDATE atone.undo_log SET status = 'UNDONE', record = CASE WHEN parts = 1 THEN record ELSE '' END \
    WHERE xid = $1 AND branch_id = $2 AND part = 0)";

pub(super) fn text(value: &String) -> (&(dyn ToSql + Sync), Type) {
    (value, Type::TEXT)
}

pub(super) fn number(value: &i64) -> (&(dyn ToSql + Sync), Type) {
    (value, Type::INT8)
}

/// The id's bits as a bigint.
pub(super) fn signed(branch: BranchId) -> i64 {
    branch.as_u64().cast_signed()
}
