//! Finds the tables that a statement has read, from the session's table locks. That covers views, functions, partitions and
//! cursors. If the statement names plain tables only, its conditions say which of their rows it has read.

use crate::{
    catalog::{backend_of, entry_of},
    link::Link,
    statement::Statement,
};
use atone_proxy_database::Reach;
use atone_proxy_io::wire::postgres::{Row, text_at};
use atone_proxy_isolation::table_uses::TableUses;
use atone_sql::{condition::TableUse, postgres::Class};

/// Returns one row for each table or view on which the session has a lock, or one row without a table if there is none. Its
/// columns:
///
/// 0. Whether the transaction has an id, and so has written.
/// 1. The `relkind`, which is `v` for a view.
/// 2. The name as lock keys have it, `schema.table`. A partition has that of its partitioned table.
/// 3. Whether rows were locked.
/// 4. The OID, if it is a *plain* table: a read of it reaches no other table.
/// 5. Whether it may have been written.
///
/// A flag is NULL if it is false. OIDs below 16384 are built in, and are left out. A table is not plain if it has inheritance
/// children, or a row security policy that may reach other tables. A policy may do so if it has a subquery, or uses another
/// object such as a user's function. `{SUBLINK` marks a subquery in the stored form of a policy.
///
/// Temporary tables are left out, because no other session can change them. Temporary views stay, since they may read other
/// tables.
pub(crate) const TOUCHED: &str = "SELECT CASE WHEN pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL THEN 'w' END, \
    t.kind, t.name, t.locks, t.plain, t.writes FROM (VALUES (1)) one \
    LEFT JOIN (SELECT c.relkind::pg_catalog.text AS kind, (n.nspname || '.' || r.relname)::pg_catalog.text AS name, \
    CASE WHEN r.relkind IN ('r', 'p') AND NOT (r.relkind = 'r' AND r.relhassubclass) \
        AND NOT (r.relrowsecurity AND EXISTS (SELECT FROM pg_catalog.pg_policy p WHERE p.polrelid = r.oid \
            AND (p.polqual::pg_catalog.text LIKE '%{SUBLINK%' OR EXISTS (SELECT FROM pg_catalog.pg_depend d \
                WHERE d.classid = p.tableoid AND d.objid = p.oid AND d.refobjid <> r.oid)))) THEN r.oid END AS plain, \
    CASE WHEN pg_catalog.bool_or(l.mode = 'RowShareLock') THEN 'l' END AS locks, \
      CASE WHEN pg_catalog.bool_or(l.mode NOT IN ('AccessShareLock', 'RowShareLock')) THEN 'w' END AS writes \
    FROM pg_catalog.pg_locks l JOIN pg_catalog.pg_class c ON c.oid = l.relation \
    JOIN pg_catalog.pg_class r ON r.oid = coalesce(pg_catalog.pg_partition_root(c.oid), c.oid) \
    JOIN pg_catalog.pg_namespace n ON n.oid = r.relnamespace WHERE l.locktype = 'relation' \
    AND l.pid = pg_catalog.pg_backend_pid() AND l.granted AND l.relation >= 16384 \
    AND c.relkind IN ('r', 'p', 'v') AND (c.relpersistence <> 't' OR c.relkind = 'v') GROUP BY 1, 2, 3) t ON true";

/// The result of [`TOUCHED`].
#[derive(Default)]
pub(crate) struct Touched {
    /// The transaction has an id, which it gets when it first writes or locks a row.
    pub has_written: bool,

    /// The tables in which rows were locked.
    pub locked: Vec<String>,
    /// The tables that the transaction may have written.
    pub written: Vec<String>,

    /// All accessed tables, without views.
    tables: Vec<String>,
    /// All accessed tables and views.
    relations: Vec<Relation>,
}

/// An accessed table or view.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Relation {
    name: String,
    /// Its OID, if it is a plain table.
    plain_oid: Option<u32>,
}

/// Whether a statement is a read that calls no function which may read tables.
pub(super) async fn is_plain_read(link: &Link, statement: &Statement) -> bool {
    *statement.class() == Class::Read || statement.plan.only_computes(backend_of(&link.resource)).await
}

