//! Finds the keys that a statement is expected to lock: in its text and parameters, or by a read without locks.

use super::side_query::{self, Place, Stop};
use crate::{
    backend::Entry,
    isolation::{locks::Locks, reservations::MAX_KEYS},
    postgres::{
        Connection, Transaction,
        capture::columns::{ADDED_COLUMNS, unhex},
        isolation::{
            local_writes::{key_parts, keys_of},
            name_cache::{cache_guess, guess},
            targets::may_be_plain,
        },
        missed_rows::queries::{self, Param, text},
        prepared::Prepared,
    },
    wire::postgres::Bind,
};
use atone_undo_log::postgres::{Argument, ExpectedRows};
use std::sync::Arc;

/// A wait tells the client something of a table's rows, so it must be allowed to read them.
const RESOLVE: &str = "SELECT c.oid FROM pg_catalog.pg_class c WHERE c.oid = pg_catalog.to_regclass($1) \
    AND c.relkind IN ('r', 'p', 'i') AND c.relpersistence <> 't' AND pg_catalog.has_table_privilege(c.oid, 'SELECT')";

/// A statement that is about to run.
pub struct Expected<'a> {
    pub statement: &'a Prepared,
    pub rows: &'a ExpectedRows,
    pub bind: &'a Bind,
    /// The row limit of its Execute, or 0.
    pub most: usize,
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
pub async fn table(
    conn: &mut Connection,
    txn: &mut Transaction,
    name: &str,
) -> Result<Option<Arc<Entry>>, Stop> {
    let guessed = guess(&txn.targets, name);
    if guessed == Some(None) || !may_be_plain(conn, name) {
        return Ok(None);
    }
    let entry = queries::entry(conn, guessed.flatten()).await.ok().flatten();
    let place = Place::of(conn, txn);
    if entry.is_some() || place == Place::Implicit || txn.targets.defines {
        return Ok(entry);
    }
    let oid = resolve(conn, txn, place, name).await?;
    cache_guess(&txn.targets, name, oid);
    Ok(queries::entry(conn, oid).await.ok().flatten())
}

impl Expected<'_> {
    pub async fn tables(
        &self,
        conn: &mut Connection,
        txn: &mut Transaction,
    ) -> Result<Vec<Option<Arc<Entry>>>, Stop> {
        let mut tables = Vec::new();
        for name in &self.rows.tables {
            let entry = table(conn, txn, &self.statement.text[name.clone()]).await?;
            tables.push(
                entry.filter(|entry| entry.table.is_ok() && !conn.resource.rules.excludes(&entry.name)),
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
            let Param { kind, format, value } = Param::of_client(self.statement, self.bind, at);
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
        conn: &mut Connection,
        txn: &mut Transaction,
        tables: &Tables,
    ) -> Result<Locks, Stop> {
        let (place, statement) = (Place::of(conn, txn), self.statement);
        let table = tables.first().and_then(|entry| entry.as_ref()?.table.as_ref().ok());
        let table = table.filter(|_| place != Place::Implicit && !statement.has_hidden_effects());
        let Some((sql, params, columns)) =
            table.and_then(|table| self.rows.source_query(&statement.text, table))
        else {
            return Ok(Locks::default());
        };
        let params: Vec<_> =
            params.into_iter().map(|at| Param::of_client(statement, self.bind, at)).collect();
        let rows =
            self.rows.with_source(columns, side_query::run(conn, txn, place, &sql, &params, MAX_KEYS).await?);
        Ok(Expected { rows: &rows, ..*self }.given(tables).0)
    }

    /// The keys of the rows that match now.
    pub async fn read(
        &self,
        conn: &mut Connection,
        txn: &mut Transaction,
        tables: &Tables,
    ) -> Result<Locks, Stop> {
        let (mut locks, place, statement) = (Locks::default(), Place::of(conn, txn), self.statement);
        let parts: Vec<_> = tables
            .iter()
            .map(|entry| Some(entry.as_ref().map(|entry| key_parts(entry, false)).unwrap_or_default()))
            .collect();
        let may_run = place != Place::Implicit && !statement.has_hidden_effects();
        let query = may_run.then(|| self.rows.query(&statement.text, &parts)).flatten();
        let Some((sql, params)) = query else { return Ok(locks) };
        let params: Vec<_> =
            params.into_iter().map(|at| Param::of_client(statement, self.bind, at)).collect();
        let most = if self.most > 0 && self.rows.is_read() { self.most.min(MAX_KEYS) } else { MAX_KEYS };
        let rows = side_query::run(conn, txn, place, &sql, &params, most).await?;
        for (from_end, entry) in tables.iter().rev().enumerate() {
            let (Some(entry), Some(backend)) = (entry, conn.resource.backend.postgres()) else { continue };
            let record =
                |row: &queries::Row| unhex(text(row, row.len().checked_sub(from_end * ADDED_COLUMNS + 2)?)?);
            let records: Vec<_> = rows.iter().filter_map(record).collect();
            let Ok(folds) = backend.folds(entry, &Vec::from_iter(records.iter().map(Vec::as_slice))).await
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
pub(super) async fn resolve(
    conn: &mut Connection,
    txn: &mut Transaction,
    place: Place,
    name: &str,
) -> Result<Option<u32>, Stop> {
    let rows = side_query::run(conn, txn, place, RESOLVE, &[Param::text(name)], 1).await?;
    Ok(rows.first().and_then(|row| text(row, 0)?.parse().ok()))
}
