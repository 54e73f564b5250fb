//! Finds the keys that a statement is expected to lock: in its text and parameters, or by a read without locks.
//!
//! For example, `UPDATE t SET n = 0 WHERE id = 7` *gives* its key, so no query is needed. For `WHERE status = 'new'` the proxy
//! first reads the keys of the matching rows. The session then reserves the keys at the coordinator (see the parent module).
//!
//! A row is *hidden* if it met the statement's condition until an undecided change.
//!
//! `Locks` collects the keys: `given` adds those from the statement's values, and `matched` those of a row that was read.
//!
//! `ExpectedRows` is what the statement's text says of its rows, and its `Intent` is what happens to them: insert, update, delete
//! or a shared lock. `txn.targets` caches which table a name means in the session. `Folds` are the key values that only the
//! server can compute, such as those of a unique index on an expression.
//!
//! A *side query* is a query that the proxy runs on the client's connection before the statement. `Place` is the server's state
//! at that time: idle, in a block between BEGIN and COMMIT, or in the implicit transaction of a pipeline. A *record* is one row's
//! key values, packed into one binary value. `Stop` says why the statement does not go on.

use crate::{
    catalog::{backend_of, entry_of, entry_unless_locked},
    link::{ADDED_COLUMNS, Link, Stop},
    results::keys_of,
    round_trip::{Extent, Place, recurring_query, side_query, side_query_keeping},
    statement::{Execution, Param, Statement, TablePlan},
    transaction::{NameGuess, NamedRows, Transaction, may_be_plain},
};
use atone_protocol::Xid;
use atone_proxy_branch::resource::Resource;
use atone_proxy_database::{Entry, Reference};
use atone_proxy_io::wire::postgres::{Row, text_at};
use atone_proxy_isolation::{cascades::Cascading, locks::Locks, reservations::MAX_KEYS};
use atone_sql::{
    condition::Conditions,
    decode_hex,
    postgres::{Class, Filled, Verb, quote},
    table::{Intent, KeyPart, Table},
};
use atone_undo_log::images::postgres::{ExpectedRows, Folds, KeySources, ProposedRows};
use std::sync::Arc;

/// Returns the OID of the relation named `$1`, and whether the client may read all of its columns. Only a table, a partitioned
/// table or an index is found, and no temporary one.
/// Indexes are included for `ddl::queue`, which resolves the names in DDL such as `DROP INDEX` with the same query.
///
/// A wait tells the client something of a table's rows, so it must be allowed to read at least one column.
/// `to_regclass` fails for a schema that the client may not use, which a view or a routine can name.
const RESOLVE: &str = "SELECT c.oid, pg_catalog.has_table_privilege(c.oid, 'SELECT') FROM pg_catalog.pg_class c \
    WHERE c.oid = (SELECT pg_catalog.to_regclass($1) WHERE NOT EXISTS ( \
      SELECT FROM pg_catalog.pg_namespace n, pg_catalog.parse_ident($1, false) parts WHERE parts[2] IS NOT NULL \
      AND n.nspname = parts[1]::pg_catalog.name AND NOT pg_catalog.has_schema_privilege(n.oid, 'USAGE'))) \
    AND c.relkind IN ('r', 'p', 'i') AND c.relpersistence <> 't' \
    AND pg_catalog.has_any_column_privilege(c.oid, 'SELECT')";

/// The columns of a table that the client may not read.
const UNREADABLE: &str = "SELECT a.attname FROM pg_catalog.pg_attribute a WHERE a.attrelid = $1 AND a.attnum > 0 \
    AND NOT pg_catalog.has_column_privilege(a.attrelid, a.attnum, 'SELECT')";

/// A statement that is about to run.
pub(crate) struct ExpectedKeys<'a> {
    pub execution: &'a Execution,
    pub rows: &'a ExpectedRows,
    /// The statement's plan, for those of its tables that can have global locks.
    pub tables: TablePlan<'a>,
}

