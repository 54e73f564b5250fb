//! The schema version of a PostgreSQL table: the row versions of its catalog rows.
//!
//! DDL rewrites those rows, which changes their `xmin`. So an equal version shows cheaply that a table's *entry*, the proxy's
//! cached description of it, is still right. An entry's `confirmed` has the version at which it was last found right. Its
//! `layout` has the table's OID and binary row format, and is `None` if the rows cannot be captured.
//!
//! A table's *surroundings* are the other objects on which its entry depends, such as its types. A *simple* table can run no
//! user-defined code, except in its defaults and triggers. `t_is_simple!` is the SQL condition for that, on `pg_class t`.

use super::{Postgres, batch::Request, code_sql::t_is_simple, pool::Session};
use crate::{BackendError, Entry, Version};
use atone_protocol::dyn_future;
use std::{collections::BTreeMap, sync::Arc, time::Instant};
use tokio_postgres::{Error, Row, types::Type};

/// SQL for the `xmin` of each row in `$catalog` whose `$column` is the OID of `pg_class c`. The call of `to_tsvector` is never
/// evaluated, because no OID is 0. The catalog is small, and that call makes the planner expect each row to be costly, so that it
/// uses the index and does not scan the catalog.
macro_rules! xmins {
    ($catalog:literal, $column:literal) => {
        concat!(
            "ARRAY(SELECT xmin FROM pg_catalog.",
            $catalog,
            " WHERE ",
            $column,
            " = c.oid AND (",
            $column,
            " <> 0 OR pg_catalog.to_tsvector(",
            $column,
            "::pg_catalog.text) IS NULL))"
        )
    };
}

/// The version of `pg_class c` alone, without its partitions. A foreign key of another table counts too, through the internal
/// triggers that it has on this one.
macro_rules! version_of_c {
    () => {
        concat!(
            "pg_catalog.concat(c.xmin, c.relhassubclass, c.relhastriggers, c.relhasrules, \
                c.relnamespace::pg_catalog.regnamespace, \
                (SELECT pg_catalog.concat(pg_catalog.array_agg(xmin), CASE WHEN pg_catalog.bool_or(atthasdef) THEN ",
            xmins!("pg_attrdef", "adrelid"),
            " END) FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attnum > 0), ",
            xmins!("pg_constraint", "conrelid"),
            ", CASE WHEN c.relhasindex THEN ", xmins!("pg_index", "indrelid"),
            " END, CASE WHEN c.relhastriggers THEN ", xmins!("pg_trigger", "tgrelid"),
            " END, CASE WHEN c.relhasrules THEN ", xmins!("pg_rewrite", "ev_class"),
            " END, CASE WHEN c.relrowsecurity THEN ", xmins!("pg_policy", "polrelid"),
            " END)"
        )
    };
}

/// The version of the table with this OID, which depends on its partitions and its ancestors.
macro_rules! version_of {
    ($oid:literal) => {
        concat!(
            "(WITH RECURSIVE tree(oid) AS (SELECT ",
            $oid,
            " UNION ALL SELECT unnest(ARRAY( \
                SELECT inhrelid FROM pg_inherits WHERE inhparent = tree.oid)) FROM tree) \
            SELECT string_agg(",
            version_of_c!(),
            ", ' ') FROM pg_class c WHERE c.relkind IN ('r', 'p') \
            AND c.oid = ANY (ARRAY(TABLE tree UNION ALL SELECT pg_partition_ancestors(",
            $oid,
            ")::oid)))"
        )
    };
}

/// The OID `$1`, and the version of that table.
pub(super) const QUERY: &str = concat!("SELECT $1, ", version_of!("$1"));
/// The OID and version of each of the tables named in `$1`, for an undo that sends its statements together. Those would run
/// before the proxy has seen this result, so the query itself aborts the transaction unless all tables are simple.
///
/// The undo may run code that a table's owner has chosen, so the query also checks the owners. `$2` is the role as which the undo
/// runs, and each table must belong to it. It is NULL if the undo runs as the service account. Each owner must then be one of the
/// trusted roles `$3`, or have the service account's privileges anyway.
///
/// The abort is a division by zero, since `false::int4` is 0. `c` and `t` are the same row of `pg_class`, under the names that
/// the two macros expect. `OFFSET 0` keeps its lookup a subquery that runs once for each name.
pub(super) const OF_SIMPLE: &str = concat!(
    "SELECT c.oid, ",
    version_of_c!(),
    ", 1 / (",
    t_is_simple!(),
    " AND coalesce(pg_get_userbyid(t.relowner)::text = $2, \
            pg_has_role(t.relowner, current_user, 'MEMBER') OR pg_get_userbyid(t.relowner)::text = ANY ($3)))::int4 \
        FROM unnest($1) n (name), \
        LATERAL (SELECT *, xmin FROM pg_class WHERE oid = to_regclass(n.name) OFFSET 0) c, LATERAL (SELECT c.*) t"
);

