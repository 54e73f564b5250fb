//! What the catalog says about the tables of a DDL statement.
//!
//! DDL must not break the undo of an undecided change. So it waits for the global transactions on its tables, unless it only
//! *extends* a table, as a new column or index may. This file decides that, and finds the tables that other DDL affects.
//!
//! An `Extension` is the parser's summary of such a statement: the types of the columns that it adds, the columns that it
//! redefines, the index or the partition that it creates. It comes with a table name but no schema, so every table of that name
//! must pass.
//!
//! In the queries, `relkind IN ('r', 'p')` selects ordinary and partitioned tables, `relpersistence = 'p'` permanent ones, and an
//! OID from 16384 on those that users have created. `finish` on a connection converts the driver's error.

use super::plain::is_plain_type;
use super::{BackendError, Postgres};
use atone_protocol::dyn_future;
use atone_sql::{alter::Extension, postgres::tokens};
use std::collections::BTreeSet;
use tokio_postgres::{Error, Row, types::Type};

/// Returns two columns for each table named `$1`, in any schema:
///
/// 1. Whether it has a primary key, has no inheritance children, and no other table or type uses its row type.
/// 2. The type of its column `$2`. That is NULL if a foreign key, an exclusion constraint or a unique index may use the column.
///
/// These conditions make sure that the DDL changes no lock key and no image of another table. Without a key, a row's lock key is
/// made of all its columns. The values of a column in a unique or foreign key are lock keys too. And a change of the columns also
/// reaches the children, and every value that has the table's row type.
const COLUMN: &str = "SELECT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary) \
    AND (c.relkind = 'p' OR NOT c.relhassubclass) AND NOT EXISTS (SELECT FROM pg_type y JOIN pg_depend d \
      ON d.refclassid = 'pg_type'::regclass AND d.refobjid IN (y.oid, y.typarray) AND d.deptype = 'n' \
      AND d.classid IN ('pg_class'::regclass, 'pg_type'::regclass) WHERE y.oid = c.reltype), \
    (SELECT format_type(atttypid, atttypmod) FROM pg_attribute a WHERE attrelid = c.oid AND attname = $2::name \
    AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND contype IN ('f', 'x') AND a.attnum = ANY (conkey)) \
    AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisunique \
    AND (a.attnum = ANY (indkey) OR indexprs IS NOT NULL))) \
    FROM pg_class c WHERE relname = $1::name AND relkind IN ('r', 'p') AND relpersistence = 'p'";

/// Returns a row if a table named `$1` may have old rows that a B-tree on the columns `$2` rejects. An entry has at most 2,704
/// bytes.
///
/// The query adds up the largest size of each column, with 4 bytes for a character and 8 bytes of overhead for a column. 9999
/// stands for a size without a known limit. A name in `$2` that is no column of the table also counts as too wide.
const TOO_WIDE: &str = "SELECT FROM pg_class c, LATERAL (SELECT count(*), sum(CASE WHEN attlen > 0 THEN attlen \
    WHEN atttypmod < 0 THEN 9999 WHEN atttypid IN ('varchar'::regtype, 'bpchar'::regtype) THEN 4 * atttypmod \
    WHEN atttypid = 'numeric'::regtype THEN 1000 ELSE 9999 END + 8) FROM unnest($2) name \
    JOIN pg_attribute ON attrelid = c.oid AND attname::text = name) found (columns, bytes) \
    WHERE relname = $1::name AND relkind IN ('r', 'p') AND relpersistence = 'p' AND (columns < cardinality($2) OR bytes > 2600)";

/// Returns a row if a table named `$1` has a default partition, whose old rows may belong to a new one.
const HAS_DEFAULT_PARTITION: &str = "SELECT FROM pg_class c JOIN pg_partitioned_table p ON p.partrelid = c.oid \
    WHERE c.relname = $1::name AND p.partdefid <> 0";

/// For each type that a column definition may mean by the word `$1`: whether it is a base type or an enum, and its send function.
const TYPES_NAMED: &str = "SELECT y.typtype IN ('b', 'e'), coalesce((SELECT prosrc FROM pg_proc WHERE oid = y.typsend), '') \
    FROM pg_type y WHERE y.typname = $1::name";