/// What the keys in a statement say of its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Named {
    /// The statement gives all keys of its rows, so a read would add none.
    All,
    /// The statement gives another unique key. The rows' own keys must be read. Hidden rows need no search, because the
    /// reservation of the given key waits for its holder anyway.
    UniqueKey,
    /// The statement gives no key that limits its rows. They must be read, and some may be hidden.
    Nothing,
}

/// The entry of the table that a name means in the session. This fails if the catalog cannot be read, because a statement
/// without its tables would not be checked for undecided rows.
pub(crate) async fn table_named(
    link: &mut Link,
    txn: &mut Transaction,
    name: &str,
) -> Result<Option<Arc<Entry>>, Stop> {
    // From PostgreSQL 18 on, a procedure cannot commit after another statement in its pipeline. The lookup would be such a
    // statement. So within an implicit transaction the cached names must do, unless that transaction may have changed what names
    // mean.
    let may_query = Place::before_statement(link) != Place::Implicit || txn.targets.may_have_changed_names();
    find_table(link, txn, name, may_query).await
}

/// Like [`table_named`]. Without `may_query`, only a name that the session has used before is found.
pub(crate) async fn find_table(
    link: &mut Link,
    txn: &mut Transaction,
    name: &str,
    may_query: bool,
) -> Result<Option<Arc<Entry>>, Stop> {
    // Try the cache first. `may_be_plain` is false for a name that cannot be resolved, such as one with a database prefix.
    let cached = txn.targets.guess(name);
    if cached == NameGuess::NoTable || !may_be_plain(link, name) {
        return Ok(None);
    }

    // A table that DDL has locked gets no entry, because the statement must wait for it in the server.
    let entry = entry_unless_locked(&link.resource, cached.oid()).await?;
    let place = Place::before_statement(link);

    // If the cache has given no entry, ask the server. That is skipped after DDL in this transaction (`has_ddl`), because the
    // name may then mean a table that the service account cannot see yet.
    if entry.is_some() || !may_query || txn.targets.has_ddl() {
        return Ok(entry);
    }
    let oid = Box::pin(resolve_name(link, txn, place, name)).await?;

    // After an error the query has not run, so its `None` must not be cached as "no table".
    if oid.is_some() || link.can_run() {
        txn.targets.guessed(name, oid);
    }
    Ok(entry_unless_locked(&link.resource, oid).await?)
}

impl<'a> ExpectedKeys<'a> {
    /// Resolves the statement's tables.
    pub(crate) async fn of(
        link: &mut Link,
        txn: &mut Transaction,
        execution: &'a Execution,
        rows: &'a ExpectedRows,
    ) -> Result<Self, Stop> {
        let plan = &execution.statement.plan;
        let mut entries = Vec::with_capacity(plan.tables.len());
        for name in &plan.tables {
            // Unlike `table_named`, ask the server even in an implicit transaction. The statement is a write or locking read, and
            // not a procedure that must be able to commit. A failed lookup fails that transaction, but the statement would have
            // failed on the same name.
            let may_query = true;
            let mut entry = find_table(link, txn, name, may_query).await?;
            if let Some(found) = &entry
                && compares_unreadable_column(link, txn, execution, found).await?
            {
                entry = None;
            }

            // A table has no global locks if it cannot be captured (`table` is an error), or if it is never locked or undone
            // (`is_unprotected`), as one that the configuration excludes.
            entries.push(
                entry.filter(|entry| entry.table.is_ok() && !entry.is_unprotected(&link.resource.rules)),
            );
        }
        Ok(Self { execution, rows, tables: link.plans.on_tables(plan, &entries) })
    }

    /// The keys whose values the statement gives, and whether they name all of its rows.
    pub(crate) fn given(&self) -> (Locks, Named) {
        if let Some(sources) = self.tables.key_sources() {
            return self.keys_from(sources);
        }
        // Only a read can find the rows of a join. Otherwise there is no table with global locks, and `All` says that nothing is
        // left to read.
        let entries = self.tables.entries();
        let is_join = entries.len() > 1 && entries.iter().any(Option::is_some);
        (Locks::default(), if is_join { Named::Nothing } else { Named::All })
    }

