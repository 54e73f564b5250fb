//! The service account's part of the search for uncaptured changes. It still sees the old row versions.
//!
//! A trigger or function may change rows that no statement returns. Before the local commit, the proxy searches their tables. The
//! old version of such a row has a non-zero `xmax`, and other connections still see it. This file lists the positions (`ctid`) of
//! those versions, and reads the ones that turn out to be the branch's as before images.
//!
//! A *lock name* is a table's name in lock keys, which for a partition is that of its root. `reader` gives a connection and a
//! `runner`, the role as which the table is read. `Session::finish` marks the connection as idle, and converts the driver's
//! error.

use super::{
    BackendError, Entry, Postgres,
    as_owner::Query,
    pool::{Param, Session},
    tx::records,
};
use atone_protocol::dyn_future;
use atone_sql::table::{Captured, Table};
use atone_undo_log::images::postgres::search::{held, rows_at};
use tokio_postgres::{Row, types::Type};

/// Maximum number of rows with a non-zero `xmax` in a searched table.
pub const HELD_LIMIT: usize = 1_000_000;

/// Row versions, as two array literals of the same length.
#[derive(Debug, Clone)]
pub struct Places {
    /// Their positions (`ctid`), as a `tid[]`.
    pub at: String,
    /// The transactions that have inserted them (`xmin`), as an `xid[]`. A position can be reused, so it alone does not identify
    /// a version.
    pub by: String,
}

/// The lock names of these tables, as visible to other sessions. Takes no table locks. It keeps only ordinary and partitioned
/// tables (`relkind`) that are permanent (`relpersistence`), since global transactions write no unlogged or foreign tables.
const LOCKED_AS: &str = "SELECT DISTINCT n.nspname || '.' || r.relname FROM pg_class c \
    JOIN pg_class r ON r.oid = coalesce(pg_partition_root(c.oid), c.oid) JOIN pg_namespace n ON n.oid = r.relnamespace \
    WHERE c.oid = ANY ($1) AND c.relkind IN ('r', 'p') AND c.relpersistence = 'p' ORDER BY 1";

impl Postgres {
    /// The lock names of the tables with these OIDs.
    #[dyn_future]
    pub async fn locked_as(&self, tables: &[u32]) -> Result<Vec<String>, BackendError> {
        if tables.is_empty() {
            return Ok(Vec::new());
        }
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(LOCKED_AS, &[(&tables, Type::OID_ARRAY)]).await?;
        session.finish(rows.iter().map(|row| row.try_get(0)).collect())
    }

    /// The id of a transaction that begins now. It is higher than every id that has been assigned before, so the client's queries
    /// use it as an upper bound for the ids of its own subtransactions.
    #[dyn_future]
    pub async fn newest_transaction(&self) -> Result<u64, BackendError> {
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query("SELECT pg_current_xact_id()::text::int8", &[]).await?;
        let number = rows.first().map(|row| row.try_get::<_, i64>(0)).transpose();
        Ok(session.finish(number)?.map_or(0, i64::cast_unsigned))
    }

    /// The ids of the open or aborted transactions that have deleted or updated some rows of system catalogs, as an array
    /// literal. Each of `sources` selects such rows, in the form `catalog t WHERE condition`, such as `pg_catalog.pg_largeobject
    /// t WHERE true`. The caller then checks whether the client's transaction is among them.
    pub async fn removers(&self, sources: &[String]) -> Result<String, BackendError> {
        let queries = sources
            .iter()
            .map(|source| format!("SELECT DISTINCT t.xmax::text FROM {source} AND t.xmax <> 0"));
        let sql = format!("SELECT ARRAY({})::text", Vec::from_iter(queries).join(" UNION "));
        let (mut session, _) = self.query_connection().await?;
        let rows = session.query(&sql, &[]).await?;
        session.finish(rows.iter().map(|row| row.try_get::<_, &str>(0)).collect())
    }

    /// The positions of the *held* rows that meet an SQL `condition`. A row is held if it has a non-zero `xmax`, so it is or was
    /// locked, deleted or updated. `None` if there are more than `HELD_LIMIT`.
    #[dyn_future]
    pub async fn held(
        &self,
        entry: &Entry,
        table: &Table,
        condition: &str,
    ) -> Result<Option<Places>, BackendError> {
        let (mut session, runner) = self.reader(entry, (&table.schema, &table.name)).await?;
        let query = Query {
            sql: &held(table, condition, HELD_LIMIT + 1),
            params: &[],
            columns: &["text", "text", "int8"],
        };
        let rows = session.read_as(&runner, query).await?;
        session.end_reading().await?;

        // The query gives one row: the positions, their `xmin` and their number. Both arrays are NULL if no row is held.
        let read = |row: &Row| {
            let none = || "{}".to_owned();
            let (at, by): (Option<String>, Option<String>) = (row.try_get(0)?, row.try_get(1)?);
            let places = Places { at: at.unwrap_or_else(none), by: by.unwrap_or_else(none) };
            Ok((row.try_get::<_, i64>(2)? <= HELD_LIMIT as i64).then_some(places))
        };
        Ok(session.finish(rows.first().map(read).transpose())?.flatten())
    }

    /// The rows that are still at these positions. A row is left out if another transaction has committed its deletion meanwhile.
    #[dyn_future]
    pub async fn rows_at(&self, entry: &Entry, places: &Places) -> Result<Vec<Captured>, BackendError> {
        let Ok(table) = &entry.table else { return Ok(Vec::new()) };
        let (mut session, runner) = self.reader(entry, (&table.schema, &table.name)).await?;
        let params: [Param<'_>; 2] = [(&places.at, Type::TEXT), (&places.by, Type::TEXT)];
        let query = Query { sql: &rows_at(table), params: &params, columns: &["bytea"] };
        let rows = session.read_as(&runner, query).await?;
        session.end_reading().await?;
        self.decode(&mut session, entry, &rows).await
    }

    /// Decodes the last column of these rows, a binary record, into row images with their lock keys. It has the server compute
    /// what those keys need: case-folded values, and the values of unique indexes on expressions.
    pub(super) async fn decode(
        &self,
        session: &mut Session,
        entry: &Entry,
        rows: &[Row],
    ) -> Result<Vec<Captured>, BackendError> {
        let (Ok(table), Some(layout)) = (&entry.table, &entry.as_postgres().layout) else {
            return Ok(Vec::new());
        };
        let records = session.finish(records(rows))?;
        let mut folds = session.folds(entry, &records).await?;
        session.load_index_values(entry, &self.trusted_owners, &records, &mut folds).await?;
        let decode =
            |record| layout.decode(table, record, &folds).ok_or_else(|| self.changed_meanwhile(entry));
        records.iter().copied().map(decode).collect()
    }

    /// The error for a row that does not fit the table's catalog entry.
    pub(super) fn changed_meanwhile(&self, entry: &Entry) -> BackendError {
        BackendError::misconfigured(&self.name, format!("table {} was altered concurrently", entry.name))
    }
}
