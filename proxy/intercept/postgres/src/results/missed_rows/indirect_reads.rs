//! Refuses a write whose joins, subqueries, triggers or functions may have searched a table that a prepared XA branch of
//! its own global transaction has written. They saw that table without the branch's changes.
//!
//! A prepared XA branch holds advisory locks, its *marks*, that say which tables it has written (`transaction::marks`). The check
//! looks for those tables' names in the statement's text and in the source of the *code* that it may have run: triggers, rules,
//! defaults, policies and functions.
//!
//! A mark's lock has two keys. In `pg_locks`, `objid` is the table's OID, and `classid` is the hash of the xid XOR the mark's
//! *kind*. So `classid # hash` gives the kind back: 0 for inserts, -1 for updates, -2 for deletes, and a column's number for an
//! assigned key column. The locks of a prepared transaction have no `pid`.

use super::queries;
use crate::{
    catalog::{backend_of, entry_of},
    link::{Link, Stop},
    statement::{Param, Statement},
    transaction::{Transaction, mark_class},
};
use atone_proxy_branch::ClientError;
use atone_proxy_io::wire::postgres::text_at;
use atone_sql::postgres::{Class, may_search};

/// Returns the OID of the statement's table `$2`, and the names of the marked tables with their partitions and ancestors. `$1` is
/// the hash of the xid. Each row has the OID and one name. Without marks, there is one row whose name is NULL.
///
/// `objsubid = 2` selects the advisory locks with two keys. The kinds from -2 to 0 cover every written table, because a table
/// with a mark for a column also has the one for updates.
const MARKED: &str = "WITH RECURSIVE marked(id) AS (SELECT objid FROM pg_catalog.pg_locks WHERE pid IS NULL \
    AND locktype = 'advisory' AND objsubid = 2 AND (classid::pg_catalog.int4 # $1::pg_catalog.int4) BETWEEN -2 AND 0 \
    AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()) \
    UNION SELECT CASE id WHEN inhrelid THEN inhparent ELSE inhrelid END FROM marked \
    JOIN pg_catalog.pg_inherits ON id IN (inhrelid, inhparent)) \
    SELECT t::pg_catalog.oid, (SELECT relname FROM pg_catalog.pg_class WHERE oid = id) \
    FROM pg_catalog.to_regclass(nullif($2, '')) t LEFT JOIN marked ON true";

/// Returns one row for each piece of source code to search: the statement's text `$1`, the code attached to the relations that
/// the transaction has locked, and the routines whose names occur in any of those. It returns no rows if the transaction has run
/// no write, which would have taken a `RowExclusiveLock`. OIDs below 16384 belong to built-in objects, which are left out.
/// `COLLATE "C"` is the collation of the catalog's texts, which the first part of a recursive query must share.
const SOURCES: &str = "WITH RECURSIVE used AS (SELECT relation, mode = 'RowExclusiveLock' AS written \
    FROM pg_catalog.pg_locks WHERE pid = pg_catalog.pg_backend_pid() AND relation >= 16384), \
    sources(source) AS (SELECT $1::pg_catalog.text COLLATE \"C\" \
    UNION SELECT prosrc FROM used JOIN pg_catalog.pg_trigger ON tgrelid = relation AND written AND NOT tgisinternal \
    JOIN pg_catalog.pg_proc p ON p.oid = tgfoid \
    UNION SELECT pg_catalog.pg_get_ruledef(oid) FROM used JOIN pg_catalog.pg_rewrite ON ev_class = relation \
    UNION SELECT pg_catalog.pg_get_expr(adbin, adrelid) FROM used JOIN pg_catalog.pg_attrdef ON adrelid = relation AND written \
    UNION SELECT pg_catalog.pg_get_expr(polqual, polrelid) FROM used JOIN pg_catalog.pg_policy ON polrelid = relation \
    UNION SELECT coalesce(nullif(prosrc, ''), pg_catalog.pg_get_functiondef(oid)) FROM sources JOIN pg_catalog.pg_proc \
    ON oid >= 16384 AND pg_catalog.strpos(pg_catalog.lower(source), pg_catalog.lower(proname)) > 0) \
    SELECT source FROM sources WHERE true IN (SELECT written FROM used)";

/// Checks a write that has run. For example, if a prepared branch has written `orders`, it refuses `UPDATE stock SET n = (SELECT
/// count(*) FROM orders)`.
pub(crate) async fn check(link: &mut Link, txn: &mut Transaction, statement: &Statement) -> Result<(), Stop> {
    let Some(xid) = txn.binding.xid() else { return Ok(()) };

    // A write that reaches only its own table, and whose table has no code, has searched no other table. `contained` is set if
    // its text reaches no other table. `known` is the OID that the name had at the last write.
    let write = if let Class::Write(write) = statement.class() { Some(write) } else { None };
    let name = write.map_or("", |_| &statement.tables()[0]);
    let known = txn.targets.written.get(name).copied();
    if write.is_some_and(|write| write.contained.is_some()) && !runs_code(link, statement, known).await? {
        return Ok(());
    }

    // Find the marked tables. The same query gives the OID of this write's table.
    let rows = queries::run(link, MARKED, &[mark_class(xid), Param::text(name)]).await?;
    let oid = rows.first().and_then(|row| text_at(row, 0)?.parse().ok());
    let may_have_run_code = runs_code(link, statement, oid).await?;
    match oid {
        // The next write to this table can then return early, above.
        Some(oid) if !may_have_run_code => txn.targets.note_written(name, oid),
        // The code may have assigned any column, which the marks of this branch must say.
        Some(_) | None => txn.writes.marks.note_opaque(),
    }
    let marked: Vec<&str> = rows.iter().filter_map(|row| text_at(row, 1)).collect();
    if marked.is_empty() {
        return Ok(());
    }

    // Look for their names in all the code that it may have run. `may_search` ignores the target of an INSERT, and is true for
    // any dynamic SQL.
    let sources = queries::run(link, SOURCES, &[Param::text(statement.plan.code())]).await?;
    let mut sources = sources.iter().filter_map(|row| text_at(row, 0));
    if sources.any(|source| marked.iter().any(|table| may_search(source, table))) {
        return Err(Stop::Refused(ClientError::behind_prepared_branch()));
    }
    Ok(())
}

/// Whether a write may run a trigger, cascade or function, in whichever schema its table is. Unlike `runs_code`, it needs no OID,
/// so it serves a caller that skips `check` and its query. `plain_tables` lists the tables of that name only if a write to any of
/// them changes only its own rows.
pub(crate) async fn may_run_code(link: &Link, statement: &Statement) -> bool {
    let Some(name) = &statement.plan.traits.plain_target else { return true };
    !backend_of(&link.resource).plain_tables(name).await.is_ok_and(|tables| !tables.is_empty())
}

/// Whether a write to the table with this OID may run a trigger, cascade or function. That is assumed for an unknown table.
async fn runs_code(link: &Link, statement: &Statement, table: Option<u32>) -> Result<bool, Stop> {
    Ok(statement.calls()
        || entry_of(&link.resource, table).await?.is_none_or(|entry| !entry.as_postgres().self_contained))
}