    /// Builds the keys of the statement's only table from the statement's constants and parameters.
    fn keys_from(&self, sources: &KeySources) -> (Locks, Named) {
        let mut locks = Locks::default();
        let Some(entry) = self.tables.only_entry() else { return (locks, Named::All) };
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
            return (locks, Named::All);
        };

        let (given, gives_all_keys) =
            sources.given_keys(table, layout, &|marker| self.execution.argument(marker));
        locks.given(&entry.name, &given, self.rows.intent);
        let named = if gives_all_keys {
            // The statement is an INSERT, or its WHERE lists values of the row key.
            Named::All
        } else if given.names_rows {
            Named::UniqueKey
        } else {
            Named::Nothing
        };
        (locks, named)
    }

    /// Whether one of the plan's queries may run ahead of the statement. An implicit transaction has no savepoint that would
    /// catch its error, and a view or function that writes or locks must not run twice.
    fn may_query(&self, place: Place) -> bool {
        place != Place::Implicit && !self.execution.statement.has_hidden_effects()
    }

    /// The rows that the statement will store, if it is worth a query to have the server compute their keys. For `INSERT …
    /// SELECT` that is always so, since the proxy knows none of its keys. For another write it is so only while other
    /// transactions have global locks in its table.
    pub(crate) fn proposed_rows(&self, link: &Link, xid: Option<Xid>) -> Option<&Arc<ProposedRows>> {
        let rows = self.tables.proposed_rows()?;
        let is_insert_select = rows.are_selected() && self.rows.intent == Intent::Insert;
        if !is_insert_select {
            let entry = self.tables.only_entry()?;
            if !link.resource.undecided.has_holders(&entry.name, xid) {
                return None;
            }
        }
        if self.may_query(Place::before_statement(link)) { Some(rows) } else { None }
    }

    /// The keys of those rows. `None` if the query has failed, or there are no rows.
    pub(crate) async fn computed(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        rows: &ProposedRows,
    ) -> Result<Option<Locks>, Stop> {
        let Some(entry) = self.tables.only_entry() else { return Ok(None) };
        let Some(keys) = entry.table_keys() else { return Ok(None) };
        let Some(query) = rows.key_query(&keys, self.execution.statement.values()) else { return Ok(None) };
        let records = self.records(link, txn, &query.query).await?;
        let mut locks = Locks::default();
        let folds = folds_of(&link.resource, entry, &records).await;
        for record in &records {
            if let Some(given) = query.decode(&keys, record, &folds) {
                locks.given(&entry.name, &given, self.rows.intent);
            }
        }
        Ok((!records.is_empty()).then_some(locks))
    }

    /// The statement's only table, if the statement may change other tables through that table's foreign keys.
    pub(crate) fn cascading(&self, xid: Option<Xid>) -> Option<Cascading<'_>> {
        let Class::Write(write) = self.execution.statement.class() else { return None };
        let table = self.tables.only_entry()?;
        Some(Cascading { table, intent: self.rows.intent, assigned: &write.assigned, xid })
            .filter(Cascading::has_cascades)
    }

    /// The keys of the rows that those cascades would reach now, in the tables that have undecided rows.
    pub(crate) async fn cascaded(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        write: Cascading<'_>,
    ) -> Result<Locks, Stop> {
        let mut locks = Locks::default();
        let resource = link.resource.clone();
        let resource = &resource;
        // A child table that cannot be looked up gets no reservation. The check at the commit still finds its global locks.
        let child_of = |key: Reference| async move { entry_of(resource, Some(key.oid)).await.ok().flatten() };
        for cascade in write.contended(&resource.undecided, child_of).await {
            // This query selects the rows that the write matches.
            let Some(query) = self.tables.matching_rows() else { break };
            if !self.may_query(Place::before_statement(link)) {
                break;
            }
            let Some(matching) = query.filled(self.execution.statement.values()) else { break };
            let Some(keys) = cascade.child.table_keys() else { continue };

            let child_record = keys.layout.key_parts(keys.table, None).in_hexadecimal("c");
            let reached_children = cascade.rows(&matching.sql, quote);
            let sql = format!("SELECT {child_record} FROM ({reached_children}) c");
            let records = self.records(link, txn, &Filled { sql, ..matching }).await?;
            let folds = folds_of(&link.resource, &cascade.child, &records).await;
            for record in &records {
                if let Some(row) = keys.layout.decode_keys(keys.table, keys.index_values, record, &folds) {
                    locks.matched(&cascade.child.name, &row, cascade.intent);
                }
            }
        }
        Ok(locks)
    }

    /// Runs a query whose only column is a record in hexadecimal.
    async fn records(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        query: &Filled,
    ) -> Result<Vec<Vec<u8>>, Stop> {
        let place = Place::before_statement(link);
        let params = self.execution.params(&query.params);
        let rows = side_query(link, txn, place, &query.sql, &params, MAX_KEYS).await?;
        Ok(rows.iter().filter_map(|row| decode_hex(text_at(row, 0)?)).collect())
    }

    /// The keys of the rows that match now. `None` if they cannot be read before the statement.
    pub(crate) async fn read(&self, link: &mut Link, txn: &mut Transaction) -> Result<Option<Locks>, Stop> {
        let mut locks = Locks::default();
        let place = Place::before_statement(link);

        // Run the statement's condition as a query that returns the keys of each table.
        let Some(query) = self.tables.key_query() else { return Ok(None) };
        if !self.may_query(place) {
            return Ok(None);
        }
        let Some(query) = query.filled(self.execution.statement.values()) else { return Ok(None) };
        let params = self.execution.params(&query.params);

        // An Execute may fetch only `limit` rows of a locking read. A `limit` of 0 means all rows.
        let limit = if self.execution.limit > 0 && self.rows.is_read() {
            self.execution.limit.min(MAX_KEYS)
        } else {
            MAX_KEYS
        };
        let wanted = Extent { rows: limit, columns: self.tables.entries().len() * ADDED_COLUMNS };
        let statement = &self.execution.statement;
        let rows = match self.tables.only_entry() {
            Some(table) if statement.has_reusable_body() => {
                // The query stays prepared while the table's definition has this version.
                let version = Some(table.confirmed.version());
                Box::pin(recurring_query(link, txn, place, &query.sql, &params, wanted, version)).await?
            }
            Some(_) | None => side_query_keeping(link, txn, place, &query.sql, &params, wanted).await?,
        };

        // Decode the keys of each table. The proxy's columns are at the end of each row, so the tables are counted from the last.
        for (tables_after, entry) in self.tables.entries().iter().rev().enumerate() {
            let Some(entry) = entry else { continue };
            let records: Vec<_> = rows.iter().filter_map(|row| record_in(row, tables_after)).collect();
            let record_slices = Vec::from_iter(records.iter().map(Vec::as_slice));
            let Ok(folds) = backend_of(&link.resource).folds(entry, &record_slices).await else {
                return Ok(None);
            };

            let tables_with_only_keys = std::slice::from_ref(entry);
            for record in &records {
                if let Some(row) = keys_of(tables_with_only_keys, entry, record, &folds) {
                    locks.matched(&entry.name, &row, self.rows.intent);
                }
            }
        }
        Ok(Some(locks))
    }
}