/// The catalog's names of the types that SQL spells otherwise.
const TYPE_KEYWORDS: [(&str, &str); 11] = [
    ("int", "int4"),
    ("integer", "int4"),
    ("smallint", "int2"),
    ("bigint", "int8"),
    ("boolean", "bool"),
    ("decimal", "numeric"),
    ("real", "float4"),
    ("float", "float8"),
    ("double", "float8"),
    ("character", "varchar"),
    ("dec", "numeric"),
];

/// Returns three arrays of OIDs for the relations `$1`:
///
/// 1. The tables themselves, where an index stands for its table, and each table with a column whose type contains the row type
///    of one of them. `types` finds those by following `pg_depend` through arrays, domains and composite types.
/// 2. The tables whose foreign keys reference a table of the first array.
/// 3. The tables that a foreign key of a table in the first array references.
const RELATED: &str = "WITH RECURSIVE named AS (SELECT c.oid, c.reltype FROM unnest($1) r LEFT JOIN pg_index i ON i.indexrelid = r \
    JOIN pg_class c ON c.oid = coalesce(i.indrelid, r) WHERE c.relpersistence = 'p'), \
    types (oid) AS (SELECT reltype FROM named UNION SELECT coalesce(c.reltype, d.objid) FROM types y \
      JOIN pg_depend d ON d.refclassid = 'pg_type'::regclass AND d.refobjid = y.oid \
      AND d.classid IN ('pg_class'::regclass, 'pg_type'::regclass) \
      LEFT JOIN pg_class c ON d.classid = 'pg_class'::regclass AND c.oid = d.objid), \
    t AS (SELECT oid FROM named UNION SELECT c.oid FROM pg_type y JOIN pg_class c ON c.oid = y.typrelid \
      WHERE y.oid = ANY (ARRAY(TABLE types)) AND c.relkind IN ('r', 'p') AND c.relpersistence = 'p') \
    SELECT ARRAY(TABLE t), ARRAY(SELECT conrelid FROM pg_constraint WHERE confrelid IN (TABLE t)), \
    ARRAY(SELECT confrelid FROM pg_constraint WHERE conrelid IN (TABLE t) AND contype = 'f')";

/// The OIDs of the tables `$1`, which are given as `schema.table`, as in lock keys.
const NAMED: &str = "SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind IN ('r', 'p') AND n.nspname || '.' || c.relname = ANY ($1)";

/// The transactions that have read or written one of the tables `$1`, or any table if there are none. Those that wait for the
/// session `$2` are left out.
const USERS: &str = "SELECT DISTINCT l.virtualtransaction FROM pg_locks l JOIN pg_class c ON c.oid = l.relation \
    JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE l.granted AND l.mode IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock') AND l.pid <> $2 \
    AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
    AND c.oid >= 16384 AND c.relkind IN ('r', 'p') AND c.relpersistence = 'p' \
    AND (cardinality($1) = 0 OR n.nspname || '.' || c.relname = ANY ($1)) AND $2 <> ALL (pg_blocking_pids(l.pid))";

/// Tables and their neighbours by foreign keys, as lock keys name them.
#[derive(Debug, Default)]
pub struct Family {
    pub tables: BTreeSet<String>,
    /// The tables whose foreign keys reference one of `tables`.
    pub children: BTreeSet<String>,
    /// The tables that a foreign key of one of `tables` references.
    pub parents: BTreeSet<String>,
}