/// Returns five columns for each of the tables `$1`:
///
/// 1. Its OID.
/// 2. Its version.
/// 3. The version of its surroundings, which is what else the entry of a table without code depends on: its types, the names and
///    expressions across its foreign keys, privileges and publications.
/// 4. Whether any trigger in the database is deferrable.
/// 5. Whether the table is simple.
///
/// 16384 is the first OID of user-defined objects, so built-in types are left out. `tgconstrrelid` is the table at the other end
/// of a foreign key, which that key's internal triggers name. `pg_statistic_ext` has the extended statistics, which may be on
/// expressions.
pub(super) const WITH_SURROUNDINGS: &str = concat!(
    "SELECT t.oid, ",
    version_of!("t.oid"),
    ", concat(ARRAY(SELECT y.xmin FROM pg_attribute a JOIN pg_type y ON y.oid = a.atttypid WHERE a.attrelid = t.oid AND a.atttypid >= 16384), \
        ARRAY(SELECT concat(o.oid::regclass, o.xmin, ARRAY(SELECT xmin FROM pg_attribute WHERE attrelid = o.oid AND attnum > 0 \
                UNION ALL SELECT xmin FROM pg_index WHERE indrelid = o.oid UNION ALL SELECT xmin FROM pg_statistic_ext WHERE stxrelid = o.oid)) \
            FROM pg_class o WHERE o.oid = ANY (ARRAY(SELECT tgconstrrelid FROM pg_trigger WHERE tgrelid = t.oid))), \
        ARRAY(SELECT xmin FROM pg_statistic_ext WHERE stxrelid = t.oid), \
        pg_has_role(t.relowner, current_user, 'MEMBER'), has_parameter_privilege('session_replication_role', 'SET'), \
        ARRAY(SELECT xmin FROM pg_publication UNION ALL SELECT xmin FROM pg_publication_namespace \
            UNION ALL SELECT xmin FROM pg_publication_rel WHERE prrelid = t.oid)), \
        EXISTS (SELECT FROM pg_trigger WHERE tgdeferrable), ",
    t_is_simple!(),
    " FROM pg_class t WHERE t.oid = ANY ($1)"
);

/// The version in this column. None if the relation has none.
pub(super) fn read(row: &Row, column: usize) -> Result<Option<Version>, Error> {
    Ok(row.try_get::<_, Option<&str>>(column)?.map(Version::of_words))
}

impl Session {
    pub(super) async fn schema_version(&mut self, oid: u32) -> Result<Option<Version>, BackendError> {
        let rows = self.batch(&[Request::query(QUERY, vec![(&oid, Type::OID)])]).await?.concat();

        // `finish` marks the connection idle, and converts the driver's error.
        self.finish(rows.first().map_or(Ok(None), |row| read(row, 1)))
    }
}

impl Postgres {
    /// The version of a table, from a query that begins after this call. `None` if it has none, or the query has failed.
    pub async fn current_version(&self, entry: &Entry) -> Option<Version> {
        self.version_since(entry, Instant::now()).await
    }

    /// The version of a table, from a query that began at `since` or later. Concurrent callers may share that query.
    #[dyn_future]
    async fn version_since(&self, entry: &Entry, since: Instant) -> Option<Version> {
        let oid = entry.as_postgres().layout.as_ref()?.oid;
        let read = async { self.query_connection().await.ok()?.0.schema_version(oid).await.ok()? };
        entry.confirmed.query.get(since, read).await
    }

    /// The name of a table whose triggers, foreign keys, columns or keys have changed since it was first written, if any.
    /// `tables` are the entries with which a local transaction has captured its rows. Its table locks prevent later changes.
    /// `versions` has, by OID, the versions that are already known to hold under those locks.
    pub async fn changed(
        &self,
        tables: &[Arc<Entry>],
        versions: &BTreeMap<u32, Version>,
    ) -> Result<Option<String>, BackendError> {
        let locked = Instant::now();
        for entry in tables {
            let Some(oid) = entry.as_postgres().layout.as_ref().map(|l| l.oid) else {
                return Ok(Some(entry.name.clone()));
            };
            // If the query for the version fails, the whole definition is compared below, which reports the error.
            let version = match versions.get(&oid) {
                Some(version) => Some(*version),
                None => self.version_since(entry, locked).await,
            };

            // The table must have the same columns, keys, triggers and foreign keys. `unlisted` must be equal too: it has the
            // unusual types and properties for which a commit first tries the undo (`super::plain`). `self_contained` means that
            // a write has no side effects, so `>=` lets a table lose those, but not gain any.
            let same = |now: &Entry| {
                (&now.name, &now.as_postgres().layout) == (&entry.name, &entry.as_postgres().layout)
                    && now.acts_like(entry)
                    && now.as_postgres().unlisted == entry.as_postgres().unlisted
                    && now.as_postgres().self_contained >= entry.as_postgres().self_contained
            };
            // The version does not cover types, privileges and other tables' names. So `entry` is compared with the cache's
            // current entry, which is recent enough to have those right.
            if self
                .entry(oid)
                .await?
                .is_some_and(|now| now.confirmed.is_at(version) && (Arc::ptr_eq(&now, entry) || same(&now)))
            {
                continue;
            }

            // The cached entry does not settle it, so read the whole definition and compare that.
            if !Box::pin(self.query_connection().await?.0.describe(oid)).await?.as_ref().is_some_and(same) {
                // The catalog has changed, so other cached entries may be outdated too.
                self.catalog.forget();
                return Ok(Some(entry.name.clone()));
            }
            entry.confirmed.set(version);
        }
        Ok(None)
    }
}