/// One table's record in a row of the key query. Each table has `ADDED_COLUMNS` columns at the end of the row, and the last but
/// one of them holds its record. `tables_after` is the number of tables whose columns follow this table's.
fn record_in(row: &Row, tables_after: usize) -> Option<Vec<u8>> {
    let column = row.len().checked_sub(tables_after * ADDED_COLUMNS + 2)?;
    decode_hex(text_at(row, column)?)
}

/// The folded key values of these records. If they cannot be computed, those keys are not reserved, and the commit checks them.
async fn folds_of(resource: &Resource, entry: &Entry, records: &[Vec<u8>]) -> Folds {
    let records = Vec::from_iter(records.iter().map(Vec::as_slice));
    backend_of(resource).folds(entry, &records).await.unwrap_or_default()
}

/// The OID that a relation's name has in the session. It takes no lock.
pub(crate) async fn resolve_name(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    name: &str,
) -> Result<Option<u32>, Stop> {
    let rows = side_query(link, txn, place, RESOLVE, &[Param::text(name)], 1).await?;
    let column = |at| text_at(rows.first()?, at);
    let oid = column(0).and_then(|oid| oid.parse().ok());

    let may_read_only_some_columns = column(1) == Some("f");
    if may_read_only_some_columns && let Some(oid) = oid {
        txn.targets.note_column_grants(oid);
    }
    Ok(oid)
}