impl Postgres {
    /// Whether this extension is harmless to undecided changes. It is if all tables with this name keep their lock keys and their
    /// values, and still accept every old row that an undo may write back.
    #[dyn_future]
    pub async fn may_extend(&self, table: &str, extension: &Extension) -> Result<bool, BackendError> {
        let (mut session, _) = self.query_connection().await?;
        let Extension { changes_columns, redefined, added_types, indexed, index_method, adds_partition } =
            extension;

        // A new partition or index must not reject a row that an undo brings back. Without `changes_columns`, the statement only
        // adds indexes.
        if *adds_partition {
            return Ok(session.query(HAS_DEFAULT_PARTITION, &[(&table, Type::TEXT)]).await?.is_empty());
        }
        if !changes_columns {
            // A hash index stores only a hash of the value.
            return Ok(match index_method.as_deref() {
                Some("hash") => true,
                None | Some("btree") => session
                    .query(TOO_WIDE, &[(&table, Type::TEXT), (indexed, Type::TEXT_ARRAY)])
                    .await?
                    .is_empty(),
                Some(_) => false,
            });
        }

        // A new column must have a type with which an undo is known to work (`super::plain`), whichever type of that name is
        // meant.
        for word in added_types {
            let name = TYPE_KEYWORDS
                .iter()
                .find(|(keyword, _)| keyword == word)
                .map_or(word.as_str(), |(_, name)| name);
            let types = session.query(TYPES_NAMED, &[(&name, Type::TEXT)]).await?;
            let is_plain = |row: &Row| Ok::<_, Error>(row.try_get(0)? && is_plain_type(row.try_get(1)?));
            let are_plain: Vec<bool> = session.finish(types.iter().map(is_plain).collect())?;
            if are_plain.is_empty() || are_plain.contains(&false) {
                return Ok(false);
            }
        }

        // The table must be extensible, which above all needs a primary key. Each redefined column must only become wider. The
        // last round, with `None`, checks only the table, because there may be no redefined column.
        for redefinition in redefined.iter().map(Some).chain([None]) {
            let column = redefinition.map_or("", |redefinition| &redefinition.column);
            for row in session.query(COLUMN, &[(&table, Type::TEXT), (&column, Type::TEXT)]).await? {
                let is_extensible: bool = session.finish(row.try_get(0))?;

                // The type is empty for a column in a key, so such a column fails.
                let old_type =
                    session.finish(row.try_get::<_, Option<&str>>(1))?.unwrap_or_default().as_bytes();
                if !is_extensible {
                    return Ok(false);
                }
                let Some(redefinition) = redefinition else { continue };

                // Both `true` arguments stand for PostgreSQL's syntax: standard strings for the lexer, and its type names for
                // `widens`.
                let Ok(old_tokens) = tokens(old_type, true) else { return Ok(false) };
                if !redefinition.widens(old_type, &old_tokens, true) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// The virtual ids of the open transactions that use one of `tables`, or any table if `tables` is empty. DDL waits for them,
    /// and asks the server because the coordinator does not know a transaction that has only read.
    ///
    /// `session` is the process id of the DDL's server connection. Its own transaction is left out, and so are those that wait
    /// for it, since they cannot end before it does.
    #[dyn_future]
    pub async fn transactions_using(
        &self,
        tables: &[&str],
        session: u64,
    ) -> Result<BTreeSet<String>, BackendError> {
        let (mut connection, _) = self.query_connection().await?;
        let session = i32::try_from(session).unwrap_or_default();
        let rows = connection.query(USERS, &[(&tables, Type::TEXT_ARRAY), (&session, Type::INT4)]).await?;
        connection.finish(rows.iter().map(|row| row.try_get(0)).collect())
    }

    /// The `Family` of these tables, which are given as `schema.table`.
    #[dyn_future]
    pub async fn family_named(&self, tables: &BTreeSet<String>) -> Result<Family, BackendError> {
        let oids: Vec<u32> = {
            let (mut session, _) = self.query_connection().await?;
            let tables = Vec::from_iter(tables);
            let rows = session.query(NAMED, &[(&tables, Type::TEXT_ARRAY)]).await?;
            session.finish(rows.iter().map(|row| row.try_get(0)).collect())?
        };
        self.family_of(&oids).await
    }

    /// The `Family` of the relations with these OIDs. An index stands for its table.
    #[dyn_future]
    pub async fn family_of(&self, relations: &[u32]) -> Result<Family, BackendError> {
        let [tables, children, parents]: [Vec<u32>; 3] = {
            let (mut session, _) = self.query_connection().await?;
            let rows = session.query(RELATED, &[(&relations, Type::OID_ARRAY)]).await?;
            let all = |row: &Row| Ok::<_, Error>([row.try_get(0)?, row.try_get(1)?, row.try_get(2)?]);
            session.finish(rows.first().map(all).transpose())?.unwrap_or_default()
        };

        // `locked_as` gives the names that the tables have in lock keys.
        let names =
            async |oids: &[u32]| Ok::<_, BackendError>(self.locked_as(oids).await?.into_iter().collect());
        Ok(Family {
            tables: names(&tables).await?,
            children: names(&children).await?,
            parents: names(&parents).await?,
        })
    }
}