impl Touched {
    /// Parses the rows of [`TOUCHED`]. `None` if there is none.
    pub(crate) fn read(rows: &[Row]) -> Option<Self> {
        let first = rows.first()?;
        let mut touched = Self { has_written: first.first()?.is_some(), ..Self::default() };
        for row in rows {
            let (Some(kind), Some(Some(name))) = (text_at(row, 1), row.get(2)) else { continue };
            let name = String::from_utf8_lossy(name).into_owned();
            let is_view = kind == "v";
            let has_locked_rows = text_at(row, 3).is_some();
            let plain_oid = text_at(row, 4).and_then(|oid| oid.parse().ok());
            let may_be_written = text_at(row, 5).is_some();

            if has_locked_rows && !is_view {
                touched.locked.push(name.clone());
            }
            if may_be_written {
                touched.written.push(name.clone());
            }
            if !is_view {
                touched.tables.push(name.clone());
            }
            touched.relations.push(Relation { name, plain_oid });
        }
        // A partitioned table has two rows with the same name, one for itself and one for its partitions, because their `relkind`
        // differs.
        touched.relations.sort();
        touched.relations.dedup();
        Some(touched)
    }

    /// Whether the session may have accessed the table with this name, as lock keys have it. A name outside ASCII may have arrived
    /// in another encoding, so it always counts.
    pub(crate) fn may_include(&self, table: &str) -> bool {
        !table.is_ascii() || self.tables.iter().any(|accessed| accessed == table)
    }

    /// The rows that the statement has read. Where its conditions cannot be used, or `statement` is `None`, all rows of all
    /// accessed tables count (`whole`). That may be too much, because the session's table locks also show the tables of earlier
    /// statements, and those that it writes.
    pub(crate) async fn table_uses(&self, link: &Link, statement: Option<&Statement>) -> TableUses {
        // The server sends the names in the session's encoding, but lock keys have them in UTF-8. If they may differ, every table
        // counts.
        if !link.uses_utf8() && !self.tables.iter().all(|table| table.is_ascii()) {
            return TableUses::whole(&Reach::Everything);
        }
        let whole = || TableUses::whole(&Reach::only(self.tables.iter().cloned().collect()));
        let Some(statement) = statement.filter(|statement| statement.is_utf8()) else { return whole() };

        // The conditions describe all that it reads only if it calls no function that may read further rows. `has_later_snapshots`
        // also shows the functions that it reaches without the syntax of a call: by an operator, by a cast, or as in `bill.total`.
        let is_plain_read = is_plain_read(link, statement).await;
        let reads_only_named_tables = match statement.class() {
            Class::Write(_) | Class::Locking(Some(_)) => !statement.calls(),
            _ => is_plain_read,
        };
        if !reads_only_named_tables || statement.plan.reads(backend_of(&link.resource)).has_later_snapshots {
            return whole();
        }
        let Some(conditions) = statement.plan.conditions() else { return whole() };

        // Match each `place`, where the text names a table, with an accessed relation. The target of a write is left out. A name
        // without a relation may belong to a `WITH` query. If a name is ambiguous, or is no plain table, the conditions cannot be
        // used, and all accessed tables count whole.
        let mut uses = Vec::new();
        for place in conditions.uses().filter(|place| place.is_only_read()) {
            match self.named_by(&place)[..] {
                [] if place.may_be_common_table() => {}
                [oid] => match entry_of(&link.resource, oid).await {
                    Ok(Some(entry)) => uses.push((place, entry)),
                    // If the catalog fails, the statement counts as having read whole tables.
                    Ok(None) | Err(_) => return whole(),
                },
                _ => return whole(),
            }
        }

        // A table may be locked although the text does not name it. In a transaction block, an earlier statement may have locked
        // it. For a plain read outside one, an operator or a cast must have read it, so all tables count whole.
        let is_only_statement = is_plain_read && !link.block.is_explicit();
        let is_named = |table: &String| uses.iter().any(|(_, entry)| entry.name == *table);
        if is_only_statement && !self.tables.iter().all(is_named) { whole() } else { TableUses::read(uses) }
    }

    /// The accessed relations that a name may mean, each with its OID if it is a plain table.
    fn named_by(&self, place: &TableUse<'_>) -> Vec<Option<u32>> {
        let path = place.path().join(".");
        let is_meant =
            |name: &str| name == path || name.strip_suffix(&path).is_some_and(|schema| schema.ends_with('.'));
        self.relations
            .iter()
            .filter(|relation| is_meant(&relation.name))
            .map(|relation| relation.plain_oid)
            .collect()
    }
}