/// Whether the server will refuse a statement, because it compares a column of this table that the client may not read. Such a statement
/// must not wait first, which would tell whether an undecided row has that value.
pub(crate) async fn compares_unreadable_column(
    link: &mut Link,
    txn: &mut Transaction,
    execution: &Execution,
    entry: &Entry,
) -> Result<bool, Stop> {
    let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else { return Ok(false) };
    if !txn.targets.has_column_grants(layout.oid) || !link.resource.undecided.has_holders(&entry.name, None) {
        return Ok(false);
    }
    let place = Place::before_statement(link);
    let params = [Param::text(&layout.oid.to_string())];
    let unreadable = Box::pin(side_query(link, txn, place, UNREADABLE, &params, 0)).await?;
    let is_unreadable = |column: &str| unreadable.iter().any(|row| text_at(row, 0) == Some(column));
    for table_use in execution.statement.plan.conditions().into_iter().flat_map(Conditions::uses) {
        let is_this_table = table_use.path().last() == Some(&table.name);
        if is_this_table && table_use.restriction().predicate.columns().into_iter().any(is_unreadable) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The keys of a statement outside any global transaction, taken from its text and parameters. It serves a statement to which the
/// proxy cannot add columns that return the keys. `None` unless the result has every key that must be checked for global locks.
pub(crate) async fn rows_named_by(
    link: &Link,
    txn: &Transaction,
    execution: &Execution,
) -> Result<Option<NamedRows>, Stop> {
    let statement = &execution.statement;
    let plan = &statement.plan;
    let ([name], Some(rows)) = (statement.tables(), plan.expected_rows()) else { return Ok(None) };

    // A function or view might write or lock further rows.
    let is_understood = link.uses_utf8() && !statement.calls() && !statement.has_hidden_effects();
    if !is_understood || !txn.checks_local_writes(link) || txn.targets.has_ddl() {
        return Ok(None);
    }
    let Some(entry) = entry_unless_locked(&link.resource, txn.targets.guess(name).oid()).await? else {
        return Ok(None);
    };
    let Ok(table) = &entry.table else { return Ok(None) };
    if !row_keys_suffice(statement, &entry, table) {
        return Ok(None);
    }
    let tables = link.plans.on_tables(plan, &[Some(entry.clone())]);
    let (locks, named) = ExpectedKeys { execution, rows, tables }.given();
    if named != Named::All || locks.is_empty() {
        return Ok(None);
    }
    Ok(Some(NamedRows { table: entry, locks }))
}

/// Whether the keys of its rows are all that a statement must check for global locks. That is not so if it may change another
/// unique or referenced value. `DELETE … WHERE id = 1` also removes the row's `email`, which an undecided child may reference.
fn row_keys_suffice(statement: &Statement, entry: &Entry, table: &Table) -> bool {
    let is_in_row_key = |part: &KeyPart| table.key.parts.contains(part);

    // `derived` has the keys that involve more than stored columns, such as a unique index on an expression.
    match statement.class() {
        // A trigger may assign any column.
        Class::Write(write) if write.verb == Verb::Update => {
            entry.as_postgres().trigger_bodies.is_empty()
                && table.derived.is_empty()
                && !write.assigned.iter().any(|column| table.is_in_a_key(column))
        }
        Class::Write(write) if write.verb == Verb::Delete => {
            table.derived.is_empty() && table.referenced.iter().flat_map(|key| &key.parts).all(is_in_row_key)
        }
        // A locking read qualifies unless it also returns rows of tables that it does not lock.
        Class::Locking(Some(_)) => !statement.plan.traits.reads_unlocked_tables,
        _ => false,
    }
}
