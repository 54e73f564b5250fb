//! Finds the keys that a statement is expected to lock: in its text and parameters, or by a read without locks.

use crate::postgres::{
    catalog::{backend_of, entry_of},
    link::{ADDED_COLUMNS, Link, Stop, unhex},
    results::{key_parts, keys_of},
    round_trip::{Place, side_query},
    statement::{Execution, Param},
    transaction::{Transaction, may_be_plain},
};
use crate::{
    backend::Entry,
    isolation::{locks::Locks, reservations::MAX_KEYS},
    wire::postgres::{Row, text_at},
};
use atone_undo_log::postgres::{Argument, ExpectedRows};
use std::sync::Arc;

/// A wait tells the client something of a table's rows, so it must be allowed to read them.
const RESOLVE: &str = "SELECT c.oid FROM pg_catalog.pg_class c WHERE c.oid = pg_catalog.to_regclass($1) \
    AND c.relkind IN ('r', 'p', 'i') AND c.relpersistence <> 't' AND pg_catalog.has_table_privilege(c.oid, 'SELECT')";

/// A statement that is about to run.
#[derive(Clone, Copy)]
pub struct ExpectedKeys<'a> {
    pub execution: &'a Execution,
    pub rows: &'a ExpectedRows,
}

/// What the keys in a statement say of its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Named {
    /// A read would add no key.
    All,
    /// It gives another unique key. The rows' own keys must be read, but no row can be hidden.
    UniqueKey,
    Nothing,
}

/// For each of the statement's tables, its entry if it can have global locks.
type Tables = [Option<Arc<Entry>>];

/// The entry of the table that a name means in the session.
pub async fn table_named(
    link: &mut Link,
    txn: &mut Transaction,
    name: &str,
) -> Result<Option<Arc<Entry>>, Stop> {
    let guessed = txn.targets.guess(name);
    if guessed == Some(None) || !may_be_plain(link, name) {
        return Ok(None);
    }
    let entry = entry_of(&link.resource, guessed.flatten()).await.ok().flatten();
    let place = Place::before_statement(link);
    if entry.is_some() || place == Place::Implicit || txn.targets.has_ddl() {
        return Ok(entry);
    }
    let oid = Box::pin(resolve_name(link, txn, place, name)).await?;
    txn.targets.guessed(name, oid);
    Ok(entry_of(&link.resource, oid).await.ok().flatten())
}

impl ExpectedKeys<'_> {
    pub async fn tables(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
    ) -> Result<Vec<Option<Arc<Entry>>>, Stop> {
        let mut tables = Vec::new();
        for name in &self.rows.tables {
            let entry = table_named(link, txn, &self.execution.statement.text[name.clone()]).await?;
            tables.push(
                entry.filter(|entry| entry.table.is_ok() && !link.resource.rules.excludes(&entry.name)),
            );
        }
        Ok(tables)
    }

    /// The keys whose values the statement gives, and how far they go.
    pub fn given(&self, tables: &Tables) -> (Locks, Named) {
        let mut locks = Locks::default();
        let [Some(entry)] = tables else {
            return (locks, if tables.iter().all(Option::is_none) { Named::All } else { Named::Nothing });
        };
        let (Ok(table), Some(layout)) = (&entry.table, &entry.postgres.layout) else {
            return (locks, Named::All);
        };
        let argument = |at| {
            let Param { kind, format, value } = self.execution.param(at);
            Some(Argument { kind, binary: format == 1, value: value? })
        };
        let (given, complete) = self.rows.given_keys(table, layout, &argument);
        locks.given(&entry.name, &given, self.rows.intent);
        let named = match (complete, given.names_rows) {
            (true, _) => Named::All,
            (false, true) => Named::UniqueKey,
            (false, false) => Named::Nothing,
        };
        (locks, named)
    }

    /// For `INSERT … SELECT`: the keys of the rows that its query gives now.
    pub async fn selected(
        &self,
        link: &mut Link,
        txn: &mut Transaction,
        tables: &Tables,
    ) -> Result<Locks, Stop> {
        let (place, statement) = (Place::before_statement(link), &self.execution.statement);
        let table = tables.first().and_then(|entry| entry.as_ref()?.table.as_ref().ok());
        let table = table.filter(|_| place != Place::Implicit && !statement.has_hidden_effects());
        let Some((sql, params, columns)) =
            table.and_then(|table| self.rows.source_query(&statement.text, table))
        else {
            return Ok(Locks::default());
        };
        let params = self.execution.params(&params);
        let rows =
            self.rows.with_source(columns, side_query(link, txn, place, &sql, &params, MAX_KEYS).await?);
        Ok(ExpectedKeys { rows: &rows, ..*self }.given(tables).0)
    }

    /// The keys of the rows that match now.
    pub async fn read(&self, link: &mut Link, txn: &mut Transaction, tables: &Tables) -> Result<Locks, Stop> {
        let (mut locks, place, statement) =
            (Locks::default(), Place::before_statement(link), &self.execution.statement);
        let parts: Vec<_> = tables
            .iter()
            .map(|entry| Some(entry.as_ref().map(|entry| key_parts(entry, false)).unwrap_or_default()))
            .collect();
        let may_run = place != Place::Implicit && !statement.has_hidden_effects();
        let query = may_run.then(|| self.rows.query(&statement.text, &parts)).flatten();
        let Some((sql, params)) = query else { return Ok(locks) };
        let params = self.execution.params(&params);
        let limit = if self.execution.limit > 0 && self.rows.is_read() {
            self.execution.limit.min(MAX_KEYS)
        } else {
            MAX_KEYS
        };
        let rows = side_query(link, txn, place, &sql, &params, limit).await?;
        for (from_end, entry) in tables.iter().rev().enumerate() {
            let Some(entry) = entry else { continue };
            let record =
                |row: &Row| unhex(text_at(row, row.len().checked_sub(from_end * ADDED_COLUMNS + 2)?)?);
            let records: Vec<_> = rows.iter().filter_map(record).collect();
            let Ok(folds) = backend_of(&link.resource)
                .folds(entry, &Vec::from_iter(records.iter().map(Vec::as_slice)))
                .await
            else {
                continue;
            };
            for row in records
                .iter()
                .filter_map(|record| keys_of(std::slice::from_ref(entry), entry, record, &folds))
            {
                locks.matched(&entry.name, &row, self.rows.intent);
            }
        }
        Ok(locks)
    }
}

/// The OID that a relation's name has in the session. It takes no lock.
pub async fn resolve_name(
    link: &mut Link,
    txn: &mut Transaction,
    place: Place,
    name: &str,
) -> Result<Option<u32>, Stop> {
    let rows = side_query(link, txn, place, RESOLVE, &[Param::text(name)], 1).await?;
    Ok(rows.first().and_then(|row| text_at(row, 0)?.parse().ok()))
}
